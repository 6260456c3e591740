//! Calendars: named lists of *closed* days and intervals, such as holidays, which tasks can leave
//! out of their schedules. The leader sets and deletes them; any node can read them.
//!
//! If a calendar has a source URL, the leader fetches it before accepting the calendar. A wrong URL
//! is therefore reported to the caller at once.

use std::sync::LazyLock;

use sched_core::Rejection;
use sched_core::access::{Access, NamespaceRules};
use sched_core::api_method::ApiMethod;
use sched_core::calendar::{Calendar, CalendarSource, CalendarSpec, SourceStatus};
use sched_core::command::Command;
use sched_core::limits::CALENDARS_MAX;
use sched_core::schedule::ClosedTimes;
use sched_core::tables::{Key, View, keys, read_record};
use sched_core::task::validate;
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::v1;
use sched_worker::executors::on_behalf_of;

use super::tasks::changes::key_reused_error;
use super::{CallerApi, redact};
use crate::schedules::calendar_fetch::{self, FetchedCalendar};
use crate::shared::StopOnFault;
use crate::shared::shares::{Pool, QuotaKey};
use crate::status;
use crate::status::ApiError;

/// A reply lists at most this many of the tasks that use a calendar.
const LISTED_CALENDAR_USERS_MAX: usize = 100;

/// Maximum number of calendar sources that one namespace may fetch at the same time. Each source
/// can be up to 16 MiB in size.
const CONCURRENT_FETCHES_MAX: usize = 4;

/// Retry delay for a request that finds no free permit to fetch its source.
const FETCH_RETRY_AFTER_MS: u64 = 500;

static FETCHES: LazyLock<Pool> = LazyLock::new(|| Pool::new(CONCURRENT_FETCHES_MAX));

/// Creates or replaces a calendar, and replies with the size of the stored calendar.
pub(crate) async fn set(
    api: &CallerApi,
    mut request: v1::SetCalendarRequest,
) -> Result<v1::SetCalendarReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let (namespace, name) = from_wire::calendar_name(request.namespace, request.name)?;
    let mut calendar = from_wire::calendar(request.calendar)?;
    validate::validate_calendar(&calendar)?;

    // Look for a repeated request before proposing, so that it does not fetch the source again.
    let mut warnings = Vec::new();
    let repeated =
        context.reply_for_repeated_request(&api.replica.view(), ApiMethod::SetCalendar)?;
    let reply = if let Some(reply) = repeated {
        reply
    } else {
        if let Some(source) = calendar.source.take() {
            FetchedCalendar { calendar, warnings } =
                fetch_source(api, &namespace, (calendar, *source)).await?;
        }
        // Compile the calendar only to validate its time zone. The result is not kept.
        ClosedTimes::compile(&calendar, &*api.zones)
            .map_err(|error| Rejection::invalid("calendar.zone", error.to_string()))?;

        let command = Command::SetCalendar {
            namespace: namespace.clone(),
            name: name.clone(),
            calendar: Box::new(calendar),
            generation: request.generation,
        };
        context.propose(api, command).await?
    };
    let reply = to_wire::set_calendar_reply(&reply).ok_or_else(key_reused_error)?;

    // The numbers come from the stored calendar, which another request may have changed in the
    // meantime.
    let stored: Option<Calendar> =
        read_record(&api.replica.view(), &Key::Calendar(&namespace, &name)).or_stop();
    let summary =
        stored.map(|calendar| to_wire::calendar_summary(&name, &calendar)).unwrap_or_default();
    Ok(v1::SetCalendarReply {
        name,
        days: summary.days,
        intervals: summary.intervals,
        warnings,
        ..reply
    })
}

/// Fetches a new calendar from its source URL, after checking that the caller may use that source.
async fn fetch_source(
    api: &CallerApi,
    namespace: &str,
    (calendar, source): (CalendarSpec, CalendarSource),
) -> Result<FetchedCalendar, ApiError> {
    if calendar.entry_count() > 0 {
        let message = "days and intervals come from the address; leave them out, or leave out the \
                       address";
        return Err(Rejection::invalid("days", message).into());
    }

    let rules = {
        let view = api.replica.view();
        let access = api.caller.authorize(&view, ApiMethod::SetCalendar)?;
        access.check_method(ApiMethod::SetCalendar, Some(namespace))?;
        NamespaceRules::read(&view, namespace).or_stop()
    };

    let now = api.leader_time().await?;
    let Some(_permit) = FETCHES.try_take(QuotaKey::from_name(namespace)) else {
        let message = "the leader is reading other calendars";
        return Err(status::overloaded(message, FETCH_RETRY_AFTER_MS).into());
    };

    let fetch = calendar_fetch::read(&api.zones, &rules, (calendar.description, source), now);
    let fetched = on_behalf_of(namespace, fetch).await;
    Ok(fetched.map_err(|message| status::invalid_field("url", message))?)
}

/// Returns the calendar's source, and redacts the parts that the caller may not see. Returns `None`
/// if the calendar has no source.
fn visible_source(
    view: &impl View,
    access: &Access,
    namespace: &str,
    name: &str,
    calendar: &CalendarSpec,
) -> Option<v1::CalendarSource> {
    let source = calendar.source.as_deref()?;
    let key = Key::SourceStatus(namespace, name);
    let status: Option<SourceStatus> = read_record(view, &key).or_stop();

    let wire = to_wire::calendar_source(source, status.as_ref());
    Some(redact::redact_source(access, namespace, wire))
}

pub(crate) async fn delete(
    api: &CallerApi,
    mut request: v1::DeleteCalendarRequest,
) -> Result<v1::DeleteCalendarReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let (namespace, name) = from_wire::calendar_name(request.namespace, request.name)?;
    let command = Command::DeleteCalendar { namespace, name, generation: request.generation };
    context.propose(api, command).await?;
    Ok(v1::DeleteCalendarReply {})
}

pub(crate) async fn get(
    api: &CallerApi,
    request: v1::GetCalendarRequest,
) -> Result<v1::GetCalendarReply, ApiError> {
    let (namespace, name) = from_wire::calendar_name(request.namespace, request.name)?;
    let (view, access) = api.read(ApiMethod::GetCalendar).await?;
    access.check_method(ApiMethod::GetCalendar, Some(&namespace))?;

    let key = Key::Calendar(&namespace, &name);
    let stored: Option<Calendar> = read_record(&view, &key).or_stop();
    let Some(calendar) = stored else {
        let subject = format!("calendar {name:?} in namespace {namespace:?}");
        return Err(status::not_found(subject).into());
    };

    let uses = keys::CalendarUse::with(&namespace).with(&name);
    let users = uses.ids(&view, LISTED_CALENDAR_USERS_MAX).or_stop();
    let source = visible_source(&view, &access, &namespace, &name, &calendar.spec);
    Ok(v1::GetCalendarReply {
        name,
        calendar: Some(v1::Calendar { source, ..to_wire::calendar(&calendar.spec) }),
        generation: calendar.generation,
        changed_at_unix_ms: calendar.changed_at.as_millis(),
        used_by: users.iter().map(|id| id.0).collect(),
    })
}

pub(crate) async fn list(
    api: &CallerApi,
    request: v1::ListCalendarsRequest,
) -> Result<v1::ListCalendarsReply, ApiError> {
    // The name is a placeholder; only the namespace is used.
    let (namespace, _) = from_wire::calendar_name(request.namespace, "any".to_owned())?;
    let (view, access) = api.read(ApiMethod::ListCalendars).await?;
    access.check_method(ApiMethod::ListCalendars, Some(&namespace))?;

    let limit = CALENDARS_MAX as usize;
    let records = keys::Calendar::with(&namespace).records::<Calendar>(&view, limit).or_stop();
    let mut calendars = Vec::new();
    for (key, calendar) in records {
        let (_, name) = keys::Calendar::decode(&key).unwrap_or_default();
        calendars.push(v1::CalendarSummary {
            source: visible_source(&view, &access, &namespace, name, &calendar.spec),
            ..to_wire::calendar_summary(name, &calendar)
        });
    }
    Ok(v1::ListCalendarsReply { calendars })
}
