//! Typed reads of records from a view of the tables.
//!
//! API handlers and the leader's duties share these functions, so that they need not know how
//! records are keyed. Nothing here writes: the state changes only through commands in the log.

use std::collections::{BTreeMap, BTreeSet};

use sched_core::StorageFault;
use sched_core::access::{AccessToken, ClusterKeyRecord, Namespace, Provider, Secret};
use sched_core::calendar::SourceStatus;
use sched_core::command::SpoolOp;
use sched_core::ids::{DEFAULT_NAMESPACE, RunId, SessionId, TaskId, TaskRef};
use sched_core::limits::{
    CALENDARS_TOTAL_MAX, DRAINED_WORKERS_MAX, MACHINE_JOBS_MAX, NAMESPACES_MAX, PROVIDERS_MAX,
};
use sched_core::run::Run;
use sched_core::tables::{
    Key, ReadyPosition, SchedulerMetadata, Table, View, decode_record, decode_run, keys,
    read_record,
};
use sched_core::task::watched::MACHINE_LABEL;
use sched_core::task::{Task, TaskStatus};
use sched_core::workers::fleet::known_workers;
use sched_core::workers::session::{AbsentWorker, DrainedWorker, Session};

/// Greater than every key: the end of a full table scan.
pub(crate) const END_KEY: [u8; 33] = [0xff; 33];

/// Maximum number of runs that `first_waiting_runs` reads from each of two indexes: ready runs and
/// blocked runs. The function reads one ready run per combination of priority and worker
/// requirements, and one blocked run per combination of priority and group.
const FIRST_RUNS_MAX: usize = 2000;

/// Maximum number of records per scan. It far exceeds the number of workers in a cluster, and the
/// number of slots on a worker.
const SCANNED_RECORDS_MAX: usize = 1 << 20;

/// Maximum number of tokens to list after a restore or a key rotation. A person would not read a
/// longer list.
const DESCRIBED_TOKENS_MAX: usize = 100;

/// Number of secrets read per page of a scan. A secret takes up to 32 KiB.
const SECRETS_PER_PAGE: usize = 100;

/// Returns the state's counters and flags.
pub(crate) fn read_counters_and_flags(view: &impl View) -> Result<SchedulerMetadata, StorageFault> {
    SchedulerMetadata::read(view)
}

/// Returns the record of an access token.
pub(crate) fn access_token(view: &impl View, id: u64) -> Result<Option<AccessToken>, StorageFault> {
    read_record(view, &Key::AccessToken(id))
}

/// Returns all identity providers by name.
pub(crate) fn providers(view: &impl View) -> Result<BTreeMap<String, Provider>, StorageFault> {
    let records = keys::Provider::prefix().records(view, PROVIDERS_MAX)?;
    records
        .into_iter()
        .map(|(key, provider)| Ok((keys::Provider::parts(&key)?.to_owned(), provider)))
        .collect()
}

/// Returns the encrypted client secret of an identity provider.
pub(crate) fn client_secret(
    view: &impl View,
    provider: &str,
) -> Result<Option<Secret>, StorageFault> {
    read_record(view, &Key::Secret(Provider::SECRET_NAMESPACE, provider))
}

/// Describes the newest usable tokens, one per line. If there are too many tokens, a final line
/// says how many older tokens were not examined.
pub(crate) fn describe_valid_tokens(view: &impl View) -> Result<Vec<String>, StorageFault> {
    let meta = read_counters_and_flags(view)?;
    let (from, to) = keys::AccessToken::all();
    let pairs = view.scan_back(Table::Access, &from, &to, DESCRIBED_TOKENS_MAX)?;

    let mut lines = Vec::new();
    for (key, value) in &pairs {
        let token: AccessToken = decode_record(Table::Access, key, value)?;
        let is_usable =
            !token.is_expired(meta.now) && token.exchange.is_none_or(|terms| terms.uses_left > 0);
        if is_usable {
            let id = keys::AccessToken::decode(key).unwrap_or_default();
            let role = token.rights.role;
            let AccessToken { name, by, created_at, .. } = token;
            lines.push(format!("token {id} {name:?} ({role}), created by {by} at {created_at}"));
        }
    }

    // List the identity providers too, because someone who stole the cluster key could have added a
    // provider or a sign-on rule.
    for (name, provider) in providers(view)? {
        lines.push(format!(
            "new tokens from sign-ons with {name} ({}): `schedcli sso list`",
            provider.issuer
        ));
    }

    let unexamined = meta.access_tokens.saturating_sub(pairs.len() as u64);
    if unexamined > 0 {
        lines.push(format!("up to {unexamined} older ones: `schedcli token list`"));
    }
    Ok(lines)
}

/// Returns the record of cluster keys.
pub(crate) fn read_cluster_key_record(view: &impl View) -> Result<ClusterKeyRecord, StorageFault> {
    Ok(read_record(view, &Key::Trust)?.unwrap_or_default())
}

/// Calls `visit` for each secret in the given range of table keys, and passes it the secret's table
/// key and record.
pub(crate) fn for_each_secret(
    view: &impl View,
    (mut from, to): (Vec<u8>, Vec<u8>),
    mut visit: impl FnMut(&[u8], Secret) -> Result<(), StorageFault>,
) -> Result<(), StorageFault> {
    loop {
        let page = view.scan(Table::Access, &from, &to, SECRETS_PER_PAGE)?;
        for (key, value) in &page {
            visit(key, decode_record(Table::Access, key, value)?)?;
        }

        match page.last() {
            Some((last, _)) if page.len() == SECRETS_PER_PAGE => {
                // Continue at the smallest key that is greater than `last`.
                from = [last.as_slice(), &[0]].concat();
            }
            _ => return Ok(()),
        }
    }
}

/// Returns a task's definition.
pub(crate) fn task(view: &impl View, id: TaskId) -> Result<Option<Task>, StorageFault> {
    read_record(view, &Key::Task(id))
}

/// Returns a task's run-time state.
pub(crate) fn read_task_status(
    view: &impl View,
    id: TaskId,
) -> Result<Option<TaskStatus>, StorageFault> {
    read_record(view, &Key::Status(id))
}

/// Returns the ids of all jobs, including dequeued ones.
pub(crate) fn job_ids(view: &impl View) -> Result<Vec<TaskId>, StorageFault> {
    let entries = keys::Job::prefix().scan(view, SCANNED_RECORDS_MAX)?;
    entries
        .iter()
        .map(|(key, _)| {
            let (_namespace, _queue, task) = keys::Job::parts(key)?;
            Ok(task)
        })
        .collect()
}

/// Returns the jobs that have left work to the leader, such as retrying or cancelling many calls.
/// The command `Sweep` does one step of that work.
pub(crate) fn jobs_to_sweep(view: &impl View) -> Result<Vec<TaskId>, StorageFault> {
    keys::Sweeping::prefix().ids(view, SCANNED_RECORDS_MAX)
}

/// Returns a session.
pub(crate) fn session(view: &impl View, id: SessionId) -> Result<Option<Session>, StorageFault> {
    read_record(view, &Key::Session(id))
}

/// Returns a run.
pub(crate) fn read_run(view: &impl View, id: RunId) -> Result<Option<Run>, StorageFault> {
    read_record(view, &Key::Run(id))
}

/// Returns an operation in the spool.
pub(crate) fn spool_op(view: &impl View, seq: u64) -> Result<Option<SpoolOp>, StorageFault> {
    read_record(view, &Key::Spool(seq))
}

/// Returns the id of a task that is given by id or name.
pub(crate) fn resolve_task(
    view: &impl View,
    task: &TaskRef,
) -> Result<Option<TaskId>, StorageFault> {
    match task {
        TaskRef::Id(id) => Ok(Some(*id)),
        TaskRef::Name { namespace, name } => read_record(view, &Key::Name(namespace, name)),
    }
}

/// Returns all live sessions, one per worker.
pub(crate) fn sessions(view: &impl View) -> Result<Vec<(SessionId, Session)>, StorageFault> {
    let records = keys::Session::prefix().records(view, SCANNED_RECORDS_MAX)?;
    records.into_iter().map(|(key, session)| Ok((keys::Session::parts(&key)?, session))).collect()
}

/// Returns the first ready run for each combination of priority and demands (what a run requires
/// of a worker).
pub(crate) fn oldest_ready_runs(view: &impl View) -> Result<Vec<ReadyPosition>, StorageFault> {
    let mut positions = Vec::new();
    let mut from = Vec::new();
    while let Some((key, _)) = view.scan(Table::Ready, &from, &END_KEY, 1)?.pop() {
        let first = keys::Ready::parts(&key)?;
        from = Key::end_of_ready_runs_with_priority(first);
        positions.push(first);
    }
    Ok(positions)
}

/// Returns the first run from each set of similar ready runs, and from each set of similar blocked
/// runs. A ready run waits for a worker, and a blocked run for its group. Runs are similar if their
/// index keys differ only in turn, due time and run id.
pub(crate) fn first_waiting_runs(view: &impl View) -> Result<Vec<Run>, StorageFault> {
    let ready = (Table::Ready, (Vec::new(), END_KEY.to_vec()));
    let blocked = (Table::Groups, keys::Blocked::all());

    let mut runs = Vec::new();
    for (table, (mut from, to)) in [ready, blocked] {
        for _ in 0..FIRST_RUNS_MAX {
            let Some((key, _)) = view.scan(table, &from, &to, 1)?.pop() else {
                break;
            };
            let id = decode_run_id(&key)?;
            if let Some(run) = read_run(view, id)? {
                runs.push(run);
            }
            from = match table {
                Table::Ready => Key::end_of_ready_runs_with_priority(keys::Ready::parts(&key)?),
                _ => Key::end_of_similar_runs(&key),
            };
        }
    }
    Ok(runs)
}

/// Returns the namespace, name and fetch status of every calendar that is imported from a source.
pub(crate) fn calendar_sources(
    view: &impl View,
) -> Result<Vec<(String, String, SourceStatus)>, StorageFault> {
    let records = keys::SourceStatus::prefix().records(view, CALENDARS_TOTAL_MAX as usize)?;
    records
        .into_iter()
        .map(|(key, status)| {
            let (namespace, name) = keys::SourceStatus::parts(&key)?;
            Ok((namespace.to_owned(), name.to_owned(), status))
        })
        .collect()
}

/// Returns how many caller-chosen request keys each namespace has, sorted by namespace. Reads at
/// most `NAMESPACES_MAX` namespaces.
pub(crate) fn request_key_counts(view: &impl View) -> Result<Vec<(String, u64)>, StorageFault> {
    let records = keys::KeyCount::prefix().records(view, NAMESPACES_MAX as usize)?;
    Ok(records
        .into_iter()
        .filter_map(|(key, count)| Some((keys::KeyCount::decode(&key)?.to_owned(), count)))
        .collect())
}

/// Returns the namespaces that have rules of their own, each with its maximum number of concurrent
/// runs.
pub(crate) fn running_limits(view: &impl View) -> Result<Vec<(String, Option<u64>)>, StorageFault> {
    let records = keys::Namespace::prefix().records::<Namespace>(view, NAMESPACES_MAX as usize)?;
    Ok(records
        .into_iter()
        .filter_map(|(key, record)| {
            Some((keys::Namespace::decode(&key)?.to_owned(), record.rules.running_max))
        })
        .collect())
}

/// Returns the drained workers, at most `DRAINED_WORKERS_MAX`.
pub(crate) fn drained_workers(view: &impl View) -> Result<Vec<DrainedWorker>, StorageFault> {
    keys::Drained::prefix().values(view, DRAINED_WORKERS_MAX)
}

/// Returns the watched tasks, and the recurring commands whose schedules are in effect.
pub(crate) fn tasks_of_machines(view: &impl View) -> Result<Vec<TaskId>, StorageFault> {
    /// Maximum number of such tasks that the leader considers, beside those of known machines.
    const TASKS_MAX: usize = 100_000;

    scan_tasks_of_machines(view, TASKS_MAX)
}

fn scan_tasks_of_machines(view: &impl View, limit: usize) -> Result<Vec<TaskId>, StorageFault> {
    let mut ids = BTreeSet::new();
    for (key, _) in keys::LocalTask::prefix().scan(view, limit)? {
        ids.insert(keys::LocalTask::parts(&key)?.0);
    }

    // The tasks of one namespace must not hide the lines of a machine.
    if ids.len() == limit {
        for session in known_workers(view)?.iter().filter(|session| session.is_remembered()) {
            ids.extend(find_watched_tasks(view, session)?);
        }
    }
    Ok(ids.into_iter().collect())
}

/// Finds the watched tasks of a worker's machine by their label. It looks in the namespaces that
/// the worker's token names, or else in the default one.
fn find_watched_tasks(view: &impl View, session: &Session) -> Result<Vec<TaskId>, StorageFault> {
    // A machine also has the tasks of as many jobs that are gone.
    let limit = 2 * MACHINE_JOBS_MAX;
    let namespaces: Vec<&str> = match session.namespaces.names() {
        Some(names) => names.iter().map(String::as_str).collect(),
        None => vec![DEFAULT_NAMESPACE],
    };

    let mut ids = Vec::new();
    for namespace in namespaces {
        let labelled = keys::Label::with(namespace).with(MACHINE_LABEL).with(&session.worker);
        for (key, _) in labelled.scan(view, limit)? {
            let (.., id) = keys::Label::parts(&key)?;
            let status = read_task_status(view, id)?;
            if status.is_some_and(|status| status.is_watched() && !status.state.is_ended()) {
                ids.push(id);
            }
        }
    }
    Ok(ids)
}

/// Whether the jobs of the machine with this name are, or lately were, watched tasks.
pub(crate) fn has_watched_tasks(view: &impl View, machine: &str) -> Result<bool, StorageFault> {
    for id in tasks_of_machines(view)? {
        let status = read_task_status(view, id)?;
        if status.is_some_and(|status| status.watched_machine() == Some(machine)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the latest session of the worker with a name, unless the cluster has forgotten it.
pub(crate) fn holder_of_name(
    view: &impl View,
    worker: &str,
) -> Result<Option<Session>, StorageFault> {
    if let Some(id) = read_record(view, &Key::Worker(worker))? {
        return session(view, id);
    }

    let absent: Option<AbsentWorker> = read_record(view, &Key::Absent(worker))?;
    Ok(absent.map(|absent| absent.session))
}

pub(crate) fn drained_worker_names(view: &impl View) -> Result<BTreeSet<String>, StorageFault> {
    Ok(drained_workers(view)?.into_iter().map(|drained| drained.worker).collect())
}

/// Returns the runs that a session holds, at most one per slot.
pub(crate) fn runs_held_by(
    view: &impl View,
    session: SessionId,
) -> Result<Vec<RunId>, StorageFault> {
    keys::Running::with(session).ids(view, SCANNED_RECORDS_MAX)
}

/// Decodes the run id at the end of an index key.
pub(crate) fn decode_run_id(key: &[u8]) -> Result<RunId, StorageFault> {
    decode_run(key).ok_or_else(|| StorageFault::Inconsistent("an index key holds no run".into()))
}

#[cfg(test)]
mod tests {
    use sched_core::Timestamp;
    use sched_core::command::Command;
    use sched_core::schedule::Schedule;
    use sched_core::tables::{Change, MemTables};
    use sched_core::task::{EncodedAction, ExecutionLocation, NextRun, Policy, TaskSpec};
    use sched_core::workers::session::JournalPosition;

    use super::*;
    use crate::testing::{TestState, session_open_command, submit_command};

    #[test]
    fn many_tasks_of_machines_do_not_hide_those_of_a_known_machine() {
        let mut state = TestState::default();
        for machine in ["unknown", "unknown", "unknown", "w"] {
            let action =
                EncodedAction { site: ExecutionLocation::Watched, ..EncodedAction::default() };
            let mut spec = TaskSpec::new(Schedule::Manual, action);
            spec.labels.insert(MACHINE_LABEL.to_owned(), machine.to_owned());
            let policy = spec.resolve_policy(&Policy::default()).unwrap();
            state.apply(0, submit_command(spec, policy, NextRun::Never));
        }

        let mut open = session_open_command();
        if let Command::SessionOpen { position, .. } = &mut open {
            *position = Some(JournalPosition { length: 0, head: [0; 16] });
        }
        state.apply(0, open);

        assert_eq!(scan_tasks_of_machines(&state.tables, 2).unwrap(), [1, 2, 4].map(TaskId));
    }

    #[test]
    fn oldest_ready_runs_include_those_behind_a_higher_priority() {
        let places =
            [(1, 9, 500), (1, 9, 600), (1, -128, 100), (1, -128, 200), (u64::MAX, -128, 300)];
        let places = places.map(|(class, priority, due)| ReadyPosition {
            class,
            turn: 0,
            priority,
            due: Timestamp::from_millis(due),
            run: RunId::new(TaskId(1), due.unsigned_abs()),
        });
        let put = |place| Change::Put {
            table: Table::Ready,
            key: Key::Ready(place).encode(),
            value: Vec::new(),
        };
        let mut tables = MemTables::new();
        tables.write(places.map(put).into());
        assert_eq!(oldest_ready_runs(&tables).unwrap(), [places[0], places[2], places[4]]);
    }
}
