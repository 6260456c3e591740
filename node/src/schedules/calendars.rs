//! Reads the tasks' calendars from the tables, and compiles them with this machine's time zone
//! data.
//!
//! A *calendar* names times at which tasks must not run, such as holidays. These are its *closed
//! times*. They are stored as dates and local times, and *compiling* resolves them in a time zone.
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
    /// Compiled calendars by namespace and name.
    compiled: BTreeMap<(String, String), Arc<ClosedTimes>>,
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
        if generation != self.generation || self.compiled.len() + names.len() > CACHED_CALENDARS_MAX
        {
            self.compiled.clear();
            self.generation = generation;
        }

        let mut calendars = Vec::with_capacity(names.len());
        for name in names {
            let key = (namespace.to_owned(), name.clone());
            let closed = match self.compiled.get(&key) {
                Some(closed) => closed.clone(),
                None => {
                    let closed = Arc::new(compile_calendar(view, zones, namespace, name)?);
                    self.compiled.insert(key, closed.clone());
                    closed
                }
            };
            calendars.push((name.clone(), closed));
        }

        Ok(Calendars::new(calendars, generation))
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
    match catch_panic(|| ClosedTimes::compile(&utc, zones)) {
        Some(Ok(closed)) => Ok(closed),
        _ => Ok(ClosedTimes::default()),
    }
}

/// Computes how a task's pause and calendars affect its next occurrence, and which occurrences of
/// other tasks that one needs. The facts are empty if the task has ended or has none of the three.
pub(crate) fn compute_next_occurrence(
    view: &impl View,
    zones: &SystemZones,
    cache: &mut CalendarCache,
    task: &Task,
    status: &TaskStatus,
) -> Result<NextOccurrenceFacts, StorageFault> {
    let is_unconstrained = status.pause.is_none()
        && status.bounds.calendars.is_empty()
        && status.policy.needs.is_empty();
    if status.state.is_ended() || is_unconstrained {
        return Ok(NextOccurrenceFacts::default());
    }

    let mut calendars_of = |task: &TaskStatus| cache.for_task(view, zones, task);
    let calendars = calendars_of(status)?;

    // If this node does not know the task's time zone, leave `facts` empty instead of failing the
    // request.
    let compute_facts = || {
        let recurrence = compile_schedule(&task.spec, zones).ok()?;
        let mut occurrences = Occurrences::new(&recurrence, &calendars);
        Some(NextOccurrenceFacts::compute(status, &mut occurrences))
    };
    let mut facts = catch_panic(compute_facts).flatten().unwrap_or_default();

    // Describe the needs of the occurrence that will really run next.
    let next_run = facts.open.or(facts.after_pause).unwrap_or(status.next);
    if let NextRun::At(at) = next_run {
        let calendars = &mut calendars_of;
        facts.needs =
            PairingInputs { zones, calendars }.describe_pairs(view, (task, status), at)?;
    }
    Ok(facts)
}
