//! Verbs that trigger, list, explain, read and wait for runs.

use clap::Args;
use sched_document::request;

use super::{Paging, TimeZoneArgs, parse_positive};
use crate::flags::{parse_integer, parse_key_value};

#[derive(Args, Debug)]
#[command(after_help = "The task declares its parameters; `schedcli get` shows them. They reach \
                        the process as SCHED_PARAM_K.\n\n\
                        Examples:\n  schedcli run report --param DAY=2027-03-01 --wait\n  \
                        schedcli run shop.send --args '{\"order\": 42}'")]
pub(crate) struct RunNow {
    /// The task
    #[arg(value_name = "ID|NAME")]
    pub(crate) task: String,
    /// A parameter of the run; may be repeated
    #[arg(long, value_name = "K=V", value_parser = parse_key_value)]
    pub(crate) param: Vec<(String, String)>,
    /// Call a job with these arguments
    #[arg(long, value_name = "JSON", conflicts_with = "param", value_parser = parse_json)]
    pub(crate) args: Option<String>,
    /// The group key of that call
    #[arg(long, value_name = "K", requires = "args")]
    pub(crate) group_key: Option<String>,
    /// Wait until the run has ended; exit with 1 when it failed
    #[arg(long)]
    pub(crate) wait: bool,
    /// Makes this command safe to repeat for 24 hours: a repeat with the same id gets the original
    /// reply
    #[arg(long, value_name = "ID")]
    pub(crate) request_id: Option<String>,
}

#[derive(Args, Debug)]
#[command(after_help = "Occurrences that have finished or have an unfinished run are left out.\n\
                        Each run gets its scheduled time as SCHED_SCHEDULED_AT.\n\
                        `schedcli cancel --all --backfills TASK` ends a backfill.\n\n\
                        Example:\n  schedcli backfill report --from 2027-03-01T00:00:00Z --to \
                        2027-03-07T23:59:59Z")]
pub(crate) struct Backfill {
    /// The tasks
    #[arg(value_name = "ID|NAME", required = true)]
    pub(crate) tasks: Vec<String>,
    #[command(flatten)]
    pub(crate) request: request::Backfill,
    #[command(flatten)]
    pub(crate) zone: TimeZoneArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Runs are listed as long as they are kept. Of the other lines, the newest \
                        100 are listed. The outcomes of older\n\
                        occurrences are listed for 400 days.\n\n\
                        Example:\n  schedcli ledger report --limit 20")]
pub(crate) struct LedgerArgs {
    /// The task
    #[arg(value_name = "ID|NAME")]
    pub(crate) task: String,
    /// Maximum number of lines
    #[arg(long, value_name = "N", default_value = "100", value_parser = parse_positive)]
    pub(crate) limit: u32,
    #[command(flatten)]
    pub(crate) request: request::ListOutcomes,
    #[command(flatten)]
    pub(crate) zone: TimeZoneArgs,
}

#[derive(Args, Debug)]
pub(crate) struct RunIdsArgs {
    /// The runs, as TASK:NUMBER; giving only a task selects its newest run in a suitable state
    #[arg(value_name = "RUN|ID|NAME", required = true)]
    pub(crate) runs: Vec<String>,
}

const CALL_SELECTION_FLAGS: [&str; 5] = ["all", "key", "group_key", "error", "cause"];

/// The flags that select many calls of a job.
#[derive(Args, Debug)]
#[command(group(clap::ArgGroup::new("many").args(CALL_SELECTION_FLAGS).multiple(true)))]
pub(crate) struct CallSelection {
    /// All failed calls of the job
    #[arg(long, conflicts_with = "CallFilter")]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) filter: request::CallFilter,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  schedcli retry 42:3 backup\n  schedcli retry shop.send \
                        --error Timeout")]
pub(crate) struct Retry {
    #[command(flatten)]
    pub(crate) runs: RunIdsArgs,
    #[command(flatten)]
    pub(crate) calls: CallSelection,
    /// Forget this step and all later steps, so that they run again; also for a suspended run
    #[arg(long, value_name = "NAME")]
    pub(crate) from: Option<String>,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  schedcli answer migrate approval no")]
pub(crate) struct Answer {
    /// The run, as TASK:NUMBER; giving only a task selects its oldest unfinished run; a job needs
    /// --key
    #[arg(value_name = "RUN|TASK")]
    pub(crate) what: String,
    /// Name of the answer
    pub(crate) name: String,
    /// JSON, yes or no; any other text is a string
    #[arg(default_value = "true", allow_negative_numbers = true)]
    pub(crate) value: String,
    /// Answer the job's call with this key
    #[arg(long, value_name = "K")]
    pub(crate) key: Option<String>,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  schedcli wake 42:3 trial")]
pub(crate) struct Wake {
    /// The run, as TASK:NUMBER; giving only a task selects its oldest unfinished run
    #[arg(value_name = "RUN|TASK")]
    pub(crate) what: String,
    /// Name of the sleep
    pub(crate) name: String,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  schedcli dismiss failing:12 42:7\n  schedcli dismiss \
                        shop.send --all")]
pub(crate) struct Dismiss {
    /// Problems, by the ids that `schedcli status` shows; failed calls; or a job
    #[arg(value_name = "PROBLEM|RUN|JOB", required = true)]
    pub(crate) ids: Vec<String>,
    #[command(flatten)]
    pub(crate) calls: CallSelection,
    /// Do not ask for confirmation
    #[arg(long, short, requires = "many")]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(
    mut_arg("all", |all| {
        all.help("All unfinished runs of these tasks, or of one job; schedules continue")
    }),
    after_help = "--error and --cause also dismiss the failed calls that match.\n\n\
                  Examples:\n  schedcli cancel 42:4 43:1\n  schedcli cancel --all report"
)]
pub(crate) struct Cancel {
    #[command(flatten)]
    pub(crate) runs: RunIdsArgs,
    #[command(flatten)]
    pub(crate) calls: CallSelection,
    /// With --all: only the runs of backfills
    #[arg(long, requires = "all", conflicts_with_all = ["CallFilter", "yes"])]
    pub(crate) backfills: bool,
    /// Do not ask before the calls of a job are cancelled
    #[arg(long, short, requires = "many")]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "A run that was started at most once and whose worker vanished is LOST: \
                        its outcome is unknown. If the worker\n\
                        comes back and reports it, that is noted as a stale report. A run whose \
                        worker is silent can be resolved\n\
                        before its lease ends, if you know that the machine is dead.\n\n\
                        Example:\n  schedcli resolve 42:3 --as failed")]
pub(crate) struct ResolveLostRunArgs {
    #[command(flatten)]
    pub(crate) runs: RunIdsArgs,
    #[command(flatten)]
    pub(crate) request: request::ResolveLostRun,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  schedcli runs report --limit 10\n  schedcli runs --state \
                        FAILED --since 24h")]
pub(crate) struct ListRuns {
    #[command(flatten)]
    pub(crate) request: request::ListRuns,
    #[command(flatten)]
    pub(crate) zone: TimeZoneArgs,
    #[command(flatten)]
    pub(crate) page: Paging,
}

#[derive(Args, Debug)]
#[command(after_help = "Control characters are made visible on a terminal and passed on to a \
                        file or pipe. A worker keeps at most 16 MiB of one attempt, its \
                        beginning and its end, and 1 GiB or 7 days in total.\n\n\
                        Example:\n  schedcli logs 42:3 -f")]
pub(crate) struct Logs {
    /// The run, as TASK:NUMBER; giving only a task selects its newest run
    #[arg(value_name = "RUN|ID|NAME")]
    pub(crate) run: String,
    /// For a task with --each-worker: print the output from this worker
    #[arg(long, value_name = "NAME")]
    pub(crate) worker: Option<String>,
    /// Keep printing output until the run has ended
    #[arg(long, short)]
    pub(crate) follow: bool,
    /// Attempt number, from 1 [default: the newest]
    #[arg(long, value_name = "N", value_parser = parse_positive)]
    pub(crate) attempt: Option<u32>,
    /// Only this many bytes from the end
    #[arg(long, value_name = "BYTES", value_parser = parse_integer::<u64>)]
    pub(crate) tail: Option<u64>,
}

#[derive(Args, Debug)]
#[command(after_help = "Exits with 0 when it finished, with 1 when it failed, was cancelled, or \
                        the timeout passed.\n\n\
                        Example:\n  schedcli wait 42 --timeout 10m")]
pub(crate) struct WaitArgs {
    /// The task, or a run as TASK:NUMBER
    #[arg(value_name = "ID|NAME|RUN")]
    pub(crate) what: String,
    /// Maximum time to wait [default: no limit]
    #[arg(long, value_name = "D")]
    pub(crate) timeout: Option<String>,
}

/// Checks that a text is JSON, and keeps it as it is.
fn parse_json(text: &str) -> Result<String, String> {
    match serde_json::from_str::<serde::de::IgnoredAny>(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(error) => Err(format!(r#"{error}; expected JSON, such as {{"id": 1}}"#)),
    }
}
