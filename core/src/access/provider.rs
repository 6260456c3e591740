//! Identity providers, and the rules that give rights to the people who sign on with them. There is no table of users: a sign-on ends in an
//! ordinary token.

use super::{Grant, Rights, Role};
use crate::error::Rejection;
use crate::limits;
use crate::task::validate;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Statements about a person, as name and value. A list has one pair for each item, and a nested claim a name with dots.
pub type Claims = BTreeSet<(String, String)>;

/// The record of an identity provider.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Provider {
    /// Issuer, exactly as its tokens name it.
    pub issuer: String,
    /// The cluster's id at the provider.
    pub client_id: String,
    /// Scopes to ask for, beside the usual ones.
    pub scopes: Vec<String>,
    /// Whether mail addresses count without the claim `email_verified`.
    pub trust_email: bool,
    /// Rules. A person gets the grants of all that match.
    pub rules: Vec<SignOnRule>,
    /// Grows by one with each change.
    pub generation: u64,
}

/// A grant for the people who have some claims.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SignOnRule {
    /// Claims that must all match exactly.
    pub claims: BTreeMap<String, String>,
    /// Grant.
    pub grant: Grant,
}

/// A person whom a provider has identified.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Person {
    /// Name of the provider.
    pub provider: String,
    /// The provider's id of the person.
    pub subject: String,
    /// The claims that matched a rule.
    pub claims: Claims,
}

impl Provider {
    /// Namespace of the client secrets, which have the names of their providers. No task and no call can name it, because it is not a valid
    /// name. As secrets, they take part in the rotation of the cluster key.
    pub const SECRET_NAMESPACE: &str = " sign-on";

    /// Returns the rules that match a person's claims.
    pub fn matching_rules<'a>(&'a self, claims: &'a Claims) -> impl Iterator<Item = &'a SignOnRule> {
        let has =
            move |(name, value): (&String, &String)| claims.iter().any(|claim| (&claim.0, &claim.1) == (name, value));
        self.rules.iter().filter(move |rule| rule.claims.iter().all(has))
    }

    /// Whether both are the same client of the same issuer, so that a secret or a sign-on of one is valid for the other.
    pub fn is_same_client(&self, other: &Provider) -> bool {
        (&self.issuer, &self.client_id) == (&other.issuer, &other.client_id)
    }

    /// Checks the record and its name.
    ///
    /// # Errors
    /// Names the field, and what would be accepted.
    pub fn check(&self, name: &str) -> Result<(), Rejection> {
        // The name becomes part of a URL.
        if !(1..=32).contains(&name.len()) || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b)) {
            return Err(Rejection::invalid("name", "expected 1 to 32 letters, digits, - or _, for example company"));
        }
        validate::validate_name("issuer", &self.issuer)?;
        validate::validate_name("client_id", &self.client_id)?;
        if !self.scopes.is_empty() {
            validate::validate_name("scopes", &self.scopes.join(" "))?;
        }
        validate::validate_count("rules", self.rules.len(), limits::SIGN_ON_RULES_MAX)?;
        self.rules.iter().try_for_each(SignOnRule::check)
    }
}

impl SignOnRule {
    fn check(&self) -> Result<(), Rejection> {
        let most = limits::RULE_CLAIMS_MAX;
        // Without a claim, everyone with an account at the provider would get in.
        if !(1..=most).contains(&self.claims.len()) {
            return Err(Rejection::invalid("claims", format!("expected 1 to {most}, for example groups=ops")));
        }
        for text in self.claims.keys().chain(self.claims.values()) {
            validate::validate_name("claims", text)?;
        }
        if self.grant.role.is_for_workers() || self.grant.role == Role::Node {
            let problem =
                format!("{} is not for people; expected viewer, runner, submitter, operator or admin", self.grant.role);
            return Err(Rejection::invalid("role", problem));
        }
        Rights::from(self.grant.clone()).check()
    }
}
