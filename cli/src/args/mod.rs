//! Command line arguments. The doc comments here are the help texts.
//!
//! clap derives the parser, help and completions from these types, so they cannot disagree. The
//! flags that describe a task are not listed here: `flags` builds them from the fields of a task
//! document.

pub(crate) mod access;
pub(crate) mod alerts;
pub(crate) mod calendar;
mod definitions;
mod import;
mod lists;
mod members;
pub(crate) mod queues;
mod runs;
pub(crate) mod sso;
pub(crate) mod step;

use std::path::PathBuf;

use clap::{Args, CommandFactory as _, Parser, Subcommand, ValueEnum};
pub(crate) use definitions::{ConfigVerb, DeleteHistory, RevisionsArgs, UpdateTaskArgs};
pub(crate) use import::{CronVerb, Import, SourceSystem};
pub(crate) use lists::{Export, ListTasksArgs, TaskStateArg};
pub(crate) use members::{Backup, ClusterVerb};
pub(crate) use runs::{
    Answer, Backfill, CallSelection, Cancel, Dismiss, LedgerArgs, ListRuns, Logs,
    ResolveLostRunArgs, Retry, RunNow, WaitArgs, Wake,
};
use sched_document::{ACTION_FIELDS, SCHEDULE_FIELDS, name, request};
use sched_manual::short_help;

use crate::flags::{
    RecurrenceFlags, TASK_FLAGS_GROUP, TaskFlags, exclusive_action_fields, flag_fields, has_flag,
    parse_integer, parse_key_value,
};

/// Enqueues, watches and manages tasks of a scheduler cluster
#[derive(Parser, Debug)]
#[command(
    name = "schedcli",
    version,
    max_term_width = 110,
    subcommand_required = true,
    arg_required_else_help = true,
    disable_help_subcommand = true,
    after_help = "`schedcli VERB -h` shows the common flags of a verb, `--help` all of them.\n\
                  Data goes to standard output, messages to standard error.\n\
                  Exit codes: 0 done, 1 refused, 2 wrong usage, 3 no node answered, 4 no such \
                  task or run.\n\n\
                  Example:\n  schedcli enqueue --in 1s --sample ok --wait"
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: GlobalOptions,
    #[command(subcommand)]
    pub(crate) verb: Verb,
}

/// Groups of verbs in the help text. Each entry has the first verb of a group and the group's
/// heading.
const VERB_GROUPS: [(&str, &str); 7] = [
    ("enqueue", "Every day"),
    ("get", "Tasks"),
    ("retry", "Runs and failures"),
    ("channel", "Shared by tasks"),
    ("login", "Access"),
    ("check", "Cluster"),
    ("completions", "Shell"),
];

/// Returns the definition of the command line. Its help text uses a custom template to list the
/// verbs under headings, because clap supports headings only for flags.
pub(crate) fn command() -> clap::Command {
    let command = Cli::command();
    let styles = command.get_styles();
    let header = styles.get_header();
    let literal = styles.get_literal();

    let mut template = String::from("{about}\n\n{usage-heading} {usage}\n");
    for verb in command.get_subcommands() {
        let name = verb.get_name();
        let about = verb.get_about().unwrap_or_default();
        if let Some((_, heading)) = VERB_GROUPS.iter().find(|(first, _)| *first == name) {
            template += &format!("\n{header}{heading}:{header:#}\n");
        }
        template += &format!("  {literal}{name:16}{literal:#}{about}\n");
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");

    command.help_template(template)
}

/// Rejects `--namespace` for verbs that ignore it. Otherwise, `clear-spool -n shop` would
/// unexpectedly clear the spool of every namespace. The variable `SCHED_NAMESPACE` is only a
/// default, so it is always accepted. It is dropped from the result if the verb grants a
/// role that no namespace can limit.
pub(crate) fn resolve_namespace_flag(
    mut cli: Cli,
    matches: &clap::ArgMatches,
) -> Result<Cli, clap::Error> {
    let is_default =
        matches.value_source("namespace") != Some(clap::parser::ValueSource::CommandLine);
    if is_default && grants_cluster_wide_role(&cli.verb) {
        cli.global.namespace = None;
    }
    if is_default || uses_namespace(&cli.verb) {
        return Ok(cli);
    }

    let advice = if matches!(cli.verb, Verb::Next(_)) {
        "--count sets the number of occurrences"
    } else {
        "leave it out"
    };
    let message = format!("-n (--namespace) has no effect on this command; {advice}\n");
    Err(clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, message))
}

/// Whether a verb grants a role that no namespace can limit.
fn grants_cluster_wide_role(verb: &Verb) -> bool {
    let role = match verb {
        Verb::Token(access::TokenVerb::Create(args)) => args.grant.role,
        Verb::Sso(sso::SsoVerb::Allow(args)) => args.grant.role,
        _ => return false,
    };
    matches!(role, access::RoleArg::Admin | access::RoleArg::Node)
}

/// Whether `--namespace` has an effect on a verb.
fn uses_namespace(verb: &Verb) -> bool {
    use Verb::*;
    match verb {
        Next(next) => next.schedule.0.has(name::SCHEDULE_CALENDARS),
        Token(verb) => matches!(verb, access::TokenVerb::Create(_)),
        Sso(verb) => matches!(verb, sso::SsoVerb::Allow(_)),
        Status
        | Cron(_)
        | Ui(_)
        | Channel(_)
        | Config(_)
        | Login(_)
        | Context(_)
        | Namespace(_)
        | Audit(_)
        | Check
        | Workers { .. }
        | Cluster(_)
        | Shutdown { .. }
        | Start
        | Show(_)
        | ClearSpool { .. }
        | Step(_)
        | Completions { .. } => false,
        _ => true,
    }
}

/// The arguments that `enqueue -h` and `update -h` show.
const COMMON_TASK_FLAGS: &[(&str, &str)] = &[
    ("id", "The task"),
    (name::ACTION_COMMAND, "Program and arguments, after --; started without a shell"),
    ("edit", "Edit the whole task in $EDITOR"),
    ("name", "A name, unique in its namespace"),
    (name::SCHEDULE_CRON, "Run by a cron expression: '0 3 * * *'"),
    (name::SCHEDULE_EVERY, "Run at an interval: 5m"),
    (name::SCHEDULE_AT, "Run once, at a time: 2027-03-01T09:00:00Z"),
    (name::SCHEDULE_IN, "Run once, after a delay: 1h30m"),
    (name::SCHEDULE_TZ, "Time zone of the schedule: Europe/Zurich [default: UTC]"),
    (name::ACTION_HTTP, "Send a request instead of running a command"),
    (name::ACTION_ENV, "Set an environment variable"),
    ("policy.require", "Only on workers with this label: host=web1"),
    ("policy.tries", "Maximum number of tries, including the first"),
    ("policy.time_limit", "Kill an attempt after this time"),
    ("unset", "Remove a field: policy.tries, labels.team"),
    ("file", "Create or update the tasks of a YAML or JSON file"),
    ("wait", "Wait until the task has ended"),
];

/// Environment variable for `--endpoint`.
pub(crate) const ENDPOINT_VARIABLE: &str = "SCHED_ENDPOINT";

/// Options that every verb accepts.
#[derive(Args, Debug, Clone)]
#[command(next_help_heading = "Global options", mut_args(|arg| arg.hide_short_help(true)))]
pub(crate) struct GlobalOptions {
    /// Addresses of nodes, separated by commas; any node works [default: the context's addresses,
    /// or 127.0.0.1:7400]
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
    /// Namespace for looking up names and creating tasks [default: default; for lists: all]
    #[arg(
        long,
        short,
        global = true,
        env = "SCHED_NAMESPACE",
        hide_env_values = true,
        value_name = "N"
    )]
    pub(crate) namespace: Option<String>,
    /// Time limit of a call, including retries [default: 5s; 60s for membership changes]
    #[arg(long, global = true, value_name = "D")]
    pub(crate) deadline: Option<String>,
}

impl GlobalOptions {
    /// Returns the namespace in which names are looked up and new tasks are created.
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
    /// For people and programs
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
    /// List tasks with their next run, and jobs with their backlog
    List(ListTasksArgs),
    /// List runs, newest first; filtered calls of a job are grouped by state
    Runs(ListRuns),
    /// Show the output of a run
    Logs(Logs),
    /// Explain the state of a task or run, and what comes next
    #[command(after_help = "Example:\n  schedcli explain report\n  schedcli explain 42:3")]
    Explain(TaskOrRunArg),
    /// Run a task now
    Run(RunNow),
    /// Show the cluster's state and its open problems
    Status,
    /// Open the dashboard in the browser
    Ui(DashboardArgs),

    /// Show one task or one run
    #[command(after_help = "Example:\n  schedcli get report\n  schedcli get 42:3 --output json")]
    Get(TaskOrRunArg),
    /// Change a task's definition
    Update(Box<UpdateTaskArgs>),
    /// Pause tasks: start no new runs and no retries
    Pause(Pause),
    /// Resume paused tasks
    #[command(after_help = "Example:\n  schedcli resume report")]
    Resume(Resume),
    /// Change a task's start time
    Move(MoveTask),
    /// Remove tasks from the queue permanently
    Dequeue(Dequeue),
    /// List, show and compare the definitions that a task has had
    Revisions(RevisionsArgs),
    /// Watch this machine's crontabs and timers, which stay as they are
    #[command(subcommand)]
    Cron(CronVerb),
    /// Copy jobs of cron, systemd or Kubernetes into the cluster; shows a plan first
    Import(Import),
    /// Print tasks as documents, which `enqueue -f` accepts
    Export(Export),
    /// Show the next run times of a schedule; needs a cluster only for calendars
    Next(NextOccurrencesArgs),

    /// Try failed or cancelled runs again, or start a delayed run now
    Retry(Retry),
    /// Answer a step that a run waits for, such as an approval
    Answer(Answer),
    /// End a sleep of a run before its time
    Wake(Wake),
    /// Cancel runs that have not ended
    Cancel(Cancel),
    /// Wait until a task or a run has ended
    Wait(WaitArgs),
    /// List the queues; retry or dismiss their failures
    #[command(after_help = "Examples:\n  schedcli queues\n  schedcli queues retry images")]
    Queues {
        #[command(subcommand)]
        what: Option<queues::QueuesVerb>,
    },
    /// List the group keys of a job, such as its customers; give one a weight or a limit
    GroupKeys(queues::GroupKeys),
    /// Close problems by hand, or give up failed calls of a job
    Dismiss(Dismiss),
    /// Set the outcome of LOST runs, whose workers never reported a result
    Resolve(ResolveLostRunArgs),
    /// Run tasks for their scheduled times within a past period
    Backfill(Backfill),
    /// Show the outcome of each occurrence of a task: ran, missed, skipped, expired
    Ledger(LedgerArgs),
    /// Delete ended runs, ledger lines and earlier definitions of a task
    DeleteHistory(DeleteHistory),

    /// Manage the chats, pagers and mail addresses that receive alerts
    #[command(subcommand)]
    Channel(alerts::ChannelVerb),
    /// Manage secrets, which tasks refer to by name
    #[command(subcommand)]
    Secret(access::SecretVerb),
    /// Manage calendars: times in which tasks do not run
    #[command(subcommand)]
    Calendar(calendar::CalendarVerb),
    /// Show and change the settings of the cluster
    #[command(subcommand)]
    Config(ConfigVerb),

    /// Log in to a cluster
    Login(access::Login),
    /// List the clusters that you have logged in to, and switch between them
    #[command(subcommand)]
    Context(access::ContextVerb),
    /// Manage access tokens, for users, programs, workers and new nodes
    #[command(subcommand)]
    Token(access::TokenVerb),
    /// Let people sign on with an identity provider (OpenID Connect)
    #[command(subcommand)]
    Sso(sso::SsoVerb),
    /// Manage the rules of namespaces: what their tasks may do
    #[command(subcommand)]
    Namespace(access::NamespaceVerb),
    /// Show who changed what, from where
    Audit(access::Audit),

    /// Check the cluster for problems
    #[command(
        after_help = "Exits with 1 when there is a problem. Future problems are only warnings."
    )]
    Check,
    /// List the workers; drain, undrain and forget them
    #[command(after_help = "Examples:\n  schedcli workers\n  schedcli workers drain build-7 \
                            --note 'new disk'\n  schedcli workers undrain build-7")]
    Workers {
        #[command(subcommand)]
        what: Option<WorkersVerb>,
    },
    /// Manage nodes, backups, upgrades and the cluster key
    #[command(subcommand, after_help = members::HELP)]
    Cluster(ClusterVerb),
    /// Start no tasks until `start`; the nodes keep running
    #[command(after_help = "Example:\n  schedcli shutdown --message 'moving house until 14:00'")]
    Shutdown {
        /// Free text, shown by `schedcli status`
        #[arg(long, value_name = "S", default_value = "", hide_default_value = true)]
        message: String,
    },
    /// Start the scheduler again
    Start,
    /// Show the spool: operations that were accepted during a shutdown
    #[command(subcommand)]
    Show(ShowVerb),
    /// Remove everything from the spool
    #[command(after_help = "Example:\n  schedcli clear-spool --yes")]
    ClearSpool {
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },

    /// Print a completion script for a shell
    #[command(
        after_help = "Example:\n  schedcli completions bash > /etc/bash_completion.d/schedcli"
    )]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
    /// In a task's script: run a step once, sleep, or wait for an answer or subtasks
    #[command(
        subcommand,
        after_help = "At a step that must wait, the worker kills the script.\n\
                      It starts again from the top later, and skips the finished steps."
    )]
    Step(step::StepVerb),
}

/// Returns the rule that a new task needs an action or a file.
fn required_action_group() -> clap::ArgGroup {
    let actions = ACTION_FIELDS.into_iter().filter(|kind| has_flag(kind));
    clap::ArgGroup::new("what").args(actions).arg("file").required(true).multiple(true)
}

#[derive(Args, Debug)]
#[command(
    group(clap::ArgGroup::new("when").args(SCHEDULE_FIELDS)),
    group(clap::ArgGroup::new("kind").args(exclusive_action_fields()).arg("file")),
    group(required_action_group()),
    mut_args(short_help(COMMON_TASK_FLAGS)),
    override_usage = "schedcli enqueue [OPTIONS] [-- CMD ARG...]",
    after_help = "Without a schedule the task runs at once.\n\n\
                  Examples:\n  schedcli enqueue --name report --cron '0 9 * * 1-5' --tz \
                  Europe/Zurich -- /usr/bin/report --daily\n  schedcli enqueue --every 5m \
                  --tries 3 --http 'GET http://127.0.0.1:8080/health'\n  schedcli enqueue -f \
                  tasks.yaml --dry-run"
)]
pub(crate) struct Enqueue {
    /// Submit the tasks of a YAML or JSON file, - for standard input; an existing task with the
    /// same name is updated if it differs
    #[arg(long, short, conflicts_with = TASK_FLAGS_GROUP)]
    pub(crate) file: Option<PathBuf>,
    /// Show what would change and when the task would start, without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// With --file and --dry-run: exit with 5 if anything would change
    #[arg(long, requires_all = ["dry_run", "file"])]
    pub(crate) exit_code: bool,
    /// With --file: dequeue named tasks that are in the file's namespaces but missing from the
    /// file; give `all`, or a label to dequeue only tasks with that label; jobs of applications
    /// stay
    #[arg(long, value_name = "all|K=V", requires = "file", value_parser = parse_prune)]
    pub(crate) prune: Option<PruneSelector>,
    /// Wait until the task has ended; exit with 1 when it failed
    #[arg(long)]
    pub(crate) wait: bool,
    #[command(flatten)]
    pub(crate) task: TaskFlags,
}

/// Selects the tasks that `--prune` applies to. A selected task is dequeued if it is missing from
/// the task file.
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
    /// The tasks
    #[arg(value_name = "ID|NAME", required = true)]
    pub(crate) tasks: Vec<String>,
    /// Also cancel the runs that have not ended, which otherwise continue
    #[arg(long)]
    pub(crate) kill: bool,
    /// Do not ask before the waiting and failed calls of a job are discarded
    #[arg(long, short)]
    pub(crate) yes: bool,
}

#[derive(Args, Debug)]
#[command(
    group(clap::ArgGroup::new("start").args(["at", "delay"]).required(true)),
    after_help = "The start is the instant of a one-shot, the event of --before, the anchor of \
                  --every, the dtstart of --rrule.\n\n\
                  Example:\n  schedcli move 42 --at 2027-03-01T09:00:00Z"
)]
pub(crate) struct MoveTask {
    /// The task
    #[arg(value_name = "ID|NAME")]
    pub(crate) task: String,
    #[command(flatten)]
    pub(crate) request: request::MoveTask,
    /// Time zone for a time without an offset [default: the task's zone]
    #[arg(long, value_name = "Z")]
    pub(crate) tz: Option<String>,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  schedcli pause report --until 2027-03-01T09:00:00Z --note \
                        'month end'")]
pub(crate) struct Pause {
    #[command(flatten)]
    pub(crate) tasks: TaskSelection,
    #[command(flatten)]
    pub(crate) request: request::Pause,
    /// Pause only the job's calls with this group key
    #[arg(long, value_name = "K", conflicts_with_all = ["until", "note"])]
    pub(crate) group_key: Option<String>,
    #[command(flatten)]
    pub(crate) zone: TimeZoneArgs,
}

#[derive(Args, Debug)]
pub(crate) struct Resume {
    #[command(flatten)]
    pub(crate) tasks: TaskSelection,
    /// Resume only this group key of the job
    #[arg(long, value_name = "K")]
    pub(crate) group_key: Option<String>,
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub(crate) struct TaskSelection {
    /// The tasks
    #[arg(value_name = "ID|NAME")]
    pub(crate) tasks: Vec<String>,
    /// All tasks with this label (preview them with `list --label`); may be repeated
    #[arg(long, value_name = "K=V", value_parser = parse_key_value)]
    pub(crate) label: Vec<(String, String)>,
}

#[derive(Args, Debug)]
pub(crate) struct TaskOrRunArg {
    /// The task, or a run as TASK:NUMBER
    #[arg(value_name = "ID|NAME|RUN")]
    pub(crate) what: String,
}

#[derive(Args, Debug)]
#[command(
    after_help = "The link works once, and only for a browser on this machine. It uses your own \
                  token.\n\n\
                  Other browsers log in at https://NODE:7400/login, with a token from `schedcli \
                  token create`."
)]
pub(crate) struct DashboardArgs {
    /// Port on this machine; 0 picks a free port
    #[arg(long, value_name = "N", default_value = "0", value_parser = parse_integer::<u16>)]
    pub(crate) port: u16,
    /// Do not start a browser
    #[arg(long)]
    pub(crate) no_open: bool,
}

/// The time zone in which a verb interprets its time arguments.
#[derive(Args, Debug)]
pub(crate) struct TimeZoneArgs {
    /// Time zone of local times such as 2027-03-01T09:00; not needed for RFC 3339 times
    #[arg(long, value_name = "Z")]
    pub(crate) tz: Option<String>,
}

/// The flag that limits the length of a list.
#[derive(Args, Debug)]
pub(crate) struct Paging {
    /// Maximum number of results; 0 means no limit
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = parse_integer::<u32>)]
    pub(crate) limit: u32,
}

/// The fields that each give the rule of a recurring schedule.
const RULE_FIELDS: [&str; 3] = [name::SCHEDULE_EVERY, name::SCHEDULE_CRON, name::SCHEDULE_RRULE];

/// Returns the fields of a recurring schedule, except its time zone.
fn recurrence_fields_except_zone() -> impl Iterator<Item = &'static str> {
    let only_recurrence = true;
    flag_fields(only_recurrence)
        .map(|field| field.name.as_str())
        .filter(|id| *id != name::SCHEDULE_TZ)
}

#[derive(Args, Debug)]
#[command(
    group(clap::ArgGroup::new("rule").args(RULE_FIELDS).arg("from").required(true)),
    after_help = "Examples:\n  schedcli next --cron '0 9 * * 1-5' --tz Europe/Zurich\n  \
                  schedcli next --rrule 'FREQ=MONTHLY;BYDAY=-1FR' --dtstart 2027-01-01T17:00:00Z \
                  --count 12\n  schedcli next --from apscheduler '0 12 * * 0-4'"
)]
pub(crate) struct NextOccurrencesArgs {
    #[command(flatten)]
    pub(crate) schedule: RecurrenceFlags,
    /// Explain an expression of another system; see docs/guides/moving-in.md
    #[arg(
        long,
        value_name = "SYSTEM",
        value_parser = sched_import::Dialect::NAMES.to_vec(),
        requires = "expression",
        conflicts_with_all = ["explain", "name"]
    )]
    #[arg(conflicts_with_all = recurrence_fields_except_zone())]
    pub(crate) from: Option<String>,
    /// With --from: the expression
    #[arg(requires = "from", conflicts_with_all = RULE_FIELDS)]
    pub(crate) expression: Option<String>,
    /// Only occurrences after this instant [default: now]
    #[arg(long, value_name = "T")]
    pub(crate) after: Option<String>,
    /// The task's name, which determines the value of H in a cron expression
    #[arg(long, value_name = "N", default_value = "", hide_default_value = true)]
    pub(crate) name: String,
    /// Describe the schedule in words, and list the clock changes that affect it within two years
    #[arg(long)]
    pub(crate) explain: bool,
    /// Number of occurrences to show
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = parse_count)]
    pub(crate) count: u32,
}

#[derive(Subcommand, Debug)]
pub(crate) enum ShowVerb {
    /// List accepted operations that are not yet in the queue, oldest first
    #[command(after_help = "Example:\n  schedcli show spool --limit 0")]
    Spool(Paging),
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

/// Returns an enum value's name as the user types it on the command line.
pub(crate) fn value_name(value: impl ValueEnum) -> String {
    value.to_possible_value().map(|word| word.get_name().to_owned()).unwrap_or_default()
}

/// Parses a whole number of at least 1.
fn parse_positive(text: &str) -> Result<u32, String> {
    match parse_integer(text)? {
        0 => Err(format!("{text:?} is less than 1; expected for example 10")),
        number => Ok(number),
    }
}

/// Parses a whole number from 1 to 10,000.
fn parse_count(text: &str) -> Result<u32, String> {
    match parse_positive(text)? {
        10_001.. => Err(format!("{text:?} is more than 10000; expected for example 10")),
        number => Ok(number),
    }
}

#[cfg(test)]
mod tests;
