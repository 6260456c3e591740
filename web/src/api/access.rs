//! HTTP routes for tokens, namespaces, secrets, cluster keys and the audit log.

use sched_core::Rejection;
use sched_core::access::Role;
use sched_document::request::{Duration, InstantOrAge};
use sched_document::view::{ChangedSecretView, NewToken};
use sched_proto::v1;
use sched_trust::{Secret, Token};
use schemars::JsonSchema;
use serde::Deserialize;

use super::plain::plain;
use super::response::{Page, json_response, page_response};
use super::route::{HandlerResult, ParsedRequest, Route, parse_number, route};
use crate::error::HttpError;

/// Lifetime of a new token if the request does not specify a lifetime.
const DEFAULT_TOKEN_LIFETIME_MS: u64 = 90 * 86_400_000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        // Tokens
        plain!(GET "/tokens" ListTokensRequest, "Lists access tokens by ascending id")
            .pages("tokens"),
        route!(
            POST "/tokens" [CreateToken] create_token(body: CreateToken) => NewToken,
            "Creates a token for a program; only this answer shows it"
        ),
        plain!(DELETE "/tokens/{token}" RevokeTokenRequest, "Revokes a token")
            .request(revoke_token_request)
            .deleted(),
        // Identity providers
        plain!(GET "/sso" ListProvidersRequest, "Lists the identity providers for sign-on")
            .list("providers", |reply| reply.providers),
        plain!(
            PUT "/sso/{provider}" SetProviderRequest {
                provider.name: path,
                generation: if_match,
                provider.issuer: required_body,
                provider.client_id: required_body,
                client_secret: body,
                provider.scopes: body,
                provider.trust_email: body,
                provider.rules: required_body
            },
            "Sets an identity provider with all its rules"
        )
        .versioned(|provider| provider.generation),
        plain!(
            DELETE "/sso/{provider}" DeleteProviderRequest { name: path },
            "Deletes an identity provider, and revokes its tokens"
        )
        .deleted(),
        // Namespaces
        plain!(
            GET "/namespaces" ListNamespacesRequest,
            "Lists the namespaces that have rules of their own"
        )
        .list("namespaces", |reply| reply.namespaces),
        plain!(
            PUT "/namespaces/{namespace}" SetNamespaceRequest {
                name: path,
                generation: if_match,
                rules.actions: body,
                rules.users: body,
                rules.http: body,
                rules.mail_domains: body,
                rules.images: body,
                rules.tasks_max: body,
                rules.running_max: body,
                rules.backlog_bytes_max: body,
                rules.notify: body
            },
            "Sets all rules of a namespace; an absent one allows everything, but no users"
        )
        .versioned(|namespace| namespace.generation),
        plain!(
            DELETE "/namespaces/{namespace}" DeleteNamespaceRequest { name: path },
            "Deletes the rules of a namespace, which then follows those of `default`"
        )
        .deleted(),
        // Secrets
        plain!(
            GET "/secrets" ListSecretsRequest { namespace: query },
            "Lists secrets without their values"
        )
        .list("secrets", |reply| reply.secrets),
        plain!(
            PUT "/secrets/{secret}" SetSecretRequest {
                name: path,
                namespace: namespace,
                hosts: body
            },
            "Sets a secret"
        )
        .body_struct(secret_request)
        .view(|input, reply| ChangedSecretView {
            name: input.path_param.clone(),
            namespace: input.namespace().to_owned(),
            version: reply.version,
        }),
        plain!(
            DELETE "/secrets/{secret}" DeleteSecretRequest { name: path, namespace: namespace },
            "Deletes a secret"
        )
        .deleted(),
        // Cluster keys and the audit log
        plain!(GET "/trust" GetTrustRequest, "Reads the valid cluster keys").document(),
        plain!(
            POST "/trust/rotate" RotateKeyRequest { now: body, revoke_tokens: body },
            "Gives the cluster a new key"
        )
        .document(),
        route!(
            GET "/audit" [Audit]
                list_audit_entries(query: AuditQuery, query: Page) => v1::AuditLine,
            "Reads the audit log, the oldest line first"
        )
        .with_paged_response("lines"),
    ]
}

#[derive(Deserialize, JsonSchema)]
struct CreateToken {
    /// Name of the token's user
    name: Option<String>,
    /// Role of the token
    #[schemars(extend(
        "enum" = ["viewer", "runner", "submitter", "operator", "admin", "worker", "app"]
    ))]
    role: String,
    /// Restricts the token to these namespaces
    namespaces: Option<v1::AllowList>,
    /// Restricts a runner token to the tasks with these names; if `namespaces` is omitted, the
    /// namespace is `default`
    tasks: Option<v1::AllowList>,
    /// Restricts the token to worker names with these prefixes
    workers: Option<v1::AllowList>,
    /// Queues that a worker may serve
    queues: Option<v1::AllowList>,
    /// Labels that a worker may have
    labels: Option<v1::AllowList>,
    /// Lifetime; 90d by default, and unlimited for workers and apps
    expires_in: Option<Duration>,
    /// Maximum requests per second that the leader accepts with this token
    requests_per_second_max: Option<u32>,
}

/// Creates a bearer token. A retry with the same idempotency key is rejected, because the token is
/// not stored and cannot be returned again.
async fn create_token(input: &ParsedRequest, body: CreateToken) -> HandlerResult {
    let role = body.role;
    let name = body.name.unwrap_or_default();
    let secret = Secret::generate().map_err(HttpError::internal)?;

    let lifetime_ms = match body.expires_in {
        Some(lifetime) => Some(lifetime.ms),
        // Worker tokens do not expire by default, because nothing renews them automatically on the
        // workers' machines.
        None if role.parse().is_ok_and(Role::is_for_workers) => None,
        None => Some(DEFAULT_TOKEN_LIFETIME_MS),
    };

    let request = v1::CreateTokenRequest {
        name: name.clone(),
        secret_sha256: secret.hash().0.to_vec().into(),
        role: role.clone(),
        namespaces: body.namespaces,
        tasks: body.tasks,
        workers: body.workers,
        queues: body.queues,
        labels: body.labels,
        lifetime_ms,
        requests_per_second_max: body.requests_per_second_max,
        ..v1::CreateTokenRequest::default()
    };
    let id = input.call_grpc(request).await?.id;

    let token = Token::new(input.node.fingerprint(), id, secret);
    let new_token = NewToken { id, name, role, token: token.to_text().to_string(), command: None };
    Ok(json_response(&new_token))
}

fn revoke_token_request(input: &ParsedRequest) -> Result<v1::RevokeTokenRequest, HttpError> {
    let id = parse_number("token", &input.path_param)?;
    Ok(v1::RevokeTokenRequest { request: None, id })
}

#[derive(Deserialize, JsonSchema)]
struct SecretValue {
    /// The secret's value; the API never returns it
    value: String,
}

fn secret_request(
    _: &ParsedRequest,
    SecretValue { value }: SecretValue,
) -> Result<v1::SetSecretRequest, HttpError> {
    if value.is_empty() {
        return Err(Rejection::invalid("value", "is empty").into());
    }
    Ok(v1::SetSecretRequest { value: value.into(), ..Default::default() })
}

#[derive(Deserialize, JsonSchema)]
struct AuditQuery {
    /// Which audit log to read; `cluster` by default
    part: Option<AuditLogKind>,
    /// Only lines since this instant
    since: Option<InstantOrAge>,
    /// How long to wait for a new line; at most 1m
    wait: Option<Duration>,
}

#[derive(Deserialize, JsonSchema, Clone, Copy)]
#[serde(rename_all = "lowercase")]
enum AuditLogKind {
    Cluster = v1::AuditPart::Cluster as isize,
    Tasks = v1::AuditPart::Tasks as isize,
}

/// Reads a part of the audit log. The cursor is the number of the next line.
async fn list_audit_entries(
    input: &ParsedRequest,
    query: AuditQuery,
    Page { limit, cursor }: Page,
) -> HandlerResult {
    let from = if cursor.is_empty() { None } else { Some(parse_number("cursor", &cursor)?) };
    let since_ms = InstantOrAge::optional_unix_ms(&query.since, "since", &input.request_scope())?;
    let wait_ms = query.wait.unwrap_or_default().ms;

    let request = v1::AuditRequest {
        part: query.part.unwrap_or(AuditLogKind::Cluster) as i32,
        from: from.unwrap_or(0),
        // A cursor takes precedence over `since`.
        since_unix_ms: if from.is_some() { None } else { since_ms },
        limit,
        wait_ms: u32::try_from(wait_ms).unwrap_or(u32::MAX),
    };
    let reply = input.call_grpc(request).await?;
    page_response(input, reply.lines, &reply.next.to_string())
}
