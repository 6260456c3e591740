//! A worker gets only the runs that its token is for.

use std::time::Duration;

use anyhow::{Result, ensure};
use sched_proto::{v1, worker as pb};
use sched_tests::impostor::{FakeWorker, hello};
use sched_tests::{Cluster, Node, Plan, eventually, scenario};
use sched_trust::Token;

use crate::{EVENT_TIMEOUT, allow_list, revoke, token};

/// Interval between reports of refused calls, and some time for the next one.
const AUDIT_REPORT_TIMEOUT: Duration = Duration::from_secs(75);

/// Changes the first message of a worker that its token allows.
type Claim = fn(&mut pb::Hello);

/// What a worker claims beyond its token, and words of the refusal.
const CLAIMS: [(Claim, &str); 5] = [
    (|hello| hello.worker = "mail-1".to_owned(), "\"mail-1\""),
    (|hello| hello.queues = vec!["images".to_owned(), "mails".to_owned()], "\"mails\""),
    (|hello| hello.queues = Vec::new(), "serves none"),
    (|hello| drop(hello.labels.insert("zone".to_owned(), "eu".to_owned())), "zone=eu"),
    (|hello| drop(hello.labels.insert("gpu".to_owned(), "b".to_owned())), "gpu=b"),
];

fn allowed_hello() -> pb::Hello {
    pb::Hello {
        queues: vec!["images".to_owned()],
        labels: [("gpu".to_owned(), "a".to_owned())].into(),
        ..hello("img-1", 1, 1, &[1])
    }
}

#[test]
fn workers_cannot_claim_more_than_their_token_allows() {
    scenario(Plan::nodes(1), Duration::from_secs(180), async |cluster| {
        let token = token(cluster, "worker", |request| {
            request.workers = allow_list(&["img-"]);
            request.queues = allow_list(&["images"]);
            request.labels = allow_list(&["gpu=a"]);
            request.namespaces = allow_list(&["shop"]);
        })
        .await?;
        let node = &cluster.nodes[0];
        for (claim, words) in CLAIMS {
            let mut hello = allowed_hello();
            claim(&mut hello);
            let reason = refusal(node, &token, hello).await;
            ensure!(reason.contains(words), "expected {words:?}: {reason}");
        }
        let mut worker = FakeWorker::open_session(node, &token, allowed_hello()).await?;
        // Of two runs of its queue, it gets that of its namespace.
        let line = ["--queue", "images", "--payload", "1"];
        let other = cluster.enqueue(&line).await?;
        let own = cluster.enqueue(&[&["--namespace", "shop"], &line[..]].concat()).await?;
        let message = worker.wait_for_message("a run", |message| !message.runs.is_empty()).await?;
        let got: Vec<u64> =
            message.runs.iter().filter_map(|run| Some(run.attempt?.run?.task)).collect();
        ensure!(got == [own], "runs of {got:?}, {other} is not its own");
        let waits = cluster.json(&["get", &format!("{other}:1")]).await?;
        ensure!(waits["state"] == "PENDING", "{waits}");

        revoke(cluster, &token).await?;
        let reason = refusal(node, &token, allowed_hello()).await;
        ensure!(reason.contains("revoked"), "{reason}");
        wait_for_audited_refusals(cluster, &token).await
    });
}

/// Returns the reason for which a worker is not accepted.
async fn refusal(node: &Node, token: &Token, hello: pb::Hello) -> String {
    let refused = async {
        let mut worker = FakeWorker::connect(node, token, hello).await?;
        Ok::<_, anyhow::Error>(worker.wait_for_refusal().await?.0)
    };
    refused.await.unwrap_or_else(|error| format!("{error:#}"))
}

/// Waits until the audit log counts the refused connections.
async fn wait_for_audited_refusals(cluster: &Cluster, token: &Token) -> Result<()> {
    let principal = format!("token {}", token.id);
    eventually(
        "the refusals are in the audit log",
        AUDIT_REPORT_TIMEOUT + EVENT_TIMEOUT,
        async || {
            let lines = crate::audit::lines(cluster, v1::AuditPart::Tasks).await?;
            let refused =
                lines.iter().filter(|line| line.method == "Connect" && line.principal == principal);
            let count: u64 = refused.map(|line| line.refused).sum();
            ensure!(count >= CLAIMS.len() as u64, "{count} of {}", CLAIMS.len());
            Ok(())
        },
    )
    .await
}
