//! Text from users is escaped on terminals and in logs, and a node's files are private.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Result, ensure};
use sched_tests::{Cluster, Plan, Site, ports, scenario};

use crate::SCENARIO_TIMEOUT;

/// Sets a terminal's title, clears the screen, and starts a forged line.
const TERMINAL_INJECTION_TEXT: &str = "x\u{1b}]0;owned\u{7}\u{1b}[2J\u{9b}31m\r\nforged";

fn has_no_control_characters(text: &str) -> bool {
    text.chars().all(|c| c == '\n' || !c.is_control())
}

#[test]
fn control_characters_in_user_text_are_escaped() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let program = format!("/nowhere/{TERMINAL_INJECTION_TEXT}");
        let enqueue = [
            "enqueue",
            "--manual",
            "--name",
            "job",
            "--description",
            TERMINAL_INJECTION_TEXT,
            "--",
            &program,
        ];
        cluster.cli_ok(&enqueue).await?;
        let ran = cluster.cli(&["run", "job", "--wait"]).await?;
        ensure!(
            ran.code == 1 && ran.stderr.contains("owned"),
            "the reason names the program: {ran}"
        );
        ensure!(
            has_no_control_characters(&ran.stderr) && has_no_control_characters(&ran.stdout),
            "{ran:?}"
        );
        cluster.cli_ok(&["pause", "job", "--note", TERMINAL_INJECTION_TEXT]).await?;
        cluster.cli_ok(&["workers", "drain", "n1", "--note", TERMINAL_INJECTION_TEXT]).await?;
        let mut shown = 0;
        for verb in [
            &["list"][..],
            &["list", "-o", "wide"],
            &["get", "job"],
            &["explain", "job"],
            &["explain", "job:1"],
            &["runs", "job"],
            &["ledger", "job"],
            &["logs", "job:1"],
            &["workers"],
            &["cluster", "nodes"],
            &["status"],
            &["check"],
        ] {
            let ran = cluster.cli(verb).await?;
            ensure!(
                has_no_control_characters(&ran.stdout) && has_no_control_characters(&ran.stderr),
                "{verb:?}: {ran:?}"
            );
            shown += usize::from(ran.stdout.contains("owned"));
        }
        ensure!(shown >= 5, "only {shown} verbs show the texts");
        let log = cluster.nodes[0].log()?;
        ensure!(has_no_control_characters(&log), "control characters in the log: {log:?}");
        ensure!(
            !log.lines().any(|line| line.starts_with("forged")),
            "a forged line in the log: {log}"
        );
        Ok(())
    });
}

#[test]
fn node_files_are_private_whatever_the_umask() {
    scenario(Plan::empty(), SCENARIO_TIMEOUT, async |cluster| {
        let ports = ports::free(2)?;
        let mut site =
            Site::new(format!("127.0.0.1:{}", ports[0]), format!("127.0.0.1:{}", ports[1]));
        site.prefix = ["/bin/sh", "-c", "umask 0; exec \"$@\"", "sh"].map(str::to_owned).to_vec();
        cluster.add_initial_nodes(Plan::nodes(1).with_sites(vec![site]).not_started())?;
        cluster.start_and_wait(0).await?;
        let line = ["enqueue", "--wait", "--", "/bin/sh", "-c", "echo out; umask; touch made"];
        cluster.cli_ok(&line).await?;
        let data = cluster.nodes[0].data.clone();
        let files = check_files_private(&data, &data.join("worker/work"))?;
        ensure!(files > 10, "only {files} files");
        check_task_umask(cluster).await
    });
}

/// Commands run with the umask with which the node was started, or with their own as another user.
async fn check_task_umask(cluster: &Cluster) -> Result<()> {
    let output = cluster.cli_ok(&["logs", "1"]).await?;
    let expected = if rustix::process::geteuid().is_root() { "out\n0077" } else { "out\n0000" };
    ensure!(output.contains(expected), "{output}");
    Ok(())
}

/// Checks the file modes below a folder, except for the tasks' own files, and returns the number of
/// files.
fn check_files_private(folder: &Path, of_tasks: &Path) -> Result<usize> {
    let mode = |path: &Path| {
        Ok::<_, std::io::Error>(std::fs::symlink_metadata(path)?.permissions().mode() & 0o777)
    };
    // Commands of root's worker pass through on the way to their work folders.
    let is_of_runs = folder.ends_with("namespaces") || folder.ends_with("results");
    let is_passable =
        rustix::process::geteuid().is_root() && (of_tasks.starts_with(folder) || is_of_runs);
    ensure!(
        mode(folder)? == if is_passable { 0o711 } else { 0o700 },
        "{}: {:o}",
        folder.display(),
        mode(folder)?
    );
    let mut files = 0;
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        // The files of an attempt are deleted in the background.
        if path == of_tasks || folder.ends_with("results") {
            continue;
        }
        if path.is_dir() {
            files += check_files_private(&path, of_tasks)?;
        } else if path.ends_with("worker/steps.sock") {
            // Commands of all users connect to it, and need a ticket.
            ensure!(mode(&path)? == 0o666);
        } else if path.exists() {
            // RocksDB may have deleted a file meanwhile.
            ensure!(mode(&path)? == 0o600, "{}: {:o}", path.display(), mode(&path)?);
            files += 1;
        }
    }
    Ok(files)
}
