//! The consensus thread. It runs only the Raft log, the peer port, the proposer, and `apply` for
//! small batches.
//!
//! Because consensus has its own thread, even an expensive request from a client or worker cannot
//! delay a heartbeat. The operating system's scheduler also favours a thread that mostly sleeps.
//!
//! That works only if no task on this thread computes for long. So the [`StallMonitor`] times every
//! *step*, which is one poll of an async task, and reports a step that takes too long as a *stall*.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::{Builder, Handle, Runtime};

/// A step counts as a stall if it uses this much CPU time. A stall indicates a bug, because in an
/// optimised build a step needs less than a tenth of this time.
const STALL_THRESHOLD: Duration = Duration::from_millis(250);
/// Precision with which steps are timed. The thread's CPU time is read at most this often, because
/// each read costs a system call.
const MEASUREMENT_PRECISION: Duration = Duration::from_millis(1);
/// How many tasks the runtime polls before it checks sockets and timers again.
const TASK_POLLS_BETWEEN_IO_CHECKS: u32 = 16;

/// Measures how long each step occupies the consensus thread. Only CPU time counts, so the figures
/// do not depend on the machine's load.
#[derive(Default)]
pub(crate) struct StallMonitor {
    is_measuring: AtomicBool,
    longest_ns: AtomicU64,
    stalls: AtomicU64,
}

thread_local! {
    /// Start time of the current step.
    static CURRENT_STEP_START: Cell<Option<Instant>> = const { Cell::new(None) };
    /// The latest reading of the thread's CPU time: the instant it was taken, and the value read.
    static LAST_CPU_TIME_READING: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
}

fn processor_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

impl StallMonitor {
    /// Returns the processor time of the longest step.
    pub(crate) fn longest_step(&self) -> Duration {
        Duration::from_nanos(self.longest_ns.load(Ordering::Relaxed))
    }

    /// Returns how many times the consensus thread has stalled.
    pub(crate) fn stalls(&self) -> u64 {
        self.stalls.load(Ordering::Relaxed)
    }

    /// Notes when a step begins. A recent reading of the CPU time is reused as the step's starting
    /// value, so the step can appear longer by up to [`MEASUREMENT_PRECISION`].
    fn begin_step() {
        let now = Instant::now();
        CURRENT_STEP_START.set(Some(now));

        let last_reading = LAST_CPU_TIME_READING.get();
        if last_reading.is_none_or(|(read_at, _)| now - read_at > MEASUREMENT_PRECISION) {
            LAST_CPU_TIME_READING.set(Some((now, processor_time())));
        }
    }

    /// Records the CPU time of the step that has just ended, unless it was too short to measure.
    fn end_step(&self) {
        let is_long =
            CURRENT_STEP_START.get().is_some_and(|began| began.elapsed() > MEASUREMENT_PRECISION);
        if !is_long || !self.is_measuring.load(Ordering::Relaxed) {
            return;
        }
        let Some((_, cpu_time_before)) = LAST_CPU_TIME_READING.get() else {
            return;
        };

        let step_time = processor_time().saturating_sub(cpu_time_before);
        self.longest_ns.fetch_max(step_time.as_nanos() as u64, Ordering::Relaxed);
        if step_time >= STALL_THRESHOLD {
            self.stalls.fetch_add(1, Ordering::Relaxed);
            tracing::error!(
                processor_ms = step_time.as_millis() as u64,
                "consensus stalled in a computation"
            );
        }
    }
}

/// Owns the consensus thread. Dropping this value stops the thread.
pub(crate) struct ConsensusThread {
    /// The runtime, in an `Option` so that `drop` can take it.
    runtime: Option<Runtime>,
    pub(crate) handle: Handle,
    pub(crate) stall_monitor: Arc<StallMonitor>,
}

impl ConsensusThread {
    pub(crate) fn start() -> io::Result<Self> {
        let stall_monitor = Arc::new(StallMonitor::default());
        let monitor = stall_monitor.clone();

        // Use a multi-threaded runtime with one worker thread. On a current-thread runtime,
        // `offload` would run its work on the consensus thread itself.
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("consensus")
            .event_interval(TASK_POLLS_BETWEEN_IO_CHECKS)
            .on_before_task_poll(|_| StallMonitor::begin_step())
            .on_after_task_poll(move |_| monitor.end_step())
            .enable_all()
            .build()?;

        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime), stall_monitor })
    }

    /// Turns on stall detection. It is off while the replica starts, because no peer can be waiting
    /// for this thread yet.
    pub(crate) async fn start_measuring(&self) {
        let monitor = self.stall_monitor.clone();
        let set_flag = async move { monitor.is_measuring.store(true, Ordering::Relaxed) };

        // Let the consensus thread set the flag itself, so that measuring begins only after that
        // thread's long start-up step. Ignore the error, which occurs only while the runtime shuts
        // down.
        let _ = self.handle.spawn(set_flag).await;
    }
}

impl Drop for ConsensusThread {
    /// Shuts the runtime down without waiting, because the caller runs on another async runtime and
    /// must not block.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_cpu_time_after_measuring_starts_counts_as_a_stall() {
        let consensus = ConsensusThread::start().unwrap();
        let step = async |work: fn()| {
            consensus.handle.spawn(async move { work() }).await.unwrap();
            // A step is counted after its result is known.
            consensus.handle.spawn(async {}).await.unwrap();
            (
                consensus.stall_monitor.stalls(),
                consensus.stall_monitor.longest_step() >= STALL_THRESHOLD,
            )
        };
        let wait = || {
            let (_sender, never) = std::sync::mpsc::channel::<()>();
            never.recv_timeout(STALL_THRESHOLD + MEASUREMENT_PRECISION).unwrap_err();
        };
        let compute = || {
            let began = processor_time();
            while processor_time() < began + STALL_THRESHOLD {}
        };

        assert_eq!(step(compute).await, (0, false));
        consensus.start_measuring().await;
        assert_eq!(step(wait).await, (0, false));
        assert_eq!(step(compute).await, (1, true));
    }
}
