//! Identity providers, and the rules that give rights to the people who sign on with them. There is
//! no table of users: a successful sign-on issues an ordinary access token.
//!
//! In a *sign-on*, a person logs in at the provider, which then states *claims* about that person,
//! such as a mail address or groups. Each rule whose claims match adds its grant to the token.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Grant, Rights, Role};
use crate::error::{Rejection, reject_if};
use crate::limits;
use crate::task::validate;

/// The claims that an identity provider makes about a person, as name-value pairs. A claim whose
/// value is a list becomes one pair per item. A nested claim gets a dotted name.
pub type Claims = BTreeSet<(String, String)>;

/// The record of an identity provider.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Provider {
    /// The issuer, exactly as it appears in the provider's ID tokens.
    pub issuer: String,
    /// The client id under which the cluster is registered with the provider.
    pub client_id: String,
    /// OAuth scopes to request in addition to the default scopes.
    pub scopes: Vec<String>,
    /// Whether to trust a mail address even if the claim `email_verified` is missing.
    pub trust_email: bool,
    /// Rules that map claims to rights. A person gets the grants of all matching rules.
    pub rules: Vec<SignOnRule>,
    /// Version number of this record. It grows by one with each change.
    pub generation: u64,
}

/// A rule that grants a role to every person who has the given claims.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SignOnRule {
    /// Claims that must all match exactly, except that `email` matches in any case.
    pub claims: BTreeMap<String, String>,
    /// The role, namespaces and tasks that a matching person gets.
    pub grant: Grant,
}

/// A person whom a provider has identified.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Person {
    /// Name of the provider.
    pub provider: String,
    /// The id by which the provider identifies the person.
    pub subject: String,
    /// The claims that matched a rule.
    pub claims: Claims,
}

impl Provider {
    /// Internal namespace that stores each provider's client secret under the provider's name. The
    /// leading space makes it an invalid name, so no task or request can refer to it. Like all
    /// secrets, the client secrets are re-encrypted when the cluster key is rotated.
    pub const SECRET_NAMESPACE: &str = " sign-on";

    /// Returns the rules that match a person's claims.
    pub fn matching_rules<'a>(
        &'a self,
        claims: &'a Claims,
    ) -> impl Iterator<Item = &'a SignOnRule> {
        self.rules.iter().filter(move |rule| rule.matches(claims))
    }

    /// Whether both providers have the same issuer and client id. If so, the same client secret and
    /// sign-ons are valid for both.
    pub fn is_same_client(&self, other: &Provider) -> bool {
        self.issuer == other.issuer && self.client_id == other.client_id
    }

    /// Validates the provider's settings and its name.
    ///
    /// # Errors
    /// Fails if a field is invalid. The error names the field and says what would be accepted.
    pub fn check(&self, name: &str) -> Result<(), Rejection> {
        // Allow only URL-safe characters, because the name becomes part of a URL.
        let is_url_safe =
            name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        if !is_url_safe || !(1..=32).contains(&name.len()) {
            let message = "expected 1 to 32 letters, digits, - or _, for example company";
            return Err(Rejection::invalid("name", message));
        }

        validate::validate_name("issuer", &self.issuer)?;
        validate::validate_name("client_id", &self.client_id)?;
        if !self.scopes.is_empty() {
            validate::validate_name("scopes", &self.scopes.join(" "))?;
        }

        validate::validate_count("rules", self.rules.len(), limits::SIGN_ON_RULES_MAX)?;
        for rule in &self.rules {
            rule.check()?;
        }
        Ok(())
    }
}

impl SignOnRule {
    /// Whether a person with these claims has all claims of the rule.
    fn matches(&self, claims: &Claims) -> bool {
        self.claims.iter().all(|(name, value)| has_claim(claims, name, value))
    }

    /// Checks the rule's claims, and that its grant is valid for a person.
    fn check(&self) -> Result<(), Rejection> {
        // Require at least one claim, because a rule without claims would match everyone who has an
        // account at the provider.
        let claims_max = limits::RULE_CLAIMS_MAX;
        reject_if(
            !(1..=claims_max).contains(&self.claims.len()),
            "claims",
            format_args!("expected 1 to {claims_max}, for example groups=ops"),
        )?;
        for text in self.claims.keys().chain(self.claims.values()) {
            validate::validate_name("claims", text)?;
        }

        let role = self.grant.role;
        reject_if(
            role.is_for_workers() || role == Role::Node,
            "role",
            format_args!(
                "{role} is not for people; expected viewer, runner, submitter, operator or admin"
            ),
        )?;
        Rights::from(self.grant.clone()).check()
    }
}

/// Whether a person's claims include `name` with the `expected` value.
fn has_claim(claims: &Claims, name: &str, expected: &str) -> bool {
    let mut values = claims.iter().filter(|(key, _)| key == name).map(|(_, value)| value);
    if name == "email" {
        // Only ASCII letters are folded. Unicode would make another person's address match, for
        // example with the Kelvin sign for a k.
        values.any(|value| value.eq_ignore_ascii_case(expected))
    } else {
        values.any(|value| value == expected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::AllowList;

    #[test]
    fn only_addresses_match_in_any_case() {
        for (name, given, expected) in [
            ("email", "Kim@Example.org", 1),
            ("email", "\u{212a}im@example.org", 0),
            ("sub", "Kim@Example.org", 0),
        ] {
            let grant =
                Grant { role: Role::Viewer, namespaces: AllowList::ANY, tasks: AllowList::ANY };
            let rule = SignOnRule {
                claims: [(name.to_owned(), "kim@example.org".to_owned())].into(),
                grant,
            };
            let provider = Provider { rules: vec![rule], ..Provider::default() };
            let claims = Claims::from([(name.to_owned(), given.to_owned())]);
            assert_eq!(provider.matching_rules(&claims).count(), expected, "{name}={given}");
        }
    }
}
