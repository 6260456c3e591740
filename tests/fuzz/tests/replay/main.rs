//! Fuzzes every parser of `core` and `proto`.
//!
//! The tests for task documents are in `cli` and those for snapshot manifests in `storage`, next to
//! the parsers.
//!
//! Tier: ci.

mod commands;

use std::fmt::Debug;
use std::path::Path;

use prost::Message;
use sched_core::apply::{LogPosition, apply_entry};
use sched_core::calendar::Calendar;
use sched_core::command::{SpoolOp, StoredReply};
use sched_core::history::ledger::LedgerLine;
use sched_core::run::Run;
use sched_core::schedule::{
    DstPolicy, NextOccurrence, Occurrences, Recurrence, Schedule, Zones, explain, format_duration,
    parse_duration,
};
use sched_core::tables::codec::{self, Kind};
use sched_core::tables::{GroupCapacity, SchedulerMetadata, StagedView};
use sched_core::task::{ParamSpec, Policy, Task, TaskSpec, TaskStatus, validate};
use sched_core::workers::session::Session;
use sched_core::{Entry, Rejection, RunId, Timestamp};
use sched_proto::action::{Action, CommandAction, HttpAction};
use sched_proto::convert::from_wire;
use sched_proto::{params, v1, worker};
use serde::Serialize;
use serde::de::DeserializeOwned;

const NOW: Timestamp = Timestamp::from_millis(1_800_000_000_000);

struct BundledZones(jiff::tz::TimeZoneDatabase);

impl Zones for BundledZones {
    fn zone(&self, name: &str) -> Option<jiff::tz::TimeZone> {
        self.0.get(name).ok()
    }
}

fn zones() -> BundledZones {
    BundledZones(jiff::tz::TimeZoneDatabase::bundled())
}

/// Returns the text of the error, or `success`.
fn describe<T, E: ToString>(result: Result<T, E>, success: &str) -> String {
    result.map_or_else(|error| error.to_string(), |_| success.to_owned())
}

/// Compiles a schedule and makes all queries that a node makes.
fn exercise_schedule(schedule: &Schedule, zones: &BundledZones) -> String {
    let recurrence = match Recurrence::compile(schedule, "task", zones) {
        Ok(recurrence) => recurrence,
        Err(error) => return error.to_string(),
    };
    let mut words = describe(explain(schedule, "task", zones), "explained");
    for from in [Timestamp::MIN, NOW, Timestamp::MAX] {
        let mut at = from;
        for _ in 0..3 {
            match recurrence.next_after(at) {
                NextOccurrence::At(next) => {
                    assert!(next > at, "{schedule}: {next} is not after {at}");
                    at = next;
                }
                NextOccurrence::GaveUp { searched_until } => {
                    assert!(
                        searched_until >= at,
                        "{schedule}: searched until {searched_until} from {at}"
                    );
                    words.push_str(", gave up");
                    break;
                }
                NextOccurrence::Exhausted => {
                    words.push_str(", exhausted");
                    break;
                }
            }
        }
    }
    // A leader counts missed runs like this, with a limit.
    Occurrences::new(&recurrence, &Default::default()).count_in(
        NOW,
        NOW.plus_millis(86_400_000),
        1_000,
    );
    recurrence.latest_in(NOW.plus_millis(-86_400_000), NOW);
    words
}

/// Parses a schedule. Lines set the zone (`ZONE`), times in milliseconds (`START`, `RDATE`,
/// `EXDATE`) or the policy for clock changes (`DST`); all others are rules.
fn parse_rrule_schedule(text: &str) -> Schedule {
    let mut rules = Vec::new();
    let mut rdates = Vec::new();
    let mut exdates = Vec::new();
    let mut zone = "UTC".to_owned();
    let mut dst = DstPolicy::Shift;
    let mut dtstart = NOW;
    for line in text.lines() {
        let at = |text: &str| Timestamp::from_millis(text.trim().parse().unwrap_or_default());
        match line.split_once(' ') {
            Some(("ZONE", name)) => name.clone_into(&mut zone),
            Some(("START", text)) => dtstart = at(text),
            Some(("RDATE", text)) => rdates.push(at(text)),
            Some(("EXDATE", text)) => exdates.push(at(text)),
            Some(("DST", word)) => dst = word.parse().unwrap_or_default(),
            _ => rules.push(line.to_owned()),
        }
    }
    Schedule::Rrule { rules, dtstart, rdates, exdates, zone, dst }
}

#[test]
fn fuzz_rule() {
    let zones = zones();
    let words = [
        "FREQ=",
        "YEARLY",
        "MONTHLY",
        "WEEKLY",
        "DAILY",
        "HOURLY",
        "MINUTELY",
        "SECONDLY",
        ";BYDAY=",
        ";BYMONTH=",
        ";BYMONTHDAY=",
        ";BYYEARDAY=",
        ";BYWEEKNO=",
        ";BYHOUR=",
        ";BYMINUTE=",
        ";BYSECOND=",
        ";BYSETPOS=",
        ";BYEASTER=",
        ";INTERVAL=",
        ";COUNT=",
        ";UNTIL=",
        ";WKST=",
        "MO",
        "-1SU",
        "+53FR",
        ",",
        "20270101T000000Z",
        "\nZONE ",
        "\nDST skip",
        "\nSTART ",
        "\nRDATE ",
        "\nEXDATE ",
        "Europe/Berlin",
        "Australia/Lord_Howe",
        "RRULE:",
    ];
    sched_fuzz::run("rule", &[], &words, |input| {
        exercise_schedule(&parse_rrule_schedule(&String::from_utf8_lossy(input)), &zones)
    });
}

#[test]
fn fuzz_cron() {
    let zones = zones();
    let words = [
        "*",
        "*/",
        "L",
        "W",
        "#",
        "H",
        "?",
        "MON",
        "-",
        ",",
        "@daily",
        "@hourly",
        "@every",
        "JAN",
        " ",
        "0 0 ",
        "\nZONE ",
        "Europe/Berlin",
        "America/New_York",
        "H(0-29)",
        "LW",
        "1#5",
        "; ",
        "+",
        " 2199",
        " later-second",
        " skip-both",
    ];
    sched_fuzz::run("cron", &[], &words, |input| {
        let text = String::from_utf8_lossy(input);
        let (expr, zone) = text.split_once("\nZONE ").unwrap_or((&text, "UTC"));
        let (zone, dst) = zone.split_once(' ').unwrap_or((zone, "shift"));
        let schedule = Schedule::Cron {
            expr: expr.to_owned(),
            zone: zone.to_owned(),
            dst: dst.parse().unwrap_or_default(),
        };
        exercise_schedule(&schedule, &zones)
    });
}

#[test]
fn fuzz_duration() {
    let words =
        ["ms", "s", "m", "h", "d", "w", " ", ".", "-", "+", "P", "T", "PT", "S", "∞", "sec"];
    sched_fuzz::run("duration", &[], &words, |input| {
        let text = String::from_utf8_lossy(input);
        match parse_duration(&text) {
            Ok(ms) => {
                let written = format_duration(ms);
                assert_eq!(
                    parse_duration(&written),
                    Ok(ms),
                    "{text:?} is {ms} ms, written {written:?}"
                );
                "read".to_owned()
            }
            Err(error) => error.to_string(),
        }
    });
}

#[test]
fn fuzz_instant() {
    let words =
        ["T", "Z", "+", "-", ":", ".", "2027-01-01", "T00:00:00", "+23:59", "24:00", "60", " "];
    sched_fuzz::run("instant", &[], &words, |input| {
        let text = String::from_utf8_lossy(input);
        let run = text.parse::<RunId>().map(|run| assert_eq!(run.to_string().parse(), Ok(run)));
        match text.parse::<Timestamp>() {
            Ok(at) => {
                assert_eq!(at.to_string().parse::<Timestamp>(), Ok(at), "{text:?}");
                "instant".to_owned()
            }
            Err(error) => format!("{error} {run:?}"),
        }
    });
}

/// Wraps a body in an envelope with a valid checksum, which random mutations would hardly ever
/// produce.
fn envelope(kind: Kind, body: &[u8]) -> Vec<u8> {
    let mut bytes = vec![kind as u8, codec::VERSION];
    bytes.extend_from_slice(body);
    let crc = crc32c::crc32c(&bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes
}

/// Returns the body of a record kind's golden file.
fn read_golden_body(kind: &str) -> Vec<u8> {
    let file = format!("../../core/testdata/encoding/{kind}.{}.hex", codec::VERSION);
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(file);
    let text = std::fs::read_to_string(&file)
        .unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
    let byte = |pair: &[u8]| {
        u8::from_str_radix(std::str::from_utf8(pair).expect("digits"), 16).expect("hexadecimal")
    };
    let bytes: Vec<u8> = digits.chunks(2).map(byte).collect();
    bytes[2..bytes.len() - 4].to_vec()
}

/// Decodes a record and checks that encoding and decoding it again returns the same record.
fn check_record_round_trip<T: Serialize + DeserializeOwned + PartialEq + Debug>(
    kind: Kind,
    body: &[u8],
) -> String {
    match codec::decode::<T>(kind, &envelope(kind, body)) {
        Ok(record) => {
            let again = codec::decode::<T>(kind, &codec::encode(kind, &record));
            assert_eq!(again.as_ref(), Ok(&record));
            "read".to_owned()
        }
        Err(error) => error.to_string(),
    }
}

#[test]
fn fuzz_record() {
    let kinds = [
        "Task",
        "TaskStatus",
        "Run",
        "SpoolOp",
        "Session",
        "Reply",
        "Meta",
        "LedgerLine",
        "GroupCapacity",
        "Calendar",
    ];
    let numbered = kinds.iter().enumerate();
    let seeds: Vec<Vec<u8>> = numbered
        .map(|(number, kind)| [&[number as u8][..], &read_golden_body(kind)].concat())
        .collect();
    sched_fuzz::run("record", &seeds, &[], |input| {
        let Some((number, body)) = input.split_first() else {
            return String::new();
        };
        let word = match number % 10 {
            0 => check_record_round_trip::<Task>(Kind::Task, body),
            1 => check_record_round_trip::<TaskStatus>(Kind::TaskStatus, body),
            2 => check_record_round_trip::<Run>(Kind::Run, body),
            3 => check_record_round_trip::<SpoolOp>(Kind::SpoolOp, body),
            4 => check_record_round_trip::<Session>(Kind::Session, body),
            5 => check_record_round_trip::<StoredReply>(Kind::Reply, body),
            6 => check_record_round_trip::<SchedulerMetadata>(Kind::Meta, body),
            7 => check_record_round_trip::<LedgerLine>(Kind::LedgerLine, body),
            8 => check_record_round_trip::<GroupCapacity>(Kind::GroupCapacity, body),
            _ => check_record_round_trip::<Calendar>(Kind::Calendar, body),
        };
        // Without the envelope, most inputs have a wrong checksum and must be refused.
        let _ = codec::decode::<Task>(Kind::Task, input);
        format!("{} {word}", number % 10)
    });
}

#[test]
fn fuzz_command() {
    let mut seeds: Vec<Vec<u8>> = commands::one_of_each_kind()
        .into_iter()
        .map(|command| codec::encode(Kind::Entry, &commands::entry(command)))
        .map(|bytes| bytes[2..bytes.len() - 4].to_vec())
        .collect();
    seeds.push(read_golden_body("Entry"));
    let before = commands::initial_state();
    sched_fuzz::run("command", &seeds, &["default", "backup"], |input| {
        let entry: Entry = match codec::decode(Kind::Entry, &envelope(Kind::Entry, input)) {
            Ok(entry) => entry,
            Err(error) => return error.to_string(),
        };
        // Any entry must be applied or rejected, because a fault would stop every node.
        let position = LogPosition { index: 700, term: entry.term };
        let mut staged = StagedView::new(&before);
        let outcomes = apply_entry(&mut staged, position, &entry)
            .unwrap_or_else(|fault| panic!("{entry:?}: {fault}"));
        let words: Vec<String> =
            outcomes.iter().map(|outcome| describe(outcome.reply.as_ref(), "done")).collect();
        words.join(", ")
    });
}

#[test]
fn fuzz_wire() {
    let words = ["UTC", "default", "Europe/Berlin", "http://x", "\u{8}\u{1}"];
    sched_fuzz::run("wire", &wire_seeds(), &words, |input| {
        let Some((kind, body)) = input.split_first() else {
            return String::new();
        };
        let outcome = match kind % 6 {
            0 => v1::SubmitRequest::decode(body).map(exercise_submit_request),
            1 => v1::MoveRequest::decode(body).map(|wire| {
                let key = describe(from_wire::request_key(wire.request), "key");
                format!("{key} {}", describe(from_wire::task_ref(wire.task), "task"))
            }),
            2 => v1::TriggerRequest::decode(body).map(|wire| {
                describe(
                    validate::validate_trigger_params(&from_wire::trigger_params(wire.params)),
                    "params",
                )
            }),
            3 => v1::CancelRequest::decode(body)
                .map(|wire| describe(from_wire::run_id(wire.run), "run")),
            4 => worker::FromWorker::decode(body).map(|_| "worker".to_owned()),
            _ => v1::TaskReply::decode(body).map(|_| "next".to_owned()),
        };
        outcome.unwrap_or_else(|error| error.to_string())
    });
}

#[test]
fn fuzz_params() {
    let words =
        ["{param:A}", "{param: B}", "\"", "\\", "&", "=", "?", "#", "|", "(", ")", "*", "-"];
    sched_fuzz::run("params", &[], &words, |input| {
        exercise_param(&String::from_utf8_lossy(input))
            .map_or_else(|error| error.to_string(), |()| "filled".to_owned())
    });
}

/// Fills in the parameter `A`. The lines are its choices or `~PATTERN`, a URL or command, a body or
/// input, and its value.
fn exercise_param(text: &str) -> Result<(), Rejection> {
    let mut lines = text.splitn(4, '\n');
    let [rule, target, content, value]: [String; 4] =
        std::array::from_fn(|_| lines.next().unwrap_or_default().to_owned());
    let words = |line: &str| line.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    let spec = match rule.strip_prefix('~') {
        Some(pattern) => ParamSpec { pattern: Some(pattern.to_owned()), ..ParamSpec::default() },
        None => ParamSpec { choices: words(&rule), ..ParamSpec::default() },
    };
    let action = if target.starts_with("http") {
        Action::Http(HttpAction { url: target, body: content.into(), ..HttpAction::default() })
    } else {
        Action::Command(CommandAction {
            argv: words(&target),
            stdin: content.into(),
            ..CommandAction::default()
        })
    };
    let mut task = TaskSpec::new(Schedule::Manual, action.check_and_encode()?);
    task.params.insert("A".to_owned(), spec);
    params::check_declarations(&task)?;
    // A value changes neither the target nor the number of arguments.
    let shape = |action: &Action| match action {
        Action::Http(http) => {
            (http.url.split('?').next().map(str::to_owned), http.url.matches(['&', '#']).count())
        }
        Action::Command(command) => (command.argv.first().cloned(), command.argv.len()),
        _ => (None, 0),
    };
    let filled = params::action_for_run(&task, &[("A".to_owned(), value)])?;
    assert_eq!(shape(&filled), shape(&Action::decode(&task.action.bytes)?));
    filled.check_and_encode().map(drop)
}

fn exercise_submit_request(wire: v1::SubmitRequest) -> String {
    let spec = match from_wire::task_spec(wire.task.unwrap_or_default(), NOW) {
        Ok(spec) => spec,
        Err(reject) => return reject.to_string(),
    };
    if let Err(reject) = validate::validate_task_spec(&spec, &Policy::default()) {
        return reject.to_string();
    }
    // Converting an accepted task to the wire format and back must not change it.
    let again = from_wire::task_spec(sched_proto::convert::to_wire::task_spec(&spec), NOW);
    assert_eq!(again.as_ref(), Ok(&spec));
    exercise_schedule(&spec.schedule, &zones())
}

fn wire_seeds() -> Vec<Vec<u8>> {
    let command = v1::Action {
        kind: Some(v1::action::Kind::Command(v1::CommandAction {
            argv: vec!["/bin/true".into()],
            ..Default::default()
        })),
    };
    let schedules = [
        v1::schedule::Form::Now(v1::NowSchedule {}),
        v1::schedule::Form::Every(v1::EverySchedule { every_ms: 1_000, anchor_unix_ms: Some(5) }),
        v1::schedule::Form::Cron(v1::CronSchedule {
            expr: "0 3 * * *".into(),
            zone: "Europe/Berlin".into(),
            dst: 2,
        }),
        v1::schedule::Form::Rrule(v1::RruleSchedule {
            rules: vec!["FREQ=DAILY".into()],
            dtstart_unix_ms: Some(1_800_000_000_000),
            ..Default::default()
        }),
    ];
    schedules
        .into_iter()
        .map(|form| {
            let request = v1::SubmitRequest {
                request: None,
                task: Some(v1::TaskSpec {
                    name: Some("n".into()),
                    schedule: Some(v1::Schedule { form: Some(form) }),
                    action: Some(command.clone()),
                    policy: vec![
                        v1::Param::new("tries", "3"),
                        v1::Param::new("notify", "end=mailto:a@b"),
                    ],
                    bounds: Some(v1::Bounds::default()),
                    ..Default::default()
                }),
                late_ok: true,
                advise: false,
            };
            [&[0][..], &request.encode_to_vec()].concat()
        })
        .collect()
}
