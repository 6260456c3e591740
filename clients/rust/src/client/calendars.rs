//! Methods for calendars.

use std::time::Duration;

use sched_core::api_method::ApiMethod;
use sched_core::calendar::CalendarSpec;
use sched_core::task::validate;
use sched_proto::convert::to_wire;
use sched_proto::v1;

use super::Client;
use crate::error::ClientError;

/// Timeout for a request that makes the leader fetch a calendar from its source. It is longer than
/// the leader's own timeout for fetching.
const CALENDAR_FETCH_TIMEOUT: Duration = Duration::from_secs(30);

impl Client {
    /// Creates or replaces a calendar. If `generation` is given, it must match the calendar's
    /// current generation; 0 means that the calendar must not exist yet. If the calendar has a
    /// source, the leader fetches the source first.
    ///
    /// # Errors
    ///
    /// Fails if the calendar is invalid, its source cannot be read, the generation does not match,
    /// there are too many calendars, or no node responds.
    pub async fn set_calendar(
        &self,
        namespace: &str,
        name: &str,
        calendar: &CalendarSpec,
        generation: Option<u64>,
    ) -> Result<v1::SetCalendarReply, ClientError> {
        validate::validate_name("name", name)?;
        validate::validate_calendar(calendar)?;

        let request = v1::SetCalendarRequest {
            request: None,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            calendar: Some(to_wire::calendar(calendar)),
            generation,
        };

        let mut limits = self.limits(ApiMethod::SetCalendar);
        if calendar.source.is_some() {
            limits.deadline = limits.deadline.max(CALENDAR_FETCH_TIMEOUT);
            limits = limits.for_long_request();
        }

        self.call_within(limits, request).await
    }

    /// Reads one calendar.
    pub async fn calendar(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<v1::GetCalendarReply, ClientError> {
        let namespace = namespace.to_owned();
        let name = name.to_owned();
        self.call(v1::GetCalendarRequest { namespace, name }).await
    }
}
