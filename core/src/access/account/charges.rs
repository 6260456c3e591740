//! What a namespace is charged for each record.
//!
//! Runs and the status of tasks change all the time. Their charges follow from the records alone,
//! so that no write needs a read, and are upper bounds that include their index entries. The other
//! records are charged by their real size ([`ChargeClass::of`]).
//!
//! The charges are stored as sums, so a change of a formula is a change of the format.
//! [`crate::check::check_accounts`] proves that they cover all that is stored.

use serde::Serialize;

use crate::jobs::CallStage;
use crate::limits::NAME_BYTES_MAX;
use crate::run::Run;
use crate::schedule::Schedule;
use crate::tables::codec::{Kind, encoded_len};
use crate::task::{Policy, TaskSpec, TaskStatus};

/// The numbers and times of a run, its key, its index entries, and its part of a lane.
const RUN_BYTES: usize = 320;

/// The numbers and times of an attempt.
const ATTEMPT_BYTES: usize = 100;

/// The numbers and times of a task's status, the keys of the task, and its index entries.
const TASK_BYTES: usize = 640;

/// Number of times that a task's namespace can be stored: in the status, in three lists, in an
/// index of its queue, and in the counters of the queue and the namespace.
const TASK_NAMESPACE_COPIES: usize = 8;

/// An element of a list of ids, or an index entry or small record without its names.
const ENTRY_BYTES: usize = 48;

/// The longest form of a number in a list.
const NUMBER_BYTES: usize = 9;

/// The two sums of an [`Account`](super::Account).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChargeClass {
    /// The cluster still needs the bytes.
    Live,
    /// The bytes only tell of the past.
    History,
}

impl ChargeClass {
    /// Returns the class of a record that is charged by its real size.
    ///
    /// Records that only time or the cluster removes are history, because the owner of a full quota
    /// could do nothing about them. The only `Task` that is charged in this way is a revision.
    pub(crate) fn of(kind: Kind) -> Self {
        use Kind::*;
        match kind {
            Task | LedgerLine | Outcomes | JobMinute | StartLog | Reply | RequestExpiry
            | Notice | Problem => Self::History,
            _ => Self::Live,
        }
    }
}

/// Returns the charge for a record by its real size. It also covers one index entry or counter with
/// a similar key.
pub(crate) fn record_bytes(key: &[u8], value: &[u8]) -> u64 {
    (2 * key.len() + value.len() + ENTRY_BYTES) as u64
}

/// Returns [`TaskStatus::definition_bytes`] for the record `task`, which holds `spec`.
pub(crate) fn definition_bytes(task: &impl Serialize, spec: &TaskSpec, policy: &Policy) -> u64 {
    let index_entry = |text_bytes: usize| ENTRY_BYTES + spec.namespace.len() + text_bytes;
    let labels = spec.labels.iter().map(|(label, value)| index_entry(label.len() + value.len()));
    let names = spec.name.iter().chain(&spec.bounds.calendars).map(|name| index_entry(name.len()));
    let index_bytes: usize = labels.chain(names).sum();

    // When an upstream task is renamed, so are the references to it: in the definition, in the
    // status and in an index. Charging for the longest name spares that change any accounting.
    let parents = match &spec.schedule {
        Schedule::After { parents, .. } => parents.len(),
        _ => 0,
    };
    let reference_bytes = (parents + 3 * policy.needs.len()) * index_entry(NAME_BYTES_MAX);

    let copied_bytes = encoded_len(policy) + encoded_len(&spec.bounds);
    (encoded_len(task) + copied_bytes + index_bytes + reference_bytes) as u64
}

impl TaskStatus {
    /// Returns what the task's namespace is charged for its status, definition and index entries.
    pub fn charge(&self) -> (ChargeClass, u64) {
        let queue_bytes = self.queue.as_ref().map_or(0, String::len);
        let name_bytes = TASK_NAMESPACE_COPIES * self.namespace.len() + 4 * queue_bytes;

        let runs = self.live.len() + self.deferred.len() + self.lost.len() + self.yielding.len();
        let entries = self.waits_for.len() + self.reported_offline.len();
        let list_bytes = runs * NUMBER_BYTES + entries * ENTRY_BYTES;

        // Counters are left out, so that the charge stays the same while calls come and go.
        let job_bytes = self.job.as_ref().map_or(0, |job| {
            (3 + job.releases.len()) * ENTRY_BYTES
                + job.known_releases.len() * NUMBER_BYTES
                + encoded_len(&job.sweeps)
        });
        let text_bytes = encoded_len(&(&self.pause, &self.fail_reason));

        let bytes = TASK_BYTES + name_bytes + list_bytes + job_bytes + text_bytes;
        let is_history = self.state.is_ended() && !self.is_kept_for_name();
        let class = if is_history { ChargeClass::History } else { ChargeClass::Live };
        (class, self.definition_bytes + bytes as u64)
    }
}

impl Run {
    /// Whether the run needs no more work or attention, so that it may be deleted to free space.
    pub fn is_history(&self) -> bool {
        match self.call_stage() {
            Some(stage) => CallStage::HISTORY.contains(&stage),
            None => self.state.is_terminal(),
        }
    }

    /// Returns what the run's namespace is charged for its record, index entries, arguments, result
    /// and steps.
    pub fn charge(&self) -> (ChargeClass, u64) {
        let attempt_bytes: usize =
            self.attempts.iter().map(|attempt| ATTEMPT_BYTES + attempt.worker.len()).sum();
        let report_bytes = self.output_tail.len() + self.result.len() + encoded_len(&self.reason);
        let input_bytes = encoded_len(&(&self.origin, &self.params, &self.inputs, &self.creator));
        let relation_bytes = encoded_len(&(&self.queue, &self.releases, &self.subtask))
            + self.needs.len() * 2 * ENTRY_BYTES;

        // These names are in the record, in an index entry, and in the counters of a group.
        let child_bytes = self.required_worker().map_or(0, str::len);
        let name_bytes = 3 * (self.namespace.len() + encoded_len(&self.policy) + child_bytes);

        let record_bytes =
            RUN_BYTES + attempt_bytes + report_bytes + input_bytes + relation_bytes + name_bytes;
        let class = if self.is_history() { ChargeClass::History } else { ChargeClass::Live };
        (class, record_bytes as u64 + self.call_bytes() + self.step_bytes())
    }

    fn call_bytes(&self) -> u64 {
        let Some(call) = &self.call else { return 0 };

        let key_bytes = self.call_key().map_or(0, |key| ENTRY_BYTES + key.len());
        let id_bytes =
            self.external_id().map_or(0, |id| ENTRY_BYTES + self.namespace.len() + id.len());
        // The group key is also in an index entry, in the backlog, in a lane and in its line. The
        // queue is in a lane and in an index of blocked calls.
        let group_key_bytes = match self.group_key() {
            "" => 0,
            group_key => 3 * ENTRY_BYTES + 4 * group_key.len(),
        };
        let queue = self.queue.as_ref().or(call.options.queue.as_ref());
        let lane_bytes = group_key_bytes + 2 * queue.map_or(0, String::len);
        let record_bytes = encoded_len(call) + key_bytes + id_bytes + lane_bytes;

        let argument_bytes = if self.has_arguments_record() { call.argument_bytes } else { 0 };
        record_bytes as u64 + argument_bytes + call.large_result_bytes
    }

    fn step_bytes(&self) -> u64 {
        self.steps.as_ref().map_or(0, |steps| steps.bytes + encoded_len(steps) as u64)
    }
}
