//! Identity providers and their rules.

use sched_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// An identity provider, without its client secret.
#[derive(Serialize, JsonSchema, Debug)]
pub struct ProviderView {
    pub name: String,
    pub issuer: String,
    pub client_id: String,
    pub has_client_secret: bool,
    /// The address to register at the provider.
    pub redirect_url: String,
    pub scopes: Vec<String>,
    pub trust_email: bool,
    pub rules: Vec<SignOnRuleView>,
    pub generation: u64,
}

/// A role for the people who have all of these claims.
#[derive(Serialize, Deserialize, JsonSchema, Debug)]
#[serde(deny_unknown_fields)]
pub struct SignOnRuleView {
    pub claims: BTreeMap<String, String>,
    pub role: String,
    /// `null` means all, or `default` if there are `tasks`.
    pub namespaces: Option<Vec<String>>,
    /// Names of tasks, for a runner. `null` means all.
    pub tasks: Option<Vec<String>>,
}

impl From<v1::Provider> for ProviderView {
    fn from(provider: v1::Provider) -> Self {
        let rule = |rule: v1::SignOnRule| SignOnRuleView {
            claims: rule.claims,
            role: rule.role,
            namespaces: rule.namespaces.map(|list| list.names),
            tasks: rule.tasks.map(|list| list.names),
        };
        Self {
            name: provider.name,
            issuer: provider.issuer,
            client_id: provider.client_id,
            has_client_secret: provider.has_client_secret,
            redirect_url: provider.redirect_url,
            scopes: provider.scopes,
            trust_email: provider.trust_email,
            rules: provider.rules.into_iter().map(rule).collect(),
            generation: provider.generation,
        }
    }
}

impl From<SignOnRuleView> for v1::SignOnRule {
    fn from(rule: SignOnRuleView) -> Self {
        Self {
            claims: rule.claims,
            role: rule.role,
            namespaces: rule.namespaces.map(|names| v1::AllowList { names }),
            tasks: rule.tasks.map(|names| v1::AllowList { names }),
        }
    }
}
