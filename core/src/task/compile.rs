//! Compiles the schedule of a task.

use super::TaskSpec;
use crate::error::Rejection;
use crate::schedule::{Recurrence, Schedule, Zones};

/// Compiles a task's schedule. `H` in a cron expression is a hash of the task's name. If the task
/// has no name, `H` is a hash of the schedule's text, because the task has no id yet when its first
/// run time is computed.
///
/// # Errors
/// Fails if the schedule is invalid. The error names the invalid part and says what is accepted.
pub fn compile_schedule(spec: &TaskSpec, zones: &dyn Zones) -> Result<Recurrence, Rejection> {
    let text;
    let hash_key = match (&spec.name, &spec.schedule) {
        (Some(name), _) => name.as_str(),
        (None, Schedule::Cron { .. }) => {
            text = spec.schedule.to_string();
            text.as_str()
        }
        // Only a cron expression uses the key.
        (None, _) => "",
    };

    match catch_panic(|| Recurrence::compile(&spec.schedule, hash_key, zones)) {
        Some(Ok(recurrence)) => Ok(recurrence.with_bounds(&spec.bounds)),
        Some(Err(error)) => Err(Rejection::invalid("schedule", error.to_string())),
        None => {
            Err(Rejection::invalid("schedule", "cannot be compiled because of an internal error"))
        }
    }
}

/// Runs a schedule computation and catches panics, so that a bug there does not stop all other
/// tasks. Returns `None` after a panic, which the panic hook has printed.
pub fn catch_panic<T>(compute: impl FnOnce() -> T) -> Option<T> {
    // `AssertUnwindSafe` is correct here, because the closure only reads what it borrows, so a
    // panic leaves nothing half-changed.
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(compute)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_in_a_search_is_caught() {
        assert_eq!(catch_panic(|| 7), Some(7));
        assert_eq!(catch_panic(|| -> u64 { panic!("on purpose") }), None);
    }
}
