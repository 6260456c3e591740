//! The table of rules that depend on a run's origin. `docs/reference/semantics.md` shows the same table.
//!
//! Backfills, catch-up runs and manual runs differ from scheduled runs in a few ways. Handlers call a method such as `yields` instead of
//! matching on the origin, so adding an origin only takes one new row in the table.

use crate::run::RunOrigin;

/// The rules that apply to all runs with the same origin. Each field is documented on the [`RunOrigin`] method of the same name.
struct Rules {
    yields: bool,
    is_sequential: bool,
    waits_for_resume: bool,
    is_current: bool,
}

impl RunOrigin {
    fn rules(&self) -> Rules {
        let (yields, is_sequential, waits_for_resume, is_current) = match self {
            RunOrigin::Scheduled => (false, false, false, true),
            RunOrigin::CatchUp => (false, true, false, true),
            RunOrigin::Manual(_) => (false, false, true, true),
            RunOrigin::Call => (false, false, true, false),
            RunOrigin::After { is_backfill: false, .. } => (false, false, false, true),
            RunOrigin::Backfill(_) | RunOrigin::After { is_backfill: true, .. } => (true, true, true, false),
        };
        Rules { yields, is_sequential, waits_for_resume, is_current }
    }

    /// Whether the run *yields*, which means that the task's regular (non-backfill) runs go first. The overlap policy never skips or
    /// replaces a yielding run, and a yielding run never causes another run to be skipped or replaced.
    pub fn yields(&self) -> bool {
        self.rules().yields
    }

    /// Whether a task's runs with this origin start one after the other, even if the overlap policy allows overlaps.
    pub fn is_sequential(&self) -> bool {
        self.rules().is_sequential
    }

    /// Decides what happens if the run becomes due while its task is paused. If true, the run waits until the task is resumed. If false,
    /// the run is dropped, and the task's ledger records that.
    pub fn waits_for_resume(&self) -> bool {
        self.rules().waits_for_resume
    }

    /// Whether the run reflects the task's current condition. This is false for a run that backfills a past occurrence, and for a
    /// call, whose outcome depends on its arguments. Health tracking and retention use this property.
    pub fn is_current(&self) -> bool {
        self.rules().is_current
    }
}
