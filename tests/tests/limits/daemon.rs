//! Invalid flags and files, and ports in use, at the start of the daemon.

use std::net::TcpListener;
use std::path::Path;
use std::process::Output;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::cli::combined_output;
use sched_tests::{binaries, keys, ports};
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::timeout;

/// Longest time for a daemon that cannot run to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs `schednode`, which must exit by itself.
async fn schednode(
    arguments: &[&str],
    environment: &[(&str, &str)],
) -> Result<(Option<i32>, String)> {
    let home = TempDir::new_in(binaries::scratch_folder()?)?;
    let mut command = Command::new(binaries::path("schednode")?);
    keys::isolate_environment(&mut command, home.path());
    command
        .args(arguments)
        .envs(environment.iter().copied())
        .stdin(std::process::Stdio::null())
        .kill_on_drop(true);
    let output: Output = timeout(EXIT_TIMEOUT, command.output())
        .await
        .with_context(|| format!("schednode {arguments:?} does not exit"))??;
    let said = combined_output(&output);
    Ok((output.status.code(), said))
}

async fn expect_start_failure(
    arguments: &[&str],
    environment: &[(&str, &str)],
    parts: &[&str],
) -> Result<()> {
    let (code, said) = schednode(arguments, environment).await?;
    let line = format!("schednode {arguments:?} {environment:?} ended with {code:?}: {said}");
    ensure!(code.is_some_and(|code| code != 0), "expected a failure: {line}");
    ensure!(!said.contains("panicked"), "panicked: {line}");
    for part in parts {
        ensure!(said.contains(part), "expected {part:?}: {line}");
    }
    Ok(())
}

fn path_to_string(path: &Path) -> String {
    path.display().to_string()
}

#[tokio::test]
async fn invalid_settings_are_rejected_by_name() -> Result<()> {
    let folder = TempDir::new_in(binaries::scratch_folder()?)?;
    let data = path_to_string(&folder.path().join("data"));
    let free = ports::free(2)?;
    let client = format!("127.0.0.1:{}", free[0]);
    let peer = format!("127.0.0.1:{}", free[1]);
    let base = ["run", "--data-dir", &data, "--listen", &client, "--peer-listen", &peer];
    let open = format!("0.0.0.0:{}", free[0]);
    let open_peer = format!("0.0.0.0:{}", free[1]);
    let far = format!("node1:{}", free[1]);
    expect_start_failure(&["run"], &[], &["--data-dir"]).await?;
    // A node that other machines can reach needs a key.
    for (listen, peer_listen, member) in [(&open, &peer, &peer), (&client, &open_peer, &far)] {
        let line = format!(
            "run --listen {listen} --peer-listen {peer_listen} --advertise node1:7400 \
             --peer-advertise {member} --initial-cluster {member}"
        );
        let args: Vec<&str> = line.split(' ').chain(["--data-dir", &data]).collect();
        expect_start_failure(&args, &[], &["schednode key", "token create"]).await?;
    }
    for (more, parts) in [
        (&["--frobnicate"][..], &["--frobnicate"][..]),
        (
            &["--initial-cluster", "127.0.0.1:1,127.0.0.1:2"],
            &["initial_cluster", "does not contain"],
        ),
        (&["--initial-cluster", &peer, "--join", "127.0.0.1:1"], &["join", "initial_cluster"]),
        (&["--initial-cluster", "nonsense"], &["initial_cluster", "host:port"]),
        (&["--slots", "100000"], &["slots", "10000"]),
        (&["--election-timeout", "0s"], &["election_timeout"]),
        (&["--labels", "nonsense"], &["labels", "key=value"]),
        (&["--log", "a=b=c"], &["log"]),
        (&["--config", "/no/such/file.toml"], &["/no/such/file.toml"]),
    ] {
        expect_start_failure(&[&base[..], more].concat(), &[], parts).await?;
    }
    expect_start_failure(
        &base,
        &[("SCHED_INITIAL_CLUSTER", "nonsense")],
        &["initial_cluster", "host:port"],
    )
    .await?;
    // Neither a cluster to form nor one to join.
    expect_start_failure(&base, &[], &["initial"]).await?;
    Ok(())
}

#[tokio::test]
async fn startup_error_names_the_unusable_file_or_port() -> Result<()> {
    let folder = TempDir::new_in(binaries::scratch_folder()?)?;
    let free = ports::free(2)?;
    let client = format!("127.0.0.1:{}", free[0]);
    let peer = format!("127.0.0.1:{}", free[1]);
    let base = ["run", "--listen", &client, "--peer-listen", &peer, "--initial-cluster", &peer];

    let config = folder.path().join("node.toml");
    std::fs::write(&config, "listn = '127.0.0.1:1'\n")?;
    expect_start_failure(
        &[&base[..], &["--config", &path_to_string(&config)]].concat(),
        &[],
        &["node.toml", "listn"],
    )
    .await?;

    let file = folder.path().join("file");
    std::fs::write(&file, "not a folder")?;
    expect_start_failure(
        &[&base[..], &["--data-dir", &path_to_string(&file)]].concat(),
        &[],
        &[&path_to_string(&file)],
    )
    .await?;
    expect_start_failure(
        &["check", "--data-dir", &path_to_string(&folder.path().join("nowhere"))],
        &[],
        &["nowhere"],
    )
    .await?;

    let data = path_to_string(&folder.path().join("data"));
    for address in [&client, &peer] {
        let _taken = TcpListener::bind(address)?;
        expect_start_failure(
            &[&base[..], &["--data-dir", &data]].concat(),
            &[],
            &[address, "in use"],
        )
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn flags_override_environment_and_file() -> Result<()> {
    let folder = TempDir::new_in(binaries::scratch_folder()?)?;
    let config = folder.path().join("node.toml");
    std::fs::write(&config, "slots = 3\nname = 'from-file'\nlog = 'debug'\n")?;
    let config = path_to_string(&config);
    let arguments = ["config", "--config", &config, "--data-dir", "/d", "--slots", "5"];
    let (code, printed) =
        schednode(&arguments, &[("SCHED_NAME", "from-environment"), ("SCHED_SLOTS", "4")]).await?;
    ensure!(code == Some(0), "{printed}");
    for line in ["slots = 5", "name = \"from-environment\"", "log = \"debug\"", "data_dir = \"/d\""]
    {
        ensure!(
            printed.contains(line),
            "expected {line:?}: flag, then environment, then file: {printed}"
        );
    }
    Ok(())
}
