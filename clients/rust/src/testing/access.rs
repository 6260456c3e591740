//! The service `Access` of a node of a [`FakeCluster`](super::FakeCluster).

use super::port::admin_token;
use super::service::{Answer, Node};
use super::{State, lock};
use bytes::Bytes;
use prost::Message as _;
use sched_proto::convert::{failure, status};
use sched_proto::v1;
use sched_proto::v1::access_server::Access;
use sched_trust::{SecretHash, Token};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tonic::metadata::MetadataMap;
use tonic::service::Interceptor;
use tonic::{Request, Status};

/// Time of everything that happens.
const NOW: i64 = 1_700_000_000_000;
/// Short, so that tests are quick.
const MOMENT: Duration = Duration::from_millis(20);

/// Tokens, namespaces, secrets, keys and the audit log.
#[derive(Debug)]
pub struct AccessState {
    /// By id, each with the hash of its secret.
    pub tokens: BTreeMap<u64, (v1::AccessToken, SecretHash)>,
    /// By name.
    pub namespaces: BTreeMap<String, v1::Namespace>,
    /// By namespace and name, each with its value.
    pub secrets: BTreeMap<(String, String), (v1::SecretInfo, Bytes)>,
    /// Cluster keys.
    pub trust: v1::TrustReply,
    /// Lines of both parts, in order.
    pub audit: Vec<v1::AuditLine>,
    /// Tokens by the request that has created them.
    created: BTreeMap<Vec<u8>, u64>,
}

impl Default for AccessState {
    fn default() -> Self {
        let key = v1::ClusterKeyInfo {
            epoch: 0,
            fingerprint: admin_token().cluster.to_string(),
        };
        Self {
            tokens: BTreeMap::new(),
            namespaces: BTreeMap::new(),
            secrets: BTreeMap::new(),
            trust: v1::TrustReply {
                keys: vec![key],
                ..v1::TrustReply::default()
            },
            audit: Vec::new(),
            created: BTreeMap::new(),
        }
    }
}

impl AccessState {
    /// Returns the id of the caller's token; 0 for the admin token.
    fn caller(&self, metadata: &MetadataMap) -> Result<u64, v1::Failure> {
        let refuse = |why: String| failure(v1::FailureKind::Unauthenticated, why);
        let value = metadata.get("authorization").and_then(|value| value.to_str().ok());
        let token = Token::from_authorization(value.unwrap_or_default()).map_err(|error| refuse(error.to_string()))?;
        let is_known = match self.tokens.get(&token.id) {
            Some((_, hash)) => hash.matches(&token),
            None => *token.to_text() == *admin_token().to_text(),
        };
        let revoked = || refuse(format!("token {} was revoked, or expired long ago", token.id));
        is_known.then_some(token.id).ok_or_else(revoked)
    }

    /// Adds a token, unless the same request has added it before.
    fn add(
        &mut self,
        request: Option<&v1::RequestKey>,
        token: v1::AccessToken,
        hash: &[u8],
    ) -> Result<u64, v1::Failure> {
        let key = request.cloned().unwrap_or_default().encode_to_vec();
        if let Some(id) = self.created.get(&key) {
            return Ok(*id);
        }
        let wrong = |_| failure(v1::FailureKind::Invalid, "secret_sha256: expected 32 bytes");
        let hash = SecretHash(hash.try_into().map_err(wrong)?);
        let id = self.created.len() as u64 + 1;
        self.created.insert(key, id);
        self.tokens.insert(id, (v1::AccessToken { id, ..token }, hash));
        Ok(id)
    }
}

/// Returns the interceptor that checks the token of each call.
pub(super) fn check(state: Arc<Mutex<State>>) -> impl Interceptor + Clone + Send + Sync + 'static {
    move |request: Request<()>| -> Result<Request<()>, Status> {
        let caller = lock(&state).access.caller(request.metadata());
        caller.map(|_| request).map_err(|failure| status(&failure))
    }
}

fn missing(what: String) -> v1::Failure {
    failure(v1::FailureKind::NotFound, format!("{what} does not exist"))
}

#[tonic::async_trait]
impl Access for Node {
    async fn create_token(&self, request: Request<v1::CreateTokenRequest>) -> Answer<v1::CreateTokenReply> {
        let request = request.into_inner();
        self.handle("create_token", |state| {
            let what = format!("create-token {} {}", request.name, request.role);
            let token = v1::AccessToken {
                name: request.name,
                role: request.role,
                namespaces: request.namespaces,
                workers: request.workers,
                queues: request.queues,
                labels: request.labels,
                uses_left: request.uses,
                expires_at_unix_ms: request.lifetime_ms.map(|ms| NOW.saturating_add_unsigned(ms)),
                created_at_unix_ms: NOW,
                by: "admin".to_owned(),
                calls_per_second_max: request.calls_per_second_max,
                ..v1::AccessToken::default()
            };
            let id = state
                .access
                .add(request.request.as_ref(), token, &request.secret_sha256)?;
            state.carried_out.push(what);
            Ok(v1::CreateTokenReply { id })
        })
        .await
    }

    async fn revoke_token(&self, request: Request<v1::RevokeTokenRequest>) -> Answer<v1::RevokeTokenReply> {
        let id = request.get_ref().id;
        self.handle("revoke_token", |state| {
            let removed = state.access.tokens.remove(&id);
            removed.ok_or_else(|| missing(format!("token {id}")))?;
            state.carried_out.push(format!("revoke-token {id}"));
            Ok(v1::RevokeTokenReply {})
        })
        .await
    }

    async fn list_tokens(&self, request: Request<v1::ListTokensRequest>) -> Answer<v1::ListTokensReply> {
        let v1::ListTokensRequest { after, limit } = *request.get_ref();
        self.handle("list_tokens", |state| {
            let all = state.access.tokens.range(after + 1..).map(|(_, (token, _))| token);
            let tokens: Vec<_> = all.clone().take(limit as usize).cloned().collect();
            let more = all.count() > tokens.len();
            Ok(v1::ListTokensReply { tokens, more })
        })
        .await
    }

    async fn login(&self, request: Request<v1::LoginRequest>) -> Answer<v1::LoginReply> {
        let metadata = request.metadata().clone();
        let request = request.into_inner();
        self.handle("login", |state| {
            let id = state.access.caller(&metadata)?;
            let used = state.access.tokens.get_mut(&id).map(|(token, _)| token);
            let Some(token) = used.filter(|token| token.uses_left.is_some()) else {
                let what = "the token is not a one-time token; it can be used as it is";
                return Err(failure(v1::FailureKind::WrongState, what));
            };
            token.uses_left = Some(0);
            let personal = v1::AccessToken {
                uses_left: None,
                ..token.clone()
            };
            let id = state
                .access
                .add(request.request.as_ref(), personal, &request.secret_sha256)?;
            let token = state.access.tokens.get(&id).map(|(token, _)| token.clone());
            state.carried_out.push(format!("login {id}"));
            Ok(v1::LoginReply { token })
        })
        .await
    }

    async fn logout(&self, request: Request<v1::LogoutRequest>) -> Answer<v1::LogoutReply> {
        let metadata = request.metadata().clone();
        self.handle("logout", |state| {
            let id = state.access.caller(&metadata)?;
            state.access.tokens.remove(&id);
            state.carried_out.push(format!("logout {id}"));
            Ok(v1::LogoutReply {})
        })
        .await
    }

    async fn set_namespace(&self, request: Request<v1::SetNamespaceRequest>) -> Answer<v1::SetNamespaceReply> {
        let request = request.into_inner();
        self.handle("set_namespace", |state| {
            let known = state.access.namespaces.get(&request.name);
            let actual = known.map_or(0, |known| known.generation);
            if request.generation.is_some_and(|expected| expected != actual) {
                let text = format!("namespace {:?} is at generation {actual}", request.name);
                return Err(failure(v1::FailureKind::Conflict, text));
            }
            let generation = actual + 1;
            let namespace = v1::Namespace {
                name: request.name.clone(),
                rules: request.rules,
                generation,
            };
            state.carried_out.push(format!("set-namespace {}", request.name));
            state.access.namespaces.insert(request.name, namespace);
            Ok(v1::SetNamespaceReply { generation })
        })
        .await
    }

    async fn delete_namespace(&self, request: Request<v1::DeleteNamespaceRequest>) -> Answer<v1::DeleteNamespaceReply> {
        let name = request.into_inner().name;
        self.handle("delete_namespace", |state| {
            let removed = state.access.namespaces.remove(&name);
            removed.ok_or_else(|| missing(format!("the record of namespace {name:?}")))?;
            state.carried_out.push(format!("delete-namespace {name}"));
            Ok(v1::DeleteNamespaceReply {})
        })
        .await
    }

    async fn list_namespaces(&self, _: Request<v1::ListNamespacesRequest>) -> Answer<v1::ListNamespacesReply> {
        self.handle("list_namespaces", |state| {
            let namespaces = state.access.namespaces.values().cloned().collect();
            Ok(v1::ListNamespacesReply { namespaces })
        })
        .await
    }

    async fn set_secret(&self, request: Request<v1::SetSecretRequest>) -> Answer<v1::SetSecretReply> {
        let request = request.into_inner();
        self.handle("set_secret", |state| {
            let key = (request.namespace.clone(), request.name.clone());
            let version = state.access.secrets.get(&key).map_or(0, |(known, _)| known.version) + 1;
            let info = v1::SecretInfo {
                namespace: request.namespace,
                name: request.name,
                version,
                hosts: request.hosts,
                changed_at_unix_ms: NOW,
                by: "admin".to_owned(),
                locked: false,
            };
            state.carried_out.push(format!("set-secret {} {version}", info.name));
            state.access.secrets.insert(key, (info, request.value));
            Ok(v1::SetSecretReply { version })
        })
        .await
    }

    async fn delete_secret(&self, request: Request<v1::DeleteSecretRequest>) -> Answer<v1::DeleteSecretReply> {
        let request = request.into_inner();
        self.handle("delete_secret", |state| {
            let key = (request.namespace, request.name);
            let removed = state.access.secrets.remove(&key);
            removed.ok_or_else(|| missing(format!("secret {:?} in namespace {:?}", key.1, key.0)))?;
            state.carried_out.push(format!("delete-secret {}", key.1));
            Ok(v1::DeleteSecretReply {})
        })
        .await
    }

    async fn list_secrets(&self, request: Request<v1::ListSecretsRequest>) -> Answer<v1::ListSecretsReply> {
        let wanted = request.into_inner().namespace;
        self.handle("list_secrets", |state| {
            let all = state.access.secrets.values().map(|(info, _)| info);
            let secrets = all.filter(|info| wanted.is_empty() || info.namespace == wanted);
            Ok(v1::ListSecretsReply {
                secrets: secrets.cloned().collect(),
            })
        })
        .await
    }

    /// The new key has the fingerprint `bbb…`. The node keeps using the old one.
    async fn rotate_key(&self, request: Request<v1::RotateKeyRequest>) -> Answer<v1::TrustReply> {
        self.handle("rotate_key", |state| {
            let keys = &mut state.access.trust.keys;
            let epoch = keys.last().map_or(0, |key| key.epoch + 1);
            if request.get_ref().now {
                keys.clear();
            }
            keys.push(v1::ClusterKeyInfo {
                epoch,
                fingerprint: "b".repeat(25) + "a",
            });
            state.carried_out.push(format!("rotate-key {epoch}"));
            Ok(state.access.trust.clone())
        })
        .await
    }

    async fn get_trust(&self, _: Request<v1::GetTrustRequest>) -> Answer<v1::TrustReply> {
        self.handle("get_trust", |state| Ok(state.access.trust.clone())).await
    }

    /// Waits a moment for new lines, however long it may wait.
    async fn audit(&self, request: Request<v1::AuditRequest>) -> Answer<v1::AuditReply> {
        let request = request.into_inner();
        let reply = self.handle("audit", |state| {
            let part: Vec<_> = state
                .access
                .audit
                .iter()
                .filter(|line| line.part == request.part)
                .collect();
            let is_wanted = |line: &&&v1::AuditLine| match request.since_unix_ms {
                Some(since) => line.at_unix_ms >= since,
                None => line.number >= request.from,
            };
            let lines = part.iter().filter(is_wanted).take(request.limit as usize);
            let lines: Vec<v1::AuditLine> = lines.map(|line| (*line).clone()).collect();
            let newest = lines.last().or(part.last().copied());
            let next = newest.map_or(0, |newest| newest.number + 1);
            Ok(v1::AuditReply { lines, next })
        });
        let reply = reply.await?;
        if reply.get_ref().lines.is_empty() && request.wait_ms > 0 {
            tokio::time::sleep(MOMENT).await;
        }
        Ok(reply)
    }

    async fn report(&self, _: Request<v1::ReportRequest>) -> Answer<v1::ReportReply> {
        self.handle("report", |_| Ok(v1::ReportReply {})).await
    }
}
