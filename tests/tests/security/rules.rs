//! Tasks do only what the rules of their namespace and the owner of the worker allow.

use anyhow::{Result, ensure};
use sched_proto::v1::NamespaceRules;
use sched_tests::cli::REFUSED;
use sched_tests::{Cluster, Plan, Worker, eventually, scenario};

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, allow_list, set_rules};

/// A Job whose first container alone would be allowed.
const JOB: &str = concat!(
    r#"{"spec": {"template": {"spec": {"containers": [{"image": "ghcr.io/acme/a"}], "#,
    r#""initContainers": [{"image": "alpine"}]}}}}"#,
);

async fn expect_enqueue_refused(cluster: &Cluster, task: &[&str], reason: &str) -> Result<()> {
    let line = [&["enqueue"], task].concat();
    cluster.cli_fails(&line, REFUSED, &[reason]).await
}

#[test]
fn rules_of_a_namespace_hold_at_submit_and_at_start() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        expect_enqueue_refused(
            cluster,
            &["--user", "root", "--", "/bin/true"],
            "`schedcli namespace set default --users root`",
        )
        .await?;
        expect_enqueue_refused(cluster, &["--user", "mail", "--", "/bin/true"], "user \"mail\"")
            .await?;
        let rules = NamespaceRules {
            actions: allow_list(&["command", "mail"]),
            mail_domains: allow_list(&["example.org"]),
            ..NamespaceRules::default()
        };
        set_rules(cluster, "default", rules.clone()).await?;
        // A namespace without rules of its own follows those of `default`.
        for namespace in ["default", "shop"] {
            for (task, reason) in [
                (&["--http", "GET http://192.0.2.1/"][..], "action \"http\""),
                (&["--sample", "ok"], "action \"sample\""),
                (&["--image", "alpine"], "action \"container\""),
                (&["--kubernetes", JOB], "action \"kubernetes\""),
                (&["--mail-to", "ann@example.net", "--subject", "x"], "mails to \"example.net\""),
            ] {
                expect_enqueue_refused(
                    cluster,
                    &[&["--namespace", namespace], task].concat(),
                    reason,
                )
                .await?;
            }
        }
        let old = ["enqueue", "--manual", "--name", "old", "--", "/bin/true"];
        cluster.cli_ok(&old).await?;
        cluster.cli_ok(&["run", "old", "--wait"]).await?;
        let images =
            NamespaceRules { images: allow_list(&["ghcr.io/acme/"]), ..NamespaceRules::default() };
        set_rules(cluster, "images", images).await?;
        for task in [&["--image", "evil.example/acme/backup"][..], &["--kubernetes", JOB]] {
            expect_enqueue_refused(
                cluster,
                &[&["--namespace", "images"], task].concat(),
                "image \"",
            )
            .await?;
        }
        // A newer rule also holds for tasks that were accepted before it.
        let rules = NamespaceRules { actions: allow_list(&["sample"]), ..rules };
        set_rules(cluster, "default", rules).await?;
        let ran = cluster.cli(&["run", "old", "--wait"]).await?;
        ensure!(ran.code == REFUSED && ran.stderr.contains("action \"command\""), "{ran}");
        Ok(())
    });
}

#[test]
fn root_is_accepted_only_in_a_namespace_whose_own_rules_name_it() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let task = |namespace: &'static str, user: &'static str| {
            ["--manual", "--namespace", namespace, "--user", user, "--", "/bin/true"]
        };
        let allow = |namespace: &'static str, users: &'static str| {
            ["namespace", "set", namespace, "--users", users]
        };
        cluster.cli_ok(&allow("default", "root,mail")).await?;
        cluster.cli_ok(&allow("open", "any")).await?;
        cluster.cli_ok(&["namespace", "set", "copy", "--tasks-max", "9"]).await?;
        cluster.cli_ok(&[&["enqueue"][..], &task("default", "root")].concat()).await?;
        cluster.enqueue(&task("open", "mail")).await?;
        for namespace in ["shop", "open", "copy"] {
            for root in ["root", "00"] {
                expect_enqueue_refused(cluster, &task(namespace, root), "user \"root\"").await?;
            }
        }
        cluster.cli_ok(&allow("shop", "mail,root")).await?;
        cluster.cli_ok(&[&["enqueue"][..], &task("shop", "root")].concat()).await?;
        Ok(())
    });
}

#[test]
fn worker_refuses_actions_outside_its_allow_list() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let limits = ["--labels", "owner=careful", "--allow-actions", "sample"];
        let mut worker = Worker::new(cluster, "careful", &limits);
        worker.start(cluster)?;
        let there = ["enqueue", "--require", "owner=careful", "--wait"];
        eventually("the worker is connected", EVENT_TIMEOUT, async || {
            cluster.cli_ok(&[&there[..], &["--sample", "ok"]].concat()).await.map(drop)
        })
        .await?;
        let made = cluster.file("made");
        let path = made.display().to_string();
        let ran = cluster.cli(&[&there[..], &["--", "/bin/touch", &path]].concat()).await?;
        ensure!(ran.code == REFUSED && ran.stderr.contains("command"), "{ran}");
        ensure!(!made.exists(), "the command ran");
        Ok(())
    });
}
