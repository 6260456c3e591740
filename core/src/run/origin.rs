//! What follows from the origin of a run. `docs/reference/semantics.md` prints the table.
//!
//! Backfills, catch-up runs and manual runs differ from scheduled runs in a few ways. Handlers ask for such a property instead of matching
//! on the origin, so a new origin is one new row.

use crate::run::RunOrigin;

/// The rules for the runs of one origin. The methods of [`RunOrigin`] describe the fields.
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
            RunOrigin::After { is_backfill: false, .. } => (false, false, false, true),
            RunOrigin::Backfill(_) | RunOrigin::After { is_backfill: true, .. } => (true, true, true, false),
        };
        Rules { yields, is_sequential, waits_for_resume, is_current }
    }

    /// Whether the run lets the task's *regular* runs go first. The overlap policy neither skips nor replaces it, nor another run for it.
    pub fn yields(&self) -> bool {
        self.rules().yields
    }

    /// Whether such runs of a task start one after the other, even if the overlap policy allows overlaps.
    pub fn is_sequential(&self) -> bool {
        self.rules().is_sequential
    }

    /// Whether a run that comes due during a pause starts after it. Otherwise it leaves a line in the ledger.
    pub fn waits_for_resume(&self) -> bool {
        self.rules().waits_for_resume
    }

    /// Whether the run describes the present of its task, for health and retention.
    pub fn is_current(&self) -> bool {
        self.rules().is_current
    }
}
