//! Verbs on secrets.

use super::{CommandContext, call_for_each, validate_names};
use crate::args::access::{SecretVerb, SetSecret};
use crate::error::CliError;
use crate::view::access as view;
use crate::{input, output};
use sched_client::v1;
use sched_core::limits::SECRET_BYTES_MAX;
use sched_document::view::ChangedSecretView;

pub(super) async fn run_secret_command(cluster: &CommandContext, verb: &SecretVerb) -> Result<(), CliError> {
    match verb {
        SecretVerb::Set(args) => set(cluster, args).await,
        SecretVerb::List => list(cluster).await,
        SecretVerb::Delete { names } => {
            let (client, namespace) = (&cluster.client, cluster.global.namespace());
            let named = names.iter().map(|name| (name.as_str(), name.as_str()));
            let one = |name: &str| {
                client.call(v1::DeleteSecretRequest {
                    request: None,
                    namespace: namespace.to_owned(),
                    name: name.to_owned(),
                })
            };
            call_for_each(named, one).await.1
        }
    }
}

async fn set(cluster: &CommandContext, args: &SetSecret) -> Result<(), CliError> {
    validate_names("name", std::slice::from_ref(&args.name))?;
    validate_names("--hosts", &args.hosts)?;
    let question = format!("Value of {}: ", output::escape_controls(&args.name));
    let value = input::read_secret(&question, SECRET_BYTES_MAX)?;
    if value.is_empty() {
        return Err(CliError::Usage("the value is empty; to delete the secret: schedcli secret delete".to_owned()));
    }
    let (name, namespace) = (&args.name, cluster.global.namespace());
    let hosts = (!args.hosts.is_empty()).then(|| args.hosts.clone());
    let version = cluster.client.set_secret(namespace, name, value, hosts).await?;
    let changed = ChangedSecretView { name: name.clone(), namespace: namespace.to_owned(), version };
    cluster.print(&changed, |changed| format!("{} has version {}\n", changed.name, changed.version))
}

async fn list(cluster: &CommandContext) -> Result<(), CliError> {
    let namespace = cluster.global.namespace.clone().unwrap_or_default();
    let secrets = cluster.client.call(v1::ListSecretsRequest { namespace }).await?.secrets;
    cluster.print(&secrets, |secrets| view::format_secret_table(secrets))
}
