//! HTTP routes for the scheduler as a whole: nodes, workers, spool, settings and calendars.

use sched_core::Rejection;
use sched_core::text::truncate_for_message;
use sched_document::request::{RequestScope, Time};
use sched_document::view::{ForgottenWorkerView, SchedulerState, WorkerDrainView};
use sched_proto::show::parse_epoch_day;
use sched_proto::v1::change_members_request::Change;
use sched_proto::v1::{self, ReplaceMember};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use super::plain::plain;
use super::route::{BodyKind, ParsedRequest, Route, parse_number};
use crate::error::HttpError;

pub(super) fn routes() -> Vec<Route> {
    vec![
        // Health
        plain!(GET "/status" StatusRequest, "Describes the cluster, also without a quorum")
            .document(),
        plain!(GET "/check" CheckRequest, "Checks for problems, and gives advice").document(),
        // Nodes
        plain!(GET "/nodes" NodesRequest, "Lists the nodes").list("nodes", |reply| reply.nodes),
        plain!(POST "/nodes/{node}/promote" ChangeMembersRequest, "Makes a node a voter")
            .request(|input| change_member(input, Change::Promote))
            .list("nodes", |reply| reply.nodes),
        plain!(POST "/nodes/{node}/demote" ChangeMembersRequest, "Makes a voter a learner")
            .request(|input| change_member(input, Change::Demote))
            .list("nodes", |reply| reply.nodes),
        plain!(
            POST "/nodes/{node}/replace" ChangeMembersRequest,
            "Lets another node vote in place of this one, which leaves"
        )
        .body_struct(replace_node)
        .list("nodes", |reply| reply.nodes),
        plain!(
            DELETE "/nodes/{node}" ChangeMembersRequest,
            "Removes a node from the cluster for good"
        )
        .request(|input| change_member(input, Change::Remove))
        .list("nodes", |reply| reply.nodes),
        plain!(POST "/nodes/hand-over" ChangeMembersRequest, "Transfers leadership to another node")
            .body_struct(transfer_leadership)
            .list("nodes", |reply| reply.nodes),
        // Workers
        plain!(GET "/workers" WorkersRequest, "Lists workers by name").pages("workers"),
        plain!(
            POST "/workers/{worker}/drain" DrainWorkerRequest { worker: path, note: body },
            "Stops assigning runs to a worker"
        )
        .view(|input, _| WorkerDrainView { worker: input.path_param.clone(), drained: true }),
        plain!(
            POST "/workers/{worker}/undrain" UndrainWorkerRequest { worker: path },
            "Assigns runs to a worker again"
        )
        .view(|input, _| WorkerDrainView { worker: input.path_param.clone(), drained: false }),
        plain!(
            DELETE "/workers/{worker}" ForgetWorkerRequest { worker: path },
            "Forgets a worker that is gone, so that tasks for each worker no longer wait for it"
        )
        .view(|input, _| ForgottenWorkerView { worker: input.path_param.clone() }),
        // Spool and scheduler
        plain!(GET "/spool" ShowSpoolRequest, "Lists operations that are not in the queue yet")
            .pages("operations"),
        plain!(DELETE "/spool" ClearSpoolRequest, "Removes all operations from the spool")
            .document(),
        plain!(
            POST "/scheduler/shutdown" ShutdownRequest { message: body },
            "Shuts the scheduler down: no task starts until it is started again"
        )
        .view(|_, _| SchedulerState { state: "SHUTDOWN" }),
        plain!(POST "/scheduler/start" StartRequest, "Starts the scheduler again")
            .view(|_, _| SchedulerState { state: "RUNNING" }),
        plain!(
            POST "/scheduler/reset-clock" ResetClockRequest,
            "Resets the cluster's time after a wrong clock has set it far ahead"
        )
        .document(),
        // Settings
        plain!(GET "/config" GetConfigRequest, "Lists the settings of the cluster")
            .list("settings", |reply| reply.settings),
        plain!(
            PATCH "/config" SetConfigRequest,
            "Changes settings; null returns one to its built-in value"
        )
        .request(config_request)
        .list("settings", |reply| reply.settings)
        .with_body_kind(BodyKind::Settings),
        // Calendars
        plain!(
            GET "/calendars" ListCalendarsRequest { namespace: namespace },
            "Lists the calendars of a namespace"
        )
        .list("calendars", |reply| reply.calendars),
        plain!(
            GET "/calendars/{calendar}" GetCalendarRequest { name: path, namespace: namespace },
            "Reads a calendar"
        )
        .versioned(|calendar| calendar.generation),
        plain!(
            PUT "/calendars/{calendar}" SetCalendarRequest {
                name: path,
                namespace: namespace,
                generation: if_match
            },
            "Creates or replaces a calendar: times in which tasks do not run"
        )
        .body_struct(calendar_request)
        .versioned(|calendar| calendar.generation),
        plain!(
            DELETE "/calendars/{calendar}" DeleteCalendarRequest {
                name: path,
                namespace: namespace,
                generation: if_match
            },
            "Deletes a calendar that no task uses"
        )
        .deleted(),
    ]
}

/// Builds the request that applies a membership `change` to the node named in the URL path.
fn change_member(
    input: &ParsedRequest,
    change: impl Fn(u64) -> Change,
) -> Result<v1::ChangeMembersRequest, HttpError> {
    let node = parse_number("node", &input.path_param)?;
    Ok(v1::ChangeMembersRequest { change: Some(change(node)) })
}

#[derive(Deserialize, JsonSchema)]
struct ReplaceNodeRequest {
    /// Id of the node that becomes a voter in place of the old node
    new: String,
}

fn replace_node(
    input: &ParsedRequest,
    body: ReplaceNodeRequest,
) -> Result<v1::ChangeMembersRequest, HttpError> {
    let new = parse_number("new", &body.new)?;
    change_member(input, |old| Change::Replace(ReplaceMember { old, new }))
}

#[derive(Deserialize, JsonSchema)]
struct TransferLeadershipRequest {
    /// Id of the current leader; nothing happens if another node is the leader
    from: String,
}

fn transfer_leadership(
    _: &ParsedRequest,
    body: TransferLeadershipRequest,
) -> Result<v1::ChangeMembersRequest, HttpError> {
    let from = parse_number("from", &body.from)?;
    let change = Change::HandOver(v1::HandOver { from });
    Ok(v1::ChangeMembersRequest { change: Some(change) })
}

/// Converts the value of a setting to a string. The items of a list are joined with commas.
fn setting_param(key: &str, value: &Value) -> Result<v1::Param, Rejection> {
    match value {
        Value::String(text) => Ok(v1::Param::new(key, text)),
        Value::Number(_) | Value::Bool(_) => Ok(v1::Param::new(key, value.to_string())),
        Value::Array(items) if !items.iter().any(Value::is_array) => {
            let mut texts = Vec::new();
            for item in items {
                texts.push(setting_param(key, item)?.value);
            }
            Ok(v1::Param::new(key, texts.join(",")))
        }
        _ => Err(Rejection::invalid(
            key,
            "is not a text, a number or a list of them; null returns to the built-in value",
        )),
    }
}

/// Reads the settings from the request body. `null` resets a setting to its built-in value.
fn config_request(input: &ParsedRequest) -> Result<v1::SetConfigRequest, HttpError> {
    let mut set = Vec::new();
    let mut unset = Vec::new();
    for (key, value) in &input.fields {
        match value {
            Value::Null => unset.push(key.clone()),
            _ => set.push(setting_param(key, value)?),
        }
    }

    Ok(v1::SetConfigRequest { request: None, set, unset })
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(default)]
struct Calendar {
    /// Free-text description of the calendar
    description: String,
    /// IANA time zone for the days; defaults to the iCalendar file's zone, or else UTC
    tz: String,
    /// Whole days on which tasks do not run, for example 2027-12-24
    #[schemars(extend("items" = { "type": "string", "format": "date" }))]
    days: Vec<String>,
    /// Time intervals in which tasks do not run
    intervals: Vec<Interval>,
    /// URL of an iCalendar file to use instead of days and intervals; the cluster reads it
    /// immediately and once a day
    url: Option<String>,
    /// Use only events that contain one of these strings; requires url
    only: Vec<String>,
    /// Ignore events that contain one of these strings; requires url
    except: Vec<String>,
    /// Days and intervals in which tasks may run even if the iCalendar file excludes them; requires
    /// url
    open: Vec<String>,
    /// Let tasks run only during the file's events; requires url
    invert: bool,
    /// Reject a file that cannot be read completely; requires url
    strict: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(title = "an interval, for example \
    {\"from\": \"2027-03-01T18:00:00Z\", \"to\": \"2027-03-02T06:00:00Z\"}")]
struct Interval {
    from: Time,
    to: Time,
}

impl Interval {
    fn to_message(&self, scope: &RequestScope<'_>) -> Result<v1::ClosedInterval, Rejection> {
        let from_unix_ms = self.from.unix_ms("intervals", scope)?;
        let to_unix_ms = self.to.unix_ms("intervals", scope)?;
        if to_unix_ms <= from_unix_ms {
            return Err(Rejection::invalid("intervals", "one does not end after its beginning"));
        }
        Ok(v1::ClosedInterval { from_unix_ms, to_unix_ms })
    }
}

impl Calendar {
    /// Validates the calendar, and converts it to its gRPC form.
    fn into_message(self, scope: &RequestScope<'_>) -> Result<v1::Calendar, Rejection> {
        if self.url.is_none()
            && let Some(field) = self.first_file_option()
        {
            let message = "applies only to a file; expected its address in url";
            return Err(Rejection::invalid(field, message));
        }

        let days = self.days.iter().map(|text| parse_day(text)).collect::<Result<_, _>>()?;
        let intervals = self
            .intervals
            .iter()
            .map(|interval| interval.to_message(scope))
            .collect::<Result<_, _>>()?;

        let source = self.url.map(|url| v1::CalendarSource {
            url,
            zone: self.tz.clone(),
            only_texts: self.only,
            except_texts: self.except,
            open: self.open,
            invert: self.invert,
            strict: self.strict,
            ..v1::CalendarSource::default()
        });
        Ok(v1::Calendar { days, intervals, source, description: self.description, zone: self.tz })
    }

    /// Returns the name of the first field that is set and applies only to an iCalendar file.
    fn first_file_option(&self) -> Option<&'static str> {
        let options = [
            ("only", !self.only.is_empty()),
            ("except", !self.except.is_empty()),
            ("open", !self.open.is_empty()),
            ("invert", self.invert),
            ("strict", self.strict),
        ];
        options.into_iter().find(|(_, is_set)| *is_set).map(|(name, _)| name)
    }
}

/// Parses a date of a calendar as a number of days since 1970.
fn parse_day(text: &str) -> Result<i32, Rejection> {
    parse_epoch_day(text).ok_or_else(|| {
        let text = truncate_for_message(text);
        Rejection::invalid("days", format!("{text:?} is not a date, for example 2027-12-24"))
    })
}

fn calendar_request(
    input: &ParsedRequest,
    calendar: Calendar,
) -> Result<v1::SetCalendarRequest, HttpError> {
    let calendar = calendar.into_message(&input.request_scope())?;
    Ok(v1::SetCalendarRequest { calendar: Some(calendar), ..Default::default() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn list_becomes_one_setting() {
        assert_eq!(
            setting_param("notify", &json!(["ops", "pager"])),
            Ok(v1::Param::new("notify", "ops,pager"))
        );
        assert!(setting_param("notify", &json!([["ops"]])).is_err());
    }
}
