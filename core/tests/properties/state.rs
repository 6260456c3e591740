//! What a user can see of the cluster, in plain values. Properties read nothing else.

use std::collections::BTreeMap;

use crate::cluster::{Definition, Records};

/// Task id and run number.
pub(crate) type RunKey = (u64, u64);

pub(crate) fn run_word((task, number): RunKey) -> String {
    format!("{task}:{number}")
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) now: i64,
    pub(crate) is_shut_down: bool,
    pub(crate) tasks: BTreeMap<u64, Task>,
    pub(crate) runs: BTreeMap<RunKey, Run>,
    /// Workers with a session, and whether the leader is in contact with each.
    pub(crate) workers: BTreeMap<String, bool>,
    /// Task and event of each notification, oldest first.
    pub(crate) notifications: Vec<(u64, &'static str)>,
    pub(crate) records: Records,
}

impl State {
    /// Returns the runs of a task, without children and calls.
    pub(crate) fn runs_of(&self, task: u64) -> impl DoubleEndedIterator<Item = (RunKey, &Run)> {
        let runs = self.runs.range((task, 0)..=(task, u64::MAX));
        runs.filter(|(_, run)| run.parent.is_none() && run.origin != Origin::Call)
            .map(|(key, run)| (*key, run))
    }

    pub(crate) fn steps(&self) -> impl Iterator<Item = (RunKey, &String, &RunStep)> {
        self.runs
            .iter()
            .flat_map(|(key, run)| run.steps.iter().map(|(name, step)| (*key, name, step)))
    }

    pub(crate) fn step(&self, run: RunKey, name: &str) -> Option<&RunStep> {
        self.runs.get(&run)?.steps.get(name)
    }

    pub(crate) fn calls(&self) -> impl Iterator<Item = (RunKey, &Run)> {
        self.runs.iter().filter(|(_, run)| run.origin == Origin::Call).map(|(key, run)| (*key, run))
    }

    /// Returns the calls that have the job and the group key of `call`, including itself.
    pub(crate) fn calls_of_group_key(&self, call: RunKey) -> impl Iterator<Item = &Run> {
        let group_key = &self.runs[&call].group_key;
        let calls_of_job = self.calls().filter(move |(key, _)| key.0 == call.0);
        calls_of_job.map(|(_, run)| run).filter(move |run| run.group_key == *group_key)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Once,
    Recurring,
    Manual,
    /// `--after-each`.
    Follower,
}

#[derive(PartialEq, Debug)]
pub(crate) struct Task {
    pub(crate) namespace: String,
    pub(crate) name: Option<String>,
    /// As in docs/reference/semantics.md.
    pub(crate) state: &'static str,
    pub(crate) kind: Kind,
    pub(crate) generation: u64,
    pub(crate) is_paused: bool,
    pub(crate) next: Option<i64>,
    /// Tasks that it still waits for or follows.
    pub(crate) parents: Vec<u64>,
    pub(crate) failing_since: Option<i64>,
    pub(crate) runs_created: u64,
    pub(crate) newest_run: u64,
    /// Lines about occurrences without a run, by their numbers.
    pub(crate) ledger: BTreeMap<u64, Outcome>,
    /// Number of all lines ever written.
    pub(crate) ledger_lines: u64,
    pub(crate) count: Option<u64>,
    pub(crate) tries: u32,
    pub(crate) may_overlap: bool,
    pub(crate) group: Option<(String, u32)>,
    /// Maximum number of a job's calls at once.
    pub(crate) concurrency: Option<u32>,
    /// The limits that a job states for each group key.
    pub(crate) each_group_key: GroupKey,
    pub(crate) has_strict_order: bool,
    /// What an operator has set for single group keys.
    pub(crate) group_keys: BTreeMap<String, GroupKey>,
    /// Names of the tasks that it needs.
    pub(crate) needs: Vec<String>,
    /// Its last occurrence, once `--count` is used up.
    pub(crate) counted_out_at: Option<i64>,
    pub(crate) revision: u64,
    pub(crate) definition: Definition,
}

impl Task {
    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.state, "FINISHED" | "FAILED" | "TERMINATED")
    }

    /// Whether it has left the spool and has not ended.
    pub(crate) fn is_active(&self) -> bool {
        matches!(self.state, "QUEUED" | "RUNNING")
    }

    /// Whether it announces that nothing is left to decide up to `now`.
    pub(crate) fn is_up_to_date(&self, now: i64) -> bool {
        !self.is_paused && self.next.is_none_or(|next| next > now)
    }

    /// Returns what holds for the calls with a group key, by docs/guides/customers.md.
    pub(crate) fn limits_of(&self, group_key: &Option<String>) -> GroupKey {
        let Some(group_key) = group_key else { return GroupKey::default() };
        let own = self.group_keys.get(group_key).copied().unwrap_or_default();

        let concurrency = own.concurrency.or(self.each_group_key.concurrency);
        GroupKey {
            concurrency: if self.has_strict_order { Some(1) } else { concurrency },
            rate: own.rate.or(self.each_group_key.rate),
            ..own
        }
    }
}

/// The settings of a group key.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct GroupKey {
    pub(crate) weight: Option<u32>,
    pub(crate) concurrency: Option<u32>,
    /// Starts, and the window in milliseconds.
    pub(crate) rate: Option<(u32, i64)>,
    pub(crate) is_paused: bool,
}

/// The outcome of one or several occurrences.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Outcome {
    pub(crate) first: i64,
    pub(crate) last: i64,
    pub(crate) count: u64,
    pub(crate) kind: OutcomeKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OutcomeKind {
    Run,
    Missed,
    /// Skipped because of the overlap policy.
    Overlap,
    /// Skipped for another reason.
    Skipped,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Origin {
    /// The task's own schedule, or a run that it follows.
    Schedule,
    Hand,
    Backfill,
    Call,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Phase {
    Ready,
    /// Waits until this time.
    Delayed(i64),
    Blocked,
    /// Waits for its needs until this time.
    Needing(i64),
    /// Waits for its worker until this time.
    Absent(i64),
    /// Waits for something else.
    Waiting,
    /// A worker has it, or its children run.
    Executing,
    Lost,
    Finished,
    /// Failed or cancelled.
    Failed,
}

#[derive(PartialEq, Debug)]
pub(crate) struct Run {
    pub(crate) origin: Origin,
    /// Whether a backfill asked for it, or for the run that it follows.
    pub(crate) is_backfill: bool,
    pub(crate) is_catch_up: bool,
    /// Key of a call.
    pub(crate) key: Option<String>,
    pub(crate) group_key: Option<String>,
    /// Place of a call in the order in which the dispatcher serves its job. Properties ignore it.
    pub(crate) turn: u64,
    pub(crate) scheduled_at: i64,
    /// The scheduled time that its action learns: for a follower, that of the run that it follows.
    pub(crate) day: i64,
    /// The time by which its needs were paired.
    pub(crate) paired_by: Option<i64>,
    pub(crate) phase: Phase,
    pub(crate) follows: Option<RunKey>,
    /// Whether it has not ended, and has needs that are not met.
    pub(crate) is_needing: bool,
    pub(crate) result: String,
    /// Results of other runs, by task name.
    pub(crate) inputs: BTreeMap<String, String>,
    pub(crate) attempts: u32,
    /// Token and worker of the attempt that a worker may still report.
    pub(crate) attempt: Option<(String, String)>,
    pub(crate) is_stopping: bool,
    /// Whether it waits at a step, in the middle of its work.
    pub(crate) is_suspended: bool,
    /// Whether it was stopped at the deadline of `finish_within`.
    pub(crate) has_missed_deadline: bool,
    pub(crate) needs_grant: bool,
    pub(crate) group: Option<(String, u32)>,
    /// Starts, and the window in milliseconds.
    pub(crate) rate: Option<(u32, i64)>,
    pub(crate) rate_timer: Option<i64>,
    /// Number of its parent, if it is a child.
    pub(crate) parent: Option<u64>,
    /// Whether children do its work.
    pub(crate) is_parent: bool,
    pub(crate) has_children: bool,
    /// Workers that could take it now.
    pub(crate) workers: Vec<String>,
    pub(crate) steps: BTreeMap<String, RunStep>,
    /// Whether its newest attempt has met an open step.
    pub(crate) must_suspend: bool,
}

#[derive(PartialEq, Debug)]
pub(crate) struct RunStep {
    pub(crate) is_closed: bool,
    /// Its value, once it has finished. That of a gather includes the results of its subtasks.
    pub(crate) value: Option<String>,
    /// Position in the run.
    pub(crate) number: u64,
    /// End of a sleep, or timeout of a wait.
    pub(crate) until: Option<i64>,
    pub(crate) subtasks: Vec<RunKey>,
}

impl Run {
    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.phase, Phase::Finished | Phase::Failed)
    }

    pub(crate) fn has_occurrence(&self) -> bool {
        matches!(self.origin, Origin::Schedule | Origin::Backfill)
    }
}
