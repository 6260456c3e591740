//! Reports the jobs that a machine starts by itself: the lines of its crontabs, and its timers.
//!
//! The [stand-in](sched_cron) and the worker share only files. Once a second, the *watch*
//!
//! - lists the machine's jobs, which the worker publishes with a heartbeat (`jobs.rs`),
//! - stores the overrides that the leader has sent with the jobs' tasks, and
//! - passes each new attempt file to the engine, as an observed start.
//!
//! An attempt file is deleted only when the cluster has recorded its end. So the files are the
//! queue of reports, and a new worker process begins again with the oldest. While the worker finds
//! no leader, it also tells each node that it reaches which jobs fail (`failures.rs`).

mod failures;
mod jobs;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use failures::UnrecordedFailures;
use parking_lot::Mutex;
use sched_core::run::RunResult;
use sched_core::{AttemptToken, RunId, TaskId, Timestamp};
use sched_cron::attempts::{self, AttemptName, Occasion, StartRecord};
use sched_cron::{LineId, LineOverrides, Overrides, Paths, TaskNames};
use sched_engine::{Event, observed_token};
use sched_proto::convert::worker::attempt_to_wire;
use sched_proto::worker as pb;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;

use crate::attempt::AttemptRunner;
use crate::executors::{MachineExecutor, line_of, start_time};
use crate::stop::{StopCause, StopRequester, StopUrgency};
use crate::wire::{Assignment, assignment_from_wire};

const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which the jobs are sent again, until the leader has published them.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(3);

/// Maximum number of ended starts that wait in memory for the leader. The others wait in their
/// files.
const UNRECORDED_MAX: usize = 200;

/// The worker's handle to the watch. Dropping it ends the watch, but no job.
pub(crate) struct MachineWatch {
    tasks: watch::Sender<Option<Arc<pb::WatchedTasks>>>,
    jobs: watch::Receiver<Option<pb::MachineJobs>>,
    sent_at: Mutex<Option<Instant>>,
    failures: Arc<UnrecordedFailures>,
    /// Each order is about one start in [`Watch::starts`], which bounds their number.
    orders: mpsc::UnboundedSender<Order>,
    events: mpsc::Receiver<Event>,
    _tasks: [AbortOnDropHandle<()>; 3],
}

enum Order {
    Release(RunId),
    Stop(AttemptToken, StopUrgency, StopCause),
}

impl MachineWatch {
    /// Starts the watch, if the runner belongs to a machine's own worker.
    pub(crate) fn start(runner: &Arc<AttemptRunner>) -> Option<Self> {
        let paths = runner.executors.machine.as_ref()?.paths.clone();

        let (tasks, tasks_receiver) = watch::channel(None);
        let (jobs_sender, jobs) = watch::channel(None);
        let (orders, orders_receiver) = mpsc::unbounded_channel();
        let (events_sender, events) = mpsc::channel(1);

        let watch = Watch {
            runner: runner.clone(),
            paths,
            events: events_sender,
            tasks: BTreeMap::new(),
            stored_tasks: None,
            starts: BTreeMap::new(),
            following: JoinSet::new(),
        };
        let listing = tokio::spawn(jobs::keep_listed(runner.clone(), jobs_sender));
        let failures = Arc::<UnrecordedFailures>::default();
        let searching =
            tokio::spawn(failures.clone().keep_listed(runner.clone(), tasks.subscribe()));
        let watching = tokio::spawn(watch.run(tasks_receiver, orders_receiver));

        let _tasks = [listing, searching, watching].map(AbortOnDropHandle::new);
        Some(Self { tasks, jobs, sent_at: Mutex::default(), failures, orders, events, _tasks })
    }

    /// Passes on the tasks from the leader's latest copy.
    pub(crate) fn set_tasks(&self, tasks: Option<pb::WatchedTasks>) {
        self.tasks.send_replace(tasks.map(Arc::new));
    }

    /// Returns the machine's jobs if the leader has not published them, and has not just got them.
    pub(crate) fn take_unpublished_jobs(&self) -> Option<pb::MachineJobs> {
        let jobs = self.jobs.borrow();
        let jobs = jobs.as_ref()?;

        let published_version = self.tasks.borrow().as_ref().map(|tasks| tasks.jobs_version);
        let mut sent_at = self.sent_at.lock();
        let is_just_sent = sent_at.is_some_and(|at| at.elapsed() < PUBLISH_INTERVAL);
        if published_version == Some(jobs.version) || is_just_sent {
            return None;
        }

        *sent_at = Some(Instant::now());
        Some(jobs.clone())
    }

    /// Returns the failing jobs whose failures the cluster has not recorded.
    pub(crate) fn unrecorded_failures(&self) -> Vec<pb::UnrecordedFailure> {
        self.failures.latest()
    }

    pub(crate) async fn next_event(&mut self) -> Option<Event> {
        self.events.recv().await
    }

    /// Deletes the record of a start, because the cluster has its end.
    pub(crate) fn release(&self, run: RunId) {
        let _ = self.orders.send(Order::Release(run));
    }

    /// Stops a running start.
    pub(crate) fn stop(&self, token: AttemptToken, urgency: StopUrgency, cause: StopCause) {
        let _ = self.orders.send(Order::Stop(token, urgency, cause));
    }
}

/// A start that the engine knows.
struct Start {
    name: AttemptName,
    assignment: Assignment,
    stopper: StopRequester,
}

struct Watch {
    runner: Arc<AttemptRunner>,
    paths: Paths,
    events: mpsc::Sender<Event>,

    /// The task of each job.
    tasks: BTreeMap<LineId, pb::WatchedTask>,
    /// The tasks whose overrides are on disk.
    stored_tasks: Option<Arc<pb::WatchedTasks>>,

    /// The starts that the cluster has not recorded yet, by provisional run id.
    starts: BTreeMap<RunId, Start>,
    /// Follows the starts that run. The result is `None` if the worker has detached.
    following: JoinSet<(RunId, Option<RunResult>)>,
}

impl Watch {
    async fn run(
        mut self,
        mut tasks: watch::Receiver<Option<Arc<pb::WatchedTasks>>>,
        mut orders: mpsc::UnboundedReceiver<Order>,
    ) {
        let mut scans = interval(SCAN_INTERVAL);
        scans.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                Some(order) = orders.recv() => {
                    self.obey(order).await;
                    continue;
                }
                Some(Ok((id, Some(result)))) = self.following.join_next() => {
                    self.observe(id, Some(result)).await;
                    continue;
                }
                Ok(()) = tasks.changed() => {}
                _ = scans.tick() => {}
            }

            let latest_tasks = tasks.borrow_and_update().clone();
            if let Some(latest_tasks) = latest_tasks {
                self.adopt_tasks(latest_tasks).await;
            }
            if !self.tasks.is_empty() {
                self.scan().await;
            }
        }
    }

    fn executor(&self) -> Option<&MachineExecutor> {
        self.runner.executors.machine.as_ref()
    }

    async fn obey(&mut self, order: Order) {
        match order {
            Order::Release(id) => {
                if let Some(start) = self.starts.remove(&id)
                    && let Some(executor) = self.executor()
                {
                    executor.delete_record(&start.assignment).await;
                }
            }
            Order::Stop(token, urgency, cause) => {
                for start in self.starts.values().filter(|start| start.assignment.token == token) {
                    start.stopper.escalate(urgency, cause);
                }
            }
        }
    }

    /// Stores the overrides of new tasks. After a failure, the next scan tries again.
    async fn adopt_tasks(&mut self, latest: Arc<pb::WatchedTasks>) {
        if self.stored_tasks.as_ref() == Some(&latest) {
            return;
        }

        let with_line = |task: &pb::WatchedTask| Some((line_of(task)?, task.clone()));
        self.tasks = latest.tasks.iter().filter_map(with_line).collect();

        let paths = self.paths.clone();
        let tasks = self.tasks.clone();
        match spawn_blocking(move || store_overrides(&paths, &tasks)).await {
            Ok(Ok(())) => self.stored_tasks = Some(latest),
            failure => tracing::warn!(?failure, "pauses and limits of the lines not stored"),
        }
    }

    /// Returns the starts of timers that still run. They get their attempt files when they end.
    fn running_services(&self) -> Vec<AttemptName> {
        self.executor().map(|executor| executor.timers.running()).unwrap_or_default()
    }

    /// Passes the new starts to the engine, the oldest first.
    async fn scan(&mut self) {
        let running_services = self.running_services();
        let paths = self.paths.clone();
        let Ok(Ok(mut names)) = spawn_blocking(move || attempts::list(&paths)).await else {
            return;
        };
        names.extend(running_services);
        names.sort();

        for name in names {
            if self.starts.len() >= self.following.len() + UNRECORDED_MAX {
                return;
            }

            // A start can come before its task. One that the cluster has requested is no concern of
            // the watch.
            let (Occasion::Due(at_ms), Some(task)) = (&name.occasion, self.tasks.get(&name.line))
            else {
                continue;
            };
            let id = RunId::provisional(TaskId(task.task), Timestamp::from_millis(*at_ms));
            if self.starts.get(&id).is_some_and(|start| start.name == name) {
                continue;
            }

            let run = pb::Run {
                attempt: Some(attempt_to_wire(id, observed_token(id))),
                scheduled_at_ms: *at_ms,
                ..task.run.clone().unwrap_or_default()
            };
            if let Ok(assignment) = assignment_from_wire(run) {
                self.follow(name, assignment).await;
            }
        }
    }

    /// Tells the engine of a start. One that has ended is read at once, so that the engine learns
    /// of all starts in their order.
    async fn follow(&mut self, name: AttemptName, assignment: Assignment) {
        let is_running_service = self.running_services().contains(&name);
        let paths = self.paths.clone();
        let opened_name = name.clone();
        let looking = spawn_blocking(move || {
            if is_running_service {
                return Ok((None, true));
            }

            let file = opened_name.open(&paths)?;
            io::Result::Ok((StartRecord::read(&file), file.is_supervised()))
        });
        let Ok(Ok((record, is_running))) = looking.await else { return };

        let id = assignment.run;
        let due_at = StartRecord {
            started_at_ms: assignment.scheduled_at.as_millis(),
            ..Default::default()
        };
        let started = start_time(&record.unwrap_or(due_at));
        let stopper = StopRequester::new();

        let runner = self.runner.clone();
        let start = Start { name, assignment: assignment.clone(), stopper: stopper.clone() };
        self.starts.insert(id, start);
        let following =
            async move { (id, runner.run_with_start_time(started, &assignment, &stopper).await) };

        if is_running {
            self.observe(id, None).await;
            self.following.spawn(following);
        } else {
            let (_, result) = following.await;
            self.observe(id, result).await;
        }
    }

    async fn observe(&self, id: RunId, result: Option<RunResult>) {
        let event = Event::Observed(id, observed_token(id), result.map(Box::new));
        let _ = self.events.send(event).await;
    }
}

/// Stores what the stand-in must obey, and the names that `schedcli` needs without a cluster.
fn store_overrides(paths: &Paths, tasks: &BTreeMap<LineId, pb::WatchedTask>) -> io::Result<()> {
    if tasks.is_empty() && !paths.state_folder().exists() {
        return Ok(());
    }

    let mut overrides = Overrides::default();
    let mut names = TaskNames::default();
    for (line, task) in tasks {
        let run = task.run.clone().unwrap_or_default();
        let of_line = LineOverrides {
            paused_until_ms: task.paused_until_ms,
            time_limit_ms: run.time_limit_ms,
            skips_overlap: task.skips_overlap,
            is_paused_locally: false,
        };
        if of_line != LineOverrides::default() {
            overrides.0.insert(*line, of_line);
        }
        if !task.is_gone {
            names.0.insert(*line, run.task_name);
        }
    }
    overrides.write(paths)?;
    names.write(paths)?;

    // A local pause ends here once the cluster has it, so that `resume` works from anywhere.
    for line in sched_cron::local_pauses(paths)? {
        if overrides.of(line).paused_until_ms.is_some() {
            sched_cron::set_local_pause(paths, line, false)?;
        }
    }
    Ok(())
}
