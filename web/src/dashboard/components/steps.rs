//! The steps of a run, as a table with a time axis.

use super::charts::{Range, draw_span};
use super::format::{Html, format_duration, link, link_addresses, state_badge};
use super::renders::render_template;
use super::request::PageRequest;
use crate::problem::Problem;
use askama::Template;
use sched_core::call::Call;
use sched_proto::show::{State, format_run_id, select_steps};
use sched_proto::v1::{self, RunState, StepState};

#[derive(Template)]
#[template(path = "steps.html")]
struct Steps<'a> {
    count: usize,
    from: Html,
    length: String,
    may_retry: bool,
    rows: Vec<Row<'a>>,
}

struct Row<'a> {
    step: &'a v1::Step,
    kind: State<v1::StepKind>,
    state: Html,
    bar: Html,
    took: String,
    prompt: Html,
    summary: String,
    subtasks: Html,
    target: String,
    may_answer: bool,
}

/// Returns `RUN NAME=`, by which a button names a step. The name is URL-encoded, and an answer may follow.
pub(crate) fn step_target(run: v1::RunId, name: &str) -> String {
    format!("{} {}=", format_run_id(run), String::from_iter(form_urlencoded::byte_serialize(name.as_bytes())))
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

fn subtask_link(subtask: &v1::Subtask) -> String {
    let (run, state) = (format_run_id(subtask.run.unwrap_or_default()), subtask.state());
    // Without `./`, the part of the id before the colon would look like a URL scheme.
    format!(
        "<span class=\"state {}\" title=\"{}\">{}</span>",
        classes(state).0,
        State(state),
        link(&format!("./{run}"), &run)
    )
}

/// Renders the section for a run's page. A run without steps gets no section, and costs no call.
pub(crate) async fn render_steps(request: &PageRequest, run: &v1::Run) -> Result<Html, Problem> {
    if run.steps == 0 {
        return Ok(Html::default());
    }
    let all = request.read_local(v1::ListStepsRequest { run: run.id, brief: true }).await?.steps;
    let (shown, clock) = (select_steps(&all), &request.clock);
    let axis = Range {
        from: shown.iter().map(|step| step.started_at_unix_ms).min().unwrap_or(clock.now),
        to: shown.iter().map(|step| step.lasted_until(run, clock.now)).max().unwrap_or(clock.now),
    };
    let may_answer = run.ended_at_unix_ms.is_none() && request.is_allowed(Call::Answer);
    let rows = shown.into_iter().map(|step| {
        let (state, from, to) = (step.state(), step.started_at_unix_ms, step.lasted_until(run, clock.now));
        let (badge, bar) = classes(state);
        Row {
            step,
            kind: State(step.kind()),
            state: Html(state_badge(&State(state).to_string().replace('_', " "), badge)),
            bar: Html(draw_span(axis, from, to, bar)),
            took: format_duration(to.abs_diff(from)),
            prompt: link_addresses(&step.prompt),
            summary: step.summary(|at| clock.format_short(at)),
            subtasks: Html(step.subtasks.iter().map(subtask_link).collect()),
            target: step_target(run.id.unwrap_or_default(), &step.name),
            may_answer: may_answer && step.kind() == v1::StepKind::Wait && state == StepState::Open,
        }
    });
    let can_retry =
        matches!(run.state(), RunState::Failed | RunState::Terminated) || run.pending() == v1::Pending::Suspended;
    let section = Steps {
        count: all.len(),
        from: clock.short_html(axis.from),
        length: format_duration(axis.to.abs_diff(axis.from)),
        may_retry: can_retry && run.parent.is_none() && request.is_allowed(Call::Retry),
        rows: rows.collect(),
    };
    render_template(&section).map(Html)
}
