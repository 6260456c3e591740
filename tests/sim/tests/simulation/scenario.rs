//! A cluster for scenarios, which follow one kind of fault from its beginning to its repair. The
//! seed chooses the details, such as the nodes that are hit and the order of events.

use std::sync::Arc;
use std::time::Duration;

use sched_core::tables::{Pair, Table, View};
use sched_core::task::Task;
use sched_proto::v1::access_client::AccessClient;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_proto::v1::{self, schedule::Form};
use sched_raft::Channel;
use sched_sim::{ClusterSetup, Environment, Host, Port, SeededRng, client_address};
use sched_storage::StateView;
use tokio::time::{Instant, sleep, timeout};

use crate::actor::SimWorker;
use crate::faults::WorkerHandle;
use crate::run::block_on_seeded_runtime;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout of one try of a request, as in the client library.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);

/// Time for anything that is expected to happen, unless the scenario promises a shorter one.
pub(crate) const PATIENCE: Duration = Duration::from_secs(90);

/// Greater than every key.
const KEY_UPPER_BOUND: [u8; 33] = [0xff; 33];

/// Runs a scenario on a new cluster of three nodes for each seed. CI runs the first `ci_seeds`, and
/// the proof ten times as many.
pub(crate) fn run_scenario(ci_seeds: u64, scenario: impl AsyncFn(&Scenario)) {
    let is_proof = std::env::var_os("PROVE").is_some();
    let seeds = if is_proof { 10 * ci_seeds } else { ci_seeds };

    for seed in 0..seeds {
        block_on_seeded_runtime(seed, async {
            let cluster = Scenario::start(seed).await;
            scenario(&cluster).await;
            cluster.require(cluster.env.has_no_findings(), "no invariant is violated");
        });
    }
}

/// The cluster of one seed.
pub(crate) struct Scenario {
    pub(crate) env: Arc<Environment>,
    pub(crate) hosts: Vec<Arc<Host>>,
    port: Port,
}

impl Scenario {
    async fn start(seed: u64) -> Self {
        let env = Environment::install(seed, None);
        let setup = ClusterSetup { nodes: 3, snapshot_entries: 40, log_keep_entries: 20 };
        let hosts: Vec<_> = (1..=setup.nodes).map(|id| Host::new(id, setup)).collect();
        for host in &hosts {
            host.start().await;
        }

        let cluster = Self { env, hosts, port: Port::new("client") };
        cluster.leader().await;
        cluster
    }

    /// Fails the test with the event log, unless `holds`.
    #[track_caller]
    pub(crate) fn require(&self, holds: bool, expectation: &str) {
        let seed = self.env.seed;
        assert!(holds, "{}\nseed {seed}: expected that {expectation}", self.env.event_log());
    }

    /// Waits until `find` returns a value. Fails the test if that takes longer than `within`.
    pub(crate) async fn wait_for<T>(
        &self,
        expectation: &str,
        within: Duration,
        find: impl AsyncFn() -> Option<T>,
    ) -> T {
        let deadline = Instant::now() + within;
        loop {
            if let Some(found) = find().await {
                return found;
            }
            self.require(Instant::now() < deadline, &format!("{expectation} within {within:?}"));
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until `holds` returns true. Fails the test if that takes longer than `within`.
    pub(crate) async fn wait_until(
        &self,
        expectation: &str,
        within: Duration,
        holds: impl AsyncFn() -> bool,
    ) {
        self.wait_for(expectation, within, async || holds().await.then_some(())).await;
    }

    /// Waits for a leader, and returns it.
    pub(crate) async fn leader(&self) -> Arc<Host> {
        let find_leader = async || self.hosts.iter().find(|host| host.is_leader()).cloned();
        self.wait_for("a node leads", PATIENCE, find_leader).await
    }

    /// Returns the nodes other than `host`.
    pub(crate) fn others(&self, host: &Host) -> Vec<Arc<Host>> {
        self.hosts.iter().filter(|other| other.id != host.id).cloned().collect()
    }

    /// Returns the leader's tables.
    pub(crate) async fn view(&self) -> StateView {
        self.leader().await.replica().expect("a leader runs").view()
    }

    pub(crate) fn client(&self, host: &Host) -> SchedulerClient<Channel> {
        SchedulerClient::new(self.port.channel(&client_address(host.id)))
    }

    pub(crate) fn access_client(&self, host: &Host) -> AccessClient<Channel> {
        AccessClient::new(self.port.channel(&client_address(host.id)))
    }

    /// Starts a worker that executes commands.
    pub(crate) fn start_worker(&self, name: &str) -> Arc<WorkerHandle> {
        let nodes = self.hosts.iter().map(|host| client_address(host.id)).collect();
        let slots = 8;
        let prefetch = 0;
        WorkerHandle::new(SimWorker::new(name.to_owned(), nodes, (slots, prefetch), Arc::default()))
    }

    /// Returns a new request key, which is valid by the clocks of the nodes.
    pub(crate) fn request_key(&self) -> Option<v1::RequestKey> {
        let key = v1::ClientKey {
            expires_at_unix_ms: self.env.wall_ms(&self.hosts[0].name) + 300_000,
            nonce_high: self.env.with_rng(SeededRng::next_u64),
            nonce_low: 0,
        };
        Some(v1::RequestKey { key: Some(v1::request_key::Key::Client(key)) })
    }

    /// Submits a task, and repeats the request on each node in turn until it is acknowledged.
    /// Returns the task's id.
    pub(crate) async fn submit(&self, task: v1::TaskSpec) -> u64 {
        let request = v1::SubmitRequest {
            request: self.request_key(),
            task: Some(task),
            ..Default::default()
        };

        let try_each_node = async || {
            for host in &self.hosts {
                let mut client = self.client(host);
                if let Ok(Ok(reply)) =
                    timeout(REQUEST_TIMEOUT, client.submit(request.clone())).await
                {
                    return Some(reply.into_inner().id);
                }
            }
            None
        };
        self.wait_for("a task is accepted", PATIENCE, try_each_node).await
    }

    /// Returns the descriptions of the tasks that the leader has.
    pub(crate) async fn task_descriptions(&self) -> Vec<String> {
        let tasks = sched_core::tables::keys::Task::prefix().values(&self.view().await, usize::MAX);
        let tasks: Vec<Task> = tasks.expect("the tables are readable");
        tasks.into_iter().map(|task| task.spec.description).collect()
    }

    /// Waits until the cluster shows the problem with this id, and returns its text.
    pub(crate) async fn wait_for_problem(&self, id: &str) -> String {
        let find_problem = async || {
            let mut client = self.client(&*self.leader().await);
            let reply = timeout(REQUEST_TIMEOUT, client.status(v1::StatusRequest {})).await;
            let problems = reply.ok()?.ok()?.into_inner().problems;
            problems.into_iter().find(|problem| problem.id == id).map(|problem| problem.text)
        };
        self.wait_for(&format!("the problem {id} is shown"), PATIENCE, find_problem).await
    }

    /// Waits until all nodes run and have the same tables.
    pub(crate) async fn wait_for_equal_replicas(&self) {
        let are_equal = async || {
            let tables: Vec<_> = self.hosts.iter().map(|host| dump_tables(host)).collect();
            tables.iter().all(|of_host| of_host.is_some() && *of_host == tables[0])
        };
        self.wait_until("the replicas are equal", PATIENCE, are_equal).await;
    }
}

/// Returns everything in a node's tables, or `None` if the node does not run.
fn dump_tables(host: &Host) -> Option<Vec<Vec<Pair>>> {
    let view = host.replica()?.view();
    let dump = |table| view.scan(table, &[], &KEY_UPPER_BOUND, usize::MAX).ok();
    Table::ALL.into_iter().map(dump).collect()
}

/// Returns a task that runs a command by `schedule`.
pub(crate) fn command_task(description: &str, schedule: Form) -> v1::TaskSpec {
    let command = v1::CommandAction { argv: vec!["true".to_owned()], ..Default::default() };
    v1::TaskSpec {
        description: description.to_owned(),
        schedule: Some(v1::Schedule { form: Some(schedule) }),
        action: Some(v1::Action { kind: Some(v1::action::Kind::Command(command)) }),
        ..Default::default()
    }
}

/// Returns a task that runs a command at once.
pub(crate) fn immediate_task(description: &str) -> v1::TaskSpec {
    command_task(description, Form::Now(v1::NowSchedule {}))
}

/// Returns a task that never runs by itself.
pub(crate) fn manual_task(description: &str) -> v1::TaskSpec {
    command_task(description, Form::Manual(v1::ManualSchedule {}))
}

/// Returns how often `worker` has started a run of `task`.
pub(crate) fn count_starts(worker: &WorkerHandle, task: u64) -> usize {
    worker.actor.command_starts.lock().iter().filter(|start| start.run.task.0 == task).count()
}
