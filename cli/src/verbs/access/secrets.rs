//! Verbs that manage secrets.

use sched_client::v1;
use sched_core::limits::SECRET_BYTES_MAX;
use sched_document::view::ChangedSecretView;

use crate::args::access::{SecretVerb, SetSecret};
use crate::error::CliError;
use crate::verbs::{CommandContext, validate_names};
use crate::view::access as view;
use crate::{input, output};

pub(in crate::verbs) async fn run_secret_command(
    cluster: &CommandContext,
    verb: &SecretVerb,
) -> Result<(), CliError> {
    match verb {
        SecretVerb::Set(args) => set(cluster, args).await,
        SecretVerb::List => {
            let namespace = cluster.global.namespace.clone().unwrap_or_default();
            let secrets = cluster.client.call(v1::ListSecretsRequest { namespace }).await?.secrets;
            cluster.print(&secrets[..], view::format_secret_table)
        }
        SecretVerb::Delete { names } => {
            let request = |name: &str| v1::DeleteSecretRequest {
                request: None,
                namespace: cluster.global.namespace().to_owned(),
                name: name.to_owned(),
            };
            let requests = names.iter().map(|name| (name, request(name)));
            let (_, outcome) = cluster.call_for_each(requests).await;
            outcome
        }
    }
}

/// Reads the value of a secret from the terminal or from standard input, and stores it.
async fn set(cluster: &CommandContext, args: &SetSecret) -> Result<(), CliError> {
    validate_names("name", [&args.name])?;
    validate_names("--hosts", &args.hosts)?;

    let question = format!("Value of {}: ", output::escape_controls(&args.name));
    let value = input::read_secret(&question, SECRET_BYTES_MAX)?;
    if value.is_empty() {
        return Err(CliError::usage(
            "the value is empty; to delete the secret: schedcli secret delete",
        ));
    }

    let name = &args.name;
    let namespace = cluster.global.namespace();
    let hosts = (!args.hosts.is_empty()).then(|| v1::AllowList { names: args.hosts.clone() });
    let request = v1::SetSecretRequest {
        request: None,
        namespace: namespace.to_owned(),
        name: name.clone(),
        value: value.into(),
        hosts,
    };
    let version = cluster.client.call(request).await?.version;

    let changed =
        ChangedSecretView { name: name.clone(), namespace: namespace.to_owned(), version };
    cluster.print(&changed, |changed| format!("{} has version {}\n", changed.name, changed.version))
}
