//! The host of a remote worker. It runs the handlers, and keeps all its state in memory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, Fuse, FutureExt as _, ready};
use sched_core::run::{RunResult, Verdict};
use sched_core::{AttemptToken, RunId};
use sched_engine::{EngineCommand, Event, JournalInfo};
use sched_proto::action::Action;
use sched_proto::convert::worker::{
    self as wire, assignment_from_wire, attempt_to_wire, run_id_from_wire,
};
use sched_proto::worker as pb;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::assignment::{Assignment, AssignmentInfo, AttemptOutput, read_chunk};
use super::attempt::{self, Handler, HandlerTimeLimits};
use super::driver::{WorkerHost, output_error_chunk};
use super::memory::MemoryJournal;
use super::stop::StopRequester;
use crate::clock;

/// Minimum interval between reports of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// Maximum number of ended attempts whose output stays in memory for clients to read.
const OUTPUTS_KEPT_MAX: usize = 64;

/// An attempt whose handler runs, or has ended recently.
struct StartedAttempt {
    run: RunId,
    attempt_number: u32,
    stopper: StopRequester,
    output: watch::Receiver<AttemptOutput>,
    /// Time of the newest progress that the leader has got.
    reported_at: Option<Instant>,
}

/// Runs the handlers of a remote worker. It keeps the worker's journal and the handlers' output in
/// memory.
pub(super) struct HandlerHost {
    handler: Handler,
    queues: BTreeSet<String>,
    grace: Duration,
    shutdown_timeout: Duration,
    /// Completes when the worker should shut down.
    leave: Fuse<BoxFuture<'static, ()>>,

    journal: MemoryJournal,
    tasks: JoinSet<(AttemptToken, RunResult)>,
    running: BTreeMap<AttemptToken, StartedAttempt>,
    /// Recently ended attempts, oldest first. Their output can still be read.
    ended: VecDeque<StartedAttempt>,

    next_progress_at: Instant,
    /// Whether the next message to the leader should carry progress.
    progress_due: bool,
}

impl HandlerHost {
    pub(super) fn new(
        handler: Handler,
        queues: BTreeSet<String>,
        grace: Duration,
        shutdown_timeout: Duration,
        leave: BoxFuture<'static, ()>,
    ) -> Self {
        Self {
            handler,
            queues,
            grace,
            shutdown_timeout,
            leave: leave.fuse(),
            journal: MemoryJournal::new(),
            tasks: JoinSet::new(),
            running: BTreeMap::new(),
            ended: VecDeque::new(),
            next_progress_at: Instant::now(),
            progress_due: false,
        }
    }

    pub(super) fn journal(&self) -> JournalInfo {
        self.journal.journal()
    }

    /// Starts the handler for a run. If this worker cannot execute the run, it reports a failure,
    /// so that the user sees the error and the run is not passed from worker to worker.
    fn start(&mut self, token: AttemptToken, run: pb::Run) {
        match self.decode_assignment(run) {
            Ok(assignment) => self.spawn_handler(assignment),
            Err(reason) => {
                let now = clock::wall_time();
                let result = RunResult::new(Verdict::Failure { reason }, now, now);
                self.tasks.spawn(ready((token, result)));
            }
        }
    }

    /// Decodes a run, and checks that it belongs to a queue of this worker. Fails with the reason
    /// why the worker cannot execute the run.
    fn decode_assignment(&self, run: pb::Run) -> Result<wire::Assignment, String> {
        let assignment = assignment_from_wire(run).map_err(|error| {
            format!("this worker's version does not understand the run: {error}")
        })?;

        let Action::Worker(action) = &assignment.action else {
            let kind = assignment.action.name();
            return Err(format!("a remote worker cannot run an action of kind {kind}"));
        };
        if !self.queues.contains(&action.queue) {
            return Err(format!(
                "its task was moved to queue {}, which this worker does not serve",
                action.queue
            ));
        }

        Ok(assignment)
    }

    /// Registers the attempt as running, and spawns the tokio task that runs its handler.
    fn spawn_handler(&mut self, assignment: wire::Assignment) {
        let Action::Worker(action) = assignment.action.clone() else { return };
        let token = assignment.token;

        let stopper = StopRequester::new();
        let output = watch::Sender::new(AttemptOutput::default());
        let started_attempt = StartedAttempt {
            run: assignment.run,
            attempt_number: assignment.attempt_number,
            stopper: stopper.clone(),
            output: output.subscribe(),
            reported_at: None,
        };
        self.running.insert(token, started_attempt);

        let limits = HandlerTimeLimits {
            time: assignment.time_limit,
            progress: action.progress_timeout_ms.map(Duration::from_millis),
            grace: self.grace,
        };
        let deadline = assignment.time_limit.and_then(|limit| Instant::now().checked_add(limit));

        let info = Arc::new(AssignmentInfo { assignment, action, deadline });
        let handler_input = Assignment { info, stop: stopper.signal(), output };
        let execution = attempt::run(self.handler.clone(), handler_input, stopper, limits);
        self.tasks.spawn(execution.map(move |result| (token, result)));
    }

    /// Moves an attempt from the running to the ended attempts, and returns the engine's event.
    fn finish_attempt(&mut self, token: AttemptToken, result: RunResult) -> Event {
        if let Some(attempt) = self.running.remove(&token) {
            self.ended.push_back(attempt);
            if self.ended.len() > OUTPUTS_KEPT_MAX {
                self.ended.pop_front();
            }
        }

        Event::Ended(token, result)
    }

    /// Finds a running or recently ended attempt of a run. Number 0 asks for the newest attempt.
    fn find_attempt(&self, run: RunId, number: u32) -> Option<&StartedAttempt> {
        self.running
            .values()
            .chain(&self.ended)
            .filter(|attempt| attempt.run == run)
            .filter(|attempt| number == 0 || attempt.attempt_number == number)
            .max_by_key(|attempt| attempt.attempt_number)
    }
}

impl WorkerHost for HandlerHost {
    fn execute_command(&mut self, command: EngineCommand) {
        match command {
            EngineCommand::Write(record) => self.journal.write(&record),
            // This host observes no machine.
            EngineCommand::Release(_) => {}
            EngineCommand::Renew => self.journal.reset_with_new_identity(),
            EngineCommand::Start(token, run) => self.start(token, *run),
            EngineCommand::Stop(token, urgency, cause) => {
                if let Some(attempt) = self.running.get(&token) {
                    attempt.stopper.escalate(urgency, cause);
                }
            }
            // The new stream may lead to a new leader, so send the progress of all attempts again.
            EngineCommand::Opened => {
                for attempt in self.running.values_mut() {
                    attempt.reported_at = None;
                }
            }
            // The driver executes the commands that concern the stream, so they never arrive here.
            EngineCommand::Dial(_) | EngineCommand::Hello(_) | EngineCommand::HangUp => {}
        }
    }

    async fn next_event(&mut self) -> Event {
        if let Some(event) = self.journal.take_event() {
            return event;
        }

        tokio::select! {
            // Join errors need no handling, because these tokio tasks are aborted only when the
            // worker itself ends.
            Some(Ok((token, result))) = self.tasks.join_next() => {
                self.finish_attempt(token, result)
            }
            () = sleep_until(self.next_progress_at), if !self.running.is_empty() => {
                self.next_progress_at = Instant::now() + PROGRESS_INTERVAL;
                self.progress_due = true;
                Event::Tick
            }
            () = &mut self.leave => Event::Leave(self.shutdown_timeout),
        }
    }

    fn read_output(&self, request: pb::OutputRequest) -> BoxFuture<'static, pb::OutputChunk> {
        let run = match run_id_from_wire(request.run) {
            Ok(run) => run,
            Err(error) => {
                let chunk =
                    output_error_chunk(&request, pb::OutputStatus::Failed, error.to_string());
                return ready(chunk).boxed();
            }
        };

        let Some(attempt) = self.find_attempt(run, request.attempt_number) else {
            let chunk = output_error_chunk(&request, pb::OutputStatus::NotFound, String::new());
            return ready(chunk).boxed();
        };

        read_chunk(attempt.output.clone(), request, attempt.attempt_number).boxed()
    }

    fn progress(&mut self) -> Vec<pb::Progress> {
        if !self.progress_due {
            return Vec::new();
        }
        self.progress_due = false;

        let mut reports = Vec::new();
        for (token, attempt) in &mut self.running {
            let output = attempt.output.borrow();
            if attempt.reported_at == output.progressed_at {
                continue;
            }

            attempt.reported_at = output.progressed_at;
            reports.push(pb::Progress {
                attempt: Some(attempt_to_wire(attempt.run, *token)),
                percent: output.percent,
                message: output.message.clone(),
            });
        }

        reports
    }
}
