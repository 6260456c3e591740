//! Commands and tables for the unit tests of several modules.

use sched_core::access::{AllowList, ClusterKeyRecord, EncryptedValue, Secret};
use sched_core::command::{Command, CommandWithOrigin, FireItem, Reply};
use sched_core::history::ledger::MissedRange;
use sched_core::ids::TaskId;
use sched_core::jobs::NewCall;
use sched_core::run::reason::NoRunReason;
use sched_core::schedule::Schedule;
use sched_core::tables::codec::{Kind, encode};
use sched_core::tables::{Change, Key, MemTables};
use sched_core::task::{EncodedAction, NextRun, Policy, PolicySpec, TaskSpec};
use sched_core::{NodeId, Timestamp};
use sched_raft::Member;

/// Tables that change by applying the leader's commands, one in each log entry.
#[derive(Default)]
pub(crate) struct TestState {
    pub(crate) tables: MemTables,
    index: u64,
}

impl TestState {
    pub(crate) fn apply(&mut self, now_ms: i64, command: Command) -> Reply {
        self.index += 1;
        let items = vec![CommandWithOrigin::from_leader(command)];
        let outcomes = self.tables.apply(self.index, Timestamp::from_millis(now_ms), items);
        outcomes.unwrap().remove(0).reply.unwrap()
    }
}

pub(crate) fn submit_command(spec: TaskSpec, policy: Policy, first: NextRun) -> Command {
    Command::Submit { spec: Box::new(spec), policy: Box::new(policy), first }
}

/// Returns the command that calls a job `count` times, with arguments of `bytes` bytes. A new job
/// gets `policy` and the queue `a`.
pub(crate) fn calls_command(
    job: &str,
    policy: &[(&str, &str)],
    count: usize,
    bytes: usize,
) -> Command {
    let action =
        EncodedAction { queue: Some("a".to_owned()), is_job: true, ..EncodedAction::default() };
    let mut spec = TaskSpec::new(Schedule::Manual, action);
    spec.name = Some(job.to_owned());
    spec.policy = PolicySpec::parse(policy.iter().copied()).unwrap();
    let policy = spec.resolve_policy(&Policy::default()).unwrap();

    let call = NewCall { job: job.to_owned(), arguments: vec![b'1'; bytes], ..NewCall::default() };
    Command::Enqueue {
        namespace: spec.namespace.clone(),
        calls: vec![call; count],
        new_jobs: vec![(spec, policy)],
    }
}

/// Returns the command of a leader that has led since the epoch.
pub(crate) fn fire_command(items: Vec<FireItem>) -> Command {
    Command::Fire { leader_since: Timestamp::EPOCH, items }
}

/// Returns the item that runs the occurrence at `due` of a task that was never changed.
pub(crate) fn fire_item(task: TaskId, due: Timestamp, next: NextRun) -> FireItem {
    FireItem {
        task,
        generation: 1,
        cursor: due,
        runs: vec![due],
        missed: None,
        next,
        closed: None,
        calendars: 0,
    }
}

/// Returns the command that records the only occurrence of a task as missed.
pub(crate) fn miss_command(task: TaskId, due: Timestamp) -> Command {
    let missed = MissedRange {
        first: due,
        last: due,
        count: 1,
        is_count_exact: true,
        reason: NoRunReason::BeyondGrace,
    };
    let item =
        FireItem { runs: Vec::new(), missed: Some(missed), ..fire_item(task, due, NextRun::Never) };
    fire_command(vec![item])
}

/// Returns the command that opens the session of a new worker with four slots.
pub(crate) fn session_open_command() -> Command {
    Command::SessionOpen {
        worker: "w".into(),
        journal: 7,
        node: None,
        slots: 4,
        labels: Default::default(),
        held: Vec::new(),
        queues: Default::default(),
        position: None,
        openings: Vec::new(),
        dedicated: false,
        temporary: false,
    }
}

pub(crate) fn sealed_value(epoch: u32) -> EncryptedValue {
    EncryptedValue { epoch, salt: [0; 16], ciphertext: Vec::new() }
}

/// Returns tables with a record of keys, and a secret of version 3 for each epoch. Their names are
/// `000`, `001` and so on.
pub(crate) fn tables_with_secrets(
    trust: &ClusterKeyRecord,
    epochs: impl Iterator<Item = u32>,
) -> MemTables {
    let put = |key: Key<'_>, value| Change::Put { table: key.table(), key: key.encode(), value };

    let mut changes = vec![put(Key::Trust, encode(Kind::Trust, trust))];
    for (number, epoch) in epochs.enumerate() {
        let secret = Secret {
            version: 3,
            value: sealed_value(epoch),
            hosts: AllowList::ANY,
            changed_at: Timestamp::EPOCH,
            by: String::new(),
        };
        let name = format!("{number:03}");
        changes.push(put(Key::Secret("shop", &name), encode(Kind::Secret, &secret)));
    }

    let mut tables = MemTables::new();
    tables.write(changes);
    tables
}

/// Returns a voter that is reachable and up to date.
pub(crate) fn healthy_voter(node: u64, name: &str) -> Member {
    Member {
        node: NodeId(node),
        name: name.to_owned(),
        peer_address: format!("{name}:7500"),
        client_address: format!("{name}:7400"),
        voter: true,
        reachable: Some(true),
        lag_entries: Some(0),
        needs_snapshot: false,
        stall: None,
        was_rolled_back: false,
        refuses: None,
    }
}
