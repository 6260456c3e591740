//! Tests of the built program: sources of settings, rejected input, and exit codes.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Instant;

use super::one_node::WAIT_TIMEOUT;

fn schednode(dir: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_schednode"));
    command.current_dir(dir).env_clear();
    command
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Runs `schednode` in a folder until it exits. Spaces separate the arguments.
fn run_schednode(dir: &Path, arguments: &str) -> Output {
    schednode(dir).args(arguments.split_whitespace()).output().unwrap()
}

#[track_caller]
fn assert_refused(output: Output, code: i32, part: &str) {
    let stderr = text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{stderr}");
    assert!(stderr.contains(part), "{part:?} is not in {stderr:?}");
    assert!(output.stdout.is_empty(), "messages belong on stderr");
}

#[test]
fn flags_override_the_environment_which_overrides_the_file() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(
        dir.path().join("n.toml"),
        "data_dir = 'file'\nslots = 1\nname = 'file'\nlabels = ['a=1']",
    )
    .unwrap();
    let output = schednode(dir.path())
        .args(["config", "--json", "--config", "n.toml", "--name", "flag"])
        .envs([
            ("SCHED_NAME", "environment"),
            ("SCHED_SLOTS", "2"),
            ("SCHED_TLS_CERT", "web.crt"),
            ("SCHED_TLS_KEY", "web.key"),
        ])
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    let config: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(config["data_dir"], "file");
    assert_eq!(config["slots"], 2);
    assert_eq!(config["name"], "flag");
    assert_eq!(config["tls_cert"], "web.crt");
    assert_eq!(config["labels"], serde_json::json!(["a=1"]));
}

#[test]
fn an_empty_variable_counts_as_unset() {
    let dir = tempfile::tempdir().unwrap();
    let shown = |variables: &[&str]| {
        let mut command = schednode(dir.path());
        command.args(["config", "--json"]).envs(variables.iter().map(|name| (name, "")));
        let output = command.output().unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
        output.stdout
    };
    let empty = ["SCHED_SLOTS", "SCHED_LISTEN", "SCHED_JOIN", "SCHED_CONFIG", "SCHED_LOG_FORMAT"];
    assert_eq!(shown(&empty), shown(&[]));
}

#[test]
fn a_stateful_set_needs_the_name_and_the_address_of_a_pod() {
    let dir = tempfile::tempdir().unwrap();
    for (arguments, expected) in [
        ("--name s-1 --peer-advertise s-1.ns.svc:7500", ""),
        ("--name other-1 --peer-advertise other-1:7500", "needs the pod's name"),
        ("--name s-1 --peer-advertise 10.0.0.1:7500", "begins with the pod's name"),
        ("--name s-1 --peer-advertise s-1:7500 --join 127.0.0.1:1", "excludes"),
    ] {
        let output = run_schednode(dir.path(), &format!("config --stateful-set s {arguments}"));
        let said = text(&output.stderr);
        assert!(
            output.status.success() == expected.is_empty() && said.contains(expected),
            "{arguments}: {said}"
        );
    }
}

#[test]
fn the_printed_configuration_is_a_valid_settings_file() {
    let dir = tempfile::tempdir().unwrap();
    let first = run_schednode(dir.path(), "config --data-dir d");
    let printed = text(&first.stdout);
    assert!(printed.contains("# --data-dir, SCHED_DATA_DIR\ndata_dir = \"d\""), "{printed}");
    std::fs::write(dir.path().join("n.toml"), &printed).unwrap();
    let again = run_schednode(dir.path(), "config --config n.toml");
    assert_eq!(text(&again.stdout), printed, "{}", text(&again.stderr));
}

#[test]
fn invalid_settings_are_rejected_before_anything_is_opened() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("bad.toml"), "data_dir = 'd'\nlisten_adress = 'x'").unwrap();
    let run = |args: &str| run_schednode(dir.path(), &format!("run {args}"));
    let shown = schednode(dir.path()).arg("config").output().unwrap();
    assert!(text(&shown.stdout).contains("\ndata_dir = \"\"\n"), "{}", text(&shown.stderr));
    assert_refused(run(""), 2, "data_dir is not set");
    assert_refused(run("--data-dir d --listen 0.0.0.0:0"), 2, "advertise is not set");
    assert_refused(run("--data-dir d --token secret"), 2, "token = \"…\": this is not a token");
    assert_refused(run("--config bad.toml"), 2, "listen_adress");
    assert_refused(run("--config none.toml"), 2, "none.toml");
    assert_refused(run("--slots many"), 2, "many");
    assert_refused(run("--no-such-flag"), 2, "--no-such-flag");
    assert!(!dir.path().join("d").exists(), "no folder was created");
    let check = run_schednode(dir.path(), "check --data-dir d");
    assert_refused(check, 2, "is not a data folder");
}

#[test]
fn new_node_fails_without_cluster_setting_or_free_port() {
    let dir = tempfile::tempdir().unwrap();
    let run = |listen: &str| {
        let arguments = format!("run --data-dir d --listen {listen} --peer-listen 127.0.0.1:0");
        run_schednode(dir.path(), &arguments)
    };
    let alone = run("127.0.0.1:0");
    assert_eq!(alone.status.code(), Some(2));
    assert!(text(&alone.stderr).contains("--initial-cluster"), "{}", text(&alone.stderr));
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let output = run(&address);
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains(&address), "{}", text(&output.stderr));
}

#[test]
fn a_cluster_on_several_machines_needs_a_key() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let arguments = "run --data-dir d --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0 \
                     --peer-advertise n1.example.org:7500 --initial-cluster n1.example.org:7500";
    let without = run_schednode(dir.path(), arguments);
    assert_refused(without, 2, "schednode key > cluster.key");

    let path = dir.path().join("cluster.key");
    let file = std::fs::File::create(&path).unwrap();
    file.set_permissions(std::fs::Permissions::from_mode(0o644)).unwrap();
    let status = schednode(dir.path()).arg("key").stdout(file).status().unwrap();
    assert!(status.success());
    // Fails if others can read the file.
    assert!(sched_trust::ClusterKey::read(&path).unwrap().is_some());
}

#[test]
fn nodes_of_a_user_on_one_machine_share_a_key() {
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path().join("home");
    let mut found = Vec::new();
    for data in ["a", "b"] {
        let mut command = schednode(dir.path());
        command.env("XDG_STATE_HOME", &home);
        let (mut node, _) = start_dev_node(command, data, Stdio::null);
        node.kill().unwrap();
        node.wait().unwrap();
        let path = sched_trust::paths::cluster_key_path(&dir.path().join(data));
        found.push(sched_trust::ClusterKey::read(&path).unwrap().unwrap().fingerprint());
    }
    let own = sched_trust::ClusterKey::read(&home.join("sched/cluster.key")).unwrap().unwrap();
    assert_eq!(found, [own.fingerprint(); 2]);
}

#[test]
fn help_has_an_example_for_every_command() {
    let dir = tempfile::tempdir().unwrap();
    for verb in ["run", "dev", "config", "key", "check"] {
        let output = run_schednode(dir.path(), &format!("{verb} --help"));
        let help = text(&output.stdout);
        assert!(
            output.status.success()
                && help.contains("Example")
                && help.contains(&format!("schednode {verb}")),
            "{help}"
        );
    }
}

#[test]
fn dev_prints_its_advice_without_a_log() {
    use std::io::{BufRead as _, BufReader};
    let dir = tempfile::tempdir().unwrap();
    let (mut node, _) = start_dev_node(schednode(dir.path()), "d", Stdio::piped);
    let mut lines = BufReader::new(node.stdout.take().unwrap()).lines().map(Result::unwrap);
    let advice = lines.find(|line| line.contains("dashboard") || line.starts_with("Ctrl-C"));
    node.kill().unwrap();
    let log = text(&node.wait_with_output().unwrap().stderr);
    assert!(advice.is_some_and(|line| line.contains(" ui ")) && !log.contains("INFO"), "{log}");
}

fn free_address() -> SocketAddr {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap()
}

/// Starts a single-node cluster that writes stdout and stderr to `output`, and waits until it
/// answers.
fn start_dev_node(
    mut command: Command,
    data_dir: &str,
    output: impl Fn() -> Stdio,
) -> (Child, SocketAddr) {
    let listen = free_address();
    let peers = free_address();
    command.args(["dev", "--data-dir", data_dir]);
    command.args(["--listen", &listen.to_string(), "--peer-listen", &peers.to_string()]);
    command.stdin(Stdio::null()).stdout(output()).stderr(output());
    let mut node = command.spawn().unwrap();
    let until = Instant::now() + WAIT_TIMEOUT;
    while !responds_to_livez(listen) {
        assert!(node.try_wait().unwrap().is_none(), "the node has exited");
        assert!(Instant::now() < until, "the node does not answer");
        std::thread::yield_now();
    }
    (node, listen)
}

/// Whether the node itself answers. A connection alone proves nothing: the system accepts it as
/// soon as the port is bound.
fn responds_to_livez(listen: SocketAddr) -> bool {
    use std::io::{Read as _, Write as _};
    let Ok(mut stream) = std::net::TcpStream::connect(listen) else {
        return false;
    };
    let request = b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    let mut answer = [0; 8];
    stream.write_all(request).is_ok()
        && stream.read_exact(&mut answer).is_ok()
        && answer == *b"HTTP/1.1"
}

#[test]
fn a_node_survives_failed_output_and_ignored_signals() {
    use rustix::process::{Pid, Signal, kill_process};
    let dir = tempfile::tempdir().unwrap();
    let full = || Stdio::from(std::fs::File::options().write(true).open("/dev/full").unwrap());
    let (mut child, listen) = start_dev_node(schednode(dir.path()), "d", full);
    let pid = Pid::from_child(&child);
    for signal in [Signal::HUP, Signal::USR1, Signal::USR2] {
        kill_process(pid, signal).unwrap();
        // An ignored signal has been delivered by the time the node answers.
        assert!(responds_to_livez(listen), "{signal:?}");
    }
    kill_process(pid, Signal::TERM).unwrap();
    let status = child.wait().unwrap();
    assert!(status.success(), "{status:?}");
}
