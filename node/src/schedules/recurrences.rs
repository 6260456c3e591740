//! Caches the compiled schedules of tasks that fire often.
//!
//! Without the cache, the ticker would read and compile a task's definition at each occurrence.

use std::collections::HashMap;

use sched_core::ids::TaskId;
use sched_core::schedule::Recurrence;

/// Maximum number of schedules in each half of the cache. A schedule takes a few KiB, so a full
/// cache takes a few tens of MiB.
const CACHED_SCHEDULES_MAX: usize = 4096;

/// Cache of the most recently used schedules. The key is a task's id and its generation, a number
/// that changes with the task's definition, so a changed task gets a new entry.
#[derive(Debug, Default)]
pub(crate) struct RecurrenceCache {
    recent: HashMap<(TaskId, u64), Recurrence>,
    /// The content of `recent` when it was last full. A schedule is evicted unless it is used
    /// before `recent` is full again.
    older: HashMap<(TaskId, u64), Recurrence>,
}

impl RecurrenceCache {
    /// Returns the cached schedule, or the result of `compile`.
    pub(crate) fn get_or_compile<E>(
        &mut self,
        key: (TaskId, u64),
        compile: impl FnOnce() -> Result<Recurrence, E>,
    ) -> Result<Recurrence, E> {
        if let Some(recurrence) = self.recent.get(&key) {
            return Ok(recurrence.clone());
        }

        let recurrence = match self.older.remove(&key) {
            Some(recurrence) => recurrence,
            None => compile()?,
        };

        if self.recent.len() == CACHED_SCHEDULES_MAX {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(key, recurrence.clone());
        Ok(recurrence)
    }
}

#[cfg(test)]
mod tests {
    use sched_core::Timestamp;
    use sched_core::schedule::{Schedule, Zones};

    use super::*;

    struct NoZones;
    impl Zones for NoZones {
        fn zone(&self, _: &str) -> Option<jiff::tz::TimeZone> {
            None
        }
    }

    fn every(ms: u64) -> Recurrence {
        let schedule = Schedule::Every { every_ms: ms, anchor: Timestamp::EPOCH };
        Recurrence::compile(&schedule, "", &NoZones).unwrap()
    }

    #[test]
    fn the_cache_is_bounded_and_keeps_used_schedules() {
        let mut kept = RecurrenceCache::default();
        let mut compiled = 0;
        for task in 0..3 * CACHED_SCHEDULES_MAX as u64 {
            for id in [task, 0] {
                let found: Result<_, ()> = kept.get_or_compile((TaskId(id), 1), || {
                    compiled += 1;
                    Ok(every(1000))
                });
                assert!(found.is_ok());
            }
        }
        assert!(kept.recent.len().max(kept.older.len()) <= CACHED_SCHEDULES_MAX);
        assert_eq!(compiled, 3 * CACHED_SCHEDULES_MAX, "task 0 was compiled once");
    }
}
