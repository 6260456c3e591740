//! The Debian package on a new Debian system: the commands in README install it and run a task, and it is upgraded while tasks run.

mod machine;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use sched_tests::{binaries, eventually};
use tokio::process::Command;
use tokio::time::timeout;

use crate::support::{at, cannot_run, has, run, text_at};
use machine::Machine;

/// Two packages with the same programs.
const VERSIONS: [&str; 2] = ["0.1.0-1", "0.1.0-2"];
const BUILD_LIMIT: Duration = Duration::from_secs(300);
/// Timeout for everything that happens on the new system. Each step has a shorter one, but there are many.
const USE_LIMIT: Duration = Duration::from_secs(600);
/// Longest time for a node to become the leader, or for a due task to finish.
const TASK_LIMIT: Duration = Duration::from_secs(60);
/// Runs that show that a periodic task continues: more than could have been in progress.
const BEATS: usize = 3;
/// Settings of the service.
const SETTINGS: &str = "etc/sched/schednode.env";
/// The folder in which commands run.
const WORK: &str = "var/lib/sched/data/worker/work";

#[tokio::test(flavor = "multi_thread")]
async fn the_package_runs_tasks_and_is_upgraded_while_they_run() -> Result<()> {
    if let Some(reason) = missing().await? {
        return cannot_run(reason);
    }
    let folder = tempfile::tempdir_in(binaries::scratch()?)?;
    let [old, new] = [
        build(folder.path(), VERSIONS[0], "deb tar").await?,
        build(folder.path(), VERSIONS[1], "deb").await?,
    ];
    the_archive_has_the_same_files(folder.path()).await?;
    let machine = Machine::start().await?;
    let outcome = timeout(USE_LIMIT, use_package(&machine, &old, &new)).await;
    let outcome = outcome.unwrap_or_else(|_| Err(anyhow!("no end within {USE_LIMIT:?}")));
    // Add what is lost with the machine.
    outcome.map_err(|error| error.context(format!("{}\n{}", machine.log(), machine.processes())))
}

/// Returns what this machine lacks.
async fn missing() -> Result<Option<&'static str>> {
    if !rustix::process::getuid().is_root() {
        return Ok(Some("only root can start another system"));
    }
    if !crate::sandbox::has_debian().await? {
        return Ok(Some("debootstrap is missing (scripts/setup.sh prove installs it)"));
    }
    if !binaries::repository().join(".tools/bin/cargo-deb").exists() {
        return Ok(Some("cargo-deb is missing (scripts/setup.sh package installs it)"));
    }
    for program in ["unshare", "nsenter", "setpriv", "ip"] {
        if !has(program).await {
            return Ok(Some("util-linux or iproute2 is missing"));
        }
    }
    Ok(None)
}

/// Builds a package from the programs under test, as users build it.
async fn build(folder: &Path, version: &str, forms: &str) -> Result<PathBuf> {
    for program in ["schednode", "schedworker", "schedcli"] {
        binaries::path(program)?;
    }
    let mut script = Command::new(binaries::repository().join("scripts/package.sh"));
    script
        .env("TARGET_DIR", binaries::folder()?)
        .env("OUT", folder)
        .env("VERSION", version)
        .env("FORMS", forms)
        .env("FAST", "1");
    run(script, BUILD_LIMIT).await?;
    found(folder, &format!("_{version}_"))
}

/// Returns the file with this part in its name.
fn found(folder: &Path, part: &str) -> Result<PathBuf> {
    let files = std::fs::read_dir(folder)?.filter_map(|entry| Some(entry.ok()?.path()));
    let mut files = files.filter(|path| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().contains(part))
    });
    files
        .next()
        .with_context(|| format!("no file {part} in {}", folder.display()))
}

async fn the_archive_has_the_same_files(folder: &Path) -> Result<()> {
    let mut list = Command::new("tar");
    list.arg("-tzf").arg(found(folder, ".tar.gz")?);
    let files = run(list, BUILD_LIMIT).await?;
    for file in [
        "/bin/schednode",
        "/bin/sched-supervise-6",
        "/lib/systemd/system/schednode.service",
        "/etc/sched/schednode.env",
        "/share/man/man1/schedcli-enqueue.1.gz",
    ] {
        ensure!(files.lines().any(|line| line.ends_with(file)), "no {file} in {files}");
    }
    Ok(())
}

async fn use_package(machine: &Machine, old: &Path, new: &Path) -> Result<()> {
    machine.download(old)?;
    let (install, start, commands) = readme()?;
    machine.run(&install).await?;
    for file in [
        "usr/share/man/man1/schednode-run.1.gz",
        "usr/share/bash-completion/completions/schedcli.bash",
        "usr/share/sched/observability/rules.yaml",
    ] {
        ensure!(machine.path(file).exists(), "{file} is not installed");
    }
    let settings = std::fs::read_to_string(machine.path(SETTINGS))? + "SCHED_SLOTS=7\n";
    std::fs::write(machine.path(SETTINGS), &settings)?;

    let mut node = machine.serve(&start)?;
    for command in commands {
        eventually(&command, TASK_LIMIT, async || machine.run(&command).await).await?;
    }
    let command = ["--", "/bin/sh", "-c", "until [ -e go ]; do sleep 0.1; done"];
    let long = [&["enqueue", "--name", "long"][..], &command].concat();
    machine.schedcli(&long).await?;
    machine
        .schedcli(&["enqueue", "--name", "beat", "--every", "1s", "--", "/bin/date"])
        .await?;
    beats(machine, BEATS).await?;

    // The node continues with its old program, and still starts commands. systemd then restarts it.
    machine.download(new)?;
    machine.run(&install).await?;
    let before = count(machine).await?;
    beats(machine, before + BEATS).await?;
    let status = machine.stop(&start, &mut node).await?;
    ensure!(status.success(), "the node ended with {status}");
    let _node = machine.serve(&start)?;

    let before = eventually("the node answers", TASK_LIMIT, async || count(machine).await).await?;
    beats(machine, before + BEATS).await?;
    std::fs::write(machine.path(WORK).join("go"), "")?;
    finished(machine, "long").await?;
    // The upgrade has kept the settings, and the node uses them.
    assert_eq!(std::fs::read_to_string(machine.path(SETTINGS))?, settings);
    let workers = machine.schedcli(&["workers"]).await?;
    assert_eq!(at(&workers, "/0/slots")?, 7, "{workers}");
    Ok(())
}

/// Returns the commands that README shows for an installation: the first one installs the package, the second one starts a service, whose name
/// is returned, and the others use it.
fn readme() -> Result<(String, String, Vec<String>)> {
    let text = std::fs::read_to_string(binaries::repository().join("README.md"))?;
    let (_, section) = text.split_once("## Install\n").context("no section Install")?;
    let block = section.split("```").nth(1).context("no commands")?;
    let mut commands = block.lines().filter_map(|line| line.strip_prefix("sudo "));
    let install = commands.next().context("no installation")?.to_owned();
    let start = commands.next().context("no service")?;
    let service = start.strip_prefix("systemctl enable --now ").context("no service")?;
    Ok((install, service.to_owned(), commands.map(str::to_owned).collect()))
}

/// Waits until a task has finished successfully.
async fn finished(machine: &Machine, task: &str) -> Result<()> {
    eventually(&format!("task {task} finishes"), TASK_LIMIT, async || {
        let task = machine.schedcli(&["get", task]).await?;
        ensure!(text_at(&task, "/state")? == "FINISHED", "{task}");
        Ok(())
    })
    .await
}

/// Waits until the periodic task has finished this often.
async fn beats(machine: &Machine, wanted: usize) -> Result<()> {
    eventually("the periodic task runs", TASK_LIMIT, async || {
        let now = count(machine).await?;
        ensure!(now >= wanted, "{now} runs of {wanted}");
        Ok(())
    })
    .await
}

/// Returns how often the periodic task has finished.
async fn count(machine: &Machine) -> Result<usize> {
    let runs = machine
        .schedcli(&["runs", "beat", "--state", "finished", "--limit", "1000"])
        .await?;
    runs.as_array()
        .map(Vec::len)
        .with_context(|| format!("not a list: {runs}"))
}
