//! Notices when writes to the journal do not return.
//!
//! Heartbeats need no disk. So a worker whose disk hangs would stay connected, and would hold its
//! runs for ever without starting them. A command that runs waits for that disk too, because its
//! output goes there. So a worker that has written nothing for a while *probes* its journal.

use std::time::Duration;

use crate::EngineCommand;

/// The journal is stalled once no awaited record has reached the disk for this long. Busy disks in
/// clouds take a second or two for a sync.
const STALL_TIME: Duration = Duration::from_secs(5);

/// Time without a write after which a worker with running attempts probes its journal.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// The journal records that the engine waits for.
#[derive(Debug)]
pub(crate) struct JournalWatch {
    pending_records: usize,
    /// When the wait began, or a record last reached the disk.
    progress_at: Duration,
}

impl JournalWatch {
    /// Begins to watch a journal that was opened at `now`.
    pub(crate) fn new(now: Duration) -> Self {
        Self { pending_records: 0, progress_at: now }
    }

    /// Counts the awaited records among the commands that the host is about to execute.
    pub(crate) fn on_commands(&mut self, commands: &[EngineCommand], now: Duration) {
        for command in commands {
            if let EngineCommand::Write(record) = command
                && record.awaited_record().is_some()
            {
                if self.pending_records == 0 {
                    self.progress_at = now;
                }
                self.pending_records += 1;
            }
        }
    }

    pub(crate) fn on_written(&mut self, records: usize, now: Duration) {
        self.pending_records = self.pending_records.saturating_sub(records);
        self.progress_at = now;
    }

    /// Whether nothing has shown for too long that the disk works.
    pub(crate) fn needs_probe(&self, now: Duration) -> bool {
        self.pending_records == 0 && self.progress_at + PROBE_INTERVAL <= now
    }

    /// Returns the time from which the journal counts as stalled, unless a write returns.
    pub(crate) fn stalls_at(&self) -> Option<Duration> {
        if self.pending_records == 0 { None } else { Some(self.progress_at + STALL_TIME) }
    }
}
