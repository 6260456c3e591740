//! Routes of tokens, namespaces, secrets, cluster keys and the audit log.

use super::answer::{json, page, with_generation};
use super::route::{Answer, Input};
use crate::problem::Problem;
use sched_core::Reject;
use sched_document::view::{AuditLineView, NamespaceView, NewToken, SecretHandle, SecretView, TokenView, TrustView};
use sched_proto::v1::{self, FailureKind};
use sched_trust::{Secret, Token};
use schemars::JsonSchema;
use serde::Serialize;

/// Lifetime of a token for a program, unless the request names another.
const LIFETIME_MS: u64 = 90 * 86_400_000;

/// The name of a deleted object.
#[derive(Serialize, JsonSchema, Debug)]
pub(super) struct Gone {
    pub(super) deleted: String,
}

/// Returns a list of names. An absent one allows all names, an empty one none.
fn allowed(input: &Input, name: &str) -> Option<v1::AllowList> {
    let names = input.values.list(name).to_vec();
    input.values.has(name).then_some(v1::AllowList { names })
}

pub(super) async fn tokens(input: Input) -> Answer {
    let request = v1::ListTokensRequest {
        after: input.values.number("cursor")?.unwrap_or(0),
        limit: input.values.number("limit")?.unwrap_or(0),
    };
    let reply = input.access().list_tokens(request).await?.into_inner();
    let last = reply
        .tokens
        .last()
        .filter(|_| reply.more)
        .map(|token| token.id.to_string());
    let tokens: Vec<_> = reply.tokens.into_iter().map(TokenView::from).collect();
    page(&input, "tokens", &tokens, &last.unwrap_or_default())
}

/// Creates a token that its user sends with each request. Only this answer contains the token: a repeated request is refused.
pub(super) async fn create_token(input: Input) -> Answer {
    let values = &input.values;
    let role = values.text_or_empty("role");
    let secret = Secret::generate().map_err(|error| Problem::new(FailureKind::Internal, error.to_string()))?;
    let lifetime = values
        .duration("expires_in")
        .map(|lifetime| u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX));
    let request = v1::CreateTokenRequest {
        request: input.key.call(""),
        name: values.text_or_empty("name"),
        secret_sha256: secret.hash().0.to_vec().into(),
        role: role.clone(),
        namespaces: allowed(&input, "namespaces"),
        workers: allowed(&input, "workers"),
        queues: allowed(&input, "queues"),
        labels: allowed(&input, "labels"),
        // Workers are many, and their tokens are not renewed.
        lifetime_ms: lifetime.or((role != "worker").then_some(LIFETIME_MS)),
        calls_per_second_max: values.number("calls_per_second_max")?,
        ..v1::CreateTokenRequest::default()
    };
    let id = input.access().create_token(request).await?.into_inner().id;
    let token = Token::new(input.node.fingerprint(), id, secret);
    Ok(json(&NewToken {
        id,
        name: values.text_or_empty("name"),
        role,
        token: token.to_text().to_string(),
        command: None,
    }))
}

pub(super) async fn revoke_token(input: Input) -> Answer {
    let id = input.number("token")?;
    let request = v1::RevokeTokenRequest {
        request: input.key.call(""),
        id,
    };
    input.access().revoke_token(request).await?;
    Ok(json(&Gone {
        deleted: id.to_string(),
    }))
}

pub(super) async fn namespaces(input: Input) -> Answer {
    let reply = input.access().list_namespaces(v1::ListNamespacesRequest {}).await?;
    let namespaces = reply.into_inner().namespaces.into_iter();
    let namespaces: Vec<_> = namespaces.map(NamespaceView::from).collect();
    page(&input, "namespaces", &namespaces, "")
}

pub(super) async fn set_namespace(input: Input) -> Answer {
    let name = input.part("namespace").to_owned();
    let rules = v1::NamespaceRules {
        actions: allowed(&input, "actions"),
        users: allowed(&input, "users"),
        programs: allowed(&input, "programs"),
        http: input.values.text("http").map(str::to_owned),
        mail_domains: allowed(&input, "mail_domains"),
        tasks_max: input.values.number("tasks_max")?,
        images: allowed(&input, "images"),
    };
    let request = v1::SetNamespaceRequest {
        request: input.key.call(""),
        name: name.clone(),
        rules: Some(rules.clone()),
        generation: input.condition.generation()?,
    };
    let generation = input.access().set_namespace(request).await?.into_inner().generation;
    let view = NamespaceView::from(v1::Namespace {
        name,
        rules: Some(rules),
        generation,
    });
    Ok(with_generation(json(&view), generation))
}

pub(super) async fn delete_namespace(input: Input) -> Answer {
    let name = input.part("namespace").to_owned();
    let request = v1::DeleteNamespaceRequest {
        request: input.key.call(""),
        name: name.clone(),
    };
    input.access().delete_namespace(request).await?;
    Ok(json(&Gone { deleted: name }))
}

pub(super) async fn secrets(input: Input) -> Answer {
    let namespace = input.values.text_or_empty("namespace");
    let reply = input
        .access()
        .list_secrets(v1::ListSecretsRequest { namespace })
        .await?;
    let secrets = reply.into_inner().secrets.into_iter();
    let secrets: Vec<_> = secrets.map(SecretView::from).collect();
    page(&input, "secrets", &secrets, "")
}

pub(super) async fn set_secret(input: Input) -> Answer {
    let value = input.values.text_or_empty("value");
    if value.is_empty() {
        return Err(Reject::invalid("value", "is empty").into());
    }
    let (name, namespace) = (input.part("secret").to_owned(), input.namespace().to_owned());
    let request = v1::SetSecretRequest {
        request: input.key.call(""),
        namespace: namespace.clone(),
        name: name.clone(),
        value: value.into(),
        hosts: allowed(&input, "hosts"),
    };
    let version = input.access().set_secret(request).await?.into_inner().version;
    Ok(json(&SecretHandle {
        name,
        namespace,
        version,
    }))
}

pub(super) async fn delete_secret(input: Input) -> Answer {
    let name = input.part("secret").to_owned();
    let request = v1::DeleteSecretRequest {
        request: input.key.call(""),
        namespace: input.namespace().to_owned(),
        name: name.clone(),
    };
    input.access().delete_secret(request).await?;
    Ok(json(&Gone { deleted: name }))
}

pub(super) async fn trust(input: Input) -> Answer {
    let reply = input.access().get_trust(v1::GetTrustRequest {}).await?.into_inner();
    Ok(json(&TrustView::from(reply)))
}

pub(super) async fn rotate_key(input: Input) -> Answer {
    let request = v1::RotateKeyRequest {
        request: input.key.call(""),
        now: input.values.has("now"),
    };
    let reply = input.access().rotate_key(request).await?.into_inner();
    Ok(json(&TrustView::from(reply)))
}

/// Reads a part of the audit log. The cursor is the number of the next line.
pub(super) async fn audit(input: Input) -> Answer {
    let values = &input.values;
    let part = match values.text("part") {
        Some("tasks") => v1::AuditPart::Tasks,
        _ => v1::AuditPart::Cluster,
    };
    let wait = values.duration("wait").unwrap_or_default();
    let from = values.number("cursor")?;
    let request = v1::AuditRequest {
        part: part.into(),
        from: from.unwrap_or(0),
        since_unix_ms: values.instant("since", input.now).filter(|_| from.is_none()),
        limit: values.number("limit")?.unwrap_or(0),
        wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
    };
    let reply = input.access().audit(request).await?.into_inner();
    let lines: Vec<_> = reply.lines.into_iter().map(AuditLineView::from).collect();
    page(&input, "lines", &lines, &reply.next.to_string())
}
