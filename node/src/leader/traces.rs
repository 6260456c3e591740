//! Tracing of runs. Each run gets a span. One child span covers the wait for a worker, and the
//! workers record a child span for each attempt.
//!
//! The ids of a run's span are derived from the run, so every leader computes the same ids and
//! nothing has to be stored. Tracing is best effort: a run gets no span if no leader observes its
//! end.

use std::sync::Arc;

use sched_core::ids::RunId;
use sched_core::run::{Run, RunState};
use sched_core::task::trace::TraceContext;
use sched_core::task::{ScheduleKind, Task};
use sched_core::{LeaderHint, StorageFault};
use sched_worker::traces::{KeyValue, Span, SpanKind};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use super::LeaderTerm;
use crate::shared::{SharedNodeState, StopOnFault};
use crate::state;

/// The trace context of a run's span, and the contexts of related spans.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct SpanContexts {
    /// Trace context of the run's span itself.
    span: TraceContext,
    /// Trace context of the request that created the run. It is the span's parent.
    parent: Option<TraceContext>,
    /// Trace context of the request that submitted the recurring task. This context is not the
    /// parent of the run's span, because a trace that contained every run of the task would never
    /// end.
    cause: Option<TraceContext>,
}

/// Returns the trace context of the request that created this run, if any. For a one-time task,
/// this is the request that submitted the task.
fn caller_trace(run: &Run, task: &Task) -> Option<TraceContext> {
    let is_only_run = ScheduleKind::from_schedule(&task.spec.schedule) == ScheduleKind::OneShot
        && run.origin.is_scheduled();
    if is_only_run { run.creator.trace.or(task.trace) } else { run.creator.trace }
}

/// Derives the contexts of a run's span. A run without a caller's trace starts a trace of its own.
fn span_contexts(cluster: &str, run: &Run, task: &Task) -> SpanContexts {
    // Include `tries.before_retry` in the seed, so that a run gets a new span when an operator
    // retries it.
    let seed = format!("{cluster} {} {}", run.id, run.tries.before_retry.unwrap_or(0));

    match caller_trace(run, task) {
        Some(parent) => {
            SpanContexts { span: parent.child(seed.as_bytes()), parent: Some(parent), cause: None }
        }
        None => SpanContexts {
            span: TraceContext::new(seed.as_bytes(), true),
            parent: None,
            cause: task.trace,
        },
    }
}

/// Returns the trace context for the attempts of a run. If no trace collector is configured, the
/// caller's context is passed on unchanged.
pub(crate) fn attempt_trace_context(
    shared: &SharedNodeState,
    run: &Run,
    task: &Task,
) -> Option<TraceContext> {
    if shared.tracer.is_enabled() {
        Some(span_contexts(&shared.cluster_id(), run, task).span)
    } else {
        caller_trace(run, task)
    }
}

/// Records a span whenever a run ends, for as long as this node is the leader.
pub(crate) async fn run(term: Arc<LeaderTerm>, mut effects: Receiver<Arc<[LeaderHint]>>) {
    if !term.tracer.is_enabled() {
        drop(effects);
        return std::future::pending().await;
    }

    loop {
        match effects.recv().await {
            Ok(batch) => record_spans(&term, &batch).or_stop(),
            Err(RecvError::Lagged(lost)) => {
                tracing::debug!(lost, term = term.number, "effects missed, some runs have no span");
            }
            // The replica has stopped. Just wait, because all leader duties, including this loop,
            // will be stopped soon.
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}

/// Records the spans of each run that has ended in this batch of effects.
fn record_spans(shared: &SharedNodeState, batch: &[LeaderHint]) -> Result<(), StorageFault> {
    // These are read only once a run has ended.
    let mut view_and_cluster = None;
    for effect in batch {
        let LeaderHint::RunClosed { run: id, .. } = *effect else { continue };
        let (view, cluster) =
            &*view_and_cluster.get_or_insert_with(|| (shared.replica.view(), shared.cluster_id()));

        // Skip the run if it has been deleted or retried since it ended.
        let run = state::read_run(view, id)?;
        let task = state::task(view, id.task)?;
        let Some((run, task)) = run.zip(task) else { continue };
        if !run.state.is_terminal() {
            continue;
        }

        for span in build_spans(cluster, &run, &task) {
            shared.tracer.record(span);
        }
    }
    Ok(())
}

/// Returns two spans for an ended run: a span for the whole run, and a child span for the time that
/// it waited for a worker.
fn build_spans(cluster: &str, run: &Run, task: &Task) -> Vec<Span> {
    let SpanContexts { span: context, parent, cause } = span_contexts(cluster, run, task);
    let ended_at = run.times.ended_at.unwrap_or(run.scheduled_at);

    let mut attributes = span_attributes(run.id, task);
    attributes.push(KeyValue::new("state", run.state.as_str()));
    attributes.push(KeyValue::new("attempts", i64::from(run.attempts_count)));
    let run_span = Span {
        context,
        parent,
        cause,
        name: "run",
        kind: SpanKind::Internal,
        started_at: run.scheduled_at,
        ended_at,
        attributes,
        error: (run.state != RunState::Finished).then(|| run.reason.to_string()),
    };

    let wait_span = Span {
        context: context.child(b"wait"),
        parent: Some(context),
        cause: None,
        name: "wait",
        ended_at: run.times.assigned_at.unwrap_or(ended_at),
        attributes: span_attributes(run.id, task),
        error: None,
        ..run_span.clone()
    };

    vec![run_span, wait_span]
}

fn span_attributes(run: RunId, task: &Task) -> Vec<KeyValue> {
    let mut attributes = vec![
        KeyValue::new("task", run.task.to_string()),
        KeyValue::new("run", run.to_string()),
        KeyValue::new("namespace", task.spec.namespace.clone()),
    ];
    if let Some(name) = &task.spec.name {
        attributes.push(KeyValue::new("name", name.clone()));
    }
    attributes
}

#[cfg(test)]
mod tests {
    use sched_core::Timestamp;
    use sched_core::command::{Command, CommandWithOrigin};
    use sched_core::ids::{TaskId, TaskRef};
    use sched_core::schedule::Schedule;
    use sched_core::tables::MemTables;
    use sched_core::task::{EncodedAction, NextRun, Policy, TaskSpec};

    use super::*;
    use crate::testing::submit_command;

    /// Submits a task, triggers it if it does not run by itself, and cancels its run.
    fn cancelled_run(
        schedule: Schedule,
        submitted: Option<TraceContext>,
        triggered: Option<TraceContext>,
    ) -> (Run, Task) {
        let mut tables = MemTables::new();
        let run = RunId::new(TaskId(1), 1);
        let spec = TaskSpec::new(schedule.clone(), EncodedAction::default());
        let submit = submit_command(spec, Policy::default(), NextRun::Never);
        let trigger = Command::Trigger { task: TaskRef::Id(run.task), params: Vec::new() };

        let mut commands = vec![(submit, submitted)];
        if schedule == Schedule::Manual {
            commands.push((trigger, triggered));
        }
        commands.push((Command::Cancel { run }, None));

        for (index, (command, trace)) in (1..).zip(commands) {
            let item = CommandWithOrigin { trace, ..CommandWithOrigin::from_leader(command) };
            let outcome = tables.apply(index, Timestamp::from_millis(5000), vec![item]);
            assert!(outcome.as_ref().unwrap()[0].reply.is_ok(), "{outcome:?}");
        }

        let found = (state::read_run(&tables, run), state::task(&tables, run.task));
        (found.0.unwrap().unwrap(), found.1.unwrap().unwrap())
    }

    #[test]
    fn a_run_belongs_to_the_trace_of_the_call_that_asked_for_it() {
        let [submitted, triggered] =
            [b"submit", b"runnow"].map(|seed| TraceContext::new(seed, true));
        for (schedule, of_task, of_run, parent, cause) in [
            (Schedule::Now, Some(submitted), None, Some(submitted), None),
            (Schedule::Manual, Some(submitted), Some(triggered), Some(triggered), None),
            (Schedule::Manual, Some(submitted), None, None, Some(submitted)),
            (Schedule::Now, None, None, None, None),
        ] {
            let (run, task) = cancelled_run(schedule, of_task, of_run);
            let found = span_contexts("c", &run, &task);
            assert_eq!((found.parent, found.cause), (parent, cause));
            assert_eq!(
                Some(found.span.trace) == parent.map(|parent| parent.trace),
                parent.is_some()
            );
            assert_eq!(found, span_contexts("c", &run, &task), "each leader finds the same");

            let [whole, wait] = build_spans("c", &run, &task).try_into().unwrap();
            assert_eq!((whole.context, wait.parent), (found.span, Some(found.span)));
            assert!(whole.error.is_some(), "the run was cancelled");
        }
    }
}
