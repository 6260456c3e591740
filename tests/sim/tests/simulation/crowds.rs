//! Liveness with more objects than any round or page of a duty takes. The leader and a prefetching
//! worker die on the way.
//!
//! Tier: prove.

use std::sync::Arc;
use std::time::Duration;

use sched_core::limits::ITEMS_PER_COMMAND_MAX;
use sched_core::tables::{Key, SchedulerMetadata, read_record};
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_proto::v1::{self, schedule::Form};
use sched_sim::{ClusterSetup, Environment, Host, Port, client_address, env};
use tokio::time::{Instant, sleep};

use crate::actor::{QUEUE, SimWorker};
use crate::recorder::Recorder;
use crate::run::block_on_seeded_runtime;

/// Objects of each kind.
const TASKS_PER_KIND: u64 = 2 * ITEMS_PER_COMMAND_MAX as u64 + 1;
/// Interval between two looks at the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

struct Cluster {
    hosts: Vec<Arc<Host>>,
    port: Port,
}

impl Cluster {
    /// Waits until the leader's counters meet a condition, and returns the leader.
    async fn wait_until(
        &self,
        what: &str,
        seconds: u64,
        holds: impl Fn(&SchedulerMetadata) -> bool,
    ) -> &Host {
        let end = Instant::now() + Duration::from_secs(seconds);
        loop {
            let leader = self.hosts.iter().find(|host| host.is_leader());
            let view = leader.and_then(|host| host.replica()).map(|replica| replica.view());
            let meta: Option<SchedulerMetadata> =
                view.and_then(|view| read_record(&view, &Key::Meta).expect("readable"));
            if let (Some(leader), true) = (leader, meta.as_ref().is_some_and(&holds)) {
                return leader;
            }
            assert!(Instant::now() < end, "not within {seconds} s: {what}; {meta:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Submits a crowd of tasks. Their replies expire after half a minute.
    async fn submit(&self, form: Form, queue: impl Fn(u64) -> String, policy: &[(&str, &str)]) {
        let leader = self.wait_until("a leader", 10, |meta| meta.level > 0).await;
        let mut client = SchedulerClient::new(self.port.channel(&client_address(leader.id)));
        let item = |n| {
            let key = v1::request_key::Key::Client(v1::ClientKey {
                expires_at_unix_ms: env().now_ms() + 30_000,
                nonce_high: env().with_rng(sched_sim::SeededRng::next_u64),
                nonce_low: n,
            });
            let kind = v1::action::Kind::Worker(v1::WorkerAction {
                queue: queue(n),
                ..v1::WorkerAction::default()
            });
            v1::SubmitRequest {
                request: Some(v1::RequestKey { key: Some(key) }),
                task: Some(v1::TaskSpec {
                    schedule: Some(v1::Schedule { form: Some(form.clone()) }),
                    action: Some(v1::Action { kind: Some(kind) }),
                    policy: policy
                        .iter()
                        .map(|(key, value)| v1::Param::new(*key, *value))
                        .collect(),
                    ..v1::TaskSpec::default()
                }),
                late_ok: true,
                advise: false,
            }
        };
        let items: Vec<_> = (0..TASKS_PER_KIND).map(item).collect();
        for items in items.chunks(500) {
            let request = v1::SubmitManyRequest { items: items.to_vec() };
            client.submit_many(request).await.expect("it is answered");
        }
    }
}

async fn run_scenario() {
    let setup = ClusterSetup { nodes: 3, snapshot_entries: 200, log_keep_entries: 100 };
    let cluster = Cluster {
        hosts: (1..=setup.nodes).map(|id| Host::new(id, setup)).collect(),
        port: Port::new("client"),
    };
    for host in &cluster.hosts {
        host.start().await;
    }
    let recorder = Arc::new(Recorder::default());
    let nodes = (1..=setup.nodes).map(client_address);
    let ports = ["w1", "w2"].map(|name| {
        let port = Port::new(name);
        SimWorker::new(name.to_owned(), nodes.clone().collect(), (2, 100), recorder.clone())
            .spawn(&port);
        port
    });
    cluster.wait_until("both workers connect", 15, |meta| meta.sessions == 2).await;

    cluster
        .submit(Form::Now(v1::NowSchedule {}), |n| format!("unserved-{n}"), &[("priority", "5")])
        .await;
    let midnight = Form::At(v1::AtSchedule { at_unix_ms: env().now_ms() + 5000 });
    cluster.submit(midnight, |_| QUEUE.to_owned(), &[("keep_for", "90s")]).await;
    cluster.wait_until("all are accepted", 1, |meta| meta.tasks == 2 * TASKS_PER_KIND).await;
    let leader = cluster.wait_until("the burst begins", 6, |meta| meta.finished > 0).await;
    leader.crash();
    ports[0].life.cancel();
    cluster.wait_until("all are fired", 3, |meta| meta.waiting == 0).await;
    // Less than the dispatcher's periodic search, which would hide a lost wake-up.
    cluster.wait_until("all are assigned", 6, |meta| meta.ready == TASKS_PER_KIND).await;
    cluster
        .wait_until("the dead worker's runs are repeated", 60, |meta| {
            meta.finished == TASKS_PER_KIND
        })
        .await;
    cluster
        .wait_until("runs and replies expire", 95, |meta| {
            (meta.tasks, meta.requests) == (TASKS_PER_KIND, 0)
        })
        .await;
}

#[test]
fn leader_background_jobs_finish_backlogs_larger_than_one_batch() {
    for seed in 0..3u64 {
        block_on_seeded_runtime(seed, async {
            let env = Environment::install(seed, None);
            run_scenario().await;
            assert_eq!(env.findings(), [""; 0], "seed {seed}");
        });
    }
}
