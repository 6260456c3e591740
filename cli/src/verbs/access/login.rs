//! `login`: gets a personal token, and stores it with the addresses of the cluster.

use std::path::Path;

use sched_client::{Client, ClientError, v1};
use sched_core::ids::DEFAULT_NAMESPACE;
use sched_core::task::validate;
use sched_proto::show::shell_quote;
use sched_trust::{ClusterLogin, Credentials, CredentialsError, Token};

use super::contexts;
use super::tokens::PERSONAL_TOKEN_LIFETIME_MS;
use crate::args::GlobalOptions;
use crate::args::access::Login;
use crate::error::CliError;
use crate::verbs::{client_options, env_var};
use crate::{input, output};

/// Limit for reading a token; no valid token is this long.
const TOKEN_BYTES_MAX: usize = 1024;

/// Default address of a node on this machine.
const DEFAULT_ENDPOINT: &str = "127.0.0.1:7400";

/// Gets a personal token, and saves it as the current context.
pub(in crate::verbs) async fn log_in(global: &GlobalOptions, args: &Login) -> Result<(), CliError> {
    let options = client_options(global)?;
    let file = contexts::contexts_path()?;
    let hosts = login_addresses(global, args);
    let name = global.context.clone().unwrap_or_else(|| default_context_name(&hosts[0]));
    validate::validate_name("--context", &name).map_err(CliError::usage)?;

    // The cluster key in a node's data folder can create an admin token. Without that folder, the
    // user enters a token.
    let (admin, credentials) = match &args.data_dir {
        Some(folder) => (Some(admin_name(args)?), credentials_from_data_dir(folder)?),
        None => (None, read_one_time_token()?.into()),
    };
    let initial_token = credentials.token().map_err(ClientError::from)?;
    contexts::check_can_store_login(&file, &name, initial_token.cluster)?;

    let client =
        Client::builder().endpoints(&hosts).credentials(credentials).options(options).build()?;
    let token = match admin {
        Some(admin) => client.create_token(admin_token_request(admin)).await?,
        None => exchange_token(&client, initial_token).await?,
    };

    contexts::update(&file, |contexts| {
        let context = ClusterLogin { endpoints: hosts, token };
        contexts.contexts.insert(name.clone(), context);
        contexts.current = Some(name);
    })?;
    contexts::print_contexts(global, &file)
}

/// Returns the addresses of the nodes to log in to. The list is never empty.
fn login_addresses(global: &GlobalOptions, args: &Login) -> Vec<String> {
    let arguments = if args.hosts.is_empty() { &global.endpoint } else { &args.hosts };
    let mut hosts: Vec<String> = arguments
        .iter()
        .map(|host| host.trim().to_owned())
        .filter(|host| !host.is_empty())
        .collect();
    if hosts.is_empty() {
        hosts.push(DEFAULT_ENDPOINT.to_owned());
    }
    hosts
}

/// Returns the host part of `endpoint`. It becomes the name of the context, unless the user gives a
/// name with `--context`.
fn default_context_name(endpoint: &str) -> String {
    let host = endpoint.trim_start_matches("https://").trim_end_matches('/');
    let host = match host.rsplit_once(':') {
        // Strip only a real port. If `]` follows the last colon, that colon is part of an IPv6
        // address.
        Some((host, port)) if !port.contains(']') => host,
        _ => host,
    };
    host.trim_matches(['[', ']']).to_owned()
}

fn read_one_time_token() -> Result<Token, CliError> {
    let bytes = input::read_secret("Token: ", TOKEN_BYTES_MAX)?;
    let token = String::from_utf8_lossy(&bytes).parse::<Token>();
    token.map_err(CliError::usage)
}

/// Returns credentials based on the cluster key in a node's data folder.
fn credentials_from_data_dir(folder: &Path) -> Result<Credentials, CliError> {
    // `Credentials::find` reads the environment through this function. Show it only the folder and
    // `SCHED_TRUST`, so that it cannot pick a token or a saved login instead.
    let variable = |name: &str| match name {
        "SCHED_DATA_DIR" => Some(folder.as_os_str().to_owned()),
        "SCHED_TRUST" => env_var(name),
        _ => None,
    };

    match Credentials::find(&variable, None) {
        Err(CredentialsError::Missing) => Err(CliError::Usage(format!(
            "--data-dir: {} has no cluster key; expected the data folder of a node",
            folder.display()
        ))),
        Err(error) => Err(ClientError::from(error).into()),
        Ok(credentials) => Ok(credentials),
    }
}

/// Returns the name for the admin token: the value of `--name`, or else the local user name.
fn admin_name(args: &Login) -> Result<String, CliError> {
    let user_names = ["USER", "LOGNAME"].map(|name| env_var(name)?.into_string().ok());
    let name = match &args.name {
        Some(name) => name.clone(),
        None => first_nonempty_name(user_names.into_iter().flatten())?,
    };
    validate::validate_name("--name", &name).map_err(CliError::usage)?;
    Ok(name)
}

/// Returns the first name that is not empty. Fails if there is no such name, which can happen in a
/// container.
fn first_nonempty_name(mut names: impl Iterator<Item = String>) -> Result<String, CliError> {
    names.find(|name| !name.is_empty()).ok_or_else(|| {
        let message = "--name: is needed, because neither USER nor LOGNAME is set; expected your \
                       name, for example ann";
        CliError::usage(message)
    })
}

fn admin_token_request(name: String) -> v1::CreateTokenRequest {
    v1::CreateTokenRequest {
        name,
        role: "admin".to_owned(),
        lifetime_ms: Some(PERSONAL_TOKEN_LIFETIME_MS),
        ..v1::CreateTokenRequest::default()
    }
}

/// Exchanges a one-time token for a personal one. Any other token is returned unchanged.
async fn exchange_token(client: &Client, initial_token: Token) -> Result<Token, ClientError> {
    match client.log_in().await {
        Ok((token, record)) => {
            output::print_message(&welcome_message(&record));
            Ok(token)
        }
        // The node answers `WrongState` if the token is not one to exchange.
        Err(error) if error.refusal() == Some(v1::FailureKind::WrongState) => Ok(initial_token),
        Err(error) => Err(error),
    }
}

/// Returns a message with the user's name and role. If the user has no access to the namespace
/// `default`, the message also explains how to select another namespace.
fn welcome_message(record: &v1::AccessToken) -> String {
    let greeting = format!("logged in as {}, with the role {}", record.name, record.role);

    let namespaces = record.namespaces.as_ref().map(|list| &list.names[..]).unwrap_or_default();
    if namespaces.is_empty() || namespaces.iter().any(|name| name == DEFAULT_NAMESPACE) {
        return greeting;
    }

    let first = shell_quote(&namespaces[0]);
    format!(
        "{greeting}; your commands need --namespace {first}, or for all of them: export \
         SCHED_NAMESPACE={first}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn welcome_suggests_namespace_when_default_is_not_allowed() {
        let record = |names: &[&str]| v1::AccessToken {
            name: "ann".to_owned(),
            role: "submitter".to_owned(),
            namespaces: (!names.is_empty())
                .then(|| v1::AllowList { names: names.iter().map(ToString::to_string).collect() }),
            ..v1::AccessToken::default()
        };
        for names in [&[][..], &["default", "shop"]] {
            assert_eq!(
                welcome_message(&record(names)),
                "logged in as ann, with the role submitter"
            );
        }
        let limited = welcome_message(&record(&["my shop", "web"]));
        assert!(limited.ends_with("export SCHED_NAMESPACE='my shop'"), "{limited}");
    }

    #[test]
    fn an_admin_without_a_user_name_is_asked_for_one() {
        let first = |names: &[&str]| first_nonempty_name(names.iter().map(ToString::to_string));
        assert_eq!(first(&["", "ann"]).ok().as_deref(), Some("ann"));
        assert!(matches!(
            first(&[""]),
            Err(CliError::Usage(problem)) if problem.contains("--name: is needed")
        ));
    }

    #[test]
    fn contexts_are_named_after_their_host() {
        for (endpoint, name) in [
            ("node1.example.org:7400", "node1.example.org"),
            ("https://node1/", "node1"),
            ("[::1]:7400", "::1"),
            ("[::1]", "::1"),
        ] {
            assert_eq!(default_context_name(endpoint), name);
        }
    }
}
