//! The address of a webhook is a secret: only callers who may change the task see it.

use anyhow::{Context, Result, ensure};
use sched_proto::v1;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_tests::{Cluster, Plan, http, scenario};
use sched_trust::Token;

use crate::{SCENARIO_TIMEOUT, token};

/// Part of all secret addresses.
const SECRET: &str = "T0-canary";

#[test]
fn viewers_do_not_learn_the_addresses_of_webhooks() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let address = format!("http://127.0.0.1:9/{SECRET}?a=b");
        let line = ["--name", "told", "--notify", &address, "--ping-url", &address];
        let action = ["--manual", "--tries", "1", "--sample", "fail"];
        cluster.enqueue(&[&line[..], &action].concat()).await?;
        cluster.cli_ok(&["channel", "set", "ops", &address]).await?;
        // The run fails. No server listens at the address.
        cluster.cli(&["run", "told", "--wait"]).await?;
        let viewer = token(cluster, "viewer", |_| {}).await?;
        let owner = token(cluster, "submitter", |_| {}).await?;
        for (token, is_owner) in [(&viewer, false), (&owner, true)] {
            let (definitions, others) = collect_api_outputs(cluster, token).await?;
            for answer in definitions {
                ensure!(answer.contains(SECRET) == is_owner, "owner: {is_owner}: {answer}");
            }
            for answer in others {
                ensure!(!answer.contains(SECRET), "{answer}");
            }
        }
        check_export_round_trip(cluster, &viewer, &owner).await
    });
}

/// Returns the answers that contain the definition of the task, and others about it.
async fn collect_api_outputs(
    cluster: &Cluster,
    token: &Token,
) -> Result<(Vec<String>, Vec<String>)> {
    let node = &cluster.nodes[0];
    let read = async |path: &str| {
        let answer =
            http::call(&node.client, Some(token), token.cluster, ("GET", path), &[], "").await?;
        ensure!(answer.status == 200, "{path}: {answer:?}");
        Ok::<_, anyhow::Error>(answer.body)
    };
    let named = v1::NamedTask { name: "told".to_owned(), ..v1::NamedTask::default() };
    let task = Some(v1::TaskRef { by: Some(v1::task_ref::By::Named(named)) });
    let mut api = SchedulerClient::new(node.dial(token)?);
    let found = api.get_task(v1::GetTaskRequest { task }).await?.into_inner();
    let listed = api.list_tasks(v1::ListTasksRequest::default()).await?.into_inner();
    let definitions = vec![
        format!("{found:?}"),
        format!("{listed:?}"),
        read("/v1/tasks/told").await?,
        read("/ui/tasks/told").await?,
    ];
    let mut others = Vec::new();
    for path in [
        "/v1/tasks/told/ledger",
        "/v1/tasks/told/explain",
        "/v1/runs",
        "/v1/check",
        "/v1/config",
        "/v1/channels",
        "/v1/status",
        "/ui/channels",
        "/ui/now",
        "/ui/cluster",
    ] {
        others.push(read(path).await?);
    }
    Ok((definitions, others))
}

/// The owner's export changes nothing. A viewer's export has no addresses, and must not replace
/// them.
async fn check_export_round_trip(cluster: &Cluster, viewer: &Token, owner: &Token) -> Result<()> {
    let file = cluster.file("told.yaml");
    let path = file.to_str().context("a path that is text")?;
    for (reader, is_accepted) in [(owner, true), (viewer, false)] {
        let document = cluster.cli_as(reader, &["export", "told"]).await?.expect_success()?;
        std::fs::write(&file, &document)?;
        let sent = cluster.cli_as(owner, &["enqueue", "-f", path]).await?;
        ensure!((sent.code == 0) == is_accepted, "{document}\n{sent}");
        ensure!(is_accepted || sent.stderr.contains("is hidden"), "{sent}");
        let task = cluster.json(&["get", "told"]).await?;
        ensure!(task["generation"] == 1, "{task}");
    }
    Ok(())
}

#[test]
fn refusal_of_a_channel_shows_no_output_to_other_namespaces() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        // Validating web frameworks repeat what they refuse.
        let receiver = sched_tests::http::Server::start(|_| {
            ("422 Unprocessable Entity", "refused: bank-output".to_owned())
        })
        .await?;
        for line in [
            &format!("channel set ops {}", receiver.url),
            "config set notify=ops",
            "enqueue -n shop --name own --manual --sample ok",
            "enqueue -n bank --sample fail",
        ] {
            cluster.cli_ok(&crate::words(line)).await?;
        }
        let is_refused = |channels: &serde_json::Value| channels.to_string().contains("422");
        cluster
            .wait_for_json("a refusal", &["channel", "list"], SCENARIO_TIMEOUT / 2, is_refused)
            .await?;
        let viewer = crate::token_in(cluster, "viewer", "shop").await?;
        for (line, has_status) in [
            ("channel list -o json", true),
            ("explain -n shop own -o json", true),
            ("status -o json", false),
        ] {
            let said = cluster.cli_as(&viewer, &crate::words(line)).await?.expect_success()?;
            ensure!(
                !said.contains("bank-output") && said.contains("answered 422") == has_status,
                "{line}: {said}"
            );
        }
        let status = cluster.json(&["status"]).await?.to_string();
        ensure!(status.contains("bank-output"), "{status}");
        Ok(())
    });
}
