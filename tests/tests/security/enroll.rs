//! Join tokens admit one node each, and only for their hour.

use anyhow::{Context, Result, ensure};
use sched_tests::{Cluster, Plan, eventually, scenario};
use sched_trust::{ClusterKey, Token, paths};

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, token};

#[test]
fn a_join_token_admits_one_node() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let token = token(cluster, "node", |request| request.uses = Some(1)).await?;
        let two = [add_node_with_token(cluster, &token)?, add_node_with_token(cluster, &token)?];
        for index in two {
            cluster.start(index)?;
        }
        let refused = eventually("one of the two is refused", EVENT_TIMEOUT, async || {
            let refused =
                two.into_iter().find(|index| log_contains(cluster, *index, "already used"));
            refused.context("neither says that the token was used")
        })
        .await?;
        let joined = two[usize::from(refused == two[0])];
        eventually("the other one joins", EVENT_TIMEOUT, async || {
            ensure!(member_count(cluster).await? == 4, "not yet");
            Ok(())
        })
        .await?;
        let key = ClusterKey::read(&paths::cluster_key_path(&cluster.nodes[joined].data))?
            .context("its cluster key")?;
        ensure!(key.fingerprint() == cluster.keys.admin().cluster, "it has another key");
        let none = ClusterKey::read(&paths::cluster_key_path(&cluster.nodes[refused].data))?;
        ensure!(none.is_none(), "the refused node got the cluster key");
        ensure!(member_count(cluster).await? == 4, "both joined");
        cluster.run_sample_task().await
    });
}

#[test]
fn join_with_expired_or_wrong_role_token_is_refused() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let expired = token(cluster, "node", |request| {
            request.uses = Some(1);
            request.lifetime_ms = Some(1);
        })
        .await?;
        // The next change moves the time of the state.
        let operator = token(cluster, "operator", |_| {}).await?;
        for (token, reason) in [(&expired, "expired"), (&operator, "--role node")] {
            let index = add_node_with_token(cluster, token)?;
            cluster.start(index)?;
            cluster.nodes[index].wait_for_log(reason, EVENT_TIMEOUT).await?;
            let key = ClusterKey::read(&paths::cluster_key_path(&cluster.nodes[index].data))?;
            ensure!(key.is_none(), "it got the cluster key");
        }
        ensure!(member_count(cluster).await? == 1, "a node has joined");
        Ok(())
    });
}

/// Describes a node on another machine, which has only the token.
fn add_node_with_token(cluster: &mut Cluster, token: &Token) -> Result<usize> {
    let index = cluster.add(&["--token", token.to_text().as_str()])?;
    cluster.nodes[index].without_key();
    Ok(index)
}

fn log_contains(cluster: &Cluster, index: usize, words: &str) -> bool {
    cluster.nodes[index].log().is_ok_and(|log| log.contains(words))
}

async fn member_count(cluster: &Cluster) -> Result<usize> {
    Ok(cluster.nodes[cluster.leader().await?].status().await?.nodes.len())
}
