//! openraft's state machine over the tables: applies committed entries, builds and installs
//! snapshots.
//!
//! Committed entries are applied in batches, each in two steps. *Staging* runs the commands on a
//! view of the tables, and collects their changes in memory. The changes are then *written*
//! atomically, with the applied position and the current membership. After a crash, the tables
//! therefore match some position of the log, never a mixture. All disk access runs on blocking
//! threads.
//!
//! A small batch is first tried on the runtime's thread, because switching to another thread and
//! back costs more than applying the batch. This try is abandoned as soon as it would wait for the
//! disk or has read too much. An abandoned try has no effect: `apply` is pure, and nothing was
//! written.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use futures::{Stream, StreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use sched_core::apply::LogPosition;
use sched_core::command::{Entry, LeaderHint};
use sched_core::history::lineage::Lineage;
use sched_core::tables::codec::{self, Kind};
use sched_core::tables::{Changes, StagedView};
use sched_storage::{
    AppliedState, ReceivedSnapshot, SnapshotReader, Snapshots, StateView, StorageError, offload,
};

use crate::fault::FirstFailureCell;
use crate::options::ApplyFn;
use crate::reads::views::{TablesWithSharedView, with_read_limit};
use crate::record::{Members, decode_members, encode_members, to_log_id, to_log_position};
use crate::shared::{AppliedPosition, ApplyPublisher};
use crate::types::{
    EncodedCommands, LogEntry, LogId, Replies, SnapshotMeta, StoredMembership, TypeConfig,
    log_id_term,
};

/// Maximum number of entries per batch. Limits the memory of staged changes and the delay of the
/// first reply.
const BATCH_ENTRIES_MAX: usize = 128;

/// Maximum total size of the entries in a batch. It limits the memory for staged changes, and the
/// delay before the first reply.
const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum size of a batch that may be applied directly on the consensus thread. A batch of this
/// size holds a few dozen commands, and takes less than 0.2 ms to apply.
const INLINE_APPLY_BYTES_MAX: usize = 16 * 1024;

/// Maximum number of records that a batch may read when it is applied on the consensus thread. This
/// also bounds the writes, because a command must read a record to change it.
const INLINE_APPLY_READS_MAX: usize = 256;

/// Number of batches that go straight to another thread after a try has read too much. Under load,
/// the next tries would do the same.
const INLINE_APPLY_SKIPS: u32 = 16;

/// Handle to a snapshot. openraft passes it around without inspecting it.
pub(crate) enum SnapshotData {
    /// A stored snapshot of this node, for reading.
    Stored(Arc<dyn SnapshotReader>),
    /// A complete and verified snapshot that was received from a peer, ready to be installed.
    Received(Box<dyn ReceivedSnapshot>),
}

pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// The state machine of one group.
pub(crate) struct StateMachine {
    views: Arc<TablesWithSharedView>,
    snapshots: Arc<dyn Snapshots>,
    apply: ApplyFn,
    board: ApplyPublisher,
    faults: FirstFailureCell,
    members: Members,
    /// Number of coming batches that go straight to another thread.
    batches_to_offload: u32,
}

/// A batch of committed entries. An entry has a responder if a proposer on this node is waiting for
/// its replies.
#[derive(Default)]
struct Batch {
    entries: Vec<LogEntry>,
    responders: Vec<Option<ApplyResponder<TypeConfig>>>,
    bytes: usize,
}

impl Batch {
    fn push(&mut self, entry: LogEntry, responder: Option<ApplyResponder<TypeConfig>>) {
        if let EntryPayload::Normal(EncodedCommands(commands)) = &entry.payload {
            self.bytes += commands.len();
        }
        self.entries.push(entry);
        self.responders.push(responder);
    }

    fn is_full(&self) -> bool {
        self.entries.len() >= BATCH_ENTRIES_MAX || self.bytes >= BATCH_BYTES_MAX
    }
}

/// The result of one batch.
struct AppliedBatch {
    last: LogId,
    members: Members,
    lineage: Lineage,
    effects: Vec<LeaderHint>,
    /// The replies of each entry.
    replies: Vec<Replies>,
}

impl StateMachine {
    /// Opens the tables and publishes their applied position.
    pub(crate) fn open(
        views: Arc<TablesWithSharedView>,
        snapshots: Arc<dyn Snapshots>,
        apply: ApplyFn,
        board: ApplyPublisher,
        faults: FirstFailureCell,
    ) -> Result<Self, io::Error> {
        let mut machine = Self {
            views,
            snapshots,
            apply,
            board,
            faults,
            members: Members::default(),
            batches_to_offload: 0,
        };
        machine.reload()?;
        Ok(machine)
    }

    /// Reads the last applied log position and the cluster's members from the tables, and publishes
    /// the position and the removed members. It is called at startup, and whenever the tables have
    /// been replaced.
    fn reload(&mut self) -> Result<Option<LogId>, io::Error> {
        let applied =
            self.views.state_store().applied_state().map_err(|error| self.faults.record(error))?;
        self.members =
            decode_applied_members(&applied).map_err(|error| self.faults.record(error))?;
        self.publish_removed_members();

        let lineage = Lineage::read(&self.views.state_store().view());
        *self.board.lineage.lock() = lineage.map_err(|error| self.faults.record(error))?;

        let last = applied.last.as_ref().map(to_log_id);
        if let Some(last) = &last {
            self.publish_applied_position(last);
        }
        Ok(last)
    }

    fn publish_applied_position(&self, last: &LogId) {
        let position = AppliedPosition { index: last.index(), term: log_id_term(last) };
        self.board.applied.send_replace(position);
    }

    fn publish_removed_members(&self) {
        if *self.board.removed.borrow() != self.members.removed {
            self.board.removed.send_replace(self.members.removed.clone());
        }
    }

    /// Applies a batch to the tables, publishes the result, and replies to the proposers.
    async fn apply_batch(&mut self, batch: Batch) -> Result<(), io::Error> {
        let _pending = self.board.applying.begin();
        let result = match self.try_stage_on_current_thread(&batch) {
            Some(staged) => write_batch(&self.views, staged),
            None => {
                let views = self.views.clone();
                let members = self.members.clone();
                let apply = self.apply;
                let entries = batch.entries;
                self.run_blocking(move || {
                    let view = views.state_store().view();
                    let staged = stage_entries(view, apply, members, &entries)?;
                    write_batch(&views, staged)
                })
                .await?
            }
        };
        let applied = result.map_err(|error| self.faults.record(error))?;
        self.members = applied.members;

        // Publish the position and the effects before the proposers get their replies.
        self.publish_removed_members();
        *self.board.lineage.lock() = applied.lineage;
        self.publish_applied_position(&applied.last);
        // Ignore a send error. It only means that the effects have no subscribers.
        let _ = self.board.effects.send(applied.effects.into());

        for (responder, replies) in batch.responders.into_iter().zip(applied.replies) {
            if let Some(responder) = responder {
                responder.send(replies);
            }
        }
        Ok(())
    }

    /// Tries to compute a batch's changes on the current thread. Returns `None` if that would take
    /// too long, fails or panics. The caller then retries on a blocking thread, which reports any
    /// error or panic.
    fn try_stage_on_current_thread(&mut self, batch: &Batch) -> Option<(Changes, AppliedBatch)> {
        if batch.bytes > INLINE_APPLY_BYTES_MAX || self.batches_to_offload > 0 {
            self.batches_to_offload = self.batches_to_offload.saturating_sub(1);
            return None;
        }

        let view = self.views.state_store().nonblocking_view()?;
        let stage =
            |view| stage_entries(view, self.apply, self.members.clone(), &batch.entries).ok();
        let stage_within_limit = || with_read_limit(view, INLINE_APPLY_READS_MAX, stage);
        let outcome = catch_unwind(AssertUnwindSafe(stage_within_limit));

        match outcome {
            Ok(Some(staged)) => staged,
            // The batch has read too much, or a read has failed.
            Ok(None) => {
                self.batches_to_offload = INLINE_APPLY_SKIPS;
                None
            }
            Err(_panic) => None,
        }
    }

    /// Runs blocking work on its own thread. A panic in it is a fatal failure.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, io::Error> {
        offload(work)
            .await
            .map_err(|error| self.faults.record(format!("a task on the tables failed: {error}")))
    }
}

/// Returns a stored snapshot in openraft's form.
fn to_raft_snapshot(
    reader: Arc<dyn SnapshotReader>,
    faults: &FirstFailureCell,
) -> Result<Snapshot, io::Error> {
    let meta =
        to_snapshot_meta(&reader.manifest().applied).map_err(|error| faults.record(error))?;
    Ok(Snapshot { meta, snapshot: SnapshotData::Stored(reader) })
}

/// Runs the entries' commands on top of `view`, and returns their changes without writing them.
fn stage_entries(
    view: StateView,
    apply: ApplyFn,
    mut members: Members,
    entries: &[LogEntry],
) -> Result<(Changes, AppliedBatch), ApplyError> {
    let last = entries.last().ok_or(ApplyError::Empty)?.id();
    let mut staged = StagedView::new(view);
    let mut effects = Vec::new();
    let mut replies = Vec::with_capacity(entries.len());

    for entry in entries {
        let id = entry.id();
        let mut entry_replies = Vec::new();

        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => {
                let stored = StoredMembership::new(Some(id), membership.clone());
                members = members.with_membership(stored);
            }
            EntryPayload::Normal(EncodedCommands(bytes)) => {
                let commands: Entry = codec::decode(Kind::Entry, bytes)
                    .map_err(|error| ApplyError::Unknown(id.index(), error))?;
                let position = LogPosition { index: id.index(), term: log_id_term(&id) };

                entry_replies.reserve_exact(commands.items.len());
                let outcomes = apply(&mut staged, position, &commands)?;
                for outcome in outcomes {
                    effects.extend(outcome.effects);
                    entry_replies.push(outcome.reply);
                }
            }
        }

        effects.push(LeaderHint::Applied { index: id.index() });
        replies.push(Replies(entry_replies));
    }

    let lineage = Lineage::read(&staged)?;
    let batch = AppliedBatch { last, members, lineage, effects, replies };
    Ok((staged.into_changes(), batch))
}

/// Writes a batch's changes to the tables, together with the new applied position.
fn write_batch(
    views: &TablesWithSharedView,
    (changes, batch): (Changes, AppliedBatch),
) -> Result<AppliedBatch, ApplyError> {
    let applied = AppliedState {
        last: Some(to_log_position(&batch.last)),
        membership: encode_members(&batch.members),
    };
    views.modify_tables(|| views.state_store().write(changes, &applied))?;
    Ok(batch)
}

/// Why a committed entry could not be applied. Each of these stops the node.
#[derive(Debug, thiserror::Error)]
enum ApplyError {
    #[error(transparent)]
    Fault(#[from] sched_core::StorageFault),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("a batch has no entries")]
    Empty,
    #[error(
        "log entry {0} cannot be read by this release: {1}; if another node of the cluster runs \
         a newer release, run that one here too"
    )]
    Unknown(u64, codec::DecodeError),
}

/// Converts the applied state (log position and membership) of the tables or of a snapshot into
/// openraft's snapshot metadata.
pub(crate) fn to_snapshot_meta(applied: &AppliedState) -> Result<SnapshotMeta, String> {
    Ok(SnapshotMeta {
        last_log_id: applied.last.as_ref().map(to_log_id),
        last_membership: decode_applied_members(applied)?.current,
    })
}

fn decode_applied_members(applied: &AppliedState) -> Result<Members, String> {
    let members = decode_members(&applied.membership);
    members.map_err(|error| format!("the membership stored with the tables is damaged: {error}"))
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = TableSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let last = self.reload()?;
        Ok((last, self.members.current.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut batch = Batch::default();
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            batch.push(entry, responder);

            if batch.is_full() {
                self.apply_batch(batch).await?;
                batch = Batch::default();
            }
        }

        if !batch.entries.is_empty() {
            self.apply_batch(batch).await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> TableSnapshotBuilder {
        TableSnapshotBuilder {
            snapshots: self.snapshots.clone(),
            board: self.board.clone(),
            faults: self.faults.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let snapshots = self.snapshots.clone();
        let views = self.views.clone();
        let install = self.run_blocking(move || {
            let received = match snapshot {
                SnapshotData::Received(received) => received,
                SnapshotData::Stored(reader) => copy_snapshot(&*snapshots, &*reader)?,
            };
            views.modify_tables(|| received.install())
        });
        let manifest = install.await?.map_err(|error| self.faults.record(error))?;
        self.reload()?;

        self.board.counters.lock().snapshots_installed += 1;
        tracing::info!(
            snapshot = %manifest.id,
            bytes = manifest.total_bytes(),
            last = ?meta.last_log_id,
            "snapshot installed"
        );
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        self.snapshots.newest().map(|reader| to_raft_snapshot(reader, &self.faults)).transpose()
    }
}

/// Copies one of this node's own snapshots, so that the node can install the copy. Writes to the
/// tables are not synced, so after a crash the tables can be older than the snapshot and must be
/// restored from it.
fn copy_snapshot(
    snapshots: &dyn Snapshots,
    reader: &dyn SnapshotReader,
) -> Result<Box<dyn ReceivedSnapshot>, StorageError> {
    const COPY_CHUNK_BYTES: usize = 1024 * 1024;

    let manifest = reader.manifest().clone();
    let mut writer = snapshots.begin_receive(manifest.clone())?;

    for file in &manifest.files {
        let mut offset = 0;
        while offset < file.size {
            let bytes = reader.read(&file.name, offset, COPY_CHUNK_BYTES)?;
            if bytes.is_empty() {
                // The file is shorter than the manifest says. `finish` checks the size, and reports
                // the error.
                break;
            }
            writer.write_chunk(&file.name, offset, &bytes)?;
            offset += bytes.len() as u64;
        }
    }

    writer.finish()
}

/// Builds a snapshot while later entries are applied.
pub(crate) struct TableSnapshotBuilder {
    snapshots: Arc<dyn Snapshots>,
    board: ApplyPublisher,
    faults: FirstFailureCell,
}

impl RaftSnapshotBuilder<TypeConfig> for TableSnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let snapshots = self.snapshots.clone();
        let result =
            offload(move || snapshots.build()).await.map_err(|error| self.faults.record(error))?;
        let reader = result.map_err(|error| self.faults.record(error))?;

        self.board.counters.lock().snapshots_built += 1;
        let manifest = reader.manifest();
        tracing::info!(
            snapshot = %manifest.id,
            bytes = manifest.total_bytes(),
            last = ?manifest.applied.index(),
            "snapshot built"
        );

        to_raft_snapshot(reader, &self.faults)
    }
}
