//! Invalid peers and failed nodes.

use std::net::SocketAddr;

use sched_proto::peer;
use sched_trust::NodeKey;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::{Code, Status};

use super::support::*;
use crate::log::UNAPPLIED_BYTES_MAX;
use crate::types::EncodedCommands;

async fn send_and_wait_for_close(address: SocketAddr, parts: &[&[u8]]) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    for part in parts {
        stream.write_all(part).await.unwrap();
    }
    // A clean close and a reset are both fine.
    let _ = wait_or_panic("the end of the connection", stream.read_to_end(&mut Vec::new())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_bytes_close_only_their_connection() {
    let mut cluster = Cluster::start_and_bootstrap(1, |_| {}).await;
    let address = cluster.nodes[0].address;
    for garbage in [
        &b"GET / HTTP/1.1\r\nhost: x\r\n\r\n"[..],
        &[0xff; 4096],
        b"PRI * HTTP/2.0\r\n\r\nXX\r\n\r\nnonsense",
        // A TLS record that is not a handshake.
        &[22; 4096],
    ] {
        send_and_wait_for_close(address, &[garbage]).await;
    }
    // The preface, then invalid frames.
    send_and_wait_for_close(address, &[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &[0x55; 1024]]).await;
    // Half of the preface, then nothing.
    send_and_wait_for_close(address, &[b"PRI * HTTP/2.0"]).await;
    submit_one(cluster.replica(0)).await.unwrap();
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misrouted_messages_are_refused() {
    let mut cluster = Cluster::start_and_bootstrap(1, |_| {}).await;
    let replica = cluster.replica(0).clone();
    let node = replica.node().0;
    let name = replica.core().peers.cluster().unwrap().to_vec();
    let good = peer::Route { cluster: name.into(), from: 5, to: node, ..Default::default() };
    let sender = identity(&CLUSTER_KEY, &NodeKey::generate().unwrap(), 5);
    let mut client = client_with_identity(sender, cluster.nodes[0].address);

    let ballot = |term, node, committed| Some(peer::Ballot { term, node, committed });
    let altered = |change: fn(&mut peer::Route)| {
        let mut route = good.clone();
        change(&mut route);
        Some(route)
    };

    for bad in [
        None,
        altered(|route| route.cluster = vec![1; 16].into()),
        altered(|route| route.to += 1),
        altered(|route| route.from = route.to),
    ] {
        let assert_refused =
            |status: Status| assert_eq!(status.code(), Code::FailedPrecondition, "{bad:?}");
        let request = peer::VoteRequest {
            route: bad.clone(),
            ballot: ballot(1, 5, false),
            last: None,
            transfer: false,
        };
        assert_refused(client.pre_vote(request.clone()).await.unwrap_err());
        assert_refused(client.vote(request).await.unwrap_err());

        let append = peer::AppendRequest { route: bad.clone(), ..Default::default() };
        assert_refused(client.append(futures::stream::iter([append.clone()])).await.unwrap_err());
        let mut replies =
            client.append_stream(tokio_stream::iter([append])).await.unwrap().into_inner();
        assert_refused(replies.message().await.unwrap_err());

        let head = peer::SnapshotHead { route: bad.clone(), ..Default::default() };
        let part = peer::SnapshotPart { part: Some(peer::snapshot_part::Part::Head(head)) };
        assert_refused(client.snapshot(tokio_stream::iter([part])).await.unwrap_err());
        let read = peer::ReadIndexRequest { route: bad.clone(), has_watcher: false };
        assert_refused(client.read_index(read).await.unwrap_err());
    }

    // A valid route with invalid content is refused, and the node keeps running.
    let entries = vec![bytes::Bytes::from_static(b"no record")];
    let append = peer::AppendRequest {
        route: Some(good.clone()),
        ballot: ballot(1, 5, true),
        entries,
        ..Default::default()
    };
    assert_eq!(
        client.append(futures::stream::iter([append])).await.unwrap_err().code(),
        Code::InvalidArgument
    );

    let vote = peer::VoteRequest {
        route: Some(good),
        ballot: ballot(9, 6, false),
        last: None,
        transfer: false,
    };
    assert_eq!(
        client.vote(vote).await.unwrap_err().code(),
        Code::InvalidArgument,
        "a candidate asks for itself"
    );

    assert!(replica.metrics().peer_refused >= 4 * 6);
    submit_one(&replica).await.unwrap();
    drop((client, replica));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_entry_stops_the_node_with_advice() {
    let mut cluster =
        Cluster::start_and_bootstrap(1, |options| options.propose_timeout_ms = 2_000).await;
    let replica = cluster.replica(0).clone();
    submit_one(&replica).await.unwrap();
    let junk = EncodedCommands(bytes::Bytes::from_static(b"written by a release of the future"));
    replica.core().raft.write(junk).await.unwrap();
    let fatal = cluster.nodes[0].fatal.subscribe();
    let told = wait_for_value("the fatal hook", fatal, |told| !told.is_empty()).await;
    assert_eq!(told.len(), 1);
    let error = &told[0];
    let folder = cluster.nodes[0].dir.path().display().to_string();
    assert!(error.problem.contains("cannot be read by this release"), "{error}");
    assert!(error.to_string().contains(&folder), "{error}");
    assert!(submit_one(&replica).await.is_err());
    drop(replica);
    cluster.stop_all().await;
}

/// A follower whose folder was replaced with an older copy gets its entries again, and the leader
/// reports that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_with_restored_log_is_reported_and_catches_up() {
    let mut cluster = Cluster::start_and_bootstrap(3, |_| {}).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower(leader);
    submit_one(cluster.replica(leader)).await.unwrap();

    cluster.stop(follower).await;
    let backup = tempfile::tempdir().unwrap();
    copy_tree(cluster.nodes[follower].dir.path(), backup.path());
    let replica = cluster.start(follower).await;
    submit_many(cluster.replica(leader), 20).await;

    // The leader detects the loss only of entries whose acknowledgement it has received.
    let leads = cluster.replica(leader).clone();
    let lags = replica.node();
    let acknowledged = || {
        let mut members = leads.members().into_iter();
        members.any(|member| member.node == lags && member.lag_entries == Some(0))
    };
    wait_until("the leader to hear that the follower has everything", acknowledged).await;
    drop(leads);
    drop(replica);

    cluster.stop(follower).await;
    std::fs::remove_dir_all(cluster.nodes[follower].dir.path()).unwrap();
    copy_tree(backup.path(), cluster.nodes[follower].dir.path());
    drop(cluster.start(follower).await);

    let before = cluster.replica(leader).metrics().term;
    submit_many(cluster.replica(leader), 20).await;
    let has_caught_up = || {
        let mut members = cluster.replica(leader).members().into_iter();
        members.any(|member| member.was_rolled_back && member.lag_entries == Some(0))
    };
    wait_until("the follower to get its entries again", has_caught_up).await;
    submit_one(cluster.replica(leader)).await.unwrap();
    assert_eq!(cluster.replica(leader).metrics().term, before, "the leader did not change");
    assert!(cluster.nodes[leader].fatal.borrow().is_empty());
    cluster.stop_all().await;
}

fn copy_tree(from: &std::path::Path, to: &std::path::Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name())).unwrap();
        if path.is_dir() {
            copy_tree(&path, &to.join(name));
        } else {
            std::fs::copy(&path, to.join(name)).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_that_cannot_apply_takes_a_bounded_part_of_the_log() {
    const TASK_BYTES: usize = 60_000;
    static APPLY_GATE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let mut cluster = Cluster::start_and_bootstrap(1, |_| {}).await;
    let leader = cluster.replica(cluster.leader().await).clone();
    let mut node = Node::new();
    let join_with_gate = |options: &mut crate::Options| {
        options.join = vec![cluster.nodes[0].address.to_string()];
        // Entries of this size are applied on a blocking thread.
        options.apply = |view, at, entry| {
            drop(futures::executor::block_on(tokio::task::unconstrained(APPLY_GATE.lock())));
            sched_core::apply::apply_entry(view, at, entry)
        };
    };
    let follower = node.start(join_with_gate).await;
    wait_for_task(&follower, submit_one(&leader).await.unwrap()).await;

    let gate = APPLY_GATE.lock().await;
    for _ in 0..4 * UNAPPLIED_BYTES_MAX / TASK_BYTES as u64 {
        propose_one(&leader, submit_item(new_request_key(), TASK_BYTES)).await.unwrap();
    }
    let taken = follower.core().log.sizes().bytes_after(0);
    drop(gate);
    // Beyond the limit, it may have the appends that were in flight.
    assert!(taken < 3 * UNAPPLIED_BYTES_MAX, "{taken} bytes");
    wait_applied(&follower, leader.core().board.applied().index).await;
    drop((leader, follower));
    node.stop().await;
    cluster.stop_all().await;
}

// Tier: ci.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_is_stalled_while_the_runtime_of_its_services_runs_no_task() {
    let cluster = Cluster::start_and_bootstrap(1, |_| {}).await;
    let replica = cluster.replica(0);

    // Nothing drives this runtime.
    let blocked = tokio::runtime::Builder::new_current_thread().build().unwrap();
    replica.watch_services(blocked.handle().clone());

    let has_stall = async |expected| {
        let mut checks = tokio::time::interval(std::time::Duration::from_millis(50));
        while replica.stall() != expected {
            checks.tick().await;
        }
    };
    wait_or_panic("the stall", has_stall(Some(crate::role::Stall::Services))).await;
    blocked.shutdown_background();
    wait_or_panic("its end", has_stall(None)).await;
}
