//! Changes of access records.

use super::Reply;
use crate::access::{
    AllowList, EncryptedValue, NamespaceRules, NewToken, Person, Principal, Provider, Refusal, RefusalCounter,
};
use crate::alerts::channel::Format;
use crate::call::Call;
use crate::ids::NodeId;
use core::net::IpAddr;
use serde::{Deserialize, Serialize};

/// A change of access records. The order of the variants is part of the disk format: append new ones.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum AccessChange {
    /// Creates a token.
    CreateToken(NewToken),
    /// Revokes a token: no later command under it has an effect.
    RevokeToken {
        /// Token id.
        id: u64,
    },
    /// Exchanges the caller's one-time token for a personal one.
    Login {
        /// SHA-256 of the new token's secret.
        hash: [u8; 32],
        /// Longest lifetime of the new token in milliseconds, if its user wants a shorter one than it can have.
        lifetime_ms: Option<u64>,
    },
    /// Uses the caller's one-time token to let a node join.
    Enter {
        /// Node that joins.
        node: NodeId,
    },
    /// Sets the rules of a namespace.
    SetNamespace {
        /// Namespace.
        namespace: String,
        /// Complete new rules.
        rules: Box<NamespaceRules>,
        /// Expected generation, 0 for a namespace without rules; rejected if it differs.
        generation: Option<u64>,
    },
    /// Deletes the rules of a namespace: it then follows those of `default`.
    DeleteNamespace {
        /// Namespace.
        namespace: String,
    },
    /// Sets a secret.
    SetSecret {
        /// Namespace.
        namespace: String,
        /// Name.
        name: String,
        /// Version that the value was encrypted for; rejected if it is not the next one.
        version: u64,
        /// Value.
        value: EncryptedValue,
        /// Hosts to which http tasks may send it.
        hosts: AllowList,
    },
    /// Deletes a secret.
    DeleteSecret {
        /// Namespace.
        namespace: String,
        /// Name.
        name: String,
    },
    /// Sets a channel.
    SetChannel {
        /// Name.
        name: String,
        /// Format.
        format: Format,
        /// Public part of the address.
        destination: String,
        /// Version that the address was encrypted for; rejected if it is not the next one.
        version: u64,
        /// Address.
        address: EncryptedValue,
    },
    /// Deletes a channel.
    DeleteChannel {
        /// Name.
        name: String,
    },
    /// Adds a cluster key, which then is the newest one. Repeating it changes nothing.
    AddKey {
        /// Fingerprint of its certificate.
        fingerprint: [u8; 16],
        /// Invalidates all older keys.
        alone: bool,
        /// Also revokes all tokens except the caller's own.
        revoke_tokens: bool,
    },
    /// Records that a member has stored the newest cluster key.
    KeyStored {
        /// Member.
        node: NodeId,
        /// Epoch of the key.
        epoch: u32,
    },
    /// Replaces the encryption of a secret by one with the newest cluster key.
    SealAgain {
        /// Namespace.
        namespace: String,
        /// Name.
        name: String,
        /// Version of the secret; rejected if it has changed.
        version: u64,
        /// The same value, encrypted again.
        value: EncryptedValue,
    },
    /// Records that tokens were used today.
    TokensUsed {
        /// Token ids.
        ids: Vec<u64>,
    },
    /// Writes refused calls to the audit log.
    CallsRefused(Vec<Refusal>),
    /// Writes a backup to the audit log.
    BackupMade {
        /// Caller.
        principal: Principal,
        /// Its name at that time.
        name: String,
        /// Its address; absent for a scheduled backup on the node that makes the copy.
        address: Option<IpAddr>,
        /// What the backup contains of the cluster key, in words.
        content: String,
    },
    /// Sets an identity provider. It revokes the tokens that came from a removed rule, or from another issuer or client.
    SetProvider {
        /// Name.
        name: String,
        /// Complete new record; rejected if its generation is not the next one.
        provider: Provider,
        /// Client secret, encrypted for that generation. Without it, the same client of the same issuer keeps its secret.
        secret: Option<EncryptedValue>,
    },
    /// Deletes an identity provider, and revokes its tokens.
    DeleteProvider {
        /// Name.
        name: String,
    },
    /// Creates a token with the rights that the rules of a provider give to a person.
    SignOn {
        /// Person.
        person: Person,
        /// Name to display.
        name: String,
        /// Generation of the provider with which the person was identified; rejected if it differs.
        generation: u64,
        /// SHA-256 of the token's secret.
        hash: [u8; 32],
        /// The token only serves for one `Login`.
        is_one_time: bool,
    },
}

impl AccessChange {
    /// Returns the client call that the change carries out.
    pub(super) fn call(&self) -> Call {
        match self {
            AccessChange::CreateToken(_) => Call::CreateToken,
            AccessChange::RevokeToken { .. } => Call::RevokeToken,
            AccessChange::Login { .. } => Call::Login,
            AccessChange::Enter { .. } => Call::Enter,
            AccessChange::SetProvider { .. } => Call::SetProvider,
            AccessChange::DeleteProvider { .. } => Call::DeleteProvider,
            AccessChange::SignOn { .. } => Call::SignOn,
            AccessChange::SetNamespace { .. } => Call::SetNamespace,
            AccessChange::DeleteNamespace { .. } => Call::DeleteNamespace,
            AccessChange::SetSecret { .. } => Call::SetSecret,
            AccessChange::DeleteSecret { .. } => Call::DeleteSecret,
            AccessChange::SetChannel { .. } => Call::SetChannel,
            AccessChange::DeleteChannel { .. } => Call::DeleteChannel,
            AccessChange::AddKey { .. } => Call::RotateKey,
            AccessChange::KeyStored { .. }
            | AccessChange::SealAgain { .. }
            | AccessChange::TokensUsed { .. }
            | AccessChange::BackupMade { .. }
            | AccessChange::CallsRefused(_) => Call::Internal,
        }
    }

    /// Returns what the change concerns, for the audit log; `None` for bookkeeping.
    pub(crate) fn describe_changed_object(&self, reply: &Reply) -> Option<String> {
        Some(match (self, reply) {
            (AccessChange::CreateToken(token), Reply::AccessToken { id }) => format!("token {id} {}", token.name),
            (AccessChange::Login { .. }, Reply::AccessToken { id }) => format!("token {id}"),
            (AccessChange::RevokeToken { id }, _) => format!("token {id}"),
            (AccessChange::Enter { node }, _) => format!("node {node}"),
            (AccessChange::SetProvider { name, .. } | AccessChange::DeleteProvider { name }, _) => {
                format!("provider {name}")
            }
            (AccessChange::SignOn { person, name, .. }, Reply::AccessToken { id }) => {
                format!("token {id} {}:{name}, subject {}", person.provider, person.subject)
            }
            (AccessChange::SetChannel { name, .. } | AccessChange::DeleteChannel { name }, _) => {
                format!("channel {name}")
            }
            (AccessChange::SetNamespace { namespace, .. } | AccessChange::DeleteNamespace { namespace }, _) => {
                format!("namespace {namespace}")
            }
            (AccessChange::SetSecret { namespace, name, .. } | AccessChange::DeleteSecret { namespace, name }, _) => {
                format!("secret {namespace}/{name}")
            }
            (AccessChange::AddKey { revoke_tokens: true, .. }, _) => "cluster key and all other tokens".to_owned(),
            (AccessChange::AddKey { .. }, _) => "cluster key".to_owned(),
            _ => return None,
        })
    }
}

impl RefusalCounter {
    /// Returns the report, unless no call was refused, and begins the next one.
    pub fn take(&mut self) -> Option<AccessChange> {
        let refusals: Vec<Refusal> = std::mem::take(&mut self.0).into_values().collect();
        (!refusals.is_empty()).then_some(AccessChange::CallsRefused(refusals))
    }
}
