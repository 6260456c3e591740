//! A fake node that shows the records which a test gives it.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use sched_client::v1::task_ref::By;
use sched_client::v1::wait_request::Subject;
use sched_client::v1::{self};
use sched_core::Timestamp;
use sched_core::api_method::ApiMethod;
use sched_core::task::{Policy, TaskSpec, validate};
use sched_fake::FakeCluster;
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::rpc::UnaryRpc;

use crate::support::run_ok;

/// The time at which it accepts tasks.
const NOW: i64 = 1_700_000_000_000;

/// Keeps tasks as they are submitted or updated, and answers reads with them. It checks nothing.
pub(crate) struct Fixture {
    fake: FakeCluster,
    records: Arc<Mutex<Records>>,
}

#[derive(Default)]
pub(crate) struct Records {
    pub(crate) tasks: BTreeMap<u64, v1::Task>,
    pub(crate) runs: BTreeMap<(u64, u64), v1::Run>,
    ledger: Vec<v1::LedgerLine>,
    policy_defaults: Vec<v1::Param>,
}

impl Records {
    fn task(&mut self, task: Option<v1::TaskRef>) -> &mut v1::Task {
        let by = task.and_then(|task| task.by).expect("a task is named");
        let is_named = |task: &&mut v1::Task| match &by {
            By::Id(id) => task.id == *id,
            By::Named(named) => task.spec.as_ref().is_some_and(|spec| spec.name() == named.name),
        };
        self.tasks.values_mut().find(is_named).expect("a task of this test")
    }

    fn run(&self, id: Option<v1::RunId>) -> Option<v1::Run> {
        id.and_then(|id| self.runs.get(&(id.task, id.number))).cloned()
    }
}

fn task_reply(task: &v1::Task) -> v1::TaskReply {
    task.into()
}

fn next_run(at: i64) -> Option<v1::NextRun> {
    let next = Some(v1::next_run::Next::AtUnixMs(at));
    Some(v1::NextRun { next })
}

impl std::ops::Deref for Fixture {
    type Target = FakeCluster;

    fn deref(&self) -> &FakeCluster {
        &self.fake
    }
}

impl Fixture {
    pub(crate) fn start() -> Self {
        let fixture = Self { fake: FakeCluster::start(1), records: Arc::default() };
        fixture.script(|records, request: v1::SubmitRequest| {
            let id = records.tasks.len() as u64 + 1;
            let state = v1::TaskState::Queued.into();
            let next_run = next_run(NOW);
            let name = request.task.clone().and_then(|task| task.name);
            let task = v1::Task {
                id,
                spec: request.task,
                created_at_unix_ms: NOW,
                state,
                generation: 1,
                next_run,
                ..Default::default()
            };
            records.tasks.insert(id, task);
            v1::TaskReply { id, name, state, next_run, ..Default::default() }
        });

        fixture.script(|records, request: v1::UpdateRequest| {
            let task = records.task(request.task);
            task.spec = request.spec;
            task_reply(task)
        });

        fixture.script(|records, request: v1::GetTaskRequest| v1::GetTaskReply {
            task: Some(records.task(request.task).clone()),
            ledger: records.ledger.clone(),
            policy_defaults: records.policy_defaults.clone(),
        });
        fixture.script(|records, _: v1::ListTasksRequest| v1::ListTasksReply {
            tasks: records.tasks.values().cloned().collect(),
            cursor: String::new(),
        });
        fixture.script(|records, _: v1::ListRunsRequest| v1::ListRunsReply {
            runs: records.runs.values().rev().cloned().collect(),
            cursor: String::new(),
        });

        fixture.script(|records, request: v1::WaitRequest| {
            let (task, run) = match request.subject.expect("a subject") {
                Subject::Task(task) => (Some(records.task(Some(task)).clone()), None),
                Subject::Run(run) => (None, records.run(Some(run))),
            };
            let ended = task.as_ref().is_none_or(|task| task.state() == v1::TaskState::Finished);
            v1::WaitReply { ended, task, run }
        });
        fixture
    }

    fn script<R: UnaryRpc>(&self, answer: impl Fn(&mut Records, R) -> R::Reply + Send + 'static) {
        let records = self.records.clone();
        self.set_handler(move |request| Ok(answer(&mut records.lock(), request)));
    }

    /// Returns the records, to read or to change. Must not be held over an `.await`.
    pub(crate) fn state(&self) -> MutexGuard<'_, Records> {
        self.records.lock()
    }

    /// Returns a task as the cluster has it.
    pub(crate) fn stored_spec(&self, id: u64) -> TaskSpec {
        let spec = self.state().tasks[&id].spec.clone().expect("a task");
        from_wire::task_spec(spec, Timestamp::from_millis(BASE_TIME_MS)).expect("acceptable")
    }

    /// Replaces the standard input of a task that is a command.
    pub(crate) fn set_stdin(&self, id: u64, bytes: Vec<u8>) {
        let mut state = self.state();
        let spec = state.tasks.get_mut(&id).expect("a task").spec.as_mut().expect("a task");
        match spec.action.as_mut().and_then(|action| action.kind.as_mut()) {
            Some(v1::action::Kind::Command(command)) => command.stdin = bytes.into(),
            other => panic!("{other:?}"),
        }
    }

    /// Waits until it has received `method` at least `count` times.
    pub(crate) async fn wait_for_requests(&self, method: ApiMethod, count: usize) {
        while self.received_methods().iter().filter(|seen| **seen == method).count() < count {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    }

    pub(crate) fn set_workers(&self, workers: Vec<v1::Worker>) {
        self.set_fixed_reply::<v1::WorkersRequest>(v1::WorkersReply {
            workers,
            cursor: String::new(),
        });
    }

    pub(crate) fn set_finding(&self, severity: v1::Severity) {
        let finding = v1::Finding {
            severity: severity.into(),
            area: "disk".into(),
            text: "node 2 has 3 % left".into(),
            advice: "make room".into(),
        };
        self.set_fixed_reply::<v1::CheckRequest>(v1::CheckReply {
            findings: vec![finding],
            summary: "1 tasks".into(),
            complete: true,
        });
    }

    /// Answers `Audit` with these lines.
    pub(crate) fn set_audit(&self, all: Vec<v1::AuditLine>) {
        self.set_handler(move |request: v1::AuditRequest| {
            let wanted =
                all.iter().filter(|line| line.part == request.part && line.number >= request.from);
            let lines: Vec<_> = wanted.take(request.limit as usize).cloned().collect();
            let next = lines.last().map_or(request.from, |line| line.number + 1);
            Ok(v1::AuditReply { lines, next })
        });
    }
}

/// Output of every run.
const OUTPUT: &[u8] = b"looking\n\x1b[31mbroken";

/// Begins 2027-01-15T08:00:00Z.
pub(crate) const BASE_TIME_MS: i64 = 1_800_000_000_000;

/// A run in which every field is set.
pub(crate) fn full_run() -> v1::Run {
    v1::Run {
        id: Some(v1::RunId { task: 1, number: 2 }),
        task_name: Some("report".into()),
        state: v1::RunState::Failed.into(),
        origin: v1::RunOrigin::Manual.into(),
        scheduled_at_unix_ms: BASE_TIME_MS,
        assigned_at_unix_ms: Some(BASE_TIME_MS + 7),
        started_at_unix_ms: Some(BASE_TIME_MS + 8),
        ended_at_unix_ms: Some(BASE_TIME_MS + 1_008),
        late_ms: Some(7),
        ran_ms: Some(1_000),
        worker: "node-1".into(),
        attempts_count: 2,
        attempts: vec![attempt(v1::AttemptEnd::WorkerLost), attempt(v1::AttemptEnd::Failure)],
        exit_code: Some(3),
        usage: Some(v1::ResourceUsage { cpu_ms: 250, memory_peak_bytes: 3 << 19 }),
        reason: "exit code 3".into(),
        priority: 5,
        params: vec![v1::Param { key: "DAY".into(), value: "monday".into() }],
        losses: 1,
        stale_reports: 1,
        generation: 4,
        ..v1::Run::default()
    }
}

fn attempt(ended: v1::AttemptEnd) -> v1::Attempt {
    v1::Attempt {
        token_index: 17,
        token_position: 3,
        worker: "node-1".into(),
        assigned_at_unix_ms: BASE_TIME_MS + 7,
        ended: ended.into(),
        usage: None,
    }
}

/// A run that waits.
pub(crate) fn pending_run() -> v1::Run {
    v1::Run {
        id: Some(v1::RunId { task: 1, number: 3 }),
        state: v1::RunState::Pending.into(),
        pending: v1::Pending::Delayed.into(),
        origin: v1::RunOrigin::Schedule.into(),
        delayed_until_unix_ms: Some(BASE_TIME_MS + 60_000),
        scheduled_at_unix_ms: BASE_TIME_MS,
        ..v1::Run::default()
    }
}

/// A cluster with a task in which every field is set, its runs, a spool, findings, and a reply to
/// every change.
pub(crate) async fn full_cluster() -> Fixture {
    let cluster = Fixture::start();
    let line = "enqueue --cron '0 9 * * 1-5' --tz Europe/Zurich --name report --label team=a \
                --owner ann --description daily --overlap queue-one --tries 3 -- ls 'a b'";
    run_ok(&cluster, line).await;

    {
        let mut state = cluster.state();
        let task = state.tasks.get_mut(&1).expect("just enqueued");
        populate_task(task);
        state.policy_defaults = built_in_defaults_of(task);
        state.runs = [((1, 2), full_run()), ((1, 3), pending_run())].into();
        state.ledger = vec![v1::LedgerLine {
            at_unix_ms: BASE_TIME_MS + 61_000,
            fact: v1::LedgerFact::Missed.into(),
            first_unix_ms: Some(BASE_TIME_MS),
            last_unix_ms: Some(BASE_TIME_MS + 60_000),
            count: 2,
            reason: "grace".into(),
            reason_code: "beyond_grace".into(),
        }];
    }

    script_tasks_and_runs(&cluster);
    script_cluster(&cluster);
    script_access(&cluster);
    cluster
}

fn script_tasks_and_runs(cluster: &Fixture) {
    let run_id = |number| v1::RunId { task: 1, number };
    let run_reply =
        |number| v1::RunReply { run: Some(run_id(number)), task: 1, warnings: Vec::new() };

    cluster.script(|records, request: v1::GetRunRequest| v1::GetRunReply {
        run: records.run(request.run),
        output_tail: OUTPUT.into(),
        ..Default::default()
    });
    cluster.set_stream_handler(|_: v1::LogsRequest| {
        Ok(vec![Ok(v1::LogsChunk {
            data: OUTPUT.into(),
            attempt: 1,
            end: true,
            ..Default::default()
        })])
    });

    cluster.script(|records, request: v1::PauseRequest| task_reply(records.task(request.task)));
    cluster.script(|records, request: v1::MoveRequest| {
        let task = records.task(request.task);
        task.next_run = next_run(1_801_440_000_000);
        task_reply(task)
    });
    cluster.script(|_, request: v1::ChangeRunsRequest| v1::ChangeRunsReply {
        changed: request.runs,
        ..Default::default()
    });
    cluster.set_fixed_reply::<v1::TriggerRequest>(run_reply(1));

    cluster.script(move |_, request: v1::BackfillRequest| {
        let run = |number, scheduled_at_unix_ms| v1::BackfilledRun {
            run: (!request.dry_run).then(|| run_id(number)),
            task: 1,
            scheduled_at_unix_ms,
        };
        v1::BackfillReply { runs: vec![run(1, NOW - 2000), run(2, NOW - 1000)], left_out: 0 }
    });

    cluster.set_fixed_reply::<v1::ListOutcomesRequest>(v1::ListOutcomesReply::default());
    cluster.set_fixed_reply::<v1::DeleteHistoryRequest>(v1::DeleteHistoryReply {
        runs: 3,
        ledger_lines: 1,
    });
    let lines = vec![format!("Task 1 is running, created at {}.", Timestamp::from_millis(NOW))];
    cluster.set_fixed_reply::<v1::ExplainRequest>(v1::ExplainReply { lines });
}

fn script_cluster(cluster: &Fixture) {
    cluster.set_workers(vec![full_worker(), gone_worker()]);
    cluster.set_finding(v1::Severity::Warning);
    cluster.set_fixed_reply::<v1::StatusRequest>(full_status());
    cluster.set_fixed_reply::<v1::NodesRequest>(v1::NodesReply {
        nodes: full_status().nodes,
        confirmed: true,
    });

    let op = v1::SpoolOp {
        seq: 9,
        kind: "enqueue".into(),
        task: 4,
        task_name: Some("kept".into()),
        accepted_at_unix_ms: BASE_TIME_MS,
        principal: "ann".into(),
    };
    cluster.set_fixed_reply::<v1::ShowSpoolRequest>(v1::ShowSpoolReply {
        ops: vec![op],
        cursor: String::new(),
    });
    cluster.set_fixed_reply::<v1::ClearSpoolRequest>(v1::ClearSpoolReply { removed: 1 });

    let set = [v1::Param::new("tries", "3"), v1::Param::new("keep_for", "1d")];
    let config = to_wire::config(&from_wire::config_change(&set, &[]).expect("settings").0);
    cluster.set_fixed_reply::<v1::GetConfigRequest>(config.clone());
    cluster.set_fixed_reply::<v1::SetConfigRequest>(config);

    let zone = "Europe/Zurich".to_owned();
    let generation = 11;
    let changed_at_unix_ms = NOW;
    cluster.set_fixed_reply::<v1::SetCalendarRequest>(v1::SetCalendarReply {
        name: "holidays".into(),
        generation,
        days: 2,
        ..Default::default()
    });
    let calendar =
        Some(v1::Calendar { zone: zone.clone(), days: vec![20_819, 20_820], ..Default::default() });
    cluster.set_fixed_reply::<v1::GetCalendarRequest>(v1::GetCalendarReply {
        name: "holidays".into(),
        calendar,
        generation,
        changed_at_unix_ms,
        used_by: vec![1, 2],
    });
    let summary = v1::CalendarSummary {
        name: "holidays".into(),
        zone,
        generation,
        changed_at_unix_ms,
        days: 2,
        ..Default::default()
    };
    cluster.set_fixed_reply::<v1::ListCalendarsRequest>(v1::ListCalendarsReply {
        calendars: vec![summary],
    });
}

fn script_access(cluster: &Fixture) {
    cluster.set_fixed_reply::<v1::CreateTokenRequest>(v1::CreateTokenReply { id: 8 });
    cluster.set_fixed_reply::<v1::ListTokensRequest>(v1::ListTokensReply {
        tokens: vec![full_token()],
        more: false,
    });

    cluster.set_fixed_reply::<v1::ListSecretsRequest>(v1::ListSecretsReply {
        secrets: vec![full_secret()],
    });
    cluster.set_fixed_reply::<v1::GetTrustRequest>(full_trust());

    cluster.set_fixed_reply::<v1::SetNamespaceRequest>(v1::Namespace {
        generation: 1,
        ..Default::default()
    });
    let rules = Some(v1::NamespaceRules {
        actions: allow_list(&["http"]),
        users: allow_list(&[]),
        http: Some("public".into()),
        ..Default::default()
    });
    let namespaces =
        vec![v1::Namespace { name: "shop".into(), rules, generation: 1, ..Default::default() }];
    cluster.set_fixed_reply::<v1::ListNamespacesRequest>(v1::ListNamespacesReply { namespaces });

    cluster.set_audit(audit_lines());
}

fn allow_list(names: &[&str]) -> Option<v1::AllowList> {
    let names = names.iter().map(ToString::to_string).collect();
    Some(v1::AllowList { names })
}

fn full_token() -> v1::AccessToken {
    v1::AccessToken {
        person: None,
        tasks: None,
        more_roles: Vec::new(),
        id: 7,
        name: "img".into(),
        role: "worker".into(),
        namespaces: allow_list(&["shop"]),
        workers: allow_list(&["img-"]),
        queues: allow_list(&["images", "thumbnails"]),
        labels: allow_list(&[]),
        uses_left: None,
        expires_at_unix_ms: Some(BASE_TIME_MS + 86_400_000),
        created_at_unix_ms: BASE_TIME_MS,
        by: "ann".into(),
        last_used_unix_ms: Some(BASE_TIME_MS),
        requests_per_second_max: Some(100),
    }
}

fn full_secret() -> v1::SecretInfo {
    v1::SecretInfo {
        namespace: "shop".into(),
        name: "db".into(),
        version: 2,
        hosts: allow_list(&["db.example.org"]),
        changed_at_unix_ms: BASE_TIME_MS,
        by: "ann".into(),
        locked: true,
    }
}

fn full_trust() -> v1::TrustReply {
    let key = |epoch: u32, letter: &str| v1::ClusterKeyInfo {
        epoch,
        fingerprint: letter.repeat(25) + "a",
    };
    v1::TrustReply {
        keys: vec![key(0, "c"), key(1, "d")],
        waiting_for: vec![3],
        secrets_left: 4,
        valid_tokens: Vec::new(),
    }
}

/// One line of each part, and a refusal.
pub(crate) fn audit_lines() -> Vec<v1::AuditLine> {
    let object = |code: &str, id: &str| v1::AuditObject { code: code.into(), ids: vec![id.into()] };
    let line = |part: v1::AuditPart, number: u64, call: &str| v1::AuditLine {
        chain: "ann".into(),
        part: part.into(),
        number,
        at_unix_ms: BASE_TIME_MS + number as i64,
        log_index: 900 + number,
        principal: "token 7".into(),
        name: "ann".into(),
        address: "10.0.0.7".into(),
        method: call.into(),
        previous_sha256: vec![0xab; 32].into(),
        ..v1::AuditLine::default()
    };

    vec![
        v1::AuditLine {
            objects: vec!["token 8".into()],
            object_codes: vec![object("token", "8")],
            ..line(v1::AuditPart::Cluster, 1, "CreateToken")
        },
        v1::AuditLine {
            objects: vec!["task 42".into(), "task 43".into()],
            object_codes: vec![object("task", "42"), object("task", "43")],
            ..line(v1::AuditPart::Tasks, 5, "Submit")
        },
        v1::AuditLine { refused: 12, ..line(v1::AuditPart::Tasks, 6, "Shutdown") },
    ]
}

fn built_in_defaults_of(task: &v1::Task) -> Vec<v1::Param> {
    let spec = from_wire::task_spec(task.spec.clone().unwrap_or_default(), Timestamp::EPOCH)
        .expect("a task");
    let policy = validate::validate_task_spec(&spec, &Policy::default()).expect("valid");
    to_wire::policy_defaults(&spec, &policy)
}

fn populate_task(task: &mut v1::Task) {
    task.state = v1::TaskState::Running.into();
    task.generation = 4;
    task.periodic = true;
    task.last_scheduled_at_unix_ms = Some(BASE_TIME_MS);
    task.runs_created = 3;
    task.newest_run = 3;
    task.live = vec![2];
    task.deferred = vec![3];
    task.finished = 1;
    task.failed = 1;
    task.pause = Some(v1::Pause {
        missed: None,
        note: "month end".into(),
        until_unix_ms: Some(BASE_TIME_MS + 86_400_000),
        since_unix_ms: BASE_TIME_MS,
    });
}

pub(crate) fn full_status() -> v1::StatusReply {
    let node = |id, role: v1::NodeRole, reachable, lag_entries| v1::Node {
        id,
        role: role.into(),
        client_address: format!("node-{id}:7400"),
        peer_address: format!("node-{id}:7500"),
        reachable,
        lag_entries,
        needs_snapshot: id == 3,
        disk_low: id == 2,
        disk_tight: false,
        disk_spare_bytes: None,
        worker_fault: (id == 3).then(|| v1::WorkerFault {
            worker: "n3".into(),
            reason: "the worker's journal /data/worker/journal is damaged".into(),
        }),
        name: if id == 3 { String::new() } else { format!("sched-{id}") },
        zone_data: "2026a".into(),
        clock_ahead_ms: (id != 1).then_some(if id == 2 { 94_608_000_000 } else { -3 }),
    };
    let bucket = |late_ms_max, runs| v1::LatenessBucket { late_ms_max, runs };

    v1::StatusReply {
        delayed: 3,
        lost: 1,
        missed: 12,
        skipped: 4,
        stale_reports: 2,
        refuses_work: true,
        clocks_apart: true,
        counts_hidden: false,
        problems: vec![
            v1::Problem {
                id: "cluster:disk:n2".into(),
                kind: "cluster".into(),
                text: "Free some space: low disk on node 2.".into(),
                ..v1::Problem::default()
            },
            v1::Problem {
                id: "failing:12".into(),
                kind: "failing".into(),
                namespace: "shop".into(),
                name: "backup".into(),
                text: "failed: exit code 1.".into(),
                task: Some(12),
                ..v1::Problem::default()
            },
        ],
        problems_omitted: 3,
        replica: None,
        lateness: vec![bucket(Some(1), 60), bucket(Some(50), 39), bucket(None, 1)],
        state: v1::SchedulerState::Shutdown.into(),
        shutdown_message: "moving house".into(),
        leader: Some(1),
        term: 5,
        nodes: vec![
            node(1, v1::NodeRole::Leader, true, Some(0)),
            node(2, v1::NodeRole::Follower, false, Some(12)),
            node(3, v1::NodeRole::Follower, true, None),
        ],
        spooled: 1,
        waiting: 2,
        ready: 3,
        running: 4,
        failed: 5,
        finished: 6,
        confirmed: false,
        node: 3,
        version: "0.1.0".into(),
        zone_data: "2026b (system)".into(),
        cluster: "00112233445566778899aabbccddeeff".into(),
        now_unix_ms: BASE_TIME_MS,
        workers: 3,
        slots: 192,
        failing: 2,
        paused: 1,
        tasks: 9,
        state_unix_ms: BASE_TIME_MS,
    }
}

fn full_worker() -> v1::Worker {
    v1::Worker {
        name: "w1".into(),
        state: v1::WorkerState::Connected.into(),
        node: Some(17),
        session: "900.1".into(),
        slots: 64,
        running: 2,
        labels: [("gpu".to_owned(), "yes".to_owned())].into(),
        last_contact_ms: Some(1234),
        drain: None,
        fault: "the worker's journal cannot be written".into(),
        queues: Vec::new(),
        dedicated: true,
        temporary: true,
    }
}

fn gone_worker() -> v1::Worker {
    v1::Worker {
        name: "w2".into(),
        state: v1::WorkerState::Gone.into(),
        drain: Some(v1::Drain {
            since_unix_ms: BASE_TIME_MS,
            principal: String::new(),
            note: "new disk".into(),
        }),
        ..v1::Worker::default()
    }
}

/// Gives the cluster these members and a quorum, which [`full_status`] lacks.
pub(crate) fn set_confirmed_nodes(cluster: &Fixture, nodes: Vec<v1::Node>) {
    cluster.set_fixed_reply::<v1::StatusRequest>(v1::StatusReply {
        nodes,
        confirmed: true,
        ..full_status()
    });
}
