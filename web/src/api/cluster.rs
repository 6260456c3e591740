//! Routes of the scheduler as a whole: nodes, workers, spool, settings and calendars.

use super::answer::{json, page, with_generation};
use super::route::{Answer, Input};
use crate::problem::Problem;
use sched_core::Reject;
use sched_document::view::{
    CalendarHandle, CalendarSummary, CalendarView, CheckView, Cleared, ClockView, NodeView, SchedulerState,
    SettingView, SpoolView, StatusView, Switched, WorkerView, instant,
};
use sched_proto::v1::change_members_request::Change;
use sched_proto::v1::{self, HandOver, ReplaceMember};
use serde_json::Value;

pub(super) async fn status(input: Input) -> Answer {
    let reply = input.scheduler().status(v1::StatusRequest {}).await?.into_inner();
    Ok(json(&StatusView::new(reply)))
}

pub(super) async fn check(input: Input) -> Answer {
    let reply = input.scheduler().check(v1::CheckRequest::default()).await?.into_inner();
    Ok(json(&CheckView::new(reply)))
}

fn node_list(input: &Input, reply: v1::NodesReply) -> Answer {
    let nodes: Vec<_> = reply.nodes.into_iter().map(NodeView::new).collect();
    page(input, "nodes", &nodes, "")
}

pub(super) async fn nodes(input: Input) -> Answer {
    let reply = input.scheduler().nodes(v1::NodesRequest {}).await?.into_inner();
    node_list(&input, reply)
}

async fn change_members(input: &Input, change: Change) -> Answer {
    let request = v1::ChangeMembersRequest { change: Some(change) };
    let reply = input.scheduler().change_members(request).await?.into_inner();
    node_list(input, reply)
}

pub(super) async fn promote(input: Input) -> Answer {
    change_members(&input, Change::Promote(input.number("node")?)).await
}

pub(super) async fn demote(input: Input) -> Answer {
    change_members(&input, Change::Demote(input.number("node")?)).await
}

pub(super) async fn remove(input: Input) -> Answer {
    change_members(&input, Change::Remove(input.number("node")?)).await
}

pub(super) async fn replace(input: Input) -> Answer {
    let (old, new) = (input.number("node")?, input.values.number("new")?.unwrap_or_default());
    change_members(&input, Change::Replace(ReplaceMember { old, new })).await
}

pub(super) async fn hand_over(input: Input) -> Answer {
    let from = input.values.number("from")?.unwrap_or_default();
    change_members(&input, Change::HandOver(HandOver { from })).await
}

pub(super) async fn workers(input: Input) -> Answer {
    let request = v1::WorkersRequest {
        limit: input.values.number("limit")?.unwrap_or(0),
        cursor: input.values.text_or_empty("cursor"),
    };
    let reply = input.scheduler().workers(request).await?.into_inner();
    let workers: Vec<_> = reply.workers.into_iter().map(WorkerView::new).collect();
    page(&input, "workers", &workers, &reply.cursor)
}

pub(super) async fn drain(input: Input) -> Answer {
    let worker = input.part("worker").to_owned();
    let request = v1::DrainWorkerRequest {
        request: input.key.call(""),
        worker: worker.clone(),
        note: input.values.text_or_empty("note"),
    };
    input.scheduler().drain_worker(request).await?;
    Ok(json(&Switched { worker, drained: true }))
}

pub(super) async fn undrain(input: Input) -> Answer {
    let worker = input.part("worker").to_owned();
    let request = v1::UndrainWorkerRequest {
        request: input.key.call(""),
        worker: worker.clone(),
    };
    input.scheduler().undrain_worker(request).await?;
    Ok(json(&Switched { worker, drained: false }))
}

pub(super) async fn spool(input: Input) -> Answer {
    let request = v1::ShowSpoolRequest {
        limit: input.values.number("limit")?.unwrap_or(0),
        cursor: input.values.text_or_empty("cursor"),
    };
    let reply = input.scheduler().show_spool(request).await?.into_inner();
    let operations: Vec<_> = reply.ops.into_iter().map(SpoolView::new).collect();
    page(&input, "operations", &operations, &reply.cursor)
}

pub(super) async fn clear_spool(input: Input) -> Answer {
    let request = v1::ClearSpoolRequest {
        request: input.key.call(""),
    };
    let removed = input.scheduler().clear_spool(request).await?.into_inner().removed;
    Ok(json(&Cleared { removed }))
}

pub(super) async fn shutdown(input: Input) -> Answer {
    let request = v1::ShutdownRequest {
        request: input.key.call(""),
        message: input.values.text_or_empty("message"),
    };
    input.scheduler().shutdown(request).await?;
    Ok(json(&SchedulerState { state: "SHUTDOWN" }))
}

pub(super) async fn start(input: Input) -> Answer {
    let request = v1::StartRequest {
        request: input.key.call(""),
    };
    input.scheduler().start(request).await?;
    Ok(json(&SchedulerState { state: "RUNNING" }))
}

pub(super) async fn reset_clock(input: Input) -> Answer {
    let request = v1::ResetClockRequest {
        request: input.key.call(""),
    };
    let reply = input.scheduler().reset_clock(request).await?.into_inner();
    Ok(json(&ClockView {
        now: instant(reply.now_unix_ms),
    }))
}

fn setting_list(input: &Input, reply: v1::ConfigReply) -> Answer {
    let settings: Vec<_> = reply.settings.into_iter().map(SettingView::from).collect();
    page(input, "settings", &settings, "")
}

pub(super) async fn config(input: Input) -> Answer {
    let reply = input
        .scheduler()
        .get_config(v1::GetConfigRequest {})
        .await?
        .into_inner();
    setting_list(&input, reply)
}

/// Returns the texts of a setting's value.
fn texts(key: &str, value: &Value) -> Result<Vec<String>, Problem> {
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
    let problem = || {
        Reject::invalid(
            key,
            "is not a text, a number or a list of them; null returns to the built-in value",
        )
    };
    texts.ok_or_else(|| problem().into())
}

/// Sets the settings of the body; `null` returns one to its built-in value.
pub(super) async fn set_config(input: Input) -> Answer {
    let (mut set, mut unset) = (Vec::new(), Vec::new());
    for (key, value) in input.json.as_object().into_iter().flatten() {
        if value.is_null() {
            unset.push(key.clone());
        } else {
            set.extend(texts(key, value)?.into_iter().map(|text| v1::Param::new(key, text)));
        }
    }
    let request = v1::SetConfigRequest {
        request: input.key.call(""),
        set,
        unset,
    };
    let reply = input.scheduler().set_config(request).await?.into_inner();
    setting_list(&input, reply)
}

pub(super) async fn calendars(input: Input) -> Answer {
    let namespace = input.namespace().to_owned();
    let reply = input
        .scheduler()
        .list_calendars(v1::ListCalendarsRequest { namespace })
        .await?;
    let calendars = reply.into_inner().calendars.into_iter();
    let calendars: Vec<_> = calendars.map(CalendarSummary::from).collect();
    page(&input, "calendars", &calendars, "")
}

pub(super) async fn calendar(input: Input) -> Answer {
    let request = v1::GetCalendarRequest {
        namespace: input.namespace().to_owned(),
        name: input.part("calendar").to_owned(),
    };
    let reply = input.scheduler().get_calendar(request).await?.into_inner();
    let generation = reply.generation;
    let view = CalendarView::new(input.part("calendar"), reply);
    Ok(with_generation(json(&view), generation))
}

pub(super) async fn set_calendar(input: Input) -> Answer {
    let values = &input.values;
    let interval = |(from, to): (sched_core::Timestamp, sched_core::Timestamp)| v1::ClosedInterval {
        from_unix_ms: from.as_millis(),
        to_unix_ms: to.as_millis(),
    };
    let source = values.text("url").map(|url| v1::CalendarSource {
        url: url.to_owned(),
        zone: values.text_or_empty("tz"),
        only_texts: values.list("only").to_vec(),
        except_texts: values.list("except").to_vec(),
        open: values.list("open").to_vec(),
        invert: values.has("invert"),
        strict: values.has("strict"),
        ..v1::CalendarSource::default()
    });
    let of_source = ["only", "except", "open", "invert", "strict"];
    if let Some(field) = of_source
        .into_iter()
        .find(|field| source.is_none() && values.has(field))
    {
        return Err(Reject::invalid(field, "applies only to a file; expected its address in url").into());
    }
    let calendar = v1::Calendar {
        description: values.text_or_empty("description"),
        zone: values.text_or_empty("tz"),
        days: values.days("days"),
        intervals: values.intervals("intervals").into_iter().map(interval).collect(),
        source,
    };
    let name = input.part("calendar").to_owned();
    let request = v1::SetCalendarRequest {
        request: input.key.call(""),
        namespace: input.namespace().to_owned(),
        name: name.clone(),
        calendar: Some(calendar),
        generation: input.condition.generation()?,
    };
    let reply = input.scheduler().set_calendar(request).await?.into_inner();
    let generation = reply.generation;
    Ok(with_generation(json(&CalendarHandle::new(&name, reply)), generation))
}

pub(super) async fn delete_calendar(input: Input) -> Answer {
    let name = input.part("calendar").to_owned();
    let request = v1::DeleteCalendarRequest {
        request: input.key.call(""),
        namespace: input.namespace().to_owned(),
        name: name.clone(),
        generation: input.condition.generation()?,
    };
    input.scheduler().delete_calendar(request).await?;
    Ok(json(&super::access::Gone { deleted: name }))
}
