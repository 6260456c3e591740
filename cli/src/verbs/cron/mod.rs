//! `cron`: switches the [stand-in](sched_cron) for cron on and off, on this machine.
//!
//! The switch is one link to a drop-in of `cron.service`. These verbs need no cluster and no login:
//! the machine's worker notices the link, and publishes the jobs with its own token.

mod alone;
mod report;

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

pub(super) use alone::LocalRequest;
use report::print_report;
use sched_cron::{CronState, Options, Overrides, Paths, TaskNames};

use crate::args::{CronVerb, Format};
use crate::error::CliError;
use crate::output;
use crate::view::time::now;

const SERVICE: &str = "cron.service";

/// How Debian starts cron. Any other option could change how jobs run.
const KNOWN_COMMAND: &str = "/usr/sbin/cron -f $EXTRA_OPTS";

/// The part of each minute in which cron can be replaced: the old program has started this minute's
/// jobs, and the new one is ready for the next minute.
const QUIET_MS: std::ops::Range<i64> = 5000..50_000;

const MINUTE_MS: i64 = 60_000;

/// How long to wait for systemd, and for the worker.
const WAIT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) fn execute(format: Format, verb: CronVerb) -> Result<(), CliError> {
    let paths = Paths::of_machine();
    check_rights(&paths)?;

    match verb {
        CronVerb::On => switch_on(format, &paths),
        CronVerb::Off => switch_off(format, &paths),
        CronVerb::Status => check_status(format, &paths),
    }
}

/// Fails unless this user can read all crontabs.
fn check_rights(paths: &Paths) -> Result<(), CliError> {
    let is_real_machine = paths.resolve("/") == Path::new("/");
    if is_real_machine && !nix::unistd::geteuid().is_root() {
        return Err(CliError::usage("only root can read all crontabs; use sudo"));
    }
    Ok(())
}

fn switch_on(format: Format, paths: &Paths) -> Result<(), CliError> {
    check_machine(paths)?;

    if paths.cron_state() != CronState::StandIn {
        let link = paths.drop_in_link();
        replace_cron(|| {
            fs::create_dir_all(link.parent().unwrap_or(&link))?;
            remove_if_present(&link)?;
            symlink(paths.drop_in(), &link)?;

            // Earlier failures of the stand-in would bring the real cron back at once.
            remove_if_present(&paths.resolve("/run/sched-cron/failures"))
        })?;
    }

    if !wait_until(|| paths.cron_state() == CronState::StandIn) {
        return Err(CliError::Failed(format!(
            "the stand-in has not started, and the real cron takes its place; see `journalctl -u \
             {SERVICE}`"
        )));
    }

    let has_all_tasks = || {
        let names = TaskNames::read(paths).unwrap_or_default();
        sched_cron::inspect(paths).lines.iter().all(|line| names.0.contains_key(&line.id))
    };
    let is_published = wait_until(has_all_tasks);
    print_report(format, paths)?;
    match describe_state(paths) {
        Ok(text) => print_summary(format, text)?,
        // The switch has worked, and a machine may get its worker later.
        Err(text) => output::print_warning(text),
    }

    if !is_published {
        output::print_warning(
            "the jobs run, but not all have a task yet; see `systemctl status schedworker` and \
             `schedcli status`",
        );
    }
    Ok(())
}

/// Checks that the stand-in would run the jobs as this machine's cron does. Changes nothing.
fn check_machine(paths: &Paths) -> Result<(), CliError> {
    let refuse = |reason: String| Err(CliError::Failed(format!("{reason}. Nothing has changed")));

    for file in [paths.program(), paths.drop_in()] {
        if !file.exists() {
            return refuse(format!("{} is missing; install the package", file.display()));
        }
    }

    let show = |property: &str| systemctl(&["show", "--value", "--property", property, SERVICE]);
    let command = show("ExecStart")?;
    if !paths.is_switched_on() && !command.contains(&format!("argv[]={KNOWN_COMMAND} ;")) {
        return refuse(format!(
            "{SERVICE} is missing, or does not run `{KNOWN_COMMAND}`; only Debian's cron can be \
             watched"
        ));
    }
    if !paths.is_switched_on() && show("ActiveState")?.trim() != "active" {
        return refuse(format!("{SERVICE} is not running, so this would start its jobs"));
    }

    let settings = fs::read_to_string(paths.resolve("/etc/default/cron")).unwrap_or_default();
    let mut values = settings.lines().filter_map(|line| line.trim().strip_prefix("EXTRA_OPTS="));
    let options = values.next_back().unwrap_or_default().trim_matches(['"', '\'']);
    match Options::parse(&options.split_whitespace().collect::<Vec<_>>()) {
        Ok(_) => Ok(()),
        Err(error) => refuse(format!("/etc/default/cron: {error}")),
    }
}

fn switch_off(format: Format, paths: &Paths) -> Result<(), CliError> {
    let paused = find_paused_tasks(paths);
    let is_worker_running = is_worker_running();

    if paths.is_switched_on() || paths.cron_state() == CronState::StandIn {
        let link = paths.drop_in_link();
        replace_cron(|| {
            remove_if_present(&link)?;

            // The folder stays if it has other drop-ins.
            let _ = fs::remove_dir(link.parent().unwrap_or(&link));
            Ok(())
        })?;

        // Otherwise the cluster would go on expecting reports, if the worker is stopped next.
        let has_no_tasks = || TaskNames::read(paths).is_ok_and(|names| names.0.is_empty());
        if !(is_worker_running && wait_until(has_no_tasks)) {
            output::print_warning("the cluster has not heard of this yet");
        }
    }

    if !paused.is_empty() {
        let names = paused.join(", ");
        output::print_warning(&format!("cron knows no pause, and starts these again: {names}"));
    }
    if !format.is_human_readable() {
        print_report(format, paths)?;
    }
    print_summary(format, "The real cron starts this machine's jobs.")
}

/// Changes the drop-in, and restarts cron if it runs, so that no minute is lost or started twice.
fn replace_cron(change: impl FnOnce() -> io::Result<()>) -> Result<(), CliError> {
    while !QUIET_MS.contains(&now().as_millis().rem_euclid(MINUTE_MS)) {
        sleep(POLL_INTERVAL);
    }

    change().map_err(|error| CliError::Failed(format!("drop-in of {SERVICE}: {error}")))?;
    systemctl(&["daemon-reload"])?;
    systemctl(&["try-restart", SERVICE])?;
    Ok(())
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

/// Returns whether a condition has come true in time.
fn wait_until(condition: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        if Instant::now() > deadline {
            return false;
        }
        sleep(POLL_INTERVAL);
    }
    true
}

fn systemctl(arguments: &[&str]) -> Result<String, CliError> {
    sched_client::machine::systemctl(arguments).map_err(CliError::Failed)
}

fn find_paused_tasks(paths: &Paths) -> Vec<String> {
    let overrides = Overrides::read(paths).unwrap_or_default();
    let names = TaskNames::read(paths).unwrap_or_default();

    let paused =
        names.0.into_iter().filter(|(line, _)| overrides.of(*line).is_paused(now().as_millis()));
    paused.map(|(_, name)| name).collect()
}

fn check_status(format: Format, paths: &Paths) -> Result<(), CliError> {
    print_report(format, paths)?;
    let text = describe_state(paths).map_err(|text| CliError::Failed(text.to_owned()))?;
    print_summary(format, text)
}

/// Prints a sentence for people. Programs read the state in the report.
fn print_summary(format: Format, text: &str) -> Result<(), CliError> {
    if !format.is_human_readable() {
        return Ok(());
    }
    output::print_text(&format!("{text}\n"))
}

/// Says who starts the lines. It is an error if they are meant to be watched, and are not.
fn describe_state(paths: &Paths) -> Result<&'static str, &'static str> {
    match paths.cron_state() {
        CronState::Off => {
            Ok("Off: the real cron starts these lines. `schedcli cron on` makes them tasks.")
        }
        CronState::StandIn if is_worker_running() => {
            Ok("On: these lines and the system's timers are tasks. Edit them as before.")
        }
        CronState::StandIn => Err("these lines run, but schedworker does not, so none is reported"),
        CronState::RealCron => Err("the stand-in has failed, and the real cron starts these lines"),
        CronState::Stopped => Err("cron.service is not running, so no line starts"),
    }
}

fn is_worker_running() -> bool {
    systemctl(&["is-active", "schedworker.service"]).is_ok()
}
