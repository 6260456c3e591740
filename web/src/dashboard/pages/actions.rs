//! Handles the action buttons of the dashboard. Their forms are posted here, and the browser is
//! then redirected back to the page it came from.
//!
//! The button names the action, for example `retry 42:317`, `pause` for the selected rows, or
//! `all pause` for everything that the page's filter finds. Each item is changed under its own
//! request key, by which the cluster recognizes repeats. So no change is applied twice if a form is
//! posted again, for example after an unknown outcome. An action that cannot be undone needs a
//! confirmation, which shows the number of items.

use ActionTargetKind::{Queue, Run, Scheduler, Task, Worker};
use askama::Template;
use axum::body::Body;
use axum::response::Response;
use futures::{StreamExt, stream};
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::show::{answer_to_json, format_run_id};
use sched_proto::v1::{self, CallChange, Resolution, RunChange};
use tokio::time::Instant;

use crate::dashboard::components::calls::{RETRY_TIMEOUT, retry_until};
use crate::dashboard::components::fields::Fields;
use crate::dashboard::components::format::{format_count, format_number};
use crate::dashboard::components::items::{task_name, task_ref_by_id};
use crate::dashboard::components::output::parse_run_id;
use crate::dashboard::components::renders::PageContent;
use crate::dashboard::components::request::{PageRequest, ZONE_COOKIE, read_form};
use crate::dashboard::components::search::{
    build_runs_request, build_tasks_request, group_hash, parse_instant,
};
use crate::dashboard::components::session::{CsrfToken, redirect, with_cookie};
use crate::error::HttpError;

/// Maximum number of concurrent changes. Concurrent changes share log entries.
const CONCURRENT_CHANGES_MAX: usize = 64;
/// Maximum number of items that one form submission changes. It equals the maximum page size of a
/// list.
const ITEMS_MAX: usize = PAGE_ITEMS_MAX as usize;
/// If an action affects more items than this, the user must confirm it by typing the number of
/// items.
const TYPED_CONFIRMATION_THRESHOLD: usize = 10;
/// Maximum number of skipped items that the result page lists.
const SKIPPED_ITEMS_LISTED_MAX: usize = 50;

/// An action of the dashboard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ActionKind {
    Run,
    Pause,
    Resume,
    Dequeue,
    Backfill,
    Runs(RunChange, Resolution),
    Calls(CallChange),
    Answer,
    /// Overrides the rate of a job. A form without a rate ends the override.
    Rate,
    Drain,
    Undrain,
    Start,
    Shutdown,
    Dismiss,
    RetryQueue,
    DismissQueue,
}

/// The kind of object that an action changes.
#[derive(Clone, Copy, strum::AsRefStr)]
#[strum(serialize_all = "lowercase")]
enum ActionTargetKind {
    Task,
    Run,
    Worker,
    Scheduler,
    Problem,
    Queue,
}

/// Describes a dashboard action: the name by which forms refer to it, and the messages that the
/// user sees.
struct ActionSpec {
    kind: ActionKind,
    name: &'static str,
    target: ActionTargetKind,
    /// End of the result message, as in "3 tasks paused".
    done: &'static str,
    /// Question and consequence that the user must confirm, if the action cannot be undone.
    confirmation: Option<(&'static str, &'static str)>,
}

const fn spec(
    kind: ActionKind,
    name: &'static str,
    target: ActionTargetKind,
    done: &'static str,
) -> ActionSpec {
    ActionSpec { kind, name, target, done, confirmation: None }
}

impl ActionSpec {
    const fn confirm(self, question: &'static str, consequence: &'static str) -> Self {
        Self { confirmation: Some((question, consequence)), ..self }
    }
}

const ACTION_SPECS: [ActionSpec; 23] = [
    spec(ActionKind::Run, "run", Task, "started"),
    spec(ActionKind::Pause, "pause", Task, "paused"),
    spec(ActionKind::Resume, "resume", Task, "resumed"),
    spec(ActionKind::Dequeue, "dequeue", Task, "dequeued").confirm(
        "Dequeue",
        "There are no further starts, and no way to resume. Runs in progress continue.",
    ),
    spec(ActionKind::Backfill, "backfill", Task, "started for the missed times"),
    spec(ActionKind::Runs(RunChange::Retry, Resolution::Unspecified), "retry", Run, "retried"),
    spec(ActionKind::Runs(RunChange::Cancel, Resolution::Unspecified), "cancel", Run, "cancelled")
        .confirm("Cancel", "All processes are ended. Later starts stay as planned."),
    spec(
        ActionKind::Runs(RunChange::Resolve, Resolution::Failed),
        "failed",
        Run,
        "marked as failed",
    ),
    spec(
        ActionKind::Runs(RunChange::Resolve, Resolution::Finished),
        "finished",
        Run,
        "marked as finished",
    ),
    spec(ActionKind::Runs(RunChange::Resolve, Resolution::Retry), "again", Run, "started again")
        .confirm(
            "Restart",
            "The lost attempt may have finished or may still run, so the work may be done twice.",
        ),
    spec(ActionKind::Answer, "answer", Run, "answered"),
    spec(ActionKind::Runs(RunChange::Retry, Resolution::Unspecified), "retry-from", Run, "retried")
        .confirm(
            "Retry",
            "This step and all later steps run again. Their values and answers are deleted.",
        ),
    spec(ActionKind::Calls(CallChange::Retry), "retry-calls", Task, "retried"),
    spec(ActionKind::Calls(CallChange::Dismiss), "dismiss-calls", Task, "dismissed").confirm(
        "Dismiss failed calls of",
        "They no longer count as failures, and can be retried only one by one.",
    ),
    spec(ActionKind::Calls(CallChange::Cancel), "cancel-calls", Task, "cancelled").confirm(
        "Cancel all calls of",
        "Calls that wait, are due later or run are ended. New calls still run.",
    ),
    spec(ActionKind::Rate, "rate", Task, "rate saved"),
    spec(ActionKind::Dismiss, "dismiss", ActionTargetKind::Problem, "dismissed"),
    spec(ActionKind::RetryQueue, "retry-queue", Queue, "retried"),
    spec(ActionKind::DismissQueue, "dismiss-queue", Queue, "dismissed").confirm(
        "Dismiss the failed tasks of",
        "They no longer count as failures. Their runs stay on the page Runs.",
    ),
    spec(ActionKind::Drain, "drain", Worker, "drained"),
    spec(ActionKind::Undrain, "undrain", Worker, "given runs again"),
    spec(ActionKind::Start, "start", Scheduler, "started"),
    spec(ActionKind::Shutdown, "shutdown", Scheduler, "shut down").confirm(
        "Shut down",
        "No task starts until the scheduler is started again. Runs in progress continue.",
    ),
];

/// An action that a posted form requests, with the items to change.
struct Action {
    spec: ActionSpec,
    /// Ids or names of the objects to change, such as tasks, runs or workers.
    items: Vec<String>,
    /// List cursor for the next batch of items. Empty if there are no more items.
    cursor: String,
    fields: Fields,
    key: CsrfToken,
    /// Calls that fail after this instant are not tried again.
    until: Instant,
}

/// Carries out the action of a form.
pub(crate) async fn submit(
    request: &PageRequest,
    form: &Fields,
    key: CsrfToken,
) -> Result<Response, HttpError> {
    let back = return_path(form);
    let Some(action) = Action::from_form(request, form, key).await? else {
        return Ok(request.redirect(&back, false, "Unknown action."));
    };
    if action.items.is_empty() {
        let error = if form.get("do").starts_with("all ") {
            "Nothing matches any more."
        } else {
            "Select something first."
        };
        return Ok(request.redirect(&back, false, error));
    }
    if let Some(question) = action.confirmation_question() {
        return show_confirmation(request, &action, question, &back).await;
    }
    let outcome = match action.spec.kind {
        ActionKind::Runs(change, resolution) => {
            match action.change_runs(request, change, resolution).await {
                Ok(outcome) => outcome,
                Err(error) => return Ok(request.redirect(&back, false, &error.failure.message)),
            }
        }
        _ => action.execute(request).await,
    };
    let heading =
        format!("{} {}", format_count(outcome.done, action.spec.target.as_ref()), action.spec.done);
    if outcome.skipped.is_empty() && action.cursor.is_empty() {
        let anchor = match action.items.as_slice() {
            // Scroll back to the row whose button was pressed.
            [item] if matches!(action.spec.target, Task | Run) => {
                format!("{back}#{item}")
            }
            _ => back,
        };
        let message = if outcome.done == 1 { outcome.last } else { format!("{heading}.") };
        return Ok(request.redirect(&anchor, true, &message));
    }
    if let ([(item, error)], 0) = (outcome.skipped.as_slice(), outcome.done) {
        return Ok(request.redirect(&back, false, &format!("{item}: {error}")));
    }
    let page = ResultPage {
        heading,
        skipped_count: format_number(outcome.skipped.len() as u64),
        skipped: outcome.skipped.into_iter().take(SKIPPED_ITEMS_LISTED_MAX).collect(),
        has_more: !action.cursor.is_empty(),
        fields: action.resubmit_fields(&action.cursor),
        back: &back,
    };
    Ok(request.respond_with(&PageContent::new(&page.heading, &page)?, &action.key, &back))
}

/// Returns the page to go back to after a form is submitted. If the form names an unknown page,
/// this returns the dashboard's "Now" page instead. That prevents redirects to other sites.
fn return_path(form: &Fields) -> String {
    let back = form.get("back");
    let page = back.split(['/', '?', '#']).next().unwrap_or_default();
    let is_page = ["now", "tasks", "runs", "jobs", "timeline", "workers", "channels", "cluster"]
        .contains(&page);
    if is_page { back.to_owned() } else { "now".to_owned() }
}

impl Action {
    /// Reads the action from a form, and finds the items to change. Returns `None` if the action is
    /// unknown.
    async fn from_form(
        request: &PageRequest,
        form: &Fields,
        key: CsrfToken,
    ) -> Result<Option<Self>, HttpError> {
        let mut words = form.get("do").split_whitespace().peekable();
        let is_all = words.next_if_eq(&"all").is_some();
        let word = words.next().unwrap_or_default();
        let Some(spec) = ACTION_SPECS.into_iter().find(|spec| spec.name == word) else {
            return Ok(None);
        };
        let mut fields = form.clone();
        // A backfill button can also carry the time range, as in `backfill 42 FROM TO`.
        let named: Vec<&str> = words.collect();
        if let (ActionKind::Backfill, [_, from, to]) = (spec.kind, named.as_slice()) {
            fields = fields.with("from", from).with("to", to);
        }
        let until = Instant::now() + RETRY_TIMEOUT;
        let (items, cursor) = match (is_all, spec.target) {
            (_, Scheduler) => (vec!["the scheduler".to_owned()], String::new()),
            (true, Task) => retry_until(until, || find_matching_tasks(request, form)).await?,
            (true, _) => retry_until(until, || find_matching_runs(request, form)).await?,
            // Join the words again, because a worker's name can contain spaces.
            (false, Worker) => (vec![named.join(" ")], String::new()),
            (false, _) => match named.first() {
                Some(item) => (vec![(*item).to_owned()], String::new()),
                None => (
                    form.get_all("item").take(ITEMS_MAX).map(str::to_owned).collect(),
                    String::new(),
                ),
            },
        };
        Ok(Some(Self { spec, items, cursor, fields, key, until }))
    }

    /// Returns the question that asks the user to confirm the action. Returns `None` if the action
    /// needs no confirmation, or if the user has already confirmed it for the same number of items.
    fn confirmation_question(&self) -> Option<(&'static str, &'static str)> {
        let sure = self.fields.get("sure");
        // An action on many items runs in batches, and the form of each later batch has a cursor.
        // The user confirms only the first batch.
        let is_sure =
            sure == self.items.len().to_string() || (!sure.is_empty() && self.fields.has("cursor"));
        self.spec.confirmation.filter(|_| !is_sure)
    }

    /// Returns the step and the answer that the button names, as in `answer 42:3 approval=true`.
    fn step(&self) -> (String, String) {
        split_pair(self.fields.get("do").split_whitespace().nth(2).unwrap_or_default())
    }

    /// Changes all runs in one call.
    async fn change_runs(
        &self,
        request: &PageRequest,
        change: RunChange,
        resolution: Resolution,
    ) -> Result<Outcome, HttpError> {
        let ActionSpec { name, done, .. } = self.spec;
        let call = v1::ChangeRunsRequest {
            request: self.key.step_request_key(&format!("{name} {}", self.step().0)),
            change: change.into(),
            resolution: resolution.into(),
            runs: self.items.iter().map(|item| parse_run_id(item)).collect::<Result<_, _>>()?,
            filter: None,
            from: (name == "retry-from").then(|| self.step().0),
        };
        let reply = retry_until(self.until, || request.send(call.clone())).await?;
        let skipped = |v1::RejectedRun { run, failure }| {
            (format_run_id(run.unwrap_or_default()), failure.unwrap_or_default().message)
        };
        Ok(Outcome {
            done: reply.changed.len() as u64,
            last: reply
                .changed
                .last()
                .map(|run| format!("{}: {done}.", format_run_id(*run)))
                .unwrap_or_default(),
            skipped: reply.rejected.into_iter().map(skipped).collect(),
        })
    }

    /// Makes a call for each item.
    async fn execute(&self, request: &PageRequest) -> Outcome {
        let one = |item: String| async move {
            // Retrying is safe, because each try has the same request key.
            let outcome = retry_until(self.until, || self.execute_item(request, &item)).await;
            (item, outcome)
        };
        let mut outcomes =
            stream::iter(self.items.clone()).map(one).buffer_unordered(CONCURRENT_CHANGES_MAX);
        let mut outcome = Outcome::default();
        while let Some((item, done)) = outcomes.next().await {
            match done {
                Ok(text) => {
                    outcome.done += 1;
                    outcome.last = text;
                }
                Err(error) => outcome.skipped.push((item, error.failure.message)),
            }
        }
        outcome.skipped.sort();
        outcome
    }

    /// Carries out the action for one item. Returns the result message for the user.
    async fn execute_item(&self, request: &PageRequest, item: &str) -> Result<String, HttpError> {
        let ActionSpec { kind, name, done, .. } = self.spec;
        // Other input from the same page must not count as a repeat. The field `do` holds the cause
        // or step.
        let input = ["do", "value", "rate", "from", "to", "until", "note"]
            .map(|field| self.fields.get(field));
        let key = self.key.step_request_key(&format!("{name} {item} {input:?}"));
        let task = task_ref_by_id(item.parse().unwrap_or(0));
        let fields = &self.fields;
        let at = |field: &str| parse_instant(field, fields.get(field), &request.clock);
        let reply = match kind {
            ActionKind::Run => {
                let run = request
                    .send(v1::TriggerRequest { request: key, task, params: Vec::new() })
                    .await?
                    .run;
                return Ok(match run {
                    Some(run) => format!("Run {} was created.", format_run_id(run)),
                    None => "It runs when the scheduler is started.".to_owned(),
                });
            }
            ActionKind::Pause => {
                let call = v1::PauseRequest {
                    request: key,
                    task,
                    until_unix_ms: at("until")?,
                    note: fields.get("note").to_owned(),
                };
                request.send(call).await?.name
            }
            ActionKind::Resume => {
                request.send(v1::ResumeRequest { request: key, task }).await?.name
            }
            ActionKind::Dequeue => {
                let reply =
                    request.send(v1::DequeueRequest { request: key, task, kill: false }).await?;
                if !reply.dependents.is_empty() {
                    let name = reply.name.as_deref().unwrap_or(item);
                    let others = reply.dependents.join(", ");
                    return Ok(format!("{name}: {done}. These tasks depended on it: {others}."));
                }
                reply.name
            }
            ActionKind::Backfill => {
                let (Some(from_unix_ms), Some(to_unix_ms)) = (at("from")?, at("to")?) else {
                    return Err(HttpError::malformed(
                        "from",
                        "Choose the first and the last start to run.",
                    ));
                };
                let call = v1::BackfillRequest {
                    request: key,
                    task,
                    from_unix_ms,
                    to_unix_ms,
                    ..v1::BackfillRequest::default()
                };
                let reply = request.send(call).await?;
                let created = format_count(reply.runs.len() as u64, "run");
                return Ok(match reply.left_out {
                    0 => format!("{created} created."),
                    count => format!(
                        "{created} created. Left out, because finished or under way: {count}."
                    ),
                });
            }
            ActionKind::Runs(..) => {
                return Err(HttpError::malformed("do", "Runs are changed together."));
            }
            ActionKind::Calls(change) => {
                // The button can name a cause, as in `retry-calls 42 CAUSE`.
                let cause = fields.get("do").split_whitespace().nth(2).map(str::to_owned);
                let filter = Some(v1::CallFilter { cause, ..Default::default() });
                let call =
                    v1::ChangeCallsRequest { request: key, task, change: change.into(), filter };
                let sweep = request.send(call).await?;
                let rest = match sweep.skipped {
                    _ if !sweep.done => {
                        return Ok(format!("The calls are {done} in the background."));
                    }
                    0 => "",
                    _ => ". The others are lost, or their key was reused: resolve or retry each",
                };
                return Ok(format!("{} {done}{rest}.", format_count(sweep.changed, "call")));
            }
            ActionKind::Answer => {
                let (name, value) = self.step();
                let value_json = match (value.as_str(), fields.get("value")) {
                    ("", "") => return Err(HttpError::malformed("value", "Type an answer first.")),
                    ("", text) | (text, _) => answer_to_json(text),
                };
                let run = Some(parse_run_id(item)?);
                request
                    .send(v1::AnswerRequest {
                        request: key,
                        run,
                        name,
                        value_json,
                        task: None,
                        key: None,
                    })
                    .await?;
                None
            }
            ActionKind::Rate => {
                let patch = serde_json::json!({ "policy": { "rate": fields.optional("rate") } });
                let definition = Some(v1::apply_request::Definition::Patch(patch.to_string()));
                let call =
                    v1::ApplyRequest { request: key, task, definition, ..Default::default() };
                request.send(call).await?.task.and_then(|task| task.spec?.name)
            }
            ActionKind::Dismiss => {
                let (namespace, id) = split_pair(item);
                request.send(v1::DismissProblemRequest { request: key, namespace, id }).await?;
                return Ok("The problem is dismissed.".to_owned());
            }
            ActionKind::RetryQueue | ActionKind::DismissQueue => {
                let (namespace, queue) = split_pair(item);
                let retry = kind == ActionKind::RetryQueue;
                let jobs = request
                    .send(v1::SettleQueueRequest { request: key, namespace, queue, retry })
                    .await?
                    .jobs;
                return Ok(format!("{} {done}.", format_count(jobs, "task")));
            }
            ActionKind::Drain => {
                request
                    .send(v1::DrainWorkerRequest {
                        request: key,
                        worker: item.to_owned(),
                        note: fields.get("note").to_owned(),
                    })
                    .await?;
                None
            }
            ActionKind::Undrain => {
                request
                    .send(v1::UndrainWorkerRequest { request: key, worker: item.to_owned() })
                    .await?;
                None
            }
            ActionKind::Start => {
                request.send(v1::StartRequest { request: key }).await?;
                None
            }
            ActionKind::Shutdown => {
                let message = format!("by {} in the dashboard", request.access.name);
                request.send(v1::ShutdownRequest { request: key, message }).await?;
                None
            }
        };
        let name = reply.unwrap_or_else(|| item.to_owned());
        Ok(format!("{name}: {done}."))
    }

    /// Returns the form fields that are needed to post this action again, either to confirm it or
    /// to continue at `cursor`.
    fn resubmit_fields<'a>(&'a self, cursor: &'a str) -> Vec<(&'a str, &'a str)> {
        let own = ["key", "proof", "back", "sure", "cursor"];
        let mut fields: Vec<_> =
            self.fields.iter().filter(|(name, _)| !own.contains(name)).collect();
        if !cursor.is_empty() {
            fields.extend([("cursor", cursor), ("sure", self.fields.get("sure"))]);
        }
        fields
    }
}

/// Reads a URL-encoded pair, such as `NAMESPACE=NAME`.
fn split_pair(item: &str) -> (String, String) {
    form_urlencoded::parse(item.as_bytes()).into_owned().next().unwrap_or_default()
}

/// Finds the tasks that match a page's filter. Leaves out tasks that were created after the page
/// was rendered.
async fn find_matching_tasks(
    request: &PageRequest,
    form: &Fields,
) -> Result<(Vec<String>, String), HttpError> {
    let filter = Fields::parse(form.get("filter").as_bytes());
    let rendered = filter.get("before").parse().unwrap_or(i64::MAX);
    let call = v1::ListTasksRequest {
        limit: PAGE_ITEMS_MAX,
        cursor: form.get("cursor").to_owned(),
        ..build_tasks_request(&filter)
    };
    let reply = request.send(call).await?;
    let old = reply.tasks.iter().filter(|task| task.created_at_unix_ms <= rendered);
    Ok((old.map(|task| task.id.to_string()).collect(), reply.cursor))
}

/// Finds the runs that match a page's filter. If the form has a `reason` field, keeps only the runs
/// whose `group_hash` equals that field.
async fn find_matching_runs(
    request: &PageRequest,
    form: &Fields,
) -> Result<(Vec<String>, String), HttpError> {
    let filter = Fields::parse(form.get("filter").as_bytes());
    let rendered = parse_instant("until", filter.get("until"), &request.clock)?.unwrap_or(i64::MAX);
    let mut call = build_runs_request(&filter, &request.clock)?;
    if form.has("cursor") {
        form.get("cursor").clone_into(&mut call.cursor);
    }
    let reply = request.send(call).await?;
    let reason = form.get("reason");
    let matching = reply.runs.iter().filter(|run| {
        let is_old = run.ended_at_unix_ms.is_none_or(|at| at <= rendered);
        is_old && (reason.is_empty() || group_hash(run) == reason)
    });
    let runs = matching.filter_map(|run| run.id.map(format_run_id)).collect();
    Ok((runs, reply.cursor))
}

/// Combined result of an action over all its items.
#[derive(Default, Debug)]
struct Outcome {
    done: u64,
    /// Result message of the last item.
    last: String,
    /// The items that were not changed, each with the reason.
    skipped: Vec<(String, String)>,
}

#[derive(Template)]
#[template(path = "confirm.html")]
struct ConfirmPage<'a> {
    question: String,
    lines: Vec<String>,
    fields: Vec<(&'a str, &'a str)>,
    number: usize,
    back: &'a str,
}

/// Asks for confirmation of an action that cannot be undone.
async fn show_confirmation(
    request: &PageRequest,
    action: &Action,
    (question, consequence): (&str, &str),
    back: &str,
) -> Result<Response, HttpError> {
    let all = action.items.len();
    let subject = action.spec.target;
    let mut lines = vec![consequence.to_owned()];
    let what = match (action.items.as_slice(), subject) {
        ([item], Task) => {
            let found = request.fetch_task(item).await.unwrap_or_default().task;
            let causes = found.iter().flat_map(|task| &task.job).flat_map(|job| &job.causes);
            let named = causes.filter(|cause| {
                action.fields.get("do").split_whitespace().nth(2) == Some(&cause.id)
            });
            lines.extend(
                named.map(|cause| format!("{} × {}", format_number(cause.count), cause.title)),
            );
            found.as_ref().map_or_else(|| format!("task {item}"), task_name)
        }
        ([item], _) if action.spec.name == "retry-from" => {
            format!("run {item} from {}", action.step().0)
        }
        ([item], Run) => format!("run {item}"),
        ([item], Queue) => split_pair(item).1,
        ([item], _) => item.clone(),
        _ => format_count(all as u64, subject.as_ref()),
    };
    if !action.cursor.is_empty() {
        lines.push(format!(
            "These are the first {}. The others follow step by step.",
            format_number(all as u64)
        ));
    }
    let page = ConfirmPage {
        question: format!("{question} {what}"),
        lines,
        fields: action.resubmit_fields(""),
        number: all,
        back,
    };
    Ok(request.respond_with(
        &PageContent::new(&format!("{}?", page.question), &page)?,
        &action.key,
        back,
    ))
}

#[derive(Template)]
#[template(path = "result.html")]
struct ResultPage<'a> {
    heading: String,
    skipped_count: String,
    skipped: Vec<(String, String)>,
    has_more: bool,
    fields: Vec<(&'a str, &'a str)>,
    back: &'a str,
}

/// Remembers the viewer's time zone, and returns to the page.
pub(crate) async fn set_time_zone(body: Body) -> Result<Response, HttpError> {
    let form = read_form(body).await?;
    let back = return_path(&form);
    let (page, query) = back.split_once('?').unwrap_or((&back, ""));
    let fields = Fields::parse(query.as_bytes()).with("tz", "");
    // URL-encode the zone's name, so that it is valid in a cookie.
    let name: String = form_urlencoded::byte_serialize(form.get("tz").as_bytes()).collect();
    let cookie = format!("{ZONE_COOKIE}={name}; Path=/; Max-Age=31536000; SameSite=Lax");
    Ok(with_cookie(redirect(&fields.to_url(page)), cookie))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn form_submission_returns_to_its_page() {
        let of = |text: &str| return_path(&Fields::default().with("back", text));
        for page in ["now", "tasks?q=a%20b", "runs/42:1?from=7", "tasks/42", "channels"] {
            assert_eq!(of(page), page);
        }
        for foreign in
            ["", "//example.org", "https://example.org", "/ui/now", "../login", "nowhere"]
        {
            assert_eq!(of(foreign), "now", "{foreign}");
        }
    }

    #[test]
    fn irreversible_action_requires_confirming_item_count() {
        let action = |verb: &str, items: usize, fields: &str| Action {
            spec: ACTION_SPECS.into_iter().find(|spec| spec.name == verb).unwrap(),
            items: vec![String::new(); items],
            cursor: String::new(),
            fields: Fields::parse(fields.as_bytes()),
            key: CsrfToken { key: String::new(), proof: String::new() },
            until: Instant::now(),
        };
        assert!(action("retry", 1000, "").confirmation_question().is_none());
        assert!(action("again", 1, "").confirmation_question().is_some());
        assert!(action("dequeue", 1, "").confirmation_question().is_some());
        assert!(action("dequeue", 12, "sure=11").confirmation_question().is_some());
        assert!(action("dequeue", 12, "sure=12").confirmation_question().is_none());
        assert!(action("dequeue", 7, "sure=1000&cursor=x").confirmation_question().is_none());
        assert!(action("dequeue", 7, "cursor=x").confirmation_question().is_some());
    }
}
