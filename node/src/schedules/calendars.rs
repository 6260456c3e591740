//! Reads the tasks' calendars from the tables, and compiles them with this machine's time zone
//! data.
//!
//! Many tasks share a calendar, so compiled calendars are cached until any calendar changes.
//! Calendars cannot be compiled in `apply`, because time zone data differs between hosts. The
//! module `calendar_fetch` downloads calendars.

use std::collections::BTreeMap;
use std::sync::Arc;

use sched_core::StorageFault;
use sched_core::calendar::{Calendar, CalendarSpec};
use sched_core::dependencies::needs::PairingInputs;
use sched_core::explain::NextOccurrenceFacts;
use sched_core::schedule::{Calendars, ClosedTimes, Occurrences, Zones};
use sched_core::tables::{Key, View, read_record};
use sched_core::task::{NextRun, Task, TaskStatus, catch_panic, compile_schedule};

use crate::state;
use crate::zones::SystemZones;

/// Maximum number of cached calendars. A compiled calendar takes up to a few tens of KiB.
const CACHED_CALENDARS_MAX: usize = 512;

/// Cache of compiled calendars, cleared when any calendar changes.
#[derive(Debug, Default)]
pub(crate) struct CalendarCache {
    /// Value of `calendar_generation` when the entries were cached. That counter changes whenever
    /// any calendar changes.
    generation: u64,
    kept: BTreeMap<(String, String), Arc<ClosedTimes>>,
}

impl CalendarCache {
    /// Returns the calendars of a stored task.
    pub(crate) fn for_task(
        &mut self,
        view: &impl View,
        zones: &dyn Zones,
        task: &TaskStatus,
    ) -> Result<Calendars, StorageFault> {
        self.get_or_compile(view, zones, &task.namespace, &task.bounds.calendars)
    }

    /// Returns calendars of a namespace, in the order of `names`.
    pub(crate) fn get_or_compile(
        &mut self,
        view: &impl View,
        zones: &dyn Zones,
        namespace: &str,
        names: &[String],
    ) -> Result<Calendars, StorageFault> {
        if names.is_empty() {
            return Ok(Calendars::default());
        }
        let generation = state::read_counters_and_flags(view)?.calendar_generation;
        if generation != self.generation || self.kept.len() + names.len() > CACHED_CALENDARS_MAX {
            self.kept.clear();
            self.generation = generation;
        }
        let mut named = Vec::with_capacity(names.len());
        for name in names {
            let key = (namespace.to_owned(), name.clone());
            let closed = match self.kept.get(&key) {
                Some(closed) => closed.clone(),
                None => {
                    let closed = Arc::new(compile_calendar(view, zones, namespace, name)?);
                    self.kept.insert(key, closed.clone());
                    closed
                }
            };
            named.push((name.clone(), closed));
        }
        Ok(Calendars::new(named, generation))
    }
}

/// Compiles a calendar. A missing calendar is treated as having no closed times. This is harmless,
/// because only a task without further occurrences can refer to a missing calendar.
fn compile_calendar(
    view: &impl View,
    zones: &dyn Zones,
    namespace: &str,
    name: &str,
) -> Result<ClosedTimes, StorageFault> {
    let calendar: Option<Calendar> = read_record(view, &Key::Calendar(namespace, name))?;
    let Some(Calendar { spec, .. }) = calendar else {
        return Ok(ClosedTimes::default());
    };
    if let Some(Ok(closed)) = catch_panic(|| ClosedTimes::compile(&spec, zones)) {
        return Ok(closed);
    }
    // This node lacks the calendar's time zone, although the node that accepted the calendar knew
    // it. Fall back to UTC, because shifting the closed days by a few hours is better than ignoring
    // them.
    tracing::error!(
        calendar = name,
        zone = %spec.zone,
        "unknown time zone of a calendar, using UTC"
    );
    let utc = CalendarSpec { zone: "UTC".to_owned(), ..spec };
    Ok(catch_panic(|| ClosedTimes::compile(&utc, zones)).and_then(Result::ok).unwrap_or_default())
}

/// Computes how a task's pause and calendars affect its next occurrence. This depends on zone data.
pub(crate) fn compute_next_occurrence(
    view: &impl View,
    zones: &SystemZones,
    calendars: &mut CalendarCache,
    task: &Task,
    status: &TaskStatus,
) -> Result<NextOccurrenceFacts, StorageFault> {
    if status.state.is_ended()
        || status.pause.is_none()
            && status.bounds.calendars.is_empty()
            && status.policy.needs.is_empty()
    {
        return Ok(NextOccurrenceFacts::default());
    }
    let mut compile = |task: &TaskStatus| calendars.for_task(view, zones, task);
    let calendars = compile(status)?;
    let look = || {
        let recurrence = compile_schedule(&task.spec, zones).ok()?;
        Some(NextOccurrenceFacts::compute(status, &mut Occurrences::new(&recurrence, &calendars)))
    };
    // If this node does not know the task's time zone, leave `facts` empty instead of failing the
    // call.
    let mut facts = catch_panic(look).flatten().unwrap_or_default();
    if let NextRun::At(at) = facts.open.or(facts.after_pause).unwrap_or(status.next) {
        let calendars = &mut compile;
        facts.needs =
            PairingInputs { zones, calendars }.describe_pairs(view, (task, status), at)?;
    }
    Ok(facts)
}
