//! Single sign-on: identity providers and their rules.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::access::Grant;
use crate::flags::parse_key_value;

#[derive(Subcommand, Debug)]
pub(crate) enum SsoVerb {
    /// Add or change an OpenID Connect provider, and print the redirect URL to register with it
    Set(SetProvider),
    /// Give a role to the people whose ID token has the given claims
    Allow(AllowPeople),
    /// Remove the rules with exactly these claims, and end the logins that these rules allowed
    #[command(after_help = "Example:\n  schedcli sso disallow company groups=ops")]
    Disallow(People),
    /// List the providers and their rules
    List,
    /// Delete a provider, and end its logins
    #[command(after_help = "Example:\n  schedcli sso delete company")]
    Delete {
        /// The provider
        name: String,
    },
}

#[derive(Args, Debug)]
#[command(
    after_help = "The provider keeps its rules. Nobody gets in without one: see `schedcli sso \
                  allow`.\n\n\
                  Example:\n  schedcli sso set company --issuer https://id.example.org \
                  --client-id sched --client-secret-file client.txt"
)]
pub(crate) struct SetProvider {
    /// Name of the provider, which the login page shows
    pub(crate) name: String,
    /// The provider's issuer URL, exactly as the provider reports it
    #[arg(long, value_name = "URL")]
    pub(crate) issuer: String,
    /// The client id under which the provider knows the cluster
    #[arg(long, value_name = "ID")]
    pub(crate) client_id: String,
    /// File with the client secret [default: keep any stored secret if issuer and client are
    /// unchanged]
    #[arg(long, value_name = "FILE")]
    pub(crate) client_secret_file: Option<PathBuf>,
    /// Extra scopes to request; openid is always requested, as are email, profile and groups if
    /// offered
    #[arg(long, value_name = "SCOPE,…", value_delimiter = ',')]
    pub(crate) scopes: Vec<String>,
    /// Accept the email claim without email_verified; safe only if people cannot choose their
    /// address
    #[arg(long)]
    pub(crate) trust_email: bool,
}

#[derive(Args, Debug)]
pub(crate) struct People {
    /// The provider
    #[arg(value_name = "NAME")]
    pub(crate) provider: String,
    /// Claims that must all match; a claim that is a list must contain the value; use dots for
    /// nested claims
    #[arg(value_name = "CLAIM=VALUE", required = true, value_parser = parse_key_value)]
    pub(crate) claims: Vec<(String, String)>,
}

#[derive(Args, Debug)]
#[command(after_help = "At their next sign-on, people get the roles of all rules that match, \
                        each in its own namespaces.\n\n\
                        Examples:\n  schedcli sso allow company groups=staff --role viewer\n  \
                        schedcli sso allow company groups=shop --role submitter -n shop\n  \
                        schedcli sso allow company groups=support --role runner --tasks reindex")]
pub(crate) struct AllowPeople {
    #[command(flatten)]
    pub(crate) people: People,
    #[command(flatten)]
    pub(crate) grant: Grant,
}
