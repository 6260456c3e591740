//! Verbs that manage identity providers. To change a provider, a verb reads it and writes it back.
//! The write succeeds only if the provider's generation (its change counter) is still the same.

use std::collections::BTreeMap;
use std::path::Path;

use sched_client::v1;
use sched_core::limits::TEXT_BYTES_MAX;

use super::tokens::{GrantScope, read_grant};
use crate::args::sso::{AllowPeople, People, SetProvider, SsoVerb};
use crate::args::value_name;
use crate::error::CliError;
use crate::verbs::{CommandContext, validate_names};
use crate::view::access::format_provider;
use crate::{input, output};

/// Tells [`store`] to send no client secret. The cluster then keeps the stored one, unless the
/// issuer or the client id has changed.
const KEEP_SECRET: Option<String> = None;

pub(in crate::verbs) async fn run_sso_command(
    cluster: &CommandContext,
    verb: &SsoVerb,
) -> Result<(), CliError> {
    match verb {
        SsoVerb::Set(args) => set(cluster, args).await,
        SsoVerb::Allow(args) => allow(cluster, args).await,
        SsoVerb::Disallow(people) => disallow(cluster, people).await,
        SsoVerb::List => {
            let providers = cluster.client.call(v1::ListProvidersRequest {}).await?.providers;
            cluster.print(&providers, |providers| {
                let sections: Vec<String> = providers.iter().map(format_provider).collect();
                sections.join("\n")
            })
        }
        SsoVerb::Delete { name } => {
            let request = v1::DeleteProviderRequest { request: None, name: name.clone() };
            cluster.client.call(request).await?;
            Ok(())
        }
    }
}

/// Creates or changes a provider. An existing provider keeps its rules.
async fn set(cluster: &CommandContext, args: &SetProvider) -> Result<(), CliError> {
    validate_names("--issuer", [&args.issuer])?;
    validate_names("--client-id", [&args.client_id])?;
    validate_names("--scopes", &args.scopes)?;
    let secret = args.client_secret_file.as_deref().map(read_secret).transpose()?;

    let stored = find(cluster, &args.name).await?;
    let provider = v1::Provider {
        name: args.name.clone(),
        issuer: args.issuer.clone(),
        client_id: args.client_id.clone(),
        scopes: args.scopes.clone(),
        trust_email: args.trust_email,
        ..stored.unwrap_or_default()
    };
    store(cluster, provider, secret).await?;

    if cluster.is_human_readable() {
        output::print_hint(
            "register the redirect address at the provider; the nodes' --web-url changes it",
        );
    }
    Ok(())
}

fn read_secret(file: &Path) -> Result<String, CliError> {
    let invalid = |message: String| {
        CliError::Usage(format!("--client-secret-file: {}: {message}", file.display()))
    };
    let bytes = input::read_file(file, TEXT_BYTES_MAX).map_err(invalid)?;

    match String::from_utf8(input::strip_trailing_newline(bytes)) {
        Ok(text) if !text.is_empty() => Ok(text),
        _ => Err(invalid("is empty, or not UTF-8 text".to_owned())),
    }
}

/// Adds a rule that gives a role to the people with certain claims.
async fn allow(cluster: &CommandContext, args: &AllowPeople) -> Result<(), CliError> {
    let GrantScope { namespaces, tasks } = read_grant(cluster, &args.grant)?;
    let rule = v1::SignOnRule {
        claims: claims(&args.people)?,
        role: value_name(args.grant.role),
        namespaces,
        tasks,
    };

    let mut provider = require(cluster, &args.people.provider).await?;
    provider.rules.push(rule);
    store(cluster, provider, KEEP_SECRET).await
}

/// Removes the rules that have exactly the given claims.
async fn disallow(cluster: &CommandContext, people: &People) -> Result<(), CliError> {
    let claims = claims(people)?;
    let mut provider = require(cluster, &people.provider).await?;

    let count_before = provider.rules.len();
    provider.rules.retain(|rule| rule.claims != claims);
    if provider.rules.len() == count_before {
        return Err(CliError::usage(
            "no rule has exactly these claims; `schedcli sso list` shows the rules",
        ));
    }

    store(cluster, provider, KEEP_SECRET).await
}

fn claims(people: &People) -> Result<BTreeMap<String, String>, CliError> {
    let claims: BTreeMap<_, _> = people.claims.iter().cloned().collect();
    if claims.len() < people.claims.len() {
        return Err(CliError::usage("a claim is given twice; a rule has one value for each"));
    }
    Ok(claims)
}

async fn find(cluster: &CommandContext, name: &str) -> Result<Option<v1::Provider>, CliError> {
    let providers = cluster.client.call(v1::ListProvidersRequest {}).await?.providers;
    Ok(providers.into_iter().find(|provider| provider.name == name))
}

async fn require(cluster: &CommandContext, name: &str) -> Result<v1::Provider, CliError> {
    let missing = || {
        CliError::Usage(format!("there is no provider {name:?}; add it with `schedcli sso set`"))
    };
    find(cluster, name).await?.ok_or_else(missing)
}

/// Writes a provider, unless it has changed since it was read, and prints the result.
async fn store(
    cluster: &CommandContext,
    provider: v1::Provider,
    new_secret: Option<String>,
) -> Result<(), CliError> {
    let request = v1::SetProviderRequest {
        request: None,
        generation: Some(provider.generation),
        provider: Some(provider),
        client_secret: new_secret.unwrap_or_default(),
    };
    let stored = cluster.client.call(request).await?;
    cluster.print(&stored, format_provider)
}
