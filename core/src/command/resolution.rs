//! Outcomes that an operator can set for a lost run.

use serde::{Deserialize, Serialize};

/// Outcome of a lost run, set by an operator.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LostRunOutcome {
    /// The run failed.
    Failed,
    /// The run succeeded.
    Finished,
    /// The run starts again, whatever happened before.
    Retry,
}

impl LostRunOutcome {
    /// Returns the outcome's name in API and command line.
    pub fn as_str(self) -> &'static str {
        match self {
            LostRunOutcome::Failed => "failed",
            LostRunOutcome::Finished => "finished",
            LostRunOutcome::Retry => "retry",
        }
    }
}
