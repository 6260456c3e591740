//! The page for one run. It shows why the run failed, the end of its output, and how it differs
//! from the task's last successful run.

use askama::Template;
use sched_core::api_method::ApiMethod;
use sched_proto::show::{State, format_memory, format_run_id};
use sched_proto::v1::explain_request::Subject;
use sched_proto::v1::{self, RunState};

use crate::dashboard::components::fields::Fields;
use crate::dashboard::components::format::{
    Html, escape, format_count, format_duration, link, state_badge,
};
use crate::dashboard::components::items::{
    RunRow, format_lateness, run_duration_ms, run_state_class, run_state_label,
};
use crate::dashboard::components::output::{
    OutputExcerpt, Window, fetch_output_excerpt, parse_run_id,
};
use crate::dashboard::components::renders::PageContent;
use crate::dashboard::components::request::PageRequest;
use crate::dashboard::components::steps::render_steps;
use crate::error::HttpError;

/// Maximum number of attempts that get a link to their output. A run can have hundreds.
const ATTEMPTS_MAX: u32 = 10;

#[derive(Template)]
#[template(path = "run.html")]
struct Page {
    up: String,
    run: RunRow,
    reason: String,
    summary: String,
    /// The node's explanation of the run's state.
    lines: Vec<String>,
    /// Action and label of each button.
    buttons: Vec<(&'static str, &'static str)>,
    may_run_again: bool,
    neighbours: Html,

    attempt: u32,
    /// Text to find in the output.
    find: String,
    /// URL of the whole output.
    file: String,
    output_note: String,
    output_links: Html,
    has_output: bool,
    is_end: bool,
    /// URL from which the page fetches new output while the run is in progress.
    follow: String,
    output: String,
    /// Text that replaces the output if there is none to show.
    no_output: &'static str,

    facts: Vec<DetailRow>,
    args: String,
    steps: Html,
    result: String,
    /// One row for each child run, labelled with the child's worker.
    children: Vec<DetailRow>,
    /// Link to the task's last successful run.
    success: Html,
    differences: Vec<DetailRow>,
}

/// A name with its value.
type DetailRow = (String, Html);

pub(crate) async fn show(request: &PageRequest, run: &str) -> Result<PageContent, HttpError> {
    let id = parse_run_id(run)?;
    let (reply, newest_runs, finished_runs, explanation) = tokio::try_join!(
        fetch_run(request, id),
        request.fetch_newest_runs(Some(id.task), &[], 1),
        request.fetch_newest_runs(Some(id.task), &[RunState::Finished], 1),
        request.explain(Subject::Run(id)),
    )?;
    let run = reply.run.unwrap_or_default();
    let is_over =
        matches!(run.state(), RunState::Finished | RunState::Failed | RunState::Terminated);

    let query = &request.query;
    let attempt = match query.get("attempt").parse::<u32>() {
        Ok(attempt) if attempt > 0 => attempt,
        _ => run.attempts_count,
    };
    let is_newest_attempt = attempt == run.attempts_count;

    // Output is fetched through the leader, so it needs a quorum.
    let fetched_output = if run.attempts_count > 0 && request.is_confirmed {
        fetch_output_excerpt(request, id, attempt, Window::from_query(query)).await
    } else {
        None
    };
    // Even a fetched output can be only the stored tail, if its worker is not connected.
    let is_fetched = fetched_output.is_some();
    let output = match fetched_output {
        Some(output) => output,
        // Fall back to the output tail in the run's record. Do so only for the newest attempt,
        // because the stored tail comes from that attempt.
        None if is_newest_attempt => OutputExcerpt::from_record(reply.output_tail),
        None => OutputExcerpt::default(),
    };

    // The page fetches new output while it shows the end of an output that may still grow.
    let file = format!("{}runs/{}/output?attempt={attempt}", request.up, format_run_id(id));
    let may_grow = !is_over && is_newest_attempt;
    let is_followed = may_grow && is_fetched && output.window == Window::End;
    let follow = if is_followed {
        format!("{file}&lines=1&from={}", output.end_offset)
    } else {
        String::new()
    };

    // Compare the run with the task's last success, unless it is that run itself or a child run.
    let success = finished_runs.iter().find(|success| success.id != run.id && run.parent.is_none());
    let success_link = success.and_then(|success| success.id).map(|id| run_link(request, id));
    let differences = match success {
        Some(success) => diff_with_last_success(request, &run, success),
        None => Vec::new(),
    };

    // Parent and child runs get no links to the previous or next run, because the adjacent run
    // numbers belong to child runs.
    let neighbours = match run.parent.or(run.subtask_of) {
        Some(parent) => format!("parent: {}", run_link(request, parent)),
        None if run.children.is_some() => String::new(),
        None => neighbour_links(request, id, newest_runs.first(), success),
    };

    let page = Page {
        up: request.up.clone(),
        run: RunRow::new(request, &run),
        reason: run.reason.clone(),
        summary: summary(request, &run),
        // For an ended run, the `reason` field above is enough of an explanation.
        lines: if is_over { Vec::new() } else { explanation },
        may_run_again: !run.params.is_empty() && request.is_allowed(ApiMethod::Trigger),
        buttons: buttons(request, &run),
        neighbours: Html(neighbours),

        attempt,
        find: query.get("find").to_owned(),
        output_note: describe_excerpt(&output, is_fetched),
        output_links: Html(output_links(&run, attempt, &output)),
        has_output: !output.lines.is_empty() || is_followed,
        is_end: matches!(output.window, Window::End | Window::Before(_)),
        follow,
        file,
        output: output.to_html(attempt, &request.clock),
        no_output: explain_missing_output(&run, &output, is_fetched),

        steps: render_steps(request, &run).await?,
        facts: build_detail_rows(request, &run),
        children: fetch_child_rows(request, &run).await?,
        args: format_call_args(&run, &reply.args),
        result: String::from_utf8_lossy(&reply.result).into_owned(),
        success: Html(success_link.unwrap_or_default()),
        differences,
    };
    PageContent::new(&page.run.id, &page)
}

/// Returns the text that the page shows if the excerpt has no lines.
fn explain_missing_output(run: &v1::Run, output: &OutputExcerpt, is_fetched: bool) -> &'static str {
    if run.attempts_count == 0 {
        return "It has not started yet.";
    }
    if !is_fetched {
        return "The worker that has the output does not answer.";
    }

    match output.window {
        Window::End => "There is no output.",
        Window::Search(..) => "",
        _ => "The worker has dropped this part of the output.",
    }
}

/// Returns the arguments of a call, or their preview if the node did not send them.
fn format_call_args(run: &v1::Run, args: &[u8]) -> String {
    match &run.call {
        // Viewers get no arguments, and a finished call keeps only the beginning of large ones.
        Some(call) if args.is_empty() && call.args_bytes > 0 => format!("{}…", call.args_preview),
        _ => String::from_utf8_lossy(args).into_owned(),
    }
}

fn run_link(request: &PageRequest, run: v1::RunId) -> String {
    let run = format_run_id(run);
    link(&format!("{}runs/{run}", request.up), &run)
}

/// Returns a row for each child of a run.
async fn fetch_child_rows(
    request: &PageRequest,
    run: &v1::Run,
) -> Result<Vec<DetailRow>, HttpError> {
    if run.children.is_none() {
        return Ok(Vec::new());
    }

    let mut list = v1::ListRunsRequest {
        parent: run.id,
        limit: sched_proto::limits::PAGE_ITEMS_MAX,
        ..v1::ListRunsRequest::default()
    };
    let mut rows = Vec::new();
    loop {
        let page = request.read_local(list.clone()).await?;
        rows.extend(page.runs.iter().map(|child| child_row(request, child)));

        if page.cursor.is_empty() {
            return Ok(rows);
        }
        list.cursor = page.cursor;
    }
}

fn child_row(request: &PageRequest, child: &v1::Run) -> DetailRow {
    let link = run_link(request, child.id.unwrap_or_default());
    let badge = state_badge(&run_state_label(child), run_state_class(child));
    let reason = escape(&child.reason);
    (child.worker.clone(), Html(format!("{link} {badge} {reason}")))
}

/// Reads a run from this node's tables. If the run is in progress, also asks the leader and prefers
/// its reply, because only the leader knows the run's progress.
async fn fetch_run(request: &PageRequest, run: v1::RunId) -> Result<v1::GetRunReply, HttpError> {
    let get_run = v1::GetRunRequest { run: Some(run) };
    let local_reply = request.read_local(get_run).await?;

    let is_running = local_reply.run.as_ref().is_some_and(|run| run.state() == RunState::Running);
    if is_running && let Ok(leader_reply) = request.send(get_run).await {
        return Ok(leader_reply);
    }
    Ok(local_reply)
}

/// Returns a sentence with the run's due time, number of attempts, duration and worker.
fn summary(request: &PageRequest, run: &v1::Run) -> String {
    let due = request.clock.format_short(run.scheduled_at_unix_ms);
    let mut parts = vec![format!("Due {due}")];

    if run.attempts_count > 0 {
        parts.push(format_count(run.attempts_count.into(), "attempt"));
    }
    if let Some(duration_ms) = run_duration_ms(request, run) {
        parts.push(format_duration(duration_ms));
    }
    if !run.worker.is_empty() {
        parts.push(format!("on {}", run.worker));
    }

    format!("{}.", parts.join(", "))
}

/// Returns the action and label of each button that fits the run's state and the viewer's rights.
fn buttons(request: &PageRequest, run: &v1::Run) -> Vec<(&'static str, &'static str)> {
    match run.state() {
        RunState::Failed | RunState::Terminated
            if request.is_allowed(ApiMethod::Retry) && run.parent.is_none() =>
        {
            vec![("retry", "Retry")]
        }
        RunState::Pending | RunState::Assigned | RunState::Running
            if request.is_allowed(ApiMethod::Cancel) && !run.cancelling =>
        {
            vec![("cancel", "Cancel…")]
        }
        RunState::Lost if request.is_allowed(ApiMethod::Resolve) => {
            vec![
                ("failed", "It has failed"),
                ("finished", "It has finished"),
                ("again", "Start it again…"),
            ]
        }
        _ => Vec::new(),
    }
}

/// Returns links to the task's previous run, next run, and last successful run.
fn neighbour_links(
    request: &PageRequest,
    run: v1::RunId,
    newest: Option<&v1::Run>,
    success: Option<&v1::Run>,
) -> String {
    let url_of = |number: u64| format!("{}runs/{}:{number}", request.up, run.task);
    let mut links = Vec::new();

    if run.number > 1 {
        let previous = run.number - 1;
        links.push(link(&url_of(previous), &format!("‹ Run {previous}")));
    }

    let newest_id = newest.and_then(|newest| newest.id);
    if newest_id.is_some_and(|newest| run.number < newest.number) {
        let next = run.number + 1;
        links.push(link(&url_of(next), &format!("Run {next} ›")));
    }

    if let Some(success_id) = success.and_then(|success| success.id) {
        let number = success_id.number;
        links.push(link(&url_of(number), &format!("Last success: run {number}")));
    }

    links.join(" ")
}

/// Returns a note on the displayed output: the number of search matches, or the reason why only the
/// end of the output is shown.
fn describe_excerpt(output: &OutputExcerpt, is_fetched: bool) -> String {
    if matches!(output.window, Window::Search(..)) {
        let matches = format_count(output.lines.len() as u64, "matching line");
        return if output.is_tail {
            format!("{matches} in the end of the output. The rest is out of reach.")
        } else if output.has_more {
            format!("{matches} so far.")
        } else {
            format!("{matches}.")
        };
    }

    let note = if output.all_attempts {
        "This is what remains of the output of all attempts."
    } else if !output.is_tail || output.lines.is_empty() {
        ""
    } else if is_fetched {
        "This is the end of the output. Its worker is not connected, or has deleted the rest."
    } else {
        "This is the end of the output. Its worker did not answer in time; reload to ask again."
    };
    note.to_owned()
}

/// Returns links to the output of other attempts, and to other parts of this attempt's output.
fn output_links(run: &v1::Run, attempt: u32, output: &OutputExcerpt) -> String {
    let mut links = Vec::new();
    if run.attempts_count > 1 {
        links.push(attempt_links(run.attempts_count, attempt));
    }

    let query = Fields::default().with("attempt", &attempt.to_string());
    let next_part = query.with("from", &output.end_offset.to_string());
    let mut add_link = |query: &Fields, text: &str| links.push(link(&query.to_url(""), text));

    if let Window::Search(_, text) = &output.window {
        if output.has_more {
            add_link(&next_part.with("find", text), "Continue the search");
        }
        add_link(&query, "All lines");
    } else if !output.is_tail {
        let first_offset = output.lines.front().map_or(output.end_offset, |line| line.offset);
        if first_offset > 0 {
            add_link(&query.with("from", "0"), "Start");
            add_link(&query.with("before", &first_offset.to_string()), "Earlier");
        }
        if output.has_more {
            add_link(&next_part, "Later");
        }
        if output.window != Window::End {
            add_link(&query, "End");
        }
    }

    links.join(" ")
}

/// Lists the newest attempts as links to their output. The displayed attempt is bold instead.
fn attempt_links(newest: u32, displayed: u32) -> String {
    let oldest = newest.saturating_sub(ATTEMPTS_MAX) + 1;

    let mut links = Vec::new();
    for number in oldest..=newest {
        if number == displayed {
            links.push(format!("<b>{number}</b>"));
        } else {
            links.push(link(&format!("?attempt={number}"), &number.to_string()));
        }
    }

    format!("Attempt {}", links.join(" "))
}

/// Builds the "Details" section: the run's own fields, its resource usage, its attempts and its
/// parameters.
fn build_detail_rows(request: &PageRequest, run: &v1::Run) -> Vec<DetailRow> {
    let mut rows = build_field_rows(request, run);

    if let Some(usage) = run.usage {
        rows.push(("Processor time".to_owned(), Html(format_duration(usage.cpu_ms))));
        rows.push(("Peak memory".to_owned(), Html(format_memory(usage.memory_peak_bytes))));
    }

    // The run may list only its newest attempts.
    let unlisted_attempts = (run.attempts_count as usize).saturating_sub(run.attempts.len());
    for (number, attempt) in (unlisted_attempts + 1..).zip(&run.attempts) {
        let assigned_at = request.clock.short_html(attempt.assigned_at_unix_ms);
        let worker = escape(&attempt.worker);
        let end = match attempt.ended() {
            v1::AttemptEnd::Unspecified => "under way".to_owned(),
            end => State(end).to_string().replace('_', " "),
        };
        rows.push((format!("Attempt {number}"), Html(format!("{assigned_at}, {worker}, {end}"))));
    }

    for param in &run.params {
        rows.push((param.key.clone(), Html(escape(&param.value))));
    }

    rows
}

/// Returns a row for each field of the run that has a value.
fn build_field_rows(request: &PageRequest, run: &v1::Run) -> Vec<DetailRow> {
    let clock = &request.clock;
    let time = |at: Option<i64>| at.map(|at| clock.exact_html(at).0).unwrap_or_default();
    let origin = match run.origin() {
        v1::RunOrigin::Manual => "a request",
        v1::RunOrigin::Call => "a call",
        v1::RunOrigin::CatchUp => "a catch-up",
        v1::RunOrigin::Backfill => "a backfill",
        v1::RunOrigin::Unspecified | v1::RunOrigin::Schedule | v1::RunOrigin::After => "",
    };
    let needs: Vec<String> = run.needs.iter().map(|needed| run_link(request, *needed)).collect();
    let call = run.call.clone().unwrap_or_default();

    let fields = [
        ("Due", clock.exact_html(run.scheduled_at_unix_ms).0),
        ("Started", time(run.started_at_unix_ms)),
        ("Ended", time(run.ended_at_unix_ms)),
        ("Waits until", time(run.delayed_until_unix_ms)),
        ("Late", format_lateness(run)),
        ("Needs", needs.join(" ")),
        ("Exit code", run.exit_code.map(|code| code.to_string()).unwrap_or_default()),
        ("Progress", format_progress(run)),
        ("Queue", escape(run.queue.as_deref().unwrap_or_default())),
        ("External id", escape(call.external_id())),
        ("Key", escape(call.key())),
        ("Group key", escape(call.group_key())),
        ("Expires", time(call.expires_unix_ms)),
        ("Caused by", origin.to_owned()),
        ("Follows", run.follows.map(format_run_id).unwrap_or_default()),
        ("Usually", run.usual_ms.map(format_duration).unwrap_or_default()),
        ("Definition", format!("generation {}", run.generation)),
    ];

    fields
        .into_iter()
        .filter(|(_, html)| !html.is_empty())
        .map(|(name, html)| (name.to_owned(), Html(html)))
        .collect()
}

/// Returns the differences between `run` and `success`, the task's last successful run.
fn diff_with_last_success(
    request: &PageRequest,
    run: &v1::Run,
    success: &v1::Run,
) -> Vec<DetailRow> {
    let duration =
        |run: &v1::Run| run_duration_ms(request, run).map(format_duration).unwrap_or_default();
    let comparisons = [
        ("Definition", success.generation.to_string(), run.generation.to_string()),
        ("Worker", success.worker.clone(), run.worker.clone()),
        ("Ran for", duration(success), duration(run)),
        ("Parameters", format_params(success), format_params(run)),
    ];

    let to_html = |text: &str| if text.is_empty() { "none".to_owned() } else { escape(text) };
    let mut rows = Vec::new();
    for (name, before, after) in comparisons {
        if before != after {
            let change = format!("{} → {}", to_html(&before), to_html(&after));
            rows.push((name.to_owned(), Html(change)));
        }
    }
    rows
}

fn format_params(run: &v1::Run) -> String {
    let params: Vec<String> =
        run.params.iter().map(|param| format!("{}={}", param.key, param.value)).collect();
    params.join(" ")
}

/// Returns the progress of a run, as HTML.
fn format_progress(run: &v1::Run) -> String {
    let Some(progress) = &run.progress else {
        return String::new();
    };

    let message = escape(&progress.message);
    match progress.percent {
        Some(percent) => {
            format!(
                "<progress max=\"100\" value=\"{percent}\" aria-label=\"Progress\"></progress> \
                 {percent} % {message}"
            )
        }
        None => message,
    }
}
