//! The table of routes: each gRPC call has one here, or a reason below.

use super::access::{self, Gone};
use super::parameter::{Kind, Parameter};
use super::route::{Content, Route};
use super::runs::Matching;
use super::wait::WAIT;
use super::{cluster, openapi, output, runs, tasks, upcoming, watch};
use axum::http::Method;
use futures::FutureExt;
use sched_core::call::Call;
use sched_document::Explained;
use sched_document::view::{
    Applied, AuditLineView, CalendarHandle, CalendarSummary, CalendarView, CheckView, Cleared, ClockView, Deleted,
    EventView, GroupView, Handle, MinuteView, NamespaceView, NewToken, NodeView, OccurrenceView, RunDetails, RunHandle,
    RunView, SchedulerState, SecretHandle, SecretView, SettingView, SpoolView, StatusView, Switched, TaskDetails,
    TaskView, TokenView, TrustView, UpcomingView, WorkerView,
};
use serde_json::{Map, Value};
use std::sync::LazyLock;

/// Calls without a route, each with the reason.
#[cfg(test)]
const WITHOUT_ROUTE: [(Call, &str); 11] = [
    (Call::Update, "PUT and PATCH of a task take If-Match"),
    (Call::SubmitStream, "POST /v1/batch takes a thousand tasks at once"),
    (
        Call::Login,
        "`schedcli login` keeps the personal token where it is safe",
    ),
    (
        Call::Logout,
        "`/logout` of the dashboard makes it, which is not part of this API",
    ),
    (Call::Metrics, "it is a page of its own, /metrics"),
    (
        Call::Backup,
        "`schedcli cluster backup` verifies that the file is complete",
    ),
    (
        Call::Upgrade,
        "`schedcli cluster upgrade` belongs to the installation of a release",
    ),
    (Call::Connect, "the stream of a worker, for the SDKs"),
    (Call::Enter, "only nodes join"),
    (Call::Report, "only nodes report"),
    (Call::Internal, "only the leader itself does it"),
];

/// Describes a route: its method, path and gRPC calls, then its handler, what that answers with, and a summary.
macro_rules! route {
    ($method:ident $path:literal [$($call:ident),*] $handler:path => $answer:ty, $summary:literal) => {
        Route::new::<$answer>(Method::$method, $path, &[$(Call::$call),*], $summary, |input| $handler(input).boxed())
    };
}

const fn parameter(name: &'static str, kind: Kind, help: &'static str) -> Parameter {
    Parameter::new(name, kind, help)
}

/// Any whole number of 64 bits.
const ANY: Kind = Kind::Number(u64::MAX);
/// Any whole number of 32 bits.
const SHORT: Kind = Kind::Number(u32::MAX as u64);

const LIMIT: Parameter = parameter(
    "limit",
    Kind::Number(1000),
    "Maximum number of entries: at most 1000; 100 by default",
);
const CURSOR: Parameter = parameter("cursor", Kind::Text, "The `next_cursor` of the previous page");
const NAMESPACE: Parameter = parameter("namespace", Kind::Text, "Namespace of names; `default` by default");
const ANY_NAMESPACE: Parameter = parameter("namespace", Kind::Text, "Only this namespace");
const TASKS_NAMESPACE: Parameter = parameter(
    "namespace",
    Kind::Text,
    "Only this namespace; with a name in `task`, the namespace of that name",
);
const LABEL: Parameter = parameter(
    "label",
    Kind::Map,
    "Only tasks with this label, KEY=VALUE; can be repeated",
);
const LATE_OK: Parameter = parameter("late_ok", Kind::Flag, "Accept an instant in the past, and run at once");
const NOTE: Parameter = parameter("note", Kind::Text, "Free text");
const SINCE: Parameter = parameter("since", Kind::Past, "Only runs due at or after this instant");
const UNTIL: Parameter = parameter("until", Kind::Past, "Only runs due before this instant");
const RUN_STATES: &[&str] = &[
    "pending",
    "assigned",
    "running",
    "lost",
    "finished",
    "failed",
    "terminated",
];
const RUN_STATE: Parameter = parameter("state", Kind::Words(RUN_STATES), "Only runs in these states");
const TASK: Parameter = parameter("task", Kind::Text, "Only this task: its id or name");
/// Filters of lists of runs.
const RUNS: [Parameter; 6] = [RUN_STATE, SINCE, UNTIL, LABEL, LIMIT, CURSOR];

static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| [of_tasks(), of_runs(), of_cluster(), of_access()].concat());

/// Returns all routes.
pub(super) fn routes() -> &'static [Route] {
    &ROUTES
}

fn of_tasks() -> Vec<Route> {
    let task_states = &["spooled", "queued", "running", "failed", "finished", "terminated"];
    vec![
        route!(GET "/tasks" [ListTasks] tasks::list => TaskView, "Lists tasks by ascending id")
            .query(&[
                ANY_NAMESPACE,
                parameter("name", Kind::Text, "Prefix of the name"),
                parameter("state", Kind::Words(task_states), "Only tasks in these states"),
                parameter(
                    "failing",
                    Kind::Flag,
                    "Only tasks whose newest run failed, or whose outcome is unknown",
                ),
                parameter("paused", Kind::Flag, "Only paused tasks"),
                parameter(
                    "due_before",
                    Kind::Instant,
                    "Only tasks that run next before this instant",
                ),
                LABEL,
                LIMIT,
                CURSOR,
            ])
            .pages("tasks"),
        route!(POST "/tasks" [Submit] tasks::submit => Handle, "Accepts a task")
            .query(&[NAMESPACE])
            .body(Content::Task),
        // Not below `/tasks`, where any word can be the name of a task.
        route!(POST "/batch" [SubmitMany] tasks::submit_batch => Handle,
            "Accepts a list of up to 1000 tasks, each on its own")
        .query(&[NAMESPACE])
        .body(Content::Tasks),
        route!(GET "/tasks/{task}" [GetTask, Wait] tasks::get => TaskDetails, "Reads a task, by id or name")
            .query(&[NAMESPACE, WAIT]),
        route!(PUT "/tasks/{task}" [Apply] tasks::put => Applied,
            "Creates a task, changes it, or leaves it alone if it is equal")
        .query(&[NAMESPACE])
        .body(Content::Task)
        .compares(),
        route!(PATCH "/tasks/{task}" [Apply] tasks::patch => Applied,
            "Changes the fields that the body names, and removes those that are null")
        .query(&[NAMESPACE])
        .body(Content::Patch)
        .compares(),
        route!(DELETE "/tasks/{task}" [Dequeue] tasks::dequeue => Handle, "Removes a task from the queue")
            .query(&[NAMESPACE, parameter("kill", Kind::Flag, "Cancel its runs, too")]),
        route!(POST "/tasks/{task}/pause" [Pause] tasks::pause => Handle, "Stops starting a task")
            .query(&[NAMESPACE])
            .fields(&[
                NOTE,
                parameter("until", Kind::Instant, "Resume automatically at this instant"),
            ]),
        route!(POST "/tasks/{task}/resume" [Resume] tasks::resume => Handle, "Starts a paused task again")
            .query(&[NAMESPACE]),
        route!(POST "/tasks/{task}/move" [Move] tasks::move_task => Handle, "Changes a task's start time")
            .query(&[NAMESPACE])
            .fields(&[
                parameter("at", Kind::Instant, "The new start"),
                parameter("in", Kind::Duration, "The new start, as a delay from now"),
                LATE_OK,
            ])
            .compares(),
        route!(POST "/tasks/{task}/run" [Trigger] tasks::run => RunHandle, "Starts a run now")
            .query(&[NAMESPACE])
            .fields(&[parameter(
                "params",
                Kind::Map,
                "Parameters, which the command gets as SCHED_PARAM_*",
            )]),
        route!(POST "/tasks/{task}/backfill" [Backfill] tasks::backfill => RunHandle,
            "Creates runs for the occurrences of a past time range")
        .query(&[NAMESPACE])
        .fields(&[
            parameter("from", Kind::Instant, "Beginning of the range").required(),
            parameter("to", Kind::Instant, "End of the range, which is included").required(),
            parameter(
                "at_once",
                Kind::Flag,
                "All may run at once, instead of one after the other",
            ),
        ])
        .pages("runs"),
        route!(GET "/tasks/{task}/runs" [ListRuns] runs::list => RunView, "Lists the runs of a task, newest first")
            .query(&[NAMESPACE])
            .query(&RUNS)
            .pages("runs"),
        route!(GET "/tasks/{task}/ledger" [GetTask, ListRuns] tasks::ledger => OccurrenceView,
            "Lists the outcomes of a task's occurrences, newest first")
        .query(&[NAMESPACE, LIMIT])
        .pages("occurrences"),
        route!(GET "/tasks/{task}/next" [GetTask, GetCalendar] tasks::next => Explained,
            "Lists a task's next occurrences, and describes its schedule")
        .query(&[
            NAMESPACE,
            parameter("count", Kind::Number(1000), "Occurrences: at most 1000; 5 by default"),
            parameter(
                "after",
                Kind::Instant,
                "Only occurrences after this instant; now by default",
            ),
        ]),
        route!(GET "/tasks/{task}/explain" [Explain] tasks::explain => String, "Explains the state of a task")
            .query(&[NAMESPACE])
            .pages("lines"),
        route!(DELETE "/tasks/{task}/history" [DeleteHistory] tasks::delete_history => Deleted,
            "Deletes ended runs and ledger lines of a task")
        .query(&[
            NAMESPACE,
            parameter("before", Kind::Past, "Only history before this instant"),
            parameter(
                "state",
                Kind::Word(&["finished", "failed"]),
                "Only runs that ended in this state",
            ),
        ]),
    ]
}

fn of_runs() -> Vec<Route> {
    vec![
        route!(GET "/runs" [ListRuns] runs::list => RunView, "Lists runs by due time, newest first")
            .query(&[TASKS_NAMESPACE, TASK])
            .query(&RUNS)
            .pages("runs"),
        route!(GET "/runs/{run}" [GetRun, Wait] runs::get => RunDetails, "Reads a run, for example 42:3")
            .query(&[WAIT]),
        route!(GET "/runs/{run}/explain" [Explain] runs::explain => String, "Explains the state of a run")
            .pages("lines"),
        route!(GET "/runs/{run}/output" [Logs] output::output => String, "Reads the output of a run")
            .query(&[
                parameter("attempt", SHORT, "From 1; the newest by default"),
                parameter("from", ANY, "First byte"),
                parameter("tail", ANY, "Only this many bytes from the end"),
                parameter("follow", Kind::Flag, "Keep reading until the attempt has ended"),
            ])
            .text("text/plain"),
        route!(POST "/runs/{run}/retry" [Retry] runs::retry => RunHandle, "Gives a failed run new attempts"),
        route!(POST "/runs/{run}/cancel" [Cancel] runs::cancel => RunHandle, "Cancels a run that has not ended"),
        route!(POST "/runs/{run}/resolve" [Resolve] runs::resolve => RunHandle, "Sets the outcome of a LOST run")
            .fields(&[parameter(
                "as",
                Kind::Word(&["failed", "finished", "retry"]),
                "How it ended; `retry` starts it again",
            )
            .required()]),
        route!(POST "/runs/retry" [ListRuns, Retry] runs::retry_all => Matching,
            "Gives all matching runs new attempts, up to 1000 at a time; failed ones by default")
        .query(&[TASKS_NAMESPACE, TASK])
        .query(&RUNS),
        route!(POST "/runs/cancel" [ListRuns, Cancel] runs::cancel_all => Matching,
            "Cancels all matching runs, up to 1000 at a time")
        .query(&[TASKS_NAMESPACE, TASK])
        .query(&RUNS),
        route!(GET "/minutes" [Minutes] upcoming::minutes => MinuteView,
            "Lists the totals and expected starts of each minute; at most 14 days")
        .query(&[
            parameter("from", Kind::Past, "Beginning of the range; a day ago by default"),
            parameter("to", Kind::Instant, "End of the range; in a day by default"),
        ])
        .pages("minutes"),
        route!(GET "/upcoming" [Timeline] upcoming::upcoming => UpcomingView,
            "Lists upcoming runs within a range of time; at most 14 days")
        .query(&[
            parameter("from", Kind::Instant, "Beginning of the range; now by default"),
            parameter(
                "to",
                Kind::Past,
                "End of the range, or its length: 12h; a day by default",
            ),
            ANY_NAMESPACE,
            LABEL,
            LIMIT,
            CURSOR,
        ])
        .pages("tasks"),
        route!(GET "/watch" [Watch] watch::watch => EventView, "Sends changes of tasks and runs as they happen")
            .query(&[
                TASKS_NAMESPACE,
                TASK,
                LABEL,
                parameter("kinds", Kind::Words(&["task", "run", "missed"]), "Only these events"),
                parameter(
                    "after",
                    Kind::Text,
                    "Continue after this event, like the header Last-Event-ID",
                ),
            ])
            .text("text/event-stream"),
    ]
}

fn of_cluster() -> Vec<Route> {
    vec![
        route!(GET "/status" [Status] cluster::status => StatusView, "Describes the cluster, also without a quorum"),
        route!(GET "/check" [Check] cluster::check => CheckView, "Checks for problems, and gives advice"),
        route!(GET "/nodes" [Nodes] cluster::nodes => NodeView, "Lists the nodes").pages("nodes"),
        route!(POST "/nodes/{node}/promote" [ChangeMembers] cluster::promote => NodeView, "Makes a node a voter")
            .pages("nodes"),
        route!(POST "/nodes/{node}/demote" [ChangeMembers] cluster::demote => NodeView, "Makes a voter a learner")
            .pages("nodes"),
        route!(POST "/nodes/{node}/replace" [ChangeMembers] cluster::replace => NodeView,
            "Lets another node vote in place of this one, which leaves")
        .fields(&[parameter("new", Kind::Text, "Number of the node that votes instead").required()])
        .pages("nodes"),
        route!(DELETE "/nodes/{node}" [ChangeMembers] cluster::remove => NodeView,
            "Removes a node from the cluster for good")
        .pages("nodes"),
        route!(POST "/nodes/hand-over" [ChangeMembers] cluster::hand_over => NodeView, "Transfers leadership to another node")
            .fields(&[parameter(
                "from",
                Kind::Text,
                "Number of the node that leads now; if another one does, nothing happens",
            )
            .required()])
            .pages("nodes"),
        route!(GET "/workers" [Workers] cluster::workers => WorkerView, "Lists workers by name")
            .query(&[LIMIT, CURSOR])
            .pages("workers"),
        route!(POST "/workers/{worker}/drain" [DrainWorker] cluster::drain => Switched, "Stops assigning runs to a worker")
            .fields(&[NOTE]),
        route!(POST "/workers/{worker}/undrain" [UndrainWorker] cluster::undrain => Switched,
            "Assigns runs to a worker again"),
        route!(GET "/groups" [ListGroups] upcoming::groups => GroupView, "Lists groups whose capacity is in use")
            .query(&[LIMIT, CURSOR])
            .pages("groups"),
        route!(GET "/spool" [ShowSpool] cluster::spool => SpoolView, "Lists operations that are not in the queue yet")
            .query(&[LIMIT, CURSOR])
            .pages("operations"),
        route!(DELETE "/spool" [ClearSpool] cluster::clear_spool => Cleared, "Removes all operations from the spool"),
        route!(POST "/scheduler/shutdown" [Shutdown] cluster::shutdown => SchedulerState,
            "Shuts the scheduler down: no task starts until it is started again")
        .fields(&[parameter("message", Kind::Text, "Free text")]),
        route!(POST "/scheduler/start" [Start] cluster::start => SchedulerState, "Starts the scheduler again"),
        route!(POST "/scheduler/reset-clock" [ResetClock] cluster::reset_clock => ClockView,
            "Resets the cluster's time after a wrong clock has set it far ahead"),
        route!(GET "/config" [GetConfig] cluster::config => SettingView, "Lists the settings of the cluster")
            .pages("settings"),
        route!(PATCH "/config" [SetConfig] cluster::set_config => SettingView,
            "Changes settings; null returns one to its built-in value")
        .body(Content::Settings)
        .pages("settings"),
        route!(GET "/calendars" [ListCalendars] cluster::calendars => CalendarSummary,
            "Lists the calendars of a namespace")
        .query(&[NAMESPACE])
        .pages("calendars"),
        route!(GET "/calendars/{calendar}" [GetCalendar] cluster::calendar => CalendarView, "Reads a calendar")
            .query(&[NAMESPACE]),
        route!(PUT "/calendars/{calendar}" [SetCalendar] cluster::set_calendar => CalendarHandle,
            "Creates or replaces a calendar: times in which tasks do not run")
        .query(&[NAMESPACE])
        .fields(&[
            parameter("description", Kind::Text, "Free text"),
            parameter(
                "tz",
                Kind::Text,
                "Zone of the days, by its IANA name; by default that of the file, or UTC",
            ),
            parameter("days", Kind::Days, "Whole days"),
            parameter("intervals", Kind::Intervals, "Other times"),
            parameter(
                "url",
                Kind::Text,
                "Address of an iCalendar file that the cluster reads now and every day, instead of days and intervals",
            ),
            parameter("only", Kind::Texts, "With url: only events with one of these texts"),
            parameter("except", Kind::Texts, "With url: no events with one of these texts"),
            parameter("open", Kind::Texts, "With url: days and intervals that stay open"),
            parameter("invert", Kind::Flag, "With url: close the time outside of the events"),
            parameter(
                "strict",
                Kind::Flag,
                "With url: refuse a file that cannot be read completely",
            ),
        ])
        .compares(),
        route!(DELETE "/calendars/{calendar}" [DeleteCalendar] cluster::delete_calendar => Gone,
            "Deletes a calendar that no task uses")
        .query(&[NAMESPACE])
        .compares(),
        route!(GET "/openapi.json" [] openapi::get => Map<String, Value>, "Describes this API"),
    ]
}

fn of_access() -> Vec<Route> {
    let any = |name, help| parameter(name, Kind::Texts, help);
    vec![
        route!(GET "/tokens" [ListTokens] access::tokens => TokenView, "Lists access tokens by ascending id")
            .query(&[LIMIT, CURSOR])
            .pages("tokens"),
        route!(POST "/tokens" [CreateToken] access::create_token => NewToken,
            "Creates a token for a program; only this answer shows it")
        .fields(&[
            parameter("name", Kind::Text, "Name of the token's user"),
            parameter(
                "role",
                Kind::Word(&["viewer", "submitter", "operator", "admin", "worker"]),
                "Role of the token",
            )
            .required(),
            any("namespaces", "Only these namespaces"),
            any("workers", "Prefixes of worker names"),
            any("queues", "Queues that a worker may serve"),
            any("labels", "Labels that a worker may have"),
            parameter(
                "expires_in",
                Kind::Duration,
                "Lifetime; 90d by default, and unlimited for workers",
            ),
            parameter(
                "calls_per_second_max",
                SHORT,
                "Calls per second that the leader accepts",
            ),
        ]),
        route!(DELETE "/tokens/{token}" [RevokeToken] access::revoke_token => Gone, "Revokes a token"),
        route!(GET "/namespaces" [ListNamespaces] access::namespaces => NamespaceView,
            "Lists the namespaces that have rules of their own")
        .pages("namespaces"),
        route!(PUT "/namespaces/{namespace}" [SetNamespace] access::set_namespace => NamespaceView,
            "Sets all rules of a namespace; an absent one allows everything")
        .fields(&[
            any("actions", "Kinds of actions"),
            any("users", "Users that commands may name"),
            any("programs", "Programs that commands may start"),
            parameter(
                "http",
                Kind::Text,
                "Addresses for http tasks and webhooks: public, private, or ranges",
            ),
            any("mail_domains", "Domains to which mails may go"),
            any("images", "Images that containers and Jobs may have"),
            parameter("tasks_max", ANY, "Maximum number of tasks that have not ended"),
        ])
        .compares(),
        route!(DELETE "/namespaces/{namespace}" [DeleteNamespace] access::delete_namespace => Gone,
            "Deletes the rules of a namespace, which then follows those of `default`"),
        route!(GET "/secrets" [ListSecrets] access::secrets => SecretView, "Lists secrets without their values")
            .query(&[ANY_NAMESPACE])
            .pages("secrets"),
        route!(PUT "/secrets/{secret}" [SetSecret] access::set_secret => SecretHandle, "Sets a secret")
            .query(&[NAMESPACE])
            .fields(&[
                parameter("value", Kind::Text, "The value, which no answer repeats").required(),
                any("hosts", "Hosts to which http tasks may send it"),
            ]),
        route!(DELETE "/secrets/{secret}" [DeleteSecret] access::delete_secret => Gone, "Deletes a secret")
            .query(&[NAMESPACE]),
        route!(GET "/trust" [GetTrust] access::trust => TrustView, "Reads the valid cluster keys"),
        route!(POST "/trust/rotate" [RotateKey] access::rotate_key => TrustView, "Gives the cluster a new key")
            .fields(&[parameter("now", Kind::Flag, "Invalidate all older keys at once")]),
        route!(GET "/audit" [Audit] access::audit => AuditLineView, "Reads the audit log, the oldest line first")
            .query(&[
                parameter(
                    "part",
                    Kind::Word(&["cluster", "tasks"]),
                    "Part of the log; `cluster` by default",
                ),
                parameter("since", Kind::Past, "Only lines since this instant"),
                parameter("wait", Kind::Duration, "Wait for a new line: at most 1m"),
                LIMIT,
                CURSOR,
            ])
            .pages("lines"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn each_call_has_a_route_or_a_reason() {
        let mut covered: BTreeSet<Call> = routes().iter().flat_map(|route| route.calls).copied().collect();
        for (call, reason) in WITHOUT_ROUTE {
            assert!(
                covered.insert(call),
                "{call:?} has a route, and a reason to have none: {reason}"
            );
        }
        let missing: Vec<_> = Call::ALL.iter().filter(|call| !covered.contains(call)).collect();
        assert!(
            missing.is_empty(),
            "add routes or reasons to web/src/api/table.rs: {missing:?}"
        );
    }

    #[test]
    fn routes_that_only_read_use_get() {
        for route in routes() {
            assert_eq!(
                route.changes(),
                route.calls.iter().any(|call| call.changes_state()),
                "{} {}",
                route.method,
                route.path
            );
        }
    }

    #[test]
    fn parameters_of_a_route_have_different_names() {
        for route in routes() {
            let mut names = BTreeSet::new();
            let fields = match &route.body {
                Content::Fields(fields) => fields.as_slice(),
                _ => &[],
            };
            for parameter in route.query.iter().chain(fields) {
                assert!(
                    names.insert(parameter.name),
                    "{} {}: {}",
                    route.method,
                    route.path,
                    parameter.name
                );
                assert!(
                    !parameter.help.ends_with('.') && !parameter.help.is_empty(),
                    "{}",
                    parameter.name
                );
            }
        }
    }
}
