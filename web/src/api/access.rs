//! Routes of tokens, namespaces, secrets, cluster keys and the audit log.

use super::answer::{Page, json_response, page_response, with_generation_etag};
use super::route::{HandlerResult, NamespaceParameterUse, ParsedRequest, Route, parse_number, route};
use crate::problem::Problem;
use sched_core::Rejection;
use sched_core::access::Role;
use sched_document::request::{Duration, InstantOrAge};
use sched_document::view::{
    AuditLineView, ChangedSecretView, NamespaceView, NewToken, ProviderView, SecretView, SignOnRuleView, TokenView,
    TrustView,
};
use sched_proto::v1::{self, FailureKind};
use sched_trust::{Secret, Token};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Lifetime of a token for a program, unless the request names another.
const DEFAULT_TOKEN_LIFETIME_MS: u64 = 90 * 86_400_000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route!(GET "/tokens" [ListTokens] list_tokens(query: Page) => TokenView, "Lists access tokens by ascending id")
            .with_paged_response("tokens"),
        route!(POST "/tokens" [CreateToken] create_token(body: CreateToken) => NewToken,
            "Creates a token for a program; only this answer shows it"),
        route!(DELETE "/tokens/{token}" [RevokeToken] revoke_token => DeletedObject, "Revokes a token"),
        route!(GET "/sso" [ListProviders] list_providers => ProviderView, "Lists the identity providers for sign-on")
            .with_paged_response("providers"),
        route!(PUT "/sso/{provider}" [SetProvider] set_provider(body: SetProvider) => ProviderView,
            "Sets an identity provider with all its rules")
        .with_preconditions(),
        route!(DELETE "/sso/{provider}" [DeleteProvider] delete_provider => DeletedObject,
            "Deletes an identity provider, and revokes its tokens"),
        route!(GET "/namespaces" [ListNamespaces] list_namespaces => NamespaceView,
            "Lists the namespaces that have rules of their own")
        .with_paged_response("namespaces"),
        route!(PUT "/namespaces/{namespace}" [SetNamespace] set_namespace(body: NamespaceRules) => NamespaceView,
            "Sets all rules of a namespace; an absent one allows everything, but no users")
        .with_preconditions(),
        route!(DELETE "/namespaces/{namespace}" [DeleteNamespace] delete_namespace => DeletedObject,
            "Deletes the rules of a namespace, which then follows those of `default`"),
        route!(GET "/secrets" [ListSecrets] list_secrets => SecretView, "Lists secrets without their values")
            .with_namespace_parameter(NamespaceParameterUse::Filter)
            .with_paged_response("secrets"),
        route!(PUT "/secrets/{secret}" [SetSecret] set_secret(body: SetSecret) => ChangedSecretView, "Sets a secret")
            .with_namespace_parameter(NamespaceParameterUse::OfNames),
        route!(DELETE "/secrets/{secret}" [DeleteSecret] delete_secret => DeletedObject, "Deletes a secret")
            .with_namespace_parameter(NamespaceParameterUse::OfNames),
        route!(GET "/trust" [GetTrust] get_trust_info => TrustView, "Reads the valid cluster keys"),
        route!(POST "/trust/rotate" [RotateKey] rotate_key(body: RotateKey) => TrustView,
            "Gives the cluster a new key"),
        route!(GET "/audit" [Audit] list_audit_entries(query: AuditQuery, query: Page) => AuditLineView,
            "Reads the audit log, the oldest line first")
        .with_paged_response("lines"),
    ]
}

/// The name of a deleted object.
#[derive(Serialize, JsonSchema, Debug)]
pub(super) struct DeletedObject {
    pub(super) deleted: String,
}

/// Returns a list of names. An absent one allows all names, an empty one none.
fn read_allow_list(names: Option<Vec<String>>) -> Option<v1::AllowList> {
    names.map(|names| v1::AllowList { names })
}

async fn list_tokens(input: &ParsedRequest, page: Page) -> HandlerResult {
    page.fetch_and_respond(input, v1::ListTokensRequest::default(), TokenView::from).await
}

#[derive(Deserialize, JsonSchema)]
struct CreateToken {
    /// Name of the token's user
    name: Option<String>,
    /// Role of the token
    #[schemars(extend("enum" = ["viewer", "runner", "submitter", "operator", "admin", "worker", "app"]))]
    role: String,
    /// Only these namespaces
    namespaces: Option<Vec<String>>,
    /// Only the tasks with these names, for a runner; without `namespaces`, those of `default`
    tasks: Option<Vec<String>>,
    /// Prefixes of worker names
    workers: Option<Vec<String>>,
    /// Queues that a worker may serve
    queues: Option<Vec<String>>,
    /// Labels that a worker may have
    labels: Option<Vec<String>>,
    /// Lifetime; 90d by default, and unlimited for workers and apps
    expires_in: Option<Duration>,
    /// Calls per second that the leader accepts
    calls_per_second_max: Option<u32>,
}

/// Creates a token that its user sends with each request. Only this answer contains the token: a repeated request is refused.
async fn create_token(input: &ParsedRequest, body: CreateToken) -> HandlerResult {
    let role = body.role;
    let secret = Secret::generate().map_err(|error| Problem::new(FailureKind::Internal, error.to_string()))?;
    let lifetime = body.expires_in.map(|lifetime| lifetime.ms);
    let request = v1::CreateTokenRequest {
        request: None,
        name: body.name.clone().unwrap_or_default(),
        secret_sha256: secret.hash().0.to_vec().into(),
        role: role.clone(),
        namespaces: read_allow_list(body.namespaces),
        tasks: read_allow_list(body.tasks),
        workers: read_allow_list(body.workers),
        queues: read_allow_list(body.queues),
        labels: read_allow_list(body.labels),
        // Workers are many, and their tokens are not renewed.
        lifetime_ms: lifetime.or((!role.parse().is_ok_and(Role::is_for_workers)).then_some(DEFAULT_TOKEN_LIFETIME_MS)),
        calls_per_second_max: body.calls_per_second_max,
        ..v1::CreateTokenRequest::default()
    };
    let id = input.call_grpc(request).await?.id;
    let token = Token::new(input.node.fingerprint(), id, secret);
    Ok(json_response(&NewToken {
        id,
        name: body.name.clone().unwrap_or_default(),
        role,
        token: token.to_text().to_string(),
        command: None,
    }))
}

async fn revoke_token(input: &ParsedRequest) -> HandlerResult {
    let id = input.path_number("token")?;
    let request = v1::RevokeTokenRequest { request: None, id };
    input.call_grpc(request).await?;
    Ok(json_response(&DeletedObject { deleted: id.to_string() }))
}

async fn list_providers(input: &ParsedRequest) -> HandlerResult {
    let reply = input.call_grpc(v1::ListProvidersRequest {}).await?;
    page_response(input, reply.providers.into_iter().map(ProviderView::from), "")
}

#[derive(Deserialize, JsonSchema)]
struct SetProvider {
    /// The provider's address, exactly as it names itself
    issuer: String,
    /// The cluster's id at the provider
    client_id: String,
    /// Without it, the same client of the same issuer keeps its secret
    client_secret: Option<String>,
    /// Scopes beside openid, email, profile and groups
    scopes: Option<Vec<String>>,
    /// Accept the claim email without email_verified
    trust_email: Option<bool>,
    /// All rules; the logins that a removed one gave are ended
    rules: Vec<SignOnRuleView>,
}

async fn set_provider(input: &ParsedRequest, body: SetProvider) -> HandlerResult {
    let request = v1::SetProviderRequest {
        request: None,
        provider: Some(v1::Provider {
            name: input.path_param("provider").to_owned(),
            issuer: body.issuer,
            client_id: body.client_id,
            scopes: body.scopes.unwrap_or_default(),
            trust_email: body.trust_email.unwrap_or_default(),
            rules: body.rules.into_iter().map(Into::into).collect(),
            ..v1::Provider::default()
        }),
        client_secret: body.client_secret.unwrap_or_default(),
        generation: input.condition.generation()?,
    };
    let view = ProviderView::from(input.call_grpc(request).await?);
    Ok(with_generation_etag(json_response(&view), view.generation))
}

async fn delete_provider(input: &ParsedRequest) -> HandlerResult {
    let name = input.path_param("provider").to_owned();
    let request = v1::DeleteProviderRequest { request: None, name: name.clone() };
    input.call_grpc(request).await?;
    Ok(json_response(&DeletedObject { deleted: name }))
}

async fn list_namespaces(input: &ParsedRequest) -> HandlerResult {
    let reply = input.call_grpc(v1::ListNamespacesRequest {}).await?;
    let namespaces = reply.namespaces.into_iter();
    page_response(input, namespaces.map(NamespaceView::from), "")
}

#[derive(Deserialize, JsonSchema)]
struct NamespaceRules {
    /// Kinds of actions
    actions: Option<Vec<String>>,
    /// Users that commands may name; none by default, and `any` for all but root
    users: Option<Vec<String>>,
    /// Addresses for http tasks and webhooks: public, private, or ranges
    http: Option<String>,
    /// Domains to which mails may go
    mail_domains: Option<Vec<String>>,
    /// Images that containers and Jobs may have
    images: Option<Vec<String>>,
    /// Maximum number of tasks that have not ended, or have a name and are not dequeued
    tasks_max: Option<u64>,
    /// Maximum number of runs that have a slot; further ones wait
    running_max: Option<u64>,
    /// Channels for the problems of tasks that name none; the cluster's by default
    notify: Option<Vec<String>>,
}

async fn set_namespace(input: &ParsedRequest, body: NamespaceRules) -> HandlerResult {
    let name = input.path_param("namespace").to_owned();
    let rules = v1::NamespaceRules {
        actions: read_allow_list(body.actions),
        users: read_allow_list(body.users.or(Some(Vec::new()))),
        http: body.http,
        mail_domains: read_allow_list(body.mail_domains),
        tasks_max: body.tasks_max,
        running_max: body.running_max,
        notify: body.notify.unwrap_or_default(),
        images: read_allow_list(body.images),
    };
    let request = v1::SetNamespaceRequest {
        request: None,
        name: name.clone(),
        rules: Some(rules.clone()),
        generation: input.condition.generation()?,
    };
    let generation = input.call_grpc(request).await?.generation;
    let view = NamespaceView::from(v1::Namespace { name, rules: Some(rules), generation });
    Ok(with_generation_etag(json_response(&view), generation))
}

async fn delete_namespace(input: &ParsedRequest) -> HandlerResult {
    let name = input.path_param("namespace").to_owned();
    let request = v1::DeleteNamespaceRequest { request: None, name: name.clone() };
    input.call_grpc(request).await?;
    Ok(json_response(&DeletedObject { deleted: name }))
}

async fn list_secrets(input: &ParsedRequest) -> HandlerResult {
    let namespace = input.request_scope().namespace.unwrap_or_default().to_owned();
    let reply = input.call_grpc(v1::ListSecretsRequest { namespace }).await?;
    let secrets = reply.secrets.into_iter();
    page_response(input, secrets.map(SecretView::from), "")
}

#[derive(Deserialize, JsonSchema)]
struct SetSecret {
    /// The value, which no answer repeats
    value: String,
    /// Hosts to which http tasks may send it, or `any`; by default those of the last version, or all
    hosts: Option<Vec<String>>,
}

async fn set_secret(input: &ParsedRequest, body: SetSecret) -> HandlerResult {
    if body.value.is_empty() {
        return Err(Rejection::invalid("value", "is empty").into());
    }
    let (name, namespace) = (input.path_param("secret").to_owned(), input.namespace().to_owned());
    let request = v1::SetSecretRequest {
        request: None,
        namespace: namespace.clone(),
        name: name.clone(),
        value: body.value.into(),
        hosts: read_allow_list(body.hosts),
    };
    let version = input.call_grpc(request).await?.version;
    Ok(json_response(&ChangedSecretView { name, namespace, version }))
}

async fn delete_secret(input: &ParsedRequest) -> HandlerResult {
    let name = input.path_param("secret").to_owned();
    let request =
        v1::DeleteSecretRequest { request: None, namespace: input.namespace().to_owned(), name: name.clone() };
    input.call_grpc(request).await?;
    Ok(json_response(&DeletedObject { deleted: name }))
}

async fn get_trust_info(input: &ParsedRequest) -> HandlerResult {
    let reply = input.call_grpc(v1::GetTrustRequest {}).await?;
    Ok(json_response(&TrustView::from(reply)))
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(default)]
struct RotateKey {
    /// Invalidate all older keys at once
    now: bool,
    /// Revoke all tokens except the caller's own, in the same step
    revoke_tokens: bool,
}

async fn rotate_key(input: &ParsedRequest, RotateKey { now, revoke_tokens }: RotateKey) -> HandlerResult {
    let request = v1::RotateKeyRequest { request: None, now, revoke_tokens };
    let reply = input.call_grpc(request).await?;
    Ok(json_response(&TrustView::from(reply)))
}

#[derive(Deserialize, JsonSchema)]
struct AuditQuery {
    /// Part of the log; `cluster` by default
    part: Option<AuditLogKind>,
    /// Only lines since this instant
    since: Option<InstantOrAge>,
    /// Wait for a new line: at most 1m
    wait: Option<Duration>,
}

#[derive(Deserialize, JsonSchema, Clone, Copy)]
#[serde(rename_all = "lowercase")]
enum AuditLogKind {
    Cluster = v1::AuditPart::Cluster as isize,
    Tasks = v1::AuditPart::Tasks as isize,
}

/// Reads a part of the audit log. The cursor is the number of the next line.
async fn list_audit_entries(input: &ParsedRequest, audit: AuditQuery, Page { limit, cursor }: Page) -> HandlerResult {
    let from = (!cursor.is_empty()).then(|| parse_number("cursor", &cursor)).transpose()?;
    let request = v1::AuditRequest {
        part: audit.part.unwrap_or(AuditLogKind::Cluster) as i32,
        from: from.unwrap_or(0),
        since_unix_ms: InstantOrAge::optional_unix_ms(&audit.since, "since", &input.request_scope())?
            .filter(|_| from.is_none()),
        limit,
        wait_ms: u32::try_from(audit.wait.unwrap_or_default().ms).unwrap_or(u32::MAX),
    };
    let reply = input.call_grpc(request).await?;
    page_response(input, reply.lines.into_iter().map(AuditLineView::from), &reply.next.to_string())
}
