//! The socket through which `schedcli step` writes the steps of a command.
//!
//! Each command gets a *ticket* in its environment, which names its attempt and is signed with a
//! key of the worker. The key and everything that is known about an attempt are in files, so a
//! command keeps its access when its worker restarts. A command without steps costs one hash. The
//! socket is a file too, because any user could take an abstract name during a restart, and then
//! forge approvals.
//!
//! A connection carries one request: the ticket, an id of the calling process, and a
//! `WriteStepRequest`, separated by spaces. The reply is `+` and a `WriteStepReply`, or `-` and an
//! error message. Both messages begin with their length. Without a reply, the caller tries again.

use std::error::Error;
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use prost::Message as _;
use ring::hmac;
use sched_client::worker::link::{GrpcDialer, STEP_REQUEST_BYTES_MAX, STEPS_VARIABLE};
use sched_proto::{v1, worker as pb};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::detached::DetachedAttempts;
use crate::wire::{Assignment, attempt_from_wire, attempt_to_wire};

/// A file in an attempt's folder. It exists once the attempt has been told to suspend.
pub(super) const SUSPENDED_FILE: &str = "suspended";
/// Name of the socket, in the folder for the files of commands.
pub(crate) const STEPS_SOCKET: &str = "steps.sock";
const CONNECTIONS_MAX: usize = 128;
/// Every user of the machine can connect, so one user must not get all connections.
const USER_CONNECTIONS_MAX: usize = 8;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Passes the steps of commands to the cluster.
pub(crate) struct StepServer {
    socket: PathBuf,
    key: hmac::Key,
    dialer: GrpcDialer,
    attempts: Arc<DetachedAttempts>,
}

impl StepServer {
    /// Listens in `commands_dir` until `tasks` is dropped.
    pub(crate) fn start(
        worker_dir: &Path,
        commands_dir: &Path,
        dialer: GrpcDialer,
        attempts: Arc<DetachedAttempts>,
        tasks: &mut JoinSet<()>,
    ) -> io::Result<Arc<Self>> {
        let key_path = worker_dir.join("steps.key");
        let mut key = fs::read_to_string(&key_path).unwrap_or_default();
        if key.len() != 64 {
            key = HEXLOWER.encode(&rand::random::<[u8; 32]>());
            sched_trust::replace_private_file(&key_path, &key, None).map_err(io::Error::other)?;
        }
        // The path through `/proc` fits into the 108 bytes of an address. The rename ensures that
        // adopted commands always find a socket.
        let folder = File::open(commands_dir)?;
        let socket = commands_dir.join(STEPS_SOCKET);
        let draft = format!("/proc/self/fd/{}/steps.new", folder.as_raw_fd());
        let _ = fs::remove_file(&draft);
        let listener = UnixListener::bind(&draft)?;
        fs::set_permissions(&draft, Permissions::from_mode(0o666))?;
        fs::rename(draft, &socket)?;
        let server = Arc::new(Self {
            socket,
            key: hmac::Key::new(hmac::HMAC_SHA256, key.as_ref()),
            dialer,
            attempts,
        });
        tasks.spawn(server.clone().listen(listener));
        Ok(server)
    }

    /// Returns the environment variable with a command's ticket. An offline attempt gets none,
    /// because the cluster does not know its run.
    pub(super) fn variable(&self, assignment: &Assignment) -> Option<(OsString, OsString)> {
        let attempt = attempt_to_wire(assignment.run, assignment.token).encode_to_vec();
        let ticket =
            HEXLOWER.encode(&[hmac::sign(&self.key, &attempt).as_ref(), &attempt].concat());
        (!assignment.token.is_offline())
            .then(|| (STEPS_VARIABLE.into(), format!("{ticket}:{}", self.socket.display()).into()))
    }

    async fn listen(self: Arc<Self>, listener: UnixListener) {
        // The user of each connection. The connection's task holds a second reference.
        let mut users = Vec::new();
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                sleep(Duration::from_secs(1)).await;
                continue;
            };
            let server = self.clone();
            let user = Arc::new(stream.peer_cred().ok().map(|peer| peer.uid()));
            users.retain(|other: &Arc<Option<u32>>| Arc::strong_count(other) > 1);
            if users.len() < CONNECTIONS_MAX
                && users.iter().filter(|other| **other == user).count() < USER_CONNECTIONS_MAX
            {
                users.push(user.clone());
                tokio::spawn(async move {
                    let _ = timeout(CONNECTION_TIMEOUT, server.serve(stream)).await;
                    drop(user);
                });
            }
        }
    }

    async fn serve(&self, mut stream: UnixStream) -> io::Result<()> {
        let mut request = Vec::new();
        (&mut stream).take(STEP_REQUEST_BYTES_MAX as u64).read_to_end(&mut request).await?;
        let reply = self
            .write_step(&request)
            .await
            .unwrap_or_else(|error| format!("-{error}").into_bytes());
        stream.write_all(&reply).await
    }

    /// Returns the reply to a request. It is empty while the cluster is away.
    async fn write_step(&self, request: &[u8]) -> Result<Vec<u8>, Box<dyn Error + Send + Sync>> {
        let parts: Vec<&[u8]> = request.splitn(3, |byte| *byte == b' ').collect();
        let [ticket, caller, request] = parts[..] else { return Err("invalid request".into()) };
        let ticket = HEXLOWER.decode(ticket)?;
        let (signature, attempt) = ticket.split_at_checked(32).unwrap_or_default();
        hmac::verify(&self.key, attempt, signature)
            .map_err(|_| "this worker has not issued the ticket")?;
        let attempt = pb::Attempt::decode(attempt)?;
        let (_, token) = attempt_from_wire(Some(&attempt))?;
        let mut request = v1::WriteStepRequest::decode_length_delimited(request)?;
        request.run = attempt.run;
        request.token_index = token.index;
        request.token_position = token.position;
        // A link records which process has used a name first. Only stored steps get one, so the
        // cluster limits their number.
        let folder = self.attempts.results.path(token);
        let link = folder.join(HEXLOWER.encode(&Sha256::digest(&request.name)));
        let caller = PathBuf::from(HEXLOWER.encode(caller));
        check_name_is_free(&link, &caller).await?;
        let Some(reply) = self.dialer.write_step(request).await? else { return Ok(Vec::new()) };
        if reply.must_suspend {
            tokio::fs::write(folder.join(SUSPENDED_FILE), "").await?;
        }
        if reply.step.is_some() {
            match tokio::fs::symlink(&caller, &link).await {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    check_name_is_free(&link, &caller).await?
                }
                created => created?,
            }
        }
        Ok([vec![b'+'], reply.encode_length_delimited_to_vec()].concat())
    }
}

async fn check_name_is_free(link: &Path, caller: &Path) -> Result<(), &'static str> {
    let is_taken = tokio::fs::read_link(link).await.is_ok_and(|first| first != caller);
    if is_taken {
        Err("the name is used twice; in a loop, write for example \"page/$n\"")
    } else {
        Ok(())
    }
}
