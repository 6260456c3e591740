//! Keeps calendars up to date with their sources: reads each source every day, and after a failure sooner.
//!
//! The state has the time of the next attempt (`SourceStatus`), so a new leader continues where the last one was. New contents are proposed
//! like a client's change, for the generation that was read: a change that was made meanwhile wins. A source that fails changes nothing,
//! and raises an alarm if it keeps failing ([`crate::health`]).
//!
//! One source is read after the other: none is urgent, and one that hangs delays the others by its timeout. Namespaces take turns.

use crate::leader::{LeaderTerm, propose_one};
use crate::schedules::calendar_fetch;
use crate::shared::StopOnFault;
use crate::shared::shares::{QuotaKey, Shares};
use crate::state;
use sched_core::access::NamespaceRules;
use sched_core::calendar::{Calendar, CalendarSource, CalendarSpec};
use sched_core::command::Command;
use sched_core::limits::SOURCE_PROBLEM_CHARS_MAX;
use sched_core::tables::{Key, View, read_record};
use sched_core::{StorageFault, Timestamp};
use sched_worker::executors::on_behalf_of;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// How often to check for sources that are due.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A calendar whose source must be read now.
struct DueCalendar {
    namespace: String,
    name: String,
    calendar: Calendar,
    source: CalendarSource,
    /// Rules that say what may be reached.
    rules: NamespaceRules,
    now: Timestamp,
}

/// Reads sources until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let mut turns = Shares::default();
    loop {
        sleep(CHECK_INTERVAL).await;
        loop {
            let due = next_due_calendar(&term.replica.view(), &turns).or_stop();
            let Some(due) = due else { break };
            let _permit = turns.take(QuotaKey::from_name(&due.namespace));
            let (source, description) = (due.source.clone(), due.calendar.spec.description.clone());
            let found = calendar_fetch::read(&term.zones, &due.rules, (description, source), due.now);
            let found = on_behalf_of(&due.namespace, found).await;
            if let Ok(reading) = &found
                && !reading.warnings.is_empty()
            {
                let (namespace, name, warnings) = (&due.namespace, &due.name, reading.warnings.join("; "));
                tracing::info!(namespace, name, warnings, "calendar read with warnings");
            }
            let command = command_after_fetch(due, found.map(|reading| reading.calendar));
            if let Err(e) = propose_one(&term, command).await {
                // The calendar was changed meanwhile, or this node no longer leads.
                tracing::info!(error = %e, term = term.number, "reading of a calendar's source not recorded");
                break;
            }
        }
    }
}

/// Returns the calendar whose source has been due for longest, in the namespace whose turn it is. There is none before a restored
/// cluster is started: the old cluster may still live.
fn next_due_calendar(view: &impl View, turns: &Shares) -> Result<Option<DueCalendar>, StorageFault> {
    let meta = state::read_counters_and_flags(view)?;
    if meta.restored_from.is_some() {
        return Ok(None);
    }
    // The time of the state, which `apply` compares with: it stands still while the clocks are not confirmed.
    let now = meta.now;
    let due = state::calendar_sources(view)?.into_iter().filter(|(.., status)| status.is_due(now));
    let first =
        due.min_by_key(|(namespace, _, status)| (turns.standing(QuotaKey::from_name(namespace)), status.next_at));
    let Some((namespace, name, _)) = first else {
        return Ok(None);
    };
    let calendar: Option<Calendar> = read_record(view, &Key::Calendar(&namespace, &name))?;
    let source = calendar.as_ref().and_then(|calendar| calendar.spec.source.as_deref());
    let Some((source, calendar)) = source.cloned().zip(calendar) else {
        return Err(StorageFault::Inconsistent(format!("calendar {name:?} has no source")));
    };
    Ok(Some(DueCalendar { rules: NamespaceRules::read(view, &namespace)?, namespace, name, calendar, source, now }))
}

/// Returns what to propose after an attempt.
fn command_after_fetch(due: DueCalendar, found: Result<CalendarSpec, String>) -> Command {
    let DueCalendar { namespace, name, calendar, .. } = due;
    let problem = match found {
        Ok(spec) if spec != calendar.spec => {
            tracing::info!(namespace, name, "calendar changed with its source");
            return Command::SetCalendar {
                namespace,
                name,
                calendar: Box::new(spec),
                generation: Some(calendar.generation),
            };
        }
        Ok(_) => None,
        Err(problem) => {
            tracing::warn!(namespace, name, problem, "the source of a calendar cannot be read, will retry");
            // Truncate the message, because it can quote any amount of the source.
            Some(problem.chars().take(SOURCE_PROBLEM_CHARS_MAX).collect())
        }
    };
    Command::SourceRead { namespace, name, generation: calendar.generation, problem }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestState;
    use sched_core::calendar::SOURCE_REFRESH_INTERVAL_MS;
    use sched_core::command::Reply;

    #[derive(Default)]
    struct Log {
        state: TestState,
    }

    impl Log {
        /// Applies a command at an instant. Returns the new generation if the calendar has changed.
        fn apply(&mut self, at_ms: i64, command: Command) -> Option<u64> {
            match self.state.apply(at_ms, command) {
                Reply::Calendar { generation } => Some(generation),
                _ => None,
            }
        }

        /// Returns the name of the calendar that is due at an instant.
        fn due_calendar_name(&mut self, at_ms: i64) -> Option<String> {
            self.apply(at_ms, Command::Beat);
            next_due_calendar(&self.state.tables, &Shares::default()).unwrap().map(|due| due.name)
        }

        /// Lets the leader read what is due.
        fn read(&mut self, at_ms: i64, found: Result<CalendarSpec, String>) -> Option<u64> {
            let due = next_due_calendar(&self.state.tables, &Shares::default()).unwrap().expect("a calendar is due");
            self.apply(at_ms, command_after_fetch(due, found))
        }

        fn set(&mut self, at_ms: i64, name: &str, spec: CalendarSpec) -> Option<u64> {
            let command = Command::SetCalendar {
                namespace: "default".to_owned(),
                name: name.to_owned(),
                calendar: Box::new(spec),
                generation: None,
            };
            self.apply(at_ms, command)
        }
    }

    fn fixed_spec(days: &[i32]) -> CalendarSpec {
        CalendarSpec::new(String::new(), "UTC".to_owned(), days.to_vec(), Vec::new())
    }

    fn spec_with_source(days: &[i32]) -> CalendarSpec {
        CalendarSpec {
            source: Some(Box::new(CalendarSource { url: "https://x".to_owned(), ..CalendarSource::default() })),
            ..fixed_spec(days)
        }
    }

    #[test]
    fn source_is_read_daily_and_updates_the_calendar_only_on_change() {
        const DAY: i64 = SOURCE_REFRESH_INTERVAL_MS;
        const MINUTE: i64 = 60_000;
        let mut log = Log::default();
        log.set(5, "fixed", fixed_spec(&[1]));
        log.set(10, "b", spec_with_source(&[1]));
        assert_eq!(log.set(5, "a", spec_with_source(&[1])), Some(3));
        assert_eq!(log.due_calendar_name(DAY + 9), None);
        assert_eq!(log.due_calendar_name(DAY + 20).as_deref(), Some("a"));

        // Nothing is new, so no task is planned again.
        assert_eq!(log.read(DAY + 20, Ok(spec_with_source(&[1]))), None);
        assert_eq!(log.due_calendar_name(DAY + 20).as_deref(), Some("b"));
        assert_eq!(log.read(DAY + 20, Ok(spec_with_source(&[1, 2]))), Some(4));
        assert_eq!(log.due_calendar_name(2 * DAY + 19), None);

        // A failure keeps the calendar. The next leader tries again after the same delay.
        assert!(log.due_calendar_name(2 * DAY + 20).is_some());
        assert_eq!(log.read(2 * DAY + 20, Err("x".repeat(9999))), None);
        assert_eq!(log.read(2 * DAY + 20, Err("no answer".to_owned())), None);
        let statuses = state::calendar_sources(&log.state.tables).unwrap();
        assert!(statuses.iter().all(|(.., status)| status.failures == 1 && status.problem.len() <= 500));
        assert_eq!(log.due_calendar_name(2 * DAY + 20 + 5 * MINUTE - 1), None);
        assert!(log.due_calendar_name(2 * DAY + 20 + 5 * MINUTE).is_some());
    }

    #[test]
    fn a_change_made_while_a_source_is_read_wins() {
        let mut log = Log::default();
        log.set(0, "a", spec_with_source(&[1]));
        log.due_calendar_name(SOURCE_REFRESH_INTERVAL_MS);
        let due = next_due_calendar(&log.state.tables, &Shares::default()).unwrap().unwrap();
        let by_hand = fixed_spec(&[9]);
        log.set(SOURCE_REFRESH_INTERVAL_MS, "a", by_hand);
        let Command::SetCalendar { generation, .. } = command_after_fetch(due, Ok(spec_with_source(&[2]))) else {
            panic!("not a change");
        };
        assert_eq!(generation, Some(1), "the calendar is at 2, so it is refused");
        assert!(next_due_calendar(&log.state.tables, &Shares::default()).unwrap().is_none());
    }
}
