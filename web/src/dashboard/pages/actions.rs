//! Handles the action buttons of the dashboard. Their forms are posted here, and the browser is
//! then redirected back to the page it came from.
//!
//! An *action* is one change, such as a pause, to one or more *items*, such as tasks or runs. The
//! pressed button names it in the form field `do`:
//!
//! ```text
//! retry 42:317           the item that the button names
//! retry-calls 42 CAUSE   the same, with a detail: a cause, a step or a time range
//! pause                  the selected rows, from the fields `item`
//! all pause              everything that the page's filter finds, from the field `filter`
//! ```
//!
//! [`submit`] takes these steps, and keeps no state between two posts:
//!
//! 1. Find the items. `all` finds one *batch* of at most [`ITEMS_MAX`], and a cursor for the next.
//! 2. If the action cannot be undone, show a confirmation page instead. That page posts the form
//!    again, with the number of items in the field `sure`. If the number has changed by then, the
//!    user is asked again.
//! 3. Change the items. An item whose change is rejected is *skipped*, and does not stop the
//!    others.
//! 4. Report the outcome. If there is another batch, the result page has a form that continues at
//!    the cursor, without a new confirmation.
//!
//! Each item is changed under its own request key, by which the cluster recognizes repeats. So no
//! change is applied twice if a form is posted again, for example after an unknown outcome.

use ActionTargetKind::{Queue, Run, Scheduler, Task, Worker};
use askama::Template;
use axum::body::Body;
use axum::response::Response;
use futures::{StreamExt, stream};
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::show::{answer_to_json, format_run_id};
use sched_proto::v1::{self, CallChange, RequestKey, Resolution, RunChange};
use tokio::time::Instant;

use crate::dashboard::components::fields::Fields;
use crate::dashboard::components::format::{format_count, format_number};
use crate::dashboard::components::items::{task_name, task_ref_by_id};
use crate::dashboard::components::node_requests::{RETRY_TIMEOUT, retry_until};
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

/// The fields of a form that say what an action does.
const INPUT_FIELDS: [&str; 10] =
    ["do", "value", "rate", "from", "to", "until", "note", "group_key", "weight", "concurrency"];

/// The pages to which a form may return.
const RETURN_PAGES: [&str; 8] =
    ["now", "tasks", "runs", "jobs", "timeline", "workers", "channels", "cluster"];

/// An action of the dashboard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ActionKind {
    Run,
    Pause,
    Resume,
    Dequeue,
    /// Creates runs for the starts of a past time range.
    Backfill,
    /// Retries, cancels or resolves runs. To *resolve* a lost run, whose outcome is unknown, is to
    /// say how it ended. The resolution matters only for that change.
    Runs(RunChange, Resolution),
    /// Retries, dismisses or cancels the calls of a job.
    Calls(CallChange),
    /// Answers a step of a run that waits for an answer.
    Answer,
    /// Ends a sleep of a run before its time.
    Wake,
    /// Overrides the rate of a job. A form without a rate ends the override.
    Rate,
    /// Pauses or resumes the group key that the form names.
    PauseKey {
        is_paused: bool,
    },
    /// Sets the weight and the limits of that key. An empty field unsets its setting.
    LimitKey,
    Drain,
    Undrain,
    Start,
    Shutdown,
    /// Dismisses a problem.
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
    /// Present if the action cannot be undone, so that the user must confirm it.
    confirmation: Option<Confirmation>,
}

/// The texts of the page that asks the user to confirm an action.
#[derive(Clone, Copy)]
struct Confirmation {
    /// Beginning of the question. The name or the number of the items follows it.
    question: &'static str,
    consequence: &'static str,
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
        Self { confirmation: Some(Confirmation { question, consequence }), ..self }
    }
}

const ACTION_SPECS: [ActionSpec; 28] = [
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
    spec(ActionKind::Wake, "wake", Run, "woken"),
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
    spec(ActionKind::Calls(CallChange::Cancel), "cancel-key", Task, "cancelled").confirm(
        "Cancel the calls of",
        "The calls of other keys, and new calls of this key, still run.",
    ),
    spec(ActionKind::Rate, "rate", Task, "rate saved"),
    spec(ActionKind::PauseKey { is_paused: true }, "pause-key", Task, "paused"),
    spec(ActionKind::PauseKey { is_paused: false }, "resume-key", Task, "resumed"),
    spec(ActionKind::LimitKey, "limit-key", Task, "limits saved"),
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
    /// API requests that fail after this instant are not tried again.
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
        return Ok(request.redirect_with_error(&back, "Unknown action."));
    };

    if action.items.is_empty() {
        let error = if form.get("do").starts_with("all ") {
            "Nothing matches any more."
        } else {
            "Select something first."
        };
        return Ok(request.redirect_with_error(&back, error));
    }

    if let Some(confirmation) = action.confirmation_question() {
        return show_confirmation(request, &action, confirmation, &back).await;
    }

    let outcome = match action.spec.kind {
        ActionKind::Runs(change, resolution) => {
            match action.change_runs(request, change, resolution).await {
                Ok(outcome) => outcome,
                Err(error) => return Ok(request.redirect_with_error(&back, &error.failure.message)),
            }
        }
        _ => action.change_each_item(request).await,
    };

    report_outcome(request, &action, outcome, back)
}

/// Tells the user the outcome of an action. If one message is enough, redirects to the page `back`,
/// which shows the message. Otherwise responds with a result page.
fn report_outcome(
    request: &PageRequest,
    action: &Action,
    outcome: Outcome,
    back: String,
) -> Result<Response, HttpError> {
    let changed_items = format_count(outcome.changed_count, action.spec.target.as_ref());
    let heading = format!("{changed_items} {}", action.spec.done);
    let has_more = !action.cursor.is_empty();

    // All items were changed.
    if outcome.skipped.is_empty() && !has_more {
        let url = match action.items.as_slice() {
            // Scroll back to the row whose button was pressed.
            [item] if matches!(action.spec.target, Task | Run) => format!("{back}#{item}"),
            _ => back,
        };
        let message =
            if outcome.changed_count == 1 { outcome.last_message } else { format!("{heading}.") };
        return Ok(request.redirect_with_success(&url, &message));
    }

    // The only item was skipped.
    if outcome.changed_count == 0
        && let [(item, error)] = outcome.skipped.as_slice()
    {
        return Ok(request.redirect_with_error(&back, &format!("{item}: {error}")));
    }

    let page = ResultPage {
        heading,
        skipped_count: format_number(outcome.skipped.len() as u64),
        skipped: outcome.skipped.into_iter().take(SKIPPED_ITEMS_LISTED_MAX).collect(),
        has_more,
        fields: action.resubmit_fields(&action.cursor),
        back: &back,
    };
    let content = PageContent::new(&page.heading, &page)?;
    Ok(request.respond_with(&content, &action.key, &back))
}

/// Returns the page to go back to after a form is submitted. If the form names an unknown page,
/// this returns the dashboard's "Now" page instead. That prevents redirects to other sites.
fn return_path(form: &Fields) -> String {
    let back = form.get("back");
    let page = back.split(['/', '?', '#']).next().unwrap_or_default();
    if RETURN_PAGES.contains(&page) { back.to_owned() } else { "now".to_owned() }
}

impl Action {
    /// Reads the action from a form, and finds the items to change. Returns `None` if the action is
    /// unknown.
    async fn from_form(
        request: &PageRequest,
        form: &Fields,
        key: CsrfToken,
    ) -> Result<Option<Self>, HttpError> {
        // The button's value has the form `[all] NAME [ARGUMENTS]`.
        let mut words = form.get("do").split_whitespace().peekable();
        let is_all = words.next_if_eq(&"all").is_some();
        let name = words.next().unwrap_or_default();
        let Some(spec) = ACTION_SPECS.into_iter().find(|spec| spec.name == name) else {
            return Ok(None);
        };
        let arguments: Vec<&str> = words.collect();

        // A backfill button can also carry the time range, as in `backfill 42 FROM TO`.
        let mut fields = form.clone();
        if spec.kind == ActionKind::Backfill
            && let [_, from, to] = arguments.as_slice()
        {
            fields = fields.with("from", from).with("to", to);
        }

        let until = Instant::now() + RETRY_TIMEOUT;
        let (items, cursor) = match (is_all, spec.target) {
            (_, Scheduler) => (vec!["the scheduler".to_owned()], String::new()),
            (true, Task) => retry_until(until, || find_matching_tasks(request, form)).await?,
            (true, _) => retry_until(until, || find_matching_runs(request, form)).await?,
            (false, target) => (chosen_items(form, target, &arguments), String::new()),
        };

        Ok(Some(Self { spec, items, cursor, fields, key, until }))
    }

    /// Returns the question that asks the user to confirm the action. Returns `None` if the action
    /// needs no confirmation, or if the user has already confirmed it for the same number of items.
    fn confirmation_question(&self) -> Option<Confirmation> {
        let confirmed_count = self.fields.get("sure");
        let is_confirmed = confirmed_count == self.items.len().to_string();

        // An action on many items runs in batches, and the form of each later batch has a cursor.
        // The user confirms only the first batch.
        let is_later_batch = !confirmed_count.is_empty() && self.fields.has("cursor");

        if is_confirmed || is_later_batch { None } else { self.spec.confirmation }
    }

    /// Changes all runs in one API request. Only `retry-from` names a step, from which the run is
    /// repeated.
    async fn change_runs(
        &self,
        request: &PageRequest,
        change: RunChange,
        resolution: Resolution,
    ) -> Result<Outcome, HttpError> {
        let ActionSpec { name, done, .. } = self.spec;
        let (step, _) = step_and_answer(&self.fields);
        let key = self.key.request_key_for(&format!("{name} {step}"));
        let change_runs = v1::ChangeRunsRequest {
            request: key,
            change: change.into(),
            resolution: resolution.into(),
            runs: self.items.iter().map(|item| parse_run_id(item)).collect::<Result<_, _>>()?,
            filter: None,
            from: (name == "retry-from").then_some(step),
        };
        let reply = retry_until(self.until, || request.send(change_runs.clone())).await?;

        let last_message = match reply.changed.last() {
            Some(run) => format!("{}: {done}.", format_run_id(*run)),
            None => String::new(),
        };
        let id_and_reason = |v1::RejectedRun { run, failure }| {
            (format_run_id(run.unwrap_or_default()), failure.unwrap_or_default().message)
        };
        Ok(Outcome {
            changed_count: reply.changed.len() as u64,
            last_message,
            skipped: reply.rejected.into_iter().map(id_and_reason).collect(),
        })
    }

    /// Changes the items concurrently, with one API request for each.
    async fn change_each_item(&self, request: &PageRequest) -> Outcome {
        let change_with_retries = |item: String| async move {
            // Retrying is safe, because each try has the same request key.
            let result = retry_until(self.until, || self.change_item(request, &item)).await;
            (item, result)
        };
        let mut results = stream::iter(self.items.clone())
            .map(change_with_retries)
            .buffer_unordered(CONCURRENT_CHANGES_MAX);

        let mut outcome = Outcome::default();
        while let Some((item, result)) = results.next().await {
            match result {
                Ok(message) => {
                    outcome.changed_count += 1;
                    outcome.last_message = message;
                }
                Err(error) => outcome.skipped.push((item, error.failure.message)),
            }
        }

        outcome.skipped.sort();
        outcome
    }

    /// Carries out the action for one item. Returns the result message for the user.
    async fn change_item(&self, request: &PageRequest, item: &str) -> Result<String, HttpError> {
        let ActionSpec { kind, name, done, .. } = self.spec;

        // The request key includes the user's input, because other input from the same page must
        // not count as a repeat. The field `do` holds the cause or step.
        let input = INPUT_FIELDS.map(|field| self.fields.get(field));
        let key = self.key.request_key_for(&format!("{name} {item} {input:?}"));

        let action = ItemAction { request, fields: &self.fields, item, done };
        match kind {
            ActionKind::Run => action.trigger(key).await,
            ActionKind::Pause => action.pause(key).await,
            ActionKind::Resume => action.resume(key).await,
            ActionKind::Dequeue => action.dequeue(key).await,
            ActionKind::Backfill => action.backfill(key).await,
            ActionKind::Runs(..) => Err(HttpError::malformed("do", "Runs are changed together.")),
            ActionKind::Calls(change) => action.change_calls(key, change).await,
            ActionKind::Answer => action.answer_step(key).await,
            ActionKind::Wake => action.end_sleep(key).await,
            ActionKind::Rate => action.override_rate(key).await,
            ActionKind::PauseKey { is_paused } => action.pause_group_key(key, is_paused).await,
            ActionKind::LimitKey => action.limit_group_key(key).await,
            ActionKind::Dismiss => action.dismiss_problem(key).await,
            ActionKind::RetryQueue | ActionKind::DismissQueue => {
                let retry = kind == ActionKind::RetryQueue;
                action.settle_queue(key, retry).await
            }
            ActionKind::Drain => action.drain_worker(key).await,
            ActionKind::Undrain => action.undrain_worker(key).await,
            ActionKind::Start => action.start_scheduler(key).await,
            ActionKind::Shutdown => action.shut_down_scheduler(key).await,
        }
    }

    /// Returns the form fields that are needed to post this action again: to confirm it if `cursor`
    /// is empty, and otherwise to continue at `cursor`.
    fn resubmit_fields<'a>(&'a self, cursor: &'a str) -> Vec<(&'a str, &'a str)> {
        // Every rendered form gets `key`, `proof` and `back` anyway. The other two depend on the
        // purpose of the new form.
        let replaced_fields = ["key", "proof", "back", "sure", "cursor"];
        let mut fields: Vec<_> =
            self.fields.iter().filter(|(name, _)| !replaced_fields.contains(name)).collect();

        if !cursor.is_empty() {
            fields.extend([("cursor", cursor), ("sure", self.fields.get("sure"))]);
        }
        fields
    }
}

/// An action on a single item. Each asynchronous method sends one API request under the request key
/// `key`, and returns the result message for the user.
struct ItemAction<'a> {
    request: &'a PageRequest,
    /// The posted form.
    fields: &'a Fields,
    /// Id or name of the object to change.
    item: &'a str,
    /// End of the result message, as in "backup: paused".
    done: &'static str,
}

impl ItemAction<'_> {
    async fn trigger(&self, key: Option<RequestKey>) -> Result<String, HttpError> {
        let trigger = v1::TriggerRequest { request: key, task: self.task(), params: Vec::new() };
        let reply = self.request.send(trigger).await?;

        Ok(match reply.run {
            Some(run) => format!("Run {} was created.", format_run_id(run)),
            None => "It runs when the scheduler is started.".to_owned(),
        })
    }

    async fn pause(&self, key: Option<RequestKey>) -> Result<String, HttpError> {
        let pause = v1::PauseRequest {
            request: key,
            task: self.task(),
            until_unix_ms: self.time_field("until")?,
            note: self.fields.get("note").to_owned(),
        };
        let reply = self.request.send(pause).await?;
        Ok(self.done_message(reply.name.as_deref()))
    }

    async fn resume(&self, key: Option<RequestKey>) -> Result<String, HttpError> {
        let resume = v1::ResumeRequest { request: key, task: self.task() };
        let reply = self.request.send(resume).await?;
        Ok(self.done_message(reply.name.as_deref()))
    }

    async fn dequeue(&self, key: Option<RequestKey>) -> Result<String, HttpError> {
        let dequeue = v1::DequeueRequest { request: key, task: self.task(), kill: false };
        let reply = self.request.send(dequeue).await?;

        let message = self.done_message(reply.name.as_deref());
        if reply.dependents.is_empty() {
            return Ok(message);
        }
        let dependents = reply.dependents.join(", ");
        Ok(format!("{message} These tasks depended on it: {dependents}."))
    }

    async fn backfill(&self, key: Option<RequestKey>) -> Result<String, HttpError> {
        let from = self.time_field("from")?;
        let to = self.time_field("to")?;
        let (Some(from), Some(to)) = (from, to) else {
            let message = "Choose the first and the last start to run.";
            return Err(HttpError::malformed("from", message));
        };

        let backfill = v1::BackfillRequest {
            request: key,
            task: self.task(),
            from_unix_ms: from,
            to_unix_ms: to,
            ..v1::BackfillRequest::default()
        };
        let reply = self.request.send(backfill).await?;

        let runs = format_count(reply.runs.len() as u64, "run");
        Ok(match reply.left_out {
            0 => format!("{runs} created."),
            count => format!("{runs} created. Left out, because finished or under way: {count}."),
        })
    }

    /// Retries, dismisses or cancels the calls of a job.
    async fn change_calls(
        &self,
        key: Option<RequestKey>,
        change: CallChange,
    ) -> Result<String, HttpError> {
        // The button can name a cause, as in `retry-calls 42 CAUSE`.
        let cause = button_detail(self.fields).map(str::to_owned);
        // An empty key goes to the node, which refuses it. Leaving it out would select all calls.
        let group_key = self.fields.get_all("group_key").next().map(str::to_owned);
        let change_calls = v1::ChangeCallsRequest {
            request: key,
            task: self.task(),
            change: change.into(),
            filter: Some(v1::CallFilter { cause, group_key, ..Default::default() }),
            from: None,
        };
        let sweep = self.request.send(change_calls).await?;

        let done = self.done;
        if !sweep.done {
            return Ok(format!("The calls are {done} in the background."));
        }

        let calls = format_count(sweep.changed, "call");
        let advice = match sweep.skipped {
            0 => "",
            _ => {
                ". The others are lost, their key was reused, or their parent has finished: \
                 resolve or retry each"
            }
        };
        Ok(format!("{calls} {done}{advice}."))
    }

    /// Answers a step of a run. An answer in the button takes precedence over a typed one.
    async fn answer_step(&self, key: Option<RequestKey>) -> Result<String, HttpError> {
        let (step, button_answer) = step_and_answer(self.fields);
        let text = match button_answer.as_str() {
            "" => self.fields.get("value"),
            text => text,
        };
        if text.is_empty() {
            return Err(HttpError::malformed("value", "Type an answer first."));
        }

        let answer = v1::AnswerRequest {
            request: key,
            run: Some(parse_run_id(self.item)?),
            name: step,
            value_json: answer_to_json(text),
            ..Default::default()
        };
        self.request.send(answer).await?;
        Ok(self.done_message(None))
    }

    async fn end_sleep(&self, key: Option<RequestKey>) -> Result<String, HttpError> {
        let (step, _) = step_and_answer(self.fields);
        let wake = v1::AnswerRequest {
            request: key,
            run: Some(parse_run_id(self.item)?),
            name: step,
            ends_sleep: true,
            ..Default::default()
        };
        self.request.send(wake).await?;
        Ok(self.done_message(None))
    }

    async fn override_rate(&self, key: Option<RequestKey>) -> Result<String, HttpError> {
        let patch = serde_json::json!({ "policy": { "rate": self.fields.optional("rate") } });
        let apply = v1::ApplyRequest {
            request: key,
            task: self.task(),
            definition: Some(v1::apply_request::Definition::Patch(patch.to_string())),
            ..Default::default()
        };
        let reply = self.request.send(apply).await?;

        let name = reply.task.and_then(|task| task.spec?.name);
        Ok(self.done_message(name.as_deref()))
    }

    async fn pause_group_key(
        &self,
        key: Option<RequestKey>,
        is_paused: bool,
    ) -> Result<String, HttpError> {
        let change = v1::UpdateGroupKeyRequest { paused: Some(is_paused), ..Default::default() };
        self.update_group_key(key, change).await
    }

    async fn limit_group_key(&self, key: Option<RequestKey>) -> Result<String, HttpError> {
        let settings = ["weight", "concurrency", "rate"];
        let empty_fields = settings.into_iter().filter(|name| !self.fields.has(name));

        let change = v1::UpdateGroupKeyRequest {
            weight: self.number_field("weight")?,
            concurrency: self.number_field("concurrency")?,
            rate: self.fields.optional("rate"),
            unset: empty_fields.map(str::to_owned).collect(),
            ..Default::default()
        };
        self.update_group_key(key, change).await
    }

    async fn update_group_key(
        &self,
        key: Option<RequestKey>,
        change: v1::UpdateGroupKeyRequest,
    ) -> Result<String, HttpError> {
        let group_key = self.fields.get("group_key").to_owned();
        let update =
            v1::UpdateGroupKeyRequest { request: key, task: self.task(), group_key, ..change };
        let reply = self.request.send(update).await?;

        // An unknown key gets only a warning, because settings may precede its first call.
        let message = self.done_message(Some(&reply.group_key));
        let warning =
            if reply.has_open_calls() { "" } else { " This key has no calls at present." };
        Ok(message + warning)
    }

    async fn dismiss_problem(&self, key: Option<RequestKey>) -> Result<String, HttpError> {
        let (namespace, id) = split_pair(self.item);
        self.request.send(v1::DismissProblemRequest { request: key, namespace, id }).await?;
        Ok("The problem is dismissed.".to_owned())
    }

    /// Retries the failed tasks of a queue if `retry` is set, and otherwise dismisses them.
    async fn settle_queue(
        &self,
        key: Option<RequestKey>,
        retry: bool,
    ) -> Result<String, HttpError> {
        let (namespace, queue) = split_pair(self.item);
        let settle = v1::SettleQueueRequest { request: key, namespace, queue, retry };
        let reply = self.request.send(settle).await?;
        Ok(format!("{} {}.", format_count(reply.jobs, "task"), self.done))
    }

    async fn drain_worker(&self, key: Option<RequestKey>) -> Result<String, HttpError> {
        let drain = v1::DrainWorkerRequest {
            request: key,
            worker: self.item.to_owned(),
            note: self.fields.get("note").to_owned(),
        };
        self.request.send(drain).await?;
        Ok(self.done_message(None))
    }

    async fn undrain_worker(&self, key: Option<RequestKey>) -> Result<String, HttpError> {
        let undrain = v1::UndrainWorkerRequest { request: key, worker: self.item.to_owned() };
        self.request.send(undrain).await?;
        Ok(self.done_message(None))
    }

    async fn start_scheduler(&self, key: Option<RequestKey>) -> Result<String, HttpError> {
        self.request.send(v1::StartRequest { request: key }).await?;
        Ok(self.done_message(None))
    }

    async fn shut_down_scheduler(&self, key: Option<RequestKey>) -> Result<String, HttpError> {
        let message = format!("by {} in the dashboard", self.request.access.name);
        self.request.send(v1::ShutdownRequest { request: key, message }).await?;
        Ok(self.done_message(None))
    }

    /// Returns a reference to the task whose id is the item. An item that is not a number becomes
    /// the id 0, which no task has.
    fn task(&self) -> Option<v1::TaskRef> {
        task_ref_by_id(self.item.parse().unwrap_or(0))
    }

    /// Reads a whole number from a field of the form.
    fn number_field(&self, field: &str) -> Result<Option<u32>, HttpError> {
        let malformed =
            |_| HttpError::malformed(field, format!("{field}: expected a whole number"));
        self.fields.optional(field).map(|text| text.parse().map_err(malformed)).transpose()
    }

    /// Reads a time from a field of the form.
    fn time_field(&self, field: &str) -> Result<Option<i64>, HttpError> {
        parse_instant(field, self.fields.get(field), &self.request.clock)
    }

    /// Returns a message such as "backup: paused.". Without a `name`, it begins with the item.
    fn done_message(&self, name: Option<&str>) -> String {
        format!("{}: {}.", name.unwrap_or(self.item), self.done)
    }
}

/// Returns the item that the button's arguments name, or else the items of the selected rows.
fn chosen_items(form: &Fields, target: ActionTargetKind, arguments: &[&str]) -> Vec<String> {
    // Join the words again, because a worker's name can contain spaces.
    if matches!(target, Worker) {
        return vec![arguments.join(" ")];
    }

    match arguments.first() {
        Some(&item) => vec![item.to_owned()],
        None => form.get_all("item").take(ITEMS_MAX).map(str::to_owned).collect(),
    }
}

/// Returns the word that follows the action and the item in the button's value. It names a cause or
/// a step.
fn button_detail(form: &Fields) -> Option<&str> {
    form.get("do").split_whitespace().nth(2)
}

/// Returns the step and the answer that the button names, as in `answer 42:3 approval=true`.
fn step_and_answer(form: &Fields) -> (String, String) {
    split_pair(button_detail(form).unwrap_or_default())
}

/// Reads a URL-encoded pair, such as `NAMESPACE=NAME`.
fn split_pair(item: &str) -> (String, String) {
    form_urlencoded::parse(item.as_bytes()).into_owned().next().unwrap_or_default()
}

/// Finds the tasks that match a page's filter. Leaves out tasks that were created after the page
/// was rendered. Returns one batch of ids, and the cursor for the next batch.
async fn find_matching_tasks(
    request: &PageRequest,
    form: &Fields,
) -> Result<(Vec<String>, String), HttpError> {
    let filter = Fields::parse(form.get("filter").as_bytes());
    let rendered_at = filter.get("before").parse().unwrap_or(i64::MAX);

    let list = v1::ListTasksRequest {
        limit: PAGE_ITEMS_MAX,
        cursor: form.get("cursor").to_owned(),
        ..build_tasks_request(&filter)
    };
    let reply = request.send(list).await?;

    let ids = reply
        .tasks
        .iter()
        .filter(|task| task.created_at_unix_ms <= rendered_at)
        .map(|task| task.id.to_string())
        .collect();
    Ok((ids, reply.cursor))
}

/// Finds the runs that match a page's filter. If the form has a `reason` field, keeps only the runs
/// whose `group_hash` equals that field. Returns one batch of ids, and the cursor for the next
/// batch.
async fn find_matching_runs(
    request: &PageRequest,
    form: &Fields,
) -> Result<(Vec<String>, String), HttpError> {
    let filter = Fields::parse(form.get("filter").as_bytes());
    // The page sets `until` to the time of its rendering, unless the user has chosen a time. The
    // node compares it only with due times, so runs that ended later are left out below.
    let until = parse_instant("until", filter.get("until"), &request.clock)?.unwrap_or(i64::MAX);

    let mut list = build_runs_request(&filter, &request.clock)?;
    if form.has("cursor") {
        form.get("cursor").clone_into(&mut list.cursor);
    }
    let reply = request.send(list).await?;

    let reason = form.get("reason");
    let ids = reply
        .runs
        .iter()
        .filter(|run| run.ended_at_unix_ms.is_none_or(|ended_at| ended_at <= until))
        .filter(|run| reason.is_empty() || group_hash(run) == reason)
        .filter_map(|run| run.id.map(format_run_id))
        .collect();
    Ok((ids, reply.cursor))
}

/// Combined result of an action over all its items.
#[derive(Default, Debug)]
struct Outcome {
    changed_count: u64,
    /// Result message of the last item.
    last_message: String,
    /// The items that were not changed, each with the reason.
    skipped: Vec<(String, String)>,
}

#[derive(Template)]
#[template(path = "confirm.html")]
struct ConfirmPage<'a> {
    question: String,
    lines: Vec<String>,
    fields: Vec<(&'a str, &'a str)>,
    /// Number of items that the action changes.
    number: usize,
    back: &'a str,
}

/// Says how many calls of a group key a cancel would end.
async fn describe_calls_of_key(
    request: &PageRequest,
    job: &v1::Task,
    group_key: &str,
) -> Result<String, HttpError> {
    let list = v1::ListGroupKeysRequest {
        task: task_ref_by_id(job.id),
        group_key: Some(group_key.to_owned()),
        limit: 1,
    };
    let key = request.read_local(list).await?.group_keys.pop().unwrap_or_default();

    let waiting = format_number(key.waiting);
    let scheduled = format_number(key.scheduled);
    let running = format_number(key.running);
    Ok(format!("This ends {waiting} waiting, {scheduled} scheduled and {running} running calls."))
}

/// Asks for confirmation of an action that cannot be undone.
async fn show_confirmation(
    request: &PageRequest,
    action: &Action,
    confirmation: Confirmation,
    back: &str,
) -> Result<Response, HttpError> {
    let item_count = action.items.len();
    let target = action.spec.target;
    let mut lines = vec![confirmation.consequence.to_owned()];

    // The question names a single item, and counts several.
    let subject = match (action.items.as_slice(), target) {
        ([item], Task) => match request.fetch_task(item).await.unwrap_or_default().task {
            Some(task) => {
                lines.extend(describe_chosen_cause(&task, &action.fields));
                match action.fields.optional("group_key") {
                    Some(group_key) => {
                        lines.insert(0, describe_calls_of_key(request, &task, &group_key).await?);
                        format!("{group_key} in {}", task_name(&task))
                    }
                    None => task_name(&task),
                }
            }
            None => format!("task {item}"),
        },
        ([item], Run) if action.spec.name == "retry-from" => {
            let (step, _) = step_and_answer(&action.fields);
            format!("run {item} from {step}")
        }
        ([item], Run) => format!("run {item}"),
        ([item], Queue) => {
            let (_namespace, queue) = split_pair(item);
            queue
        }
        ([item], _) => item.clone(),
        _ => format_count(item_count as u64, target.as_ref()),
    };

    if !action.cursor.is_empty() {
        let count = format_number(item_count as u64);
        lines.push(format!("These are the first {count}. The others follow step by step."));
    }

    let page = ConfirmPage {
        question: format!("{} {subject}", confirmation.question),
        lines,
        fields: action.resubmit_fields(""),
        number: item_count,
        back,
    };
    let content = PageContent::new(&format!("{}?", page.question), &page)?;
    Ok(request.respond_with(&content, &action.key, back))
}

/// Describes the cause of a job's failures that the button names, with its count. Returns no line
/// if the button names none.
fn describe_chosen_cause(task: &v1::Task, form: &Fields) -> Vec<String> {
    let Some(job) = &task.job else { return Vec::new() };
    let Some(cause_id) = button_detail(form) else { return Vec::new() };

    job.causes
        .iter()
        .filter(|cause| cause.id == cause_id)
        .map(|cause| format!("{} × {}", format_number(cause.count), cause.title))
        .collect()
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

    // Remove the zone from the page's URL, where it would override the cookie.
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
