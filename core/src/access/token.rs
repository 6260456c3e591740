//! Records of access tokens.

use serde::{Deserialize, Serialize};

use super::{ADMIN_NAME, LEADER_NAME, Person, Rights, Role};
use crate::error::{Rejection, reject_if};
use crate::limits;
use crate::tables::Key;
use crate::task::validate;
use crate::time::Timestamp;

/// A token to create.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewToken {
    /// Name of the token's user. Several tokens can have the same name.
    pub name: String,
    /// SHA-256 of the token's secret.
    pub hash: [u8; 32],
    /// Rights.
    pub rights: Rights,
    /// Set for a one-time token, which can only be exchanged for another token or for a node's
    /// membership in the cluster.
    pub exchange: Option<TokenExchangeTerms>,
    /// Lifetime in milliseconds, measured by the state machine's clock. If this is `None`, the
    /// token never expires.
    pub lifetime_ms: Option<u64>,
    /// Maximum number of requests per second that the leader accepts with this token.
    pub requests_per_second_max: Option<u32>,
}

/// Settings of a one-time token, whose only use is to be exchanged for something else. A user
/// exchanges it for a personal token (`Login`), and a node exchanges it for cluster membership
/// (`Enter`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TokenExchangeTerms {
    /// Number of times that the token can still be exchanged.
    pub uses_left: u32,
    /// Lifetime of the personal token that a user gets in exchange for the one-time token, in
    /// milliseconds. If this is `None`, the personal token never expires.
    pub lifetime_ms: Option<u64>,
}

/// The record of an access token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccessToken {
    /// Name of the token's user. Several tokens can have the same name.
    pub name: String,
    /// SHA-256 of the token's secret. Compare this hash in constant time.
    pub hash: [u8; 32],
    /// Rights.
    pub rights: Rights,
    /// Terms for exchanging the token, if it is a one-time token. A one-time token can only be
    /// exchanged, either for another token or for a node's membership in the cluster.
    pub exchange: Option<TokenExchangeTerms>,
    /// Time at which the token expires, by the state machine's clock.
    pub expires_at: Option<Timestamp>,
    /// Maximum number of requests per second that the leader accepts with this token.
    pub requests_per_second_max: Option<u32>,
    /// Time of creation.
    pub created_at: Timestamp,
    /// Name of the caller that created the token.
    pub by: String,
    /// The day on which the token was last used. The value may lag by a day.
    pub last_used: Option<Timestamp>,
    /// The person who signed on, if the token was issued through single sign-on.
    pub person: Option<Person>,
}

impl NewToken {
    /// Checks the token.
    pub(crate) fn check(&self) -> Result<(), Rejection> {
        validate::validate_name("name", &self.name)?;
        let is_reserved = [ADMIN_NAME, LEADER_NAME].contains(&self.name.as_str());
        reject_if(
            is_reserved,
            "name",
            format_args!("{:?} is reserved; choose another name", self.name),
        )?;

        self.rights.check()?;
        self.check_uses()?;

        let personal_lifetime_ms = self.exchange.and_then(|exchange| exchange.lifetime_ms);
        let ms_max = limits::DURATION_MS_MAX;
        for lifetime_ms in [self.lifetime_ms, personal_lifetime_ms] {
            let is_invalid = lifetime_ms.is_some_and(|ms| ms == 0 || ms > ms_max);
            reject_if(is_invalid, "lifetime", format_args!("expected 1 to {ms_max} ms, or none"))?;
        }
        Ok(())
    }

    /// Checks that the number of uses fits the token's role.
    fn check_uses(&self) -> Result<(), Rejection> {
        let role = self.rights.role;
        let Some(exchange) = self.exchange else {
            return reject_if(role == Role::Node, "uses", "a node uses its token once; expected 1");
        };

        reject_if(
            role.is_for_workers(),
            "uses",
            "a worker uses its token for every connection; leave this out",
        )?;
        reject_if(exchange.uses_left == 0, "uses", "is 0; expected at least 1")
    }

    /// Builds the record to store for this new token.
    pub(crate) fn issue(&self, now: Timestamp, by: &str) -> AccessToken {
        AccessToken {
            name: self.name.clone(),
            hash: self.hash,
            rights: self.rights.clone(),
            exchange: self.exchange,
            expires_at: self.lifetime_ms.map(|ms| now.later_by(ms)),
            requests_per_second_max: self.requests_per_second_max,
            created_at: now,
            by: by.to_owned(),
            last_used: None,
            person: None,
        }
    }
}

impl AccessToken {
    /// Returns the token's entries in the indexes by expiry time and by person.
    pub(crate) fn index_keys(&self, id: u64) -> impl Iterator<Item = Key<'_>> {
        let by_expiry = self.expires_at.map(|at| Key::TokenExpiry(at, id));
        let person = self.person.as_ref();
        let by_person =
            person.map(|person| Key::PersonToken(&person.provider, &person.subject, id));
        by_expiry.into_iter().chain(by_person)
    }

    /// Whether the token has expired.
    pub fn is_expired(&self, now: Timestamp) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }

    /// Returns the personal token that a user gets in exchange for this one-time token.
    pub(crate) fn to_personal_token(
        &self,
        lifetime_ms: Option<u64>,
        hash: [u8; 32],
        now: Timestamp,
    ) -> AccessToken {
        AccessToken {
            hash,
            exchange: None,
            expires_at: lifetime_ms.map(|ms| now.later_by(ms)),
            created_at: now,
            last_used: None,
            ..self.clone()
        }
    }
}
