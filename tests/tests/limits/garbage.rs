//! Invalid bytes on every port must close the connection and not harm the node.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use sched_tests::{Cluster, Plan, http, scenario};
use sched_trust::Fingerprint;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::{SCENARIO_TIMEOUT, check_task_count_and_health};

/// Longest time for an invalid connection to be closed; the daemon's own timeouts are 10 s.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(45);
/// Idle connections per port.
const IDLE_CONNECTIONS_PER_PORT: usize = 300;
/// Fixed, so that a failure is reproducible.
const SEED: u64 = 0x5eed;

/// HTTP/2 connection preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Returns invalid input for a port, with descriptions.
fn samples() -> Vec<(&'static str, Vec<u8>)> {
    let mut rng = StdRng::seed_from_u64(SEED);
    let mut random = |length: usize| {
        let mut bytes = vec![0; length];
        rng.fill_bytes(&mut bytes);
        bytes
    };
    let after = |bytes: Vec<u8>| [PREFACE, &bytes].concat();
    // A frame header that announces 16 MiB.
    let large = |kind: u8| after(vec![0xff, 0xff, 0xff, kind, 0, 0, 0, 0, 1]);
    vec![
        ("a byte", vec![0]),
        ("nothing but zeros", vec![0; 1 << 16]),
        ("random bytes", random(1 << 20)),
        ("a little randomness", random(24)),
        ("the preface alone", PREFACE.to_vec()),
        ("half the preface", PREFACE[..12].to_vec()),
        ("random bytes after the preface", after(random(1 << 16))),
        ("a data frame of 16 MiB", large(0)),
        ("headers of 16 MiB", large(1)),
        ("settings of 16 MiB", large(4)),
        (
            "an endless header block",
            after(
                [&[0, 0, 4, 4, 0, 0, 0, 0, 0][..], &[0, 0x40, 0, 1, 0, 0, 0, 0, 1].repeat(2000)]
                    .concat(),
            ),
        ),
        ("a TLS greeting", vec![0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3]),
        ("HTTP/1 without end", b"GET /livez HTTP/1.1\r\nHost: localhost\r\n".to_vec()),
        (
            "HTTP/1 with a header of 1 MiB",
            [b"GET / HTTP/1.1\r\nX: ".as_slice(), &[b'a'; 1 << 20]].concat(),
        ),
        (
            "HTTP/1 with a body that does not come",
            b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000000\r\n\r\n".to_vec(),
        ),
        ("not quite HTTP", b"GET GET GET\r\n\r\n\r\n".to_vec()),
        ("another protocol", b"*1\r\n$4\r\nPING\r\n".to_vec()),
        ("text", "ÄÖÜ 漢字 \r\n".repeat(1000).into_bytes()),
    ]
}

#[test]
fn invalid_bytes_close_the_connection_but_not_the_node() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let leader = cluster.leader().await?;
        let term = cluster.nodes[leader].status().await?.term;
        let samples = samples();
        // Concurrently: each waits for a timeout of the node, and must not delay the others.
        let ports = ports(cluster);
        let pairs =
            ports.iter().flat_map(|address| samples.iter().map(move |sample| (address, sample)));
        let key = cluster.keys.admin().cluster;
        let all = join_all(pairs.map(|(address, (what, bytes))| async move {
            let sent = send(address, key, bytes).await;
            sent.with_context(|| format!("{what} to {address}"))
        }));
        all.await.into_iter().collect::<Result<Vec<()>>>()?;
        check_task_count_and_health(cluster, 0).await?;
        ensure!(
            cluster.nodes[leader].status().await?.term == term,
            "the leader was deposed by garbage"
        );
        Ok(())
    });
}

#[test]
fn unknown_paths_are_reported() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let admin = cluster.keys.admin();
        let (status, body) = http::get(&node.client, "/nowhere").await?;
        ensure!(status == 400 && body.contains("requires TLS"), "{status}: {body}");
        let (status, body) = node.get("/nowhere").await?;
        ensure!(status == 404 && body.contains("/livez"), "{status}: {body}");
        // A gRPC call gets status 12, unimplemented.
        let call = format!(
            "POST /other.Service/Call HTTP/1.1\r\n\
             Host: localhost\r\n\
             Authorization: Bearer {}\r\n\
             Content-Type: application/grpc\r\n\
             Content-Length: 0\r\n\
             Connection: close\r\n\
             \r\n",
            *admin.to_text()
        );
        let stream = http::connect(&node.client, admin.cluster).await?;
        let answer = timeout(CLOSE_TIMEOUT, http::send(stream, &call)).await??;
        let answer = String::from_utf8_lossy(&answer);
        ensure!(answer.contains("grpc-status: 12"), "{answer}");
        check_task_count_and_health(cluster, 0).await
    });
}

#[test]
fn idle_connections_are_closed_and_harmless() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let mut idle = Vec::new();
        for address in ports(cluster) {
            for _ in 0..IDLE_CONNECTIONS_PER_PORT {
                idle.push(TcpStream::connect(&address).await?);
            }
        }
        // Other clients are still served.
        cluster.cli_ok(&["status"]).await?;
        let ends = join_all(idle.into_iter().map(|stream| send_and_wait_for_close(stream, &[])));
        ends.await.into_iter().collect::<Result<Vec<()>>>()?;
        check_task_count_and_health(cluster, 0).await
    });
}

#[test]
fn reset_connections_leak_no_file_descriptors() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let pid = cluster.nodes[0].pid()?;
        let before = open_files(pid)?;
        for address in ports(cluster) {
            for (_, bytes) in samples() {
                let mut stream = TcpStream::connect(&address).await?;
                // Ignore errors: the reset loses data on purpose.
                let _ = stream.write_all(&bytes[..bytes.len() / 2]).await;
                stream.set_zero_linger()?;
            }
        }
        sched_tests::eventually("the connections are closed", CLOSE_TIMEOUT, async || {
            let now = open_files(pid)?;
            ensure!(now <= before + 20, "{before} open files before, {now} now");
            Ok(())
        })
        .await?;
        check_task_count_and_health(cluster, 0).await
    });
}

/// Returns all addresses on which nodes listen.
fn ports(cluster: &Cluster) -> Vec<String> {
    cluster.nodes.iter().flat_map(|node| [node.client.clone(), node.peer.clone()]).collect()
}

/// Sends bytes to a port, as they are and within TLS, and waits until the node closes both
/// connections.
async fn send(address: &str, key: Fingerprint, bytes: &[u8]) -> Result<()> {
    let plain = async { send_and_wait_for_close(TcpStream::connect(address).await?, bytes).await };
    let within = async {
        let stream = http::connect(address, key).await.context("the handshake")?;
        send_and_wait_for_close(stream, bytes).await.context("within TLS")
    };
    futures::try_join!(plain, within).map(drop)
}

/// Waits until the node closes the connection, and ignores its response.
async fn send_and_wait_for_close(stream: impl AsyncRead + AsyncWrite, bytes: &[u8]) -> Result<()> {
    let (mut read, mut write) = tokio::io::split(stream);
    let talk = async {
        // The connection may be closed while sending.
        let _ = write.write_all(bytes).await;
        let mut answer = vec![0; 64 * 1024];
        // A reset also closes the connection.
        while read.read(&mut answer).await.unwrap_or(0) > 0 {}
    };
    timeout(CLOSE_TIMEOUT, talk).await.context("the connection is still open")
}

fn open_files(pid: u32) -> Result<usize> {
    Ok(std::fs::read_dir(format!("/proc/{pid}/fd"))?.count())
}
