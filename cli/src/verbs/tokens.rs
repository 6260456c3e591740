//! Verbs on access tokens.

use super::{CommandContext, call_for_each, fetch_list, parse_duration_flag, validate_names};
use crate::args::Paging;
use crate::args::access::{CreateToken, RevokeToken, RoleArg, TokenVerb};
use crate::error::CliError;
use crate::{output, view};
use clap::ValueEnum as _;
use sched_client::{ClientError, Page, v1};
use sched_core::TaskId;
use sched_core::ids::TaskRef;
use sched_core::limits::DURATION_MS_MAX;
use sched_document::view::{ChangedTaskView, NewToken, TokenView};
use sched_trust::is_loopback;
use std::collections::BTreeSet;
use std::num::NonZeroU32;

const DAY_MS: u64 = 86_400_000;
/// Lifetime of a token for a person or a program.
pub(super) const PERSONAL_TOKEN_LIFETIME_MS: u64 = 90 * DAY_MS;
/// Lifetime of a token that works once.
pub(super) const ONE_TIME_TOKEN_LIFETIME_MS: u64 = 3_600_000;

pub(super) async fn run_token_command(cluster: &CommandContext, verb: &TokenVerb) -> Result<(), CliError> {
    match verb {
        TokenVerb::Create(args) => create(cluster, args).await,
        TokenVerb::List(paging) => list(cluster, paging).await,
        TokenVerb::Revoke(args) => revoke(cluster, args).await,
    }
}

async fn create(cluster: &CommandContext, args: &CreateToken) -> Result<(), CliError> {
    let request = build_create_request(cluster, args)?;
    let client = &cluster.client;
    // First, so that no token is created and then not shown.
    let (trust, nodes) = (
        client.call(v1::GetTrustRequest {}).await?,
        client.call(v1::NodesRequest {}).await?.nodes,
    );
    let mut token = client.create_token(request).await?;
    // While some nodes lack the newest key, only the fingerprint that this client knows fits all of them.
    if trust.waiting_for.is_empty()
        && let Some(newest) = trust.keys.last().and_then(|key| key.fingerprint.parse().ok())
    {
        token.cluster = newest;
    }
    let text = token.to_text().to_string();
    let created = NewToken {
        id: token.id,
        name: args.name.clone(),
        role: role_name(args.role),
        command: setup_command(cluster, args, &nodes, &text),
        token: text,
    };
    cluster.print(&created, |created| {
        format!("{}\n", created.command.as_ref().unwrap_or(&created.token))
    })?;
    if cluster.global.output.is_human_readable() {
        output::print_message(match (args.role, args.program) {
            (RoleArg::Worker, _) => "the token is not shown again; it works for all replicas of the worker",
            (RoleArg::App, _) | (_, true) => {
                "the token is not shown again; the program finds it in SCHED_TOKEN, or in the file SCHED_TOKEN_FILE"
            }
            _ => "the token in this command works once",
        });
        if !nodes.is_empty() && nodes.iter().all(|node| is_loopback(&node.client_address)) {
            output::print_hint(
                "only this machine reaches the nodes; for others, start them with --listen 0.0.0.0:7400 --advertise HOST:7400",
            );
        }
        if args.role == RoleArg::Worker && !args.queues.is_empty() {
            output::print_hint("./your-worker is your own program: see docs/remote-workers.md");
        }
    }
    Ok(())
}

/// Returns the name of a role.
pub(super) fn role_name(role: RoleArg) -> String {
    role.to_possible_value()
        .map(|word| word.get_name().to_owned())
        .unwrap_or_default()
}

/// Reads the flags, checking all of them before anything is sent.
fn build_create_request(cluster: &CommandContext, args: &CreateToken) -> Result<v1::CreateTokenRequest, CliError> {
    validate_names("name", std::slice::from_ref(&args.name))?;
    for (flag, list) in [
        ("--namespaces", &args.namespaces),
        ("--tasks", &args.tasks),
        ("--queues", &args.queues),
        ("--labels", &args.labels),
        ("--workers", &args.workers),
    ] {
        validate_names(flag, list)?;
    }
    let default = match args.role {
        RoleArg::Worker | RoleArg::App => None,
        RoleArg::Node => Some(ONE_TIME_TOKEN_LIFETIME_MS),
        _ => Some(PERSONAL_TOKEN_LIFETIME_MS),
    };
    let lifetime = match args.expires.as_deref() {
        None => default,
        Some("never") => None,
        Some(text) => Some(parse_lifetime(text)?),
    };
    let is_direct = matches!(args.role, RoleArg::Worker | RoleArg::App) || args.program;
    let is_exchanged = !is_direct && args.role != RoleArg::Node;
    // Admins and nodes have access to all namespaces, whatever `--namespace` says.
    let is_limited = !matches!(args.role, RoleArg::Admin | RoleArg::Node);
    let own = cluster.global.namespace.clone().filter(|_| is_limited);
    let namespaces = match args.namespaces.is_empty() {
        true => own.into_iter().collect(),
        false => args.namespaces.clone(),
    };
    Ok(v1::CreateTokenRequest {
        name: args.name.clone(),
        role: role_name(args.role),
        namespaces: to_allow_list(&namespaces),
        tasks: to_allow_list(&args.tasks),
        workers: to_allow_list(&args.workers),
        queues: to_allow_list(&args.queues),
        labels: to_allow_list(&args.labels),
        uses: (!is_direct).then_some(1),
        lifetime_ms: if is_exchanged {
            Some(ONE_TIME_TOKEN_LIFETIME_MS)
        } else {
            lifetime
        },
        personal_lifetime_ms: lifetime.filter(|_| is_exchanged),
        calls_per_second_max: args.rate.map(NonZeroU32::get),
        ..v1::CreateTokenRequest::default()
    })
}

/// Reads a lifetime in milliseconds.
fn parse_lifetime(text: &str) -> Result<u64, CliError> {
    let ms = parse_duration_flag("--expires", text)?.as_millis() as u64;
    if (1..=DURATION_MS_MAX).contains(&ms) {
        return Ok(ms);
    }
    let most = DURATION_MS_MAX / DAY_MS;
    Err(CliError::Usage(format!(
        "--expires: {text:?} is not between 1ms and {most}d; expected for example 90d, or never"
    )))
}

/// Returns a list of names; without any, all are allowed.
pub(super) fn to_allow_list(names: &[String]) -> Option<v1::AllowList> {
    let names = names.to_vec();
    (!names.is_empty()).then_some(v1::AllowList { names })
}

/// Returns the command that the token's user has to type.
fn setup_command(cluster: &CommandContext, args: &CreateToken, nodes: &[v1::Node], token: &str) -> Option<String> {
    let list = |address: fn(&v1::Node) -> &String| {
        let addresses = nodes.iter().map(address).filter(|address| !address.is_empty());
        addresses.cloned().collect::<Vec<_>>().join(",")
    };
    let mut clients = list(|node| &node.client_address);
    if clients.is_empty() {
        clients = cluster.global.endpoint.join(",");
    }
    let name = shell_quote(&args.name);
    let file = shell_quote(&format!("{}.token", args.name.replace('/', "-")));
    // The shell's own `echo`, so that no list of processes shows the token.
    let stored = format!("(umask 077 && echo {token} > {file})");
    match args.role {
        RoleArg::Node => {
            let peers = list(|node| &node.peer_address);
            Some(format!(
                "schednode run --data-dir {name} --join {peers} --token {token}"
            ))
        }
        RoleArg::App => None,
        RoleArg::Worker if !args.queues.is_empty() => Some(format!(
            "{stored} && SCHED_TOKEN_FILE={file} SCHED_ENDPOINT={clients} ./your-worker"
        )),
        RoleArg::Worker => {
            let own_name = args
                .workers
                .first()
                .map(|prefix| format!(" --name {}$(hostname)", shell_quote(prefix)));
            let labels: Vec<String> = args
                .labels
                .iter()
                .filter(|label| label.contains('='))
                .cloned()
                .collect();
            let labels = (!labels.is_empty()).then(|| format!(" --labels {}", shell_quote(&labels.join(","))));
            let more = own_name.unwrap_or_default() + &labels.unwrap_or_default();
            Some(format!(
                "echo {token} | sudo schedworker setup --read-token --join {clients}{more}"
            ))
        }
        _ if args.program => None,
        _ => Some(format!("echo {token} | schedcli login {clients}")),
    }
}

/// Quotes a word as a shell needs it.
pub(super) fn shell_quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=@%+,".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}

async fn list(cluster: &CommandContext, paging: &Paging) -> Result<(), CliError> {
    let tokens = fetch_list(cluster, v1::ListTokensRequest::default(), paging, |_| true).await?;
    let tokens: Vec<_> = tokens.into_iter().map(TokenView::from).collect();
    cluster.print(&tokens, |tokens| view::access::format_token_table(tokens))
}

async fn revoke(cluster: &CommandContext, args: &RevokeToken) -> Result<(), CliError> {
    let mut ids = args.ids.clone();
    if let Some(name) = &args.name {
        validate_names("--name", std::slice::from_ref(name))?;
        let tokens = cluster.client.list_all(v1::ListTokensRequest::default()).await?;
        ids.extend(tokens.iter().filter(|token| token.name == *name).map(|token| token.id));
        if ids.is_empty() {
            return Err(CliError::Usage(format!(
                "--name: no token has the name {name:?}; see `schedcli token list`"
            )));
        }
    }
    let own = cluster.credentials.token().map_err(ClientError::from)?.id;
    if args.pause_tasks && ids.contains(&own) {
        return Err(CliError::Usage(format!(
            "token {own} is the one that you use, and it cannot pause tasks after its end; use another one"
        )));
    }
    // Their records are gone afterwards.
    let users = match args.pause_tasks {
        true => fetch_token_names(cluster, &ids).await?,
        false => BTreeSet::new(),
    };
    let client = &cluster.client;
    let words: Vec<String> = ids.iter().map(u64::to_string).collect();
    let named = words.iter().zip(&ids).map(|(word, id)| (word.as_str(), *id));
    let (_, outcome) = call_for_each(named, |id| client.call(v1::RevokeTokenRequest { request: None, id })).await;
    if !users.is_empty() {
        let paused = pause_tasks(cluster, &users).await?;
        cluster.print(&paused, |paused| view::format_task_handles(paused))?;
    }
    outcome
}

/// Returns the names of tokens.
async fn fetch_token_names(cluster: &CommandContext, ids: &[u64]) -> Result<BTreeSet<String>, ClientError> {
    let tokens = cluster.client.list_all(v1::ListTokensRequest::default()).await?;
    let wanted = tokens.into_iter().filter(|token| ids.contains(&token.id));
    Ok(wanted.map(|token| token.name).collect())
}

/// Pauses the tasks that these users have created.
async fn pause_tasks(cluster: &CommandContext, users: &BTreeSet<String>) -> Result<Vec<ChangedTaskView>, ClientError> {
    let mut paused = Vec::new();
    let is_theirs =
        |task: &v1::Task| users.contains(&task.by) && task.ended_at_unix_ms.is_none() && task.pause.is_none();
    let (tasks, _) = cluster
        .client
        .list(v1::ListTasksRequest::default(), Page::default(), is_theirs)
        .await?;
    for task in tasks {
        let note = format!("the token of {} was revoked", task.by);
        let changed = cluster.client.pause(&TaskRef::Id(TaskId(task.id)), None, &note).await?;
        paused.push(ChangedTaskView {
            paused: true,
            ..ChangedTaskView::from(changed)
        });
    }
    Ok(paused)
}
