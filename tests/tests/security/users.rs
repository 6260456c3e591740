//! A task gets no user, group or file that its namespace and its worker have not given it.

use std::ffi::CString;
use std::fs;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use sched_tests::cli::REFUSED;
use sched_tests::{Cluster, Plan, Worker, scenario};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, check_no_tasks, is_root, token_in, words};

/// Starts a worker with the label `own`, which runs as root.
fn start_worker(cluster: &mut Cluster, users: &str) -> Result<Worker> {
    let mut worker = Worker::new(cluster, "own", &["--labels", "own=1", "--allow-users", users]);
    worker.start(cluster).map(|()| worker)
}

/// Runs a task on that worker, and returns the reason and the output of its run.
async fn run(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let id = cluster.enqueue(&[&["--require", "own=1"], arguments].concat()).await?;
    cluster.cli(&["wait", &id.to_string()]).await?;
    let run = cluster.json(&["get", &format!("{id}:1")]).await?;
    Ok(format!("{} {}", run["reason"], cluster.cli_ok(&["logs", &id.to_string()]).await?))
}

#[test]
fn users_of_the_default_namespace_are_not_inherited() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let app = token_in(cluster, "app", "shop").await?;
        let line = words("enqueue -n shop --user daemon -- true");
        for rules in ["default --users any", "default --users root,daemon", "shop --tasks-max 5"] {
            cluster.cli_ok(&words(&format!("namespace set {rules}"))).await?;
            cluster
                .cli_as(&app, &line)
                .await?
                .expect_failure(REFUSED, &["does not allow the user"])?;
        }
        let said = cluster.cli(&words("namespace set shop --users daemon,www")).await?;
        ensure!(said.stderr.contains("\"default\" also allows the users daemon;"), "{said}");
        check_no_tasks(cluster).await
    });
}

#[test]
fn number_without_an_account_gets_no_group() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        if !is_root() {
            return Ok(());
        }
        cluster.cli_ok(&words("namespace set default --users any")).await?;
        // On Debian, 27 is the group `sudo`, 1 the account `daemon`, and 47110 nothing.
        for (allowed, user, expected) in [
            ("any", "27", "rights of the group 27"),
            ("any", "47110", "must be named"),
            ("any", "1", "uid=1(daemon)"),
            ("27,47110", "27", "rights of the group 27"),
            ("27,47110", "47110", "uid=47110 gid=47110"),
        ] {
            let mut worker = start_worker(cluster, allowed)?;
            let said = run(cluster, &["--user", user, "--", "id"]).await?;
            ensure!(said.contains(expected), "{user} with {allowed}: {said}");
            worker.signal(rustix::process::Signal::TERM)?;
            worker.wait_for_exit(cluster, EVENT_TIMEOUT).await?;
        }
        Ok(())
    });
}

#[test]
fn reason_of_a_run_says_nothing_about_files_that_its_user_cannot_see() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        if !is_root() {
            return Ok(());
        }
        let _worker = start_worker(cluster, "any")?;
        let closed = tempfile::tempdir()?;
        let open = tempfile::tempdir()?;
        fs::set_permissions(closed.path(), fs::Permissions::from_mode(0o700))?;
        fs::set_permissions(open.path(), fs::Permissions::from_mode(0o777))?;
        let closed = closed.path().display();
        let script = open.path().join("script");
        fs::create_dir(format!("{closed}/folder"))?;
        fs::write(format!("{closed}/file"), "#!/private-line\r\n")?;

        for flags in ["-- PATH", "--dir PATH -- true"] {
            let mut reasons = Vec::new();
            for name in ["folder", "file", "absent"] {
                let path = format!("{closed}/{name}");
                reasons.push(
                    run(cluster, &words(&flags.replace("PATH", &path)))
                        .await?
                        .replace(&path, "PATH"),
                );
            }
            ensure!(reasons.iter().all(|reason| *reason == reasons[0]), "{reasons:#?}");
        }
        fs::write(&script, format!("#!/bin/sh\nln -sf {closed}/file $0; exit 2\n"))?;
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
        let said = run(cluster, &["--", &script.to_string_lossy()]).await?;
        ensure!(script.is_symlink() && !said.contains("private-line"), "{said}");
        Ok(())
    });
}

#[test]
fn many_namespaces_do_not_use_up_the_users_of_a_worker() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        if !is_root() {
            return Ok(());
        }
        let _worker = start_worker(cluster, "any")?;
        let said = run(cluster, &words("--namespace first -- pwd")).await?;
        let first = std::path::Path::new(said.split_whitespace().last().unwrap_or_default());
        // What one command in each of 478 namespaces leaves behind.
        let used = 60_706..=61_183;
        for id in used.clone() {
            let folder = first.with_file_name(format!("n{id}"));
            fs::create_dir(&folder)?;
            chown(folder, Some(id), Some(id))?;
        }
        let said = run(cluster, &words("--namespace bank -- id -u")).await?;
        let id = said.split_whitespace().last().and_then(|id| id.parse::<u32>().ok());
        ensure!(id.is_some_and(|id| id > *used.end()), "{said}");
        Ok(())
    });
}

/// A FUSE file system without a server, which keeps root out. `fusermount3` lets each account leave
/// one on a folder that it owns.
struct DeadMount(String);

impl DeadMount {
    fn on(folder: &str, device: &fs::File) -> Result<Self> {
        let options =
            CString::new(format!("fd={},rootmode=40000,user_id=1,group_id=1", device.as_raw_fd()))?;
        mount("dead", folder, "fuse", MountFlags::empty(), options.as_c_str())?;
        Ok(Self(folder.to_owned()))
    }
}

impl Drop for DeadMount {
    fn drop(&mut self) {
        // The worker has usually removed it.
        let _ = unmount(&self.0, UnmountFlags::DETACH);
    }
}

#[test]
fn mount_on_a_work_folder_stops_neither_other_namespaces_nor_the_worker() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let device = || fs::File::options().read(true).write(true).open("/dev/fuse");
        if !is_root() || device().inspect_err(|e| eprintln!("NOT RUN: /dev/fuse: {e}")).is_err() {
            return Ok(());
        }
        let mut worker = start_worker(cluster, "any")?;
        let said = run(cluster, &["--", "pwd"]).await?;
        let folder = said.split_whitespace().last().unwrap_or_default();
        let _mount = DeadMount::on(folder, &device()?)?;
        let said = run(cluster, &words("--namespace bank -- pwd")).await?;
        ensure!(said.ends_with("/bank\n"), "{said}");

        worker.signal(rustix::process::Signal::TERM)?;
        worker.wait_for_exit(cluster, EVENT_TIMEOUT).await?;
        let _mount = DeadMount::on(folder, &device()?)?;
        worker.start(cluster)?;
        let said = run(cluster, &["--", "pwd"]).await?;
        ensure!(said.ends_with("/work\n"), "{said}");
        Ok(())
    });
}

#[test]
fn cancel_frees_the_slot_of_a_process_whose_debugger_never_collects_it() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        if !is_root() {
            return Ok(());
        }
        let (run, pid) = start_sleeper(cluster, "$$").await?;
        let _debugger = attach_debugger(&pid).await?;
        cluster.cli_ok(&["cancel", &run]).await?;
        cluster.wait_for_state(&run, "TERMINATED", 3 * EVENT_TIMEOUT).await?;
        let output = cluster.cli_ok(&["logs", &run]).await?;
        ensure!(output.contains(&format!("[{pid}] were killed")), "{output}");
        Ok(())
    });
}

/// The debugger stands for all that can block a supervisor in the kernel.
#[test]
fn cancel_frees_the_slot_of_a_blocked_supervisor_also_after_a_restart() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        if !is_root() {
            return Ok(());
        }
        let adopted = start_sleeper(cluster, "$PPID").await?;
        cluster.kill9(0).await?;
        cluster.start_and_wait(0).await?;
        let runs = [adopted, start_sleeper(cluster, "$PPID").await?];
        let mut debuggers = Vec::new();
        for (run, supervisor) in &runs {
            debuggers.push(attach_debugger(supervisor).await?);
            cluster.cli_ok(&["cancel", run]).await?;
        }
        for (run, _) in &runs {
            cluster.wait_for_state(run, "TERMINATED", 3 * EVENT_TIMEOUT).await?;
        }
        Ok(())
    });
}

/// Starts a long command, and returns its run and the value of a variable of its shell.
async fn start_sleeper(cluster: &Cluster, variable: &str) -> Result<(String, String)> {
    let script = format!("echo {variable}; exec sleep 600");
    let run = format!("{}:1", cluster.enqueue(&["--lease=5m", "--", "sh", "-c", &script]).await?);
    let (_, value) =
        start_until_first_line(cluster.command_at(0, &["logs", "--follow", &run])?).await?;
    Ok((run, value))
}

/// Stops a process, as a debugger does, until the returned one is dropped.
async fn attach_debugger(pid: &str) -> Result<Child> {
    // PTRACE_SEIZE and PTRACE_INTERRUPT.
    let calls = format!(
        "[ctypes.CDLL(None).ptrace(request, {pid}, None, None) for request in (0x4206, 0x4207)]"
    );
    let mut command = Command::new("/usr/bin/python3");
    command.args(["-uc", &format!("import ctypes, signal; print({calls}); signal.pause()")]);
    let (debugger, results) = start_until_first_line(command).await?;
    ensure!(results == "[0, 0]", "not attached: {results}");
    Ok(debugger)
}

/// Starts a program, and waits for its first line. Dropping the child kills it.
async fn start_until_first_line(mut command: Command) -> Result<(Child, String)> {
    let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    let output = BufReader::new(child.stdout.as_mut().context("a pipe")?);
    let line = output.lines().next_line().await?.context("no output")?;
    Ok((child, line))
}
