//! Attacks on real clusters. docs/reference/security.md says what each must achieve: nothing.
//!
//! Attackers here have what the threat model gives them: the network, a browser, a token without
//! rights, a worker or a task. The tests give them an admin's rights wherever something else must
//! stop them.
//!
//! Tier: ci, with commands.

mod audit;
mod browsers;
mod calls;
mod clocks;
mod commands;
mod crontabs;
mod enroll;
mod keys;
mod listeners;
mod names;
mod namespaces;
mod peers;
mod reach;
mod requests;
mod revocation;
mod rotation;
mod rules;
mod runners;
mod secrets;
mod shares;
mod sign_on;
mod users;
mod webhooks;
mod workers;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_proto::v1;
use sched_tests::load::hostile::token;
use sched_tests::{Cluster, tasks};
use sched_trust::Token;

/// Default timeout of a scenario.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for something that happens at once.
const EVENT_TIMEOUT: Duration = Duration::from_secs(20);

async fn revoke(cluster: &Cluster, token: &Token) -> Result<()> {
    let leader = &cluster.nodes[cluster.leader().await?];
    let request =
        v1::RevokeTokenRequest { request: Some(tasks::caller_request_key()), id: token.id };
    let revoked = leader.access_api().revoke_token(request).await;
    revoked.context("revoking a token").map(drop)
}

/// Sets the rules of a namespace.
async fn set_rules(cluster: &Cluster, namespace: &str, rules: v1::NamespaceRules) -> Result<()> {
    let leader = &cluster.nodes[cluster.leader().await?];
    let request = v1::SetNamespaceRequest {
        request: Some(tasks::caller_request_key()),
        name: namespace.to_owned(),
        rules: Some(rules),
        generation: None,
    };
    let set = leader.access_api().set_namespace(request).await;
    set.context("setting rules").map(drop)
}

/// Returns a list that allows only these names.
fn allow_list(names: &[&str]) -> Option<v1::AllowList> {
    let names = names.iter().map(|name| (*name).to_owned()).collect();
    Some(v1::AllowList { names })
}

/// Splits a command line at its blanks.
fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Creates a token that has a role in one namespace.
async fn token_in(cluster: &Cluster, role: &str, namespace: &str) -> Result<Token> {
    token(cluster, role, |request| request.namespaces = allow_list(&[namespace])).await
}

/// Whether this process can give commands other users. Otherwise it reports that the test has not
/// run.
fn is_root() -> bool {
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        eprintln!("NOT RUN: only root can give commands and files to other users");
    }
    is_root
}

/// Checks that the cluster has no tasks.
async fn check_no_tasks(cluster: &Cluster) -> Result<()> {
    let listed = cluster.json(&["list", "--limit", "0"]).await?;
    ensure!(listed.as_array().is_some_and(Vec::is_empty), "{listed:.2000}");
    Ok(())
}
