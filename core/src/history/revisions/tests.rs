//! Limits of a task's earlier definitions.

use crate::history::revisions::read_revisions;
use crate::ids::TaskRef;
use crate::limits::REVISIONS_MAX;
use crate::schedule::Schedule;
use crate::tables::{Key, MemTables, read_record};
use crate::task::{EncodedAction, NextRun, Task, TaskSpec};
use crate::{Command, CommandWithOrigin, TaskId, Timestamp};

#[test]
fn revisions_are_limited_in_number_and_size() {
    for (bytes, kept) in [(0, REVISIONS_MAX), (60_000, 4), (300_000, 1)] {
        let mut tables = MemTables::new();
        for number in 1..=30 {
            let spec = Box::new(TaskSpec {
                description: format!("{number}{}", " ".repeat(bytes)),
                ..TaskSpec::new(Schedule::Manual, EncodedAction::default())
            });
            let policy = Box::default();
            let command = match number {
                1 => Command::Submit { spec, policy, first: NextRun::Never },
                _ => Command::Update {
                    task: TaskRef::Id(TaskId(1)),
                    generation: number - 1,
                    spec,
                    policy,
                    next: None,
                    due: None,
                },
            };
            let items = vec![CommandWithOrigin::from_leader(command)];
            tables.apply(number, Timestamp::EPOCH, items).expect("no fault");
        }

        let task: Option<Task> = read_record(&tables, &Key::Task(TaskId(1))).expect("readable");
        let earlier = read_revisions(&tables, TaskId(1), &task.expect("a task")).expect("readable");
        let numbers: Vec<u64> =
            earlier.iter().map(|(task, _)| task.last_change().revision).collect();
        assert_eq!(numbers, (30 - kept..30).rev().collect::<Vec<_>>(), "{bytes} bytes");
        assert_eq!(crate::check::check(&tables).expect("readable"), [""; 0]);
    }
}
