//! The value of a secret reaches the process that needs it, and nothing else: no file, log, answer,
//! metric or notification.

use std::fmt::Write;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use sched_proto::v1;
use sched_tests::http::Server;
use sched_tests::{Cluster, Plan, eventually, scenario, tasks};
use sha2::{Digest, Sha256};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, audit, token};

/// Shows that the process has the secret, prints it in several ways, and fails so that a
/// notification is sent.
const SCRIPT: &str = "printf %s \"$WORD\" | sha256sum; echo \"$WORD\"; printf %s \"$WORD\" | \
                      base64 -w0; echo; echo \"$WORD\" >&2; exit 3";

#[test]
fn a_secret_appears_nowhere_but_in_its_task() {
    let plan = Plan::nodes(3).with_option("--snapshot-entries", "50");
    scenario(plan, SCENARIO_TIMEOUT, async |cluster| {
        let mut canary = String::from("canary-");
        for byte in Sha256::digest(std::process::id().to_le_bytes()) {
            write!(canary, "{byte:02x}")?;
        }
        let forms = [canary.clone(), base64(&canary).await?];
        set_secret(cluster, &canary).await?;
        // It repeats each request in its answer, as badly written programs do.
        let server = Server::start(|request| ("200 OK", request.to_owned())).await?;

        let hook = format!("{}/hook", server.url);
        let line = [
            "--name",
            "prints",
            "--secret-env",
            "WORD=canary",
            "--notify",
            &hook,
            "--",
            "/bin/sh",
            "-c",
            SCRIPT,
        ];
        cluster.enqueue(&line).await?;
        cluster.cli(&["wait", "prints"]).await?;
        let output = cluster.cli_ok(&["logs", "prints"]).await?;
        let sum: String =
            Sha256::digest(&canary).iter().map(|byte| format!("{byte:02x}")).collect();
        ensure!(output.contains(&sum), "the task did not get the secret: {output}");

        let url = format!("POST {}/task", server.url);
        let line = ["enqueue", "--http", &url, "--secret-header", "Authorization=canary", "--wait"];
        cluster.cli_ok(&line).await?;
        let line = [
            "--name",
            "lasts",
            "--secret-env",
            "WORD=canary",
            "--",
            "/bin/sh",
            "-c",
            "echo begun; exec sleep 100",
        ];
        cluster.enqueue(&line).await?;
        eventually(
            "the notification has arrived, and a process has the secret",
            EVENT_TIMEOUT,
            async || {
                ensure!(server.requests().iter().any(|request| request.contains("/hook")));
                ensure!(cluster.cli_ok(&["logs", "lasts"]).await? == "begun\n");
                Ok(())
            },
        )
        .await?;
        for request in server.requests() {
            let is_task = request.starts_with("POST /task ");
            ensure!(request.contains(&canary) == is_task, "{request}");
        }
        // Enough entries for a snapshot.
        for _ in 0..60 {
            cluster.enqueue(&["--manual", "--sample", "ok"]).await?;
        }

        check_absent_from_command_lines(&forms)?;
        for answer in collect_api_outputs(cluster).await? {
            ensure!(forms.iter().all(|form| !answer.contains(form)), "{answer}");
        }
        check_absent_from_files(cluster, &forms).await
    });
}

#[test]
fn a_secret_is_masked_in_its_usual_encodings() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        set_secret(cluster, &format!("p@ss/\"word\"{}", "k".repeat(64))).await?;
        for print in
            ["base64", "sed 's/@/%40/; s/\"/%22/g'", r#"sed 's/"/\\"/g'"#, "od -An -v -tx1"]
        {
            let script = format!("printf %s \"$WORD\" | {print}");
            let line = ["--secret-env", "WORD=canary", "--", "/bin/sh", "-c", &script];
            let task = cluster.enqueue(&line).await?.to_string();
            cluster.cli_ok(&["wait", &task]).await?;
            let output = cluster.cli_ok(&["logs", &task]).await?;
            ensure!(output.trim() == "***", "{print}: {output}");
        }
        Ok(())
    });
}

#[test]
fn a_viewer_sees_neither_query_nor_login_of_an_address() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let viewer = token(cluster, "viewer", |_| {}).await?;
        for url in ["https://example.org/sync?token=canary", "https://canary@example.org/sync"] {
            let task = cluster.enqueue(&["--manual", "--http", url]).await?.to_string();
            for line in [&["-o", "json", "get", &task][..], &["-o", "json", "list"][..]] {
                let shown = cluster.cli_as(&viewer, line).await?.expect_success()?;
                ensure!(shown.contains("example.org/sync") && !shown.contains("canary"), "{shown}");
            }
        }
        Ok(())
    });
}

/// Sets the secret `canary`.
async fn set_secret(cluster: &Cluster, value: &str) -> Result<()> {
    let request = v1::SetSecretRequest {
        request: Some(tasks::request_key()),
        name: "canary".to_owned(),
        value: value.as_bytes().to_vec().into(),
        ..v1::SetSecretRequest::default()
    };
    let leader = &cluster.nodes[cluster.leader().await?];
    leader.access_api().set_secret(request).await.context("setting the secret").map(drop)
}

/// Returns what the cluster says about tasks, secrets and itself.
async fn collect_api_outputs(cluster: &Cluster) -> Result<Vec<String>> {
    let mut answers = Vec::new();
    for verb in [
        &["list"][..],
        &["get", "prints"],
        &["get", "prints:1"],
        &["explain", "prints"],
        &["explain", "prints:1"],
        &["runs"],
        &["ledger", "prints"],
        &["logs", "prints"],
        &["status"],
        &["check"],
        &["workers"],
    ] {
        for format in ["table", "json"] {
            let ran = cluster.cli(&[&["--output", format], verb].concat()).await?;
            answers.push(ran.to_string());
        }
    }
    let mut access = cluster.nodes[cluster.leader().await?].access_api();
    let secrets = access.list_secrets(v1::ListSecretsRequest::default()).await?.into_inner();
    ensure!(secrets.secrets.len() == 1, "{secrets:?}");
    answers.push(format!("{secrets:?}"));
    for part in [v1::AuditPart::Cluster, v1::AuditPart::Tasks] {
        answers.push(format!("{:?}", audit::lines(cluster, part).await?));
    }
    for node in &cluster.nodes {
        answers.push(node.get("/metrics").await?.1);
    }
    Ok(answers)
}

/// Searches the command lines of all processes, which every user of the machine can read.
fn check_absent_from_command_lines(forms: &[String]) -> Result<()> {
    for entry in std::fs::read_dir("/proc")? {
        // The process may have ended.
        let line = std::fs::read(entry?.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line);
        ensure!(forms.iter().all(|form| !line.contains(form)), "{line}");
    }
    Ok(())
}

/// Searches all files of all nodes: logs, tables, snapshots, journals, output.
async fn check_absent_from_files(cluster: &Cluster, forms: &[String]) -> Result<()> {
    let grep = || {
        let mut command = Command::new("grep");
        command.args([
            "--recursive",
            "--text",
            "--fixed-strings",
            "--files-with-matches",
            "--devices=skip",
        ]);
        command
    };
    let mut search = grep();
    for form in forms {
        search.arg("-e").arg(form);
    }
    let found = search.arg(cluster.folder()).output().await?;
    let files = String::from_utf8_lossy(&found.stdout);
    ensure!(files.is_empty(), "the secret is in {files}");
    // The search works: it finds what is there.
    let found = grep().arg("prints").arg(cluster.folder()).output().await?;
    ensure!(!found.stdout.is_empty(), "{found:?}");
    Ok(())
}

async fn base64(text: &str) -> Result<String> {
    let mut command = Command::new("base64");
    command.arg("-w0").stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn().context("base64")?;
    child.stdin.take().context("a pipe")?.write_all(text.as_bytes()).await?;
    Ok(String::from_utf8(child.wait_with_output().await?.stdout)?)
}

#[test]
fn limit_that_a_request_leaves_out_is_not_lifted() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        for (flags, is_limited) in [
            ("--hosts=api.example.org", true),
            ("--namespace=default", true),
            ("--hosts=any", false),
        ] {
            let line = format!("secret set api {flags}");
            let set = cluster.cli_with_input(&crate::words(&line), Some(b"a long value")).await?;
            set.expect_success()?;
            let listed = cluster.cli_ok(&["secret", "list"]).await?;
            ensure!(listed.contains("api.example.org") == is_limited, "{flags}: {listed}");
        }
        let admin = crate::token(cluster, "admin", |_| {}).await?;
        let put = ("PUT", "/v1/namespaces/shop");
        let node = &cluster.nodes[0].client;
        let json = ["Content-Type: application/json"];
        let answer =
            sched_tests::http::call(node, Some(&admin), admin.cluster, put, &json, "{}").await?;
        ensure!(answer.status == 200, "{answer:?}");
        let said = cluster.cli(&crate::words("-n shop enqueue --user daemon -- true")).await?;
        said.expect_failure(1, &["daemon"]).map(drop)
    });
}

#[test]
fn secret_goes_only_to_the_scheme_and_port_of_its_hosts() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let set = async |hosts| {
            let line = ["secret", "set", "api", "--hosts", hosts];
            cluster.cli_with_input(&line, Some(b"a long value")).await
        };
        for (hosts, address, is_sent) in [
            ("localhost", "https://localhost:1/", false),
            ("localhost:1", "http://localhost:1/", false),
            ("LocalHost:1", "https://localhost:1/a?b", true),
            ("http://localhost:1", "http://localhost:2/", false),
            ("localhost,http://localhost:1/", "http://localhost:1/", true),
        ] {
            set(hosts).await?.expect_success()?;
            let id = cluster.enqueue(&["--http", address, "--secret-header", "Key={api}"]).await?;
            cluster.cli(&["wait", &id.to_string()]).await?;
            let reason = cluster.json(&["get", &format!("{id}:1")]).await?["reason"].to_string();
            let expected = if is_sent { "refused" } else { "is only for http tasks" };
            ensure!(reason.contains(expected), "{hosts} and {address}: {reason}");
        }
        for hosts in
            ["a.example/path", "ann@a.example", "ftp://a.example", "*.example", "a.example:x"]
        {
            let said = set(hosts).await?;
            ensure!(said.stderr.contains("is not a host"), "{said}");
        }
        Ok(())
    });
}
