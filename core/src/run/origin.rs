//! The rules that depend on a run's *origin*, which is what has created the run.
//! `docs/reference/semantics.md` shows them as a table.
//!
//! Most runs come from their task's schedule. A *backfill* run is for a past occurrence that a user
//! has asked for, and a *catch-up* run makes up for a missed occurrence. These, manual runs and
//! calls of jobs differ from scheduled runs in a few ways. Handlers call a method such as `yields`
//! instead of matching on the origin, so the rules for a new origin are all in this file.

use crate::run::RunOrigin;

impl RunOrigin {
    /// Whether the run *yields*, which means that the task's regular (non-backfill) runs go first.
    /// The overlap policy never skips or replaces a yielding run, and a yielding run never causes
    /// another run to be skipped or replaced.
    pub fn yields(&self) -> bool {
        self.is_backfill()
    }

    /// Whether a task's runs with this origin start one after the other, even if the overlap policy
    /// allows overlaps.
    pub fn is_sequential(&self) -> bool {
        self.is_backfill() || *self == Self::CatchUp
    }

    /// Decides what happens if the run becomes due while its task is paused. If true, the run waits
    /// until the task is resumed. If false, the run is dropped, and the task's ledger records that.
    pub fn waits_for_resume(&self) -> bool {
        self.is_backfill() || matches!(self, Self::Manual(_) | Self::Call)
    }

    /// Whether the run reflects the task's current condition. This is false for a run that
    /// backfills a past occurrence, and for a call, whose outcome depends on its arguments. Health
    /// tracking and retention use this property.
    pub fn is_current(&self) -> bool {
        !self.is_backfill() && *self != Self::Call
    }
}
