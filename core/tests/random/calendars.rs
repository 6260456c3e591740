//! Random commands about calendars and searches.

use sched_core::calendar::{CalendarSource, CalendarSpec};
use sched_core::tables::{Key, SchedulerMetadata, read_record};
use sched_core::{Command, TaskId};

use super::World;

impl World {
    /// The current generation, sometimes an outdated one.
    pub(super) fn calendar_generation(&mut self) -> u64 {
        let meta: SchedulerMetadata =
            read_record(&self.tables, &Key::Meta).expect("readable").unwrap_or_default();
        meta.calendar_generation - u64::from(meta.calendar_generation > 0 && self.rng.one_in(10))
    }

    pub(super) fn calendar(&mut self) -> Command {
        let namespace = "default".to_owned();
        let name = format!("c{}", self.rng.below(4));
        let generation = self.rng.one_in(3).then(|| self.calendar_generation());
        if self.rng.one_in(3) {
            return Command::DeleteCalendar { namespace, name, generation };
        }
        if self.rng.one_in(4) {
            return Command::SourceRead {
                namespace,
                name,
                generation: self.calendar_generation(),
                problem: self.rng.one_in(2).then(|| "no answer".to_owned()),
            };
        }
        let days = (0..self.rng.below(4)).map(|_| self.rng.below(100) as i32).collect();
        let spec = CalendarSpec {
            source: self.rng.one_in(2).then(Box::<CalendarSource>::default),
            ..CalendarSpec::new(String::new(), "UTC".into(), days, Vec::new())
        };
        Command::SetCalendar { namespace, name, calendar: Box::new(spec), generation }
    }

    pub(super) fn search_result_command(&mut self) -> Command {
        let tasks = self.tasks();
        let (task, generation) =
            self.rng.pick(&tasks).map_or((TaskId(1), 1), |(id, status)| (id, status.generation));
        Command::SearchedAgain { task, generation, next: self.next_time() }
    }
}
