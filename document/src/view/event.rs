//! Changes as they happen.

use super::ledger::{LedgerView, ledger_view};
use super::{RunView, TaskView, format_run_id};
use sched_proto::v1::{self, watch_event::Event};
use schemars::JsonSchema;
use serde::Serialize;

/// A change of a task or run.
#[derive(Serialize, JsonSchema, Debug)]
#[serde(untagged)]
pub enum EventView {
    Task(Box<TaskView>),
    Run(Box<RunView>),
    Missed(MissedOccurrencesView),
    Gone(DeletedTaskOrRunView),
    /// Events were lost: list again.
    Reset {},
}

/// Occurrences that got no run.
#[derive(Serialize, JsonSchema, Debug)]
pub struct MissedOccurrencesView {
    pub task: u64,
    pub name: Option<String>,
    pub namespace: String,
    #[serde(flatten)]
    pub line: LedgerView,
}

/// A deleted task or run.
#[derive(Serialize, JsonSchema, Debug)]
pub struct DeletedTaskOrRunView {
    pub task: u64,
    /// Absent for the task itself.
    pub run: Option<String>,
}

impl EventView {
    /// Returns the name of the event, and its data.
    pub fn new(event: Event) -> (&'static str, Self) {
        match event {
            Event::Task(task) => ("task", Self::Task(Box::new(TaskView::new(task)))),
            Event::Run(run) => ("run", Self::Run(Box::new(RunView::new(run)))),
            Event::Missed(missed) => {
                let view = MissedOccurrencesView {
                    task: missed.task,
                    name: missed.name,
                    namespace: missed.namespace,
                    line: ledger_view(missed.line.unwrap_or_default()),
                };
                ("missed", Self::Missed(view))
            }
            Event::Gone(v1::WatchGone { task, run }) => {
                let run = (run > 0).then(|| format_run_id(v1::RunId { task, number: run }));
                ("gone", Self::Gone(DeletedTaskOrRunView { task, run }))
            }
            Event::Reset(_) => ("reset", Self::Reset {}),
        }
    }
}
