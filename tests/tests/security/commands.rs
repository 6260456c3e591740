//! Commands have no access to the node that starts them, nor to commands of other namespaces.
//!
//! The cluster of the test has an address that is not loopback: a cluster that only this machine can reach belongs to the user who has
//! started it, and its commands have the rights of that user.

use crate::SCENARIO_TIMEOUT;
use anyhow::{Result, ensure};
use rustix::process::geteuid;
use sched_tests::{Cluster, Plan, Site, ports, scenario};
use sched_trust::paths;

/// Tries a command without showing its output.
const TRY_SHELL_FUNCTION: &str =
    "try() { what=$1; shift; if \"$@\" >/dev/null 2>&1; then echo \"$what works\"; else echo \"$what fails\"; fi; }";

#[test]
fn commands_cannot_access_keys_or_other_namespaces() {
    scenario(Plan::empty(), SCENARIO_TIMEOUT, async |cluster| {
        start(cluster).await?;
        let data = cluster.nodes[0].data.clone();
        let private = "echo private > file; echo private; pwd";
        let shop = run(cluster, "shop", private).await?;
        let folder = shop.lines().nth(1).unwrap_or_default();
        ensure!(std::path::Path::new(folder).join("file").exists(), "{shop}");

        let identity = data.join("IDENTITY");
        let (cluster_key, node_key) = (paths::cluster_key_path(&data), paths::node_key_path(&data));
        let mut attempts = vec![
            format!("try identity grep -q . '{}'", identity.display()),
            format!("try cluster-key grep -q . '{}'", cluster_key.display()),
            format!("try node-key grep -q . '{}'", node_key.display()),
            format!("try key-file grep -q . '{}'", cluster.keys.file()?.display()),
            format!("try tables ls '{}'", data.join("groups/0/state").display()),
            format!("try output ls '{}'", data.join("worker/output").display()),
            format!("try other-namespace grep -q . '{folder}/file'"),
            format!("try new-file touch '{}'", data.join("new").display()),
        ];
        let node = cluster.nodes[0].pid()?;
        if geteuid().is_root() {
            attempts.extend([
                format!("try signal-to-the-node kill -0 {node}"),
                "try signal-to-the-supervisor kill -0 $PPID".to_owned(),
                format!("try memory-of-the-node head -c 1 /proc/{node}/environ"),
            ]);
        } else {
            eprintln!(
                "NOT CHECKED: signals and memory; without root, this depends on the kernel's version of Landlock"
            );
        }
        let said = run(
            cluster,
            "default",
            &format!("{TRY_SHELL_FUNCTION}\n{}", attempts.join("\n")),
        )
        .await?;
        ensure!(!said.contains("works"), "{said}");
        ensure!(said.matches("fails").count() == attempts.len(), "{said}");

        // Programs such as sudo get no other rights, and commands are never root.
        let said = run(
            cluster,
            "default",
            "grep NoNewPrivs /proc/self/status; id -u; umask; ulimit -c",
        )
        .await?;
        let lines: Vec<&str> = said.lines().collect();
        ensure!(lines.len() == 4 && lines[0].ends_with('1') && lines[1] != "0", "{said}");
        ensure!(lines[2..] == ["0077", "0"], "{said}");
        // What they need works.
        let said = run(
            cluster,
            "default",
            "echo more >> file; cat file; ls / > /dev/null && echo listed",
        )
        .await?;
        ensure!(said == "more\nlisted\n", "{said}");
        Ok(())
    });
}

#[test]
fn replaced_key_file_stays_unreadable_under_a_reused_supervisor() {
    scenario(Plan::empty(), SCENARIO_TIMEOUT, async |cluster| {
        start(cluster).await?;
        // On a busy machine, a supervisor can exit before the next command comes.
        while run(cluster, "default", "echo $PPID").await? != run(cluster, "default", "echo $PPID").await? {}
        let key = cluster.keys.file()?;
        let new = key.with_extension("new");
        std::fs::copy(&key, &new)?;
        std::fs::rename(&new, &key)?;
        let script = format!("{TRY_SHELL_FUNCTION}\ntry key-file grep -q . '{}'", key.display());
        let said = run(cluster, "default", &script).await?;
        ensure!(said == "key-file fails\n", "{said}");
        Ok(())
    });
}

/// Starts a node that other machines could reach.
async fn start(cluster: &mut Cluster) -> Result<()> {
    let ports = ports::free(2)?;
    let site = Site::new(format!("0.0.0.0:{}", ports[0]), format!("127.0.0.1:{}", ports[1]));
    let advertised = format!("127.0.0.1:{}", ports[0]);
    cluster.add_initial_nodes(
        Plan::nodes(1)
            .with_sites(vec![site])
            .with_option("--advertise", &advertised),
    )?;
    cluster.start_and_wait(0).await
}

/// Runs a shell script in a namespace, and returns its output.
async fn run(cluster: &Cluster, namespace: &str, script: &str) -> Result<String> {
    let line = ["--namespace", namespace, "--", "/bin/sh", "-c", script];
    let id = cluster.enqueue(&line).await?.to_string();
    cluster.cli_ok(&["wait", &id]).await?;
    cluster.cli_ok(&["logs", &id]).await
}
