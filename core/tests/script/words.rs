//! Parses the lines of a script.

use std::collections::BTreeMap;

use sched_core::calendar::{CalendarSource, CalendarSpec};
use sched_core::command::{DueOccurrences, FireItem, SpoolReleaseItem};
use sched_core::config::Config;
use sched_core::history::ledger::{CalendarSkippedRange, MissedRange};
use sched_core::ids::TaskRef;
use sched_core::run::reason::NoRunReason;
use sched_core::schedule::{Bounds, Interval, Jitter, RequiredOutcome, Schedule};
use sched_core::task::watched::{MACHINE_LABEL, SOURCE_LABEL};
use sched_core::task::{EncodedAction, NextRun, Policy, PolicyField, PolicySpec, TaskSpec};
use sched_core::workers::session::JournalPosition;
use sched_core::{AttemptToken, Command, RunId, TaskId, Timestamp};

pub(super) struct Line<'a> {
    pub(super) verb: &'a str,
    pub(super) plain: Vec<&'a str>,
    pub(super) options: BTreeMap<&'a str, &'a str>,
}

impl<'a> Line<'a> {
    pub(super) fn parse(line: &'a str) -> Self {
        let mut words = line.split_whitespace();
        let verb = words.next().expect("a line has a verb");
        let mut plain = Vec::new();
        let mut options = BTreeMap::new();
        for word in words {
            match word.split_once('=') {
                Some((key, value)) if key.chars().all(|c| c.is_ascii_lowercase() || c == '_') => {
                    options.insert(key, value);
                }
                _ => plain.push(word),
            }
        }
        Self { verb, plain, options }
    }

    pub(super) fn has(&self, word: &str) -> bool {
        self.plain.contains(&word)
    }

    /// Returns the items of `key=a,b`; none if the option is absent.
    pub(super) fn list(&self, key: &str) -> impl Iterator<Item = &'a str> {
        let list = self.options.get(key).copied();
        list.into_iter().flat_map(|list| list.split(','))
    }

    pub(super) fn timestamp(&self, key: &str) -> Option<Timestamp> {
        self.options.get(key).map(|text| parse_timestamp(text))
    }

    pub(super) fn number(&self, key: &str) -> Option<u64> {
        self.options
            .get(key)
            .map(|value| value.parse().unwrap_or_else(|_| panic!("{key}={value} is not a number")))
    }
}

pub(super) fn parse_timestamp(text: &str) -> Timestamp {
    Timestamp::from_millis(text.parse().unwrap_or_else(|_| panic!("{text:?} is not a time in ms")))
}

pub(super) fn parse_next_run(text: Option<&&str>) -> NextRun {
    match text {
        None | Some(&"never") => NextRun::Never,
        Some(text) => match text.strip_prefix("gave-up:") {
            Some(retry_at) => NextRun::GaveUp {
                retry_at: parse_timestamp(retry_at),
                searched_until: parse_timestamp(retry_at),
            },
            None => NextRun::At(parse_timestamp(text)),
        },
    }
}

pub(super) fn task_ref(word: &str) -> TaskRef {
    match word.parse() {
        Ok(id) => TaskRef::Id(TaskId(id)),
        Err(_) => {
            let (namespace, name) = word.split_once('/').unwrap_or(("default", word));
            TaskRef::Name { namespace: namespace.into(), name: name.into() }
        }
    }
}

pub(super) fn run_id(word: &str) -> RunId {
    word.parse().unwrap_or_else(|e| panic!("{e}"))
}

pub(super) fn token(word: &str) -> AttemptToken {
    let (index, position) =
        word.split_once('.').unwrap_or_else(|| panic!("{word:?} is not a token"));
    AttemptToken {
        index: index.parse().expect("index"),
        position: position.parse().expect("position"),
    }
}

/// The default journal of a worker.
pub(super) fn default_journal_id(worker: &str) -> u128 {
    worker.bytes().fold(0, |journal, byte| (journal << 8) | u128::from(byte))
}

/// `at_record=N` or `at_record=N/x`: the end of a worker's journal, with hash `x`.
pub(super) fn position(line: &Line<'_>) -> Option<JournalPosition> {
    let word = line.options.get("at_record")?;
    let (length, head) = word.split_once('/').unwrap_or((word, "1"));
    Some(JournalPosition {
        length: length.parse().expect("length"),
        head: [head.parse().expect("head"); 16],
    })
}

/// `openings=1,2`: the openings in the worker's journal, oldest first.
pub(super) fn parse_openings(line: &Line<'_>) -> Vec<u64> {
    let numbers = line.list("openings");
    numbers.map(|number| number.parse().expect("opening")).collect()
}

pub(super) fn schedule(line: &Line<'_>) -> Schedule {
    if let (Some(at), Some(before_ms)) = (line.options.get("at"), line.number("before")) {
        Schedule::Before { event: parse_timestamp(at), before_ms }
    } else if let Some(at) = line.options.get("at") {
        Schedule::At(parse_timestamp(at))
    } else if let Some(every) = line.number("every") {
        Schedule::Every {
            every_ms: every,
            anchor: line.timestamp("anchor").unwrap_or(Timestamp::EPOCH),
        }
    } else if let Some(fields) = line.options.get("cron") {
        Schedule::Cron {
            expr: fields.replace('_', " "),
            zone: "UTC".into(),
            dst: Default::default(),
        }
    } else if let Some(rule) = line.options.get("rrule") {
        Schedule::Rrule {
            rules: vec![(*rule).to_owned()],
            dtstart: line.timestamp("dtstart").unwrap_or(Timestamp::EPOCH),
            rdates: Vec::new(),
            exdates: Vec::new(),
            zone: "UTC".into(),
            dst: Default::default(),
        }
    } else if let Some((parents, each)) = [("after", false), ("after_each", true)]
        .into_iter()
        .find_map(|(word, each)| Some((line.options.get(word)?, each)))
    {
        let on = match line.options.get("on") {
            None | Some(&"success") => RequiredOutcome::Success,
            Some(&"failure") => RequiredOutcome::Failure,
            Some(_) => RequiredOutcome::Any,
        };
        Schedule::After { parents: parents.split(',').map(task_ref).collect(), on, each }
    } else if line.has("manual") {
        Schedule::Manual
    } else {
        Schedule::Now
    }
}

/// Policies are given by their names: `tries=3`.
fn policy(line: &Line<'_>) -> PolicySpec {
    let given = line.options.iter().filter(|(name, _)| PolicyField::from_name(name).is_ok());
    PolicySpec::parse(given).unwrap_or_else(|e| panic!("{e}"))
}

pub(super) fn labels(line: &Line<'_>, key: &str) -> BTreeMap<String, String> {
    let pairs = line.list(key).filter_map(|pair| pair.split_once(':'));
    pairs.map(|(label, value)| (label.into(), value.into())).collect()
}

pub(super) fn bounds(line: &Line<'_>) -> Bounds {
    Bounds {
        not_before: line.timestamp("not_before"),
        until: line.timestamp("until"),
        expires: line.timestamp("expires"),
        count: line.number("count"),
        jitter: line.number("jitter").map(|ms| Jitter { ms, seed: 1 }),
        calendars: line.list("calendars").map(str::to_owned).collect(),
        ..Bounds::default()
    }
}

pub(super) fn submit(line: &Line<'_>, name: &str) -> Command {
    let spec = spec(line, name);
    let first = match (spec.schedule.instant(), line.options.get("first")) {
        (Some(at), None) => NextRun::At(at),
        (_, first) => parse_next_run(first),
    };
    Command::Submit {
        policy: Box::new(default_resolved_policy(&spec)),
        spec: Box::new(spec),
        first,
    }
}

/// Replaces the whole definition of a task; without `next`, its next run time stays.
pub(super) fn update(line: &Line<'_>, task: &str, generation: u64) -> Command {
    let spec = spec(line, line.options.get("name").copied().unwrap_or(task));
    Command::Update {
        task: task_ref(task),
        generation,
        policy: Box::new(default_resolved_policy(&spec)),
        spec: Box::new(spec),
        next: line.options.get("next").map(|at| parse_next_run(Some(at))),
        due: due_occurrences(line),
    }
}

/// `KEY=VALUE` to set, `-KEY` to unset.
pub(super) fn configure(line: &Line<'_>) -> Command {
    let mut set = Config::default();
    for (key, value) in &line.options {
        if !["req", "as", "content"].contains(key) {
            set.set(key, value).unwrap_or_else(|e| panic!("{e}"));
        }
    }
    let unset = line.plain.iter().filter_map(|word| word.strip_prefix('-'));
    Command::Configure { set: Box::new(set), unset: unset.map(str::to_owned).collect() }
}

fn default_resolved_policy(spec: &TaskSpec) -> Policy {
    spec.resolve_policy(&Policy::default()).unwrap_or_else(|e| panic!("{e}"))
}

pub(super) fn spec(line: &Line<'_>, name: &str) -> TaskSpec {
    let action = EncodedAction {
        queue: line.options.get("queue").map(|queue| (*queue).to_owned()),
        site: match line.options.get("site") {
            Some(&"machine") => sched_core::task::ExecutionLocation::Machine,
            Some(&"watched") => sched_core::task::ExecutionLocation::Watched,
            Some(&"remote") => sched_core::task::ExecutionLocation::Remote,
            _ => sched_core::task::ExecutionLocation::Worker,
        },
        bytes: line.options.get("payload").copied().unwrap_or_default().into(),
        is_job: line.options.contains_key("job")
            || line.plain.iter().skip(1).any(|word| *word == "job"),
        ..EncodedAction::default()
    };
    TaskSpec {
        namespace: line.options.get("namespace").copied().unwrap_or("default").to_owned(),
        name: (name != "-").then(|| name.to_owned()),
        labels: [
            ("label", "app"),
            ("subtask_of", "subtask-of"),
            ("machine", MACHINE_LABEL),
            ("source", SOURCE_LABEL),
        ]
        .into_iter()
        .filter_map(|(option, label)| {
            Some((label.to_owned(), (*line.options.get(option)?).to_owned()))
        })
        .collect(),
        policy: policy(line),
        bounds: bounds(line),
        ..TaskSpec::new(schedule(line), action)
    }
}

pub(super) fn drain_item(word: &str, generation: u64) -> SpoolReleaseItem {
    let (seq, at) = word.split_once('>').expect("SEQ>NEXT");
    SpoolReleaseItem { seq: seq.parse().expect("seq"), generation, next: parse_next_run(Some(&at)) }
}

pub(super) fn times(line: &Line<'_>, key: &str) -> Vec<Timestamp> {
    line.list(key).map(parse_timestamp).collect()
}

pub(super) fn missed_range(text: &str) -> MissedRange {
    let (range, count) = text.split_once('/').expect("FIRST..LAST/COUNT");
    let (first, last) = range.split_once("..").expect("FIRST..LAST");
    MissedRange {
        first: parse_timestamp(first),
        last: parse_timestamp(last),
        count: count.parse().expect("count"),
        is_count_exact: true,
        reason: NoRunReason::BeyondGrace,
    }
}

/// Like [`missed_range`], for the occurrences of a pause.
pub(super) fn paused_range(text: &str) -> MissedRange {
    MissedRange { reason: NoRunReason::Paused(String::new()), ..missed_range(text) }
}

/// `due=FIRST..LAST/COUNT handled=N`.
pub(super) fn due_occurrences(line: &Line<'_>) -> Option<DueOccurrences> {
    Some(DueOccurrences {
        range: missed_range(line.options.get("due")?),
        handled: line.number("handled").unwrap_or(0),
    })
}

pub(super) fn fire_item(line: &Line<'_>, task: &str, generation: u64) -> FireItem {
    let runs = times(line, "runs");
    let missed = line.options.get("missed").map(|range| missed_range(range));
    let cursor = line.timestamp("cursor").unwrap_or_else(|| runs[0]);
    let next = parse_next_run(line.options.get("next"));
    FireItem {
        task: TaskId(task.parse().expect("task id")),
        generation,
        cursor,
        runs,
        missed,
        next,
        closed: closed_range(line),
        calendars: line.number("calendars").unwrap_or(0),
    }
}

/// `closed=NAME:FIRST..LAST/COUNT`.
fn closed_range(line: &Line<'_>) -> Option<CalendarSkippedRange> {
    let (calendar, range) = line.options.get("closed")?.split_once(':').expect("NAME:RANGE");
    let range = missed_range(range);
    Some(CalendarSkippedRange {
        first: range.first,
        last: range.last,
        count: range.count,
        calendar: calendar.to_owned(),
    })
}

/// Days as numbers, intervals as `FROM..TO` in milliseconds, the address of a source.
pub(super) fn calendar(line: &Line<'_>) -> CalendarSpec {
    let interval = |text: &str| {
        let (from, to) = text.split_once("..").expect("FROM..TO");
        Interval { from: parse_timestamp(from), to: parse_timestamp(to) }
    };
    let source =
        |url: &&str| CalendarSource { url: (*url).to_owned(), ..CalendarSource::default() };
    CalendarSpec {
        source: line.options.get("source").map(source).map(Box::new),
        ..CalendarSpec::new(
            String::new(),
            "UTC".into(),
            line.list("days").map(|day| day.parse().expect("a day")).collect(),
            line.list("intervals").map(interval).collect(),
        )
    }
}
