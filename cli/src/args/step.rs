//! Arguments of `schedcli step`.

use std::ffi::OsString;

use sched_core::schedule::parse_duration;

#[derive(clap::Subcommand, Debug)]
pub(crate) enum StepVerb {
    /// Run a command, unless it has succeeded in an earlier attempt
    Run {
        /// The step's name, unique in the run
        name: String,
        /// Store standard output (text, at most 1 MiB, without secrets), and print it again in
        /// later attempts
        #[arg(long)]
        keep_result: bool,
        /// Program and arguments; $SCHED_STEP_KEY is its idempotency key
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
    /// Sleep without holding a slot
    Sleep {
        /// The step's name, unique in the run
        name: String,
        /// For example 90m or 7d
        #[arg(value_parser = parse_duration)]
        duration: u64,
    },
    /// Wait for an approval; exit with 0 for yes, 1 for no, and 124 after the timeout
    Wait {
        /// The step's name, unique in the run
        name: String,
        /// Longest wait
        #[arg(long, value_name = "D", value_parser = parse_duration)]
        timeout: u64,
        /// A question for people, shown as an open problem
        #[arg(long)]
        prompt: Option<String>,
        /// Take any answer, print it, and exit with 0
        #[arg(long)]
        text: bool,
        /// Take the next answer with this name, in place of the step's; with several, the first to
        /// arrive wins, and its name is printed on a line of its own
        #[arg(long = "for", value_name = "NAME")]
        answers: Vec<String>,
        /// The answer after the timeout
        #[arg(long)]
        default: Option<String>,
    },
    /// Exit with 1 if an older script has taken the run past this place; put new steps behind it
    Patched {
        /// The step's name, unique in the run
        name: String,
    },
    /// Run a task for each item, and print the results in order; exit with 1 if one has failed
    Gather {
        /// The step's name, unique in the run
        name: String,
        /// A task or job with the label subtask-of=NAME, where NAME is this script's task
        task: String,
        /// PARAM=VALUE or a JSON object [default: the lines of standard input]
        items: Vec<String>,
    },
}
