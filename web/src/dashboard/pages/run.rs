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
    no_output: &'static str,
    facts: Vec<DetailRow>,
    args: String,
    steps: Html,
    result: String,
    /// One row for each child run, labelled with the child's worker.
    children: Vec<DetailRow>,
    success: Html,
    differences: Vec<DetailRow>,
}

/// A name with its value.
type DetailRow = (String, Html);

pub(crate) async fn show(request: &PageRequest, run: &str) -> Result<PageContent, HttpError> {
    let id = parse_run_id(run)?;
    let (reply, newest, success, lines) = tokio::try_join!(
        fetch_run(request, id),
        request.fetch_newest_runs(Some(id.task), &[], 1),
        request.fetch_newest_runs(Some(id.task), &[RunState::Finished], 1),
        request.explain(Subject::Run(id)),
    )?;
    let run = reply.run.unwrap_or_default();
    let state = run.state();
    let is_over = matches!(state, RunState::Finished | RunState::Failed | RunState::Terminated);
    let query = &request.query;
    let attempt = query
        .get("attempt")
        .parse()
        .ok()
        .filter(|attempt| *attempt > 0)
        .unwrap_or(run.attempts_count);
    let is_newest = attempt == run.attempts_count;
    // Output is fetched through the leader, so it needs a quorum.
    let read = if run.attempts_count > 0 && request.is_confirmed {
        fetch_output_excerpt(request, id, attempt, Window::from_query(query)).await
    } else {
        None
    };
    let has_worker = read.is_some();
    // Fall back to the output tail in the run's record. Do so only for the newest attempt, because
    // the stored tail comes from that attempt.
    let output = read
        .or_else(|| is_newest.then(|| OutputExcerpt::from_record(reply.output_tail)))
        .unwrap_or_default();
    let success = success.into_iter().find(|success| success.id != run.id && run.parent.is_none());
    let differences = success
        .as_ref()
        .map(|success| diff_with_last_success(request, &run, success))
        .unwrap_or_default();

    let file = format!("{}runs/{}/output?attempt={attempt}", request.up, format_run_id(id));
    let is_followed = !is_over && has_worker && is_newest && output.window == Window::End;
    let page = Page {
        up: request.up.clone(),
        run: RunRow::new(request, &run),
        reason: run.reason.clone(),
        summary: summary(request, &run),
        // For an ended run, the `reason` field above is enough of an explanation.
        lines: if is_over { Vec::new() } else { lines },
        may_run_again: !run.params.is_empty() && request.is_allowed(ApiMethod::Trigger),
        buttons: buttons(request, &run),
        // Parent and child runs get no links to the previous or next run, because the adjacent run
        // numbers belong to child runs.
        neighbours: Html(match run.parent.or(run.subtask_of) {
            Some(parent) => format!("parent: {}", run_link(request, parent)),
            None if run.children.is_some() => String::new(),
            None => neighbour_links(request, id, newest.first(), success.as_ref()),
        }),
        attempt,
        find: query.get("find").to_owned(),
        output_note: describe_excerpt(&output, has_worker),
        output_links: Html(output_links(&run, attempt, &output)),
        has_output: !output.lines.is_empty() || is_followed,
        is_end: matches!(output.window, Window::End | Window::Before(_)),
        follow: if is_followed {
            format!("{file}&lines=1&from={}", output.end_offset)
        } else {
            String::new()
        },
        file,
        output: output.to_html(attempt, &request.clock),
        no_output: match output.window {
            _ if run.attempts_count == 0 => "It has not started yet.",
            _ if !has_worker => "The worker that has the output does not answer.",
            Window::End => "There is no output.",
            Window::Search(..) => "",
            _ => "The worker has dropped this part of the output.",
        },
        steps: render_steps(request, &run).await?,
        facts: build_detail_rows(request, &run),
        children: fetch_child_rows(request, &run).await?,
        args: match &run.call {
            // Viewers get no arguments, and a finished call keeps only the beginning of large ones.
            Some(call) if reply.args.is_empty() && call.args_bytes > 0 => {
                format!("{}…", call.args_preview)
            }
            _ => String::from_utf8_lossy(&reply.args).into_owned(),
        },
        result: String::from_utf8_lossy(&reply.result).into_owned(),
        success: Html(
            success
                .and_then(|success| success.id)
                .map(|id| run_link(request, id))
                .unwrap_or_default(),
        ),
        differences,
    };
    PageContent::new(&page.run.id, &page)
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
    let mut call = v1::ListRunsRequest {
        parent: run.id,
        limit: sched_proto::limits::PAGE_ITEMS_MAX,
        ..v1::ListRunsRequest::default()
    };
    let mut rows = Vec::new();
    if run.children.is_none() {
        return Ok(rows);
    }
    loop {
        let page = request.read_local(call.clone()).await?;
        rows.extend(page.runs.iter().map(|child| {
            let link = run_link(request, child.id.unwrap_or_default());
            let state = child.state();
            let state = state_badge(&run_state_label(state), run_state_class(state));
            (child.worker.clone(), Html(format!("{link} {state} {}", escape(&child.reason))))
        }));
        if page.cursor.is_empty() {
            return Ok(rows);
        }
        call.cursor = page.cursor;
    }
}

/// Reads a run from this node's tables. If the run is in progress, also asks the leader and prefers
/// its reply, because only the leader knows the run's progress.
async fn fetch_run(request: &PageRequest, run: v1::RunId) -> Result<v1::GetRunReply, HttpError> {
    let call = v1::GetRunRequest { run: Some(run) };
    let reply = request.read_local(call).await?;
    if reply.run.as_ref().is_some_and(|run| run.state() == RunState::Running)
        && let Ok(newer) = request.send(call).await
    {
        return Ok(newer);
    }
    Ok(reply)
}

fn summary(request: &PageRequest, run: &v1::Run) -> String {
    let mut parts = vec![format!("Due {}", request.clock.format_short(run.scheduled_at_unix_ms))];
    if run.attempts_count > 0 {
        parts.push(format_count(run.attempts_count.into(), "attempt"));
    }
    parts.extend(run_duration_ms(request, run).map(format_duration));
    if !run.worker.is_empty() {
        parts.push(format!("on {}", run.worker));
    }
    format!("{}.", parts.join(", "))
}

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
    let of = |number: u64| format!("{}runs/{}:{number}", request.up, run.task);
    let mut links = Vec::new();
    if run.number > 1 {
        links.push(link(&of(run.number - 1), &format!("‹ Run {}", run.number - 1)));
    }
    if newest.and_then(|newest| newest.id).is_some_and(|newest| run.number < newest.number) {
        links.push(link(&of(run.number + 1), &format!("Run {} ›", run.number + 1)));
    }
    if let Some(success) = success.and_then(|success| success.id) {
        links.push(link(&of(success.number), &format!("Last success: run {}", success.number)));
    }
    links.join(" ")
}

/// Returns a note on the displayed output: the number of search matches, or the reason why only the
/// end of the output is shown.
fn describe_excerpt(output: &OutputExcerpt, has_worker: bool) -> String {
    let found = format_count(output.lines.len() as u64, "matching line");
    match output.window {
        Window::Search(..) if output.is_tail => {
            format!("{found} in the end of the output. The rest is out of reach.")
        }
        Window::Search(..) if output.has_more => format!("{found} so far."),
        Window::Search(..) => format!("{found}."),
        _ if output.all_attempts => {
            "This is what remains of the output of all attempts.".to_owned()
        }
        _ if !output.is_tail || output.lines.is_empty() => String::new(),
        _ if has_worker => "This is the end of the output. Its worker is not connected, or has \
                            deleted the rest."
            .to_owned(),
        _ => "This is the end of the output. Its worker did not answer in time; reload to ask \
              again."
            .to_owned(),
    }
}

fn output_links(run: &v1::Run, attempt: u32, output: &OutputExcerpt) -> String {
    let newest = run.attempts_count;
    let mut parts = Vec::new();
    if newest > 1 {
        let attempts = (newest.saturating_sub(ATTEMPTS_MAX) + 1..=newest).map(|number| {
            if number == attempt {
                format!("<b>{number}</b>")
            } else {
                link(&format!("?attempt={number}"), &number.to_string())
            }
        });
        parts.push(format!("Attempt {}", attempts.collect::<Vec<_>>().join(" ")));
    }
    let query = Fields::default().with("attempt", &attempt.to_string());
    let onward = query.with("from", &output.end_offset.to_string());
    let mut add = |query: &Fields, text: &str| parts.push(link(&query.to_url(""), text));
    if let Window::Search(_, text) = &output.window {
        if output.has_more {
            add(&onward.with("find", text), "Continue the search");
        }
        add(&query, "All lines");
    } else if !output.is_tail {
        let first = output.lines.front().map_or(output.end_offset, |line| line.offset);
        if first > 0 {
            add(&query.with("from", "0"), "Start");
            add(&query.with("before", &first.to_string()), "Earlier");
        }
        if output.has_more {
            add(&onward, "Later");
        }
        if output.window != Window::End {
            add(&query, "End");
        }
    }
    parts.join(" ")
}

fn build_detail_rows(request: &PageRequest, run: &v1::Run) -> Vec<DetailRow> {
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
    let texts = [
        ("Due", clock.exact_html(run.scheduled_at_unix_ms).0),
        ("Started", time(run.started_at_unix_ms)),
        ("Ended", time(run.ended_at_unix_ms)),
        ("Waits until", time(run.delayed_until_unix_ms)),
        ("Late", format_lateness(run)),
        ("Needs", needs.join(" ")),
        ("Exit code", run.exit_code.map(|code| code.to_string()).unwrap_or_default()),
        ("Progress", format_progress(run)),
        ("Queue", escape(run.queue.as_deref().unwrap_or_default())),
        ("Key", escape(call.key())),
        ("Group key", escape(call.group_key())),
        ("Expires", time(call.expires_unix_ms)),
        ("Caused by", origin.to_owned()),
        ("Follows", run.follows.map(format_run_id).unwrap_or_default()),
        ("Usually", run.usual_ms.map(format_duration).unwrap_or_default()),
        ("Definition", format!("generation {}", run.generation)),
    ];
    let texts = texts.into_iter().filter(|(_, text)| !text.is_empty());
    let mut facts: Vec<_> = texts.map(|(name, text)| (name.to_owned(), text)).collect();
    if let Some(usage) = run.usage {
        facts.push(("Processor time".to_owned(), format_duration(usage.cpu_ms)));
        facts.push(("Peak memory".to_owned(), format_memory(usage.memory_peak_bytes)));
    }
    let first = (run.attempts_count as usize).saturating_sub(run.attempts.len());
    for (number, attempt) in (first + 1..).zip(&run.attempts) {
        let end = match attempt.ended() {
            v1::AttemptEnd::Unspecified => "under way".to_owned(),
            end => State(end).to_string().replace('_', " "),
        };
        let value = format!(
            "{}, {}, {end}",
            clock.short_html(attempt.assigned_at_unix_ms),
            escape(&attempt.worker)
        );
        facts.push((format!("Attempt {number}"), value));
    }
    facts.extend(run.params.iter().map(|param| (param.key.clone(), escape(&param.value))));
    facts.into_iter().map(|(name, value)| (name, Html(value))).collect()
}

/// Returns the differences between `run` and `success`, the task's last successful run.
fn diff_with_last_success(
    request: &PageRequest,
    run: &v1::Run,
    success: &v1::Run,
) -> Vec<DetailRow> {
    let ran =
        |run: &v1::Run| run_duration_ms(request, run).map(format_duration).unwrap_or_default();
    let params = |run: &v1::Run| {
        let params = run.params.iter().map(|param| format!("{}={}", param.key, param.value));
        params.collect::<Vec<_>>().join(" ")
    };
    let pairs = [
        ("Definition", success.generation.to_string(), run.generation.to_string()),
        ("Worker", success.worker.clone(), run.worker.clone()),
        ("Ran for", ran(success), ran(run)),
        ("Parameters", params(success), params(run)),
    ];
    let different = pairs.into_iter().filter(|(_, then, now)| then != now);
    let shown = |text: &str| {
        if text.is_empty() { "none".to_owned() } else { escape(text) }
    };
    different
        .map(|(name, then, now)| {
            (name.to_owned(), Html(format!("{} → {}", shown(&then), shown(&now))))
        })
        .collect()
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
