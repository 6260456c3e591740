//! Records the start and end of each task process, outside the cluster and unaffected by faults.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use parking_lot::{Mutex, MutexGuard};
use rustix::time::{ClockId, clock_gettime};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::checker::Process;
use crate::share;

/// Clock of a history: reads the system time once and is monotonic from there. Processes that
/// report to the recorder use the same clock.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    wall_us: i64,
    boot_us: i64,
}

impl Clock {
    /// Starts the clock at the current system time.
    pub fn start() -> Self {
        Self { wall_us: micros(ClockId::Realtime), boot_us: micros(ClockId::Boottime) }
    }

    /// Returns the current time in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> i64 {
        self.now_us().div_euclid(1000)
    }

    /// Returns the current time in microseconds since the Unix epoch.
    pub(super) fn now_us(&self) -> i64 {
        self.boot_to_wall_us(micros(ClockId::Boottime))
    }

    /// Converts a time since boot.
    fn boot_to_wall_us(&self, boot_us: i64) -> i64 {
        self.wall_us + (boot_us - self.boot_us)
    }
}

fn micros(clock: ClockId) -> i64 {
    let now = clock_gettime(clock);
    now.tv_sec.saturating_mul(1_000_000).saturating_add(now.tv_nsec / 1000)
}

/// Listens on a socket to which each task process keeps a connection until it ends.
#[derive(Debug)]
pub(super) struct Recorder {
    socket: PathBuf,
    heard: Arc<RecorderState>,
    count: watch::Receiver<usize>,
    listener: JoinHandle<()>,
}

#[derive(Debug)]
struct RecorderState {
    clock: Clock,
    processes: Mutex<Vec<Process>>,
    /// Invalid messages; each is a bug in the tests or the product.
    garbage: Mutex<Vec<String>>,
    /// Processes that started with a wrong wall clock: they inherited the fake clock of their node.
    astray: Mutex<Vec<String>>,
    counted: watch::Sender<usize>,
}

impl Recorder {
    /// Creates the socket and listens.
    ///
    /// # Errors
    /// The socket cannot be created.
    pub(super) fn bind(socket: PathBuf, clock: Clock) -> Result<Self> {
        let listener =
            UnixListener::bind(&socket).with_context(|| format!("socket {}", socket.display()))?;
        share::allow_command_access(&socket)?;
        let (counted, count) = watch::channel(0);
        let heard = Arc::new(RecorderState {
            clock,
            processes: Mutex::default(),
            garbage: Mutex::default(),
            astray: Mutex::default(),
            counted,
        });
        let listener = tokio::spawn(listen(listener, heard.clone()));
        Ok(Self { socket, heard, count, listener })
    }

    /// Returns the command line of a task that runs for `hold` and exits with `code`.
    pub(super) fn argv(&self, witness: &Path, key: &str, hold: Duration, code: u8) -> Vec<String> {
        [
            witness.display().to_string(),
            self.socket.display().to_string(),
            key.to_owned(),
            hold.as_millis().to_string(),
            code.to_string(),
        ]
        .into()
    }

    /// Returns all processes seen so far.
    pub(super) fn processes(&self) -> Vec<Process> {
        lock(&self.heard.processes).clone()
    }

    /// Returns the invalid messages and wrong clocks.
    pub(super) fn errors(&self) -> Vec<String> {
        [lock(&self.heard.garbage).clone(), lock(&self.heard.astray).clone()].concat()
    }

    /// Waits for `number` more starts.
    ///
    /// # Errors
    /// The starts do not happen within the limit.
    pub(super) async fn wait_for_more_starts(&self, number: usize, limit: Duration) -> Result<()> {
        let mut count = self.count.clone();
        let goal = *count.borrow() + number;
        let waited = timeout(limit, count.wait_for(|count| *count >= goal)).await;
        waited.with_context(|| format!("{number} further starts: not within {limit:?}"))??;
        Ok(())
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.listener.abort();
    }
}

async fn listen(listener: UnixListener, heard: Arc<RecorderState>) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                tokio::spawn(record_process(stream, heard.clone()));
            }
            Err(error) => lock(&heard.garbage).push(format!("the socket: {error}")),
        }
    }
}

/// Records one process until its connection closes.
async fn record_process(stream: UnixStream, heard: Arc<RecorderState>) {
    let mut lines = BufReader::new(stream).lines();
    let mut place = None;
    while let Ok(Some(line)) = lines.next_line().await {
        let understood = match place {
            None => record_start(&line, &heard).map(|begun| place = Some(begun)),
            Some(place) => record_end(&line, &heard, place),
        };
        if let Err(error) = understood {
            lock(&heard.garbage).push(format!("{line:?}: {error:#}"));
        }
    }
    if let Some(place) = place {
        let now = heard.clock.now_ms();
        lock(&heard.processes)[place].ended_at_ms.get_or_insert(now);
    }
}

fn record_start(line: &str, heard: &RecorderState) -> Result<usize> {
    let fields: Vec<&str> = line.split(' ').collect();
    ensure!(fields.len() == 9 && fields[0] == "S", "expected a start of nine fields");
    let boot_us = fields[7].parse::<i64>()? / 1000;
    let started_us = heard.clock.boot_to_wall_us(boot_us);
    let wall_us = fields[8].parse::<i64>()? / 1000;
    // A task process must use the clock of the machine. With another, it inherited its node's.
    if (wall_us - started_us).abs() > 1_000_000 {
        lock(&heard.astray).push(format!(
            "run {} was started with a clock {} ms off",
            fields[2],
            (wall_us - started_us) / 1000
        ));
    }
    let process = Process {
        key: fields[1].to_owned(),
        run: fields[2].to_owned(),
        attempt: fields[3].parse().with_context(|| format!("attempt {:?}", fields[3]))?,
        token: fields[4].to_owned(),
        scheduled_at_ms: crate::tasks::parse_rfc3339_ms(fields[5])
            .with_context(|| format!("due time {:?}", fields[5]))?,
        started_at_ms: started_us.div_euclid(1000),
        ended_at_ms: None,
        exit_code: None,
        worker: String::new(),
    };
    let mut processes = lock(&heard.processes);
    processes.push(process);
    let place = processes.len() - 1;
    heard.counted.send_replace(place + 1);
    Ok(place)
}

fn record_end(line: &str, heard: &RecorderState, place: usize) -> Result<()> {
    let fields: Vec<&str> = line.split(' ').collect();
    ensure!(fields.len() == 3 && fields[0] == "E", "expected an end of three fields");
    let code = fields[1].parse()?;
    let boot_us = fields[2].parse::<i64>()? / 1000;
    let ended = heard.clock.boot_to_wall_us(boot_us).div_euclid(1000);
    let process = &mut lock(&heard.processes)[place];
    process.exit_code = Some(code);
    process.ended_at_ms = Some(ended);
    Ok(())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
