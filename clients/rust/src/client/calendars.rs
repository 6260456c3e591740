//! The calls about calendars.

use super::Client;
use crate::error::ClientError;
use sched_core::calendar::CalendarSpec;
use sched_core::call::Call;
use sched_core::task::validate;
use sched_proto::convert::to_wire;
use sched_proto::v1;
use std::time::Duration;

/// Time for a call that reads the source of a calendar: longer than the leader waits for it.
const CALENDAR_FETCH_TIMEOUT: Duration = Duration::from_secs(30);

impl Client {
    /// Creates or replaces a calendar. With `generation`, the calendar must be at that generation; 0 means that it must not exist. The
    /// leader reads the source of a calendar first.
    ///
    /// # Errors
    ///
    /// When the calendar is not acceptable, its source cannot be read, it is at another generation, there are too many, or no node
    /// responds.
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
        let mut limits = self.limits(Call::SetCalendar);
        if calendar.source.is_some() {
            limits.deadline = limits.deadline.max(CALENDAR_FETCH_TIMEOUT);
            limits = limits.for_long_call();
        }
        self.call_within(limits, request).await
    }

    /// Reads one calendar.
    pub async fn calendar(&self, namespace: &str, name: &str) -> Result<v1::GetCalendarReply, ClientError> {
        let (namespace, name) = (namespace.to_owned(), name.to_owned());
        self.call(v1::GetCalendarRequest { namespace, name }).await
    }
}
