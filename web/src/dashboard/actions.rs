//! Actions: each form is posted here, and redirected back to its page.
//!
//! The button names the action, for example `retry 42:317`, `pause` for the selected rows, or `all pause` for everything that the page's
//! filter finds. Each item is changed under a key of its own. So a form that arrives twice, or again after an unknown outcome,
//! changes nothing twice. An action that cannot be undone needs a confirmation, which shows the number of items.

use super::fields::Fields;
use super::format::{format_count, format_number};
use super::items::{task_name, task_ref_by_id};
use super::output::parse_run_id;
use super::runs::{self, group_hash, parse_instant};
use super::session::{CsrfToken, with_cookie};
use super::task::fetch_task;
use super::visit::{PageContent, PageRequest, ZONE_COOKIE, read_form};
use super::{error_page_response, redirect, tasks};
use crate::problem::Problem;
use ActionTargetKind::{Queue, Run, Scheduler, Task, Worker};
use askama::Template;
use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use futures::{StreamExt, stream};
use sched_proto::convert::is_retryable;
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::show::format_run_id;
use sched_proto::v1::{self, Resolution, RunChange};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of concurrent changes. Concurrent changes share log entries.
const CONCURRENT_CHANGES_MAX: usize = 64;
/// Maximum number of items in one step: one page of a list.
const ITEMS_MAX: usize = PAGE_ITEMS_MAX as usize;
/// How long calls are tried again while the cluster elects a leader.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Above this number of items, the user confirms by typing the number.
const TYPED_CONFIRMATION_THRESHOLD: usize = 10;
/// Items that are listed with the reason why they were left out.
const SKIPPED_ITEMS_LISTED_MAX: usize = 50;

/// An action of the dashboard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ActionKind {
    Run,
    Pause,
    Resume,
    Dequeue,
    Move,
    Backfill,
    History,
    Runs(RunChange, Resolution),
    Drain,
    Undrain,
    Start,
    Shutdown,
    ClearSpool,
    Dismiss,
    RetryQueue,
    DismissQueue,
}

/// The subject of an action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ActionTargetKind {
    Task,
    Run,
    Worker,
    Scheduler,
    Problem,
    Queue,
}

/// A verb with its name in forms, its subject, its result message, and its confirmation question if it cannot be undone.
type ActionSpec = (ActionKind, &'static str, ActionTargetKind, &'static str, Option<(&'static str, &'static str)>);

const ACTION_SPECS: [ActionSpec; 20] = [
    (ActionKind::Run, "run", Task, "started", None),
    (ActionKind::Pause, "pause", Task, "paused", None),
    (ActionKind::Resume, "resume", Task, "resumed", None),
    (
        ActionKind::Dequeue,
        "dequeue",
        Task,
        "dequeued",
        Some(("Dequeue", "There are no further starts, and no way to resume. Runs in progress continue.")),
    ),
    (ActionKind::Move, "move", Task, "moved", None),
    (ActionKind::Backfill, "backfill", Task, "started for the missed times", None),
    (
        ActionKind::History,
        "history",
        Task,
        "without its history",
        Some(("Delete the history of", "All ended runs with their output, and the ledger lines, are deleted.")),
    ),
    (ActionKind::Runs(RunChange::Retry, Resolution::Unspecified), "retry", Run, "retried", None),
    (
        ActionKind::Runs(RunChange::Cancel, Resolution::Unspecified),
        "cancel",
        Run,
        "cancelled",
        Some(("Cancel", "All processes are ended. Later starts stay as planned.")),
    ),
    (ActionKind::Runs(RunChange::Resolve, Resolution::Failed), "failed", Run, "marked as failed", None),
    (ActionKind::Runs(RunChange::Resolve, Resolution::Finished), "finished", Run, "marked as finished", None),
    (ActionKind::Runs(RunChange::Resolve, Resolution::Retry), "again", Run, "started again", None),
    (ActionKind::Dismiss, "dismiss", ActionTargetKind::Problem, "dismissed", None),
    (ActionKind::RetryQueue, "retry-queue", Queue, "retried", None),
    (
        ActionKind::DismissQueue,
        "dismiss-queue",
        Queue,
        "dismissed",
        Some(("Dismiss the failed jobs of", "They no longer count as failures. Their runs stay on the page Runs.")),
    ),
    (ActionKind::Drain, "drain", Worker, "drained", None),
    (ActionKind::Undrain, "undrain", Worker, "given runs again", None),
    (ActionKind::Start, "start", Scheduler, "started", None),
    (
        ActionKind::Shutdown,
        "shutdown",
        Scheduler,
        "shut down",
        Some(("Shut down", "No task starts until the scheduler is started again. Runs in progress continue.")),
    ),
    (
        ActionKind::ClearSpool,
        "clear-spool",
        Scheduler,
        "rid of all waiting operations",
        Some(("Clear the spool of", "Operations that were accepted and wait are deleted, new tasks among them.")),
    ),
];

impl ActionTargetKind {
    fn as_str(self) -> &'static str {
        match self {
            Task => "task",
            Run => "run",
            Worker => "worker",
            Queue => "queue",
            Scheduler => "scheduler",
            Self::Problem => "problem",
        }
    }
}

/// An action as a form asks for it.
struct Action {
    entry: ActionSpec,
    /// Tasks, runs or workers.
    items: Vec<String>,
    /// Where the next step continues, if there are more items.
    cursor: String,
    fields: Fields,
    key: CsrfToken,
    /// Calls that fail after this instant are not tried again.
    until: Instant,
}

/// Carries out the action of a form.
pub(super) async fn handle_action(visit: PageRequest, body: Body) -> Response {
    let response = process_action_form(&visit, body).await;
    response.unwrap_or_else(|problem| error_page_response(&visit, &problem))
}

async fn process_action_form(visit: &PageRequest, body: Body) -> Result<Response, Problem> {
    let form = read_form(body).await?;
    let key = CsrfToken::from_form(&visit.parts.headers, &form)?;
    let back = return_path(&form);
    let Some(action) = Action::from_form(visit, &form, key).await? else {
        return Ok(visit.redirect(&back, false, "Unknown action."));
    };
    if action.items.is_empty() {
        let problem = match form.get("do").starts_with("all ") {
            true => "Nothing matches any more.",
            false => "Select something first.",
        };
        return Ok(visit.redirect(&back, false, problem));
    }
    if let Some(question) = action.confirmation_question() {
        return show_confirmation(visit, &action, question, &back).await;
    }
    let outcome = match action.entry.0 {
        ActionKind::Runs(change, resolution) => match action.change_runs(visit, change, resolution).await {
            Ok(outcome) => outcome,
            Err(problem) => return Ok(visit.redirect(&back, false, &problem.failure.message)),
        },
        _ => action.execute(visit).await,
    };
    if outcome.skipped.is_empty() && action.cursor.is_empty() {
        let anchor = match action.items.as_slice() {
            // The row that the button was in.
            [item] if matches!(action.entry.2, Task | Run) => {
                format!("{back}#{item}")
            }
            _ => back,
        };
        return Ok(visit.redirect(&anchor, true, &outcome.text(&action)));
    }
    if let ([(item, problem)], 0) = (outcome.skipped.as_slice(), outcome.done) {
        return Ok(visit.redirect(&back, false, &format!("{item}: {problem}")));
    }
    show_result(visit, &action, &outcome, &back)
}

/// Returns the page that a form is on. Only pages of the dashboard are taken.
fn return_path(form: &Fields) -> String {
    let back = form.get("back");
    let page = back.split(['/', '?', '#']).next().unwrap_or_default();
    let is_page = ["now", "tasks", "runs", "queues", "timeline", "workers", "cluster"].contains(&page);
    if is_page { back.to_owned() } else { "now".to_owned() }
}

impl Action {
    /// Reads an action and finds its items. Returns `None` for an unknown one.
    async fn from_form(visit: &PageRequest, form: &Fields, key: CsrfToken) -> Result<Option<Self>, Problem> {
        let mut words = form.get("do").split_whitespace();
        let mut word = words.next().unwrap_or_default();
        let is_all = word == "all";
        if is_all {
            word = words.next().unwrap_or_default();
        }
        let Some(entry) = ACTION_SPECS.into_iter().find(|(_, name, ..)| *name == word) else {
            return Ok(None);
        };
        let mut fields = form.clone();
        // `backfill 42 FROM TO` names the range, too.
        let named: Vec<&str> = words.collect();
        if let (ActionKind::Backfill, [_, from, to]) = (entry.0, named.as_slice()) {
            fields = fields.with("from", from).with("to", to);
        }
        let until = Instant::now() + RETRY_TIMEOUT;
        let (items, cursor) = match (is_all, entry.2) {
            (_, Scheduler) => (vec!["the scheduler".to_owned()], String::new()),
            (true, Task) => retry_until(until, || find_matching_tasks(visit, form)).await?,
            (true, _) => retry_until(until, || find_matching_runs(visit, form)).await?,
            // Names of workers can contain spaces.
            (false, Worker) => (vec![named.join(" ")], String::new()),
            (false, _) => match named.first() {
                Some(item) => (vec![(*item).to_owned()], String::new()),
                None => (form.get_all("item").take(ITEMS_MAX).map(str::to_owned).collect(), String::new()),
            },
        };
        Ok(Some(Self { entry, items, cursor, fields, key, until }))
    }

    /// Returns the confirmation question, unless the user has confirmed this number of items.
    fn confirmation_question(&self) -> Option<(&'static str, &'static str)> {
        let sure = self.fields.get("sure");
        // The number of the first step also holds for the following ones.
        let is_sure =
            sure == self.items.len().to_string() || (!sure.is_empty() && !self.fields.get("cursor").is_empty());
        self.entry.4.filter(|_| !is_sure)
    }

    /// Changes all runs in one call.
    async fn change_runs(
        &self,
        visit: &PageRequest,
        change: RunChange,
        resolution: Resolution,
    ) -> Result<Outcome, Problem> {
        let (_, name, _, done, _) = self.entry;
        let request = v1::ChangeRunsRequest {
            request: self.key.step_request_key(name),
            change: change.into(),
            resolution: resolution.into(),
            runs: self.items.iter().map(|item| parse_run_id(item)).collect::<Result<_, _>>()?,
            filter: None,
        };
        let call = || async { visit.grpc_client().change_runs(request.clone()).await };
        let reply = retry_until(self.until, call).await?.into_inner();
        let skipped = |v1::RejectedRun { run, failure }| {
            (format_run_id(run.unwrap_or_default()), failure.unwrap_or_default().message)
        };
        Ok(Outcome {
            done: reply.changed.len() as u64,
            last: reply.changed.last().map(|run| format!("{}: {done}.", format_run_id(*run))).unwrap_or_default(),
            skipped: reply.rejected.into_iter().map(skipped).collect(),
        })
    }

    /// Makes a call for each item.
    async fn execute(&self, visit: &PageRequest) -> Outcome {
        let one = |item: String| async move {
            // The key makes sure that it happens once.
            let outcome = retry_until(self.until, || self.execute_item(visit, &item)).await;
            (item, outcome)
        };
        let mut outcomes = stream::iter(self.items.clone()).map(one).buffer_unordered(CONCURRENT_CHANGES_MAX);
        let mut outcome = Outcome::default();
        while let Some((item, done)) = outcomes.next().await {
            match done {
                Ok(text) => {
                    outcome.done += 1;
                    outcome.last = text;
                }
                Err(problem) => outcome.skipped.push((item, problem.failure.message)),
            }
        }
        outcome.skipped.sort();
        outcome
    }

    /// Makes one call. Returns what happened, in words.
    async fn execute_item(&self, visit: &PageRequest, item: &str) -> Result<String, Problem> {
        let (verb, name, _, done, _) = self.entry;
        let request = self.key.step_request_key(&format!("{name} {item}"));
        let task = || task_ref_by_id(item.parse().unwrap_or(0));
        let fields = &self.fields;
        let at = |field: &str| parse_instant(field, fields.get(field), &visit.clock);
        let mut scheduler = visit.grpc_client();
        let reply = match verb {
            ActionKind::Run => {
                let call = v1::TriggerRequest { request, task: task(), params: Vec::new() };
                let run = scheduler.trigger(call).await?.into_inner().run;
                return Ok(match run {
                    Some(run) => format!("Run {} was created.", format_run_id(run)),
                    None => "It runs when the scheduler is started.".to_owned(),
                });
            }
            ActionKind::Pause => {
                let call = v1::PauseRequest {
                    request,
                    task: task(),
                    until_unix_ms: at("until")?,
                    note: fields.get("note").to_owned(),
                };
                scheduler.pause(call).await?.into_inner().name
            }
            ActionKind::Resume => {
                let call = v1::ResumeRequest { request, task: task() };
                scheduler.resume(call).await?.into_inner().name
            }
            ActionKind::Dequeue => {
                let call = v1::DequeueRequest { request, task: task(), kill: false };
                let reply = scheduler.dequeue(call).await?.into_inner();
                if !reply.dependents.is_empty() {
                    let (name, others) = (reply.name.as_deref().unwrap_or(item), reply.dependents.join(", "));
                    return Ok(format!("{name}: {done}. These tasks depended on it: {others}."));
                }
                reply.name
            }
            ActionKind::Move => {
                let start = at("at")?.ok_or_else(|| Problem::malformed("at", "Choose the new start first."))?;
                let call = v1::MoveRequest {
                    request,
                    task: task(),
                    start: Some(v1::move_request::Start::AtUnixMs(start)),
                    ..v1::MoveRequest::default()
                };
                scheduler.r#move(call).await?.into_inner().name
            }
            ActionKind::Backfill => {
                let (Some(from), Some(to)) = (at("from")?, at("to")?) else {
                    return Err(Problem::malformed("from", "Choose the first and the last start to run."));
                };
                let call = v1::BackfillRequest {
                    request,
                    task: task(),
                    from_unix_ms: from,
                    to_unix_ms: to,
                    ..v1::BackfillRequest::default()
                };
                let reply = scheduler.backfill(call).await?.into_inner();
                let created = format_count(reply.runs.len() as u64, "run");
                return Ok(match reply.left_out {
                    0 => format!("{created} created."),
                    count => format!("{created} created. Left out, because finished or under way: {count}."),
                });
            }
            ActionKind::History => {
                let call = v1::DeleteHistoryRequest { request, task: task(), ..v1::DeleteHistoryRequest::default() };
                let deleted = scheduler.delete_history(call).await?.into_inner();
                return Ok(format!("{} deleted.", format_count(deleted.runs, "run")));
            }
            ActionKind::Runs(..) => return Err(Problem::malformed("do", "Runs are changed together.")),
            ActionKind::Dismiss => {
                let (namespace, id) = split_namespace(item);
                scheduler.dismiss_problem(v1::DismissProblemRequest { request, namespace, id }).await?;
                return Ok("The problem is dismissed.".to_owned());
            }
            ActionKind::RetryQueue | ActionKind::DismissQueue => {
                let ((namespace, queue), retry) = (split_namespace(item), verb == ActionKind::RetryQueue);
                let call = v1::SettleQueueRequest { request, namespace, queue, retry };
                let jobs = scheduler.settle_queue(call).await?.into_inner().jobs;
                return Ok(format!("{} {done}.", format_count(jobs, "job")));
            }
            ActionKind::Drain => {
                let call =
                    v1::DrainWorkerRequest { request, worker: item.to_owned(), note: fields.get("note").to_owned() };
                scheduler.drain_worker(call).await?;
                None
            }
            ActionKind::Undrain => {
                let worker = item.to_owned();
                let call = v1::UndrainWorkerRequest { request, worker };
                scheduler.undrain_worker(call).await?;
                None
            }
            ActionKind::Start => {
                scheduler.start(v1::StartRequest { request }).await?;
                None
            }
            ActionKind::Shutdown => {
                let message = format!("by {} in the dashboard", visit.access.name);
                scheduler.shutdown(v1::ShutdownRequest { request, message }).await?;
                None
            }
            ActionKind::ClearSpool => {
                let call = v1::ClearSpoolRequest { request };
                let removed = scheduler.clear_spool(call).await?.into_inner().removed;
                return Ok(format!("{} deleted.", format_count(removed, "operation")));
            }
        };
        let name = reply.unwrap_or_else(|| item.to_owned());
        Ok(format!("{name}: {done}."))
    }

    /// Returns the fields with which the form is sent again.
    fn resubmit_fields(&self, cursor: &str) -> Vec<Field> {
        let own = ["key", "proof", "back", "sure", "cursor"];
        let fields = self.fields.iter().filter(|(name, _)| !own.contains(name));
        let field = |(name, value): (&str, &str)| Field { name: name.to_owned(), value: value.to_owned() };
        let mut fields: Vec<Field> = fields.map(field).collect();
        if !cursor.is_empty() {
            fields.push(field(("cursor", cursor)));
            fields.push(field(("sure", self.fields.get("sure"))));
        }
        fields
    }
}

/// Reads an item of the form `NAMESPACE=NAME`.
fn split_namespace(item: &str) -> (String, String) {
    form_urlencoded::parse(item.as_bytes()).into_owned().next().unwrap_or_default()
}

/// Repeats a call while the cluster cannot answer it, up to a deadline.
pub(super) async fn retry_until<T, E: Into<Problem>, F: Future<Output = Result<T, E>>>(
    until: Instant,
    call: impl Fn() -> F,
) -> Result<T, Problem> {
    loop {
        match call().await.map_err(E::into) {
            Err(problem) if is_retryable(problem.failure.kind()) && Instant::now() < until => {
                let asked = Duration::from_millis(problem.failure.retry_after_ms);
                tokio::time::sleep(asked.clamp(RETRY_DELAY / 5, RETRY_DELAY)).await;
            }
            outcome => return outcome,
        }
    }
}

/// Finds the tasks of a page's filter, as it was when the page was rendered.
async fn find_matching_tasks(visit: &PageRequest, form: &Fields) -> Result<(Vec<String>, String), Problem> {
    let filter = Fields::parse(form.get("filter").as_bytes());
    let rendered = filter.get("before").parse().unwrap_or(i64::MAX);
    let request = v1::ListTasksRequest {
        limit: PAGE_ITEMS_MAX,
        cursor: form.get("cursor").to_owned(),
        ..tasks::build_list_request(&filter)
    };
    let reply = visit.grpc_client().list_tasks(request).await?.into_inner();
    let old = reply.tasks.iter().filter(|task| task.created_at_unix_ms <= rendered);
    Ok((old.map(|task| task.id.to_string()).collect(), reply.cursor))
}

/// Finds the runs of a page's filter, or of one reason among them.
async fn find_matching_runs(visit: &PageRequest, form: &Fields) -> Result<(Vec<String>, String), Problem> {
    let filter = Fields::parse(form.get("filter").as_bytes());
    let rendered = parse_instant("until", filter.get("until"), &visit.clock)?.unwrap_or(i64::MAX);
    let mut request = runs::build_list_request(&filter, &visit.clock)?;
    if !form.get("cursor").is_empty() {
        form.get("cursor").clone_into(&mut request.cursor);
    }
    let reply = visit.grpc_client().list_runs(request).await?.into_inner();
    let reason = form.get("reason");
    let matching = reply.runs.iter().filter(|run| {
        let is_old = run.ended_at_unix_ms.is_none_or(|at| at <= rendered);
        is_old && (reason.is_empty() || group_hash(run) == reason)
    });
    let runs = matching.filter_map(|run| run.id.map(format_run_id)).collect();
    Ok((runs, reply.cursor))
}

/// Outcome of the items.
#[derive(Default, Debug)]
struct Outcome {
    done: u64,
    /// Result message of the last item.
    last: String,
    /// Items with the reason why nothing was changed.
    skipped: Vec<(String, String)>,
}

impl Outcome {
    fn text(&self, action: &Action) -> String {
        let (_, _, subject, done, _) = action.entry;
        match self.done {
            1 => self.last.clone(),
            all => format!("{} {done}.", format_count(all, subject.as_str())),
        }
    }
}

struct Field {
    name: String,
    value: String,
}

#[derive(Template)]
#[template(path = "confirm.html")]
struct ConfirmPage<'a> {
    question: String,
    lines: Vec<String>,
    fields: Vec<Field>,
    asks_number: bool,
    number: usize,
    button: String,
    back: &'a str,
}

/// Returns the task, by its name.
async fn fetch_task_name(visit: &PageRequest, task: &str) -> String {
    let found = fetch_task(visit, task).await.ok().and_then(|reply| reply.task);
    found.as_ref().map_or_else(|| format!("task {task}"), task_name)
}

/// Asks for confirmation of an action that cannot be undone.
async fn show_confirmation(
    visit: &PageRequest,
    action: &Action,
    (question, consequence): (&str, &str),
    back: &str,
) -> Result<Response, Problem> {
    let (all, subject) = (action.items.len(), action.entry.2);
    let what = match (action.items.as_slice(), subject) {
        ([item], Task) => fetch_task_name(visit, item).await,
        ([item], Run) => format!("run {item}"),
        ([item], Queue) => split_namespace(item).1,
        ([item], _) => item.clone(),
        _ => format_count(all as u64, subject.as_str()),
    };
    let mut lines = vec![consequence.to_owned()];
    if !action.cursor.is_empty() {
        lines.push(format!("These are the first {}. The others follow step by step.", format_number(all as u64)));
    }
    let page = ConfirmPage {
        question: format!("{question} {what}?"),
        lines,
        fields: action.resubmit_fields(""),
        asks_number: all > TYPED_CONFIRMATION_THRESHOLD,
        number: all,
        button: format!("{question} {what}"),
        back,
    };
    Ok(visit.respond_with(&PageContent::new(&page.question, &page)?, &action.key, back))
}

#[derive(Template)]
#[template(path = "result.html")]
struct ResultPage<'a> {
    heading: String,
    summary: String,
    skipped: Vec<Field>,
    has_more: bool,
    fields: Vec<Field>,
    back: &'a str,
}

/// Shows the result of one step, and offers the next one.
fn show_result(visit: &PageRequest, action: &Action, outcome: &Outcome, back: &str) -> Result<Response, Problem> {
    let (_, _, subject, done, _) = action.entry;
    let skipped = outcome.skipped.len();
    let heading = format!("{} {done}", format_count(outcome.done, subject.as_str()));
    let mut summary = vec![heading.clone()];
    if skipped > 0 {
        summary.push(format!("{} skipped", format_number(skipped as u64)));
    }
    let has_more = !action.cursor.is_empty();
    if has_more {
        summary.push("there are more".to_owned());
    }
    let lines = outcome.skipped.iter().take(SKIPPED_ITEMS_LISTED_MAX);
    let page = ResultPage {
        heading,
        summary: format!("{}.", summary.join(", ")),
        skipped: lines.map(|(name, value)| Field { name: name.clone(), value: value.clone() }).collect(),
        has_more,
        fields: action.resubmit_fields(&action.cursor),
        back,
    };
    Ok(visit.respond_with(&PageContent::new(&page.heading, &page)?, &action.key, back))
}

/// Remembers the viewer's time zone, and returns to the page.
pub(super) async fn set_time_zone(request: Request) -> Result<Response, Problem> {
    let form = read_form(request.into_body()).await?;
    let back = return_path(&form);
    let (page, query) = back.split_once('?').unwrap_or((&back, ""));
    let fields = Fields::parse(query.as_bytes()).with("tz", "");
    // Written as a field, so that every name is valid in a cookie.
    let name = Fields::default().with(form.get("tz"), "1").to_query();
    let name = name.strip_suffix("=1").unwrap_or_default();
    let cookie = format!("{ZONE_COOKIE}={name}; Path=/; Max-Age=31536000; SameSite=Lax");
    Ok(with_cookie(redirect(&fields.to_url(page)), cookie))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn form_submission_returns_to_its_page() {
        let of = |text: &str| return_path(&Fields::default().with("back", text));
        for page in ["now", "tasks?q=a%20b", "runs/42:1?from=7", "tasks/42"] {
            assert_eq!(of(page), page);
        }
        for foreign in ["", "//example.org", "https://example.org", "/ui/now", "../login", "nowhere"] {
            assert_eq!(of(foreign), "now", "{foreign}");
        }
    }

    #[test]
    fn irreversible_action_requires_confirming_item_count() {
        let action = |verb: &str, items: usize, fields: &str| Action {
            entry: ACTION_SPECS.into_iter().find(|(_, name, ..)| *name == verb).unwrap(),
            items: vec![String::new(); items],
            cursor: String::new(),
            fields: Fields::parse(fields.as_bytes()),
            key: CsrfToken { key: String::new(), proof: String::new() },
            until: Instant::now(),
        };
        assert!(action("retry", 1000, "").confirmation_question().is_none());
        assert!(action("dequeue", 1, "").confirmation_question().is_some());
        assert!(action("dequeue", 12, "sure=11").confirmation_question().is_some());
        assert!(action("dequeue", 12, "sure=12").confirmation_question().is_none());
        assert!(action("dequeue", 7, "sure=1000&cursor=x").confirmation_question().is_none());
        assert!(action("dequeue", 7, "cursor=x").confirmation_question().is_some());
    }
}
