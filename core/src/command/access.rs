//! Commands that change access records, such as tokens, namespace rules, secrets and cluster keys.

use core::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::Reply;
use crate::access::{
    AllowList, AuditObject, BackupContent, EncryptedValue, NamespaceRules, NewToken, Person,
    Principal, Provider, Refusal, RefusalCounter,
};
use crate::alerts::channel::Format;
use crate::api_method::ApiMethod;
use crate::ids::NodeId;

/// A change to access records, such as tokens or secrets. The order of the variants is part of the
/// disk format, so add new variants at the end.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum AccessChange {
    /// Creates a token.
    CreateToken(NewToken),
    /// Revokes a token. Later commands that use this token have no effect.
    RevokeToken {
        /// Token id.
        id: u64,
    },
    /// Exchanges the caller's one-time token for a personal token.
    Login {
        /// SHA-256 of the new token's secret.
        hash: [u8; 32],
        /// Upper limit for the new token's lifetime, in milliseconds. It is set if the user wants
        /// the token to expire earlier than it otherwise would.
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
        /// Expected generation of the current rules, or 0 if the namespace has no rules. The
        /// command is rejected if the stored generation differs.
        generation: Option<u64>,
    },
    /// Deletes the rules of a namespace. The rules of the namespace `default` then apply to it.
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
        /// The secret version for which `value` was encrypted. It must be the stored version plus
        /// one, or the command is rejected.
        version: u64,
        /// Value.
        value: EncryptedValue,
        /// Hosts to which HTTP tasks may send the secret.
        hosts: AllowList,
    },
    /// Deletes a secret.
    DeleteSecret {
        /// Namespace.
        namespace: String,
        /// Name.
        name: String,
    },
    /// Creates or replaces a notification channel.
    SetChannel {
        /// Name.
        name: String,
        /// Format.
        format: Format,
        /// Public part of the address.
        destination: String,
        /// The channel version that `address` was encrypted for. It must be the stored version plus
        /// one, or the command is rejected.
        version: u64,
        /// Address.
        address: EncryptedValue,
    },
    /// Deletes a channel.
    DeleteChannel {
        /// Name.
        name: String,
    },
    /// Adds a cluster key, which becomes the newest key. Adding the same key again changes nothing.
    AddKey {
        /// Fingerprint of the key's certificate.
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
    /// Replaces a secret's stored value with the same value encrypted under the newest cluster key.
    SealAgain {
        /// Namespace.
        namespace: String,
        /// Name.
        name: String,
        /// Expected version of the secret. The command is rejected if the secret has changed in the
        /// meantime.
        version: u64,
        /// The same value, encrypted again.
        value: EncryptedValue,
    },
    /// Records that tokens were used today.
    TokensUsed {
        /// Token ids.
        ids: Vec<u64>,
    },
    /// Writes refused requests to the audit log.
    RequestsRefused(Vec<Refusal>),
    /// Records in the audit log that a backup was made.
    BackupMade {
        /// Caller.
        principal: Principal,
        /// The caller's name at the time of the backup.
        name: String,
        /// The caller's IP address. It is `None` if the caller is a scheduled backup task that
        /// reads the data from its own node.
        address: Option<IpAddr>,
        /// Whether the backup contains the cluster key, and in what form.
        content: BackupContent,
    },
    /// Creates or replaces an identity provider. Existing tokens are revoked if the rule that
    /// granted them was removed, or if the issuer or client has changed.
    SetProvider {
        /// Name.
        name: String,
        /// Complete new record. Its generation must be the stored generation plus one, or the
        /// command is rejected.
        provider: Provider,
        /// Client secret, encrypted for `provider.generation`. If this is `None`, the stored secret
        /// is kept, provided that the client id and the issuer are unchanged.
        secret: Option<EncryptedValue>,
    },
    /// Deletes an identity provider, and revokes its tokens.
    DeleteProvider {
        /// Name.
        name: String,
    },
    /// Creates a token for a person who has signed on. The identity provider's rules determine the
    /// token's rights.
    SignOn {
        /// Person.
        person: Person,
        /// Name to display.
        name: String,
        /// Generation that the provider had when the person was identified. The command is rejected
        /// if the provider has changed since.
        generation: u64,
        /// SHA-256 of the token's secret.
        hash: [u8; 32],
        /// If true, the token can only be used for a single `Login`.
        is_one_time: bool,
    },
}

impl AccessChange {
    /// Returns the API method with which a client requests this change.
    pub(super) fn method(&self) -> ApiMethod {
        match self {
            AccessChange::CreateToken(_) => ApiMethod::CreateToken,
            AccessChange::RevokeToken { .. } => ApiMethod::RevokeToken,
            AccessChange::Login { .. } => ApiMethod::Login,
            AccessChange::Enter { .. } => ApiMethod::Enter,
            AccessChange::SetProvider { .. } => ApiMethod::SetProvider,
            AccessChange::DeleteProvider { .. } => ApiMethod::DeleteProvider,
            AccessChange::SignOn { .. } => ApiMethod::SignOn,
            AccessChange::SetNamespace { .. } => ApiMethod::SetNamespace,
            AccessChange::DeleteNamespace { .. } => ApiMethod::DeleteNamespace,
            AccessChange::SetSecret { .. } => ApiMethod::SetSecret,
            AccessChange::DeleteSecret { .. } => ApiMethod::DeleteSecret,
            AccessChange::SetChannel { .. } => ApiMethod::SetChannel,
            AccessChange::DeleteChannel { .. } => ApiMethod::DeleteChannel,
            AccessChange::AddKey { .. } => ApiMethod::RotateKey,
            AccessChange::KeyStored { .. }
            | AccessChange::SealAgain { .. }
            | AccessChange::TokensUsed { .. }
            | AccessChange::BackupMade { .. }
            | AccessChange::RequestsRefused(_) => ApiMethod::Internal,
        }
    }

    /// Returns the changed object for the audit log. Returns `None` for internal bookkeeping
    /// changes.
    pub(crate) fn changed_object(&self, reply: &Reply) -> Option<AuditObject> {
        Some(match (self, reply) {
            (AccessChange::CreateToken(token), Reply::AccessToken { id }) => {
                AuditObject::NewToken { id: *id, name: token.name.clone() }
            }
            (AccessChange::Login { .. }, Reply::AccessToken { id }) => AuditObject::Token(*id),
            (AccessChange::RevokeToken { id }, _) => AuditObject::Token(*id),
            (AccessChange::Enter { node }, _) => AuditObject::Node(*node),
            (AccessChange::SetProvider { name, .. } | AccessChange::DeleteProvider { name }, _) => {
                AuditObject::Provider(name.clone())
            }
            (AccessChange::SignOn { person, name, .. }, Reply::AccessToken { id }) => {
                AuditObject::SignOnToken {
                    id: *id,
                    provider: person.provider.clone(),
                    name: name.clone(),
                    subject: person.subject.clone(),
                }
            }
            (AccessChange::SetChannel { name, .. } | AccessChange::DeleteChannel { name }, _) => {
                AuditObject::Channel(name.clone())
            }
            (
                AccessChange::SetNamespace { namespace, .. }
                | AccessChange::DeleteNamespace { namespace },
                _,
            ) => AuditObject::Namespace(namespace.clone()),
            (
                AccessChange::SetSecret { namespace, name, .. }
                | AccessChange::DeleteSecret { namespace, name },
                _,
            ) => AuditObject::Secret { namespace: namespace.clone(), name: name.clone() },
            (AccessChange::AddKey { revoke_tokens: true, .. }, _) => {
                AuditObject::ClusterKeyAndTokens
            }
            (AccessChange::AddKey { .. }, _) => AuditObject::ClusterKey,
            _ => return None,
        })
    }
}

impl RefusalCounter {
    /// Returns a command that records the refused requests counted so far, and resets the counter.
    /// Returns `None` if no request was refused.
    pub fn take(&mut self) -> Option<AccessChange> {
        let refusals: Vec<Refusal> = std::mem::take(&mut self.0).into_values().collect();
        if refusals.is_empty() { None } else { Some(AccessChange::RequestsRefused(refusals)) }
    }
}
