//! A worker that knows only a TCP load balancer, a real HAProxy. Its packets to the addresses of
//! the nodes are dropped.
//!
//! Nodes and HAProxy are in one network namespace, and the worker in another. Each test starts
//! itself again in the first.

use std::fs::File;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::{Cluster, Plan, Site, binaries, promptly, scenario};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::time::Instant;

/// Promised time from a change of the leader until the worker has a session again.
const RECONNECT_TIME_MAX: Duration = Duration::from_secs(3);
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
const BALANCER: &str = "10.77.0.1:7000";
/// Set in the namespace of the nodes.
const NAMESPACE_VARIABLE: &str = "SCHED_TEST_NAMESPACE";

#[test]
fn worker_reconnects_through_a_round_robin_load_balancer() {
    run_in_namespace("worker_reconnects_through_a_round_robin_load_balancer", "roundrobin");
}

#[test]
fn worker_reconnects_through_a_load_balancer_that_prefers_a_follower() {
    run_in_namespace("worker_reconnects_through_a_load_balancer_that_prefers_a_follower", "first");
}

fn run_in_namespace(test: &str, balance: &str) {
    if std::env::var_os(NAMESPACE_VARIABLE).is_some() {
        let site = |n| Site::new(format!("10.77.1.{n}:7400"), format!("10.77.1.{n}:7500"));
        let plan =
            Plan::nodes(3).with_sites((1..=3).map(site).collect()).with_option("--slots", "0");
        return scenario(plan, 6 * EVENT_TIMEOUT, async |cluster| {
            check_reconnects_after_leader_changes(cluster, balance).await
        });
    }
    let works = |program: &str, arguments: &[&str]| {
        let output = std::process::Command::new(program).args(arguments).output();
        output.is_ok_and(|output| output.status.success())
    };
    if !works("haproxy", &["-v"]) || !works("unshare", &["--net", "ip", "link"]) {
        let reason = "it needs root, iproute2 and haproxy (`scripts/setup.sh prove`)";
        assert!(!std::env::var("CI").is_ok_and(|ci| ci == "true"), "{reason}");
        return println!("NOT RUN: {test}: {reason}");
    }
    let script = concat!(
        "ip link set lo up; ",
        r#"for n in 1 2 3; do ip address add 10.77.1.$n/32 dev lo; done; exec "$@""#,
    );
    let status = std::process::Command::new("unshare")
        .args(["--net", "sh", "-ec", script, "sh"])
        .arg(std::env::current_exe().expect("this program"))
        .args(["--exact", &format!("balancer::{test}"), "--nocapture"])
        .env(NAMESPACE_VARIABLE, "1")
        .status();
    assert!(status.expect("unshare").success());
}

/// Starts a process that ends with the test.
fn start(cluster: &mut Cluster, mut command: Command, log: &str) -> Result<Child> {
    command.stderr(File::create(cluster.file(log))?);
    let child = command.process_group(0).kill_on_drop(true).spawn()?;
    cluster.kill_at_end(child.id().context("it has ended")?)?;
    Ok(child)
}

/// Makes the worker's namespace. Returns the process that keeps it.
async fn create_worker_namespace(cluster: &mut Cluster) -> Result<Child> {
    let mut command = Command::new("unshare");
    command.args(["--net", "sh", "-c", "echo; exec cat"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut keeper = start(cluster, command, "keeper.log")?;
    keeper.stdout.as_mut().context("no output")?.read_u8().await?;
    // The gateway has an address that no interface has, so packets to it vanish.
    let script = "ip link add inside type veth peer name outside netns $1
        ip address add 10.77.0.1/24 dev inside; ip link set inside up
        nsenter --net --target $1 sh -ec '
            ip link set lo up; ip address add 10.77.0.2/24 dev outside; ip link set outside up
            ip neighbour add 10.77.0.9 lladdr 02:00:00:00:00:09 dev outside; \
                ip route add 10.77.1.0/24 via 10.77.0.9'";
    let pid = keeper.id().context("it has ended")?.to_string();
    let output = Command::new("sh").args(["-ec", script, "sh", &pid]).output().await?;
    ensure!(output.status.success(), "{output:?}");
    Ok(keeper)
}

/// Starts HAProxy with the configuration of docs/guides/operations.md. The leader is its last
/// server.
async fn haproxy(cluster: &mut Cluster, balance: &str) -> Result<Child> {
    let leader = cluster.leader().await?;
    let mut config = format!(
        "listen sched\n  bind {BALANCER}\n  mode tcp\n  balance {balance}\n  option httpchk GET \
         /readyz\n  option redispatch 1\n  timeout connect 500ms\n  timeout client 1m\n  timeout \
         server 1m\n"
    );
    for step in 1..=3 {
        let node = &cluster.nodes[(leader + step) % 3];
        config += &format!("  server {} {} check\n", node.name, node.client);
    }
    std::fs::write(cluster.file("haproxy.cfg"), config)?;
    let mut command = Command::new("haproxy");
    command.args(["-db", "-f"]).arg(cluster.file("haproxy.cfg"));
    start(cluster, command, "haproxy.log")
}

/// Waits until the worker is connected to the leader of a term after `term`. Returns that leader
/// and its term.
async fn wait_for_connected_worker(cluster: &Cluster, term: u64) -> Result<(usize, u64)> {
    promptly("the worker is connected", EVENT_TIMEOUT, async || {
        let leader = cluster.leader().await?;
        let now = cluster.nodes[leader].status().await?.term;
        let workers = cluster.nodes[leader].metric("sched_workers").await?;
        let log = std::fs::read_to_string(cluster.file("worker.log"))?;
        ensure!(now > term && workers == 1.0, "term {now}, {workers} workers:\n{log}");
        Ok((leader, now))
    })
    .await
}

async fn check_reconnects_after_leader_changes(cluster: &mut Cluster, balance: &str) -> Result<()> {
    let keeper = create_worker_namespace(cluster).await?;
    let _haproxy = haproxy(cluster, balance).await?;
    let mut command = Command::new("nsenter");
    command.args(["--net", "--target", &keeper.id().context("it has ended")?.to_string()]);
    command.arg(binaries::path("schedworker")?);
    command.args(["--join", BALANCER, "--data-dir"]).arg(cluster.file("w"));
    cluster.keys.set_credentials(&mut command);
    let _worker = start(cluster, command, "worker.log")?;
    let (mut leader, mut term) = wait_for_connected_worker(cluster, 0).await?;

    let starts = cluster.file("starts");
    let end = cluster.file("end");
    let script = format!(
        "echo >> {}; for _ in $(seq 900); do test -e {} && exit; sleep 0.2; done; exit 1",
        starts.display(),
        end.display()
    );
    let task = cluster.enqueue(&["--tries", "3", "--", "/bin/sh", "-c", &script]).await?;
    promptly("the command starts", EVENT_TIMEOUT, async || Ok(std::fs::metadata(&starts)?)).await?;

    let mut times = Vec::new();
    for is_kill in [false, false, false, true] {
        let began = Instant::now();
        if is_kill {
            cluster.kill9(leader).await?
        } else {
            drop(cluster.cli_ok(&["cluster", "hand-over"]).await?)
        }
        (leader, term) = wait_for_connected_worker(cluster, term).await?;
        times.push(began.elapsed());
    }
    println!("balance {balance}: back after three hand-overs and a kill in {times:.2?}");

    std::fs::write(end, "")?;
    cluster.cli_ok(&["wait", &task.to_string()]).await?;
    let starts = std::fs::read_to_string(starts)?.len();
    ensure!(starts == 1, "{starts} starts");
    let log = std::fs::read_to_string(cluster.file("worker.log"))?;
    let names_it = |line: &str| line.contains("10.77.1.") && line.contains("no connection within");
    ensure!(log.lines().any(names_it), "no address that failed:\n{log}");
    ensure!(times.iter().all(|time| *time <= RECONNECT_TIME_MAX), "{times:.2?}");
    Ok(())
}
