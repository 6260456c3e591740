//! Processes that try to outlive their run, and a witness that notices when all have ended.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use sched_tests::share;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncBufReadExt, BufReader, Interest};
use tokio::net::unix::pipe;
use tokio::time::{timeout, timeout_at};

/// Escaping processes per run.
pub(crate) const ESCAPEES_PER_RUN: usize = 5;
/// Longest time from a dying process closing its files to its end.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

/// Shell code with which each process tries to escape. All processes also ignore SIGTERM, and leave
/// their process group, session and parent twice.
const ESCAPE_SCRIPTS: [&str; ESCAPEES_PER_RUN] = [
    "",
    "cd /;",
    // Stops itself, so that only SIGKILL has an effect.
    "kill -STOP $$;",
    // Clears the environment of the run.
    "[ -n \"$BARE\" ] || exec env -i BARE=1 PATH=/usr/bin:/bin sh -c \"$SELF\" sh \"$SELF\";",
    // Keeps starting orphaned children.
    "while :; do (sleep 0.3 &) ; sleep 0.1; done;",
];

/// Pid and pidfd of a process.
pub(crate) type Escapee = (i32, AsyncFd<std::os::fd::OwnedFd>);

/// Watches the processes of one run. Each writes its pid to a pipe, then keeps the pipe open until
/// it ends.
pub(crate) struct ProcessMonitor {
    path: PathBuf,
    pipe: BufReader<pipe::Receiver>,
    /// Keeps the pipe open until the processes have opened it.
    until_then: Option<pipe::Sender>,
}

impl ProcessMonitor {
    /// Creates the pipe and listens.
    pub(crate) fn new(path: PathBuf) -> Result<Self> {
        mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)
            .with_context(|| format!("pipe {}", path.display()))?;
        share::allow_command_access(&path)?;
        let pipe = BufReader::new(pipe::OpenOptions::new().open_receiver(&path)?);
        let until_then = Some(pipe::OpenOptions::new().open_sender(&path)?);
        Ok(Self { path, pipe, until_then })
    }

    /// Returns the command line of a run that starts a chain of processes, each of which starts the
    /// next and exits.
    pub(crate) fn fork_chain_argv(&self) -> Vec<String> {
        let script = format!(
            "trap '' TERM HUP; exec 9>'{}'; echo $$ >&9; (setsid sh -c 'f() {{ f & }}; f' &); \
             while :; do sleep 1000; done",
            self.path.display()
        );
        vec!["/bin/sh".to_owned(), "-c".to_owned(), script]
    }

    /// Waits until the run has written a pid.
    pub(crate) async fn wait_for_first_pid(&mut self, limit: Duration) -> Result<()> {
        let mut line = String::new();
        timeout(limit, self.pipe.read_line(&mut line))
            .await
            .context("the run has not started")??;
        self.until_then = None;
        Ok(())
    }

    /// Returns the command line of a run that starts the escaping processes and keeps running.
    pub(crate) fn argv(&self) -> Vec<String> {
        let mut script = format!("trap '' TERM HUP; exec 9>'{}'\n", self.path.display());
        for way in ESCAPE_SCRIPTS {
            let process = format!(
                "trap '' TERM HUP; echo $$ >&9; SELF=$1; export SELF; {way} while :; do sleep \
                 1000; done"
            );
            script.push_str(&format!("body={}\n", shell_quote(&process)));
            script.push_str("(setsid sh -c '(setsid sh -c \"$1\" sh \"$1\" &)' sh \"$body\" &)\n");
        }
        script.push_str("while :; do sleep 1000; done\n");
        vec!["/bin/sh".to_owned(), "-c".to_owned(), script]
    }

    /// Waits until all processes of a run have started, and returns their pids and pidfds.
    pub(crate) async fn wait_until_all_started(&mut self, limit: Duration) -> Result<Vec<Escapee>> {
        let mut there = Vec::new();
        let mut line = String::new();
        while there.len() < ESCAPEES_PER_RUN {
            line.clear();
            let read = timeout(limit, self.pipe.read_line(&mut line)).await;
            let read = read.with_context(|| {
                format!("{} of {ESCAPEES_PER_RUN} processes are there", there.len())
            })??;
            ensure!(
                read > 0,
                "the run ended with {} of {ESCAPEES_PER_RUN} processes there",
                there.len()
            );
            let number: i32 =
                line.trim().parse().with_context(|| format!("a process's number: {line:?}"))?;
            // The process that re-executes itself writes its pid again.
            if there.iter().any(|(known, _)| *known == number) {
                continue;
            }
            let pid = Pid::from_raw(number).context("a number is positive")?;
            let fd = pidfd_open(pid, PidfdFlags::empty())
                .with_context(|| format!("process {number}"))?;
            #[expect(
                deprecated,
                reason = "its successor is unsafe; an `OwnedFd` owns its descriptor"
            )]
            let fd = AsyncFd::with_interest(fd, Interest::READABLE)?;
            there.push((number, fd));
        }
        self.until_then = None;
        Ok(there)
    }

    /// Waits until neither the run nor any descendant has the pipe open, and returns that time.
    pub(crate) async fn wait_until_all_exited(&mut self, limit: Duration) -> Result<Instant> {
        let end = async {
            let mut line = Vec::new();
            while self.pipe.read_until(b'\n', &mut line).await? > 0 {
                line.clear();
            }
            std::io::Result::Ok(())
        };
        match timeout(limit, end).await {
            Ok(read) => read?,
            Err(_) => {
                bail!("not all were gone within {limit:?}; left: {:?}", pipe_holders(&self.path))
            }
        }
        Ok(Instant::now())
    }
}

/// Waits until processes have ended, by their pidfds. A dying process closes the pipe a moment
/// before its end.
pub(crate) async fn wait_for_exits(processes: &[Escapee]) -> Result<()> {
    let end = tokio::time::Instant::now() + EXIT_TIMEOUT;
    let mut alive = Vec::new();
    for (pid, process) in processes {
        match timeout_at(end, process.readable()).await {
            Ok(ended) => drop(ended?),
            Err(_) => alive.push(*pid),
        }
    }
    ensure!(alive.is_empty(), "survivors: {alive:?}");
    Ok(())
}

/// Returns the command lines of processes that have a pipe open.
fn pipe_holders(path: &std::path::Path) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let fds = fs::read_dir(entry.path().join("fd")).into_iter().flatten().flatten();
        if fds.filter_map(|fd| fs::read_link(fd.path()).ok()).any(|target| target == path) {
            let line = fs::read_to_string(entry.path().join("cmdline")).unwrap_or_default();
            found.push(format!(
                "{} {:.200}",
                entry.file_name().to_string_lossy(),
                line.replace('\0', " ")
            ));
        }
    }
    found
}

fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
