//! Implementation of the verbs.
//!
//! This module finds the credentials, builds the client and calls the function of the verb. It also
//! holds what verbs share: reading task and run arguments, paging, confirmations, and hints for
//! unknown names. Retries and finding the leader are left to the client.

mod access;
mod alerts;
mod apply;
mod backup;
mod calendar;
mod calls;
mod cluster;
mod config;
mod cron;
mod enqueue;
mod export;
mod group_keys;
mod import;
mod members;
mod next;
mod order;
mod queues;
mod revisions;
mod runs;
mod tasks;
mod ui;
mod update;
mod warnings;
mod workers;

use std::ffi::OsString;
use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use access::{audit, contexts, login, namespaces, secrets, sso, tokens};
use jiff::tz::TimeZone;
use sched_client::{Client, ClientError, Options, Page, Submission, v1, with_trace};
use sched_core::ids::{RunId, TaskId, TaskRef};
use sched_core::schedule::{Calendars, Zones as _, parse_duration};
use sched_core::task::trace::TraceContext;
use sched_core::task::validate;
use sched_core::text::closest_match;
use sched_core::{Rejection, Timestamp};
use sched_document::request::RequestScope;
use sched_document::{Context, name};
use sched_proto::convert::to_wire;
use sched_proto::rpc::{PagedRpc, UnaryRpc};
use sched_proto::show::{State, shell_quote};
use sched_trust::{Credentials, UntrustedServerError, is_loopback};
use serde::Serialize;

use crate::args::{Cli, ClusterVerb, ENDPOINT_VARIABLE, GlobalOptions, Paging, ShowVerb, Verb};
use crate::error::{CliError, NOT_FOUND, UNREACHABLE};
use crate::flags::{describe_field_error, flag_name};
use crate::output;
use crate::view::time::{self, ZONES};

/// Number of entries to request in one page.
const PAGE_ITEMS: u32 = sched_proto::limits::PAGE_ITEMS_MAX;

/// Default value of `--deadline`. It is long enough to outlast a leader election.
const DEADLINE_DEFAULT: &str = "5s";

/// Default value of `--deadline` for membership changes. Such a change may have to wait until a new
/// node has started and copied the state.
const MEMBERS_DEADLINE_DEFAULT: &str = "60s";

/// Maximum number of namespaces to suggest when a task name is not found. If each machine has its
/// own namespace, hundreds of namespaces can have a task with that name.
const SUGGESTED_NAMESPACES_MAX: usize = 3;

/// Environment variable that holds the parent process's trace context, in the W3C Trace Context
/// format.
const TRACE_VARIABLE: &str = "TRACEPARENT";

/// Advice shown if the node belongs to a different cluster than the user's current login.
const OTHER_CLUSTER_ADVICE: &str = "You are logged in to another cluster: see `schedcli context \
                                    list`. To log in to this one, too, on a node's machine:\n  \
                                    schedcli login HOST:PORT --data-dir FOLDER --context NAME";

/// Advice shown if the user has neither a token nor this cluster's key.
const NOT_LOGGED_IN_ADVICE: &str = "You are not logged in to this cluster. On a server of the \
                                    cluster, use sudo.\n\
                                    Otherwise ask an admin for a token (`schedcli token \
                                    create`), or on a node's machine:\n  schedcli login \
                                    HOST:PORT --data-dir FOLDER";

/// Client, credentials and global options of a verb.
struct CommandContext {
    client: Client,
    credentials: Credentials,
    global: GlobalOptions,
}

/// Executes the command line. Verbs that need no cluster run without a connection.
pub(crate) fn execute(args: Cli) -> Result<(), CliError> {
    let global = args.global;
    match args.verb {
        Verb::Next(next) if !next.schedule.0.has(name::SCHEDULE_CALENDARS) => {
            next::print_next_occurrences(global.output, &next, &Calendars::default())
        }
        Verb::Import(args) if !args.apply && !args.prune => import::show_plan(&global, &args),
        Verb::Cron(verb) => cron::execute(global.output, verb),
        Verb::Completions { shell } => print_completions(shell),
        Verb::Export(export) if export.schema => {
            let schema = sched_document::file_schema();
            output::write(format!("{schema:#}\n").as_bytes())
        }
        Verb::Step(verb) => crate::step::execute(&verb),
        Verb::Context(verb) => contexts::run_context_command(&global, &verb),
        verb => execute_with_network(global, verb),
    }
}

/// Starts an async runtime, and executes a verb that talks to a cluster.
fn execute_with_network(global: GlobalOptions, verb: Verb) -> Result<(), CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(CliError::usage_of("this process cannot do network I/O"))?;

    match verb {
        Verb::Login(login) => runtime.block_on(login::log_in(&global, &login)),
        verb => {
            let local_request = cron::LocalRequest::of(&global, &verb);
            let execution = connect_and_execute(global, verb);
            let outcome = match parent_trace() {
                Some(trace) => runtime.block_on(with_trace(trace, execution)),
                None => runtime.block_on(execution),
            };

            match (outcome, local_request) {
                (Err(error), Some(request)) if error.exit_code() == UNREACHABLE => request.answer(),
                (outcome, _) => outcome,
            }
        }
    }
}

/// Returns the value of an environment variable.
fn env_var(name: &str) -> Option<OsString> {
    std::env::var_os(name)
}

/// Returns the trace context that the parent process passed in the environment. A task's command is
/// started with a trace context, so any tasks that the command enqueues join the same trace.
fn parent_trace() -> Option<TraceContext> {
    std::env::var(TRACE_VARIABLE).ok()?.parse().ok()
}

fn client_options(global: &GlobalOptions) -> Result<Options, CliError> {
    let text = global.deadline.as_deref().unwrap_or(DEADLINE_DEFAULT);
    let deadline = parse_duration_flag("--deadline", text)?;
    Ok(Options { deadline, ..Options::default() })
}

/// Returns the addresses that the user has given, if any.
fn endpoints(global: &GlobalOptions, credentials: &Credentials) -> Option<Vec<String>> {
    // clap fills `global.endpoint` from the flag or from the variable, so compare to tell which.
    let is_from_variable =
        std::env::var(ENDPOINT_VARIABLE).is_ok_and(|value| value == global.endpoint.join(","));

    // If the user passes `--context`, that context's addresses override `SCHED_ENDPOINT`. They do
    // not override `--endpoint`.
    if global.context.is_some() && is_from_variable {
        return Some(credentials.endpoints().to_vec());
    }

    let addresses: Vec<String> = global
        .endpoint
        .iter()
        .map(|endpoint| endpoint.trim().to_owned())
        .filter(|endpoint| !endpoint.is_empty())
        .collect();

    // An empty environment variable counts as unset. An empty `--endpoint` is a mistake, so it does
    // not fall back to the default.
    let has_flag = !is_from_variable && !global.endpoint.is_empty();
    if addresses.is_empty() && !has_flag {
        return None;
    }
    Some(addresses)
}

/// Builds the client and executes the verb. If the verb fails, adds hints to its error.
async fn connect_and_execute(mut global: GlobalOptions, verb: Verb) -> Result<(), CliError> {
    use ClusterVerb::{Demote, Promote, Remove, Replace};
    if matches!(verb, Verb::Cluster(Promote(_) | Demote(_) | Remove(_) | Replace { .. })) {
        global.deadline.get_or_insert_with(|| MEMBERS_DEADLINE_DEFAULT.to_owned());
    }
    let options = client_options(&global)?;
    let cluster = connect(global, options)?;

    if let Err(error) = execute_on_cluster(&cluster, verb, options.deadline).await {
        let error = add_advice(&cluster, error).await;
        return Err(mention_variable(&cluster.global, error));
    }
    Ok(())
}

/// Finds the user's credentials, and builds a client with them.
fn connect(global: GlobalOptions, options: Options) -> Result<CommandContext, CliError> {
    // For a cluster on this machine, create the user's cluster key if there are no credentials yet,
    // so that a command can start before the first node does.
    let is_local = global.endpoint.iter().all(|endpoint| is_loopback(endpoint.trim()));
    let find = if is_local { Credentials::find_or_create } else { Credentials::find };
    let credentials = find(&env_var, global.context.as_deref()).map_err(ClientError::from)?;

    let mut builder = Client::builder().options(options).credentials(credentials.clone());
    if let Some(endpoints) = endpoints(&global, &credentials) {
        builder = builder.endpoints(endpoints);
    }
    Ok(CommandContext { client: builder.build()?, credentials, global })
}

/// Adds advice to an error about an unknown task, or about a node of another cluster.
async fn add_advice(cluster: &CommandContext, error: CliError) -> CliError {
    match error {
        CliError::Client(error) => match *error {
            ClientError::Refused(_) => suggest_task(cluster, *error).await.into(),
            ClientError::Untrusted { reason: UntrustedServerError::Cluster { .. }, .. } => {
                add_login_advice(&cluster.credentials, CliError::Client(error))
            }
            _ => CliError::Client(error),
        },
        CliError::About(word, error) => {
            let error = suggest_task(cluster, *error).await;
            CliError::About(word, Box::new(error))
        }
        error => error,
    }
}

/// Tells the user how to log in, after a node turned out to belong to another cluster than the
/// credentials.
fn add_login_advice(credentials: &Credentials, error: CliError) -> CliError {
    // Only a saved login has node addresses, and it takes precedence over any cluster key on this
    // machine.
    let is_saved_login = !credentials.endpoints().is_empty();
    if is_saved_login {
        return CliError::Advised(Box::new(error), OTHER_CLUSTER_ADVICE.to_owned());
    }

    // Replace the error, because it would name the cluster of the user's own key, which this very
    // command may have created.
    if credentials.is_cluster_key() {
        output::print_notice(NOT_LOGGED_IN_ADVICE);
        return CliError::AlreadyReported(UNREACHABLE);
    }
    error
}

/// Adds the environment variable that may have caused `error`, because the user does not see it in
/// the command.
fn mention_variable(global: &GlobalOptions, error: CliError) -> CliError {
    let (variable, value) = match error.exit_code() {
        UNREACHABLE if global.context.is_none() => (ENDPOINT_VARIABLE, global.endpoint.join(",")),
        NOT_FOUND => ("SCHED_NAMESPACE", global.namespace().to_owned()),
        _ => return error,
    };

    if value.is_empty() || std::env::var(variable).as_ref() != Ok(&value) {
        return error;
    }
    CliError::Advised(Box::new(error), format!("Your environment sets {variable}={value}"))
}

/// If `error` reports an unknown task name, adds a hint about which task the user probably meant.
async fn suggest_task(cluster: &CommandContext, error: ClientError) -> ClientError {
    let ClientError::Refused(mut failure) = error else {
        return error;
    };
    let name = &failure.unknown_task;
    if name.is_empty() || name.parse::<u64>().is_ok() {
        return ClientError::Refused(failure);
    }

    // Suggest another namespace only if the failure kind is `NotFound`. An unknown name in
    // `--after` fails with a different kind, and so gets no such hint. The hint would not help
    // there, because `--after` cannot refer to another namespace.
    let mut hint = None;
    if failure.kind() == v1::FailureKind::NotFound {
        hint = suggest_namespace(cluster, name).await;
    }
    if hint.is_none() {
        hint = suggest_similar_name(cluster, name).await;
    }

    if let Some(hint) = hint {
        failure.message = format!("{}; {hint}", failure.message);
    }
    ClientError::Refused(failure)
}

/// Returns a hint that lists other namespaces that have a task with this name. It reads only one
/// page of tasks, and that page contains only tasks that the caller may see.
async fn suggest_namespace(cluster: &CommandContext, name: &str) -> Option<String> {
    let request =
        v1::ListTasksRequest { name: name.to_owned(), limit: PAGE_ITEMS, ..Default::default() };
    let tasks = cluster.client.call(request).await.ok()?.tasks;

    let mut flags: Vec<String> = tasks
        .into_iter()
        .filter_map(|task| task.spec)
        .filter(|spec| {
            spec.name.as_deref() == Some(name) && spec.namespace != cluster.global.namespace()
        })
        .map(|spec| format!("-n {}", shell_quote(&spec.namespace)))
        .collect();
    if flags.is_empty() {
        return None;
    }

    if flags.len() > SUGGESTED_NAMESPACES_MAX {
        flags.truncate(SUGGESTED_NAMESPACES_MAX);
        flags.push("…".to_owned());
    }
    Some(format!("it exists in another namespace: add {}", flags.join(" or ")))
}

/// Returns a hint that names the task of this namespace whose name is closest to `name`.
async fn suggest_similar_name(cluster: &CommandContext, name: &str) -> Option<String> {
    let request = v1::ListTasksRequest {
        namespace: Some(cluster.global.namespace().to_owned()),
        limit: PAGE_ITEMS,
        ..Default::default()
    };
    let tasks = cluster.client.call(request).await.ok()?.tasks;

    // Do not suggest dequeued tasks. They keep their names only so that their history can be looked
    // up.
    let names: Vec<&str> = tasks
        .iter()
        .filter(|task| task.state() != v1::TaskState::Terminated)
        .filter_map(|task| task.spec.as_ref()?.name.as_deref())
        .filter(|known| *known != name)
        .collect();
    closest_match(name, &names).map(|closest| format!("did you mean {closest:?}?"))
}

async fn execute_on_cluster(
    cluster: &CommandContext,
    verb: Verb,
    deadline: Duration,
) -> Result<(), CliError> {
    match verb {
        Verb::Enqueue(enqueue) => enqueue::enqueue(cluster, *enqueue).await,
        Verb::Dequeue(dequeue) => tasks::dequeue(cluster, &dequeue).await,
        Verb::Move(to) => tasks::move_task(cluster, &to).await,
        Verb::Update(change) => update::update(cluster, &change).await,
        Verb::Revisions(args) => revisions::show_revisions(cluster, &args).await,
        Verb::Run(run) => runs::trigger_run(cluster, &run).await,
        Verb::Retry(runs) => runs::retry(cluster, &runs).await,
        Verb::Answer(args) => runs::answer(cluster, args).await,
        Verb::Wake(args) => runs::wake(cluster, args).await,
        Verb::Resolve(resolve) => runs::resolve_lost_runs(cluster, &resolve).await,
        Verb::Cancel(runs) => runs::cancel(cluster, &runs).await,
        Verb::Backfill(backfill) => runs::backfill(cluster, &backfill).await,
        Verb::Explain(explain) => tasks::explain(cluster, &explain).await,
        Verb::Ledger(ledger) => tasks::show_ledger(cluster, &ledger).await,
        Verb::Pause(pause) => tasks::pause(cluster, &pause).await,
        Verb::Resume(resume) => tasks::resume(cluster, &resume).await,
        Verb::Get(get) => tasks::get(cluster, &get).await,
        Verb::List(list) => tasks::list(cluster, &list).await,
        Verb::Runs(list) => runs::list(cluster, &list).await,
        Verb::DeleteHistory(delete) => runs::delete_history(cluster, &delete).await,
        Verb::Logs(logs) => runs::logs(cluster, &logs).await,
        Verb::Wait(wait) => runs::wait(cluster, &wait).await,
        Verb::Status => cluster::status(cluster).await,
        Verb::Show(ShowVerb::Spool(paging)) => cluster::show_spool(cluster, &paging).await,
        Verb::ClearSpool { yes } => cluster::clear_spool(cluster, yes).await,
        Verb::Shutdown { message } => cluster::shutdown(cluster, &message).await,
        Verb::Start => cluster::start_scheduler(cluster).await,
        Verb::Config(config) => config::run_config_command(cluster, &config).await,
        Verb::Check => cluster::check_cluster(cluster).await,
        Verb::Cluster(verb) => members::run_cluster_command(cluster, &verb, deadline).await,
        Verb::Calendar(verb) => calendar::run_calendar_command(cluster, &verb).await,
        Verb::Queues { what } => queues::run_queues_command(cluster, what).await,
        Verb::GroupKeys(args) => group_keys::run_group_keys_command(cluster, args).await,
        Verb::Workers { what } => workers::run_workers_command(cluster, what).await,
        Verb::Next(next) => next::next_with_cluster_calendars(cluster, &next).await,
        Verb::Export(export) => export::export(cluster, &export).await,
        Verb::Import(args) => import::apply(cluster, &args).await,
        Verb::Cron(verb) => cron::execute(cluster.global.output, verb),
        Verb::Token(verb) => tokens::run_token_command(cluster, &verb).await,
        Verb::Sso(verb) => sso::run_sso_command(cluster, &verb).await,
        Verb::Namespace(verb) => namespaces::run_namespace_command(cluster, &verb).await,
        Verb::Channel(verb) => alerts::run_channel_command(cluster, verb).await,
        Verb::Dismiss(args) => runs::dismiss(cluster, &args).await,
        Verb::Secret(verb) => secrets::run_secret_command(cluster, &verb).await,
        Verb::Audit(args) => audit::audit(cluster, &args).await,
        Verb::Ui(args) => ui::run_ui_command(cluster, &args).await,
        // These verbs do not need the current cluster, so `execute` or `execute_with_network` has
        // already handled them.
        Verb::Completions { .. } | Verb::Context(_) | Verb::Login(_) | Verb::Step(_) => Ok(()),
    }
}

fn print_completions(shell: clap_complete::Shell) -> Result<(), CliError> {
    let mut command = <Cli as clap::CommandFactory>::command();
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "schedcli", &mut script);
    output::write(&script)
}

/// Fails if there is no terminal at which to ask the user for confirmation. `consequence` goes into
/// the error message, and describes what the command does.
fn require_terminal(consequence: &str) -> Result<(), CliError> {
    if std::io::stdin().is_terminal() {
        return Ok(());
    }
    let message = format!("{consequence}; without a terminal to ask at, it needs --yes");
    Err(CliError::Usage(message))
}

/// Asks the person at the terminal, and fails with the message `if_declined` unless they agree.
fn confirm(question: &str, if_declined: &str) -> Result<(), CliError> {
    write!(std::io::stderr(), "{question} [y/N] ")?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;

    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliError::Failed(if_declined.to_owned())),
    }
}

/// The task or run that an argument names.
enum TaskOrRun {
    Task(TaskRef),
    Run(RunId),
}

impl CommandContext {
    /// Whether the output is a table, and so may come with advice.
    fn is_human_readable(&self) -> bool {
        self.global.output.is_human_readable()
    }

    /// Writes data in the format of `--output`.
    fn print<T: Serialize + ?Sized>(
        &self,
        value: &T,
        table: impl FnOnce(&T) -> String,
    ) -> Result<(), CliError> {
        output::print_data(self.global.output, value, table)
    }

    /// Prints a single item. The table formats show it as one row. JSON and YAML show it as an
    /// object, not as a list.
    fn print_one<T: Serialize>(&self, item: &T, table: fn(&[T]) -> String) -> Result<(), CliError> {
        self.print(item, |item| table(std::slice::from_ref(item)))
    }

    /// Parses a task argument. A word that has only digits is a task id, and any other word is a
    /// task name.
    fn task_ref(&self, word: &str) -> TaskRef {
        TaskRef::parse(word, self.global.namespace())
    }

    /// Builds a request from its flags, with local times in the zone `tz`. Each field of a request
    /// has a flag of the same name.
    fn build_request<T>(
        &self,
        tz: Option<&str>,
        build: impl FnOnce(&RequestScope<'_>) -> Result<T, Rejection>,
    ) -> Result<T, CliError> {
        let zone = tz.map(find_zone).transpose()?;
        let scope =
            RequestScope { namespace: self.global.namespace.as_deref(), now: time::now(), zone };

        build(&scope).map_err(|reject| match reject {
            Rejection::Invalid { field, problem } => {
                let flag = format!("--{}", flag_name(&field));
                Rejection::invalid(flag, problem).into()
            }
            reject => reject.into(),
        })
    }

    /// Sends all requests, and continues even if some fail. Each request is paired with a name that
    /// identifies it in error messages. Every failure is printed, and the first failure determines
    /// the exit code.
    async fn call_for_each<R: UnaryRpc>(
        &self,
        requests: impl ExactSizeIterator<Item = (impl ToString, R)>,
    ) -> (Vec<R::Reply>, Result<(), CliError>) {
        let is_single = requests.len() == 1;
        let mut replies = Vec::new();
        let mut outcome = Ok(());

        for (word, request) in requests {
            match self.client.call(request).await {
                Ok(reply) => replies.push(reply),
                Err(error) => {
                    let error = report_item_error(word.to_string(), error, is_single);
                    if outcome.is_ok() {
                        outcome = Err(error);
                    }
                }
            }
        }
        (replies, outcome)
    }

    /// Fetches the task that an argument names.
    async fn fetch_task(&self, word: &str) -> Result<v1::Task, ClientError> {
        Ok(self.client.task(&self.task_ref(word)).await?.task.unwrap_or_default())
    }

    /// Fetches a task, if it exists.
    async fn find_task(&self, task: &TaskRef) -> Result<Option<v1::Task>, ClientError> {
        match self.client.task(task).await {
            Err(error) if error.is_not_found() => Ok(None),
            reply => Ok(reply?.task),
        }
    }

    /// Parses a task argument into the protobuf type that requests use.
    fn wire_task_ref(&self, word: &str) -> Option<v1::TaskRef> {
        Some(to_wire::task_ref(&self.task_ref(word)))
    }

    /// Resolves an argument such as `42:3` or `backup:3` to a run. Any other argument refers to a
    /// task.
    async fn resolve_task_or_run(&self, word: &str) -> Result<TaskOrRun, CliError> {
        if let Ok(run) = word.parse() {
            return Ok(TaskOrRun::Run(run));
        }

        if let Some((name, number)) = word.rsplit_once(':')
            && let Ok(number) = number.parse()
        {
            let task = TaskId(self.fetch_task(name).await?.id);
            return Ok(TaskOrRun::Run(RunId::new(task, number)));
        }

        Ok(TaskOrRun::Task(self.task_ref(word)))
    }

    /// Resolves an argument to a run id. If the argument names a task, returns the task's newest
    /// run whose state is in `states`. An empty `states` matches all runs.
    async fn resolve_run(&self, word: &str, states: &[v1::RunState]) -> Result<RunId, CliError> {
        let task = match self.resolve_task_or_run(word).await? {
            TaskOrRun::Run(run) => return Ok(run),
            TaskOrRun::Task(task) => task,
        };

        let runs = newest_runs(&self.client, &task, states, 1).await?;
        if let Some(id) = runs.into_iter().find_map(|run| run.id) {
            return Ok(to_core_run_id(id));
        }

        let states: Vec<String> = states.iter().map(|state| State(*state).to_string()).collect();
        Err(CliError::NotFound(format!("task {word} has no run that is {}", states.join(" or "))))
    }
}

/// Converts a protobuf run id to the type that the client's methods take.
fn to_core_run_id(run: v1::RunId) -> RunId {
    RunId::new(TaskId(run.task), run.number)
}

/// Validates the names given with `flag`, so that an invalid name is rejected before any request is
/// sent.
fn validate_names<'a>(
    flag: &str,
    names: impl IntoIterator<Item = &'a String>,
) -> Result<(), CliError> {
    for name in names {
        validate::validate_name(flag, name).map_err(CliError::usage)?;
    }
    Ok(())
}

fn parse_duration_flag(flag: &str, text: &str) -> Result<Duration, CliError> {
    parse_duration(text).map(Duration::from_millis).map_err(CliError::usage_of(flag))
}

/// Returns the zone that `--tz` names.
fn find_zone(name: &str) -> Result<TimeZone, CliError> {
    ZONES.zone(name).ok_or_else(|| {
        CliError::Usage(format!(
            "--tz: {name:?} is not a known time zone; expected an IANA name such as Europe/Zurich"
        ))
    })
}

/// Parses a flag's value as an instant. A local time is interpreted in the zone that `--tz` names.
fn parse_instant_flag(flag: &str, text: &str, tz: Option<&str>) -> Result<Timestamp, CliError> {
    let zone = tz.map(find_zone).transpose()?;
    sched_document::parse_instant(text, zone.as_ref())
        .map_err(|error| CliError::Usage(describe_field_error(flag, &error)))
}

/// Reports the error for one item of a command. If the command has several items, the error is
/// printed immediately, so that the caller can continue with the remaining items. If the command
/// has only one item, the error is returned for `main` to print.
fn report_item_error(item: String, error: ClientError, is_single: bool) -> CliError {
    let error = CliError::About(item, Box::new(error));
    if is_single {
        return error;
    }
    output::print_notice(&error.to_string());
    CliError::AlreadyReported(error.exit_code())
}

/// Fetches the list entries that `keep` selects, up to the limit in `paging`. Prints a note if
/// there are more entries.
async fn fetch_list<R: PagedRpc>(
    cluster: &CommandContext,
    request: R,
    paging: &Paging,
    keep: impl Fn(&R::Item) -> bool,
) -> Result<Vec<R::Item>, ClientError> {
    let page = Page { limit: paging.limit, ..Page::default() };
    let (list, cursor) = cluster.client.list(request, page, keep).await?;
    if !cursor.is_empty() {
        output::print_message("there are more; --limit 0 shows all");
    }
    Ok(list)
}

/// Fetches a task's newest runs whose state is in `states`. An empty `states` matches all runs.
async fn newest_runs(
    client: &Client,
    task: &TaskRef,
    states: &[v1::RunState],
    limit: u32,
) -> Result<Vec<v1::Run>, ClientError> {
    let request = v1::ListRunsRequest {
        task: Some(to_wire::task_ref(task)),
        states: states.iter().map(|state| (*state).into()).collect(),
        ..Default::default()
    };
    let page = Page { limit, ..Page::default() };
    let (runs, _) = client.list(request, page, |_| true).await?;
    Ok(runs)
}

/// Returns the context for reading task documents and flags.
fn document_context<'a>(folder: &'a Path, namespace: &'a str) -> Context<'a> {
    Context { zones: &*ZONES, now: time::now(), namespace, folder }
}

fn current_folder() -> Result<PathBuf, CliError> {
    std::env::current_dir().map_err(CliError::usage_of("the current folder"))
}

fn to_submission(task: sched_document::Task) -> Submission {
    Submission {
        spec: task.spec,
        late_ok: task.late_ok,
        key: task.request_id,
        advise: true,
        starts_when_accepted: task.starts_when_accepted,
    }
}
