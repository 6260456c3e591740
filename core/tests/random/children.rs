//! Random commands for one task with runs on each worker, so that updates meet its parents and
//! children in every state.

use sched_core::ids::TaskRef;
use sched_core::run::{Run, RunState};
use sched_core::tables::{Key, read_record};
use sched_core::task::Task;
use sched_core::{Command, CommandWithOrigin, TaskId};

use super::{World, default_resolved_policy};

impl World {
    /// Returns a command for the oldest task that can still run, and that runs on each worker or
    /// has done so.
    pub(super) fn each_worker_item(&mut self) -> Option<CommandWithOrigin> {
        let mut runs = self.runs();
        let (task, status) = self.tasks().into_iter().find(|(id, status)| {
            let has_parent = runs.iter().any(|run| run.id.task == *id && run.is_parent());
            !status.state.is_ended() && (status.policy.run.each_worker || has_parent)
        })?;
        runs.retain(|run| run.id.task == task);
        let command = match self.rng.below(12) {
            0 | 1 => self.update_policy(task, status.generation),
            2 | 3 => {
                runs.retain(|run| {
                    run.child.is_none()
                        && matches!(run.state, RunState::Failed | RunState::Terminated)
                });
                let run = self.rng.pick(&runs)?.id;
                Command::Retry { run, from: None }
            }
            4 | 5 => {
                runs.retain(|run| {
                    !run.state.is_terminal() && (run.child.is_none() || self.rng.one_in(3))
                });
                let run = self.rng.pick(&runs)?.id;
                Command::Cancel { run }
            }
            6 => self.assign(),
            7 | 8 => self.complete_one_of(runs)?,
            _ if status.live.is_empty() => {
                Command::Trigger { task: TaskRef::Id(task), params: Vec::new() }
            }
            _ => self.expand(),
        };
        Some(CommandWithOrigin {
            request: None,
            content: 0,
            principal: self.principal(&command),
            address: None,
            trace: None,
            command,
        })
    }

    /// Replaces the policies and the action. Most of the new policies have `each_worker`.
    fn update_policy(&mut self, task: TaskId, generation: u64) -> Command {
        let stored: Option<Task> = read_record(&self.tables, &Key::Task(task)).expect("readable");
        let mut spec = stored.expect("a task with a status").spec;
        for _ in 0..4 {
            let other = self.spec();
            spec.policy = other.policy;
            spec.action = other.action;
            if default_resolved_policy(&spec).run.each_worker {
                break;
            }
        }
        Command::Update {
            task: TaskRef::Id(task),
            generation,
            policy: default_resolved_policy(&spec),
            spec: Box::new(spec),
            next: None,
            due: None,
        }
    }

    fn complete_one_of(&mut self, mut runs: Vec<Run>) -> Option<Command> {
        runs.retain(|run| run.state.current_attempt_and_session().is_some());
        let run = self.rng.pick(&runs)?;
        let (token, session) = run.state.current_attempt_and_session()?;
        Some(Command::Complete {
            run: run.id,
            token,
            session,
            position: None,
            result: Box::new(self.result()),
        })
    }
}
