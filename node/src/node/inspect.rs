//! `schednode check`: checks the data folder of a stopped node.
//!
//! It reads every record, which a running leader cannot afford in a large cluster. It reports
//! broken invariants, and repairs nothing.

use std::fmt::Write;
use std::path::Path;

use sched_core::check::{check, check_audit};
use sched_core::tables::SchedulerMetadata;
use sched_core::text::hex;
use sched_storage::{DataDir, Storage, StorageError};

/// Result of a check.
pub struct Report {
    /// Human-readable report.
    pub text: String,
    /// Whether the data satisfies all invariants.
    pub sound: bool,
}

/// Opens a data folder, reads all of its tables and checks every invariant.
///
/// # Errors
/// Fails if the path is not a data folder, or the folder is in use or damaged.
pub fn inspect_data_folder(path: &Path) -> Result<Report, StorageError> {
    let data = DataDir::open(path)?;
    let identity = data.identity();

    let mut text = String::new();
    let _ = writeln!(text, "data folder  {}", path.display());
    let _ = writeln!(text, "node         {}", identity.node);
    let cluster = identity.cluster.map(|id| hex(&id));
    let _ = writeln!(text, "cluster      {}", cluster.as_deref().unwrap_or("none yet"));

    let group = data.open_raft_group()?;
    let view = group.state.view();
    let findings = [check(&view), check_audit(&view)]
        .map(|result| result.unwrap_or_else(|fault| vec![fault.to_string()]))
        .concat();

    if let Ok(meta) = crate::state::read_counters_and_flags(&view) {
        write_counters(&mut text, &meta);
    }
    for finding in &findings {
        let _ = writeln!(text, "broken       {finding}");
    }

    let sound = findings.is_empty();
    let verdict = if sound { "sound: every invariant holds" } else { "not sound" };
    let _ = writeln!(text, "{verdict}");
    Ok(Report { text, sound })
}

/// Appends the state's time, and its numbers of tasks, runs and spooled operations.
fn write_counters(text: &mut String, meta: &SchedulerMetadata) {
    let live = format!(
        "{} ready, {} running, {} delayed, {} lost",
        meta.ready, meta.running, meta.delayed, meta.lost
    );
    let ended = format!("{} finished, {} failed or cancelled", meta.finished, meta.failed);

    let _ = writeln!(text, "time         {}", meta.now);
    let _ = writeln!(text, "tasks        {} ({} waiting)", meta.tasks, meta.waiting);
    let _ = writeln!(text, "runs         {live}, {ended}");
    let _ = writeln!(text, "spool        {} operations", meta.spool_len());
}
