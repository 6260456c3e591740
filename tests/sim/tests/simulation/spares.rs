//! What a spare follower saves in a steady load, and what it may cost when it is needed.
//!
//! Tier: prove.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use sched_core::Command;
use sched_core::command::CommandWithOrigin;
use sched_raft::Replica;
use sched_sim::Host;
use tokio::time::{Instant, sleep};

use crate::slow_disks::{run_on_clusters, wait_for_leader};

const ENTRIES: u64 = 100;
/// Far less than a spare follower waits for its next batch.
const PROMPTLY: Duration = Duration::from_millis(50);

fn replica(host: &Host) -> Replica {
    host.replica().expect("it runs")
}

async fn commit(leader: &Host, entries: u64) {
    for _ in 0..entries {
        sleep(Duration::from_millis(10)).await;
        let answers = replica(leader)
            .propose_internal(vec![CommandWithOrigin::from_leader(Command::Beat)])
            .await;
        assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    }
}

/// Commits entries until a follower lacks two of them. Returns the leader, the prompt follower and
/// the spare one.
async fn begin_steady_load(hosts: &[Arc<Host>]) -> [&Arc<Host>; 3] {
    let leader = wait_for_leader(hosts, Duration::from_secs(10)).await;
    sleep(Duration::from_secs(5)).await;
    let log_end = |host: &Host| replica(host).metrics().last_log_index;
    let mut followers: Vec<_> = hosts.iter().filter(|host| host.id != leader.id).collect();
    for _ in 0..10 * ENTRIES {
        commit(leader, 1).await;
        followers.sort_by_key(|host| log_end(host));
        if log_end(followers[0]) + 2 == log_end(leader) {
            return [leader, followers[1], followers[0]];
        }
    }
    panic!("no follower is spare");
}

#[test]
fn spare_follower_gets_all_entries_in_few_appends() {
    run_on_clusters(3, async |hosts| {
        let [leader, _, spare] = begin_steady_load(hosts).await;
        let before = replica(leader).metrics();
        commit(leader, ENTRIES).await;
        let after = replica(leader).metrics();
        let appends = after.appends_sent - before.appends_sent;
        assert!(appends <= ENTRIES * 6 / 5, "{appends} appends");
        sleep(Duration::from_millis(250)).await;
        assert!(replica(spare).metrics().last_log_index >= after.last_log_index);
    });
}

#[test]
fn neither_a_read_on_the_spare_follower_nor_a_slow_disk_elsewhere_waits_for_its_batch() {
    run_on_clusters(3, async |hosts| {
        let [_, _, spare] = begin_steady_load(hosts).await;
        let began = Instant::now();
        replica(spare).read_barrier().await.expect("it reads");
        assert!(began.elapsed() < PROMPTLY, "read after {:?}", began.elapsed());

        let [leader, prompt, _] = begin_steady_load(hosts).await;
        let began = Instant::now();
        prompt.disk.slow_down(1000);
        commit(leader, 1).await;
        assert!(began.elapsed() < PROMPTLY, "committed after {:?}", began.elapsed());
    });
}

#[test]
fn spare_follower_does_not_slow_a_failover() {
    let times = RefCell::new(Vec::new());
    run_on_clusters(3, async |hosts| {
        for _ in 0..8 {
            let [leader, ..] = begin_steady_load(hosts).await;
            let began = Instant::now();
            leader.crash();
            wait_for_leader(hosts, Duration::from_secs(5)).await;
            times.borrow_mut().push(began.elapsed());
            leader.start().await;
        }
    });
    let mean = times.borrow().iter().sum::<Duration>() / times.borrow().len() as u32;
    // That is the mean of one follower's timeout, before any vote. Only the shorter of two timeouts
    // can beat it.
    assert!(mean < Duration::from_millis(875), "{mean:?}");
}
