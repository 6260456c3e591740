//! Matches the scheduled occurrences of imported jobs with the job starts that cron or systemd has
//! logged.
//!
//! The log is read line by line, and only the start times are kept. They are sorted afterwards, so
//! rotated log files may come in any order. A logged start matches the latest occurrence before it,
//! if the delay is within what the job allows. The comparison covers one host and one month. Log
//! lines from other hosts or outside that month are only counted.

use std::collections::{BTreeMap, BTreeSet};

use sched_core::Timestamp;
use sched_core::schedule::{Recurrence, Schedule};
use sched_core::task::TaskSpec;
use sched_core::text::shortened_to;
use serde::Serialize;

use crate::expression::Context;
use crate::log::{Event, LineParser, logged_command};
use crate::origin::Origin;
use crate::plan::ImportedJob;

/// Maximum number of logged events (job starts and machine boots) to store. The same limit applies
/// to the number of occurrences that are examined. It is enough for a hundred jobs that run every
/// minute for a month.
const EVENTS_MAX: usize = 5_000_000;
/// The log can name commands or units that match no imported job. At most this many such names are
/// tracked.
const OTHER_JOBS_MAX: usize = 1000;
/// Maximum length of the name of a logged command or unit that matches no imported job. Longer
/// names are truncated.
const OTHER_JOB_CHARS_MAX: usize = 200;
/// Time that a busy machine may take to start a job.
const START_DELAY_MS_MAX: i64 = 60_000;
/// Margin before and after a reboot. During this time a machine might not start any jobs, even
/// though it writes log lines.
const BOOT_MS_MAX: i64 = 120_000;
/// How far before the beginning of the log to search for a job's previous occurrence. That
/// occurrence may have started late, and so may appear in the log.
const LOOK_BACK_MS_MAX: i64 = 366 * 86_400_000;
const DAY_MS: i64 = 86_400_000;
/// Only one month of log lines is compared with the schedules. That period begins this many days
/// before its last day.
const MONTH_DAYS: i64 = 31;

/// The result of a comparison. Instants are RFC 3339.
#[derive(Serialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Comparison {
    /// The host whose log lines are compared with the imported schedules.
    pub host: String,
    /// Time of the oldest compared line.
    pub from: String,
    /// Time of the newest compared line.
    pub until: String,
    /// Reboots during which occurrences were missed.
    pub reboots: usize,
    /// The imported jobs.
    pub jobs: Vec<JobComparison>,
    /// For each logged job that was not imported as a task, how often it started.
    pub not_imported: BTreeMap<String, usize>,
    /// Lines in no known format.
    pub lines_not_understood: usize,
    /// Number of lines that were ignored because they come from another host.
    pub lines_of_other_hosts: usize,
    /// Number of lines that were ignored because they are outside the compared month.
    pub lines_outside_month: usize,
}

/// The result for one job.
#[derive(Serialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct JobComparison {
    /// Name of the task that the job is imported as.
    pub name: String,
    /// Number of scheduled occurrences for which the log shows a job start.
    pub same: usize,
    /// Occurrences without a logged start.
    pub missed: usize,
    /// Number of missed occurrences that were due while the machine was down.
    pub missed_during_reboots: usize,
    /// The first missed occurrence.
    pub first_missed_at: Option<String>,
    /// Number of logged job starts that match no scheduled occurrence.
    pub extra: usize,
    /// Time of the first logged start that matches no occurrence of the schedule.
    pub first_extra_at: Option<String>,
}

/// The logged start times of one command or service. Several jobs may run the same command or
/// service.
#[derive(Default)]
struct Starts {
    times: Vec<Timestamp>,
    /// Times of systemd's `Started` lines. They are used instead of `times` if the service has no
    /// `Starting` line.
    completed: Vec<Timestamp>,
}

/// Number and time range of the log lines of one day.
#[derive(Clone, Copy)]
struct Day {
    oldest: Timestamp,
    newest: Timestamp,
    lines: usize,
}

/// Reads a log line by line, and then compares the logged job starts with the imported schedules.
pub struct LogComparer<'a> {
    jobs: &'a [ImportedJob],
    /// The host to compare if the log has lines from several hosts. Until a line from this host
    /// appears, the first host in the log is used.
    wanted_host: &'a str,
    context: &'a Context<'a>,
    parser: LineParser,
    /// Logged starts of the imported jobs, keyed by [`log_key`].
    starts: BTreeMap<String, Starts>,
    /// Maps the description of each systemd service to the service's key in `starts`. It is empty
    /// when cron jobs are compared.
    aliases: BTreeMap<String, String>,
    /// Start times of the logged commands and units that match no imported job.
    others: BTreeMap<String, Vec<Timestamp>>,
    /// Days that have log lines, keyed by days since 1970.
    days: BTreeMap<i64, Day>,
    previous: Option<Timestamp>,
    /// The longest recent gap between two log lines. When a boot is detected, this gap counts as
    /// the downtime. The gap is stored because the line that reveals a boot is not always the first
    /// line after the gap.
    silence: (Timestamp, Timestamp),
    is_booting: bool,
    downtimes: Vec<(Timestamp, Timestamp)>,
    events: usize,
    lines_not_understood: usize,
    lines_of_other_hosts: usize,
    /// One of the hosts whose log lines were ignored. The error message names it as an example.
    other_host: String,
}

/// Returns the string that identifies a job in the cron or systemd log.
fn log_key(job: &ImportedJob) -> Option<String> {
    Some(match job.origin.as_ref()? {
        Origin::CronLine { user, command, .. } => format!("({user}) {}", logged_command(command)),
        Origin::Timer { service, .. } => service.clone(),
    })
}

/// Selects the month-long period of the log to compare. It picks the latest period that has more
/// than half as many lines as the busiest period. Periods with fewer lines are ignored, because
/// those lines may have wrong dates.
fn select_month(days: &BTreeMap<i64, Day>) -> Option<Day> {
    let months = days.keys().filter_map(|last| {
        let month = days.range(last - MONTH_DAYS..=*last).map(|(_, day)| *day);
        month.reduce(|earlier, later| Day {
            oldest: earlier.oldest,
            newest: later.newest,
            lines: earlier.lines + later.lines,
        })
    });

    let lines_max = months.clone().map(|month| month.lines).max()?;
    months.rev().find(|month| month.lines * 2 > lines_max)
}

impl<'a> LogComparer<'a> {
    /// Begins a comparison. Log timestamps without a UTC offset are read in the time zone
    /// `context.zone`. If the log has lines from several hosts, only the lines from `wanted_host`
    /// are compared.
    pub fn new(jobs: &'a [ImportedJob], wanted_host: &'a str, context: &'a Context<'a>) -> Self {
        let zone = context.zones.zone(context.zone).unwrap_or(jiff::tz::TimeZone::UTC);
        let alias = |job: &ImportedJob| match &job.origin {
            Some(Origin::Timer { service, description, .. }) => {
                Some((description.trim_end_matches('.').to_owned(), service.clone()))
            }
            _ => None,
        };

        let keys = jobs.iter().filter_map(log_key);
        Self {
            jobs,
            wanted_host,
            context,
            parser: LineParser::new(zone, context.now),
            starts: keys.map(|key| (key, Starts::default())).collect(),
            aliases: jobs.iter().filter_map(alias).collect(),
            others: BTreeMap::new(),
            days: BTreeMap::new(),
            previous: None,
            silence: (Timestamp::MIN, Timestamp::MIN),
            is_booting: false,
            downtimes: Vec::new(),
            events: 0,
            lines_not_understood: 0,
            lines_of_other_hosts: 0,
            other_host: String::new(),
        }
    }

    /// Reads the next line of the log.
    pub fn read_line(&mut self, line: &str) {
        // Parse with a copy of the parser, because a line from another host must not change the
        // parser's state.
        let mut parser = self.parser.clone();
        let Some((at, event)) = parser.parse(line.trim_end()) else {
            self.lines_not_understood += 1;
            return;
        };

        if !self.parser.host.is_empty() && parser.host != self.parser.host {
            if self.is_wanted(&parser.host) && !self.is_wanted(&self.parser.host) {
                *self = Self {
                    lines_not_understood: self.lines_not_understood,
                    lines_of_other_hosts: self.lines_of_other_hosts + self.lines_read(),
                    ..Self::new(self.jobs, self.wanted_host, self.context)
                };
                return self.read_line(line);
            }
            self.lines_of_other_hosts += 1;
            self.other_host = parser.host;
            return;
        }

        self.parser = parser;
        self.is_booting |= event == Event::Boot;
        let Some(at) = at else { return };
        if self.events > EVENTS_MAX {
            return;
        }

        self.advance_to(at);
        let is_cron = self.aliases.is_empty();
        match event {
            Event::Command { user, command } if is_cron => {
                self.add_start(format!("({user}) {command}"), at, false)
            }
            Event::Starting(unit) if !is_cron => self.add_start(unit, at, false),
            Event::Started(unit) if !is_cron => self.add_start(unit, at, true),
            _ => {}
        }
    }

    fn is_wanted(&self, host: &str) -> bool {
        let names = [host, host.split('.').next().unwrap_or_default()];
        names.iter().any(|name| name.eq_ignore_ascii_case(self.wanted_host))
    }

    fn lines_read(&self) -> usize {
        self.days.values().map(|day| day.lines).sum()
    }

    /// Counts a log line in the daily statistics. `at` is the line's timestamp. If the line shows
    /// that the machine has booted, also records the downtime before the boot.
    fn advance_to(&mut self, at: Timestamp) {
        let day = self.days.entry(at.as_millis() / DAY_MS).or_insert(Day {
            oldest: at,
            newest: at,
            lines: 0,
        });
        day.oldest = day.oldest.min(at);
        day.newest = day.newest.max(at);
        day.lines += 1;

        let previous = self.previous.replace(at).unwrap_or(at).min(at);
        let (began, ended) = self.silence;
        let is_recent = (0..=BOOT_MS_MAX).contains(&at.millis_since(ended));
        if !is_recent || at.millis_since(previous) > ended.millis_since(began) {
            self.silence = (previous, at);
        }

        if std::mem::take(&mut self.is_booting) {
            self.events += 1;
            let downtime = (self.silence.0.plus_millis(-BOOT_MS_MAX), at.plus_millis(BOOT_MS_MAX));
            match self.downtimes.last_mut() {
                // Extend the last downtime, because this line belongs to the same boot.
                Some(last) if last.0 == downtime.0 => last.1 = downtime.1,
                _ => self.downtimes.push(downtime),
            }
        }
    }

    fn add_start(&mut self, key: String, at: Timestamp, is_completed: bool) {
        let key = self.aliases.get(&key).unwrap_or(&key);
        if let Some(starts) = self.starts.get_mut(key) {
            self.events += 1;
            if is_completed { starts.completed.push(at) } else { starts.times.push(at) }
        } else if key.starts_with('(')
            || key.ends_with(".timer")
            || key.ends_with(".service") && !is_completed
        {
            let key = shortened_to(key, OTHER_JOB_CHARS_MAX);
            if self.others.len() < OTHER_JOBS_MAX || self.others.contains_key(&key) {
                self.events += 1;
                self.others.entry(key).or_default().push(at);
            }
        }
    }

    /// Matches the logged job starts with the scheduled occurrences, for the latest month in the
    /// log.
    ///
    /// # Errors
    /// Fails if no line has a timestamp, if the log has lines from several hosts but none from
    /// `wanted_host`, or if there are too many starts or occurrences.
    pub fn finish(mut self) -> Result<Comparison, String> {
        let expected =
            "has no line of syslog, or of journalctl with --output short, short-iso or json";
        let month = select_month(&self.days).ok_or(expected)?;
        if self.lines_of_other_hosts > 0 && !self.is_wanted(&self.parser.host) {
            let [one, other] = [&self.parser.host, &self.other_host]
                .map(|host| shortened_to(host, OTHER_JOB_CHARS_MAX));
            return Err(format!(
                "has lines of several hosts, such as {one:?} and {other:?}, but none of {:?}; \
                 select one with --require host=HOST",
                self.wanted_host
            ));
        }

        let from = month.oldest;
        let until = month.newest;
        let lines_outside_month = self.lines_read() - month.lines;
        let is_in_month = |at: &Timestamp| (from..=until).contains(at);
        self.downtimes.sort_unstable();

        let take_times = |(key, starts): (String, Starts)| {
            let mut times = if starts.times.is_empty() { starts.completed } else { starts.times };
            times.retain(is_in_month);
            times.sort_unstable();
            (key, times)
        };
        let mut unpaired: BTreeMap<String, Vec<Timestamp>> =
            self.starts.into_iter().map(take_times).collect();

        let mut pairing = Pairing {
            from,
            until,
            has_missed: vec![false; self.downtimes.len()],
            downtimes: self.downtimes,
            occurrences: 0,
        };
        let mut results = Vec::new();
        // Compare each task only once, even if several crontab lines were merged into it.
        let mut names = BTreeSet::new();
        for job in self.jobs.iter().filter(|job| job.task.is_some() && names.insert(&job.name)) {
            let Some(task) = &job.task else { continue };
            let Some(key) = log_key(job) else { continue };
            let recurrence = Recurrence::compile(&task.schedule, &job.name, self.context.zones);
            let recurrence = recurrence.map_err(|error| error.to_string())?;
            let starts = unpaired.entry(key.clone()).or_default();
            results.push((key, pairing.pair_job(job, task, &recurrence, starts)));
        }
        if self.events.max(pairing.occurrences) > EVENTS_MAX {
            return Err(format!("covers more than {EVENTS_MAX} starts; give a shorter log"));
        }

        let mut jobs = Vec::new();
        for (key, mut result) in results {
            let extra = unpaired.remove(&key).unwrap_or_default();
            result.extra = extra.len();
            result.first_extra_at = extra.first().map(Timestamp::to_string);
            jobs.push(result);
        }

        // Report a service only if the log also shows its timer: most services are not scheduled
        // jobs.
        let is_job = |key: &str| match key.strip_suffix(".service") {
            Some(stem) if !key.starts_with('(') => {
                self.others.contains_key(&format!("{stem}.timer"))
            }
            _ => key.starts_with('('),
        };
        let others = self.others.iter().filter(|(key, _)| is_job(key));
        let others = others
            .map(|(key, times)| (key.clone(), times.iter().copied().filter(is_in_month).count()));
        let skipped = unpaired.into_iter().map(|(key, times)| (key, times.len()));

        Ok(Comparison {
            host: self.parser.host.clone(),
            from: from.to_string(),
            until: until.to_string(),
            reboots: pairing.has_missed.iter().filter(|has_missed| **has_missed).count(),
            jobs,
            not_imported: others.chain(skipped).filter(|(_, count)| *count > 0).collect(),
            lines_not_understood: self.lines_not_understood,
            lines_of_other_hosts: self.lines_of_other_hosts,
            lines_outside_month,
        })
    }
}

/// State for matching occurrences with logged starts in the period from `from` to `until`.
struct Pairing {
    from: Timestamp,
    until: Timestamp,
    /// Start and end of each period in which the machine was down, in ascending order.
    downtimes: Vec<(Timestamp, Timestamp)>,
    /// For each downtime, whether an occurrence was missed in it.
    has_missed: Vec<bool>,
    occurrences: usize,
}

impl Pairing {
    /// Matches each occurrence of a job with a logged start, and counts matches and misses. Matched
    /// times are removed from `starts`.
    fn pair_job(
        &mut self,
        job: &ImportedJob,
        task: &TaskSpec,
        recurrence: &Recurrence,
        starts: &mut Vec<Timestamp>,
    ) -> JobComparison {
        let mut result = JobComparison { name: job.name.clone(), ..JobComparison::default() };
        let delay_ms = delay_ms_max(job, task);
        // A persistent systemd timer runs a missed occurrence at the next boot, so accept any start
        // before the next occurrence.
        let is_persistent = task.policy.get("missed") == Some("latest");

        let mut logged = std::mem::take(starts).into_iter().peekable();
        let before = recurrence.latest_in(self.from.plus_millis(-LOOK_BACK_MS_MAX), self.from);
        let mut next = before.or_else(|| recurrence.next_after(self.from.plus_millis(-1)).at());
        while let Some(at) = next.filter(|at| *at <= self.until && self.occurrences <= EVENTS_MAX) {
            self.occurrences += 1;
            next = recurrence.next_after(at).at();
            let following = next.unwrap_or(Timestamp::MAX);
            let deadline = at.plus_millis(delay_ms).min(following);
            let end = if is_persistent { following } else { deadline };

            starts.extend(std::iter::from_fn(|| logged.next_if(|start| *start < at)));
            if logged.next_if(|start| *start < end).is_some() {
                result.same += 1;
            } else if at >= self.from && deadline <= self.until {
                result.missed += 1;
                result.first_missed_at.get_or_insert_with(|| at.to_string());
                let begun = self.downtimes.partition_point(|(began, _)| *began < deadline);
                if let Some(last) =
                    begun.checked_sub(1).filter(|last| self.downtimes[*last].1 >= at)
                {
                    result.missed_during_reboots += 1;
                    self.has_missed[last] = true;
                }
            }
        }

        starts.extend(logged);
        result
    }
}

/// Returns the longest delay with which cron or systemd may start the job after an occurrence, in
/// milliseconds.
fn delay_ms_max(job: &ImportedJob, task: &TaskSpec) -> i64 {
    let accuracy_ms = match (&job.origin, &task.schedule) {
        // Allow a delay of up to one whole interval (`every_ms`), because the original scheduler
        // counts the interval from the job's last run.
        (_, Schedule::Every { every_ms, .. }) => *every_ms,
        (Some(Origin::Timer { accuracy_ms, .. }), _) => *accuracy_ms,
        _ => 0,
    };

    let delay_ms = accuracy_ms.saturating_add(task.bounds.jitter.map_or(0, |jitter| jitter.ms));
    START_DELAY_MS_MAX.saturating_add_unsigned(delay_ms)
}
