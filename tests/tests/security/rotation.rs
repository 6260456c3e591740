//! The cluster gets a new key while it works, and continues after all copies of the key were lost.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_client::ClientError;
use sched_proto::v1;
use sched_tests::load::{Arrival, Enqueue, Lateness, SubmitMode};
use sched_tests::{Cluster, Plan, binaries, cli, eventually, is_prove_run, scenario, tasks};
use sched_trust::{ClusterKey, Token, paths};
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use crate::{SCENARIO_TIMEOUT, token};

/// Calls and runs per second during a rotation.
fn rate() -> f64 {
    if is_prove_run() { 200.0 } else { 20.0 }
}

/// Length of the load.
const LOAD_DURATION: Duration = Duration::from_secs(10);
/// Longest time for all members to have the new key.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn key_rotation_under_load_fails_no_calls_or_runs() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let user = token(cluster, "submitter", |_| {}).await?;
        set_secret(cluster).await?;
        eventually("all members have the first key", ROTATION_TIMEOUT, async || {
            let before = trust(cluster).await?;
            ensure!(before.keys.len() == 1 && before.waiting_for.is_empty(), "{before:?}");
            Ok(())
        })
        .await?;
        let calls = Enqueue {
            endpoints: cluster.endpoints(),
            token: user.clone(),
            callers: 32,
            connections: 6,
            payload: 64,
            way: SubmitMode::Unary,
            arrival: Arrival::Open(rate()),
            warm_up: Duration::ZERO,
            duration: LOAD_DURATION,
            stop: CancellationToken::new(),
            pids: Vec::new(),
        };
        let runs = Lateness {
            rate: rate(),
            duration: LOAD_DURATION,
            lead: Duration::from_secs(2),
            pids: Vec::new(),
        };
        let term = cluster.nodes[0].status().await?.term;
        let mut api = cluster.nodes[cluster.leader().await?].api();
        let (calls, runs, rotated) =
            tokio::join!(calls.run("calls"), runs.run(&mut api, "runs"), rotate(cluster));
        rotated?;
        // Each run has ended, or `Lateness` fails.
        let calls = calls?;
        let runs = runs?;
        println!("during a key rotation: {calls}\n{runs}");
        // The generator repeats nothing. On a machine that is too busy, the leader may lose contact
        // with a quorum for a moment, or for good. Meanwhile, calls are refused.
        let is_same_term = cluster.nodes[0].status().await?.term == term;
        let had_leader =
            !calls.last_error.as_deref().unwrap_or_default().contains("knows no leader");
        ensure!(
            calls.ops > 0 && (calls.errors == 0 || !is_same_term || !is_prove_run() && !had_leader),
            "{calls}"
        );

        // The old fingerprint still works, also for new connections.
        let after = trust(cluster).await?;
        ensure!(after.keys.len() == 2, "{after:?}");
        check_submit_accepted(cluster, &user).await?;
        check_submit_accepted(cluster, &with_newest_fingerprint(&user, &after)?).await?;

        // In an emergency, only the new one does.
        let now = request_rotation(cluster, true).await?;
        ensure!(now.keys.len() == 1, "{now:?}");
        let newest = with_newest_fingerprint(&user, &now)?;
        let file = paths::cluster_key_path(&cluster.nodes[0].data);
        let key = eventually("the node has stored the new key", ROTATION_TIMEOUT, async || {
            let key = ClusterKey::read(&file)?.context("there is no key")?;
            ensure!(key.fingerprint() == newest.cluster, "{key:?}");
            Ok(key)
        })
        .await?;
        cluster.use_key(&key)?;
        // The rotation waits only for a majority. A node that lags presents its old certificate
        // until it has the new key.
        for node in &cluster.nodes {
            eventually("the node presents the new key", ROTATION_TIMEOUT, async || {
                node.status().await
            })
            .await?;
        }
        let refusal = check_submit_accepted(cluster, &user)
            .await
            .err()
            .context("the old fingerprint still works")?;
        ensure!(
            matches!(refusal.downcast_ref(), Some(ClientError::Untrusted { .. })),
            "{refusal:#}"
        );
        check_submit_accepted(cluster, &newest).await
    });
}

/// A client does not retry after an untrusted certificate, so the caller's next command would fail.
#[test]
fn leader_drops_the_old_key_before_it_confirms_a_rotation_at_once() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let file = paths::cluster_key_path(&cluster.nodes[0].data);
        // The node's periodic upkeep also drops the key, and is often fast enough to hide the
        // fault.
        for _ in 0..20 {
            let old = file.with_file_name(format!("cluster-{}.key", cluster.keys.admin().cluster));
            request_rotation(cluster, true).await?;
            ensure!(!old.exists(), "the node still has the old key");
            cluster.use_key(&ClusterKey::read(&file)?.context("there is no key")?)?;
            cluster.nodes[0].status().await?;
        }
        Ok(())
    });
}

#[test]
fn a_cluster_continues_after_all_copies_of_its_key_were_lost() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let mut user = token(cluster, "submitter", |_| {}).await?;
        set_secret(cluster).await?;
        for node in 0..3 {
            cluster.sigterm(node).await?;
            std::fs::remove_file(paths::cluster_key_path(&cluster.nodes[node].data))?;
        }
        let printed = Command::new(binaries::path("schednode")?).arg("key").output().await?;
        let key =
            ClusterKey::from_pem(&String::from_utf8(printed.stdout)?).context("`schednode key`")?;
        cluster.use_key(&key)?;
        cluster.start_all().await?;
        // Tokens need only the new fingerprint. Secrets must be set again.
        user.cluster = key.fingerprint();
        check_submit_accepted(cluster, &user).await?;
        ensure!(is_secret_locked(cluster).await?, "the secret opens with another key");
        set_secret(cluster).await?;
        ensure!(!is_secret_locked(cluster).await?, "a new value is locked");
        Ok(())
    });
}

#[test]
fn rotation_at_once_lists_or_revokes_tokens() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let mut thief =
            token(cluster, "admin", |request| request.name = "thief".to_owned()).await?;
        let mut admin = token(cluster, "admin", |request| request.name = "ann".to_owned()).await?;
        for (flags, stays) in [(&[][..], true), (&["--revoke-tokens"][..], false)] {
            let line = [&["cluster", "rotate-key", "--now", "--yes"][..], flags].concat();
            // In the home folder of this cluster, because the command writes the file of contexts.
            let mut command = cluster.command_at(0, &line)?;
            command.env("SCHED_TOKEN", admin.to_text().as_str());
            let said = cli::run(command, None).await?;
            ensure!(said.code == cli::SUCCESS, "{said}");
            ensure!(said.stderr.contains("\"ann\" (admin)"), "{said}");
            ensure!(said.stderr.contains("\"thief\" (admin)") == stays, "{said}");
            let key = ClusterKey::read(&paths::cluster_key_path(&cluster.nodes[0].data))?
                .context("there is no key")?;
            cluster.use_key(&key)?;
            thief.cluster = key.fingerprint();
            admin.cluster = key.fingerprint();
            check_submit_accepted(cluster, &admin).await?;
            ensure!(check_submit_accepted(cluster, &thief).await.is_ok() == stays);
        }
        Ok(())
    });
}

/// Asks for a new key.
async fn request_rotation(cluster: &Cluster, now: bool) -> Result<v1::TrustReply> {
    let request = v1::RotateKeyRequest {
        request: Some(tasks::request_key()),
        now,
        ..v1::RotateKeyRequest::default()
    };
    let mut access = cluster.nodes[cluster.leader().await?].access_api();
    Ok(access.rotate_key(request).await.context("rotating the key")?.into_inner())
}

/// Changes the key, and waits until all members have it and all secrets are encrypted with it.
async fn rotate(cluster: &Cluster) -> Result<()> {
    request_rotation(cluster, false).await?;
    eventually("the rotation is complete", ROTATION_TIMEOUT, async || {
        let trust = trust(cluster).await?;
        ensure!(trust.waiting_for.is_empty() && trust.secrets_left == 0, "{trust:?}");
        Ok(())
    })
    .await
}

/// Returns the token with the fingerprint of the newest key, as `SCHED_TRUST` does.
fn with_newest_fingerprint(token: &Token, trust: &v1::TrustReply) -> Result<Token> {
    let mut token = token.clone();
    token.cluster = trust.keys.last().context("there is no key")?.fingerprint.parse()?;
    Ok(token)
}

async fn set_secret(cluster: &Cluster) -> Result<()> {
    let request = v1::SetSecretRequest {
        request: Some(tasks::request_key()),
        name: "word".to_owned(),
        value: b"open sesame".to_vec().into(),
        ..v1::SetSecretRequest::default()
    };
    let mut access = cluster.nodes[cluster.leader().await?].access_api();
    access.set_secret(request).await.context("setting a secret").map(drop)
}

async fn is_secret_locked(cluster: &Cluster) -> Result<bool> {
    let mut access = cluster.nodes[cluster.leader().await?].access_api();
    let secrets =
        access.list_secrets(v1::ListSecretsRequest::default()).await?.into_inner().secrets;
    Ok(secrets.first().context("the secret is gone")?.locked)
}

async fn check_submit_accepted(cluster: &Cluster, token: &Token) -> Result<()> {
    let task = tasks::task(tasks::schedule_at(tasks::now_ms()), tasks::sample(0, 0));
    cluster.client_as(token)?.submit(tasks::submission(task)?).await?;
    Ok(())
}

async fn trust(cluster: &Cluster) -> Result<v1::TrustReply> {
    let mut access = cluster.nodes[cluster.leader().await?].access_api();
    Ok(access.get_trust(v1::GetTrustRequest {}).await?.into_inner())
}
