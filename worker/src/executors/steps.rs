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

use crate::detached::AttemptFileStore;
use crate::wire::{Assignment, attempt_from_wire, attempt_to_wire};

/// A file in an attempt's folder. It exists once the attempt has been told to suspend.
pub(super) const SUSPENDED_FILE: &str = "suspended";

/// Name of the socket, in the folder for the files of commands.
pub(crate) const STEPS_SOCKET: &str = "steps.sock";

/// Maximum number of open connections.
const CONNECTIONS_MAX: usize = 128;

/// Maximum number of open connections of one user. Every user of the machine can connect, so one
/// user must not get all connections.
const USER_CONNECTIONS_MAX: usize = 8;

/// Timeout of a connection, from its start to the end of the reply.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay before the server accepts connections again after an error.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Number of random bytes in the key that signs tickets. The key file holds them in hexadecimal.
const KEY_BYTES: usize = 32;

/// Length of the signature (HMAC-SHA256) with which a ticket begins.
const SIGNATURE_BYTES: usize = 32;

type BoxedError = Box<dyn Error + Send + Sync>;

/// Passes the steps of commands to the cluster.
pub(crate) struct StepServer {
    socket: PathBuf,
    key: hmac::Key,
    dialer: GrpcDialer,
    attempts: Arc<AttemptFileStore>,
}

impl StepServer {
    /// Listens in `commands_dir` until `tasks` is dropped.
    pub(crate) fn start(
        worker_dir: &Path,
        commands_dir: &Path,
        dialer: GrpcDialer,
        attempts: Arc<AttemptFileStore>,
        tasks: &mut JoinSet<()>,
    ) -> io::Result<Arc<Self>> {
        // Reuse the stored key, so that tickets stay valid across a restart.
        let key_path = worker_dir.join("steps.key");
        let mut key = fs::read_to_string(&key_path).unwrap_or_default();
        if key.len() != 2 * KEY_BYTES {
            key = HEXLOWER.encode(&rand::random::<[u8; KEY_BYTES]>());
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
        if assignment.token.is_offline() {
            return None;
        }

        let attempt = attempt_to_wire(assignment.run, assignment.token).encode_to_vec();
        let signature = hmac::sign(&self.key, &attempt);
        let ticket = HEXLOWER.encode(&[signature.as_ref(), &attempt].concat());

        let value = format!("{ticket}:{}", self.socket.display());
        Some((STEPS_VARIABLE.into(), value.into()))
    }

    /// Serves each connection in a task of its own. Closes connections that exceed a limit.
    async fn listen(self: Arc<Self>, listener: UnixListener) {
        // The user of each connection. The connection's task holds a second reference.
        let mut users: Vec<Arc<Option<u32>>> = Vec::new();
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            let user = Arc::new(stream.peer_cred().ok().map(|peer| peer.uid()));

            // Forget the connections that have ended, and check the limits.
            users.retain(|other| Arc::strong_count(other) > 1);
            let user_connections = users.iter().filter(|other| **other == user).count();
            if users.len() >= CONNECTIONS_MAX || user_connections >= USER_CONNECTIONS_MAX {
                continue;
            }

            users.push(user.clone());
            let server = self.clone();
            tokio::spawn(async move {
                let _ = timeout(CONNECTION_TIMEOUT, server.serve(stream)).await;
                drop(user);
            });
        }
    }

    async fn serve(&self, mut stream: UnixStream) -> io::Result<()> {
        let mut request = Vec::new();
        (&mut stream).take(STEP_REQUEST_BYTES_MAX as u64).read_to_end(&mut request).await?;

        let reply = match self.write_step(&request).await {
            Ok(reply) => reply,
            Err(error) => format!("-{error}").into_bytes(),
        };
        stream.write_all(&reply).await
    }

    /// Passes a request to the cluster, and returns the encoded reply. The reply is empty while the
    /// cluster is unreachable.
    async fn write_step(&self, message: &[u8]) -> Result<Vec<u8>, BoxedError> {
        let parts: Vec<&[u8]> = message.splitn(3, |byte| *byte == b' ').collect();
        let [ticket, caller, request] = parts[..] else { return Err("invalid request".into()) };

        // The ticket decides to which attempt the step belongs.
        let attempt = self.verify_ticket(ticket)?;
        let (_, token) = attempt_from_wire(Some(&attempt))?;
        let mut request = v1::WriteStepRequest::decode_length_delimited(request)?;
        request.run = attempt.run;
        request.token_index = token.index;
        request.token_position = token.position;

        // A link records which process has used a name first. Only stored steps get one, so the
        // cluster limits their number.
        let folder = self.attempts.results.path(token);
        let name_hash = HEXLOWER.encode(&Sha256::digest(&request.name));
        let link = folder.join(name_hash);
        let caller = PathBuf::from(HEXLOWER.encode(caller));
        check_name_is_free(&link, &caller).await?;

        let Some(reply) = self.dialer.write_step(request).await? else { return Ok(Vec::new()) };
        if reply.must_suspend {
            tokio::fs::write(folder.join(SUSPENDED_FILE), "").await?;
        }
        if reply.step.is_some() {
            claim_name(&link, &caller).await?;
        }

        Ok([vec![b'+'], reply.encode_length_delimited_to_vec()].concat())
    }

    /// Checks a ticket's signature, and returns the attempt that the ticket names.
    fn verify_ticket(&self, ticket: &[u8]) -> Result<pb::Attempt, BoxedError> {
        let bytes = HEXLOWER.decode(ticket)?;
        let (signature, attempt) = bytes.split_at_checked(SIGNATURE_BYTES).unwrap_or_default();
        hmac::verify(&self.key, attempt, signature)
            .map_err(|_| "this worker has not issued the ticket")?;
        Ok(pb::Attempt::decode(attempt)?)
    }
}

/// Creates the link that records `caller` as the first user of a step's name. Fails if another
/// process has claimed the name.
async fn claim_name(link: &Path, caller: &Path) -> Result<(), BoxedError> {
    match tokio::fs::symlink(caller, link).await {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            check_name_is_free(link, caller).await?;
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

/// Fails if a process other than `caller` has claimed a step's name.
async fn check_name_is_free(link: &Path, caller: &Path) -> Result<(), &'static str> {
    let is_taken = tokio::fs::read_link(link).await.is_ok_and(|first| first != caller);
    if is_taken {
        Err("the name is used twice; in a loop, write for example \"page/$n\"")
    } else {
        Ok(())
    }
}
