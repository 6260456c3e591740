//! The steps of a run, as a table with a time axis. A *step* is a named part of a run's work whose
//! outcome is stored, such as a piece of code, a sleep, or a wait for an answer.

use askama::Template;
use sched_core::api_method::ApiMethod;
use sched_core::text::shortened_to;
use sched_proto::show::{State, format_run_id};
use sched_proto::v1::{self, RunState, StepKind, StepState};

use super::charts::{Range, draw_span};
use super::fields::Fields;
use super::format::{Html, ViewerClock, format_duration, link, link_addresses};
use super::renders::render_template;
use super::request::PageRequest;
use crate::error::HttpError;

/// Number of consecutive steps on one page.
const STEPS_PER_PAGE: usize = 30;

/// Maximum number of earlier steps that the newest page adds, because they need attention. A run
/// can await this many at once.
const PINNED_STEPS_MAX: usize = 100;

/// Length of a value in the list. A longer one gets a link, so that the page stays short.
const SHOWN_VALUE_CHARS_MAX: usize = 60;

#[derive(Template)]
#[template(path = "steps.html")]
struct Steps<'a> {
    run: &'a v1::Run,
    clock: &'a ViewerClock,
    /// Number of all steps of the run, including those that are not shown.
    count: usize,
    shown: Vec<&'a v1::Step>,
    query: &'a Fields,
    /// Links to the earlier and the later steps.
    pages: Html,
    /// The name and the whole value of the step that the query asks for.
    whole_value: Option<(String, String)>,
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
    let value_json = shortened_to(&step.value_json, SHOWN_VALUE_CHARS_MAX);
    v1::Step { value_json, ..step.clone() }.summary(|at| clock.format_short(at))
}

fn has_long_value(step: &v1::Step) -> bool {
    step.value_json.chars().count() > SHOWN_VALUE_CHARS_MAX
}

/// Renders the section for a run's page. A run without steps gets no section, and causes no
/// request to the node.
pub(crate) async fn render_steps(request: &PageRequest, run: &v1::Run) -> Result<Html, HttpError> {
    if run.steps == 0 {
        return Ok(Html::default());
    }

    let steps_request = v1::ListStepsRequest { run: run.id, brief: true };
    let steps = request.read_local(steps_request).await?.steps;
    let (shown, pages) = select_page(&steps, &request.query);
    let whole_value = read_whole_value(request, run).await?;

    let clock = &request.clock;
    let first_start = shown.iter().map(|step| step.started_at_unix_ms).min();
    let last_end = shown.iter().map(|step| step.lasted_until(run, clock.now)).max();
    let axis = Range { from: first_start.unwrap_or(clock.now), to: last_end.unwrap_or(clock.now) };

    let may_answer = run.ended_at_unix_ms.is_none() && request.is_allowed(ApiMethod::Answer);
    let is_retryable = matches!(run.state(), RunState::Failed | RunState::Terminated)
        || run.pending() == v1::Pending::Suspended;
    let may_retry = is_retryable && run.parent.is_none() && request.is_allowed(ApiMethod::Retry);

    let section = Steps {
        run,
        clock,
        count: steps.len(),
        shown,
        query: &request.query,
        pages,
        whole_value,
        axis,
        may_answer,
        may_retry,
    };
    render_template(&section).map(Html)
}

/// Returns one page of the steps whose names contain the query's `step`, and the links to the other
/// pages. The page ends before the position `before`. Without that, it has the newest steps, and
/// the earlier ones that are open or have failed.
fn select_page<'a>(steps: &'a [v1::Step], query: &Fields) -> (Vec<&'a v1::Step>, Html) {
    let matches: Vec<_> =
        steps.iter().filter(|step| step.name.contains(query.get("step"))).collect();
    let end = query.get("before").parse().unwrap_or(usize::MAX).min(matches.len());
    let start = end.saturating_sub(STEPS_PER_PAGE);

    let mut shown: Vec<&v1::Step> = Vec::new();
    if end == matches.len() {
        let needs_attention = |step: &&&v1::Step| {
            matches!(step.state(), StepState::Open | StepState::Retrying | StepState::Failed)
        };
        shown.extend(matches[..start].iter().filter(needs_attention).take(PINNED_STEPS_MAX));
    }
    shown.extend(&matches[start..end]);

    let page_link = |before: usize, text: &str| {
        let before = if before < matches.len() { before.to_string() } else { String::new() };
        link(&format!("?{}#steps", query.with("before", &before).to_query()), text)
    };
    let mut links = String::new();
    if start > 0 {
        links += &page_link(STEPS_PER_PAGE, "First steps");
        links += &page_link(start, "Earlier steps");
    }
    if end < matches.len() {
        links += &page_link(end + STEPS_PER_PAGE, "Later steps");
        links += &page_link(matches.len(), "Newest steps");
    }
    (shown, Html(links))
}

/// Returns the address at which this page also shows the whole value of a step.
fn value_link(query: &Fields, step: &v1::Step) -> String {
    format!("?{}#value", query.with("value", &step.name).to_query())
}

/// Reads the name and the value of the step that the query's `value` names.
async fn read_whole_value(
    request: &PageRequest,
    run: &v1::Run,
) -> Result<Option<(String, String)>, HttpError> {
    let Some(name) = request.query.optional("value") else { return Ok(None) };

    let steps = request.read_local(v1::ListStepsRequest { run: run.id, brief: false }).await?.steps;
    let step = steps.into_iter().find(|step| step.name == name);
    Ok(step.map(|step| (name, step.value_json)))
}
