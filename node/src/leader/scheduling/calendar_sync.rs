//! Keeps imported calendars up to date. Each calendar's source is fetched once a day, and sooner
//! after a failure.
//!
//! The time of the next fetch is stored in the replicated state (`SourceStatus`), so a new leader
//! keeps the same timing. New contents are proposed like a client's change, and apply only if the
//! calendar's generation is unchanged. A concurrent edit therefore wins. A failed fetch leaves the
//! calendar unchanged, and repeated failures raise an alarm ([`crate::health`]).
//!
//! Sources are fetched one at a time, because no fetch is urgent. A source that hangs delays the
//! other sources until it times out. Namespaces take turns.

use std::sync::Arc;
use std::time::Duration;

use sched_core::access::NamespaceRules;
use sched_core::calendar::{Calendar, CalendarSource, CalendarSpec};
use sched_core::command::Command;
use sched_core::limits::SOURCE_PROBLEM_CHARS_MAX;
use sched_core::tables::{Key, View, read_record};
use sched_core::{StorageFault, Timestamp};
use sched_worker::executors::on_behalf_of;

use crate::leader::LeaderTerm;
use crate::schedules::calendar_fetch;
use crate::shared::StopOnFault;
use crate::shared::shares::{QuotaKey, Shares};
use crate::state;

/// How often to check for sources that are due.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A calendar whose source must be read now.
struct DueCalendar {
    namespace: String,
    name: String,
    calendar: Calendar,
    source: CalendarSource,
    /// The namespace's rules, which limit the hosts that the fetch may connect to.
    rules: NamespaceRules,
    now: Timestamp,
}

/// Fetches calendar sources as they become due, until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let mut turns = Shares::default();
    loop {
        term.clock.tick(CHECK_INTERVAL).await;

        loop {
            let due = next_due_calendar(&term.replica.view(), &turns).or_stop();
            let Some(due) = due else { break };
            let _permit = turns.take(QuotaKey::from_name(&due.namespace));

            let fetched = fetch_calendar(&term, &due).await;
            let commands = vec![command_after_fetch(due, fetched)];
            let is_applied =
                term.try_propose(commands, "reading of a calendar's source not recorded").await;
            if !is_applied {
                // The calendar was changed meanwhile, or this node no longer leads.
                break;
            }
        }
    }
}

/// Fetches a calendar from its source, and logs the warnings about its contents.
async fn fetch_calendar(term: &LeaderTerm, due: &DueCalendar) -> Result<CalendarSpec, String> {
    let source = due.source.clone();
    let description = due.calendar.spec.description.clone();
    let fetch = calendar_fetch::read(&term.zones, &due.rules, (description, source), due.now);
    let fetched = on_behalf_of(&due.namespace, fetch).await?;

    if !fetched.warnings.is_empty() {
        tracing::info!(
            namespace = due.namespace,
            name = due.name,
            warnings = fetched.warnings.join("; "),
            "calendar read with warnings"
        );
    }
    Ok(fetched.calendar)
}

/// Returns the next calendar whose source must be fetched. Namespaces take turns, and within a
/// namespace the most overdue calendar comes first. After a restore from a backup, it returns
/// `None` until the scheduler is started, because the original cluster may still be running.
fn next_due_calendar(
    view: &impl View,
    turns: &Shares,
) -> Result<Option<DueCalendar>, StorageFault> {
    let meta = state::read_counters_and_flags(view)?;
    if meta.restored_from.is_some() {
        return Ok(None);
    }

    // Use the state machine's time instead of this node's clock, because the state machine makes
    // its own comparisons with that time. The two can differ: the state machine's time stands still
    // while the leader's clock is unconfirmed.
    let now = meta.now;
    let due = state::calendar_sources(view)?.into_iter().filter(|(.., status)| status.is_due(now));
    let first = due.min_by_key(|(namespace, _, status)| {
        (turns.standing(QuotaKey::from_name(namespace)), status.next_at)
    });
    let Some((namespace, name, _)) = first else {
        return Ok(None);
    };

    let calendar: Option<Calendar> = read_record(view, &Key::Calendar(&namespace, &name))?;
    let source = calendar.as_ref().and_then(|calendar| calendar.spec.source.as_deref());
    let Some((source, calendar)) = source.cloned().zip(calendar) else {
        return Err(StorageFault::Inconsistent(format!("calendar {name:?} has no source")));
    };

    let rules = NamespaceRules::read(view, &namespace)?;
    Ok(Some(DueCalendar { namespace, name, calendar, source, rules, now }))
}

/// Returns the command that records the result of fetching a calendar's source.
fn command_after_fetch(due: DueCalendar, fetched: Result<CalendarSpec, String>) -> Command {
    let DueCalendar { namespace, name, calendar, .. } = due;
    let problem = match fetched {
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
        Err(error) => {
            tracing::warn!(
                namespace,
                name,
                problem = error,
                "the source of a calendar cannot be read, will retry"
            );
            // Truncate the message, because it can contain an arbitrarily long quote from the
            // calendar's source file.
            Some(error.chars().take(SOURCE_PROBLEM_CHARS_MAX).collect())
        }
    };

    Command::SourceRead { namespace, name, generation: calendar.generation, problem }
}

#[cfg(test)]
mod tests {
    use sched_core::calendar::SOURCE_REFRESH_INTERVAL_MS;
    use sched_core::command::Reply;

    use super::*;
    use crate::testing::TestState;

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
            let due = next_due_calendar(&self.state.tables, &Shares::default())
                .unwrap()
                .expect("a calendar is due");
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
            source: Some(Box::new(CalendarSource {
                url: "https://x".to_owned(),
                ..CalendarSource::default()
            })),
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
        assert!(
            statuses.iter().all(|(.., status)| status.failures == 1 && status.problem.len() <= 500)
        );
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
        let Command::SetCalendar { generation, .. } =
            command_after_fetch(due, Ok(spec_with_source(&[2])))
        else {
            panic!("not a change");
        };
        assert_eq!(generation, Some(1), "the calendar is at 2, so it is refused");
        assert!(next_due_calendar(&log.state.tables, &Shares::default()).unwrap().is_none());
    }
}
