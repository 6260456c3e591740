//! What the leader knows about the *machines* whose own jobs are
//! [watched](sched_core::task::watched) tasks.
//!
//! A machine's worker sends its list of jobs with a heartbeat, until its copy of the tasks shows
//! that this leader has published that list ([`publish`]). The copy is sent by
//! [`local_tasks`](super::workers::local_tasks).

pub(crate) mod publish;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use sched_core::TaskId;
use sched_core::plan::WorkerRequirements;
use sched_core::task::watched::SOURCE_LABEL;
use sched_core::task::{TaskSpec, TaskStatus};
use sched_core::workers::session::Session;
use sched_proto::action::{Action, CommandAction};
use tokio::time::Instant;

/// How long a refused copy of a machine is remembered. Its worker tries again every few seconds.
const TWIN_MEMORY: Duration = Duration::from_secs(20);

/// The facts about machines from which the health checks derive alarms.
#[derive(Default)]
pub(crate) struct Machines {
    /// The workers whose machines have jobs.
    pub(crate) with_jobs: Mutex<BTreeSet<String>>,
    /// The names of the tasks that repeat a line of a crontab, each with that line.
    pub(crate) doubled: Mutex<BTreeMap<String, Double>>,
    twins: Mutex<BTreeMap<String, Twins>>,
}

/// A line of a crontab whose command a task of the cluster starts too.
#[derive(Clone, Debug)]
pub(crate) struct Double {
    pub(crate) namespace: String,
    pub(crate) machine: String,
    /// Where the line is.
    pub(crate) source: String,
}

/// Two running machines that claim to be the same one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Twins {
    pub(crate) connected: Option<IpAddr>,
    pub(crate) refused: Option<IpAddr>,
    refused_at: Instant,
}

/// Collects the commands of the machines' lines, and of the cluster's recurring tasks.
#[derive(Default)]
pub(crate) struct Survey {
    machines: BTreeSet<String>,
    /// The lines that run, by user and command.
    lines: BTreeMap<(String, String), Vec<Double>>,
    /// The tasks that give a command to a shell, with name, user and command.
    tasks: Vec<(String, (String, String), TaskStatus)>,
}

impl Survey {
    /// Adds a watched task, or a recurring command whose schedule is in effect.
    pub(crate) fn add(&mut self, id: TaskId, spec: &TaskSpec, status: TaskStatus) {
        match Action::decode(&spec.action.bytes) {
            Ok(Action::Watched(job)) => {
                let source = spec.labels.get(SOURCE_LABEL);
                let Some((machine, source)) = status.watched_machine().zip(source) else { return };
                self.machines.insert(machine.to_owned());

                if status.pause.is_none() {
                    let line = Double {
                        namespace: spec.namespace.clone(),
                        machine: machine.to_owned(),
                        source: source.clone(),
                    };
                    self.lines.entry((job.user, job.command)).or_default().push(line);
                }
            }
            Ok(Action::Command(CommandAction { argv, user: Some(user), .. })) => {
                if let [_shell, flag, script] = &argv[..]
                    && flag == "-c"
                {
                    let name = spec.name.clone().unwrap_or_else(|| id.to_string());
                    self.tasks.push((name, (user, script.trim().to_owned()), status));
                }
            }
            _ => {}
        }
    }

    /// Stores the outcome. A task repeats a line if it could run on the line's machine.
    pub(crate) fn report(self, known: &[Session], machines: &Machines) {
        let mut doubled = BTreeMap::new();
        for (name, command, status) in self.tasks {
            let requirements = WorkerRequirements::for_task(&status);
            let is_repeated = |line: &&Double| {
                let mut sessions = known.iter().filter(|session| session.worker == line.machine);
                line.namespace == status.namespace
                    && sessions.any(|session| requirements.allows_session(session))
            };

            if let Some(line) = self.lines.get(&command).into_iter().flatten().find(is_repeated) {
                doubled.insert(name, line.clone());
            }
        }

        // An operator ends the wait for a machine by forgetting its worker.
        let mut with_jobs = self.machines;
        with_jobs.retain(|machine| known.iter().any(|session| session.worker == *machine));

        *machines.with_jobs.lock() = with_jobs;
        *machines.doubled.lock() = doubled;
    }
}

impl Machines {
    /// Records that a machine was refused, because another one is connected under its name.
    pub(crate) fn note_twins(
        &self,
        worker: &str,
        connected: Option<IpAddr>,
        refused: Option<IpAddr>,
    ) {
        let twins = Twins { connected, refused, refused_at: Instant::now() };
        self.twins.lock().insert(worker.to_owned(), twins);
    }

    /// Returns the twins that still run, by the name that they share.
    pub(crate) fn twins(&self) -> BTreeMap<String, Twins> {
        let mut twins = self.twins.lock();
        twins.retain(|_, twins| twins.refused_at.elapsed() < TWIN_MEMORY);
        twins.clone()
    }
}
