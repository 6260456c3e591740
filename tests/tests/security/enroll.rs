//! Join tokens admit one node each, and only for their hour.

use crate::{LIMIT, SOON, token};
use anyhow::{Context, Result, ensure};
use sched_tests::{Cluster, Plan, eventually, scenario};
use sched_trust::{ClusterKey, Token, paths};

#[test]
fn a_join_token_admits_one_node() {
    scenario(Plan::nodes(3), LIMIT, async |cluster| {
        let token = token(cluster, "node", |request| request.uses = Some(1)).await?;
        let two = [newcomer(cluster, &token)?, newcomer(cluster, &token)?];
        for index in two {
            cluster.start(index)?;
        }
        let refused = eventually("one of the two is refused", SOON, async || {
            let refused = two.into_iter().find(|index| says(cluster, *index, "already used"));
            refused.context("neither says that the token was used")
        })
        .await?;
        let joined = two[usize::from(refused == two[0])];
        eventually("the other one joins", SOON, async || {
            ensure!(members(cluster).await? == 4, "not yet");
            Ok(())
        })
        .await?;
        let key = ClusterKey::read(&paths::cluster_key(&cluster.nodes[joined].data))?.context("its cluster key")?;
        ensure!(key.fingerprint() == cluster.keys.admin().cluster, "it has another key");
        let none = ClusterKey::read(&paths::cluster_key(&cluster.nodes[refused].data))?;
        ensure!(none.is_none(), "the refused node got the cluster key");
        ensure!(members(cluster).await? == 4, "both joined");
        cluster
            .cli(&["enqueue", "--sample", "ok", "--wait"])
            .await?
            .done()
            .map(drop)
    });
}

#[test]
fn expired_join_tokens_and_other_tokens_admit_nobody() {
    scenario(Plan::nodes(1), LIMIT, async |cluster| {
        let expired = token(cluster, "node", |request| {
            (request.uses, request.lifetime_ms) = (Some(1), Some(1));
        })
        .await?;
        // The next change moves the time of the state.
        let operator = token(cluster, "operator", |_| {}).await?;
        for (token, reason) in [(&expired, "expired"), (&operator, "--role node")] {
            let index = newcomer(cluster, token)?;
            cluster.start(index)?;
            eventually("the node is refused", SOON, async || {
                let log = cluster.nodes[index].log()?;
                ensure!(says(cluster, index, reason), "expected {reason:?}: {log}");
                Ok(())
            })
            .await?;
            let key = ClusterKey::read(&paths::cluster_key(&cluster.nodes[index].data))?;
            ensure!(key.is_none(), "it got the cluster key");
        }
        ensure!(members(cluster).await? == 1, "a node has joined");
        Ok(())
    });
}

/// Describes a node on another machine, which has only the token.
fn newcomer(cluster: &mut Cluster, token: &Token) -> Result<usize> {
    let index = cluster.add(&["--token", token.to_text().as_str()])?;
    cluster.nodes[index].without_key();
    Ok(index)
}

fn says(cluster: &Cluster, index: usize, words: &str) -> bool {
    cluster.nodes[index].log().is_ok_and(|log| log.contains(words))
}

async fn members(cluster: &Cluster) -> Result<usize> {
    Ok(cluster.nodes[cluster.leader().await?].status().await?.nodes.len())
}
