//! The host, which connects the worker's protocol engine to this machine: it writes the journal to
//! disk, and runs attempts through the executors.
//!
//! The engine makes all decisions of the protocol, but does no I/O. The host carries out the
//! engine's commands, and reports the results as events. The connection to the leader is left to
//! the driver in `sched-client`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, pending};
use sched_client::worker::driver::{WorkerHost, output_error_chunk};
use sched_core::AttemptToken;
use sched_core::run::{RunResult, Verdict};
use sched_engine::{AwaitedRecord, Engine, EngineCommand, Event, Record};
use sched_proto::convert::worker::attempt_to_wire;
use sched_proto::worker as pb;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use crate::WorkerStatus;
use crate::attempt::{AttemptRunner, log_step};
use crate::detached::AttemptRecord;
use crate::executors::PodWaitReasons;
use crate::journal::Journal;
use crate::local::{self, LocalCopy};
use crate::machine::MachineWatch;
use crate::output::{OutputStore, ReadError};
use crate::stop::StopRequester;
use crate::supervisor_client::{Lease, SupervisorManager};
use crate::wire::{assignment_from_wire, run_id_from_wire};

/// Maximum time that a command's result is held back for batching while the machine is busy
/// starting commands. Batched results share one disk sync, one report to the leader and one log
/// entry. If the worker dies meanwhile, the result is still in the attempt file.
const RESULT_BATCH_DELAY: Duration = Duration::from_millis(20);

/// The id of the worker's cluster: where the host reads it, and where it passes it on.
pub(crate) struct ClusterId {
    /// Returns the id, or an empty string while it is unknown.
    pub(crate) read: Arc<dyn Fn() -> String + Send + Sync>,
    /// Passes the id to the executors, once the leader has sent it.
    pub(crate) for_executors: watch::Sender<String>,
}

/// Carries out the engine's commands on this machine.
pub(crate) struct LocalAttemptHost {
    journal: Journal,
    runner: Arc<AttemptRunner>,
    supervisors: SupervisorManager,
    cluster_id: ClusterId,

    /// Client addresses of the nodes.
    nodes: watch::Receiver<Vec<String>>,
    /// Requests to drain, each with its timeout.
    leave: mpsc::Receiver<Duration>,
    status: watch::Sender<WorkerStatus>,

    /// One async task per running attempt. Each async task returns the attempt's result, or `None`
    /// if the attempt was detached.
    runs: JoinSet<(AttemptToken, Option<RunResult>)>,
    stoppers: BTreeMap<AttemptToken, StopRequester>,
    /// Number of attempts started so far.
    started: u64,

    pod_waits: watch::Receiver<PodWaitReasons>,
    /// Whether `pod_waits` has to be reported to the leader again.
    is_progress_due: bool,

    /// The engine's local tasks, for the background task that stores them on disk.
    local_copy: watch::Sender<LocalCopy>,
    /// Reports the jobs that the machine starts by itself, if this is its own worker.
    machine: Option<MachineWatch>,
}

impl LocalAttemptHost {
    pub(crate) fn new(
        journal: Journal,
        runner: AttemptRunner,
        supervisors: SupervisorManager,
        cluster_id: ClusterId,
        mut nodes: watch::Receiver<Vec<String>>,
        leave: mpsc::Receiver<Duration>,
        status: watch::Sender<WorkerStatus>,
    ) -> Self {
        // Treat the initial node addresses as a change, so that the engine gets an event for them
        // too.
        nodes.mark_changed();

        let runner = Arc::new(runner);
        Self {
            journal,
            pod_waits: runner.executors.kubernetes.watch_wait_reasons(),
            is_progress_due: false,
            local_copy: watch::Sender::default(),
            machine: MachineWatch::start(&runner),
            runner,
            supervisors,
            cluster_id,
            nodes,
            leave,
            status,
            runs: JoinSet::new(),
            stoppers: BTreeMap::new(),
            started: 0,
        }
    }

    /// From now on, stores the engine's local tasks in `dir`.
    pub(crate) fn keep_local_tasks(&self, dir: PathBuf, engine: &Engine) {
        self.update_local_copy(engine);
        tokio::spawn(local::run(dir, self.local_copy.subscribe()));
    }

    fn update_local_copy(&self, engine: &Engine) {
        let journal_id = self.journal.state().id;
        let local_tasks = engine.local_tasks().clone();
        if let Some(machine) = &self.machine {
            machine.set_tasks(local_tasks.watched.clone());
        }
        self.local_copy.send_replace(LocalCopy { journal_id, local_tasks });
    }

    /// Starts an attempt. If this worker's version cannot decode the run, the attempt fails with an
    /// explanation, so that the run is not passed from worker to worker.
    fn start(&mut self, token: AttemptToken, run: pb::Run) {
        self.started += 1;
        let stopper = StopRequester::new();
        self.stoppers.insert(token, stopper.clone());

        let runner = self.runner.clone();
        self.runs.spawn(async move {
            let assignment = match assignment_from_wire(run) {
                Ok(assignment) => assignment,
                Err(error) => {
                    let reason =
                        format!("this worker's version does not understand the run: {error}");
                    let now = runner.clock.wall_clock_time();
                    let failure = RunResult::new(Verdict::Failure { reason }, now, now);
                    return (token, Some(failure));
                }
            };

            let result = runner.run(&assignment, &stopper).await;
            (token, result)
        });
    }

    /// Adopts the attempts that kept running while the worker was restarted.
    pub(crate) fn adopt_attempts(&mut self, attempts: Vec<AttemptRecord>) {
        for AttemptRecord { assignment, started, .. } in attempts {
            log_step(&assignment, "run adopted");
            let stopper = StopRequester::new();
            self.stoppers.insert(assignment.token, stopper.clone());

            let runner = self.runner.clone();
            self.runs.spawn(async move {
                let result = runner.run_with_start_time(started, &assignment, &stopper).await;
                (assignment.token, result)
            });
        }
    }

    /// Removes an attempt's files and container, after the cluster has recorded the attempt's end.
    pub(crate) fn clean_up_attempt(&self, token: AttemptToken) {
        self.runner.attempt_files.results.delete(token);

        let is_recycled = self.runner.attempt_files.try_recycle(token);
        if !is_recycled {
            let runner = self.runner.clone();
            tokio::spawn(async move { runner.clean_up_attempt(token).await });
        }
    }

    /// Cleans up the offline attempts whose end was just written to the journal. The leader may not
    /// record such an attempt for days, and its open file is not needed once the journal has its
    /// end.
    fn clean_up_offline_attempts(&self, written: &[AwaitedRecord]) {
        for record in written {
            if let AwaitedRecord::Over(token) = *record
                && token.is_offline()
            {
                self.clean_up_attempt(token);
            }
        }
    }

    /// Aborts the tokio tasks of all remaining attempts, closes the journal, and releases the lock
    /// on the worker's folder.
    pub(crate) async fn shut_down(mut self) {
        self.runs.shutdown().await;
        self.journal.close();
    }
}

impl Drop for LocalAttemptHost {
    /// Marks the worker as gone in its published status. This also runs if the worker is aborted,
    /// so that no caller waits for ever.
    fn drop(&mut self) {
        self.status.send_modify(|status| {
            status.gone = true;
            status.engine.leader = None;
        });
    }
}

impl WorkerHost for LocalAttemptHost {
    fn execute_command(&mut self, command: EngineCommand) {
        match command {
            // While the machine is busy starting commands, their results share a sync.
            EngineCommand::Write(record @ Record::Ended { token, .. })
                if self.supervisors.is_saturated()
                    && self.runner.attempt_files.file(token).is_some() =>
            {
                self.journal.write_within(record, RESULT_BATCH_DELAY);
            }
            EngineCommand::Write(record) => {
                if let Record::Recorded { token } = record {
                    self.clean_up_attempt(token);
                }
                self.journal.write(record);
            }
            EngineCommand::Opened => {
                self.is_progress_due = true;
                self.journal.on_session_opened();
            }
            EngineCommand::Renew => {
                // The engine has forgotten the observed starts, so a new watch must pass them
                // again.
                self.machine = None;
                self.machine = MachineWatch::start(&self.runner);
                self.journal.replace_with_new_journal();
            }
            EngineCommand::Release(run) => {
                if let Some(machine) = &self.machine {
                    machine.release(run);
                }
            }
            EngineCommand::Start(token, run) => self.start(token, *run),
            EngineCommand::Stop(token, urgency, cause) => {
                if let Some(stopper) = self.stoppers.get(&token) {
                    stopper.escalate(urgency, cause);
                } else if let Some(machine) = &self.machine {
                    machine.stop(token, urgency, cause);
                }
            }
            // The driver owns the connection, and carries out these commands itself.
            EngineCommand::Dial(_) | EngineCommand::Hello(_) | EngineCommand::HangUp => {}
        }
    }

    async fn next_event(&mut self) -> Event {
        tokio::select! {
            event = self.journal.next_event() => {
                if let Event::Written(records, _) = &event {
                    self.clean_up_offline_attempts(records);
                }
                event
            }

            // Join errors are ignored, because an attempt's tokio task is aborted only when the
            // worker itself ends.
            Some(Ok((token, result))) = self.runs.join_next() => {
                self.stoppers.remove(&token);
                match result {
                    Some(result) => Event::Ended(token, result),
                    None => Event::Detached(token),
                }
            }

            Some(event) = next_observation(&mut self.machine) => event,

            Ok(()) = self.nodes.changed() => Event::Nodes(self.nodes.borrow_and_update().clone()),

            Ok(()) = self.pod_waits.changed() => {
                self.is_progress_due = true;
                Event::Tick
            }

            timeout = self.leave.recv() => match timeout {
                Some(timeout) => Event::Leave(timeout),
                // The worker's handle was dropped, so just wait for the worker to be aborted.
                None => pending().await,
            },
        }
    }

    fn read_output(&self, request: pb::OutputRequest) -> BoxFuture<'static, pb::OutputChunk> {
        read_output_chunk(self.runner.output.clone(), request).boxed()
    }

    fn progress(&mut self) -> Vec<pb::Progress> {
        if !self.is_progress_due {
            return Vec::new();
        }
        self.is_progress_due = false;

        let waits = self.pod_waits.borrow();
        waits
            .iter()
            .map(|(token, (run, message))| pb::Progress {
                attempt: Some(attempt_to_wire(*run, *token)),
                percent: None,
                message: message.clone(),
            })
            .collect()
    }

    fn machine_status(&self) -> Option<pb::MachineStatus> {
        let local_version = self.local_copy.borrow().local_tasks.version;
        let jobs = self.machine.as_ref().and_then(MachineWatch::take_unpublished_jobs);
        Some(pb::MachineStatus { local_version, jobs })
    }

    fn unrecorded_failures(&self) -> Vec<pb::UnrecordedFailure> {
        self.machine.as_ref().map(MachineWatch::unrecorded_failures).unwrap_or_default()
    }

    fn cluster_id(&self) -> String {
        (self.cluster_id.read)()
    }

    /// Passes the current lease to the supervisors, and publishes the worker's status. If the lease
    /// is not renewed in time, the supervisors enforce it on their own.
    fn observe_engine(&mut self, engine: &Engine) {
        if let Some((since, length)) = engine.lease() {
            self.supervisors.extend_lease(Lease { since, length });
        }

        // A stopping worker detaches only after the attempts that would end with it are over.
        let ends_with_worker =
            |token: &AttemptToken| self.runner.attempt_files.file(*token).is_none();
        self.supervisors.schedule_detach(|| self.stoppers.keys().any(ends_with_worker));

        let copied_version = self.local_copy.borrow().local_tasks.version;
        if copied_version != engine.local_tasks().version {
            self.update_local_copy(engine);
        }

        let status = WorkerStatus {
            engine: engine.status(),
            started: self.started,
            journal_failure: self.journal.failure().map(str::to_owned),
            gone: false,
        };
        if let Some(cluster) = status.engine.cluster.clone() {
            publish(&self.cluster_id.for_executors, cluster);
        }
        publish(&self.status, status);
    }
}

async fn next_observation(machine: &mut Option<MachineWatch>) -> Option<Event> {
    machine.as_mut()?.next_event().await
}

/// Stores a value in a channel, and wakes the receivers only if it differs from the old value.
fn publish<T: PartialEq>(channel: &watch::Sender<T>, value: T) {
    channel.send_if_modified(|current| {
        let has_changed = *current != value;
        *current = value;
        has_changed
    });
}

/// Reads the part of an attempt's output that the leader has requested. An error becomes the status
/// of the chunk.
async fn read_output_chunk(
    output: Arc<OutputStore>,
    request: pb::OutputRequest,
) -> pb::OutputChunk {
    let run = match run_id_from_wire(request.run) {
        Ok(run) => run,
        Err(error) => {
            return output_error_chunk(&request, pb::OutputStatus::Failed, error.to_string());
        }
    };

    let limit = usize::try_from(request.limit).unwrap_or(usize::MAX);
    let wait = Duration::from_millis(request.wait_ms.into());
    let chunk = output.read(run, request.attempt_number, request.offset, limit, wait).await;

    match chunk {
        Ok(chunk) => pb::OutputChunk {
            request: request.request,
            status: pb::OutputStatus::Ok.into(),
            ..chunk
        },
        Err(ReadError::NotFound) => {
            output_error_chunk(&request, pb::OutputStatus::NotFound, String::new())
        }
        Err(error @ ReadError::Failed(_)) => {
            output_error_chunk(&request, pb::OutputStatus::Failed, error.to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use sched_core::Timestamp;
    use tokio::time::Instant;

    use super::*;
    use crate::supervisor_client::ProcessContainment;
    use crate::tests::{RunnerHarness, inline_journal_options, token};

    #[tokio::test(start_paused = true)]
    async fn attempt_end_is_not_delayed_while_start_permits_are_exhausted() {
        let RunnerHarness { dir, runner } = RunnerHarness::new();
        let (journal, _) =
            Journal::open(dir.path(), inline_journal_options(), Timestamp::EPOCH).unwrap();
        let supervisors = SupervisorManager::new(
            "/no/such/program".into(),
            dir.path(),
            Duration::ZERO,
            ProcessContainment::Subreaper,
        );
        let supervisors = supervisors.unwrap();

        let mut starting = Vec::new();
        while let Some(leave) = supervisors.acquire_start_permit().now_or_never() {
            starting.push(leave);
        }

        let (_leave, left) = mpsc::channel(1);
        let mut host = LocalAttemptHost::new(
            journal,
            Arc::into_inner(runner).unwrap(),
            supervisors,
            ClusterId { read: Arc::new(String::new), for_executors: watch::Sender::default() },
            watch::channel(Vec::new()).1,
            left,
            watch::Sender::default(),
        );

        let begin = Instant::now();
        // An empty run fails without waiting for anything.
        host.execute_command(EngineCommand::Start(token(1), Box::default()));
        while !matches!(host.next_event().await, Event::Ended(..)) {}
        assert_eq!(begin.elapsed(), Duration::ZERO);
    }
}
