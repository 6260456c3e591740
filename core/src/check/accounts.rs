//! Checks that every stored byte has an owner, and that its owner is charged for it.
//!
//! [`find_owner`] has a row for each kind of key, so a new kind does not compile until it is
//! charged or has a limit. The random tests run this check after their commands, so a new command
//! is covered as soon as they generate it.

use std::collections::BTreeMap;

use super::{AFTER_ALL_KEYS, key_after, report_if_different};
use crate::access::account::{Account, ChargeClass, record_bytes};
use crate::alerts::notice::Notification;
use crate::command::SpoolOp;
use crate::error::StorageFault;
use crate::ids::{RunId, TaskId};
use crate::run::Run;
use crate::tables::{
    Key, KeyKind, SchedulerMetadata, Table, View, WaitingEntry, decode_record, decode_run,
    decode_trailing_task_id, keys, record_kind,
};
use crate::task::TaskStatus;

/// Who pays for a key and its value.
enum Owner {
    /// They are part of the charge for this run.
    Run(RunId),
    /// They are part of the charge for this task.
    Task(TaskId),
    /// They are charged by their real size, to the namespace of this task.
    RecordOfTask(TaskId),
    /// They are charged by their real size, to this namespace.
    Record(String),
    /// They are shared by records of this task, whose charges together must cover them.
    SharedInTask(TaskId),
    /// They are shared by records of this namespace, whose charges together must cover them.
    Shared(String),
    /// They count against the limit on the stored replies of this token.
    Token(u64),
    /// They are counted when the entry for their expiry is.
    ExpiryEntry,
    /// They belong to the cluster. A limit bounds them, which their row names.
    Cluster,
}

/// Returns the owner of a stored key and its value.
fn find_owner(table: Table, key: &[u8], value: &[u8]) -> Result<Owner, StorageFault> {
    use KeyKind as K;
    use Owner::{Record, RecordOfTask, Shared, SharedInTask};

    let invalid = || table.invalid_key();
    Ok(match KeyKind::of(table, key).ok_or_else(invalid)? {
        K::Run
        | K::Ready
        | K::Running
        | K::Lost
        | K::Unfinished
        | K::Expanded
        | K::UnfinishedChild
        | K::WorkerChild
        | K::Selective
        | K::AwaitsRoom
        | K::Blocked
        | K::Need
        | K::Arguments
        | K::LargeResult => Owner::Run(decode_run(key).ok_or_else(invalid)?),
        K::Ended => Owner::Run(keys::Ended::parts(key)?.2),
        K::ExternalId => Owner::Run(keys::ExternalId::parts(key)?.2),
        K::Step => Owner::Run(keys::Step::parts(key)?.0),
        K::Subtask => Owner::Run(keys::Subtask::parts(key)?.0),
        K::Answer => Owner::Run(keys::Answer::parts(key)?.0),
        K::EndedOfTask => {
            let (task, _, number) = keys::EndedOfTask::parts(key)?;
            Owner::Run(RunId::new(task, number))
        }
        K::JobCall => {
            let (task, .., number) = keys::JobCall::parts(key)?;
            Owner::Run(RunId::new(task, number))
        }
        K::Backlog => {
            let (task, .., number) = keys::Backlog::parts(key)?;
            Owner::Run(RunId::new(task, number))
        }
        K::BlockedCall => {
            let (task, .., number) = keys::BlockedCall::parts(key)?;
            Owner::Run(RunId::new(task, number))
        }
        K::Waiting => match keys::Waiting::parts(key)? {
            (.., WaitingEntry::Run(run)) => Owner::Run(run),
            (.., WaitingEntry::Task(task)) => Owner::Task(task),
        },

        K::Task
        | K::Status
        | K::EndedTask
        | K::Expiry
        | K::NamedEndedTask
        | K::FailedInQueue
        | K::Label
        | K::Dependent
        | K::NeededBy
        | K::CalendarUse
        | K::Listed
        | K::Job
        | K::Sweeping => Owner::Task(decode_trailing_task_id(key).ok_or_else(invalid)?),
        K::LocalTask => Owner::Task(keys::LocalTask::parts(key)?.0),
        K::Name => Owner::Task(decode_record(table, key, value)?),

        K::Revision => RecordOfTask(keys::Revision::parts(key)?.0),
        K::Ledger => RecordOfTask(keys::Ledger::parts(key)?.0),
        K::Outcomes => RecordOfTask(keys::Outcomes::parts(key)?.0),
        K::Followed => RecordOfTask(keys::Followed::parts(key)?.0),
        K::Published => RecordOfTask(keys::Published::parts(key)?),
        K::HeldAnswers => RecordOfTask(keys::HeldAnswers::parts(key)?),
        K::FailureCause => RecordOfTask(keys::FailureCause::parts(key)?.0),
        K::GroupKey => RecordOfTask(keys::GroupKey::parts(key)?.0),
        K::JobMinute => RecordOfTask(keys::JobMinute::parts(key)?.0),

        K::Calendar => Record(keys::Calendar::parts(key)?.0.to_owned()),
        K::SourceStatus => Record(keys::SourceStatus::parts(key)?.0.to_owned()),
        K::Secret => Record(keys::Secret::parts(key)?.0.to_owned()),
        K::StartLog => Record(keys::StartLog::parts(key)?.0.to_owned()),
        K::Problem => Record(keys::Problem::parts(key)?.1.to_owned()),
        K::Unannounced => Record(keys::Unannounced::parts(key)?.0.to_owned()),
        K::Spool => Record(decode_record::<SpoolOp>(table, key, value)?.namespace),
        K::Notice => Record(decode_record::<Notification>(table, key, value)?.namespace),
        K::CallerKeyExpiry => Record(decode_record(table, key, value)?),
        K::CallerRequest => Owner::ExpiryEntry,

        K::Lane => SharedInTask(keys::Lane::parts(key)?.0),
        K::LaneInLine => SharedInTask(keys::LaneInLine::parts(key)?.0),
        K::Rotation => SharedInTask(keys::Rotation::parts(key)?.0),
        K::CallKey => SharedInTask(keys::CallKey::parts(key)?.0),
        K::Group => Shared(keys::Group::parts(key)?.0.to_owned()),
        K::Queue => Shared(keys::Queue::parts(key)?.0.to_owned()),
        K::StartLogExpiry => Shared(keys::StartLogExpiry::parts(key)?.1.to_owned()),
        K::KeyCount => Shared(keys::KeyCount::parts(key)?.to_owned()),
        K::CalendarCount => Shared(keys::CalendarCount::parts(key)?.to_owned()),
        K::TaskCount => Shared(keys::TaskCount::parts(key)?.to_owned()),

        K::ClientRequest => Owner::Token(keys::ClientRequest::parts(key)?.2),

        // One record for each namespace or token that is charged for something else.
        K::Account | K::ReplyBytes => Owner::Cluster,
        // Single records, and `minute::RETENTION_MS`.
        K::Meta | K::Config | K::Trust | K::Minute => Owner::Cluster,
        // `ENDED_EPOCHS_KEPT`, and one record.
        K::EndedEpochs | K::LostHistory => Owner::Cluster,
        // `WORKER_LABELS_BYTES_MAX` for each worker that has a connection.
        K::Session | K::Worker | K::Journal => Owner::Cluster,
        // `ABSENT_WORKERS_PER_TOKEN_MAX` and `DRAINED_WORKERS_MAX`.
        K::Absent | K::AbsentOfToken | K::Drained => Owner::Cluster,
        // `ACCESS_TOKENS_MAX`.
        K::AccessToken | K::TokenExpiry | K::PersonToken => Owner::Cluster,
        // `NAMESPACES_MAX`, `PROVIDERS_MAX` and `CHANNELS_MAX`.
        K::Namespace | K::Provider | K::Channel => Owner::Cluster,
        // `AUDIT_PART_BYTES_MAX`.
        K::Audit | K::AuditChain | K::ChainedLine | K::ChainSize => Owner::Cluster,
        // One record for each token that has made calls in this minute.
        K::CallCount => Owner::Cluster,
    })
}

/// What the tables hold, by owner.
#[derive(Default)]
struct Inventory {
    /// The accounts as they follow from the records.
    accounts: BTreeMap<String, Account>,
    namespaces: BTreeMap<TaskId, String>,
    reply_bytes: BTreeMap<u64, u64>,

    // The charges minus the real bytes.
    spare_of_runs: BTreeMap<RunId, i64>,
    spare_of_tasks: BTreeMap<TaskId, i64>,
    spare_of_namespaces: BTreeMap<String, i64>,
}

impl Inventory {
    fn charge(&mut self, namespace: &str, (class, bytes): (ChargeClass, u64)) {
        let account = self.accounts.entry(namespace.to_owned()).or_default();
        match class {
            ChargeClass::Live => account.live_bytes += bytes,
            ChargeClass::History => account.history_bytes += bytes,
        }
        *self.spare_of_namespaces.entry(namespace.to_owned()).or_default() += bytes.cast_signed();
    }

    fn add_task(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageFault> {
        let id = keys::Status::parts(key)?;
        let status: TaskStatus = decode_record(Table::Status, key, value)?;

        let (class, bytes) = status.charge();
        self.charge(&status.namespace, (class, bytes));
        self.spare_of_tasks.insert(id, bytes.cast_signed());
        self.namespaces.insert(id, status.namespace);
        Ok(())
    }

    fn add_run(&mut self, key: &[u8], value: &[u8]) -> Result<(), StorageFault> {
        let run: Run = decode_record(Table::Runs, key, value)?;

        let (class, bytes) = run.charge();
        self.charge(&run.namespace, (class, bytes));
        self.spare_of_runs.insert(run.id, bytes.cast_signed());
        if run.awaits_room() {
            self.accounts.entry(run.namespace).or_default().waiting_runs += 1;
        }
        Ok(())
    }

    /// Sets the real size of a key and its value against the charges of their owner.
    fn add_pair(
        &mut self,
        owner: &Owner,
        (table, key, value): (Table, &[u8], &[u8]),
    ) -> Result<(), StorageFault> {
        let real_bytes = (key.len() + value.len()) as i64;
        let namespace_of = |task| self.namespaces.get(task).cloned().unwrap_or_default();
        let namespace = match owner {
            Owner::Run(run) => namespace_of(&run.task),
            Owner::Task(task) | Owner::RecordOfTask(task) | Owner::SharedInTask(task) => {
                namespace_of(task)
            }
            Owner::Record(namespace) | Owner::Shared(namespace) => namespace.clone(),
            Owner::Token(token) => {
                *self.reply_bytes.entry(*token).or_default() += real_bytes.cast_unsigned();
                return Ok(());
            }
            Owner::ExpiryEntry | Owner::Cluster => return Ok(()),
        };

        match owner {
            Owner::Run(run) => *self.spare_of_runs.entry(*run).or_default() -= real_bytes,
            Owner::Task(task) => *self.spare_of_tasks.entry(*task).or_default() -= real_bytes,
            Owner::Record(_) | Owner::RecordOfTask(_) => {
                let kind = record_kind(table, key).ok_or_else(|| table.invalid_key())?;
                self.charge(&namespace, (ChargeClass::of(kind), record_bytes(key, value)));
            }
            _ => {}
        }
        *self.spare_of_namespaces.entry(namespace).or_default() -= real_bytes;
        Ok(())
    }

    fn read(view: &impl View) -> Result<Self, StorageFault> {
        let mut inventory = Self::default();
        visit_table(view, Table::Status, |key, value| inventory.add_task(key, value))?;
        visit_table(view, Table::Runs, |key, value| inventory.add_run(key, value))?;

        for table in Table::ALL {
            visit_table(view, table, |key, value| {
                let owner = find_owner(table, key, value)?;
                inventory.add_pair(&owner, (table, key, value))?;

                if KeyKind::of(table, key) == Some(KeyKind::CallerKeyExpiry)
                    && let Some(reply_key) = Key::request_key_from_expiry(key)
                    && let Some(reply) = view.get(table, &reply_key)?
                {
                    inventory.add_pair(&owner, (table, &reply_key, &reply))?;
                }
                Ok(())
            })?;
        }
        Ok(inventory)
    }
}

/// Calls `visit` with each key of a table and its value.
pub(super) fn visit_table(
    view: &impl View,
    table: Table,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), StorageFault>,
) -> Result<(), StorageFault> {
    // A payload can have a megabyte, so read only a few at a time.
    let page_size = if table == Table::Payloads { 16 } else { 1024 };

    let mut next_start = Some(Vec::new());
    while let Some(from) = next_start {
        let page = view.scan(table, &from, AFTER_ALL_KEYS, page_size)?;
        for (key, value) in &page {
            visit(key, value)?;
        }

        // Only a full page has a next page, which starts right after its last key.
        let last_of_full_page = page.get(page_size - 1);
        next_start = last_of_full_page.map(|(key, _)| key_after(key));
    }
    Ok(())
}

/// Checks that the accounts equal the charges for the stored records, and that no run, task or
/// namespace takes more bytes than it is charged.
///
/// # Errors
/// Fails if the tables cannot be read or a record cannot be decoded.
pub fn check_accounts(view: &impl View) -> Result<Vec<String>, StorageFault> {
    let inventory = Inventory::read(view)?;
    let mut findings = Vec::new();

    let mut accounts = BTreeMap::new();
    for (key, account) in keys::Account::prefix().records(view, usize::MAX)? {
        // The finisher is a choice, and does not follow from the records.
        let account = Account { finisher: None, ..account };
        if account != Account::default() {
            accounts.insert(keys::Account::parts(&key)?.to_owned(), account);
        }
    }
    report_if_different(&mut findings, "accounts", &accounts, &inventory.accounts);

    let mut reply_bytes = BTreeMap::new();
    for (key, bytes) in keys::ReplyBytes::prefix().records(view, usize::MAX)? {
        reply_bytes.insert(keys::ReplyBytes::parts(&key)?, bytes);
    }
    let total = (SchedulerMetadata::read(view)?.reply_bytes, &reply_bytes);
    let expected = (inventory.reply_bytes.values().sum(), &inventory.reply_bytes);
    report_if_different(&mut findings, "bytes of stored replies", total, expected);

    report_uncharged(&mut findings, "run", inventory.spare_of_runs);
    report_uncharged(&mut findings, "task", inventory.spare_of_tasks);
    report_uncharged(&mut findings, "namespace", inventory.spare_of_namespaces);
    Ok(findings)
}

fn report_uncharged<Id: std::fmt::Display>(
    findings: &mut Vec<String>,
    noun: &str,
    spare_bytes: BTreeMap<Id, i64>,
) {
    for (id, spare) in spare_bytes.into_iter().filter(|(_, spare)| *spare < 0) {
        findings.push(format!("{noun} {id} stores {} bytes more than it is charged", -spare));
    }
}
