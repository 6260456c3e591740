//! The steps of a run, as a table with a time axis.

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
    count: usize,
    shown: Vec<&'a v1::Step>,
    axis: Range,
    may_answer: bool,
    may_retry: bool,
}

/// Returns `RUN NAME=`, by which a button names a step. The name is URL-encoded, and an answer may
/// follow.
pub(crate) fn step_target(run: v1::RunId, name: &str) -> String {
    format!(
        "{} {}=",
        format_run_id(run),
        form_urlencoded::byte_serialize(name.as_bytes()).collect::<String>()
    )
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

/// Renders the section for a run's page. A run without steps gets no section, and costs no call.
pub(crate) async fn render_steps(request: &PageRequest, run: &v1::Run) -> Result<Html, HttpError> {
    if run.steps == 0 {
        return Ok(Html::default());
    }
    let all = request.read_local(v1::ListStepsRequest { run: run.id, brief: true }).await?.steps;
    let shown = select_steps(&all);
    let clock = &request.clock;
    let axis = Range {
        from: shown.iter().map(|step| step.started_at_unix_ms).min().unwrap_or(clock.now),
        to: shown.iter().map(|step| step.lasted_until(run, clock.now)).max().unwrap_or(clock.now),
    };
    let may_answer = run.ended_at_unix_ms.is_none() && request.is_allowed(ApiMethod::Answer);
    let can_retry = matches!(run.state(), RunState::Failed | RunState::Terminated)
        || run.pending() == v1::Pending::Suspended;
    let may_retry = can_retry && run.parent.is_none() && request.is_allowed(ApiMethod::Retry);
    render_template(&Steps { run, clock, count: all.len(), shown, axis, may_answer, may_retry })
        .map(Html)
}
