//! The store of a worker's output: tracks running attempts, serves reads, and prunes old files.
//!
//! An attempt's output is *live* while its writer exists. The writer publishes its [`Progress`], so
//! that a reader can wait for more. When the attempt ends, its output is *kept*: it moves to the
//! [`Index`], where it counts towards the limits. The *pruner*, a background task, deletes the
//! oldest kept output when a limit is exceeded. It never deletes live output.
//!
//! The index is only in memory. The pruner rebuilds it from the files at startup, and reads wait
//! until that is done.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sched_core::RunId;
use sched_proto::worker::OutputChunk;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::index::{Index, ScannedOutput, scan};
use super::read::{self, ReadError};
use super::{OutputId, OutputLimits};
use crate::WorkerClock;

/// Maximum size of a chunk.
const CHUNK_BYTES_MAX: usize = 256 * 1024;

/// As the attempt number of a read, selects the run's newest attempt.
const NEWEST_ATTEMPT: u32 = 0;

/// Longest wait for more output.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// Maximum number of attempts that are pruned at a time, so that the lock is held only briefly.
const PRUNE_BATCH_FILES: usize = 256;

/// Shortest time between two checks for expired output.
const PRUNE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Longest time between two checks for expired output.
const PRUNE_INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// All output of a worker.
#[derive(Debug)]
pub struct OutputStore {
    pub(super) root: PathBuf,
    pub(super) limits: OutputLimits,
    /// This lock is never held across an `await`.
    state: Mutex<State>,
    pub(super) clock: WorkerClock,
    /// Wakes the pruner when output is added or the store is dropped.
    grown: Arc<Notify>,
    /// Becomes true when the files from before the worker's restart are in the index.
    scanned: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct State {
    /// The progress of each running attempt.
    live: BTreeMap<OutputId, watch::Receiver<Progress>>,
    /// The output of ended attempts.
    kept: Index,
    /// Keeps the progress channel of each detached attempt open, by holding its sender. A detached
    /// attempt keeps running without this process. If its channel closed, readers would think that
    /// the attempt had ended.
    detached: Vec<watch::Sender<Progress>>,
}

impl State {
    /// Returns the run's newest attempt that is running or has stored output.
    fn newest(&self, run: RunId) -> Option<OutputId> {
        let attempts = OutputId { run, attempt: 0 }..=OutputId { run, attempt: u32::MAX };
        let newest_live = self.live.range(attempts).next_back().map(|(id, _)| *id);
        newest_live.max(self.kept.newest(run))
    }
}

impl OutputStore {
    /// Opens the output folder, and creates it if necessary. Must be called within a tokio runtime,
    /// because it spawns a background task. That task indexes the existing files, and prunes old
    /// output until the store is dropped.
    ///
    /// # Errors
    /// Fails if the folder cannot be created.
    pub fn open(root: PathBuf, limits: OutputLimits, clock: WorkerClock) -> io::Result<Arc<Self>> {
        std::fs::create_dir_all(&root)?;
        let store = Arc::new(Self {
            root,
            limits,
            clock,
            state: Mutex::default(),
            grown: Arc::default(),
            scanned: watch::Sender::new(false),
        });

        // The pruner task exits by itself once the store is dropped.
        tokio::spawn(run_pruner(Arc::downgrade(&store)));
        Ok(store)
    }

    pub(super) fn on_attempt_started(&self, id: OutputId, progress: watch::Receiver<Progress>) {
        let mut state = self.state.lock();
        state.kept.remove(id);
        state.live.insert(id, progress);
    }

    pub(super) fn on_attempt_detached(&self, progress: watch::Sender<Progress>) {
        self.state.lock().detached.push(progress);
    }

    pub(super) fn on_attempt_ended(&self, id: OutputId, bytes: u64) {
        let mut state = self.state.lock();
        state.live.remove(&id);
        if bytes > 0 {
            state.kept.insert(id, bytes, self.clock.wall_clock_time());
            drop(state);
            self.grown.notify_one();
        }
    }

    /// Reads up to `limit` bytes of an attempt's output, starting at `offset`. An `attempt` of 0
    /// selects the newest attempt, and a `limit` of 0 selects the largest chunk size. If the
    /// attempt is running and has no output at `offset` yet, waits up to `wait` for more.
    ///
    /// # Errors
    /// Fails if there is no such output, or if the files cannot be read.
    pub async fn read(
        self: &Arc<Self>,
        run: RunId,
        attempt: u32,
        offset: u64,
        limit: usize,
        wait: Duration,
    ) -> Result<OutputChunk, ReadError> {
        let _ = self.scanned.subscribe().wait_for(|done| *done).await;
        let (id, live) = self.find(run, attempt).ok_or(ReadError::NotFound)?;
        let is_indexed = live.is_none();

        // While the attempt runs, read only as far as its writer has reported.
        let mut running_len = None;
        if let Some(live) = live {
            let progress = wait_for_output(live, offset, wait.min(WAIT_MAX)).await;
            if !progress.ended {
                running_len = Some(progress.len);
            }
        }

        let limit = if limit == 0 { CHUNK_BYTES_MAX } else { limit.min(CHUNK_BYTES_MAX) };
        let root = self.root.clone();
        let read_files = move || read::read(&root, id, offset, limit, running_len);
        let chunk = spawn_blocking(read_files).await.map_err(io::Error::other)??;

        let chunk = match chunk {
            Some(chunk) => chunk,
            // The index lists only attempts that wrote output. So if a listed attempt has no data,
            // another program has deleted its files.
            None if is_indexed && offset == 0 => return Err(ReadError::NotFound),
            // There is no data at this offset, or none yet: return an empty chunk.
            None => OutputChunk { offset, end: true, ..OutputChunk::default() },
        };
        Ok(OutputChunk {
            attempt_number: id.attempt,
            next_offset: chunk.offset + chunk.data.len() as u64,
            end: chunk.end && running_len.is_none(),
            ..chunk
        })
    }

    /// Returns the id of an attempt's output. If the attempt is still running, also returns its
    /// progress channel.
    fn find(
        &self,
        run: RunId,
        attempt: u32,
    ) -> Option<(OutputId, Option<watch::Receiver<Progress>>)> {
        let state = self.state.lock();
        let id =
            if attempt == NEWEST_ATTEMPT { state.newest(run)? } else { OutputId { run, attempt } };

        let live = state.live.get(&id).cloned();
        let is_known = live.is_some() || state.kept.contains(id);
        is_known.then_some((id, live))
    }

    /// Adds the output files from before the worker's restart to the index. Skips attempts that the
    /// store already knows, because their entries are newer.
    fn index_existing_output(&self, outputs: Vec<ScannedOutput>) {
        let mut state = self.state.lock();
        for ScannedOutput { id, bytes, ended } in outputs {
            if !state.live.contains_key(&id) && !state.kept.contains(id) {
                state.kept.insert(id, bytes, ended);
            }
        }
    }

    /// Deletes the oldest output until the limits on size, count and age are met.
    async fn prune(&self) {
        loop {
            let excess = self.state.lock().kept.remove_entries_over_limits(
                &self.limits,
                self.clock.wall_clock_time(),
                PRUNE_BATCH_FILES,
            );
            if excess.is_empty() {
                return;
            }

            let root = self.root.clone();
            let deleted = spawn_blocking(move || delete_outputs(&root, excess)).await;
            if deleted.is_err() {
                return;
            }
        }
    }

    fn time_to_next_prune(&self) -> Duration {
        let until_expiry =
            self.state.lock().kept.time_to_next_expiry(&self.limits, self.clock.wall_clock_time());
        until_expiry.unwrap_or(PRUNE_INTERVAL_MAX).clamp(PRUNE_INTERVAL_MIN, PRUNE_INTERVAL_MAX)
    }

    #[cfg(test)]
    pub(crate) fn bytes_kept(&self) -> u64 {
        self.state.lock().kept.bytes()
    }
}

impl Drop for OutputStore {
    fn drop(&mut self) {
        self.grown.notify_one();
    }
}

/// Deletes the output files of these attempts, and logs each failure. Does blocking I/O.
fn delete_outputs(root: &Path, ids: Vec<OutputId>) {
    for id in ids {
        if let Err(error) = read::delete(root, id) {
            tracing::warn!(
                run = %id.run,
                attempt = id.attempt,
                %error,
                "old output cannot be deleted"
            );
        }
    }
}

/// Waits until output is available at `offset`, the attempt has ended, or `wait` has elapsed.
async fn wait_for_output(
    mut live: watch::Receiver<Progress>,
    offset: u64,
    wait: Duration,
) -> Progress {
    let grown_or_ended = live.wait_for(|progress| progress.ended || progress.len > offset);
    // Treat a closed channel as the end of the output too, in case a writer is dropped without
    // setting `ended`.
    let is_closed = matches!(timeout(wait, grown_or_ended).await, Ok(Err(_)));

    let progress = *live.borrow();
    Progress { ended: progress.ended || is_closed, ..progress }
}

/// Indexes the existing output files, and then prunes old output until the store is dropped.
async fn run_pruner(weak: Weak<OutputStore>) {
    if let Some(store) = weak.upgrade() {
        let root = store.root.clone();
        match spawn_blocking(move || scan(&root)).await {
            Ok(Ok(outputs)) => store.index_existing_output(outputs),
            Ok(Err(error)) => {
                tracing::warn!(
                    dir = %store.root.display(),
                    %error,
                    "old output cannot be listed"
                )
            }
            // The runtime is shutting down.
            Err(_) => return,
        }
        store.scanned.send_replace(true);
    }

    // Hold only a weak reference while waiting, so that the store can be dropped.
    while let Some(store) = weak.upgrade() {
        store.prune().await;

        let wait = store.time_to_next_prune();
        let grown = store.grown.clone();
        drop(store);
        let _ = timeout(wait, grown.notified()).await;
    }
}

/// How much output a running attempt has written.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    /// Total number of bytes written to the files so far, including bytes that rotation has since
    /// deleted.
    pub(super) len: u64,
    /// Whether the output is complete.
    pub(super) ended: bool,
}
