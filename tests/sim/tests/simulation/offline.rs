//! Local tasks while their worker is cut off, restarted or has its clock stepped, and while the
//! cluster has no majority.
//!
//! Tier: prove.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sched_core::run::{Run, RunState};
use sched_core::tables::keys;
use sched_core::task::DeliveryGuarantee;
use sched_core::{TaskId, Timestamp};
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_proto::v1::{self, schedule::Form};
use sched_sim::{ClusterSetup, Environment, Host, Port, client_address};
use tokio::time::sleep;

use crate::actor::SimWorker;
use crate::faults::WorkerHandle;
use crate::run::block_on_seeded_runtime;

/// Period of the tasks. It is longer than the time in which a worker notices that it is alone, and
/// faults often begin at its multiples.
const PERIOD_MS: i64 = 20_000;
const FAULTS_PER_SEED: usize = 5;
const WORKER: &str = "w1";

/// Policies of the tasks: as imported from cron, as imported from systemd, for each worker, and one
/// that needs no grant of its own.
const POLICIES: [&[(&str, &str)]; 4] = [
    &[("require", "host=w1"), ("overlap", "allow"), ("missed", "skip")],
    &[("require", "host=w1"), ("overlap", "queue-one"), ("missed", "latest")],
    &[("each_worker", "true"), ("overlap", "allow")],
    &[
        ("require", "host=w1"),
        ("overlap", "queue-all"),
        ("delivery", "at-least-once"),
        ("lease", "10s"),
    ],
];

fn request(env: &Environment, policy: &[(&str, &str)]) -> v1::SubmitRequest {
    let nonce_high = env.with_rng(sched_sim::SeededRng::next_u64);
    let key = v1::ClientKey { expires_at_unix_ms: env.now_ms() + 30_000, nonce_high, nonce_low: 0 };
    let every = v1::EverySchedule { every_ms: PERIOD_MS.unsigned_abs(), anchor_unix_ms: Some(0) };
    let command = v1::CommandAction { argv: vec!["true".to_owned()], ..Default::default() };
    let task = v1::TaskSpec {
        schedule: Some(v1::Schedule { form: Some(Form::Every(every)) }),
        action: Some(v1::Action { kind: Some(v1::action::Kind::Command(command)) }),
        // Computing the due times of a whole week would take most of the test's time.
        bounds: Some(v1::Bounds { count: Some(100), ..Default::default() }),
        policy: policy.iter().map(|(key, value)| v1::Param::new(*key, *value)).collect(),
        ..Default::default()
    };
    let request = Some(v1::RequestKey { key: Some(v1::request_key::Key::Client(key)) });
    v1::SubmitRequest { request, task: Some(task), ..Default::default() }
}

/// Runs one seed, and returns the number of offline starts. With an odd seed, the worker also
/// crashes and its clock is stepped, so that an occurrence may be lost, as under cron.
async fn run_scenario(seed: u64) -> usize {
    let env = Environment::install(seed, None);
    let mut chance = env.fork_rng();
    let is_steady = seed.is_multiple_of(2);
    let setup = ClusterSetup { nodes: 3, snapshot_entries: 200, log_keep_entries: 100 };
    let hosts: Vec<Arc<Host>> = (1..=setup.nodes).map(|id| Host::new(id, setup)).collect();
    for host in &hosts {
        host.start().await;
    }
    let nodes = (1..=setup.nodes).map(client_address).collect();
    let worker =
        WorkerHandle::new(SimWorker::new(WORKER.to_owned(), nodes, (16, 0), Arc::default()));
    let leader = || hosts.iter().find(|host| host.is_leader()).expect("a leader");
    sleep(Duration::from_secs(10)).await;
    for policy in POLICIES {
        let mut client =
            SchedulerClient::new(Port::new("client").channel(&client_address(leader().id)));
        client.submit(request(&env, policy)).await.expect("it is accepted");
    }
    sleep(Duration::from_secs(2)).await;
    let first = env.now_ms() / PERIOD_MS + 1;

    for _ in 0..FAULTS_PER_SEED {
        // Half of the faults catch an assignment or a grant in flight.
        let spread_ms = if chance.chance_permille(500) { 40 } else { PERIOD_MS.unsigned_abs() };
        sleep(Duration::from_millis(
            (PERIOD_MS - env.now_ms() % PERIOD_MS).unsigned_abs() + chance.next_below(spread_ms),
        ))
        .await;
        let crashed = if chance.chance_permille(400) { &hosts[1..] } else { &[] };
        for host in crashed {
            host.crash();
        }
        let links = hosts.iter().flat_map(|host| {
            [(host.name.clone(), WORKER.to_owned()), (WORKER.to_owned(), host.name.clone())]
        });
        env.set_cut_links("partition", links.filter(|_| crashed.is_empty()).collect());
        for _ in 0..chance.range(1, 4) {
            sleep(Duration::from_millis(chance.range(1, 30_000))).await;
            if !is_steady && chance.chance_permille(500) {
                worker.crash(false);
                sleep(Duration::from_millis(chance.range(5, 3000))).await;
                worker.start();
            } else if !is_steady {
                env.set_wall_offset(WORKER, chance.next_below(120_000).cast_signed() - 60_000);
            }
        }
        env.heal_all_links();
        for host in crashed {
            host.start().await;
        }
    }
    let last = env.now_ms() / PERIOD_MS + 3;
    sleep(Duration::from_secs(100)).await;

    let view = leader().replica().expect("it runs").view();
    let mut counts = BTreeMap::<_, (usize, usize)>::new();
    // An at-least-once run starts again if its lease expires. An offline start has another run id,
    // so it still counts beside that run.
    let mut starts = worker.actor.command_starts.lock().clone();
    let mut seen = BTreeSet::new();
    starts.retain(|job| seen.insert(job.run) || job.delivery == DeliveryGuarantee::AtMostOnce);
    for job in &starts {
        counts.entry((job.run.task, job.scheduled_at)).or_default().0 += 1;
    }
    for run in keys::Run::prefix().values::<Run>(&view, usize::MAX).expect("readable") {
        counts.entry((run.id.task, run.scheduled_at)).or_default().1 +=
            usize::from(run.state == RunState::Finished && !run.is_parent());
    }
    for (task, period) in (1..=POLICIES.len() as u64)
        .flat_map(|task| (first..=last).map(move |period| (task, period)))
    {
        let at = Timestamp::from_millis(period * PERIOD_MS);
        let found = counts.get(&(TaskId(task), at)).copied().unwrap_or_default();
        let is_right = found == (1, 1) || found == (0, 0) && !is_steady;
        assert!(
            is_right,
            "seed {seed}: starts and finished runs of task {task} at {at}: {found:?}\n{}",
            env.event_log()
        );
    }
    assert_eq!(env.findings(), Vec::<String>::new(), "seed {seed}");
    starts.iter().filter(|job| job.token.is_offline()).count()
}

#[test]
fn each_occurrence_of_a_local_task_has_one_start_and_one_run() {
    let number =
        |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let (first, count): (u64, u64) = (number("SIM_SEED", 0), number("SIM_SEEDS", 40));
    let offline: usize =
        (first..first + count).map(|seed| block_on_seeded_runtime(seed, run_scenario(seed))).sum();
    println!("simulation: {offline} starts without the cluster in {count} seeds");
    assert!(offline > 0);
}
