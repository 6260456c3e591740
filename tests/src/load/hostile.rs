//! Requests that cost a node as much work as their size allows.

use anyhow::{Context, Result, ensure};
use sched_proto::v1;
use sched_trust::{Secret, Token};

use crate::Cluster;
use crate::http;

const JSON: &str = "Content-Type: application/json";
const YAML: &str = "Content-Type: application/yaml";

/// Creates a token. `limit` changes the request, which has no limits otherwise.
///
/// # Errors
/// The cluster refuses it.
pub async fn token(
    cluster: &Cluster,
    role: &str,
    limit: impl FnOnce(&mut v1::CreateTokenRequest),
) -> Result<Token> {
    let secret = Secret::generate()?;
    let mut request = v1::CreateTokenRequest {
        request: Some(crate::tasks::caller_request_key()),
        name: format!("{role} token"),
        secret_sha256: secret.hash().0.to_vec().into(),
        role: role.to_owned(),
        ..v1::CreateTokenRequest::default()
    };
    limit(&mut request);
    let leader = &cluster.nodes[cluster.leader().await?];
    let created = leader.access_api().create_token(request).await;
    let id = created.context("creating a token")?.into_inner().id;
    Ok(Token::new(cluster.keys.admin().cluster, id, secret))
}

fn repeated_json_list(item: &str, count: usize) -> String {
    format!("[{}]", vec![item; count].join(","))
}

/// Sends expensive requests of all roles to a node, and checks their answers.
///
/// # Errors
/// A request gets another answer than it should.
pub async fn send_all(cluster: &Cluster, node: usize) -> Result<()> {
    let submitter = token(cluster, "submitter", |_| {}).await?;
    let operator = token(cluster, "operator", |_| {}).await?;
    let task = |action: &str| format!(r#"{{"schedule": {{"in": "300d"}}, "action": {action}}}"#);
    let expressions =
        repeated_json_list(&task(r#"{"http": "http://127.0.0.1:1/", "expect": "id=\\w{16}"}"#), 20);
    let many = repeated_json_list(&task(r#"{"sample": "ok"}"#), 1000);
    let large = repeated_json_list(
        &task(&format!(r#"{{"queue": "q", "payload": "{}"}}"#, "x".repeat(30_000))),
        120,
    );
    let values = |count| format!(r#"{{"a": {}}}"#, repeated_json_list(r#"{"a": 1}"#, count));
    let submit = ("POST", "/v1/batch");
    let configure = ("PATCH", "/v1/config");
    for (token, target, kind, body, expected) in [
        (&submitter, submit, JSON, expressions, 200),
        (&submitter, submit, JSON, many, 200),
        (&submitter, submit, JSON, large, 200),
        (&submitter, submit, YAML, "- {action: {sample: ok}}\n".repeat(10_000), 422),
        (&submitter, submit, YAML, "- action:\n    sample: ok\n".repeat(10_000), 422),
        (&operator, configure, JSON, values(90_000), 422),
        (&operator, configure, JSON, values(450_000), 413),
        (&submitter, ("GET", "/v1/tasks?limit=1000"), JSON, String::new(), 200),
    ] {
        let stream = http::connect(&cluster.nodes[node].client, token.cluster).await?;
        let answer =
            http::send(stream, &http::request(Some(token), target, &[kind], &body)).await?;
        let (status, text) = http::parse(&answer)?;
        let is_whole = status != 200 || target != submit || !text.contains("\"detail\"");
        ensure!(status == expected && is_whole, "{target:?} with {body:.80}: {status} {text:.400}");
    }
    Ok(())
}
