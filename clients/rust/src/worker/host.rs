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
    attempt: u32,
    stopper: StopRequester,
    output: watch::Receiver<AttemptOutput>,
    /// Time of the newest progress that the leader has got.
    reported: Option<Instant>,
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
    ended: VecDeque<StartedAttempt>,
    progress_at: Instant,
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
            progress_at: Instant::now(),
            progress_due: false,
        }
    }

    pub(super) fn journal(&self) -> JournalInfo {
        self.journal.journal()
    }

    /// Starts the handler for a run. If this worker cannot execute the run, it reports a failure,
    /// so that the user sees the problem and the run is not passed from worker to worker.
    fn start(&mut self, token: AttemptToken, run: pb::Run) {
        let assignment = assignment_from_wire(run)
            .map_err(|e| format!("this worker's version does not understand the run: {e}"));
        let assignment = assignment.and_then(|assignment| match &assignment.action {
            Action::Worker(action) if !self.queues.contains(&action.queue) => Err(format!(
                "its task was moved to queue {}, which this worker does not serve",
                action.queue
            )),
            Action::Worker(_) => Ok(assignment),
            other => Err(format!("a remote worker cannot run an action of kind {}", other.name())),
        });
        match assignment {
            Ok(assignment) => self.spawn_handler(assignment),
            Err(reason) => {
                let now = clock::wall_time();
                let result = RunResult::new(Verdict::Failure { reason }, now, now);
                self.tasks.spawn(ready((token, result)));
            }
        }
    }

    fn spawn_handler(&mut self, assignment: wire::Assignment) {
        let Action::Worker(action) = assignment.action.clone() else { return };
        let token = assignment.token;
        let stopper = StopRequester::new();
        let output = watch::Sender::new(AttemptOutput::default());
        let running = StartedAttempt {
            run: assignment.run,
            attempt: assignment.attempt_number,
            stopper: stopper.clone(),
            output: output.subscribe(),
            reported: None,
        };
        self.running.insert(assignment.token, running);
        let limits = HandlerTimeLimits {
            time: assignment.time_limit,
            progress: action.progress_timeout_ms.map(Duration::from_millis),
            grace: self.grace,
        };
        let deadline = assignment.time_limit.and_then(|limit| Instant::now().checked_add(limit));
        let info = AssignmentInfo { assignment, action, deadline };
        let handed = Assignment { info: Arc::new(info), stop: stopper.signal(), output };
        let done = attempt::run(self.handler.clone(), handed, stopper, limits);
        self.tasks.spawn(done.map(move |result| (token, result)));
    }

    fn finish_attempt(&mut self, token: AttemptToken, result: RunResult) -> Event {
        if let Some(attempt) = self.running.remove(&token) {
            self.ended.push_back(attempt);
            if self.ended.len() > OUTPUTS_KEPT_MAX {
                self.ended.pop_front();
            }
        }
        Event::Ended(token, result)
    }
}

impl WorkerHost for HandlerHost {
    fn execute_command(&mut self, order: EngineCommand) {
        match order {
            EngineCommand::Write(record) => self.journal.write(&record),
            EngineCommand::Renew => self.journal.reset_with_new_identity(),
            EngineCommand::Start(token, run) => self.start(token, *run),
            EngineCommand::Stop(token, urgency, cause) => {
                if let Some(running) = self.running.get(&token) {
                    running.stopper.escalate(urgency, cause);
                }
            }
            // The new stream may lead to a new leader, so send the progress of all attempts again.
            EngineCommand::Opened => {
                self.running.values_mut().for_each(|running| running.reported = None)
            }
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
            Some(Ok((token, result))) = self.tasks.join_next() => self.finish_attempt(token, result),
            () = sleep_until(self.progress_at), if !self.running.is_empty() => {
                self.progress_at = Instant::now() + PROGRESS_INTERVAL;
                self.progress_due = true;
                Event::Tick
            }
            () = &mut self.leave => Event::Leave(self.shutdown_timeout),
        }
    }

    fn read_output(&self, request: pb::OutputRequest) -> BoxFuture<'static, pb::OutputChunk> {
        let run = match run_id_from_wire(request.run) {
            Ok(run) => run,
            Err(e) => {
                return ready(output_error_chunk(
                    &request,
                    pb::OutputStatus::Failed,
                    e.to_string(),
                ))
                .boxed();
            }
        };
        // Attempt number 0 asks for the newest attempt.
        let is_wanted = |known: &&StartedAttempt| {
            known.run == run && [0, known.attempt].contains(&request.attempt_number)
        };
        match self
            .running
            .values()
            .chain(&self.ended)
            .filter(is_wanted)
            .max_by_key(|known| known.attempt)
        {
            Some(found) => read_chunk(found.output.clone(), request, found.attempt).boxed(),
            None => ready(output_error_chunk(&request, pb::OutputStatus::NotFound, String::new()))
                .boxed(),
        }
    }

    fn progress(&mut self) -> Vec<pb::Progress> {
        if !std::mem::take(&mut self.progress_due) {
            return Vec::new();
        }
        let newest = self.running.iter_mut().filter_map(|(token, running)| {
            let output = running.output.borrow();
            let is_new = std::mem::replace(&mut running.reported, output.progressed_at)
                != output.progressed_at;
            let attempt = Some(attempt_to_wire(running.run, *token));
            is_new.then(|| pb::Progress {
                attempt,
                percent: output.percent,
                message: output.message.clone(),
            })
        });
        newest.collect()
    }
}
