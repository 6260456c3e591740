//! The steps of a run, as a table with a time axis. A *step* is a named part of a run's work whose
//! outcome is stored, such as a piece of code, a sleep, or a wait for an answer.

use askama::Template;
use sched_core::api_method::ApiMethod;
use sched_proto::show::{State, format_run_id, select_steps};
use sched_proto::v1::{self, RunState, StepKind, StepState};

use super::charts::{Range, draw_span};
use super::format::{Html, ViewerClock, format_duration, link_addresses};
use super::renders::render_template;
use super::request::PageRequest;
use crate::error::HttpError;

#[derive(Template)]
#[template(path = "steps.html")]
struct Steps<'a> {
    run: &'a v1::Run,
    clock: &'a ViewerClock,
    /// Number of all steps of the run, including those that are not shown.
    count: usize,
    shown: Vec<&'a v1::Step>,
    axis: Range,
    may_answer: bool,
    may_retry: bool,
}

/// Returns `RUN NAME=`, which identifies a step in the value of a button. The name is URL-encoded,
/// and an answer may follow.
pub(crate) fn step_target(run: v1::RunId, name: &str) -> String {
    let encoded_name: String = form_urlencoded::byte_serialize(name.as_bytes()).collect();
    format!("{} {encoded_name}=", format_run_id(run))
}

/// Returns the names under which a wait can be answered.
fn answer_names(step: &v1::Step) -> &[String] {
    if step.answer_names.len() > 1 { &step.answer_names } else { std::slice::from_ref(&step.name) }
}

/// Returns the CSS classes for the badge and for the bar of a step.
fn classes(state: StepState) -> (&'static str, &'static str) {
    match state {
        StepState::Finished | StepState::Answered => ("", "ok"),
        StepState::Failed => ("failed", "no"),
        StepState::TimedOut => ("missed", "out"),
        _ => ("waiting", "alive"),
    }
}

fn summarize(step: &v1::Step, clock: &ViewerClock) -> String {
    step.summary(|at| clock.format_short(at))
}

/// Renders the section for a run's page. A run without steps gets no section, and causes no
/// request to the node.
pub(crate) async fn render_steps(request: &PageRequest, run: &v1::Run) -> Result<Html, HttpError> {
    if run.steps == 0 {
        return Ok(Html::default());
    }

    let steps_request = v1::ListStepsRequest { run: run.id, brief: true };
    let steps = request.read_local(steps_request).await?.steps;
    let shown = select_steps(&steps);

    let clock = &request.clock;
    let first_start = shown.iter().map(|step| step.started_at_unix_ms).min();
    let last_end = shown.iter().map(|step| step.lasted_until(run, clock.now)).max();
    let axis = Range { from: first_start.unwrap_or(clock.now), to: last_end.unwrap_or(clock.now) };

    let may_answer = run.ended_at_unix_ms.is_none() && request.is_allowed(ApiMethod::Answer);
    let is_retryable = matches!(run.state(), RunState::Failed | RunState::Terminated)
        || run.pending() == v1::Pending::Suspended;
    let may_retry = is_retryable && run.parent.is_none() && request.is_allowed(ApiMethod::Retry);

    let section = Steps { run, clock, count: steps.len(), shown, axis, may_answer, may_retry };
    render_template(&section).map(Html)
}
