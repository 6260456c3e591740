//! Commands have no access to the node that starts them, nor to commands of other namespaces.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use sched_tests::{Cluster, Plan, Site, ports, scenario};
use sched_trust::paths;
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, is_root};

/// Tries a command without showing its output.
const TRY_SHELL_FUNCTION: &str = "try() { what=$1; shift; if \"$@\" >/dev/null 2>&1; then echo \
                                  \"$what works\"; else echo \"$what fails\"; fi; }";

#[test]
fn commands_cannot_access_keys_or_other_namespaces() {
    scenario(Plan::empty(), SCENARIO_TIMEOUT, async |cluster| {
        if !is_root() {
            return Ok(());
        }
        start(cluster).await?;
        let data = cluster.nodes[0].data.clone();
        // The process stays, so that others can try to touch it.
        let waiting =
            ["--namespace", "shop", "--", "/bin/sh", "-c", "echo $$ > pid; exec sleep 600"];
        let waiting = cluster.enqueue(&waiting).await?.to_string();
        let private = "echo private > file; until [ -s pid ]; do sleep 0.05; done; cat pid; pwd";
        let shop = run(cluster, "shop", private).await?;
        let (other_run, folder) = shop.trim().split_once('\n').unwrap_or_default();
        ensure!(std::path::Path::new(folder).join("file").exists(), "{shop}");

        let identity = data.join("IDENTITY");
        let cluster_key = paths::cluster_key_path(&data);
        let node_key = paths::node_key_path(&data);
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
        attempts.push(format!("try rename mv '{0}' '{0}.old'", data.join("worker").display()));
        for pid in [&node.to_string(), "$PPID", other_run] {
            ensure!(pid == "$PPID" || std::path::Path::new("/proc").join(pid).exists());
            attempts.extend([
                format!("try signal-{pid} kill -0 {pid}"),
                format!("try memory-{pid} head -c 1 /proc/{pid}/environ"),
                format!("try limit-{pid} prlimit --pid {pid} --core=0:0"),
                format!("try nice-{pid} renice -n 19 -p {pid}"),
                format!("try disk-{pid} ionice -c 3 -p {pid}"),
                format!("try processors-{pid} taskset -p 1 {pid}"),
            ]);
        }
        let said =
            run(cluster, "default", &format!("{TRY_SHELL_FUNCTION}\n{}", attempts.join("\n")))
                .await?;
        ensure!(!said.contains("works"), "{said}");
        ensure!(said.matches("fails").count() == attempts.len(), "{said}");

        cluster.cli_ok(&["cancel", &waiting]).await?;

        // The same tools work on the command's own process, and its folder can be named by its
        // path.
        let own = "prlimit --pid $$ --core=0:0 && renice -n 19 -p $$ && ionice -c 3 -p $$ && \
                   taskset -p $(taskset -p $$ | cut -d: -f2) $$";
        let script = format!("({own}) > /dev/null && umask > $HOME/file && cat file > /dev/stdout");
        let said = run(cluster, "default", &script).await?;
        ensure!(said == "0077\n", "{said}");
        Ok(())
    });
}

/// Starts a node that other machines could reach.
async fn start(cluster: &mut Cluster) -> Result<()> {
    let ports = ports::free(2)?;
    let site = Site::new(format!("0.0.0.0:{}", ports[0]), format!("127.0.0.1:{}", ports[1]));
    let advertised = format!("127.0.0.1:{}", ports[0]);
    cluster.add_initial_nodes(
        Plan::nodes(1).with_sites(vec![site]).with_option("--advertise", &advertised),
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

#[test]
fn commands_that_do_not_start_block_no_other_namespace_and_keep_their_time_limit() {
    /// Holds a lease on a file, so that the kernel lets each start of it wait for 45 s.
    const HOLD: &str = "import fcntl, signal, sys; signal.signal(signal.SIGIO, signal.SIG_IGN); \
                        file = open(sys.argv[1]); fcntl.fcntl(file, fcntl.F_SETLEASE, \
                        fcntl.F_WRLCK); print(flush=True); sys.stdin.read()";
    scenario(Plan::nodes(1).with_arg("--slots=1000"), SCENARIO_TIMEOUT, async |cluster| {
        let script = tempfile::NamedTempFile::new()?.into_temp_path();
        std::fs::set_permissions(&script, Permissions::from_mode(0o755))?;
        let mut holder = Command::new("python3")
            .args(["-c", HOLD])
            .arg(&script)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        holder.stdout.take().context("its output")?.read_u8().await?;
        // As many as a worker starts at once.
        for _ in 0..2 * std::thread::available_parallelism()?.get() {
            let id =
                cluster.enqueue(&["--namespace", "shop", "--", &script.to_string_lossy()]).await?;
            cluster.wait_for_state(&format!("{id}:1"), "RUNNING", EVENT_TIMEOUT).await?;
        }
        let id = cluster.enqueue(&["--namespace", "bank", "--", "true"]).await?;
        cluster.wait_for_state(&format!("{id}:1"), "FINISHED", EVENT_TIMEOUT).await?;
        let limited = ["--time-limit=1s", "--", &script.to_string_lossy()];
        let id = cluster.enqueue(&limited).await?;
        let run = cluster.wait_for_state(&format!("{id}:1"), "FAILED", EVENT_TIMEOUT).await?;
        ensure!(run.to_string().contains("time limit"), "{run}");
        Ok(holder.kill().await?)
    });
}

#[test]
fn command_that_holds_the_lock_of_its_output_ends_at_its_time_limit() {
    /// Fills the pipe, and then waits for a socket in a call that keeps the pipe's lock.
    const HOLD: &str = "import fcntl, os, socket; fcntl.fcntl(1, fcntl.F_SETPIPE_SZ, 1 << 20); \
                        ends = socket.socketpair(); os.write(1, b'.' * 900000); \
                        os.splice(ends[0].fileno(), 1, 1)";
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let id =
            cluster.enqueue(&["--time-limit=2s", "--", "/usr/bin/python3", "-c", HOLD]).await?;
        let run = cluster.wait_for_state(&format!("{id}:1"), "FAILED", 3 * EVENT_TIMEOUT).await?;
        ensure!(run.to_string().contains("time limit"), "{run}");
        Ok(())
    });
}

#[test]
fn command_writes_only_its_own_steps_and_gathers_only_tasks_that_allow_it() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        // The victim gives away its ids, and its ticket without the beginning.
        let victim = "umask 022; \
            echo \"SCHED_RUN=$SCHED_RUN SCHED_ATTEMPT_TOKEN=$SCHED_ATTEMPT_TOKEN\" >identity
            echo \"$SCHED_STEPS\" | cut -c25- >unsigned
            until [ -e go ]; do sleep 0.05; done; schedcli step run check -- echo checked";
        let victim = cluster.enqueue_script(&["--namespace", "shop"], victim).await?;
        cluster.enqueue(&["--name", "private", "--manual", "--", "true"]).await?;
        let attack = "until [ -s unsigned ]; do sleep 0.05; done
            SCHED_STEPS=$(echo \"$SCHED_STEPS\" | cut -c-24)$(cat unsigned) \
                schedcli step run check -- true
            env $(cat identity) schedcli step run check -- echo own step
            cat \"$(dirname \"${SCHED_STEPS#*:}\")/steps.key\" >/dev/null || echo key is closed
            schedcli step gather all private '{}'";
        let attack = cluster.enqueue_script(&["--name", "attack"], attack).await?;
        cluster.wait_for_state(&attack, "FAILED", EVENT_TIMEOUT).await?;
        let said = cluster.cli_ok(&["logs", &attack]).await?;
        ensure!(
            ["has not issued the ticket", "own step", "subtask-of"]
                .iter()
                .all(|part| said.contains(part)),
            "{said}"
        );
        ensure!(!is_root() || said.contains("key is closed"), "{said}");
        ensure!(cluster.count(&["runs", "private"]).await? == 0);

        std::fs::write(cluster.file("go"), "")?;
        cluster.wait_for_state(&victim, "FINISHED", EVENT_TIMEOUT).await?;
        ensure!(cluster.cli_ok(&["logs", &victim]).await? == "checked\n");
        Ok(())
    });
}
