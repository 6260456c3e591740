//! Lists the jobs of a machine, and what keeps them from running or from being reported.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use sched_core::hash::stable_hash;
use sched_core::limits::{MACHINE_JOBS_MAX, MACHINE_LIST_BYTES_MAX};
use sched_cron::{CronState, Inventory, Line, Overrides, Paths};
use sched_crontab::shell;
use sched_proto::action::WatchedAction;
use sched_proto::worker::{self as pb, MachineFaultKind};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::attempt::AttemptRunner;
use crate::executors::{Timer, TimerList};
use crate::survival;

/// Interval at which the stand-in's files are read.
const LIST_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which systemd is asked for its timers. That starts at least two processes.
const TIMER_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum size of the jobs in a list. The rest of the list is left for faults.
const JOBS_BYTES_MAX: usize = MACHINE_LIST_BYTES_MAX / 4 * 3;

/// This service ends with 0 although the jobs that it starts have failed.
const ANACRON_SERVICE: &str = "anacron.service";

/// Keeps `jobs` up to date. It stays `None` until all of them are known, because the leader takes
/// each job that a list lacks for gone.
pub(super) async fn keep_listed(
    runner: Arc<AttemptRunner>,
    jobs: watch::Sender<Option<pb::MachineJobs>>,
) {
    let Some(executor) = &runner.executors.machine else { return };

    let mut timers = None;
    let mut timer_fault = None;
    let mut timers_due = Instant::now();
    loop {
        let paths = executor.paths.clone();
        let is_on = spawn_blocking(move || paths.is_switched_on()).await.unwrap_or(true);

        if !is_on {
            timers = None;
            timers_due = Instant::now();
            if let Err(error) = executor.timers.abandon_running().await {
                tracing::debug!(%error, "running services of timers not given up");
            }
        } else if timers_due <= Instant::now() {
            timers_due = Instant::now() + TIMER_INTERVAL;
            match executor.timers.poll().await {
                Ok(list) => (timers, timer_fault) = (Some(list), None),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => timer_fault = Some(describe_timer_fault(&error)),
            }
        }

        let list = match (&timers, &timer_fault) {
            _ if !is_on => Some(pb::MachineJobs::default()),
            (None, None) => None,
            (timers, fault) => {
                let paths = executor.paths.clone();
                let timers = timers.clone().unwrap_or_default();
                let fault = fault.clone();
                spawn_blocking(move || list_jobs(&paths, &timers, fault)).await.ok()
            }
        };

        // At a shutdown, cron stops before the worker does.
        let is_stopped = |fault: &pb::MachineFault| fault.kind() == MachineFaultKind::CronStopped;
        let is_cron_stopped = list.iter().flat_map(|list| &list.faults).any(is_stopped);
        let is_shutdown = is_cron_stopped && survival::is_shutting_down().await;

        if let Some(mut list) = list
            && !is_shutdown
        {
            list.version = stable_hash(&list.encode_to_vec()).max(1);
            jobs.send_replace(Some(list));
        }

        sleep(LIST_INTERVAL).await;
    }
}

fn list_jobs(
    paths: &Paths,
    timers: &TimerList,
    timer_fault: Option<pb::MachineFault>,
) -> pb::MachineJobs {
    let state = paths.cron_state();

    // A stand-in that has just been switched on has stored no inventory yet.
    let inventory = match Inventory::read(paths) {
        Ok(inventory) if !inventory.zone.is_empty() => inventory,
        _ => sched_cron::inspect(paths),
    };
    let local_pauses = sched_cron::local_pauses(paths).unwrap_or_default();

    let to_job = |line: &Line| {
        let mut job = line_to_job(line, local_pauses.contains(&line.id));

        // The real cron records nothing. So the cluster must expect no reports, and trust no old
        // ones.
        if state == CronState::RealCron {
            job.schedule.clear();
            job.action.get_or_insert_default().hides_exit_code = true;
        }
        job
    };
    let mut jobs: Vec<pb::MachineJob> = timers.active.iter().map(timer_to_job).collect();
    jobs.extend(inventory.lines.iter().map(to_job));

    let mut faults = Vec::from_iter(describe_cron_state(paths, state));
    faults.extend(timer_fault);
    faults.extend(keep_within_limit(&mut jobs));
    for timer in &timers.broken {
        faults.push(pb::MachineFault {
            subject: timer.unit.clone(),
            text: format!("{} starts nothing, because {}", timer.unit, timer.cause),
            kind: MachineFaultKind::BrokenTimer.into(),
        });
    }
    for fault in &inventory.faults {
        faults.push(pb::MachineFault {
            subject: fault.file.clone(),
            text: format!("cron ignores all of {fault}"),
            kind: MachineFaultKind::IgnoredCrontab.into(),
        });
    }

    pb::MachineJobs { version: 0, zone: inventory.zone, jobs, faults }
}

/// Drops jobs of the users whose jobs take most bytes, until the leader can publish the rest. So no
/// user can push out the jobs of another.
fn keep_within_limit(jobs: &mut Vec<pb::MachineJob>) -> Option<pb::MachineFault> {
    let count = jobs.len();
    let total_bytes: usize = jobs.iter().map(pb::MachineJob::encoded_len).sum();
    if count <= MACHINE_JOBS_MAX && total_bytes <= JOBS_BYTES_MAX {
        return None;
    }

    // The rank of a job is the size of its user's jobs up to that one.
    let mut bytes_of_users = BTreeMap::<String, usize>::new();
    let mut ranked = Vec::new();
    for job in jobs.drain(..) {
        let user = job.action.as_ref().map(|action| action.user.clone()).unwrap_or_default();
        let rank = bytes_of_users.entry(user).or_default();
        *rank += job.encoded_len();
        ranked.push((*rank, job));
    }
    ranked.sort_by_key(|(rank, _)| *rank);

    let mut kept_bytes = 0;
    for (_, job) in ranked.into_iter().take(MACHINE_JOBS_MAX) {
        kept_bytes += job.encoded_len();
        if kept_bytes > JOBS_BYTES_MAX {
            break;
        }
        jobs.push(job);
    }

    let kept = jobs.len();
    let (user, _) = bytes_of_users.into_iter().max_by_key(|(_, bytes)| *bytes)?;
    Some(pb::MachineFault {
        subject: "limit".to_owned(),
        text: format!("only {kept} of {count} jobs are tasks, and {user} has most; all still run"),
        kind: MachineFaultKind::NoTask.into(),
    })
}

fn line_to_job(line: &Line, is_paused: bool) -> pb::MachineJob {
    let action = WatchedAction {
        id: line.id.to_string(),
        user: line.user.clone(),
        command: line.command.clone(),
        hides_exit_code: shell::hides_exit_code(&line.command, &line.shell),
    };
    pb::MachineJob {
        action: Some(action),
        file: line.file.clone(),
        line: u32::try_from(line.number).unwrap_or(u32::MAX),
        schedule: line.schedule.clone(),
        comment: line.comment.clone(),
        is_paused,
    }
}

fn timer_to_job(timer: &Timer) -> pb::MachineJob {
    let action = WatchedAction {
        id: timer.id.to_string(),
        command: format!("systemctl start {}", timer.service),
        hides_exit_code: timer.service == ANACRON_SERVICE,
        ..WatchedAction::default()
    };
    pb::MachineJob {
        action: Some(action),
        file: timer.unit.clone(),
        comment: timer.description.clone(),
        ..pb::MachineJob::default()
    }
}

fn describe_cron_state(paths: &Paths, state: CronState) -> Option<pb::MachineFault> {
    // Each state has a subject of its own, so that a change from one to the other is announced.
    let (subject, mut text, kind) = match state {
        CronState::Off | CronState::StandIn => return None,
        CronState::Stopped => (
            "cron.service",
            "cron.service is not running, so no line starts".to_owned(),
            MachineFaultKind::CronStopped,
        ),
        CronState::RealCron => (
            "stand-in",
            "the real cron runs in place of the stand-in, so the lines run without a history"
                .to_owned(),
            MachineFaultKind::RealCron,
        ),
    };

    let overrides = Overrides::read(paths).unwrap_or_default();
    let names = sched_cron::TaskNames::read(paths).unwrap_or_default();
    let is_paused = |line| overrides.of(line).paused_until_ms.is_some();
    let paused: Vec<&str> =
        names.0.iter().filter(|(line, _)| is_paused(**line)).map(|(_, name)| &**name).collect();
    if state == CronState::RealCron && !paused.is_empty() {
        text += &format!("; it also starts these paused tasks: {}", paused.join(", "));
    }

    Some(pb::MachineFault { subject: subject.to_owned(), text, kind: kind.into() })
}

fn describe_timer_fault(error: &io::Error) -> pb::MachineFault {
    pb::MachineFault {
        subject: "timers".to_owned(),
        text: format!("the runs of the timers are not recorded: {error}"),
        kind: MachineFaultKind::TimersUnread.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_cannot_push_out_the_jobs_of_another() {
        let job_of =
            |user: &str| line_to_job(&Line { user: user.into(), ..Line::default() }, false);
        let mut jobs = vec![job_of("ann"); MACHINE_JOBS_MAX];
        jobs.push(job_of("root"));

        let fault = keep_within_limit(&mut jobs).unwrap();
        assert!(fault.text.contains("ann has most"), "{}", fault.text);
        assert_eq!(jobs.len(), MACHINE_JOBS_MAX);
        assert!(jobs.contains(&job_of("root")));
    }

    #[test]
    fn one_long_line_cannot_make_the_list_too_large() {
        let schedule = "0,".repeat(MACHINE_LIST_BYTES_MAX);
        let long = line_to_job(&Line { user: "ann".into(), schedule, ..Line::default() }, false);
        let short = line_to_job(&Line { user: "root".into(), ..Line::default() }, false);
        let mut jobs = vec![long, short.clone()];

        let fault = keep_within_limit(&mut jobs).unwrap();
        assert!(fault.text.contains("ann has most"), "{}", fault.text);
        assert_eq!(jobs, [short]);
    }

    #[test]
    fn real_cron_and_stopped_cron_are_different_alarms() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::below(root.path());
        let subject = |state| describe_cron_state(&paths, state).unwrap().subject;
        assert_ne!(subject(CronState::Stopped), subject(CronState::RealCron));
    }
}
