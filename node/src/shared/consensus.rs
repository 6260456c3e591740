//! The thread of consensus: the log, the peer port, the proposer and small batches of `apply` run here, and nothing else does.
//!
//! No request of a client or worker can delay a heartbeat, however long it computes. The system also favours a thread that mostly sleeps.

use rustix::time::{ClockId, clock_gettime};
use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Handle, Runtime};

/// A step that uses this much processor time counts as a stall. A stall is a bug: in an optimised build, steps need less than a tenth of
/// this.
const STALL_THRESHOLD: Duration = Duration::from_millis(250);
/// Precision of the measurement. The processor time of a thread costs a system call, so it is read at most this often.
const MEASUREMENT_PRECISION: Duration = Duration::from_millis(1);
/// How many tasks the runtime polls before it checks sockets and timers again.
const TASK_POLLS_BETWEEN_IO_CHECKS: u32 = 16;

/// How long single steps have kept the thread. Only processor time counts, so the figures do not depend on the load of the machine.
#[derive(Default)]
pub(crate) struct StallMonitor {
    is_measuring: AtomicBool,
    longest_ns: AtomicU64,
    stalls: AtomicU64,
}

thread_local! {
    /// When the current step began.
    static CURRENT_STEP_START: Cell<Option<Instant>> = const { Cell::new(None) };
    /// When the processor time was last read, and its value.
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

    /// Returns the number of stalls.
    pub(crate) fn stalls(&self) -> u64 {
        self.stalls.load(Ordering::Relaxed)
    }

    fn begin_step() {
        let now = Instant::now();
        CURRENT_STEP_START.set(Some(now));
        if LAST_CPU_TIME_READING.get().is_none_or(|(at, _)| now - at > MEASUREMENT_PRECISION) {
            LAST_CPU_TIME_READING.set(Some((now, processor_time())));
        }
    }

    fn end_step(&self) {
        let is_long = CURRENT_STEP_START.get().is_some_and(|began| began.elapsed() > MEASUREMENT_PRECISION);
        let Some((_, before)) =
            LAST_CPU_TIME_READING.get().filter(|_| is_long && self.is_measuring.load(Ordering::Relaxed))
        else {
            return;
        };
        let used = processor_time().saturating_sub(before);
        self.longest_ns.fetch_max(used.as_nanos() as u64, Ordering::Relaxed);
        if used >= STALL_THRESHOLD {
            self.stalls.fetch_add(1, Ordering::Relaxed);
            tracing::error!(processor_ms = used.as_millis() as u64, "consensus stalled in a computation");
        }
    }
}

/// The thread. It ends when this is dropped.
pub(crate) struct ConsensusThread {
    /// The runtime, in an `Option` so that `drop` can take it.
    runtime: Option<Runtime>,
    pub(crate) handle: Handle,
    pub(crate) holds: Arc<StallMonitor>,
}

impl ConsensusThread {
    pub(crate) fn start() -> io::Result<Self> {
        let holds = Arc::new(StallMonitor::default());
        let measured = holds.clone();
        // Use the multi-threaded runtime with one worker: on a current-thread runtime, `offload` would run its work on this thread.
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("consensus")
            .event_interval(TASK_POLLS_BETWEEN_IO_CHECKS)
            .on_before_task_poll(|_| StallMonitor::begin_step())
            .on_after_task_poll(move |_| measured.end_step())
            .enable_all()
            .build()?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime), holds })
    }

    /// Begins to measure steps. Until the replica has started, no peer can wait for this thread.
    pub(crate) async fn start_measuring(&self) {
        let holds = self.holds.clone();
        // Set the flag on the consensus thread, so that the long start-up step has ended by then. This fails only while the runtime shuts
        // down.
        let _ = self.handle.spawn(async move { holds.is_measuring.store(true, Ordering::Relaxed) }).await;
    }
}

impl Drop for ConsensusThread {
    /// Does not wait, because the owner runs on another runtime.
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
            (consensus.holds.stalls(), consensus.holds.longest_step() >= STALL_THRESHOLD)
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
