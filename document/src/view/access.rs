//! Tokens, rules of namespaces, secrets, cluster keys and the audit log.

use super::{Instant, format_instant, format_optional_instant, strip_enum_prefix};
use sched_core::text::hex;
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

/// Returns the names that a list allows; nothing when it allows all.
fn allowed_names(list: Option<v1::AllowList>) -> Option<Vec<String>> {
    list.map(|list| list.names)
}

/// A token.
#[derive(Serialize, JsonSchema, Debug)]
pub struct TokenView {
    pub id: u64,
    pub name: String,
    pub role: String,
    /// `null` means all, like in the next four.
    pub namespaces: Option<Vec<String>>,
    pub tasks: Option<Vec<String>>,
    /// Prefixes of worker names.
    pub workers: Option<Vec<String>>,
    pub queues: Option<Vec<String>>,
    pub labels: Option<Vec<String>>,
    /// Further roles of a person who has signed on, in words.
    pub more_roles: Vec<String>,
    /// Remaining uses of a one-time token.
    pub uses_left: Option<u32>,
    pub expires_at: Option<Instant>,
    pub created_at: Instant,
    pub by: String,
    /// The day; may be a day behind.
    pub last_used_at: Option<Instant>,
    pub calls_per_second_max: Option<u32>,
}

impl From<v1::AccessToken> for TokenView {
    fn from(token: v1::AccessToken) -> Self {
        Self {
            id: token.id,
            name: token.name,
            role: token.role,
            namespaces: allowed_names(token.namespaces),
            tasks: allowed_names(token.tasks),
            workers: allowed_names(token.workers),
            queues: allowed_names(token.queues),
            labels: allowed_names(token.labels),
            more_roles: token.more_roles,
            uses_left: token.uses_left,
            expires_at: format_optional_instant(token.expires_at_unix_ms),
            created_at: format_instant(token.created_at_unix_ms),
            by: token.by,
            last_used_at: format_optional_instant(token.last_used_unix_ms),
            calls_per_second_max: token.calls_per_second_max,
        }
    }
}

/// The rules of a namespace.
#[derive(Serialize, JsonSchema, Debug)]
pub struct NamespaceView {
    pub name: String,
    /// `null` means all, like in the other lists.
    pub actions: Option<Vec<String>>,
    pub users: Option<Vec<String>>,
    /// `null` means private where commands are allowed, and public elsewhere.
    pub http: Option<String>,
    pub mail_domains: Option<Vec<String>>,
    pub tasks_max: Option<u64>,
    pub running_max: Option<u64>,
    /// Channels for tasks that name none; empty for the cluster's.
    pub notify: Vec<String>,
    pub images: Option<Vec<String>>,
    pub generation: u64,
}

impl From<v1::Namespace> for NamespaceView {
    fn from(namespace: v1::Namespace) -> Self {
        let rules = namespace.rules.unwrap_or_default();
        Self {
            name: namespace.name,
            actions: allowed_names(rules.actions),
            users: allowed_names(rules.users),
            http: rules.http,
            mail_domains: allowed_names(rules.mail_domains),
            tasks_max: rules.tasks_max,
            running_max: rules.running_max,
            notify: rules.notify,
            images: allowed_names(rules.images),
            generation: namespace.generation,
        }
    }
}

/// A secret, without its value.
#[derive(Serialize, JsonSchema, Debug)]
pub struct SecretView {
    pub namespace: String,
    pub name: String,
    pub version: u64,
    /// `null` means all.
    pub hosts: Option<Vec<String>>,
    pub changed_at: Instant,
    pub by: String,
    /// The cluster has lost the key that opens it.
    pub locked: bool,
}

impl From<v1::SecretInfo> for SecretView {
    fn from(secret: v1::SecretInfo) -> Self {
        Self {
            namespace: secret.namespace,
            name: secret.name,
            version: secret.version,
            hosts: allowed_names(secret.hosts),
            changed_at: format_instant(secret.changed_at_unix_ms),
            by: secret.by,
            locked: secret.locked,
        }
    }
}

/// The cluster keys, and the progress of a rotation.
#[derive(Serialize, JsonSchema, Debug)]
pub struct TrustView {
    /// The newest last.
    pub keys: Vec<ClusterKeyView>,
    /// Nodes that have not stored the newest key. Their numbers are texts, as in `status`.
    pub waiting_for: Vec<String>,
    /// Secrets that are still encrypted with an older key.
    pub secrets_left: u64,
    /// After a rotation with `now`: the tokens that stay valid, the newest first. For people.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub valid_tokens: Vec<String>,
}

/// A valid cluster key.
#[derive(Serialize, JsonSchema, Debug)]
pub struct ClusterKeyView {
    pub epoch: u32,
    pub fingerprint: String,
}

impl From<v1::TrustReply> for TrustView {
    fn from(reply: v1::TrustReply) -> Self {
        let key = |key: v1::ClusterKeyInfo| ClusterKeyView { epoch: key.epoch, fingerprint: key.fingerprint };
        Self {
            keys: reply.keys.into_iter().map(key).collect(),
            waiting_for: reply.waiting_for.iter().map(u64::to_string).collect(),
            secrets_left: reply.secrets_left,
            valid_tokens: reply.valid_tokens,
        }
    }
}

/// A line of the audit log.
#[derive(Serialize, JsonSchema, Debug)]
pub struct AuditLineView {
    /// `CLUSTER` or `TASKS`. Each part has its own numbers and chain of hashes.
    pub part: String,
    pub number: u64,
    pub at: Instant,
    pub log_index: u64,
    /// `token 7` or `key 0`. Empty if the call was not authenticated.
    pub principal: String,
    /// The caller's name at that time.
    pub name: String,
    /// Empty if unknown.
    pub address: String,
    pub call: String,
    /// Number of refused calls within a minute. 0 means that the call was carried out.
    pub refused: u64,
    pub objects: Vec<String>,
    /// SHA-256 of the previous line.
    pub previous_sha256: String,
}

impl From<v1::AuditLine> for AuditLineView {
    fn from(line: v1::AuditLine) -> Self {
        Self {
            part: strip_enum_prefix(line.part().as_str_name(), "AUDIT_PART_"),
            number: line.number,
            at: format_instant(line.at_unix_ms),
            log_index: line.log_index,
            principal: line.principal,
            name: line.name,
            address: line.address,
            call: line.call,
            refused: line.refused,
            objects: line.objects,
            previous_sha256: hex(&line.previous_sha256),
        }
    }
}
