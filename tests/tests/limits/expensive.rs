//! Requests that are expensive to read or to check.

use anyhow::{Result, ensure};
use sched_tests::load::hostile;
use sched_tests::{Cluster, Plan, http, scenario};
use sched_trust::Token;

use crate::SCENARIO_TIMEOUT;

#[test]
fn expensive_requests_cause_no_election() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let leader = cluster.leader().await?;
        let term = cluster.nodes[leader].status().await?.term;
        hostile::send_all(cluster, leader).await?;
        let after = cluster.nodes[leader].status().await?.term;
        ensure!(after == term, "term {term} became {after}");
        Ok(())
    });
}

/// Announces a body that is too large, and sends none. Returns the status of the answer.
async fn send_oversized_content_length(
    cluster: &Cluster,
    token: &Token,
    (method, path): (&str, &str),
) -> Result<u16> {
    let request = format!(
        "{method} {path} HTTP/1.1\r\n\
         Host: localhost\r\n\
         Authorization: Bearer {}\r\n\
         Content-Length: 9000000\r\n\
         \r\n",
        *token.to_text()
    );
    let stream = http::connect(&cluster.nodes[0].client, token.cluster).await?;
    Ok(http::parse(&http::send(stream, &request).await?)?.0)
}

#[test]
fn role_and_rate_are_checked_before_a_body_is_read() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let submit = ("POST", "/v1/tasks");
        for (role, target, expected) in [
            ("viewer", submit, 403),
            ("viewer", ("PATCH", "/v1/config"), 403),
            ("viewer", ("POST", "/v1/runs/cancel"), 403),
            ("submitter", ("PATCH", "/v1/config"), 403),
            ("worker", ("PATCH", "/v1/tasks/x"), 403),
            ("submitter", submit, 413),
        ] {
            let token = hostile::token(cluster, role, |_| {}).await?;
            let status = send_oversized_content_length(cluster, &token, target).await?;
            ensure!(status == expected, "{role} gets {status} for {target:?}");
        }
        // Requests that never become a call count, too. Sooner or later, two fall into the same
        // second.
        let limited = hostile::token(cluster, "submitter", |request| {
            request.requests_per_second_max = Some(1)
        })
        .await?;
        while send_oversized_content_length(cluster, &limited, submit).await? != 429 {}
        Ok(())
    });
}
