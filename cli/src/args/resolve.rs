//! Arguments of `resolve`, which sets the outcome of LOST runs.

use super::Runs;
use clap::{Args, ValueEnum};

#[derive(Args, Debug)]
#[command(
    after_help = "A run that was started at most once and whose worker vanished is LOST: its outcome is unknown. If the worker\n\
                  comes back and reports it, that is noted as a stale report. A run whose worker is silent can be resolved\n\
                  before its lease ends, if you know that the machine is dead.\n\n\
                  Example:\n  schedcli resolve 42:3 --as failed"
)]
pub(crate) struct Resolve {
    #[command(flatten)]
    pub(crate) runs: Runs,
    /// The outcome of the runs
    #[arg(long = "as", value_enum, value_name = "HOW")]
    pub(crate) how: ResolutionWord,
}

/// See [`Resolve::how`].
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ResolutionWord {
    /// They failed
    Failed,
    /// They succeeded
    Finished,
    /// Start them again, whatever their outcome was
    Retry,
}
