//! The calls about calendars.

use super::Client;
use crate::error::ClientError;
use sched_core::calendar::CalendarSpec;
use sched_core::validate;
use sched_proto::convert::to_wire;
use sched_proto::v1;
use std::time::Duration;

/// Time for a call that reads the source of a calendar: longer than the leader waits for it.
const SOURCE_DEADLINE: Duration = Duration::from_secs(30);

impl Client {
    /// Creates or replaces a calendar. With `generation`, the calendar must be at that generation; 0 means that it must not exist. The
    /// leader reads the source of a calendar first.
    ///
    /// # Errors
    ///
    /// When the calendar is not acceptable, its source cannot be read, it is at another generation, there are too many, or no node responds.
    pub async fn set_calendar(
        &self,
        namespace: &str,
        name: &str,
        calendar: &CalendarSpec,
        generation: Option<u64>,
    ) -> Result<v1::SetCalendarReply, ClientError> {
        validate::name("name", name)?;
        validate::calendar(calendar)?;
        let request = v1::SetCalendarRequest {
            request: self.fresh(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            calendar: Some(to_wire::calendar(calendar)),
            generation,
        };
        let mut limits = self.change();
        if calendar.source.is_some() {
            limits.deadline = limits.deadline.max(SOURCE_DEADLINE);
            limits = self.patient(limits);
        }
        call!(self, limits, set_calendar, request)
    }

    /// Deletes a calendar that no task uses.
    ///
    /// # Errors
    ///
    /// When there is no such calendar, it is at another generation, tasks use it, or no node responds.
    pub async fn delete_calendar(
        &self,
        namespace: &str,
        name: &str,
        generation: Option<u64>,
    ) -> Result<(), ClientError> {
        let request = v1::DeleteCalendarRequest {
            request: self.fresh(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            generation,
        };
        call!(self, self.change(), delete_calendar, request)?;
        Ok(())
    }

    /// Reads one calendar.
    ///
    /// # Errors
    ///
    /// When there is no such calendar, or no node responds.
    pub async fn calendar(&self, namespace: &str, name: &str) -> Result<v1::GetCalendarReply, ClientError> {
        let (namespace, name) = (namespace.to_owned(), name.to_owned());
        call!(
            self,
            self.read(),
            get_calendar,
            v1::GetCalendarRequest { namespace, name }
        )
    }

    /// Lists the calendars of a namespace, by name.
    ///
    /// # Errors
    ///
    /// When no node responds.
    pub async fn calendars(&self, namespace: &str) -> Result<Vec<v1::CalendarSummary>, ClientError> {
        let namespace = namespace.to_owned();
        let reply: v1::ListCalendarsReply = call!(
            self,
            self.read(),
            list_calendars,
            v1::ListCalendarsRequest { namespace }
        )?;
        Ok(reply.calendars)
    }
}
