//! Routes of the scheduler as a whole: nodes, workers, spool, settings and calendars.

use super::access::DeletedObject;
use super::answer::{Page, json_response, page_response, with_generation_etag};
use super::route::{BodyKind, HandlerResult, NamespaceParameterUse, ParsedRequest, Route, parse_number, route};
use crate::problem::Problem;
use sched_core::Rejection;
use sched_core::text::truncate_for_message;
use sched_document::request::{RequestScope, Time};
use sched_document::view::{
    CalendarSummary, CalendarView, ChangedCalendarView, ClearedSpoolView, ClockView, ClusterCheckView,
    ForgottenWorkerView, NodeView, SchedulerState, SettingView, SpoolView, StatusView, WorkerDrainView, WorkerView,
    format_instant, parse_epoch_day,
};
use sched_proto::v1::change_members_request::Change;
use sched_proto::v1::{self, ReplaceMember};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route!(GET "/status" [Status] status => StatusView, "Describes the cluster, also without a quorum"),
        route!(GET "/check" [Check] check_cluster_health => ClusterCheckView, "Checks for problems, and gives advice"),
        route!(GET "/nodes" [Nodes] list_nodes => NodeView, "Lists the nodes").with_paged_response("nodes"),
        route!(POST "/nodes/{node}/promote" [ChangeMembers] promote => NodeView, "Makes a node a voter")
            .with_paged_response("nodes"),
        route!(POST "/nodes/{node}/demote" [ChangeMembers] demote => NodeView, "Makes a voter a learner")
            .with_paged_response("nodes"),
        route!(POST "/nodes/{node}/replace" [ChangeMembers] replace_node(body: ReplaceNodeRequest) => NodeView,
            "Lets another node vote in place of this one, which leaves")
        .with_paged_response("nodes"),
        route!(DELETE "/nodes/{node}" [ChangeMembers] remove_node => NodeView, "Removes a node from the cluster for good")
            .with_paged_response("nodes"),
        route!(POST "/nodes/hand-over" [ChangeMembers] transfer_leadership(body: TransferLeadershipRequest) => NodeView,
            "Transfers leadership to another node")
        .with_paged_response("nodes"),
        route!(GET "/workers" [Workers] list_workers(query: Page) => WorkerView, "Lists workers by name")
            .with_paged_response("workers"),
        route!(POST "/workers/{worker}/drain" [DrainWorker] drain(body: DrainWorkerBody) => WorkerDrainView,
            "Stops assigning runs to a worker"),
        route!(POST "/workers/{worker}/undrain" [UndrainWorker] undrain => WorkerDrainView,
            "Assigns runs to a worker again"),
        route!(DELETE "/workers/{worker}" [ForgetWorker] forget_worker => ForgottenWorkerView,
            "Forgets a worker that is gone, so that tasks for each worker no longer wait for it"),
        route!(GET "/spool" [ShowSpool] list_spool(query: Page) => SpoolView,
            "Lists operations that are not in the queue yet")
        .with_paged_response("operations"),
        route!(DELETE "/spool" [ClearSpool] clear_spool => ClearedSpoolView, "Removes all operations from the spool"),
        route!(POST "/scheduler/shutdown" [Shutdown] shutdown(body: Shutdown) => SchedulerState,
            "Shuts the scheduler down: no task starts until it is started again"),
        route!(POST "/scheduler/start" [Start] start_scheduler => SchedulerState, "Starts the scheduler again"),
        route!(POST "/scheduler/reset-clock" [ResetClock] reset_clock => ClockView,
            "Resets the cluster's time after a wrong clock has set it far ahead"),
        route!(GET "/config" [GetConfig] get_config => SettingView, "Lists the settings of the cluster")
            .with_paged_response("settings"),
        route!(PATCH "/config" [SetConfig] set_config => SettingView,
            "Changes settings; null returns one to its built-in value")
        .with_body_kind(BodyKind::Settings)
        .with_paged_response("settings"),
        route!(GET "/calendars" [ListCalendars] list_calendars => CalendarSummary, "Lists the calendars of a namespace")
            .with_namespace_parameter(NamespaceParameterUse::OfNames)
            .with_paged_response("calendars"),
        route!(GET "/calendars/{calendar}" [GetCalendar] get_calendar => CalendarView, "Reads a calendar")
            .with_namespace_parameter(NamespaceParameterUse::OfNames),
        route!(PUT "/calendars/{calendar}" [SetCalendar] set_calendar(body: Calendar) => ChangedCalendarView,
            "Creates or replaces a calendar: times in which tasks do not run")
        .with_namespace_parameter(NamespaceParameterUse::OfNames)
        .with_preconditions(),
        route!(DELETE "/calendars/{calendar}" [DeleteCalendar] delete_calendar => DeletedObject,
            "Deletes a calendar that no task uses")
        .with_namespace_parameter(NamespaceParameterUse::OfNames)
        .with_preconditions(),
    ]
}

async fn status(input: &ParsedRequest) -> HandlerResult {
    let reply = input.call_grpc(v1::StatusRequest {}).await?;
    Ok(json_response(&StatusView::new(reply)))
}

async fn check_cluster_health(input: &ParsedRequest) -> HandlerResult {
    let reply = input.call_grpc(v1::CheckRequest::default()).await?;
    Ok(json_response(&ClusterCheckView::new(reply)))
}

fn node_list_response(input: &ParsedRequest, reply: v1::NodesReply) -> HandlerResult {
    page_response(input, reply.nodes.into_iter().map(NodeView::new), "")
}

async fn list_nodes(input: &ParsedRequest) -> HandlerResult {
    let reply = input.call_grpc(v1::NodesRequest {}).await?;
    node_list_response(input, reply)
}

async fn change_members(input: &ParsedRequest, change: Change) -> HandlerResult {
    let request = v1::ChangeMembersRequest { change: Some(change) };
    let reply = input.call_grpc(request).await?;
    node_list_response(input, reply)
}

async fn promote(input: &ParsedRequest) -> HandlerResult {
    change_members(input, Change::Promote(input.path_number("node")?)).await
}

async fn demote(input: &ParsedRequest) -> HandlerResult {
    change_members(input, Change::Demote(input.path_number("node")?)).await
}

async fn remove_node(input: &ParsedRequest) -> HandlerResult {
    change_members(input, Change::Remove(input.path_number("node")?)).await
}

#[derive(Deserialize, JsonSchema)]
struct ReplaceNodeRequest {
    /// Number of the node that votes instead
    new: String,
}

async fn replace_node(input: &ParsedRequest, ReplaceNodeRequest { new }: ReplaceNodeRequest) -> HandlerResult {
    let (old, new) = (input.path_number("node")?, parse_number("new", &new)?);
    change_members(input, Change::Replace(ReplaceMember { old, new })).await
}

#[derive(Deserialize, JsonSchema)]
struct TransferLeadershipRequest {
    /// Number of the node that leads now; if another one does, nothing happens
    from: String,
}

async fn transfer_leadership(
    input: &ParsedRequest,
    TransferLeadershipRequest { from }: TransferLeadershipRequest,
) -> HandlerResult {
    let from = parse_number("from", &from)?;
    change_members(input, Change::HandOver(v1::HandOver { from })).await
}

async fn list_workers(input: &ParsedRequest, page: Page) -> HandlerResult {
    page.fetch_and_respond(input, v1::WorkersRequest::default(), WorkerView::new).await
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(default)]
struct DrainWorkerBody {
    /// Free text
    note: String,
}

async fn drain(input: &ParsedRequest, DrainWorkerBody { note }: DrainWorkerBody) -> HandlerResult {
    let worker = input.path_param("worker").to_owned();
    let request = v1::DrainWorkerRequest { request: None, worker: worker.clone(), note };
    input.call_grpc(request).await?;
    Ok(json_response(&WorkerDrainView { worker, drained: true }))
}

async fn undrain(input: &ParsedRequest) -> HandlerResult {
    let worker = input.path_param("worker").to_owned();
    let request = v1::UndrainWorkerRequest { request: None, worker: worker.clone() };
    input.call_grpc(request).await?;
    Ok(json_response(&WorkerDrainView { worker, drained: false }))
}

async fn forget_worker(input: &ParsedRequest) -> HandlerResult {
    let worker = input.path_param("worker").to_owned();
    let request = v1::ForgetWorkerRequest { request: None, worker: worker.clone() };
    input.call_grpc(request).await?;
    Ok(json_response(&ForgottenWorkerView { worker }))
}

async fn list_spool(input: &ParsedRequest, page: Page) -> HandlerResult {
    page.fetch_and_respond(input, v1::ShowSpoolRequest::default(), SpoolView::new).await
}

async fn clear_spool(input: &ParsedRequest) -> HandlerResult {
    let request = v1::ClearSpoolRequest { request: None };
    let removed = input.call_grpc(request).await?.removed;
    Ok(json_response(&ClearedSpoolView { removed }))
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(default)]
struct Shutdown {
    /// Free text
    message: String,
}

async fn shutdown(input: &ParsedRequest, Shutdown { message }: Shutdown) -> HandlerResult {
    let request = v1::ShutdownRequest { request: None, message };
    input.call_grpc(request).await?;
    Ok(json_response(&SchedulerState { state: "SHUTDOWN" }))
}

async fn start_scheduler(input: &ParsedRequest) -> HandlerResult {
    let request = v1::StartRequest { request: None };
    input.call_grpc(request).await?;
    Ok(json_response(&SchedulerState { state: "RUNNING" }))
}

async fn reset_clock(input: &ParsedRequest) -> HandlerResult {
    let request = v1::ResetClockRequest { request: None };
    let reply = input.call_grpc(request).await?;
    Ok(json_response(&ClockView { now: format_instant(reply.now_unix_ms) }))
}

fn setting_list_response(input: &ParsedRequest, reply: v1::ConfigReply) -> HandlerResult {
    page_response(input, reply.settings.into_iter().map(SettingView::from), "")
}

async fn get_config(input: &ParsedRequest) -> HandlerResult {
    let reply = input.call_grpc(v1::GetConfigRequest {}).await?;
    setting_list_response(input, reply)
}

/// Returns the texts of a setting's value.
fn setting_values(key: &str, value: &Value) -> Result<Vec<String>, Problem> {
    let text = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(flag) => Some(flag.to_string()),
        _ => None,
    };
    let texts = match value {
        Value::Array(items) => items.iter().map(text).collect(),
        value => text(value).map(|text| vec![text]),
    };
    let problem =
        || Rejection::invalid(key, "is not a text, a number or a list of them; null returns to the built-in value");
    texts.ok_or_else(|| problem().into())
}

/// Sets the settings of the body; `null` returns one to its built-in value.
async fn set_config(input: &ParsedRequest) -> HandlerResult {
    let (mut set, mut unset) = (Vec::new(), Vec::new());
    for (key, value) in &input.fields {
        if value.is_null() {
            unset.push(key.clone());
        } else {
            set.extend(setting_values(key, value)?.into_iter().map(|text| v1::Param::new(key, text)));
        }
    }
    let request = v1::SetConfigRequest { request: None, set, unset };
    let reply = input.call_grpc(request).await?;
    setting_list_response(input, reply)
}

async fn list_calendars(input: &ParsedRequest) -> HandlerResult {
    let namespace = input.namespace().to_owned();
    let reply = input.call_grpc(v1::ListCalendarsRequest { namespace }).await?;
    let calendars = reply.calendars.into_iter();
    page_response(input, calendars.map(CalendarSummary::from), "")
}

async fn get_calendar(input: &ParsedRequest) -> HandlerResult {
    let request = v1::GetCalendarRequest {
        namespace: input.namespace().to_owned(),
        name: input.path_param("calendar").to_owned(),
    };
    let reply = input.call_grpc(request).await?;
    let generation = reply.generation;
    let view = CalendarView::new(input.path_param("calendar"), reply);
    Ok(with_generation_etag(json_response(&view), generation))
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(default)]
struct Calendar {
    /// Free text
    description: String,
    /// Zone of the days, by its IANA name; by default that of the file, or UTC
    tz: String,
    /// Whole days, for example 2027-12-24
    #[schemars(extend("items" = { "type": "string", "format": "date" }))]
    days: Vec<String>,
    /// Other times
    intervals: Vec<Interval>,
    /// Address of an iCalendar file that the cluster reads now and every day, instead of days and intervals
    url: Option<String>,
    /// With url: only events with one of these texts
    only: Vec<String>,
    /// With url: no events with one of these texts
    except: Vec<String>,
    /// With url: days and intervals that stay open
    open: Vec<String>,
    /// With url: close the time outside of the events
    invert: bool,
    /// With url: refuse a file that cannot be read completely
    strict: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(title = r#"an interval, for example {"from": "2027-03-01T18:00:00Z", "to": "2027-03-02T06:00:00Z"}"#)]
struct Interval {
    from: Time,
    to: Time,
}

impl Calendar {
    fn into_message(self, scope: &RequestScope<'_>) -> Result<v1::Calendar, Rejection> {
        let of_source = [
            ("only", !self.only.is_empty()),
            ("except", !self.except.is_empty()),
            ("open", !self.open.is_empty()),
            ("invert", self.invert),
            ("strict", self.strict),
        ];
        if let Some((field, _)) = of_source.into_iter().find(|(_, is_given)| *is_given && self.url.is_none()) {
            return Err(Rejection::invalid(field, "applies only to a file; expected its address in url"));
        }
        let not_a_date = |text: &str| {
            Rejection::invalid(
                "days",
                format!("{:?} is not a date, for example 2027-12-24", truncate_for_message(text)),
            )
        };
        let days = self.days.iter().map(|text| parse_epoch_day(text).ok_or_else(|| not_a_date(text)));
        let intervals = self.intervals.iter().map(|Interval { from, to }| {
            match (from.unix_ms("intervals", scope)?, to.unix_ms("intervals", scope)?) {
                (from_unix_ms, to_unix_ms) if from_unix_ms < to_unix_ms => {
                    Ok(v1::ClosedInterval { from_unix_ms, to_unix_ms })
                }
                _ => Err(Rejection::invalid("intervals", "one does not end after its beginning")),
            }
        });
        Ok(v1::Calendar {
            days: days.collect::<Result<_, _>>()?,
            intervals: intervals.collect::<Result<_, _>>()?,
            source: self.url.map(|url| v1::CalendarSource {
                url,
                zone: self.tz.clone(),
                only_texts: self.only,
                except_texts: self.except,
                open: self.open,
                invert: self.invert,
                strict: self.strict,
                ..v1::CalendarSource::default()
            }),
            description: self.description,
            zone: self.tz,
        })
    }
}

async fn set_calendar(input: &ParsedRequest, calendar: Calendar) -> HandlerResult {
    let calendar = calendar.into_message(&input.request_scope())?;
    let name = input.path_param("calendar").to_owned();
    let request = v1::SetCalendarRequest {
        request: None,
        namespace: input.namespace().to_owned(),
        name: name.clone(),
        calendar: Some(calendar),
        generation: input.condition.generation()?,
    };
    let reply = input.call_grpc(request).await?;
    let generation = reply.generation;
    Ok(with_generation_etag(json_response(&ChangedCalendarView::new(&name, reply)), generation))
}

async fn delete_calendar(input: &ParsedRequest) -> HandlerResult {
    let name = input.path_param("calendar").to_owned();
    let request = v1::DeleteCalendarRequest {
        request: None,
        namespace: input.namespace().to_owned(),
        name: name.clone(),
        generation: input.condition.generation()?,
    };
    input.call_grpc(request).await?;
    Ok(json_response(&DeletedObject { deleted: name }))
}
