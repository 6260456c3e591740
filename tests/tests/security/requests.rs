//! Request keys belong to the caller who chose them, and to one content.

use anyhow::{Context, Result, ensure};
use sched_proto::v1;
use sched_proto::v1::request_key::Key;
use sched_proto::v1::schedule::Form;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_tests::{Node, Plan, scenario, tasks};
use sched_trust::Token;

use crate::{SCENARIO_TIMEOUT, token};

/// A key that others can guess.
const KEY: &str = "order-1";

#[test]
fn request_key_is_bound_to_its_caller_and_content() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let ann = token(cluster, "submitter", |_| {}).await?;
        let bob = token(cluster, "submitter", |_| {}).await?;
        let nodes = &cluster.nodes;
        let first = submit(&nodes[0], &ann, "books").await?;
        ensure!(
            submit(&nodes[1], &ann, "books").await? == first,
            "a repeated request made a second task"
        );
        let other = submit(&nodes[2], &bob, "books").await?;
        ensure!(other != first, "the answer to another caller's request was given away");
        let refused =
            submit(&nodes[0], &ann, "pens").await.err().context("other content was accepted")?;
        ensure!(format!("{refused:#}").contains("other content"), "{refused:#}");
        let listed = cluster.json(&["list"]).await?;
        ensure!(listed.as_array().is_some_and(|tasks| tasks.len() == 2), "{listed}");
        Ok(())
    });
}

async fn submit(node: &Node, token: &Token, description: &str) -> Result<u64> {
    let mut task = tasks::task(Form::Manual(v1::ManualSchedule {}), tasks::sample(0, 0));
    task.description = description.to_owned();
    let key = Key::Caller(v1::CallerKey { namespace: String::new(), key: KEY.to_owned() });
    let mut request = tasks::submit_request(task);
    request.request = Some(v1::RequestKey { key: Some(key) });
    let reply = SchedulerClient::new(node.dial(token)?).submit(request).await;
    Ok(reply?.into_inner().id)
}
