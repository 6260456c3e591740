//! The socket through which `schedcli step` writes the steps of a command.
//!
//! Each command gets a [`ticket`] in its environment, which names its attempt. The key of the
//! tickets and everything that is known about an attempt are in files, so a command keeps its
//! access when its worker restarts. A command without steps costs one encryption. The
//! socket is a file too, because any user could take an abstract name during a restart, and then
//! forge approvals.
//!
//! A connection carries one request: the ticket, an id of the calling process, and a
//! `WriteStepRequest`, separated by spaces. The reply is `+` and a `WriteStepReply`, or `-` and an
//! error message. Both messages begin with their length. Without a reply, the caller tries again.
//!
//! A step that suspends the run gets no reply. The worker kills the command's processes instead, so
//! that a script cannot take the suspension for a failure, or run its traps. It first lets the
//! commands of other steps end, which a script may have started in the background.
//!
//! The worker ends a misused step in the same way, and the attempt then fails. That happens after a
//! request without an action, and after a step whose process was killed before it stored an
//! outcome.

mod ticket;

use std::error::Error;
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use prost::Message as _;
use rustix::process::{Pid, Signal};
use sched_client::worker::link::{GrpcDialer, STEP_REQUEST_BYTES_MAX, STEPS_VARIABLE};
use sched_core::AttemptToken;
use sched_proto::v1;
use sched_proto::v1::write_step_request::Action;
use sched_supervisor::{AttemptFile, ProcessStat, halt_processes_of};
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use self::ticket::TicketKey;
use crate::detached::AttemptFileStore;
use crate::wire::{Assignment, attempt_from_wire};

/// Files in an attempt's folder. Each exists once the worker kills the command for that reason.
const SUSPENDED_FILE: &str = "suspended";
const MISUSED_FILE: &str = "misused";

/// Beginning of the name of a link in an attempt's folder. It exists while a step runs its command,
/// and points to the id of the step's process.
const RUNNING_PREFIX: &str = "running-";

/// Beginning of a supervisor's command line, in each version.
const SUPERVISOR_NAME: &str = "sched-supervise";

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

/// Number of random bytes in the key of the tickets. The key file holds them in hexadecimal.
const KEY_BYTES: usize = 32;

type BoxedError = Box<dyn Error + Send + Sync>;

/// Passes the steps of commands to the cluster.
pub(crate) struct StepServer {
    socket: PathBuf,
    key: TicketKey,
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

        let server = Arc::new(Self { socket, key: TicketKey::new(&key), dialer, attempts });
        tasks.spawn(server.clone().listen(listener));
        Ok(server)
    }

    /// Returns the environment variable with a command's ticket. An offline attempt gets none,
    /// because the cluster does not know its run.
    pub(super) fn variable(&self, assignment: &Assignment) -> Option<(OsString, OsString)> {
        if assignment.token.is_offline() {
            return None;
        }

        let ticket = self.key.issue(assignment)?;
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

        let process = stream.peer_cred()?.pid().unwrap_or_default();
        let reply = match self.write_step(&request, process).await {
            Ok(reply) => reply,
            Err(error) => format!("-{error}").into_bytes(),
        };
        stream.write_all(&reply).await
    }

    /// Passes a request to the cluster, and returns the encoded reply. The reply is empty while the
    /// cluster is unreachable, and if the run must suspend.
    async fn write_step(&self, message: &[u8], process: i32) -> Result<Vec<u8>, BoxedError> {
        let parts: Vec<&[u8]> = message.splitn(3, |byte| *byte == b' ').collect();
        let [ticket, caller, request] = parts[..] else { return Err("invalid request".into()) };

        // The ticket decides to which attempt the step belongs.
        let ticket = self.key.read(ticket).ok_or("this worker has not issued the ticket")?;
        let (run, token) = attempt_from_wire(ticket.attempt.as_ref())?;
        let mut request = v1::WriteStepRequest::decode_length_delimited(request)?;
        request.run = Some(sched_proto::convert::to_wire::run_id(run));
        request.token_index = token.index;
        request.token_position = token.position;

        let folder = self.attempts.results.path(token);
        let own_folder = folder.clone();
        let has_abandoned_step = spawn_blocking(move || has_abandoned_step(&own_folder)).await?;
        let has_run = matches!(request.action, Some(Action::ValueJson(_) | Action::Error(_)));
        if request.action.is_none() || (has_abandoned_step && !has_run) {
            return self.halt(token, MISUSED_FILE).await;
        }

        let own_folder = folder.clone();
        let request = spawn_blocking(move || {
            if let Some(Action::PatchAfter(reached_steps)) = &mut request.action {
                *reached_steps = count_reached_steps(&own_folder);
            }
            ticket.remove_secrets(&mut request)?;
            Ok::<_, String>(request)
        });
        let request = request.await??;

        // A link records which process has used a name first. Only stored steps get one, so the
        // cluster limits their number.
        let name_hash = HEXLOWER.encode(&Sha256::digest(&request.name));
        let link = folder.join(&name_hash);
        let caller = PathBuf::from(HEXLOWER.encode(caller));
        check_name_is_free(&link, &caller).await?;

        let Some(reply) = self.dialer.write_step(request).await? else { return Ok(Vec::new()) };

        let running_link = folder.join(format!("{RUNNING_PREFIX}{name_hash}"));
        if has_run {
            let _ = tokio::fs::remove_file(&running_link).await;
        }

        // A script whose outcome is stored may still come to its end without another step.
        let step = match &reply.step {
            Some(step) if has_run || !reply.must_suspend => step,
            _ => return self.halt(token, SUSPENDED_FILE).await,
        };

        claim_name(&link, &caller).await?;
        if step.state() == v1::StepState::Open && process != 0 {
            let _ = tokio::fs::symlink(process.to_string(), running_link).await;
        }
        Ok([vec![b'+'], reply.encode_length_delimited_to_vec()].concat())
    }

    /// Tries to end an attempt, and returns the empty reply after which the caller asks again.
    async fn halt(&self, token: AttemptToken, reason: &'static str) -> Result<Vec<u8>, BoxedError> {
        let attempts = self.attempts.clone();
        spawn_blocking(move || halt(&attempts, token, reason)).await??;
        Ok(Vec::new())
    }
}

/// What its steps say about a command that has ended.
pub(super) enum StepEnding {
    /// The worker has killed it, because its run must wait for a step.
    Suspended,
    /// It has misused a step, or has not let one end.
    Misused,
}

impl StepEnding {
    /// Returns the ending of the attempt with this folder, if its steps decide it.
    pub(super) async fn read(folder: PathBuf, status: ExitStatus) -> Option<Self> {
        spawn_blocking(move || Self::read_blocking(&folder, status)).await.ok()?
    }

    fn read_blocking(folder: &Path, status: ExitStatus) -> Option<Self> {
        if status.signal() == Some(Signal::KILL.as_raw()) {
            if folder.join(MISUSED_FILE).exists() {
                return Some(Self::Misused);
            }
            if folder.join(SUSPENDED_FILE).exists() {
                return Some(Self::Suspended);
            }
        }

        let has_unfinished_step = status.success() && running_steps(folder).next().is_some();
        has_unfinished_step.then_some(Self::Misused)
    }
}

/// Kills the processes of an attempt, unless one of its steps still runs. It first creates the file
/// `reason`.
fn halt(attempts: &AttemptFileStore, token: AttemptToken, reason: &str) -> io::Result<()> {
    let folder = attempts.results.path(token);
    if running_steps(&folder).any(|process| read_process(process).is_some()) {
        return Ok(());
    }

    let Some(supervisor) = attempts.file(token).and_then(|file| find_supervisor(&file)) else {
        return Ok(());
    };

    // The command can write to this folder, so an existing link must not be followed.
    match File::create_new(folder.join(reason)) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    if let Err(error) = halt_processes_of(supervisor) {
        tracing::warn!(%error, "a process of a halted command could not be killed");
    }
    Ok(())
}

/// Returns the supervisor of a command that still runs.
fn find_supervisor(file: &AttemptFile) -> Option<Pid> {
    let command = read_process(file.process_id()?.as_raw_pid())?;
    let parent = read_process(command.parent)?;

    // A command whose supervisor was killed has another parent.
    let command_line = fs::read(format!("/proc/{}/cmdline", parent.pid)).ok()?;
    let is_supervisor = command_line.starts_with(SUPERVISOR_NAME.as_bytes());
    if is_supervisor && file.process_end().is_none() { Pid::from_raw(parent.pid) } else { None }
}

fn read_process(id: i32) -> Option<ProcessStat> {
    let stat = ProcessStat::parse(&fs::read(format!("/proc/{id}/stat")).ok()?)?;
    if stat.ended { None } else { Some(stat) }
}

/// Returns the processes of the steps that have begun their commands, and have stored no outcome.
fn running_steps(folder: &Path) -> impl Iterator<Item = i32> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(RUNNING_PREFIX))
        .filter_map(|entry| fs::read_link(entry.path()).ok()?.to_str()?.parse().ok())
}

/// Counts the steps that an attempt has reached, by the links that claim their names.
fn count_reached_steps(folder: &Path) -> u32 {
    let is_claim = |entry: &fs::DirEntry| {
        let name_hash = HEXLOWER.decode(entry.file_name().as_encoded_bytes());
        name_hash.is_ok_and(|hash| hash.len() == Sha256::output_size())
    };

    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    u32::try_from(entries.filter(is_claim).count()).unwrap_or(u32::MAX)
}

/// Whether a step's process has ended without an outcome, as under `timeout`.
fn has_abandoned_step(folder: &Path) -> bool {
    let ended: Vec<i32> = running_steps(folder).filter(|id| read_process(*id).is_none()).collect();

    // A step may have stored its outcome and ended since its link was read.
    !ended.is_empty() && running_steps(folder).any(|id| ended.contains(&id))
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
