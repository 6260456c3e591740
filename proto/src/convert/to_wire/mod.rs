//! Converts `sched-core` types to wire messages. These conversions cannot fail.

mod ledger;
mod replies;

pub use ledger::{ledger_line, missed_range, outcome_span};
pub use replies::*;
use sched_core::Timestamp;
use sched_core::calendar::{Calendar, CalendarSource, CalendarSpec, SourceStatus};
use sched_core::command::SpoolOp;
use sched_core::explain::describe_worker_requirements;
use sched_core::ids::{RequestKey, RunId, TaskId, TaskRef};
use sched_core::jobs::{CallStage, Sweep, SweepAction};
use sched_core::limits::STEPS_BYTES_MAX;
use sched_core::run::WaitReason::{
    Absent, Backlog, Blocked, Deferred, Delayed, Needing, Paused, Ready, Successor,
};
use sched_core::run::answers::Answer;
use sched_core::run::children::Children;
use sched_core::run::reason::RunReason;
use sched_core::run::steps::{Step, StepState, Subtask, SubtaskOutcome};
use sched_core::run::{Attempt, AttemptEnd, ResourceUsage, Run, RunOrigin, RunState};
use sched_core::schedule::{
    Bounds, ClosedTimePolicy, DstPolicy, Interval, RepeatedTimePolicy, RequiredOutcome, Schedule,
    SkippedTimePolicy,
};
use sched_core::task::{
    NextRun, OccurrenceOutcome, ParamSpec, Policy, PolicyField, ScheduleKind, Task, TaskSpec,
    TaskState, TaskStatus,
};

use crate::action::Action;
use crate::v1;

/// Converts a task's definition to its wire form. The action is left out if only a newer release
/// can decode it.
pub fn task_spec(spec: &TaskSpec) -> v1::TaskSpec {
    let action = Action::decode(&spec.action.bytes).ok();
    let has_bounds = spec.bounds != Bounds::default();
    let params = spec.params.iter().map(|(name, param)| (name.clone(), param_spec(param.clone())));

    v1::TaskSpec {
        namespace: spec.namespace.clone(),
        name: spec.name.clone(),
        labels: spec.labels.clone(),
        owner: spec.owner.clone(),
        description: spec.description.clone(),
        schedule: Some(schedule(&spec.schedule)),
        action: action.map(|kind| v1::Action { kind: Some(kind) }),
        policy: spec.policy.pairs().map(|(name, text)| v1::Param::new(name, text)).collect(),
        bounds: has_bounds.then(|| schedule_bounds(&spec.bounds)),
        zone: spec.zone.clone(),
        params: params.collect(),
    }
}

fn param_spec(spec: ParamSpec) -> v1::ParamSpec {
    v1::ParamSpec {
        help: spec.help,
        default: spec.default,
        choices: spec.choices,
        pattern: spec.pattern,
    }
}

/// Converts a task definition for a submit request. If `starts_when_accepted` is set, `dtstart` is
/// omitted, so that the recurrence rules start when the leader accepts the task.
pub fn task_spec_for_submit(spec: &TaskSpec, starts_when_accepted: bool) -> v1::TaskSpec {
    let mut task = task_spec(spec);
    if starts_when_accepted
        && let Some(v1::Schedule { form: Some(v1::schedule::Form::Rrule(rule)) }) =
            &mut task.schedule
    {
        rule.dtstart_unix_ms = None;
    }
    task
}

/// Returns the name and value of each policy that the task does not set itself. The values come
/// from `settled`, which holds the task's policies with the defaults filled in.
pub fn policy_defaults(spec: &TaskSpec, settled: &Policy) -> Vec<v1::Param> {
    let to_param =
        |field: &PolicyField| v1::Param::new(field.name, field.format_values(settled).concat());
    spec.policy.fields_using_defaults().map(to_param).collect()
}

/// Converts the limits on a task's schedule.
pub fn schedule_bounds(bounds: &Bounds) -> v1::Bounds {
    let on_closed = match bounds.on_closed {
        ClosedTimePolicy::Skip => v1::OnClosed::Skip,
        ClosedTimePolicy::Before => v1::OnClosed::Before,
        ClosedTimePolicy::After => v1::OnClosed::After,
    };

    v1::Bounds {
        not_before_unix_ms: bounds.not_before.map(Timestamp::as_millis),
        until_unix_ms: bounds.until.map(Timestamp::as_millis),
        expires_unix_ms: bounds.expires.map(Timestamp::as_millis),
        count: bounds.count,
        jitter_ms: bounds.jitter.map(|jitter| jitter.ms),
        calendars: bounds.calendars.clone(),
        on_closed: on_closed.into(),
    }
}

/// A calendar.
pub fn calendar(spec: &CalendarSpec) -> v1::Calendar {
    let interval = |interval: &Interval| v1::ClosedInterval {
        from_unix_ms: interval.from.as_millis(),
        to_unix_ms: interval.to.as_millis(),
    };

    v1::Calendar {
        description: spec.description.clone(),
        zone: spec.zone.clone(),
        days: spec.days.clone(),
        intervals: spec.intervals.iter().map(interval).collect(),
        source: spec.source.as_deref().map(|source| calendar_source(source, None)),
    }
}

/// The source of a calendar, with its status.
pub fn calendar_source(
    source: &CalendarSource,
    status: Option<&SourceStatus>,
) -> v1::CalendarSource {
    let mut wire = v1::CalendarSource {
        url: source.url.clone(),
        zone: source.zone.clone(),
        only_texts: source.only.clone(),
        except_texts: source.except.clone(),
        open: source.open.clone(),
        invert: source.invert,
        strict: source.strict,
        ..v1::CalendarSource::default()
    };

    if let Some(status) = status {
        wire.read_at_unix_ms = status.read_at.as_millis();
        wire.next_at_unix_ms = status.next_at.as_millis();
        wire.failures = status.failures;
        wire.problem.clone_from(&status.problem);
    }
    wire
}

/// Converts a calendar to the summary that lists show. The `source` field stays unset.
pub fn calendar_summary(name: &str, calendar: &Calendar) -> v1::CalendarSummary {
    let count = |length: usize| u32::try_from(length).unwrap_or(u32::MAX);
    v1::CalendarSummary {
        name: name.to_owned(),
        description: calendar.spec.description.clone(),
        zone: calendar.spec.zone.clone(),
        generation: calendar.generation,
        changed_at_unix_ms: calendar.changed_at.as_millis(),
        days: count(calendar.spec.days.len()),
        intervals: count(calendar.spec.intervals.len()),
        source: None,
    }
}

/// A schedule.
pub fn schedule(schedule: &Schedule) -> v1::Schedule {
    use v1::schedule::Form;
    let form = match schedule {
        Schedule::Now => Form::Now(v1::NowSchedule {}),
        Schedule::At(at) => Form::At(v1::AtSchedule { at_unix_ms: at.as_millis() }),
        Schedule::In { delay_ms } => Form::In(v1::InSchedule { delay_ms: *delay_ms }),
        Schedule::Every { every_ms, anchor } => Form::Every(v1::EverySchedule {
            every_ms: *every_ms,
            anchor_unix_ms: Some(anchor.as_millis()),
        }),
        Schedule::Cron { expr, zone, dst } => Form::Cron(v1::CronSchedule {
            expr: expr.clone(),
            zone: zone.clone(),
            dst: dst_policy(*dst).into(),
        }),
        Schedule::Rrule { rules, dtstart, rdates, exdates, zone, dst } => {
            Form::Rrule(v1::RruleSchedule {
                rules: rules.clone(),
                dtstart_unix_ms: Some(dtstart.as_millis()),
                rdates_unix_ms: rdates.iter().map(|at| at.as_millis()).collect(),
                exdates_unix_ms: exdates.iter().map(|at| at.as_millis()).collect(),
                zone: zone.clone(),
                dst: dst_policy(*dst).into(),
            })
        }
        Schedule::Manual => Form::Manual(v1::ManualSchedule {}),
        Schedule::After { parents, on, each } => Form::After(v1::AfterSchedule {
            each: *each,
            tasks: parents.iter().map(task_ref).collect(),
            on: required_outcome(on).into(),
        }),
        Schedule::Before { event, before_ms } => Form::Before(v1::BeforeSchedule {
            event_unix_ms: event.as_millis(),
            before_ms: *before_ms,
        }),
    };
    v1::Schedule { form: Some(form) }
}

fn required_outcome(outcome: &RequiredOutcome) -> v1::Ending {
    match outcome {
        RequiredOutcome::Success => v1::Ending::Success,
        RequiredOutcome::Failure => v1::Ending::Failure,
        RequiredOutcome::Any => v1::Ending::Any,
    }
}

/// Converts a policy for daylight saving time. The wire form has one value for each combination of
/// the policies for skipped and repeated times.
pub(super) fn dst_policy(dst: DstPolicy) -> v1::DstPolicy {
    use RepeatedTimePolicy::{Both, First, Second};
    use SkippedTimePolicy::{Later, Shift, Skip};

    match dst {
        DstPolicy::Shift => v1::DstPolicy::Shift,
        DstPolicy::Skip => v1::DstPolicy::Skip,
        DstPolicy::Exactly(Shift, First) => v1::DstPolicy::ShiftFirst,
        DstPolicy::Exactly(Shift, Second) => v1::DstPolicy::ShiftSecond,
        DstPolicy::Exactly(Shift, Both) => v1::DstPolicy::ShiftBoth,
        DstPolicy::Exactly(Later, First) => v1::DstPolicy::LaterFirst,
        DstPolicy::Exactly(Later, Second) => v1::DstPolicy::LaterSecond,
        DstPolicy::Exactly(Later, Both) => v1::DstPolicy::LaterBoth,
        DstPolicy::Exactly(Skip, First) => v1::DstPolicy::SkipFirst,
        DstPolicy::Exactly(Skip, Second) => v1::DstPolicy::SkipSecond,
        DstPolicy::Exactly(Skip, Both) => v1::DstPolicy::SkipBoth,
    }
}

/// A task's state.
pub fn task_state(state: TaskState) -> v1::TaskState {
    match state {
        TaskState::Spooled => v1::TaskState::Spooled,
        TaskState::Queued => v1::TaskState::Queued,
        TaskState::Running => v1::TaskState::Running,
        TaskState::Failed => v1::TaskState::Failed,
        TaskState::Finished => v1::TaskState::Finished,
        TaskState::Terminated => v1::TaskState::Terminated,
    }
}

/// A next run time.
pub fn next_run(next: NextRun) -> v1::NextRun {
    use v1::next_run::Next;
    let next = match next {
        NextRun::At(at) => Next::AtUnixMs(at.as_millis()),
        NextRun::Never => Next::Never(v1::NextRunNever {}),
        NextRun::GaveUp { retry_at, .. } => {
            Next::GaveUp(v1::NextRunGaveUp { retry_at_unix_ms: retry_at.as_millis() })
        }
    };
    v1::NextRun { next: Some(next) }
}

/// Converts a task and its run-time state to the wire form. The caller must add the fields that
/// depend on the task's runs or on time zone data.
pub fn task(id: TaskId, task: &Task, status: &TaskStatus) -> v1::Task {
    let pause = status.pause.as_ref().map(|pause| v1::Pause {
        missed: None,
        note: pause.note.clone(),
        until_unix_ms: pause.until.map(Timestamp::as_millis),
        since_unix_ms: pause.since.as_millis(),
    });
    let recent_outcomes = status.recent.strip.outcomes();

    v1::Task {
        id: id.0,
        spec: Some(task_spec(&task.spec)),
        created_at_unix_ms: task.created_at.as_millis(),
        state: task_state(status.state).into(),
        generation: status.generation,
        periodic: matches!(status.kind, ScheduleKind::Periodic | ScheduleKind::Chained),
        next_run: Some(next_run(status.next)),
        pause,
        last_scheduled_at_unix_ms: status.last_scheduled.map(Timestamp::as_millis),
        runs_created: status.runs_created - status.skipped_run_numbers(),
        // If the task is a job, the node adds its statistics, which are in other records.
        job: None,
        newest_run: status.newest_run,
        live: status.live.clone(),
        deferred: status.deferred.clone(),
        finished: status.finished,
        failed: status.failed,
        ended_at_unix_ms: status.ended_at.map(Timestamp::as_millis),
        occurrences: status.occurrences,
        waits_for: status.waits_for.iter().map(|id| id.0).collect(),
        waiting: false,
        machine_absent: false,
        closed_by: None,
        next_open_unix_ms: None,
        next_needs: None,
        by: task.by.clone(),
        recent: recent_outcomes.map(|outcome| occurrence_outcome(outcome).into()).collect(),
        finished_at_unix_ms: status.recent.finished_at.map(Timestamp::as_millis),
        failed_at_unix_ms: status.recent.failed_at.map(Timestamp::as_millis),
        missed_at_unix_ms: status.recent.missed_at.map(Timestamp::as_millis),
        failing_since_unix_ms: status.failing_since().map(Timestamp::as_millis),
        usual_ms: status.recent.usual_ms,
    }
}

/// Outcome of an occurrence.
pub fn occurrence_outcome(outcome: OccurrenceOutcome) -> v1::Mark {
    match outcome {
        OccurrenceOutcome::Finished => v1::Mark::Finished,
        OccurrenceOutcome::Failed => v1::Mark::Failed,
        OccurrenceOutcome::Cancelled => v1::Mark::Cancelled,
        OccurrenceOutcome::Missed => v1::Mark::Missed,
        OccurrenceOutcome::Unverified => v1::Mark::Unverified,
        OccurrenceOutcome::Skipped => v1::Mark::Skipped,
    }
}

/// Converts a run id.
pub fn run_id(id: RunId) -> v1::RunId {
    v1::RunId { task: id.task.0, number: id.number }
}

/// Converts a run's state. The result does not say why a run is pending; [`run`] reports that in a
/// separate field.
pub fn run_state(state: RunState) -> v1::RunState {
    match state {
        RunState::Pending(_) => v1::RunState::Pending,
        RunState::Assigned { .. } => v1::RunState::Assigned,
        RunState::Running { .. } | RunState::Expanded => v1::RunState::Running,
        RunState::Lost { .. } => v1::RunState::Lost,
        RunState::Finished => v1::RunState::Finished,
        RunState::Failed => v1::RunState::Failed,
        RunState::Terminated => v1::RunState::Terminated,
    }
}

/// Details of a task that are shown with each of its runs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RunTaskInfo {
    name: Option<String>,
    zone: Option<String>,
    usual_ms: Option<u64>,
    queue: Option<String>,
    priority: i8,
    is_paused: bool,
}

impl RunTaskInfo {
    /// Collects the details of a task.
    pub fn new(task: &Task, status: &TaskStatus) -> Self {
        Self {
            name: task.spec.name.clone(),
            zone: task.spec.time_zone().map(str::to_owned),
            usual_ms: status.recent.usual_ms,
            queue: status.queue.clone(),
            priority: status.policy.run.priority,
            is_paused: status.pause.is_some(),
        }
    }
}

/// Converts a run to its protobuf message, without the run's output.
pub fn run(run: &Run, task: &RunTaskInfo) -> v1::Run {
    let (priority, queue) = priority_and_queue(run, task);
    let (origin, follows) = origin_and_upstream(run);
    let error = run.reason.raised_error();

    let shown_state = shown_state(run, task);
    let (pending, delayed_until) = pending_reason(run, shown_state);

    // The measurements of the newest attempt are shown only after the run has ended.
    let has_ended = run.state.is_terminal();
    let ran_ms = if has_ended { run.times.ran_ms } else { None };
    let exit_code = if has_ended { run.exit_code } else { None };
    let usage = if has_ended { run.attempts.last().and_then(|last| last.usage) } else { None };

    v1::Run {
        id: Some(run_id(run.id)),
        task_name: task.name.clone(),
        zone: task.zone.clone().unwrap_or_default(),
        state: run_state(run.state).into(),
        pending: pending.into(),
        delayed_until_unix_ms: delayed_until.map(Timestamp::as_millis),
        origin: origin.into(),
        follows,
        scheduled_at_unix_ms: run.scheduled_at.as_millis(),
        assigned_at_unix_ms: run.times.assigned_at.map(Timestamp::as_millis),
        started_at_unix_ms: started_at(run).map(Timestamp::as_millis),
        ran_ms,
        ended_at_unix_ms: run.times.ended_at.map(Timestamp::as_millis),
        late_ms: run.late_ms(),
        worker: run.worker().unwrap_or_default().to_owned(),
        attempts_count: run.attempts_count,
        attempts: run.attempts.iter().map(attempt).collect(),
        exit_code,
        usage: usage.map(resource_usage),
        reason: run_state_reason(run, shown_state),
        reason_code: <&str>::from(&run.reason).to_owned(),
        error_type: error.map(|error| error.type_name.clone()).unwrap_or_default(),
        error_place: error.map(|error| error.place.clone()).unwrap_or_default(),
        priority: priority.into(),
        params: trigger_params(&run.params),
        cancelling: run.stopping.is_some(),
        losses: run.tries.losses,
        stale_reports: run.stale_reports,
        generation: run.generation,
        snoozes: run.snoozes.count,
        // Progress is not stored; the leader fills it in.
        progress: None,
        queue: queue.cloned(),
        usual_ms: task.usual_ms,
        parent: run.parent().map(run_id),
        children: run.children.map(child_counts),
        skipped: run.is_skipped(),
        unverified: run.reason.is_unverified(),
        steps: run.steps.as_ref().map_or(0, |steps| steps.count),
        subtask_of: run.subtask.as_ref().map(|link| run_id(link.parent)),
        awaited_step: suspending_step(run),
        call: call_details(run),
        // Leave this empty. The node later adds the upstream runs that this run depends on.
        needs: Vec::new(),
        last_line: match run.state {
            RunState::Failed => last_line(&run.output_tail),
            _ => String::new(),
        },
    }
}

/// Returns the priority and the queue that apply to a run.
fn priority_and_queue<'a>(run: &'a Run, task: &'a RunTaskInfo) -> (i8, Option<&'a String>) {
    // A call gets its job's policies only when it is admitted from the job's backlog (see
    // `sched_core::jobs`). If it still waits for that, or has ended without it, show what it would
    // get: the caller's options, or else the job's values.
    let lacks_policies = run.queue.is_none()
        || matches!(run.call_stage(), Some(CallStage::Scheduled | CallStage::Backlog));

    match &run.call {
        Some(call) if lacks_policies => {
            let priority = call.options.priority.unwrap_or(task.priority);
            let queue = call.options.queue.as_ref().or(task.queue.as_ref());
            (priority, queue)
        }
        _ => (run.policy.priority, run.queue.as_ref()),
    }
}

/// Returns what has created a run, and the upstream run that it follows, if any.
fn origin_and_upstream(run: &Run) -> (v1::RunOrigin, Option<v1::RunId>) {
    match run.origin {
        RunOrigin::Scheduled => (v1::RunOrigin::Schedule, None),
        RunOrigin::CatchUp => (v1::RunOrigin::CatchUp, None),
        RunOrigin::Manual(_) => (v1::RunOrigin::Manual, None),
        RunOrigin::Call => (v1::RunOrigin::Call, None),
        RunOrigin::Backfill(_) => (v1::RunOrigin::Backfill, None),
        RunOrigin::After { run: upstream, is_backfill, .. } => {
            let origin = if is_backfill { v1::RunOrigin::Backfill } else { v1::RunOrigin::After };
            (origin, Some(run_id(upstream)))
        }
    }
}

/// Returns the state that users see. It differs from the stored state only for a due call of a
/// paused job, which is shown as paused.
fn shown_state(run: &Run, task: &RunTaskInfo) -> RunState {
    let is_paused_call = task.is_paused && run.call.is_some();
    match run.state {
        RunState::Pending(Backlog | Ready | Blocked) if is_paused_call => RunState::Pending(Paused),
        state => state,
    }
}

/// Returns why a run in `state` is pending, and the time at which that wait ends, if it has one.
fn pending_reason(run: &Run, state: RunState) -> (v1::Pending, Option<Timestamp>) {
    match state {
        RunState::Pending(Ready) => (v1::Pending::Ready, None),
        RunState::Pending(Delayed { .. }) if run.is_suspended() => {
            // A step without a deadline wakes its run at `Timestamp::MAX`.
            let wakes_at = run.awaited_step().map(|(at, _)| at);
            (v1::Pending::Suspended, wakes_at.filter(|at| *at < Timestamp::MAX))
        }
        RunState::Pending(Delayed { until }) => (v1::Pending::Delayed, Some(until)),
        RunState::Pending(Deferred | Successor) => (v1::Pending::Deferred, None),
        RunState::Pending(Blocked) => (v1::Pending::Blocked, None),
        RunState::Pending(Backlog) => (v1::Pending::Backlog, None),
        RunState::Pending(Paused) => (v1::Pending::Paused, None),
        RunState::Pending(Absent { until }) => (v1::Pending::Absent, Some(until)),
        RunState::Pending(Needing { until }) => (v1::Pending::Needing, Some(until)),
        _ => (v1::Pending::Unspecified, None),
    }
}

/// Returns the start time to show for a run. Until the worker has reported its own time, this is
/// the time of the last assignment.
fn started_at(run: &Run) -> Option<Timestamp> {
    match run.state {
        RunState::Pending(_) => None,
        RunState::Assigned { .. } | RunState::Running { .. } | RunState::Lost { .. } => {
            run.last_assigned_at()
        }
        RunState::Expanded => run.times.started_at,
        RunState::Finished | RunState::Failed | RunState::Terminated => {
            run.times.started_at.or(run.last_assigned_at())
        }
    }
}

fn child_counts(children: Children) -> v1::Children {
    v1::Children {
        total: children.total,
        finished: children.finished,
        failed: children.failed,
        cancelled: children.cancelled,
        skipped: children.skipped,
        lost: children.lost,
    }
}

/// Returns the name of the step for which a suspended run waits.
fn suspending_step(run: &Run) -> Option<String> {
    let (_, name) = run.awaited_step()?;
    run.is_suspended().then(|| name.clone())
}

/// Returns the details of a call, or `None` if the run is not a call.
fn call_details(run: &Run) -> Option<v1::CallDetails> {
    let call = run.call.as_ref()?;
    Some(v1::CallDetails {
        args_preview: String::from_utf8_lossy(call.preview()).into_owned(),
        args_bytes: call.argument_bytes,
        key: call.options.key.clone(),
        group_key: call.options.group_key.clone(),
        expires_unix_ms: call.options.expires.map(Timestamp::as_millis),
        cause: run.failure_cause().map(cause_id),
        external_id: call.options.external_id.clone(),
    })
}

/// Converts a step with its subtasks.
pub fn step(subtasks: Vec<Subtask>, step: Step) -> v1::Step {
    let state = match step.state {
        StepState::Open => v1::StepState::Open,
        StepState::Retrying => v1::StepState::Retrying,
        StepState::Finished => v1::StepState::Finished,
        StepState::Failed => v1::StepState::Failed,
        StepState::TimedOut => v1::StepState::TimedOut,
    };

    let name_in_keys = step.name_in_keys();
    let mut answer_names: Vec<_> = step.expected.into_iter().map(|answer| answer.name).collect();
    if answer_names == [step.name.as_str()] {
        answer_names.clear();
    }

    v1::Step {
        name: step.name,
        name_in_keys,
        answer_names,
        answer_number: step.answer.as_ref().map(|answer| answer.number),
        answer_name: step.answer.map(|answer| answer.name).unwrap_or_default(),
        // Both enumerations have the same order on the wire, where 0 means unspecified.
        kind: step.kind as i32 + 1,
        state: state.into(),
        value_json: step.value,
        error: step.error,
        error_type: step.error_type,
        by: step.by,
        prompt: step.prompt,
        started_at_unix_ms: step.started_at.as_millis(),
        ended_at_unix_ms: step.ended_at.map(Timestamp::as_millis),
        until_unix_ms: step.until.map(Timestamp::as_millis),
        total: step.total,
        ended: step.ended,
        failed: step.failed,
        subtasks: subtasks.into_iter().map(subtask).collect(),
    }
}

/// Converts an answer in a run's mailbox, which lists show among the steps.
pub fn unread_answer(answer: Answer) -> v1::Step {
    v1::Step {
        name: answer.name,
        kind: v1::StepKind::Wait.into(),
        state: v1::StepState::Answered.into(),
        value_json: answer.value,
        by: answer.by,
        started_at_unix_ms: answer.at.as_millis(),
        ended_at_unix_ms: Some(answer.at.as_millis()),
        ..v1::Step::default()
    }
}

/// Converts a subtask. Every outcome other than `Open` and `Finished` is shown as a failure.
fn subtask(Subtask { run, outcome }: Subtask) -> v1::Subtask {
    let with_state = |state: v1::StepState| v1::Subtask {
        run: Some(run_id(run)),
        state: state.into(),
        ..v1::Subtask::default()
    };

    match outcome {
        SubtaskOutcome::Open => with_state(v1::StepState::Open),
        SubtaskOutcome::Finished(result) => {
            v1::Subtask { result, ..with_state(v1::StepState::Finished) }
        }
        SubtaskOutcome::Failed { error, error_type } => {
            v1::Subtask { error, error_type, ..with_state(v1::StepState::Failed) }
        }
        SubtaskOutcome::TooLarge => {
            let error = format!(
                "the result of subtask {run} does not fit: all steps have at most \
                 {STEPS_BYTES_MAX} bytes, and less with a small or exceeded quota or low disks"
            );
            v1::Subtask { error, ..with_state(v1::StepState::Failed) }
        }
        SubtaskOutcome::Deleted => {
            v1::Subtask { error: "lost".to_owned(), ..with_state(v1::StepState::Failed) }
        }
    }
}

/// Formats the id of a cause of failures.
pub fn cause_id(id: u32) -> String {
    format!("{id:08x}")
}

/// Converts a sweep, which is a request to retry or cancel many calls of a job, with its progress.
/// A sweep that cancels only failed calls is shown as dismissing them.
pub fn sweep(sweep: &Sweep) -> v1::Sweep {
    let change = match sweep.action {
        SweepAction::Retry | SweepAction::RetryFrom(_) => v1::CallChange::Retry,
        SweepAction::Cancel if sweep.filter.stages == [CallStage::Failed] => {
            v1::CallChange::Dismiss
        }
        SweepAction::Cancel => v1::CallChange::Cancel,
    };

    let Sweep { number, total, examined, changed, skipped, .. } = *sweep;
    v1::Sweep {
        number,
        change: change.into(),
        total,
        examined,
        changed,
        skipped,
        done: sweep.next.is_none(),
    }
}

/// Returns the last non-blank line of the output. For a failed run, this line usually names the
/// error.
fn last_line(output: &[u8]) -> String {
    const SEARCHED_TAIL_BYTES: usize = 1024;
    const LINE_CHARS_MAX: usize = 200;

    let tail_start = output.len().saturating_sub(SEARCHED_TAIL_BYTES);
    let tail = String::from_utf8_lossy(&output[tail_start..]);
    let line = tail.lines().rev().find(|line| !line.trim().is_empty());
    line.unwrap_or_default().trim().chars().take(LINE_CHARS_MAX).collect()
}

/// Returns the text that explains a run's state. For a ready run, the text is computed here,
/// because the stored record is not updated while the run waits.
fn run_state_reason(run: &Run, state: RunState) -> String {
    // These two waits take precedence over the stored reason.
    match state {
        RunState::Pending(Needing { .. }) => {
            return "waiting for the runs that it needs".to_owned();
        }
        RunState::Pending(Successor) => {
            return "waiting for an earlier call with the same key".to_owned();
        }
        _ => {}
    }

    let has_stored_reason = run.reason != RunReason::None;
    let has_lacked_cluster = run.has_started_offline() && !run.is_started_by_machine();
    match (has_stored_reason, has_lacked_cluster) {
        (true, true) => format!("{} (started without the cluster)", run.reason),
        (true, false) => run.reason.to_string(),
        (false, true) => "started without the cluster".to_owned(),
        (false, false) => describe_state(run, state),
    }
}

/// Explains the state of a run that has no stored reason. The text is empty if the state needs no
/// explanation.
fn describe_state(run: &Run, state: RunState) -> String {
    match state {
        RunState::Finished => {
            // Explain why a command has succeeded despite a nonzero exit code. For an HTTP request,
            // `exit_code` holds the status, which needs no explanation. A command is recognized by
            // its resource usage, which only commands report.
            let is_command = run.attempts.last().is_some_and(|attempt| attempt.usage.is_some());
            match run.exit_code {
                Some(code) if is_command && code != 0 => {
                    format!("exit code {code} counts as a success")
                }
                _ => String::new(),
            }
        }
        RunState::Expanded => run.children.unwrap_or_default().to_string(),
        RunState::Pending(Ready) => {
            let requirements = describe_worker_requirements(run);
            if requirements.is_empty() {
                return String::new();
            }
            format!("waiting for a worker{requirements}")
        }
        RunState::Pending(Paused) => "waiting for its task to be resumed".to_owned(),
        RunState::Pending(Backlog) => "waiting in the backlog".to_owned(),
        RunState::Pending(Blocked) => {
            let Some(group) = &run.policy.group else {
                return String::new();
            };
            let rate = run.policy.rate.map(|rate| format!(" at {rate}")).unwrap_or_default();
            format!("waiting for capacity in group {}{rate}", group.name)
        }
        _ => String::new(),
    }
}

pub(super) fn resource_usage(usage: ResourceUsage) -> v1::ResourceUsage {
    v1::ResourceUsage { cpu_ms: usage.cpu_ms, memory_peak_bytes: usage.memory_peak_bytes }
}

fn attempt(attempt: &Attempt) -> v1::Attempt {
    let ended = match attempt.ended {
        None => v1::AttemptEnd::Unspecified,
        Some(AttemptEnd::Success) => v1::AttemptEnd::Success,
        Some(AttemptEnd::Failure) => v1::AttemptEnd::Failure,
        Some(AttemptEnd::WorkerLost) => v1::AttemptEnd::WorkerLost,
        Some(AttemptEnd::Refused) => v1::AttemptEnd::Refused,
        Some(AttemptEnd::Suspended) => v1::AttemptEnd::Suspended,
        Some(AttemptEnd::Snoozed) => v1::AttemptEnd::Snoozed,
        Some(AttemptEnd::Cancelled) => v1::AttemptEnd::Cancelled,
        Some(AttemptEnd::ReportedLate) => v1::AttemptEnd::ReportedLate,
        Some(AttemptEnd::WorkerStopped) => v1::AttemptEnd::WorkerStopped,
        Some(AttemptEnd::Resolved) => v1::AttemptEnd::Resolved,
    };

    v1::Attempt {
        token_index: attempt.token.index,
        token_position: attempt.token.position,
        worker: attempt.worker.clone(),
        assigned_at_unix_ms: attempt.assigned_at.as_millis(),
        ended: ended.into(),
        usage: attempt.usage.map(resource_usage),
    }
}

/// The parameters of a trigger.
pub fn trigger_params(params: &[(String, String)]) -> Vec<v1::Param> {
    params.iter().map(|(key, value)| v1::Param::new(key, value)).collect()
}

/// An operation in the spool.
pub fn spool_op(seq: u64, op: &SpoolOp, task_name: Option<&str>) -> v1::SpoolOp {
    v1::SpoolOp {
        seq,
        kind: op.action.kind().to_owned(),
        task: op.action.task().0,
        task_name: task_name.map(str::to_owned),
        accepted_at_unix_ms: op.accepted_at.as_millis(),
        principal: op.principal.clone(),
    }
}

/// Converts a reference to a task, by id or by name.
pub fn task_ref(task: &TaskRef) -> v1::TaskRef {
    use v1::task_ref::By;
    let by = match task {
        TaskRef::Id(id) => By::Id(id.0),
        TaskRef::Name { namespace, name } => {
            By::Named(v1::NamedTask { namespace: namespace.clone(), name: name.clone() })
        }
    };
    v1::TaskRef { by: Some(by) }
}

/// Converts a request key, which lets the cluster recognize a repeated request.
pub fn request_key(key: &RequestKey) -> v1::RequestKey {
    use v1::request_key::Key;
    let key = match key {
        RequestKey::Client { expires_at, nonce } => Key::Client(v1::ClientKey {
            expires_at_unix_ms: expires_at.as_millis(),
            nonce_high: (nonce >> 64) as u64,
            nonce_low: *nonce as u64,
        }),
        RequestKey::Caller { namespace, key } => {
            Key::Caller(v1::CallerKey { namespace: namespace.clone(), key: key.clone() })
        }
    };
    v1::RequestKey { key: Some(key) }
}
