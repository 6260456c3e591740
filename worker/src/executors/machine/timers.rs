//! Watches the system's timers. They stay with systemd, which starts their services.
//!
//! `systemctl show` tells which timers have fired. Each run of a service is an *invocation*. Its
//! end and its output are read from the journal, and stored as an attempt file, so that it is
//! reported like the start of a line. The journal also has the invocations that have ended while no
//! worker ran. An invocation that is still running has no file yet. The watch reports it all the
//! same, so that the cluster notices a service that hangs.
//!
//! With `LogLevelMax=notice`, systemd 252 logs nothing about a success. So the state of the service
//! decides on its latest invocation.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use parking_lot::Mutex;
use sched_core::Timestamp;
use sched_core::hash::stable_hash;
use sched_cron::attempts::{self, AttemptName, Occasion, StartRecord};
use sched_cron::{LineId, Paths};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::WorkerClock;
use crate::executors::Outcome;
use crate::stop::StopSignal;

/// The file in the stand-in's folder that stores the [`TimersProgress`].
const PROGRESS_FILE: &str = "timers.json";

/// Limits of one call of `systemctl show` or `journalctl`.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const QUERY_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// Maximum number of journal entries that are read for one service at a time. They are the newest.
const ENTRIES_MAX: &str = "--lines=20000";

/// The ids of systemd's messages about a unit (`sd-messages.h`).
const UNIT_SUCCEEDED: &str = "7ad2d189f7e94e70a38c781354912448";
const UNIT_FAILED: &str = "d9b373ed55a64feb8242e02dbe79a49c";
const UNIT_SKIPPED: &str = "0e4284a0caca4bfc81c0bb6786972673";
const PROCESS_EXITED: &str = "98e322203f7a4ed290d09fe03c09fe15";

/// The priority of a warning in syslog(3). More urgent messages have lower numbers.
const LOG_WARNING: u8 = 4;

/// Our name for the result of a start whose `Condition…=` does not hold. systemd has none.
pub(super) const CONDITION_RESULT: &str = "condition";

/// The journal gets a service's last lines a little after its end.
const LATE_OUTPUT_MS: i64 = 1000;

/// An active timer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Timer {
    pub(crate) id: LineId,
    pub(crate) unit: String,
    pub(crate) service: String,
    pub(crate) description: String,
    /// When it was started, in milliseconds since 1970 UTC. The time is rounded down to seconds.
    started_ms: i64,
    /// Changes whenever it fires. That includes a restart, at which systemd may forget the time of
    /// the last trigger.
    last_trigger: String,
}

/// The system's timers, as one poll has found them.
#[derive(Clone, Debug, Default)]
pub(crate) struct TimerList {
    pub(crate) active: Vec<Timer>,
    pub(crate) broken: Vec<BrokenTimer>,
}

/// A timer that should fire, but cannot start its service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct BrokenTimer {
    pub(crate) unit: String,
    /// What is wrong, for people.
    pub(crate) cause: String,
}

/// How far the invocations of all timers are stored.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct TimersProgress {
    /// When the timers were first listed, in milliseconds since 1970 UTC.
    watched_since_ms: Option<i64>,
    /// The progress of each timer, by unit. A stopped timer stays until its last run is stored.
    timers: BTreeMap<String, Progress>,
}

/// How far the invocations of a timer's service are stored.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Progress {
    /// The timer's service.
    service: String,
    /// The latest trigger whose invocation is stored.
    trigger: String,
    /// The journal is read up to this time, in milliseconds since 1970 UTC.
    read_until_ms: i64,
    /// The id of the latest stored invocation.
    invocation: String,
    /// The invocation that is reported as running, until it is stored.
    running: Option<RunningInvocation>,
}

/// An invocation that was seen before its end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct RunningInvocation {
    id: String,
    /// The start time as it was seen first. It identifies the run, so it holds even if the journal
    /// later tells another.
    started_ms: i64,
}

/// One run of a service.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Invocation {
    id: String,
    started_ms: i64,
    ended_ms: i64,
    /// systemd's verdict, such as `success`, or `None` if no end is known.
    result: Option<String>,
    /// The `wait` status of its process, if that has failed.
    status: Option<i32>,
    output: Vec<u8>,
}

/// The timers of a machine.
pub(crate) struct Timers {
    paths: Paths,
    clock: WorkerClock,
    active: Mutex<Vec<Timer>>,
    /// Locked while invocations are collected.
    progress: tokio::sync::Mutex<TimersProgress>,
    /// The timers whose services run on request. That run collects their invocations.
    requested: Mutex<BTreeSet<String>>,
    /// The running invocations in the stored progress, each with its service.
    running: watch::Sender<BTreeMap<AttemptName, String>>,
}

impl TimersProgress {
    fn running(&self) -> BTreeMap<AttemptName, String> {
        let mut services = BTreeMap::new();
        for (unit, progress) in &self.timers {
            if let Some(running) = &progress.running {
                services.insert(due_name(unit, running.started_ms), progress.service.clone());
            }
        }
        services
    }
}

impl Timer {
    /// Returns a timer that is no longer active. It counts as fired, because it may have fired
    /// just before it was stopped.
    fn stopped(unit: &str, service: &str) -> Self {
        Self {
            id: timer_id(unit),
            unit: unit.to_owned(),
            service: service.to_owned(),
            description: String::new(),
            started_ms: 0,
            last_trigger: "stopped".to_owned(),
        }
    }
}

fn timer_id(unit: &str) -> LineId {
    LineId(stable_hash(unit.as_bytes()))
}

/// Returns the name of the attempt file for an invocation that a timer has started.
fn due_name(unit: &str, started_ms: i64) -> AttemptName {
    AttemptName { occasion: Occasion::Due(started_ms), line: timer_id(unit) }
}

impl Timers {
    pub(super) fn new(paths: Paths, clock: WorkerClock) -> Self {
        let path = paths.state_folder().join(PROGRESS_FILE);
        let progress: TimersProgress = sched_cron::read_json(&path).unwrap_or_default();
        Self {
            paths,
            clock,
            active: Mutex::default(),
            running: watch::Sender::new(progress.running()),
            progress: tokio::sync::Mutex::new(progress),
            requested: Mutex::default(),
        }
    }

    pub(super) fn find(&self, id: LineId) -> Option<Timer> {
        self.active.lock().iter().find(|timer| timer.id == id).cloned()
    }

    /// Returns the names that the running invocations get when they are stored.
    pub(crate) fn running(&self) -> Vec<AttemptName> {
        self.running.borrow().keys().cloned().collect()
    }

    /// Waits until the running invocation with this name is stored, if there is one. Returns
    /// whether `stop` has ended it.
    pub(super) async fn wait_for_end(&self, name: &AttemptName, stop: &mut StopSignal) -> bool {
        let mut running = self.running.subscribe();
        let Some(service) = running.borrow().get(name).cloned() else { return false };

        let mut ending = pin!(async {
            let _ = running.wait_for(|running| !running.contains_key(name)).await;
        });
        tokio::select! {
            biased;
            () = &mut ending => return false,
            () = stop.requested() => {}
        }

        // The service may have begun its next invocation since the last poll.
        let shown = query("systemctl", &["show", "-pInvocationID", "--", &service]).await;
        let invocation = property(shown.as_deref().unwrap_or_default(), "InvocationID");
        let is_current = self.is_reported_as_running(invocation).await;
        if is_current {
            let _ = query("systemctl", &["stop", "--no-block", "--", &service]).await;
        }

        ending.await;
        is_current
    }

    async fn is_reported_as_running(&self, invocation: &str) -> bool {
        let all_progress = self.progress.lock().await;
        let mut running = all_progress.timers.values().flat_map(|progress| &progress.running);
        running.any(|running| running.id == invocation)
    }

    /// Stores the running invocations without a result, because the timers are no longer watched.
    ///
    /// # Errors
    /// Fails if an invocation cannot be stored.
    pub(crate) async fn abandon_running(&self) -> io::Result<()> {
        if self.running.borrow().is_empty() {
            return Ok(());
        }

        let mut all_progress = self.progress.lock().await;
        for (unit, progress) in &mut all_progress.timers {
            self.store_without_result(unit, progress).await?;
        }
        self.store_progress(&all_progress).await
    }

    /// Returns the timers, and stores the invocations that have ended since the last call.
    /// An invocation that has ended before the first call is left out.
    ///
    /// # Errors
    /// Fails if systemd does not answer, or an invocation cannot be stored.
    pub(crate) async fn poll(&self) -> io::Result<TimerList> {
        if !self.paths.resolve("/run/systemd/system").exists() {
            return Ok(TimerList::default());
        }

        // Timers stop before the worker does, and start after it. They are not gone meanwhile.
        let state =
            query("systemctl", &["show", "--value", "-pActiveState", "timers.target"]).await?;
        if state.trim() != "active" {
            return Err(io::Error::new(io::ErrorKind::WouldBlock, "timers.target is not active"));
        }

        let list = list_timers().await?;
        let timers = &list.active;
        self.active.lock().clone_from(timers);

        let mut all_progress = self.progress.lock().await;
        let before = all_progress.clone();
        let now_ms = self.clock.wall_clock_time().as_millis();
        let watched_since_ms = *all_progress.watched_since_ms.get_or_insert(now_ms);

        // A new timer may have fired already.
        for timer in timers {
            all_progress.timers.entry(timer.unit.clone()).or_insert_with(|| Progress {
                read_until_ms: timer.started_ms.max(watched_since_ms),
                ..Progress::default()
            });
        }

        let mut finished_units = Vec::new();
        for (unit, progress) in &mut all_progress.timers {
            let active = timers.iter().find(|timer| timer.unit == *unit);
            let timer = active.cloned().unwrap_or_else(|| Timer::stopped(unit, &progress.service));
            progress.service.clone_from(&timer.service);

            let is_requested = self.requested.lock().contains(unit);
            if progress.trigger != timer.last_trigger && !is_requested {
                self.collect(&timer, progress, None).await?;
            }
            if active.is_none() && progress.trigger == timer.last_trigger {
                finished_units.push(unit.clone());
            }
        }
        all_progress.timers.retain(|unit, _| !finished_units.contains(unit));

        // An earlier poll may have failed to store its changes.
        if *all_progress != before || *self.running.borrow() != all_progress.running() {
            self.store_progress(&all_progress).await?;
        }
        Ok(list)
    }

    /// Starts the service of a timer, waits for its end, and stores that under `name`. If the
    /// service is running already, that invocation counts.
    pub(super) async fn run_service(
        &self,
        timer: &Timer,
        name: &AttemptName,
        stop: &mut StopSignal,
    ) -> Result<(), Outcome> {
        let _request = Request::begin(&self.requested, &timer.unit);

        let mut start = command("systemctl", &["start", "--wait", "--", &timer.service]);
        tokio::select! {
            _ = start.status() => {}
            () = stop.requested() => {
                let _ = query("systemctl", &["stop", "--no-block", "--", &timer.service]).await;
                return Err(Outcome::stopped());
            }
        }
        tokio::time::sleep(Duration::from_millis(2 * LATE_OUTPUT_MS.unsigned_abs())).await;

        let mut all_progress = self.progress.lock().await;
        let progress = all_progress.timers.entry(timer.unit.clone()).or_default();
        let has_run = self.collect(timer, progress, Some(name)).await;
        let _ = self.store_progress(&all_progress).await;

        match has_run {
            Ok(true) => Ok(()),
            Ok(false) => Err(Outcome::failure(format!(
                "systemd has not run {0}; see `systemctl status {0}`",
                timer.service
            ))),
            Err(error) => Err(Outcome::lost(format!("its end cannot be read: {error}"))),
        }
    }

    /// Stores the ended invocations of a timer's service. The latest gets the name `requested`, if
    /// that is set. Returns whether there were any.
    async fn collect(
        &self,
        timer: &Timer,
        progress: &mut Progress,
        requested: Option<&AttemptName>,
    ) -> io::Result<bool> {
        let properties = "-pActiveState,SubState,Job,Result,InvocationID,InactiveExitTimestamp,\
                          StateChangeTimestamp";
        let shown = query("systemctl", &["show", properties, "--", &timer.service]).await?;
        let service = ServiceState::parse(&shown);

        let since = format!("--since=@{}", progress.read_until_ms / 1000);
        let fields = "--output-fields=MESSAGE,MESSAGE_ID,_PID,INVOCATION_ID,UNIT_RESULT,EXIT_CODE,\
                      EXIT_STATUS,JOB_TYPE,JOB_RESULT,PRIORITY";
        let unit = format!("--unit={}", timer.service);
        let arguments = ["--output=json", "--all", "--quiet", fields, ENTRIES_MAX, &since, &unit];
        let journal = query("journalctl", &arguments).await?;

        let now_ms = self.clock.wall_clock_time().as_millis();
        let mut invocations = read_invocations(&journal, &service);
        invocations.retain(|found| {
            found.id != progress.invocation && found.ended_ms >= progress.read_until_ms
        });

        // A journal in memory does not outlast a reboot.
        if let Some(running) = &progress.running {
            match invocations.iter_mut().find(|found| found.id == running.id) {
                Some(found) => found.started_ms = running.started_ms,
                None => self.store_without_result(&timer.unit, progress).await?,
            }
        }

        let is_running = |found: &Invocation| found.id == service.invocation && service.is_busy;
        let pending =
            invocations.pop_if(|last| is_running(last) || now_ms < last.ended_ms + LATE_OUTPUT_MS);

        let count = invocations.len();
        for (index, invocation) in invocations.into_iter().enumerate() {
            let is_latest = index + 1 == count;
            let requested_name = if is_latest { requested } else { None };
            if let Some(name) = requested_name {
                self.store(&invocation, name.clone()).await?;
            }

            // One that the cluster knows as running needs its end, even if a request has joined it.
            let is_reported = progress.running.as_ref().is_some_and(|own| own.id == invocation.id);
            if is_reported || requested_name.is_none() {
                self.store(&invocation, due_name(&timer.unit, invocation.started_ms)).await?;
            }
            if is_reported {
                progress.running = None;
            }

            progress.invocation = invocation.id;
            progress.read_until_ms = invocation.ended_ms;
        }

        match pending {
            Some(last) if is_running(&last) => {
                progress.running =
                    Some(RunningInvocation { id: last.id, started_ms: last.started_ms });
            }
            None if !service.is_busy => progress.trigger.clone_from(&timer.last_trigger),
            _ => {}
        }
        Ok(count > 0)
    }

    /// Stores the running invocation of a timer, if it has one, with an unknown result.
    async fn store_without_result(&self, unit: &str, progress: &mut Progress) -> io::Result<()> {
        let Some(running) = &progress.running else { return Ok(()) };

        let invocation = Invocation {
            started_ms: running.started_ms,
            ended_ms: self.clock.wall_clock_time().as_millis(),
            ..Invocation::default()
        };
        self.store(&invocation, due_name(unit, running.started_ms)).await?;

        progress.running = None;
        Ok(())
    }

    async fn store(&self, invocation: &Invocation, name: AttemptName) -> io::Result<()> {
        let paths = self.paths.clone();
        let invocation = invocation.clone();
        spawn_blocking(move || invocation.store(&paths, &name)).await?
    }

    /// Stores the progress, and only then lets the watch see its running invocations. So the next
    /// worker process knows each that the cluster knows.
    async fn store_progress(&self, progress: &TimersProgress) -> io::Result<()> {
        let path = self.paths.state_folder().join(PROGRESS_FILE);
        let stored = progress.clone();
        spawn_blocking(move || sched_cron::write_json(&path, &stored)).await??;

        self.running.send_replace(progress.running());
        Ok(())
    }
}

/// Marks a timer as requested, until it is dropped.
struct Request<'a>(&'a Mutex<BTreeSet<String>>, &'a str);

impl<'a> Request<'a> {
    fn begin(requested: &'a Mutex<BTreeSet<String>>, unit: &'a str) -> Self {
        requested.lock().insert(unit.to_owned());
        Self(requested, unit)
    }
}

impl Drop for Request<'_> {
    fn drop(&mut self) {
        self.0.lock().remove(self.1);
    }
}

impl Invocation {
    fn store(self, paths: &Paths, name: &AttemptName) -> io::Result<()> {
        let record = StartRecord {
            boot_id: attempts::boot_id(),
            started_at_ms: self.started_ms,
            service_result: Some(self.result.unwrap_or_default()),
            ..StartRecord::default()
        };
        let duration = Duration::from_millis((self.ended_ms - self.started_ms).unsigned_abs());
        attempts::store_ended(
            paths,
            name,
            &record,
            (self.status.unwrap_or(0), duration),
            &self.output,
        )
    }
}

/// What `systemctl show` says about a service's latest invocation.
#[derive(Default)]
struct ServiceState {
    invocation: String,
    /// Whether it runs, or waits to start.
    is_busy: bool,
    result: String,
    started_ms: Option<i64>,
    changed_ms: Option<i64>,
}

impl ServiceState {
    fn parse(text: &str) -> Self {
        let has_ended = matches!(property(text, "ActiveState"), "inactive" | "failed")
            || property(text, "SubState") == "exited";
        Self {
            invocation: property(text, "InvocationID").to_owned(),
            is_busy: !has_ended || !property(text, "Job").is_empty(),
            result: property(text, "Result").to_owned(),
            started_ms: instant_ms(text, "InactiveExitTimestamp"),
            changed_ms: instant_ms(text, "StateChangeTimestamp"),
        }
    }
}

/// Returns the value in the line `NAME=VALUE`, or an empty string.
fn property<'a>(text: &'a str, name: &str) -> &'a str {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    value.unwrap_or_default()
}

/// Returns a property that is an instant, in milliseconds since 1970 UTC.
fn instant_ms(text: &str, name: &str) -> Option<i64> {
    let (_weekday, time) = property(text, name).strip_suffix(" UTC")?.split_once(' ')?;
    let instant: Timestamp = format!("{}Z", time.replace(' ', "T")).parse().ok()?;
    Some(instant.as_millis())
}

async fn list_timers() -> io::Result<TimerList> {
    // Without `--all`, a pattern matches no inactive unit.
    let properties = "-pId,Unit,Description,LoadState,ActiveState,UnitFileState,Transient,\
                      ConditionResult,LastTriggerUSec,ActiveEnterTimestamp";
    let shown = query("systemctl", &["show", "--all", properties, "--", "*.timer"]).await?;

    let mut list = TimerList::default();
    for text in shown.split("\n\n") {
        let timer = parse_timer(text);
        if property(text, "Transient") == "yes" || !timer.service.ends_with(".service") {
            continue;
        }

        if let Some(cause) = find_defect(text, &timer.service).await? {
            list.broken.push(BrokenTimer { unit: timer.unit, cause });
        } else if property(text, "ActiveState") == "active" {
            list.active.push(timer);
        }
    }

    list.active.sort_by(|left, right| left.unit.cmp(&right.unit));
    list.broken.sort_by(|left, right| left.unit.cmp(&right.unit));
    Ok(list)
}

/// Returns why a timer that should fire cannot start its service. `text` has its properties.
///
/// In systemd 252, a timer whose file has become invalid stays active, and never fires again. One
/// whose service is missing or invalid fails when it is due, and is only inactive after a reboot.
async fn find_defect(text: &str, service: &str) -> io::Result<Option<String>> {
    let state = property(text, "ActiveState");
    let is_enabled = property(text, "UnitFileState") == "enabled";

    match property(text, "LoadState") {
        "loaded" => {}
        "bad-setting" | "error" if is_enabled || state != "inactive" => {
            return Ok(Some("its file is invalid".to_owned()));
        }
        // Its file was deleted or masked, or nothing starts it.
        _ => return Ok(None),
    }

    // An enabled timer is also inactive if an operator has stopped it.
    let has_been_started = is_enabled && property(text, "ConditionResult") == "yes";
    if state != "failed" && !(state == "inactive" && has_been_started) {
        return Ok(None);
    }

    let shown = query("systemctl", &["show", "-pLoadState", "--", service]).await?;
    Ok(match property(&shown, "LoadState") {
        "not-found" => Some(format!("{service} is missing")),
        "bad-setting" | "error" => Some(format!("the file of {service} is invalid")),
        // That is a way to switch a job off.
        "masked" => None,
        _ if state == "failed" => Some("it has failed".to_owned()),
        _ => None,
    })
}

fn parse_timer(text: &str) -> Timer {
    Timer {
        id: timer_id(property(text, "Id")),
        unit: property(text, "Id").to_owned(),
        service: property(text, "Unit").to_owned(),
        description: property(text, "Description").to_owned(),
        started_ms: instant_ms(text, "ActiveEnterTimestamp").unwrap_or_default(),
        last_trigger: format!(
            "{} since {}",
            property(text, "LastTriggerUSec"),
            property(text, "ActiveEnterTimestamp")
        ),
    }
}

/// Returns the invocations in a service's journal, the oldest first.
///
/// Lines of output belong to the invocation that was logged last, because the journal cannot name
/// the invocation of a process that has already ended.
fn read_invocations(journal: &str, service: &ServiceState) -> Vec<Invocation> {
    let mut invocations: Vec<Invocation> = Vec::new();
    let mut early_output = Vec::new();

    for entry in journal.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
        let field = |name: &str| entry[name].as_str().unwrap_or_default();
        let at_ms = field("__REALTIME_TIMESTAMP").parse::<i64>().unwrap_or(0) / 1000;

        if field("_PID") != "1" {
            let is_unannounced = service.started_ms.is_some_and(|started_ms| at_ms >= started_ms)
                && invocations.last().is_none_or(|last| {
                    last.id != service.invocation && at_ms > last.ended_ms + LATE_OUTPUT_MS
                });
            let output = match invocations.last_mut() {
                Some(last) if !is_unannounced => &mut last.output,
                _ => &mut early_output,
            };
            append_message(output, &entry["MESSAGE"]);
            continue;
        }

        if let Some(refused) = read_refused_start(&entry, at_ms) {
            invocations.push(refused);
            continue;
        }

        // systemd's messages about why it cannot start a process have no `MESSAGE_ID`.
        let id = field("INVOCATION_ID");
        let is_warning =
            field("PRIORITY").parse().is_ok_and(|priority: u8| priority <= LOG_WARNING);
        let is_complaint = is_warning && field("MESSAGE_ID").is_empty();
        if id.is_empty() || (field("MESSAGE_ID").is_empty() && !is_complaint) {
            continue;
        }
        if invocations.last().is_none_or(|last| last.id != id) {
            let output = std::mem::take(&mut early_output);
            let id = id.to_owned();
            invocations.push(Invocation { id, started_ms: at_ms, output, ..Invocation::default() });
        }

        let Some(invocation) = invocations.last_mut() else { continue };
        if invocation.result.is_none() {
            invocation.ended_ms = at_ms;
        }
        match field("MESSAGE_ID") {
            "" => append_message(&mut invocation.output, &entry["MESSAGE"]),
            UNIT_SUCCEEDED => invocation.result = Some("success".to_owned()),
            UNIT_FAILED | UNIT_SKIPPED => invocation.result = Some(field("UNIT_RESULT").to_owned()),
            PROCESS_EXITED => {
                let number = field("EXIT_STATUS").parse::<i32>().unwrap_or(0);
                let has_exited = field("EXIT_CODE") == "exited";
                invocation.status = Some(if has_exited { number << 8 } else { number });
            }
            _ => {}
        }
    }

    complete_latest(&mut invocations, service, early_output);
    invocations
}

/// Returns the start that systemd has refused, if one of its entries reports that.
///
/// Such a start changes no property of the service. In systemd 252, its entry even has the id of
/// the invocation before it, and only the text tells an unmet condition from a success.
fn read_refused_start(entry: &Value, at_ms: i64) -> Option<Invocation> {
    if entry["JOB_TYPE"] != "start" || entry["MESSAGE_ID"].is_null() {
        return None;
    }

    let message = entry["MESSAGE"].as_str()?;
    let is_about_condition = message.contains(" skipped") && message.contains(" condition check");
    let result = match entry["JOB_RESULT"].as_str()? {
        "done" if is_about_condition => CONDITION_RESULT,
        result @ ("dependency" | "assert" | "unsupported" | "invalid") => result,
        _ => return None,
    };

    Some(Invocation {
        id: format!("refused at {at_ms}"),
        started_ms: at_ms,
        ended_ms: at_ms,
        result: Some(result.to_owned()),
        status: None,
        output: format!("{message}\n").into_bytes(),
    })
}

/// Adds what only the state of a service says about its latest invocation.
fn complete_latest(invocations: &mut Vec<Invocation>, service: &ServiceState, output: Vec<u8>) {
    let Some(started_ms) = service.started_ms else { return };
    if service.invocation.is_empty() {
        return;
    }

    if invocations.iter().all(|known| known.id != service.invocation) {
        // These times are rounded down to seconds.
        let ended_ms = service.changed_ms.unwrap_or(started_ms);
        let id = service.invocation.clone();
        invocations.push(Invocation { id, started_ms, ended_ms, output, ..Invocation::default() });
    }
    if let Some(latest) = invocations.last_mut()
        && latest.id == service.invocation
        && !service.is_busy
    {
        latest.result.get_or_insert_with(|| service.result.clone());
    }
}

/// Appends a line of the journal. One that is not UTF-8 is an array of bytes.
fn append_message(output: &mut Vec<u8>, message: &Value) {
    match message {
        Value::String(text) => output.extend(text.bytes()),
        Value::Array(bytes) => {
            output.extend(bytes.iter().filter_map(Value::as_u64).map(|byte| byte as u8))
        }
        _ => {}
    }
    output.push(b'\n');
}

fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).env("TZ", "UTC").env_remove("NOTIFY_SOCKET");
    command.stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    command
}

/// Runs a program, and returns its output.
async fn query(program: &str, arguments: &[&str]) -> io::Result<String> {
    let mut child = command(program, arguments).stdout(Stdio::piped()).spawn()?;
    let pipe = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;

    let mut output = Vec::new();
    let finishing = async {
        pipe.take(QUERY_BYTES_MAX).read_to_end(&mut output).await?;
        child.wait().await
    };
    let status = timeout(QUERY_TIMEOUT, finishing).await??;

    if status.success() || output.len() as u64 == QUERY_BYTES_MAX {
        Ok(String::from_utf8_lossy(&output).into_owned())
    } else {
        Err(io::Error::other(format!("{program} has ended with {status}")))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn entry(at_s: i64, mut fields: Value) -> String {
        fields["__REALTIME_TIMESTAMP"] = (at_s * 1_000_000).to_string().into();
        format!("{fields}\n")
    }

    fn of_systemd(at_s: i64, invocation: &str, message_id: &str) -> String {
        let fields = json!({
            "_PID": "1", "INVOCATION_ID": invocation, "MESSAGE_ID": message_id,
            "EXIT_CODE": "exited", "EXIT_STATUS": "3", "UNIT_RESULT": "exit-code",
        });
        entry(at_s, fields)
    }

    #[test]
    fn start_that_systemd_refuses_is_an_invocation_of_its_own() {
        let job = |at_s, result: &str, message: &str| {
            let fields = json!({
                "_PID": "1", "INVOCATION_ID": "a", "MESSAGE_ID": "job", "MESSAGE": message,
                "JOB_TYPE": "start", "JOB_RESULT": result,
            });
            entry(at_s, fields)
        };
        let journal = [
            of_systemd(10, "a", UNIT_SUCCEEDED),
            job(10, "done", "Finished b.service."),
            job(70, "dependency", "Dependency failed for b.service."),
            job(130, "done", "b.service was skipped because of an unmet condition check (…)."),
            entry(190, json!({ "_PID": "1", "INVOCATION_ID": "a", "MESSAGE": "asserts failed" })),
            job(190, "assert", "Assertion failed for b.service."),
        ];

        let invocations = read_invocations(&journal.concat(), &ServiceState::default());
        let results: Vec<_> = invocations.iter().flat_map(|found| &found.result).collect();
        assert_eq!(results, ["success", "dependency", "condition", "assert"]);
        assert_eq!(invocations.len(), 4);
    }

    #[test]
    fn journal_has_earlier_invocations_and_the_state_has_a_silent_success() {
        let journal = [
            of_systemd(10, "a", "starting"),
            entry(11, json!({ "_PID": "70", "MESSAGE": "wrong password" })),
            of_systemd(12, "a", PROCESS_EXITED),
            of_systemd(12, "a", UNIT_FAILED),
            entry(12, json!({ "_PID": "70", "MESSAGE": [255] })),
            entry(71, json!({ "_PID": "71", "MESSAGE": "saved" })),
        ];
        let service = ServiceState::parse(
            "ActiveState=inactive\nJob=\nResult=success\nInvocationID=b\n\
             InactiveExitTimestamp=Thu 1970-01-01 00:01:10 UTC\n\
             StateChangeTimestamp=Thu 1970-01-01 00:01:12 UTC\n",
        );

        let [failed, succeeded] = &read_invocations(&journal.concat(), &service)[..] else {
            panic!("expected two invocations");
        };
        assert_eq!((failed.started_ms, failed.ended_ms), (10_000, 12_000));
        assert_eq!((failed.result.as_deref(), failed.status), (Some("exit-code"), Some(3 << 8)));
        assert_eq!(failed.output, b"wrong password\n\xff\n");

        assert_eq!((succeeded.started_ms, succeeded.ended_ms), (70_000, 72_000));
        assert_eq!(succeeded.result.as_deref(), Some("success"));
        assert_eq!(succeeded.output, b"saved\n");
    }
}
