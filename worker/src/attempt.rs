//! Runs one attempt: calls the executor under the time limit, and builds the result.
//!
//! This module does the steps that all kinds of actions share: it checks that the action is
//! allowed, masks secrets, enforces the time limit and records the trace. So an executor only has
//! to run its action. The journal and the report to the leader are left to the engine.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use sched_core::limits::RESULT_BYTES_MAX;
use sched_core::run::{RunResult, Verdict};
use sched_core::task::trace::TraceContext;
use sched_core::{AttemptToken, Timestamp};
use sched_proto::action::{Action, secret_names, with_action_summary};

use super::config::OwnerRules;
use super::detached::{AttemptFileStore, StartTime};
use super::executors::{Executor, Executors, Outcome};
use super::local::cron;
use super::output::{OutputStore, OutputWriter, SecretRedactor, error_lines};
use super::stop::{StopCause, StopRequester, StopUrgency};
use super::traces::{KeyValue, Span, SpanKind, Tracer};
use super::wire::Assignment;
use super::{WorkerClock, survival};

/// Runs attempts, and holds the resources that all attempts on a worker share.
pub(crate) struct AttemptRunner {
    pub(crate) executors: Executors,
    pub(crate) output: Arc<OutputStore>,
    pub(crate) clock: WorkerClock,
    /// Time between asking an attempt to end and killing it.
    pub(crate) grace: Duration,
    /// The restrictions that the worker's owner has set for tasks.
    pub(crate) rules: OwnerRules,
    /// The files of commands and containers, which keep running if this worker process exits.
    pub(crate) attempt_files: Arc<AttemptFileStore>,
    pub(crate) tracer: Tracer,
}

impl AttemptRunner {
    /// Runs an attempt to its end. Returns `None` if the attempt was detached, which means that it
    /// keeps running without this process. Dropping the future kills the attempt, unless it runs a
    /// command or a container.
    pub(crate) async fn run(
        &self,
        assignment: &Assignment,
        stopper: &StopRequester,
    ) -> Option<RunResult> {
        log_step(assignment, "run started");
        let started = StartTime::now(&self.clock);

        let parent = assignment.trace.filter(|trace| trace.sampled && self.tracer.is_enabled());
        let Some(parent) = parent else {
            return self.run_with_start_time(started, assignment, stopper).await;
        };

        // Give the attempt its own trace span. Spans that the task's command creates become
        // children of this span.
        let context = parent.child(assignment.token.to_string().as_bytes());
        let assignment = Assignment { trace: Some(context), ..assignment.clone() };
        let result = self.run_with_start_time(started, &assignment, stopper).await?;

        self.tracer.record(build_attempt_span(&assignment, context, parent, &result));
        Some(result)
    }

    /// Runs or resumes an attempt. `started` is the time at which the attempt began, which may be
    /// before the worker's last restart. An attempt that is resumed after a restart gets no trace
    /// span, because the parent span is no longer known.
    pub(crate) async fn run_with_start_time(
        &self,
        started: StartTime,
        assignment: &Assignment,
        stopper: &StopRequester,
    ) -> Option<RunResult> {
        let execution = AssertUnwindSafe(self.execute(assignment, stopper, started));
        let result = match execution.catch_unwind().await {
            Ok(result) => result,
            Err(_) => Some(self.report_panic(assignment, started.wall)),
        };

        match &result {
            Some(result) => log_end(assignment, result),
            None => log_step(assignment, "run continues without this process"),
        }
        result
    }

    /// Logs that an attempt's executor has panicked, and returns the attempt's failure.
    fn report_panic(&self, assignment: &Assignment, started_at: Timestamp) -> RunResult {
        tracing::error!(
            run = %assignment.run,
            attempt = %assignment.token,
            kind = assignment.action.name(),
            "executor panicked"
        );

        let reason = "the executor failed inside; the log of the worker says where".to_owned();
        RunResult::new(Verdict::Failure { reason }, started_at, self.clock.wall_clock_time())
    }

    /// Removes the container and the attempt file after the cluster has recorded the attempt's end.
    /// If the removal fails, the worker tries again when it next starts.
    pub(crate) async fn clean_up_attempt(&self, token: AttemptToken) {
        if let Some(record) = self.attempt_files.record(token)
            && matches!(record.assignment.action, Action::Container(_))
        {
            let removal = self.executors.container.remove(&record).await;
            if let Err(error) = removal {
                tracing::warn!(
                    attempt = %token,
                    problem = error,
                    "a container that has ended was not removed"
                );
                return;
            }
        }

        if let Some(record) = self.attempt_files.record(token)
            && let Some(machine) = &self.executors.machine
        {
            machine.delete_record(&record.assignment).await;
        }

        let attempt_files = self.attempt_files.clone();
        // Ignore the error, because it occurs only while the tokio runtime shuts down.
        let _ = tokio::task::spawn_blocking(move || attempt_files.delete_file(token)).await;
    }

    /// Executes an attempt, and turns the executor's outcome into its result. Returns `None` if the
    /// attempt was detached.
    async fn execute(
        &self,
        assignment: &Assignment,
        stopper: &StopRequester,
        started: StartTime,
    ) -> Option<RunResult> {
        let mut output = OutputWriter::new(&self.output, assignment.run, assignment.attempt_number);
        if !secret_names(&assignment.action).is_empty() {
            output.set_secret_mask(SecretRedactor::new(assignment.secrets.values()));
        }

        // Skip the rule check for an attempt that was adopted after a worker restart. It was
        // checked when it started, and newer rules do not apply to it. Only such an attempt has a
        // file before its executor is called.
        let is_adopted = self.attempt_files.file(assignment.token).is_some();
        // The job of a machine is no action of the cluster: its file decides what it does.
        let is_watched = matches!(assignment.action, Action::Watched(_));
        let permission =
            if is_adopted || is_watched { Ok(()) } else { self.check_action_allowed(assignment) };
        let mut outcome = match permission {
            Ok(()) => self.execute_with_time_limit(assignment, stopper, &mut output, started).await,
            Err(reason) => Outcome::failure(reason),
        };
        if outcome.is_detached {
            output.detach();
            return None;
        }

        if outcome.verdict == Some(Verdict::Success) {
            self.collect_result(assignment, &mut outcome, &mut output).await;
        }
        mask_secrets_in_reason(&mut outcome, &output);

        let verdict = match outcome.verdict {
            Some(verdict) => verdict,
            None => verdict_after_stop(outcome.cause.or(stopper.cause())),
        };
        let output_tail = output.finish().await;
        let ended_at = outcome.ended_at.unwrap_or_else(|| self.clock.wall_clock_time());
        let mut result = RunResult {
            exit_code: outcome.exit_code,
            output_tail,
            result: outcome.result,
            usage: outcome.usage,
            ..RunResult::new(verdict, started.wall, ended_at)
        };

        cron::apply_rule(assignment, outcome.exit, &mut result, &self.output).await;
        mention_machine_shutdown(assignment, &mut result.verdict).await;

        // The report of a request holds the beginning of the response, and not its end.
        let has_failed = matches!(result.verdict, Verdict::Failure { .. } | Verdict::GiveUp { .. });
        if has_failed && !matches!(assignment.action, Action::Http(_)) {
            let Assignment { run, attempt_number, .. } = *assignment;
            error_lines::add_to_tail(&self.output, run, attempt_number, &mut result.output_tail)
                .await;
        }

        // Truncate the result, because the reason may quote a server's response of any length.
        Some(result.truncate_to_limits())
    }

    /// Collects the result of a successful attempt and masks its secrets. Commands and containers
    /// leave their result in a file.
    async fn collect_result(
        &self,
        assignment: &Assignment,
        outcome: &mut Outcome,
        output: &mut OutputWriter,
    ) {
        if matches!(assignment.action, Action::Command(_) | Action::Container(_)) {
            match self.attempt_files.results.read(assignment.token).await {
                Ok(result) => outcome.result = result,
                Err(error) => {
                    let reason = format!("its result cannot be read from $SCHED_RESULT: {error}");
                    outcome.verdict = Some(Verdict::Failure { reason });
                }
            }
        }

        // Do not mask secrets in an oversized result. Such a result was only partly read. Masking
        // could shrink it below the size limit, and it would then be mistaken for a complete
        // result.
        if outcome.result.len() <= RESULT_BYTES_MAX {
            outcome.result = output.redact(std::mem::take(&mut outcome.result));
        }
    }

    /// Checks an action against the namespace's rules, and against the rules that the worker's
    /// owner has set. The check runs whenever an attempt starts, because the rules may have changed
    /// since the task was submitted.
    fn check_action_allowed(&self, assignment: &Assignment) -> Result<(), String> {
        self.rules.check(&assignment.action)?;

        let permission = with_action_summary(&assignment.action, |summary| {
            assignment.rules.check(&assignment.namespace, summary)
        });
        permission.map_err(|rejection| rejection.to_string())
    }

    /// Calls the executor, and meanwhile enforces the time limit and the grace period of any stop
    /// request. The outcome always comes from the executor, also if it was told to stop.
    async fn execute_with_time_limit(
        &self,
        assignment: &Assignment,
        stopper: &StopRequester,
        output: &mut OutputWriter,
        started: StartTime,
    ) -> Outcome {
        let mut signal = stopper.signal();
        let execution = self.executors.execute(assignment, &mut signal, output);

        // Leave the time limit of a Kubernetes Job to its executor. That limit counts from the
        // start of the pod, which may first have to wait for a Kubernetes node.
        let limit = match assignment.action {
            Action::Kubernetes(_) => None,
            _ => assignment.time_limit,
        };
        let elapsed = self.clock.time_since_boot().saturating_sub(started.boot);
        let enforcement = enforce_time_limit_and_grace(stopper, limit, elapsed, self.grace);

        tokio::select! {
            // Poll the execution first, so that an attempt that has already ended is not asked to
            // end.
            biased;
            outcome = execution => outcome,
            never = enforcement => never,
        }
    }
}

/// Masks secrets in the reason of a failure or snooze, because the reason can quote a server's
/// response that contains a secret.
fn mask_secrets_in_reason(outcome: &mut Outcome, output: &OutputWriter) {
    if let Some(Verdict::Failure { reason } | Verdict::Snooze { reason, .. }) = &mut outcome.verdict
    {
        let masked = output.redact(reason.clone().into_bytes());
        *reason = String::from_utf8_lossy(&masked).into_owned();
    }
}

/// Returns the verdict of an execution that was stopped, and so has no verdict from its executor.
fn verdict_after_stop(cause: Option<StopCause>) -> Verdict {
    match cause {
        Some(cause) => cause.verdict(),
        None => Verdict::Failure { reason: "the executor ended without an answer".to_owned() },
    }
}

/// If a command has failed or was ended while the machine shuts down, adds that to the reason.
async fn mention_machine_shutdown(assignment: &Assignment, verdict: &mut Verdict) {
    let reason = match verdict {
        Verdict::Failure { reason }
        | Verdict::Abandoned { reason, .. }
        | Verdict::Terminated { reason } => reason,
        _ => return,
    };

    if matches!(assignment.action, Action::Command(_)) && survival::is_shutting_down().await {
        reason.push_str(", while the machine was shutting down");
    }
}

/// Logs a step of an attempt. `Sample` actions are not logged, because they do no real work and run
/// in large numbers.
pub(crate) fn log_step(assignment: &Assignment, step: &'static str) {
    if matches!(assignment.action, Action::Sample(_)) {
        return;
    }

    let command = match &assignment.action {
        Action::Command(command) => Some(command),
        _ => None,
    };
    // Log the program without its arguments. Arguments can contain passwords, so only users who may
    // view the task should see them.
    let program = command.and_then(|command| command.argv.first());
    let user = command.and_then(|command| command.user.as_deref());

    let run = assignment.run;
    let name = assignment.task_name.as_deref();
    let kind = assignment.action.name();
    let attempt = assignment.token;
    tracing::info!(%run, name, kind, user, program, %attempt, "{step}");
}

fn log_end(assignment: &Assignment, result: &RunResult) {
    if matches!(assignment.action, Action::Sample(_)) {
        return;
    }

    let run = assignment.run;
    let name = assignment.task_name.as_deref();
    let attempt = assignment.token;
    let verdict = result.verdict.as_str();
    let exit_code = result.exit_code;

    match failure_reason(&result.verdict) {
        Some(reason) => {
            tracing::warn!(%run, name, %attempt, verdict, exit_code, reason, "run ended")
        }
        None => tracing::info!(%run, name, %attempt, verdict, exit_code, "run ended"),
    }
}

/// Returns the reason why an attempt failed or was cancelled, or `None` if it succeeded or was
/// snoozed.
fn failure_reason(verdict: &Verdict) -> Option<&str> {
    match verdict {
        Verdict::Success
        | Verdict::Printed
        | Verdict::ResultDropped
        | Verdict::Unverified { .. }
        | Verdict::Snooze { .. }
        | Verdict::Terminated { .. } => None,
        Verdict::Failure { reason }
        | Verdict::GiveUp { reason }
        | Verdict::Unfit { reason }
        | Verdict::Retry { reason, .. }
        | Verdict::Abandoned { reason, .. }
        | Verdict::Lost { reason }
        | Verdict::Unknown { reason } => Some(reason),
        Verdict::Cancelled => Some("cancelled"),
    }
}

fn build_attempt_span(
    assignment: &Assignment,
    context: TraceContext,
    parent: TraceContext,
    result: &RunResult,
) -> Span {
    let mut attributes = vec![
        KeyValue::new("task", assignment.run.task.to_string()),
        KeyValue::new("run", assignment.run.to_string()),
        KeyValue::new("attempt", assignment.token.to_string()),
        KeyValue::new("kind", assignment.action.name()),
        KeyValue::new("verdict", result.verdict.as_str()),
    ];
    if let Some(code) = result.exit_code {
        attributes.push(KeyValue::new("exit_code", i64::from(code)));
    }

    Span {
        context,
        parent: Some(parent),
        cause: None,
        name: "attempt",
        kind: SpanKind::Consumer,
        started_at: result.started_at,
        ended_at: result.ended_at,
        attributes,
        error: failure_reason(&result.verdict).map(str::to_owned),
    }
}

/// Runs the two timers that stop an attempt, one after the other:
///
/// 1. The time limit, of which `elapsed` has already passed. When it expires, the attempt is asked
///    to terminate.
/// 2. The grace period, which begins with the first stop request of any cause, such as the time
///    limit or a cancellation. When it expires, the request is raised to a kill.
///
/// Never returns, because only the executor knows when the attempt has ended. The result type is
/// generic only so that the call fits into a `select!` with the executor.
async fn enforce_time_limit_and_grace<T>(
    stopper: &StopRequester,
    limit: Option<Duration>,
    elapsed: Duration,
    grace: Duration,
) -> T {
    let mut signal = stopper.signal();
    let stop_request = signal.requested();
    if let Some(limit) = limit {
        let remaining = limit.saturating_sub(elapsed);
        let has_expired = tokio::time::timeout(remaining, stop_request).await.is_err();
        if has_expired {
            stopper.escalate(StopUrgency::Terminate, StopCause::TimeLimit(limit));
        }
    } else {
        stop_request.await;
    }

    // By now a stop was requested, by the time limit above or by the engine.
    tokio::time::sleep(grace).await;
    if let Some(cause) = stopper.cause() {
        stopper.escalate(StopUrgency::Kill, cause);
    }

    std::future::pending().await
}

#[cfg(test)]
#[path = "tests/attempt.rs"]
mod tests;
