//! Records every start of a command task, outside the cluster.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{CWD, FileType, Mode, mknodat};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::unix::pipe;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::share;

/// A start, as reported by the process itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    /// `task:number`.
    pub run: String,
    /// Number of the attempt, from 1.
    pub attempt: u32,
    /// Fencing token.
    pub token: String,
    /// Due time, as passed to the process.
    pub scheduled_at: String,
    /// Note that identifies the task.
    pub note: String,
    /// Time at which the report arrived, by this process's clock.
    pub heard: Instant,
}

/// Listens on a named pipe, to which each run writes one line. Lines are shorter than the kernel's
/// limit for atomic writes, so they never mix. They arrive at once, so tests wait for starts, not
/// for time.
#[derive(Debug)]
pub struct Recorder {
    pipe: PathBuf,
    starts: Arc<Mutex<Vec<Start>>>,
    count: watch::Receiver<usize>,
    listener: JoinHandle<()>,
}

impl Recorder {
    /// Creates the pipe and listens.
    ///
    /// # Errors
    /// The pipe cannot be created.
    pub fn new(pipe: PathBuf) -> Result<Self> {
        mknodat(CWD, &pipe, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)
            .with_context(|| format!("pipe {}", pipe.display()))?;
        share::allow_command_access(&pipe)?;
        // Also open for writing: otherwise the pipe reports end-of-file whenever no run is writing.
        let receiver = pipe::OpenOptions::new().read_write(true).open_receiver(&pipe)?;
        let starts = Arc::new(Mutex::new(Vec::new()));
        let (counted, count) = watch::channel(0);
        let listener = tokio::spawn(listen(receiver, Arc::clone(&starts), counted));
        Ok(Self { pipe, starts, count, listener })
    }

    /// Returns the command line of a task that reports its start with a note. The note must not
    /// contain spaces.
    pub fn argv(&self, note: &str) -> Vec<String> {
        self.argv_with_script(note, "")
    }

    /// Like [`Recorder::argv`], followed by the shell script `more`.
    pub fn argv_with_script(&self, note: &str, more: &str) -> Vec<String> {
        let script = format!(
            "printf '%s %s %s %s %s\\n' \"$SCHED_RUN\" \"$SCHED_ATTEMPT\" \
             \"$SCHED_ATTEMPT_TOKEN\" \"$SCHED_SCHEDULED_AT\" '{note}' >'{}'\n\
             {more}",
            self.pipe.display()
        );
        vec!["/bin/sh".to_owned(), "-c".to_owned(), script]
    }

    /// Returns the path of the pipe, for a test's own scripts. [`Start`] lists the fields of a
    /// line.
    pub fn path(&self) -> &Path {
        &self.pipe
    }

    /// Returns all starts so far.
    pub fn starts(&self) -> Vec<Start> {
        lock(&self.starts).clone()
    }

    /// Returns all starts so far, by note.
    pub fn starts_by_note(&self) -> BTreeMap<String, Vec<Start>> {
        let mut by_note: BTreeMap<String, Vec<Start>> = BTreeMap::new();
        for start in self.starts() {
            by_note.entry(start.note.clone()).or_default().push(start);
        }
        by_note
    }

    /// Waits until `found` returns a value for the starts so far.
    ///
    /// # Errors
    /// It does not within the limit.
    pub async fn wait_until<T>(
        &self,
        what: &str,
        limit: Duration,
        mut found: impl FnMut(&[Start]) -> Option<T>,
    ) -> Result<T> {
        let mut count = self.count.clone();
        let wait = async {
            loop {
                // Before the check, so that a start during the check wakes this task again.
                count.borrow_and_update();
                if let Some(value) = found(&lock(&self.starts)) {
                    return Ok(value);
                }
                count.changed().await.context("the recorder has stopped listening")?;
            }
        };
        timeout(limit, wait).await.with_context(|| {
            format!("{what}: not within {limit:?}; {} starts heard", *self.count.borrow())
        })?
    }

    /// Waits for `number` starts with this note.
    ///
    /// # Errors
    /// The starts do not happen within the limit.
    pub async fn wait_for_starts(
        &self,
        note: &str,
        number: usize,
        limit: Duration,
    ) -> Result<Vec<Start>> {
        self.wait_until(&format!("{number} starts of {note}"), limit, |starts| {
            let found: Vec<Start> =
                starts.iter().filter(|start| start.note == note).cloned().collect();
            (found.len() >= number).then_some(found)
        })
        .await
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.listener.abort();
    }
}

async fn listen(pipe: pipe::Receiver, starts: Arc<Mutex<Vec<Start>>>, count: watch::Sender<usize>) {
    let mut lines = BufReader::new(pipe).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        let heard = Instant::now();
        match parse(&line, heard) {
            Ok(start) => lock(&starts).push(start),
            // Still counted, so that tests which count starts notice it.
            Err(error) => eprintln!("recorder: {line:?}: {error:#}"),
        }
        count.send_modify(|count| *count += 1);
    }
}

fn parse(line: &str, heard: Instant) -> Result<Start> {
    let fields: Vec<&str> = line.split(' ').collect();
    ensure!(fields.len() == 5, "expected run, attempt, token, due time and note");
    Ok(Start {
        run: fields[0].to_owned(),
        attempt: fields[1].parse().with_context(|| format!("attempt {:?}", fields[1]))?,
        token: fields[2].to_owned(),
        scheduled_at: fields[3].to_owned(),
        note: fields[4].to_owned(),
        heard,
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
