//! Verbs that manage access tokens.

use std::num::NonZeroU32;

use sched_client::v1;
use sched_core::limits::DURATION_MS_MAX;
use sched_document::view::NewToken;
use sched_proto::show::shell_quote;
use sched_trust::is_loopback;

use crate::args::access::{CreateToken, Grant, RevokeToken, RoleArg, TokenVerb};
use crate::args::value_name;
use crate::error::CliError;
use crate::verbs::{CommandContext, parse_duration_flag, validate_names};
use crate::{output, view};

const DAY_MS: u64 = 86_400_000;

/// Lifetime of a token for a person or a program.
pub(super) const PERSONAL_TOKEN_LIFETIME_MS: u64 = 90 * DAY_MS;

/// Lifetime of a single-use token.
const ONE_TIME_TOKEN_LIFETIME_MS: u64 = 3_600_000;

pub(in crate::verbs) async fn run_token_command(
    cluster: &CommandContext,
    verb: &TokenVerb,
) -> Result<(), CliError> {
    match verb {
        TokenVerb::Create(args) => create(cluster, args).await,
        TokenVerb::List => {
            let tokens = cluster.client.list_all(v1::ListTokensRequest::default()).await?;
            cluster.print(&tokens[..], view::access::format_token_table)
        }
        TokenVerb::Revoke(args) => revoke(cluster, args).await,
    }
}

/// Creates a token, and prints it or the command that puts it to use.
async fn create(cluster: &CommandContext, args: &CreateToken) -> Result<(), CliError> {
    let request = build_create_request(cluster, args)?;
    let client = &cluster.client;

    // Send these requests first: if they failed after the token was created, the user would never
    // see the token.
    let trust = client.call(v1::GetTrustRequest {}).await?;
    let nodes = client.confirmed_status().await?.nodes;
    let mut token = client.create_token(request).await?;

    // Put the newest key's fingerprint into the token only if all nodes have that key. Until then,
    // only the fingerprint that this client already uses works with every node.
    if trust.waiting_for.is_empty()
        && let Some(newest) = trust.keys.last().and_then(|key| key.fingerprint.parse().ok())
    {
        token.cluster = newest;
    }

    let text = token.to_text().to_string();
    let created = NewToken {
        id: token.id,
        name: args.name.clone(),
        role: value_name(args.grant.role),
        command: setup_command(cluster, args, &nodes, &text),
        token: text,
    };
    cluster.print(&created, |created| {
        format!("{}\n", created.command.as_ref().unwrap_or(&created.token))
    })?;

    if cluster.is_human_readable() {
        print_token_advice(args, &nodes);
    }
    Ok(())
}

/// Tells the user how to use a new token.
fn print_token_advice(args: &CreateToken, nodes: &[v1::Node]) {
    let usage = match (args.grant.role, args.program) {
        (RoleArg::Worker, _) => {
            "the token is not shown again; it works for all replicas of the worker"
        }
        (RoleArg::App, _) | (_, true) => {
            "the token is not shown again; the program finds it in SCHED_TOKEN, or in the file \
             SCHED_TOKEN_FILE"
        }
        (RoleArg::Node, _) => "the token in this command works once",
        _ => "the token works once: in this command, or on the login page of the dashboard",
    };
    output::print_message(usage);

    if !nodes.is_empty() && nodes.iter().all(|node| is_loopback(&node.client_address)) {
        output::print_hint(
            "only this machine reaches the nodes; for others, start them with --listen \
             0.0.0.0:7400 --advertise HOST:7400",
        );
    }
    if args.grant.role == RoleArg::Worker && !args.queues.is_empty() {
        output::print_hint(
            "./your-worker is your own program: see docs/reference/remote-workers.md",
        );
    }
}

/// Builds the request from the flags. It validates all flags, so that mistakes are reported before
/// anything is sent.
fn build_create_request(
    cluster: &CommandContext,
    args: &CreateToken,
) -> Result<v1::CreateTokenRequest, CliError> {
    validate_names("name", [&args.name])?;
    validate_names("--queues", &args.queues)?;
    validate_names("--labels", &args.labels)?;
    validate_names("--workers", &args.workers)?;

    let default_lifetime = match args.grant.role {
        RoleArg::Worker | RoleArg::App => None,
        RoleArg::Node => Some(ONE_TIME_TOKEN_LIFETIME_MS),
        _ => Some(PERSONAL_TOKEN_LIFETIME_MS),
    };
    let lifetime = match args.expires.as_deref() {
        None => default_lifetime,
        Some("never") => None,
        Some(text) => Some(parse_lifetime(text)?),
    };

    // Programs use their token directly, and all other tokens work once. A person exchanges the
    // one-time token for a personal token, which then gets the lifetime.
    let is_direct = matches!(args.grant.role, RoleArg::Worker | RoleArg::App) || args.program;
    let is_exchanged = !is_direct && args.grant.role != RoleArg::Node;

    let GrantScope { namespaces, tasks } = read_grant(cluster, &args.grant)?;
    Ok(v1::CreateTokenRequest {
        name: args.name.clone(),
        role: value_name(args.grant.role),
        namespaces,
        tasks,
        workers: to_allow_list(&args.workers),
        queues: to_allow_list(&args.queues),
        labels: to_allow_list(&args.labels),
        uses: if is_direct { None } else { Some(1) },
        lifetime_ms: if is_exchanged { Some(ONE_TIME_TOKEN_LIFETIME_MS) } else { lifetime },
        personal_lifetime_ms: if is_exchanged { lifetime } else { None },
        requests_per_second_max: args.rate.map(NonZeroU32::get),
        ..v1::CreateTokenRequest::default()
    })
}

/// The namespaces and the tasks to which a role is limited. `None` allows all of them.
pub(super) struct GrantScope {
    pub(super) namespaces: Option<v1::AllowList>,
    pub(super) tasks: Option<v1::AllowList>,
}

/// Reads and validates `--namespace` and `--tasks`.
pub(super) fn read_grant(cluster: &CommandContext, grant: &Grant) -> Result<GrantScope, CliError> {
    let namespaces: Vec<String> = match &cluster.global.namespace {
        Some(list) => list.split(',').map(str::to_owned).collect(),
        None => Vec::new(),
    };
    validate_names("--namespace", &namespaces)?;
    validate_names("--tasks", &grant.tasks)?;

    Ok(GrantScope { namespaces: to_allow_list(&namespaces), tasks: to_allow_list(&grant.tasks) })
}

/// Parses the value of `--expires`, and returns the lifetime in milliseconds.
fn parse_lifetime(text: &str) -> Result<u64, CliError> {
    let ms = parse_duration_flag("--expires", text)?.as_millis() as u64;
    if (1..=DURATION_MS_MAX).contains(&ms) {
        return Ok(ms);
    }

    let days_max = DURATION_MS_MAX / DAY_MS;
    Err(CliError::Usage(format!(
        "--expires: {text:?} is not between 1ms and {days_max}d; expected for example 90d, or \
         never"
    )))
}

/// Converts names to an allow list. If `names` is empty, returns `None`, which allows every name.
fn to_allow_list(names: &[String]) -> Option<v1::AllowList> {
    if names.is_empty() { None } else { Some(v1::AllowList { names: names.to_vec() }) }
}

/// Returns the shell command that the recipient of a new token must run to start using it. Returns
/// `None` for a program, which only needs the token itself.
fn setup_command(
    cluster: &CommandContext,
    args: &CreateToken,
    nodes: &[v1::Node],
    token: &str,
) -> Option<String> {
    let mut endpoints = join_addresses(nodes, |node| &node.client_address);
    if endpoints.is_empty() {
        endpoints = cluster.global.endpoint.join(",");
    }

    // The commands pass the token in a variable or through the shell's built-in `echo`, so that no
    // process list shows it.
    match args.grant.role {
        RoleArg::Node => {
            let name = shell_quote(&args.name);
            let peers = join_addresses(nodes, |node| &node.peer_address);
            Some(format!("SCHED_TOKEN={token} schednode run --data-dir {name} --join {peers}"))
        }
        RoleArg::App => None,
        RoleArg::Worker if !args.queues.is_empty() => {
            let file_name = format!("{}.token", args.name.replace('/', "-"));
            let file = shell_quote(&file_name);
            let store_token = format!("(umask 077 && echo {token} > {file})");
            Some(format!(
                "{store_token} && SCHED_TOKEN_FILE={file} SCHED_ENDPOINT={endpoints} ./your-worker"
            ))
        }
        RoleArg::Worker => {
            let flags = worker_setup_flags(args);
            Some(format!(
                "echo {token} | sudo schedworker setup --read-token --join {endpoints}{flags}"
            ))
        }
        _ if args.program => None,
        _ => Some(format!("echo {token} | schedcli login {endpoints}")),
    }
}

/// Joins one address of each node with commas. Empty addresses are left out.
fn join_addresses(nodes: &[v1::Node], address_of: fn(&v1::Node) -> &String) -> String {
    let addresses: Vec<String> =
        nodes.iter().map(address_of).filter(|address| !address.is_empty()).cloned().collect();
    addresses.join(",")
}

/// Returns the flags of `schedworker setup` that give a worker a name and labels that its token
/// allows. Each flag begins with a space.
fn worker_setup_flags(args: &CreateToken) -> String {
    let mut flags = String::new();
    if let Some(prefix) = args.workers.first() {
        flags += &format!(" --name {}$(hostname)", shell_quote(prefix));
    }

    let labels: Vec<String> =
        args.labels.iter().filter(|label| label.contains('=')).cloned().collect();
    if !labels.is_empty() {
        let labels = shell_quote(&labels.join(","));
        flags += &format!(" --labels {labels}");
    }
    flags
}

/// Revokes the tokens with the given ids, and the tokens that `--name` selects.
async fn revoke(cluster: &CommandContext, args: &RevokeToken) -> Result<(), CliError> {
    let mut ids = args.ids.clone();
    if let Some(name) = &args.name {
        validate_names("--name", [name])?;
        let tokens = cluster.client.list_all(v1::ListTokensRequest::default()).await?;
        ids.extend(token_ids_for_name(&tokens, name));
        if ids.is_empty() {
            return Err(CliError::Usage(format!(
                "--name: no token has the name {name:?}; see `schedcli token list`"
            )));
        }
    }

    let requests = ids.into_iter().map(|id| (id, v1::RevokeTokenRequest { request: None, id }));
    let (_, outcome) = cluster.call_for_each(requests).await;
    outcome
}

/// Returns the ids of the tokens that have this name, and of all other tokens of the same person.
/// A person's tokens can have different names if the person's mail address has changed.
fn token_ids_for_name(tokens: &[v1::AccessToken], name: &str) -> Vec<u64> {
    // An address matches in any case, but subjects that differ in case are different people.
    let is_address = name.contains('@');
    let mut people: Vec<&str> = tokens
        .iter()
        .filter(|token| token.name == name || (is_address && token.name.eq_ignore_ascii_case(name)))
        .filter_map(|token| token.person.as_deref())
        .collect();
    people.push(name);

    let mut ids = Vec::new();
    for token in tokens {
        let is_same_person = token.person.as_deref().is_some_and(|person| people.contains(&person));
        if token.name == name || is_same_person {
            ids.push(token.id);
        }
    }
    ids
}
