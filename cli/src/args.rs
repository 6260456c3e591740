//! Command line arguments. The doc comments here are the help texts.

pub(crate) mod access;
pub(crate) mod alerts;
pub(crate) mod dashboard;
mod definitions;
mod import;
mod lists;
mod members;
pub(crate) mod queues;
mod runs;
pub(crate) mod sso;

pub(crate) use definitions::{Config, ConfigVerb, DeleteHistory, RevisionsArgs, UpdateTaskArgs};
pub(crate) use import::{Import, ImportArgs, ImportVerb, KubernetesJobRunMode, SourceSystem};
pub(crate) use lists::{Export, ListTasksArgs, TaskStateArg};
pub(crate) use members::{Backup, ClusterVerb, ReplaceNodeArgs};
pub(crate) use runs::{
    Backfill, Cancel, ExplainArgs, LedgerArgs, ListRuns, Logs, ResolveLostRunArgs, RunIdsArgs, RunNow, WaitArgs,
};

use crate::flags::{
    RecurrenceFlags, TASK_FLAGS_GROUP, TaskFlags, exclusive_action_fields, parse_integer, parse_key_value,
};
use clap::builder::PossibleValuesParser;
use clap::{Args, Parser, Subcommand, ValueEnum};
use sched_document::{ACTION_FIELDS, SCHEDULE_FIELDS, name, request};
use std::path::PathBuf;

/// Enqueues, watches and manages tasks of a scheduler cluster
#[derive(Parser, Debug)]
#[command(
    name = "schedcli",
    version,
    max_term_width = 110,
    subcommand_required = true,
    arg_required_else_help = true,
    disable_help_subcommand = true,
    after_help = "Data goes to standard output, messages to standard error.\n\
                  Exit codes: 0 done, 1 refused, 2 wrong usage, 3 no node answered, 4 no such task or run.\n\n\
                  Example:\n  schedcli enqueue --in 1s --sample ok --wait"
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: GlobalOptions,
    #[command(subcommand)]
    pub(crate) verb: Verb,
}

/// Environment variable for `--endpoint`.
pub(crate) const ENDPOINT_VARIABLE: &str = "SCHED_ENDPOINT";

const NAMESPACE_HELP: &str = "Namespace of names and new tasks [default: default; for lists: all]";

/// Returns `--namespace` without `-n`, for a verb that has its own `-n`. It replaces the global option, because it has the same id.
fn long_namespace_option() -> clap::Arg {
    clap::Arg::new("namespace")
        .long("namespace")
        .global(true)
        .value_name("N")
        .help(NAMESPACE_HELP)
        .help_heading("Global options")
}

/// Options of every verb.
#[derive(Args, Debug, Clone)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalOptions {
    /// Addresses of nodes, separated by commas; any node works [default: the context's addresses, or 127.0.0.1:7400]
    #[arg(
        long,
        global = true,
        env = ENDPOINT_VARIABLE,
        hide_env_values = true,
        value_name = "HOST:PORT",
        value_delimiter = ','
    )]
    pub(crate) endpoint: Vec<String>,
    /// A cluster that you have logged in to [default: the current one, see `schedcli context`]
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) context: Option<String>,
    /// Output format
    #[arg(
        long,
        short,
        global = true,
        env = "SCHED_OUTPUT",
        hide_env_values = true,
        value_enum,
        value_name = "FORMAT",
        default_value = "table"
    )]
    pub(crate) output: Format,
    #[arg(
        long,
        short,
        help = NAMESPACE_HELP,
        global = true,
        env = "SCHED_NAMESPACE",
        hide_env_values = true,
        value_name = "N"
    )]
    pub(crate) namespace: Option<String>,
    /// Time limit of a call, including retries
    #[arg(long, global = true, value_name = "D", default_value = "5s")]
    pub(crate) deadline: String,
}

impl GlobalOptions {
    /// Returns the namespace of names and new tasks.
    pub(crate) fn namespace(&self) -> &str {
        self.namespace.as_deref().unwrap_or("default")
    }
}

/// Output format.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Format {
    /// For people
    Table,
    /// For programs
    Json,
    /// For both
    Yaml,
    /// For people with a wide terminal: more columns, instants in UTC with milliseconds
    Wide,
}

impl Format {
    /// Whether the format is meant for people.
    pub(crate) fn is_human_readable(self) -> bool {
        matches!(self, Format::Table | Format::Wide)
    }
}

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// Submit a task, or a file of tasks
    Enqueue(Box<Enqueue>),
    /// Remove tasks from the queue permanently
    Dequeue(Dequeue),
    /// Change a task's start time
    Move(MoveTask),
    /// Change a task's definition
    Update(Box<UpdateTaskArgs>),
    /// List, show and compare the definitions that a task has had
    Revisions(RevisionsArgs),
    /// Run a task now
    Run(RunNow),
    /// Give failed or cancelled runs a new round of tries, or start a delayed run now
    #[command(after_help = "Example:\n  schedcli retry 42:3\n  schedcli retry backup")]
    Retry(RunIdsArgs),
    /// Set the outcome of LOST runs, which their workers have not reported
    Resolve(ResolveLostRunArgs),
    /// Cancel runs that have not ended
    Cancel(Cancel),
    /// Start nothing more of tasks, also no further tries
    Pause(Pause),
    /// Resume paused tasks
    Resume(TaskNamesArgs),
    /// Run the occurrences of a past time range
    Backfill(Backfill),
    /// Explain the state of a task or run, what comes next, and what could prevent it
    Explain(ExplainArgs),
    /// Show the outcome of each occurrence of a task, newest first: ran, missed, skipped, expired
    Ledger(LedgerArgs),
    /// Show one task or one run
    Get(GetArgs),
    /// List tasks
    List(ListTasksArgs),
    /// List runs, newest first
    Runs(ListRuns),
    /// Delete ended runs, ledger lines and earlier definitions of a task
    DeleteHistory(DeleteHistory),
    /// Show the output of a run
    Logs(Logs),
    /// Wait until a task or a run has ended
    Wait(WaitArgs),
    /// Show when a schedule occurs; needs no cluster, unless it names calendars
    Next(NextOccurrencesArgs),
    /// Print tasks as documents, which `enqueue -f` accepts
    Export(Export),
    /// Import the jobs of cron, systemd, Kubernetes and other schedulers; shows a plan first
    Import(ImportArgs),
    /// Show the status of the cluster
    Status(NoArgs),
    /// Show parts of the scheduler
    Show(ShowArgs),
    /// Remove everything from the spool
    ClearSpool(ClearSpool),
    /// Shut the scheduler down: nothing is fired until `start`; the nodes keep running
    Shutdown(Shutdown),
    /// Start the scheduler again
    Start(StartArgs),
    /// Show and change the settings of the cluster
    Config(Config),
    /// Reset the cluster's time after a node with a wrong clock has set it far ahead
    #[command(
        after_help = "Refused unless the time is ahead of the clocks of a majority; `schedcli check` reports that. Your name is recorded."
    )]
    ResetClock(NoArgs),
    /// Check the cluster for problems
    Check(CheckClusterArgs),
    /// List the nodes
    Nodes(ListNodesArgs),
    /// Change the cluster's members, voters and leader
    #[command(subcommand, after_help = members::HELP)]
    Cluster(ClusterVerb),
    /// Set, import, show and delete calendars: times in which tasks do not run
    Calendar(calendar::CalendarArgs),
    /// List the queues; retry or dismiss their failed jobs
    Queues(queues::QueuesArgs),
    /// List the workers; drain, undrain and forget them
    Workers(WorkersArgs),
    /// Log in to a cluster
    Login(access::Login),
    /// List the clusters that you have logged in to, and switch between them
    Context(access::ContextArgs),
    /// Create, list and revoke access tokens, for users, programs, workers and new nodes
    Token(access::TokenArgs),
    /// Let people sign on with an identity provider (OpenID Connect)
    Sso(sso::SsoArgs),
    /// Set, list and delete the rules of namespaces: what their tasks may do
    Namespace(access::NamespaceArgs),
    /// Set, list and delete secrets, which tasks refer to by name
    Secret(access::SecretArgs),
    /// Set, test, list and delete channels: the chats, pagers and mail addresses that hear of problems
    Channel(alerts::ChannelArgs),
    /// Close problems by hand; each opens again with its next cause
    Dismiss(alerts::Dismiss),
    /// Show and rotate the cluster key
    Trust(access::ClusterKeyArgs),
    /// Show who changed what, from where
    Audit(access::Audit),
    /// Open the dashboard in the browser
    Ui(dashboard::DashboardArgs),
    /// Show what needs attention in the terminal, with keys for common actions
    Top(dashboard::TopCommandArgs),
    /// Let a language model read tasks, runs and the state of the cluster, over standard input and output
    Mcp(McpServerArgs),
    /// Print the JSON Schema of task files, for editors
    #[command(after_help = "Example:\n  schedcli schema > tasks.schema.json")]
    Schema,
    /// Print a completion script for a shell
    Completions(Completions),
}

#[derive(Args, Debug)]
#[command(
    group(clap::ArgGroup::new("when").args(SCHEDULE_FIELDS)),
    group(clap::ArgGroup::new("kind").args(exclusive_action_fields()).arg("file")),
    group(clap::ArgGroup::new("what").args(ACTION_FIELDS).arg("file").required(true).multiple(true)),
    after_help = "Without a schedule the task runs at once. With a name it can be enqueued only once.\n\n\
        Examples:\n  \
        schedcli enqueue --in 1s --sample ok\n  \
        schedcli enqueue --cron '0 9 * * 1-5' --tz Europe/Zurich --name report -- /usr/bin/report --daily\n  \
        schedcli enqueue --rrule 'FREQ=MINUTELY;BYSECOND=40' -- /bin/sh -c 'date >> out.txt'\n  \
        schedcli enqueue --every 5m --http 'GET http://127.0.0.1:8080/health'\n  \
        schedcli enqueue --cron '0 3 * * *' --image ghcr.io/acme/backup:1.4 --env DB=prod -- /backup --all\n  \
        schedcli enqueue --queue images --payload '{\"width\": 640}' --tries 3\n  \
        schedcli enqueue --after 42,fetch --on success --group reports:2 --require gpu=yes -- /usr/bin/report\n  \
        schedcli enqueue --at 2027-03-01T09:00:00Z --before 15m --mail-to ann@example.org --subject 'The books are closed at 9'\n  \
        schedcli enqueue -f tasks.yaml --dry-run"
)]
pub(crate) struct Enqueue {
    /// Submit the tasks of a YAML or JSON file, - for standard input; an existing task with the same name is updated if it differs
    #[arg(long, short, value_name = "FILE", conflicts_with = TASK_FLAGS_GROUP)]
    pub(crate) file: Option<PathBuf>,
    /// Show what would change and when the task would start, without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// With --file: dequeue named tasks that are in the file's namespaces but not in the file; `all` of them, or only tasks with this label
    #[arg(long, value_name = "all|K=V", requires = "file", value_parser = parse_prune)]
    pub(crate) prune: Option<PruneSelector>,
    /// Wait until the task has ended; exit with 1 when it failed
    #[arg(long)]
    pub(crate) wait: bool,
    #[command(flatten)]
    pub(crate) task: TaskFlags,
}

/// Selects the tasks to dequeue when they are missing from a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum PruneSelector {
    /// All tasks in the file's namespaces.
    All,
    /// Tasks with this label.
    Label(String, String),
}

fn parse_prune(text: &str) -> Result<PruneSelector, String> {
    match text {
        "all" => Ok(PruneSelector::All),
        text => parse_key_value(text).map(|(key, value)| PruneSelector::Label(key, value)),
    }
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  schedcli dequeue 42 nightly-backup --kill")]
pub(crate) struct Dequeue {
    #[command(flatten)]
    pub(crate) tasks: TaskNames,
    #[command(flatten)]
    pub(crate) request: request::Dequeue,
}

#[derive(Args, Debug)]
#[command(
    group(clap::ArgGroup::new("start").args(["at", "delay"]).required(true)),
    after_help = "The start is the instant of a one-shot, the event of --before, the anchor of --every, the dtstart of --rrule.\n\n\
                  Example:\n  schedcli move 42 --at 2027-03-01T09:00:00Z"
)]
pub(crate) struct MoveTask {
    /// The task
    #[arg(value_name = "ID|NAME")]
    pub(crate) task: String,
    #[command(flatten)]
    pub(crate) request: request::MoveTask,
    /// Zone of a local time [default: the task's own]
    #[arg(long, value_name = "Z")]
    pub(crate) tz: Option<String>,
    /// Refuse unless the task is at this generation
    #[arg(long, value_name = "N", value_parser = parse_integer::<u64>)]
    pub(crate) generation: Option<u64>,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  schedcli pause report --until 2027-03-01T09:00:00Z --note 'month end'")]
pub(crate) struct Pause {
    #[command(flatten)]
    pub(crate) tasks: TaskNames,
    #[command(flatten)]
    pub(crate) request: request::Pause,
    #[command(flatten)]
    pub(crate) zone: TimeZoneArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  schedcli resume report")]
pub(crate) struct TaskNamesArgs {
    #[command(flatten)]
    pub(crate) tasks: TaskNames,
}

/// Tasks by id or name.
#[derive(Args, Debug)]
pub(crate) struct TaskNames {
    /// The tasks
    #[arg(value_name = "ID|NAME", required = true)]
    pub(crate) tasks: Vec<String>,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  schedcli get report\n  schedcli get 42:3 --output json")]
pub(crate) struct GetArgs {
    /// The task, or a run as TASK:NUMBER
    #[arg(value_name = "ID|NAME|RUN")]
    pub(crate) what: String,
}

/// The zone of a verb's times.
#[derive(Args, Debug)]
pub(crate) struct TimeZoneArgs {
    /// Time zone of local times such as 2027-03-01T09:00; RFC 3339 needs none
    #[arg(long, value_name = "Z")]
    pub(crate) tz: Option<String>,
}

/// Paging options of a list.
#[derive(Args, Debug)]
pub(crate) struct Paging {
    /// Maximum number of results; 0 means no limit
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = parse_integer::<u32>)]
    pub(crate) limit: u32,
    /// Continue where the previous page ended
    #[arg(long, value_name = "C", default_value = "", hide_default_value = true)]
    pub(crate) cursor: String,
}

#[derive(Args, Debug)]
#[command(
    group(clap::ArgGroup::new("rule").args([name::SCHEDULE_EVERY, name::SCHEDULE_CRON, name::SCHEDULE_RRULE, "from"]).required(true)),
    arg(long_namespace_option()),
    after_help = "Examples:\n  schedcli next --cron '0 9 * * 1-5' --tz Europe/Zurich\n  schedcli next --rrule 'FREQ=MONTHLY;BYDAY=-1FR' --dtstart 2027-01-01T17:00:00Z -n 12\n  schedcli next --from quartz '0 0 12 ? * 2-6'"
)]
pub(crate) struct NextOccurrencesArgs {
    #[command(flatten)]
    pub(crate) schedule: RecurrenceFlags,
    /// Explain an expression of another system; see docs/moving-in.md
    #[arg(long, value_name = "SYSTEM", value_parser = source_system_parser(), requires = "expression", conflicts_with_all = [name::SCHEDULE_CALENDARS, name::SCHEDULE_DST, "explain"])]
    pub(crate) from: Option<String>,
    /// With --from: the expression
    #[arg(value_name = "EXPRESSION", requires = "from", conflicts_with_all = [name::SCHEDULE_EVERY, name::SCHEDULE_CRON, name::SCHEDULE_RRULE])]
    pub(crate) expression: Option<String>,
    /// Only occurrences after this instant [default: now]
    #[arg(long, value_name = "T")]
    pub(crate) after: Option<String>,
    /// The task's name, on which H in a cron expression depends
    #[arg(long, value_name = "N", default_value = "", hide_default_value = true)]
    pub(crate) name: String,
    /// Describe the schedule in words, and list the clock changes that affect it within two years
    #[arg(long)]
    pub(crate) explain: bool,
    /// How many
    #[arg(short = 'n', long = "count", value_name = "N", default_value_t = 5, value_parser = parse_count)]
    pub(crate) count: u32,
}

/// Returns the possible values of [`NextOccurrencesArgs::from`].
fn source_system_parser() -> PossibleValuesParser {
    PossibleValuesParser::new(sched_import::Dialect::ALL.map(|(_, word)| word))
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  schedcli status --output json")]
pub(crate) struct NoArgs {}

#[derive(Args, Debug)]
#[command(arg_required_else_help = true)]
pub(crate) struct ShowArgs {
    #[command(subcommand)]
    pub(crate) what: ShowVerb,
}

#[derive(Subcommand, Debug)]
pub(crate) enum ShowVerb {
    /// List accepted operations that are not yet in the queue, oldest first
    #[command(after_help = "Example:\n  schedcli show spool --limit 0")]
    Spool(Paging),
}

#[derive(Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:\n  schedcli workers\n  schedcli workers drain build-7 --note 'new disk'\n  schedcli workers undrain build-7"
)]
pub(crate) struct WorkersArgs {
    #[command(subcommand)]
    pub(crate) what: Option<WorkersVerb>,
    #[command(flatten)]
    pub(crate) paging: Paging,
}

#[derive(Subcommand, Debug)]
pub(crate) enum WorkersVerb {
    /// Stop assigning runs to a worker, even after it reconnects; its current runs continue
    Drain {
        /// The worker's name
        worker: String,
        /// Free text, shown with the drained worker
        #[arg(long, value_name = "S", default_value = "", hide_default_value = true)]
        note: String,
        /// Wait until the worker has no more runs
        #[arg(long)]
        wait: bool,
    },
    /// Assign runs to a worker again
    Undrain {
        /// The worker's name
        worker: String,
    },
    /// Forget a worker that is GONE, so that tasks with --each-worker no longer wait for it
    Forget {
        /// The worker's name
        worker: String,
    },
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  schedcli clear-spool --yes")]
pub(crate) struct ClearSpool {
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  schedcli shutdown --message 'moving house until 14:00'")]
pub(crate) struct Shutdown {
    /// Free text, shown by `schedcli status`
    #[arg(long, value_name = "S", default_value = "", hide_default_value = true)]
    pub(crate) message: String,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  schedcli start")]
pub(crate) struct StartArgs {}

#[derive(Args, Debug)]
#[command(
    after_help = "Exits with 1 when there is a problem. Future problems are only warnings.\n\nExample:\n  schedcli check"
)]
pub(crate) struct CheckClusterArgs {}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  schedcli nodes")]
pub(crate) struct ListNodesArgs {}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  schedcli completions bash > /etc/bash_completion.d/schedcli")]
pub(crate) struct Completions {
    /// The shell
    #[arg(value_enum)]
    pub(crate) shell: clap_complete::Shell,
}

#[derive(Args, Debug)]
#[command(after_help = "Speaks the Model Context Protocol, with the rights of your token.\n\n\
                  Example, as a client of the protocol starts it:\n  schedcli mcp --allow run,retry")]
pub(crate) struct McpServerArgs {
    /// Changes that the model may make, separated by commas; by default it can only read
    #[arg(long, value_enum, value_name = "WHAT", value_delimiter = ',')]
    pub(crate) allow: Vec<AllowedChange>,
}

/// Changes that a language model may make.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AllowedChange {
    /// Run a task now
    Run,
    /// Give a failed run a new round of tries
    Retry,
}

impl AllowedChange {
    /// Returns the path of the request in the HTTP API.
    pub(crate) fn path(self) -> &'static str {
        match self {
            AllowedChange::Run => "/tasks/{task}/run",
            AllowedChange::Retry => "/runs/{run}/retry",
        }
    }
}

/// Parses a number that counts from 1.
fn parse_positive(text: &str) -> Result<u32, String> {
    match parse_integer(text)? {
        0 => Err(format!("{text:?} is less than 1; expected for example 10")),
        number => Ok(number),
    }
}

fn parse_count(text: &str) -> Result<u32, String> {
    match parse_positive(text)? {
        10_001.. => Err(format!("{text:?} is more than 10000; expected for example 10")),
        number => Ok(number),
    }
}

pub(crate) mod calendar;

#[cfg(test)]
mod tests;
