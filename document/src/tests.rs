use std::path::Path;

use jiff::tz::TimeZone;
use sched_core::schedule::{DstPolicy, Schedule, Zones};
use sched_core::task::{POLICIES, Policy, TaskSpec};
use sched_core::{Rejection, Timestamp};
use sched_proto::action::{Action, CommandAction, ProcessLimits};
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::redact::redact;

use super::*;

struct BundledZones;

impl Zones for BundledZones {
    fn zone(&self, name: &str) -> Option<TimeZone> {
        TimeZone::get(name).ok()
    }
}

fn context() -> Context<'static> {
    Context {
        zones: &BundledZones,
        now: Timestamp::from_millis(1_700_000_000_000),
        namespace: "default",
        folder: Path::new("/srv/tasks"),
    }
}

fn parse_single_task(text: &str) -> Task {
    let documents = read("x.yaml", text).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(documents.len(), 1);
    documents[0].to_task(&context()).unwrap_or_else(|reject| panic!("{text}: {reject}"))
}

#[track_caller]
fn decode_command(spec: &TaskSpec) -> CommandAction {
    let Ok(Action::Command(command)) = Action::decode(&spec.action.bytes) else {
        panic!("{:?}", spec.action);
    };
    command
}

fn document_with(name: &str, items: &[&str]) -> Document {
    let mut document = Document::default();
    let items = items.iter().map(ToString::to_string).collect();
    document.set(field(name).expect("a field"), items);
    document
}

#[track_caller]
fn assert_unreadable(text: &str, parts: &[&str]) {
    let error = read("x.yaml", text).expect_err(text);
    for part in parts {
        assert!(error.contains(part), "{text}: {error} lacks {part:?}");
    }
}

const FULL_DOCUMENT: &str = r#"
name: report
namespace: billing
labels: {team: a, tier: "1"}
owner: ann
description: the daily report
schedule:
  rrule: [FREQ=DAILY;BYHOUR=9, "RRULE:FREQ=WEEKLY;BYDAY=MO"]
  dtstart: 2027-03-01T00:00
  rdate: 2027-03-05T00:00:00Z
  exdate: [2027-03-06T09:00:00Z]
  tz: Europe/Zurich
  dst: skip
  calendars: [holidays, freeze]
action:
  command: [/usr/bin/report, --daily]
  dir: out/./today
  env: {LANG: C}
  stdin: hello
  success_code: [0, 3]
  user: backup
  limit_cpu: 90s
  limit_memory: 64M
  limit_files: 100
policy:
  overlap: queue-one
  missed: all:3
  grace: 10m
  tries: 3
  retry_delay: 1s
  retry_factor: 1.5
  retry_delay_max: 1m
  snooze_max: 4h
  catch_up_every: 30s
  delivery: at-least-once
  time_limit: 1h30m
  priority: -7
  keep_finished: 5
  keep_failed: 6
  keep_for: 2d
  keep_failed_for: 3d
  notify: [https://example.org/hook, end=mailto:ann@example.org]
late_ok: true
request_id: r-1
"#;

#[test]
fn every_field_of_a_document_reaches_the_task() {
    let task = parse_single_task(FULL_DOCUMENT);
    let spec = &task.spec;
    assert!(task.late_ok && !task.starts_when_accepted);
    assert_eq!(task.request_id.as_deref(), Some("r-1"));
    assert_eq!((spec.namespace.as_str(), spec.name.as_deref()), ("billing", Some("report")));
    assert_eq!(
        (spec.owner.as_str(), spec.description.as_str(), spec.labels.len()),
        ("ann", "the daily report", 2)
    );

    let Schedule::Rrule { rules, dtstart, rdates, exdates, zone, dst } = &spec.schedule else {
        panic!("{:?}", spec.schedule);
    };
    assert_eq!((rules.len(), rdates.len(), exdates.len()), (2, 1, 1));
    assert_eq!(dtstart.to_string(), "2027-02-28T23:00:00.000Z");
    assert_eq!((zone.as_str(), *dst), ("Europe/Zurich", DstPolicy::Skip));
    assert_eq!(spec.bounds.calendars, ["holidays", "freeze"]);

    let command = decode_command(spec);
    assert_eq!(command.argv, ["/usr/bin/report", "--daily"]);
    assert_eq!((command.env.len(), command.success_codes.as_slice()), (1, &[0, 3][..]));
    assert_eq!(
        (command.dir.as_deref(), command.user.as_deref(), &command.stdin[..]),
        (Some("/srv/tasks/out/today"), Some("backup"), &b"hello"[..])
    );
    let limits = ProcessLimits { cpu_s: Some(90), memory_bytes: Some(64 << 20), files: Some(100) };
    assert_eq!(command.limits, Some(limits));

    let settled = spec.resolve_policy(&Policy::default()).expect("valid");
    assert_eq!((settled.tries.max, settled.notify.len(), settled.run.priority), (3, 2, -7));
}

/// A policy needs no test of its own for its way through documents.
#[test]
fn each_policy_round_trips_through_a_document() {
    for policy in POLICIES {
        let field = field(&format!("policy.{}", policy.name)).expect("a field");
        let task = if policy.is_only_for_jobs() {
            "name: a\nschedule: {manual: true}\naction: {queue: q, job: true}"
        } else {
            "action: {sample: ok}"
        };
        let mut document = read("x.yaml", task).expect("a document").remove(0);
        document.set(field, vec![policy.example.to_owned()]);
        let mut expected = vec![(policy.name, policy.example)];

        let needed = match policy.name {
            "parallel" | "stop_after" => Some(("policy.each_worker", "true")),
            "rate" => Some(("policy.group", "g")),
            _ => None,
        };
        if let Some((name, value)) = needed {
            document.set(crate::field(name).expect("a field"), vec![value.to_owned()]);
            expected.splice(..0, name.strip_prefix("policy.").map(|name| (name, value)));
        }

        let json = serde_json::to_string(&document).expect("writes");
        let documents = read("x.json", &json).unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(documents, [document], "{json}");

        let task = documents[0].to_task(&context()).unwrap_or_else(|reject| panic!("{reject}"));
        let stated: Vec<_> = task.spec.policy.pairs().collect();
        assert_eq!(stated, expected);
        assert_eq!(Document::from_spec(&task.spec), documents[0], "{json}");
    }
}

#[test]
fn a_task_written_as_a_document_is_read_as_the_same_task() {
    for text in [
        FULL_DOCUMENT,
        "action: {sample: 'fail,20'}",
        "schedule: {at: 2027-03-01T00:00:00Z}\naction: {sample: ok}",
        "schedule: {in: 90s}\n\
         action: {http: 'post http://localhost/x', header: 'A: b', body: x, http_status: [200, \
         404], http_timeout: 5s, expect: 'ok|done', expect_header: ['A: ^b$', 'C-D: e']}",
        "schedule: {every: 5m, anchor: 2027-03-01T00:00:00Z}\naction: {sample: ok}",
        "schedule: {cron: 0 9 * * 1-5, tz: Europe/Zurich}\n\
         action: {sample: ok}\n\
         policy: {missed: skip}",
        "schedule: {at: 2027-03-01T00:00:00Z, before: 15m}\n\
         action: {mail: {to: a@x.org, cc: [b@x.org], from: c@x.org, subject: s, text: t}}",
        "action: {mail: {to: [a@x.org, b@x.org], subject: s}}",
        "schedule: {manual: true}\naction: {command: [ls]}",
        "schedule: {after: [42, fetch], on: failure, expires: 2027-03-01T00:00:00Z}\n\
         action: {sample: ok}",
        "schedule: {every: 5m, not_before: 2027-01-01T00:00:00Z, until: 2027-03-01T00:00:00Z, \
         count: 9, jitter: 30s}\n\
         action: {sample: ok}",
        "action: {sample: ok}\npolicy: {delivery: at-most-once, lease: 10m}",
        "action: {sample: ok}\npolicy: {tries: 1, time_limit: none, keep_for: 7d, priority: 0}",
        "action: {queue: images, payload: {b: [1, 2.5, null, true, '@x'], a: {z: 'ä'}}}",
        "action: {queue: images, payload: text, progress_timeout: 30s}",
        "action: {queue: images}",
        "action: {command: [ls], env: {A: b, C: {secret: db}, D: {secret: db, prefix: 'x='}}, \
         input: {secret: in}}",
        "action: {http: 'http://x', header: ['A: b', 'A: c'], headers: {D: e, F: {secret: api, \
         prefix: 'Bearer '}}}",
        "action: {http: 'put http://x', input: {secret: '1'}}",
        "action: {image: alpine}",
        "action: {image: 'ghcr.io/acme/backup:1.4', command: [/backup, --all], entrypoint: \
         [/bin/sh, -c], env: {DB: prod, PW: {secret: db}}, dir: /work, user: '1000', volume: \
         ['/srv:/srv:ro', 'cache:/cache'], limit_memory: 512M, cpus: 0.25, pull: always, \
         network: none, privileged: true, success_code: [0, 3]}",
        "action: {image: alpine, cpus: 2, pull: missing}",
        "action: {kubernetes: {metadata: {namespace: shop}, spec: {template: {spec: {containers: \
         [{name: a, image: alpine, args: ['1']}]}}}}}",
        "action: {sample: ok}\n\
         policy: {group: 'reports:2', require: {gpu: 'yes'}, prefer: {zone: x, disk: ssd}}",
    ] {
        let spec = parse_single_task(text).spec;
        let written = yaml::to_string(&Document::from_spec(&spec)).expect("writes");
        assert_eq!(parse_single_task(&written).spec, spec, "{written}");

        let written = serde_json::to_string(&Document::from_spec(&spec)).expect("writes");
        let read = read("x.json", &written).expect("reads");
        assert_eq!(read[0].to_task(&context()).expect("a task").spec, spec, "{written}");
    }
}

#[test]
fn document_with_redacted_values_is_refused() {
    for (text, field) in [
        ("action: {command: [ls], env: {A: b}}", "action.env"),
        ("action: {command: [ls], stdin: x}", "action.stdin"),
        ("action: {http: 'http://x', headers: {A: b}}", "action.header"),
        ("action: {http: 'put http://x', body: x}", "action.body"),
        ("action: {http: 'http://ann:key@x'}", "action.http"),
        ("action: {queue: images, payload: {width: 640}}", "action.payload"),
        ("action: {image: alpine, env: {A: b}}", "action.env"),
        (
            "action: {kubernetes: {spec: {template: {spec: {containers: [{name: a, image: \
             alpine}]}}}}}",
            "action.kubernetes",
        ),
        ("action: {sample: ok}\npolicy: {notify: 'end=https://x/hook'}", "policy.notify"),
        ("action: {sample: ok}\npolicy: {ping_url: 'https://x/ping'}", "policy.ping_url"),
    ] {
        let mut shown = to_wire::task_spec(&parse_single_task(text).spec);
        redact(&mut shown);
        let shown = from_wire::task_spec(shown, context().now).expect("a viewer can read it");

        let written = yaml::to_string(&Document::from_spec(&shown)).expect("writes");
        let copy = read("x.yaml", &written).expect("reads");
        let reject = copy[0].to_task(&context()).expect_err(&written);
        assert!(
            matches!(
                &reject,
                Rejection::Invalid { field: named, problem }
                    if named == field && problem.contains("is hidden")
            ),
            "{written}: {reject}"
        );
    }
}

#[test]
fn changed_parameters_are_a_difference() {
    let spec_with_default = |region: &str| {
        let params = format!("params: {{region: {{default: {region}}}}}");
        parse_single_task(&format!("schedule: {{manual: true}}\naction: {{sample: ok}}\n{params}"))
            .spec
    };
    let stored = spec_with_default("eu");
    let compare = |wanted: &TaskSpec| differences(wanted, false, &stored, Timestamp::EPOCH);

    assert_eq!(compare(&spec_with_default("us")), ["params"]);
    assert!(compare(&spec_with_default("eu")).is_empty());
}

#[test]
fn files_hold_one_task_or_many() {
    let task = "action: {sample: ok}";
    for (name, text, count) in [
        ("a.yaml", task.to_owned(), 1),
        ("a.yaml", format!("- {task}\n- {task}"), 2),
        ("a.yml", format!("---\n{task}\n---\n{task}\n---\n- {task}"), 3),
        ("a.yaml", format!("---\n---\n{task}\n"), 1),
        ("a.json", r#"{"action":{"sample":"ok"}}"#.to_owned(), 1),
        (
            "a.json",
            r#"[{"action":{"sample":"ok"}},{"action":{"sample":"\ud83d\ude00"}}]"#.to_owned(),
            2,
        ),
        (
            "standard input",
            r#"{"action":{"sample":"ok"}} {"action":{"sample":"ok"}}"#.to_owned(),
            2,
        ),
        ("standard input", "{action: {sample: ok}}".to_owned(), 1),
        ("standard input", task.to_owned(), 1),
    ] {
        let documents = read(name, &text).unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(documents.len(), count, "{text}");
    }
}

#[test]
fn a_rule_without_dtstart_begins_when_it_is_accepted() {
    let task = parse_single_task("schedule: {rrule: FREQ=DAILY}\naction: {sample: ok}");
    assert!(task.starts_when_accepted);
}

#[test]
fn file_errors_name_the_location_and_field() {
    for (text, parts) in [
        ("", &["x.yaml", "holds no task"][..]),
        ("[]", &["holds no task"]),
        ("just text", &["x.yaml", "a task or a list of tasks"]),
        ("acton: {sample: ok}", &["x.yaml", "unknown field `acton`", "`action`"]),
        (
            "action: {sample: ok}\n---\naction: {sampel: ok}",
            &["after task 1", "action", "unknown field `sampel`"],
        ),
        (
            "- action: {sample: ok}\n- action: {http_status: [x]}",
            &["[1].action.http_status", "line 2"],
        ),
        ("action: {sample: ok, env: {A: b, A: c}}", &["\"A\" is given twice"]),
        ("action: {sample: ok}\naction: {sample: ok}", &["duplicate"]),
        ("policy: {overlap: maybe}", &["policy.overlap", "\"maybe\"", "queue-one"]),
        ("action: [", &["x.yaml", "line"]),
    ] {
        assert_unreadable(text, parts);
    }

    let error = read("x.json", r#"[{"action":{"sampel":"ok"}}]"#).expect_err("unknown field");
    assert!(
        error.contains("x.json") && error.contains("sampel") && error.contains("line 1"),
        "{error}"
    );
}

#[test]
fn task_errors_name_the_field() {
    let assert_refused = |text: &str, field: &str, part: &str| {
        let documents = read("x.yaml", text).unwrap_or_else(|error| panic!("{text}: {error}"));
        let reject = documents[0].to_task(&context()).expect_err(text);
        assert!(
            matches!(
                &reject,
                Rejection::Invalid { field: named, problem }
                    if named.starts_with(field) && problem.contains(part)
            ),
            "{text}: {reject}"
        );
    };

    assert_refused(
        "name: x",
        "action",
        "one of command, http, image, kubernetes, mail, queue, sample",
    );

    for (action, field, part) in [
        ("mail: {subject: s}", "mail.to", "ann@example.org"),
        ("mail: {to: ann, subject: s}", "mail.to", "\"ann\""),
        ("mail: {to: a@x.org, cc: bob, subject: s}", "mail.cc", "\"bob\""),
        ("mail: {to: a@x.org, from: me, subject: s}", "mail.from", "\"me\""),
        ("mail: {to: a@x.org}", "mail.subject", "Backup is due"),
        ("mail: {to: a@x.org, subject: ''}", "mail.subject", "one line"),
        ("sample: ok, mail: {to: a@x.org, subject: s}", "sample", "`action.mail.to` is given too"),
        ("sample: ok, http: x", "sample", "`action.http` is given too"),
        ("sample: ok, dir: x", "dir", "together with `action.command`"),
        ("sample: ok, payload: 1", "payload", "together with `action.queue`"),
        ("queue: '', payload: 1", "queue", "expected 1 to 256"),
        ("queue: q, progress_timeout: 0s", "progress_timeout", "every 30s"),
        ("sample: ok, progress_timeout: 30s", "progress_timeout", "together with `action.queue`"),
        ("sample: maybe", "sample", "ok,500"),
        ("http: 'GET nowhere'", "http", "http"),
        ("command: [ls], user: 'a b'", "user", "backup"),
        ("image: alpine, http: x", "http", "`action.image` is given too"),
        ("image: alpine, command: [ls], stdin: x", "stdin", "together with"),
        ("command: [ls], volume: '/a:/b'", "volume", "together with `action.image`"),
        ("image: alpine, cpus: 0.0001", "cpus", "0.5"),
        ("kubernetes: {kind: CronJob}", "kubernetes", "import kubernetes"),
        ("kubernetes: {spec: {}}", "kubernetes", "no container"),
        ("command: [ls], limit_cpu: 0s", "limit_cpu", "90s"),
        ("command: [ls], limit_memory: much", "limit_memory", "512M"),
        ("command: [ls], limit_files: 1", "limit_files", "at least 4"),
        ("http: 'http://x', expect: '('", "expect", "unclosed group"),
        ("http: 'http://x', expect: ''", "expect", "1 to 1024"),
        ("http: 'http://x', header: nonsense", "header", "Name: value"),
    ] {
        let text = format!("action: {{{action}}}");
        assert_refused(&text, &format!("action.{field}"), part);
    }

    for (schedule, field, part) in [
        ("at: 2027-03-01T00:00:00Z, before: early", "before", "90m"),
        ("in: 1h, before: 1m", "before", "schedule.at"),
        ("at: noon", "at", "2027-03-01T09:00:00Z"),
        ("at: x, in: y", "in", "`schedule.at` is given too"),
        ("in: soon", "in", "90m"),
        ("in: 1s, dtstart: x", "dtstart", "schedule.rrule"),
        ("cron: '0 9 * *'", "cron", "fields"),
        ("cron: '@daily', tz: Mars", "tz", "Europe/Zurich"),
        ("rrule: FREQ=OFTEN", "rrule", "OFTEN"),
        ("rrule: 'FREQ=YEARLY;BYMONTH=2;BYMONTHDAY=30'", "rrule", "never occurs"),
    ] {
        let text = format!("action: {{sample: ok}}\nschedule: {{{schedule}}}");
        assert_refused(&text, &format!("schedule.{field}"), part);
    }

    for (policy, field, part) in [
        ("notify: always=https://x", "notify", "mailto:ann@example.org"),
        ("notify: 'end=mailto:ann'", "notify", "ann@example.org"),
        ("missed: 'all:x'", "missed", "all:N"),
        ("retry_factor: 0.5", "retry_factor", "1 to 100"),
        ("tries: 0", "tries", "1 to"),
    ] {
        let text = format!("action: {{sample: ok}}\npolicy: {{{policy}}}");
        assert_refused(&text, &format!("policy.{field}"), part);
    }

    let long = format!("action: {{sample: ok}}\nname: {}", "x".repeat(257));
    assert_refused(&long, "name", "256");
    let big = format!("action: {{command: [cat], stdin: {}}}", "x".repeat(65_537));
    assert_refused(&big, "action", "65536");
}

// Tier: ci.
#[test]
fn damaged_files_are_refused_or_read_but_never_panic() {
    // Xorshift: the same damage in every run.
    let mut state = 0x5eed_u64;
    let mut below = |bound: usize| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state % bound as u64) as usize
    };
    let pieces = [
        "{",
        "}",
        "[",
        "]",
        "- ",
        ": ",
        "&a ",
        "*a",
        "!x ",
        "\n---\n",
        "\"",
        "9999999999",
        "\u{202e}",
        "|\n",
        ",",
    ];

    for _ in 0..3_000 {
        let mut text = FULL_DOCUMENT.to_owned();
        for _ in 0..=below(3) {
            let mut at = below(text.len());
            while !text.is_char_boundary(at) {
                at -= 1;
            }
            if below(4) == 0 {
                text.truncate(at);
                text.push('x');
            } else {
                text.insert_str(at, pieces[below(pieces.len())]);
            }
        }

        for document in read("x.yaml", &text).unwrap_or_default() {
            // Either way is fine.
            let _ = document.to_task(&context());
        }
    }
}

#[test]
fn yaml_alias_bomb_is_refused() {
    let mut text = "a: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
    for level in 1..9 {
        let previous = format!("*a{}, ", level - 1).repeat(10);
        text.push_str(&format!("b{level}: &a{level} [{previous}]\n"));
    }
    assert!(read("x.yaml", &text).is_err());
}

#[test]
fn yaml_aliases_are_detected() {
    for (text, expected) in [
        ("- &a {action: {sample: ok}}\n- *a", true),
        ("- &a-1 {action: {sample: ok}}\n- [*a-1, *a-1]", true),
        (
            "schedule: {cron: \"*/5 * * * *\"}\n\
             action: {command: [sh, -c, \"a && b *.txt 2>&1 | grep *1\"]}",
            false,
        ),
        ("action: {http: \"https://example.org/?a=1&b=2\"}", false),
        ("", false),
    ] {
        let is_refused = read_without_aliases("x.yaml", text)
            .is_err_and(|problem| problem.contains("&NAME and *NAME"));
        assert_eq!(is_refused, expected, "{text}");
    }
}

/// Whatever a file holds is read or refused; what is read and accepted is written as a document
/// that means the same.
// Tier: ci.
#[test]
fn fuzz_document() {
    let words = [
        "schedule:",
        "action:",
        "policy:",
        "name: ",
        "\n",
        "  ",
        "- ",
        "{",
        "}",
        "[",
        "]",
        ": ",
        "&a ",
        "*a",
        "<<: *a",
        "!!binary ",
        "|",
        ">",
        "---\n",
        "every: ",
        "cron: ",
        "rrule: ",
        "at: ",
        "command: ",
        "http: ",
        "mail_to: ",
        "null",
        "~",
        "'",
        "\"",
        "#",
        "tries: ",
        "group: ",
        "overlap: ",
        "queue-one",
        "notify: ",
        "labels: ",
        "\t",
        "\u{feff}",
    ];

    sched_fuzz::run("document", &[FULL_DOCUMENT.as_bytes().to_vec()], &words, |input| {
        let text = String::from_utf8_lossy(input);
        let outcome = |name: &str| match read(name, &text) {
            Ok(documents) => {
                let built =
                    documents.iter().take(20).map(|document| match document.to_task(&context()) {
                        Ok(_) => "task".to_owned(),
                        Err(reject) => reject.to_string(),
                    });
                built.collect::<Vec<_>>().join(", ")
            }
            Err(error) => error,
        };
        format!("{} {}", outcome("-"), outcome("x.json"))
    });
}

#[test]
fn joined_files_may_each_begin_with_a_byte_order_mark() {
    let one = "\u{feff}---\nname: a\naction: {sample: ok}\n";
    assert_eq!(read("x.yaml", &one.repeat(2)).expect("two tasks").len(), 2);
}

#[test]
fn missing_quotes_get_advice() {
    for (text, advice) in [
        ("schedule: {cron: 0 3 * * 1,2}\n", "quote the expression"),
        ("schedule: {cron: 0 3 * * MON,TUE}\n", "quote the expression"),
        ("schedule:\n  cron: @daily\n", "quote the expression"),
        ("schedule:\n  cron: */5 * * * *\n", "quote the expression"),
        ("schedule:\n  cron: * * * * *\n", "quote the expression"),
        ("schedule: daily\n", "for example schedule: {cron:"),
        ("action: {command: [echo, a: b]}\n", "quote one that has a colon"),
    ] {
        assert_unreadable(text, &[advice]);
    }
}

#[test]
fn nested_lists_and_null_items_are_refused() {
    for (text, problem) in [
        ("schedule: {after: [null]}", "nothing, expected a text"),
        ("schedule: {after: [[a]]}", "found a list, expected a text"),
        ("action: {command: [ls], success_code: [[0]]}", "found a list, expected a number"),
    ] {
        assert_unreadable(text, &[problem]);
    }
}

#[test]
fn secret_references_can_replace_plain_values() {
    let written = [
        "action: {command: [psql], env: {PGPASSWORD: {secret: db}, PGUSER: ann}, input: {secret: \
         sql}}",
        "action: {command: [psql], env: {PGUSER: ann}, secret_env: {PGPASSWORD: db}, \
         secret_input: sql}",
    ];
    let [nested, flat] = written.map(|text| parse_single_task(text).spec);
    assert_eq!(nested, flat);
    let command = decode_command(&nested);
    assert_eq!(command.secret_env["PGPASSWORD"].name, "db");
    assert_eq!(command.secret_input.as_ref().map(|secret| secret.name.as_str()), Some("sql"));
    assert!(!command.env.contains_key("PGPASSWORD"));

    // An update replaces the text by the secret, and back.
    let json = serde_json::to_value(Document::from_spec(&nested)).expect("writes");
    assert_eq!(
        json["action"]["env"],
        serde_json::json!({"PGPASSWORD": {"secret": "db"}, "PGUSER": "ann"})
    );

    for (name, item, expected) in
        [("action.secret_env", "PGUSER=user", (0, 2)), ("action.env", "PGPASSWORD=plain", (2, 0))]
    {
        let given = document_with(name, &[item]);
        let task = apply_changes(&nested, &given, &[], &context()).expect("a task");
        let command = decode_command(&task.spec);
        assert_eq!((command.env.len(), command.secret_env.len()), expected, "{item}");
    }
}

#[test]
fn update_replaces_only_the_given_headers() {
    let stored = parse_single_task("action: {http: 'http://x', header: ['A: a', 'B: b']}").spec;
    let task = apply_changes(&stored, &document_with("action.header", &["b: c"]), &[], &context())
        .expect("a task");
    assert_eq!(
        task.spec,
        parse_single_task("action: {http: 'http://x', header: ['A: a', 'b: c']}").spec
    );
}

#[test]
fn a_container_can_get_a_command_and_a_command_can_become_a_container() {
    let change = |text: &str, name: &str, items: &[&str]| {
        let given = document_with(name, items);
        let task =
            apply_changes(&parse_single_task(text).spec, &given, &[], &context()).expect("a task");
        Action::decode(&task.spec.action.bytes).expect("an action")
    };
    let Action::Container(container) =
        change("action: {image: alpine, env: {A: b}}", "action.command", &["ls"])
    else {
        panic!("the container is gone");
    };
    assert_eq!((container.command.len(), container.env.len()), (1, 1));
    let action = change("action: {command: [ls], stdin: x}", "action.image", &["alpine"]);
    assert!(matches!(action, Action::Container(container) if container.command.is_empty()));
}

#[test]
fn kubernetes_job_manifest_is_accepted_as_a_template() {
    let text = b"apiVersion: batch/v1\nkind: Job\n\
                 spec: {template: {spec: {containers: [{name: a, image: alpine}]}}}\n";
    let mut document = Document::default();
    document.set_bytes(field("action.kubernetes").expect("a field"), text.to_vec());
    let spec = document.to_task(&context()).expect("a task").spec;
    let nested = "action: {kubernetes: {spec: {template: {spec: {containers: [{image: alpine, \
                  name: a}]}}}}}";
    assert_eq!(spec.action, parse_single_task(nested).spec.action);
}

#[test]
fn invalid_secret_references_get_specific_errors() {
    for (text, part) in [
        ("action: {command: [ls], env: {A: 1.10}}", "in quotes"),
        ("action: {command: [ls], env: {A: {secrets: x}}}", "expected `secret` or `prefix`"),
        ("action: {command: [ls], input: x}", "{secret: api}"),
        ("action: {command: [ls], input: {secret: x}, secret_input: x}", "given twice"),
    ] {
        assert_unreadable(text, &[part]);
    }
    for text in ["", "{}", "a{b", "x{a}b}"] {
        let error = crate::secret::read("f", text).expect_err(text).to_string();
        assert!(error.contains("names no secret"), "{error}");
    }
}

#[test]
fn network_documents_must_be_json_and_errors_name_the_field() {
    let documents =
        parse(br#"[{"action":{"sample":"ok"}},{"action":{"sample":"ok"}}]"#).expect("reads");
    assert_eq!(documents.len(), 2);

    for (json, field, part, is_malformed) in [
        ("", "", "EOF", true),
        ("{", "", "EOF", true),
        (r#"{"action":{}} x"#, "", "trailing characters", true),
        ("action: {sample: ok}", "", "expected value", true),
        ("7", "", "a task or a list of tasks", false),
        ("[]", "", "holds no task", false),
        (r#"{"acton":{}}"#, "", "did you mean `action`?", false),
        (r#"[{"action":{"sampel":"ok"}}]"#, "[0].action", "did you mean `sample`?", false),
        (r#"{"policy":{"tries":"3"}}"#, "policy.tries", "a number", false),
        (r#"{"policy":{"overlap":"maybe"}}"#, "policy.overlap", "queue-one", false),
        (r#"{"action":{"command":"ls"}}"#, "action.command", "a list of words", false),
    ] {
        let error = parse(json.as_bytes()).expect_err(json);
        assert_eq!(
            (error.field.as_str(), error.is_malformed),
            (field, is_malformed),
            "{json}: {error:?}"
        );
        assert!(error.problem.contains(part), "{json}: {error:?}");
    }
}

#[test]
fn without_base_folder_relative_dir_is_refused_and_no_file_is_read() {
    let context = Context { folder: Path::new(""), ..context() };
    let task = |json: &str| parse(json.as_bytes()).expect(json)[0].to_task(&context);
    let reject =
        task(r#"{"action":{"command":["ls"],"dir":"reports"}}"#).expect_err("a relative folder");
    assert!(reject.to_string().starts_with("action.dir: "), "{reject}");
    let task = task(r#"{"action":{"command":["cat"],"stdin":"@/etc/passwd"}}"#).expect("a task");
    let command = decode_command(&task.spec);
    assert_eq!(&command.stdin[..], b"@/etc/passwd");
}

#[test]
fn merge_patch_removes_fields_that_are_exported_under_another_key() {
    for (text, removed, patch) in [
        (
            "action: {command: [ls], env: {B: b}%}",
            ", secret_env: {A: a}",
            r#"{"action":{"secret_env":null}}"#,
        ),
        (
            "action: {command: [ls], secret_env: {B: b%}}",
            ", A: a",
            r#"{"action":{"secret_env":{"A":null}}}"#,
        ),
        ("action: {command: [ls]%}", ", secret_input: a", r#"{"action":{"secret_input":null}}"#),
        (
            "action: {http: 'http://x'%}",
            ", secret_header: {A: a}",
            r#"{"action":{"secret_header":null}}"#,
        ),
        (
            "action: {sample: ok}\nschedule: {every: 5m%}",
            ", calendar: a",
            r#"{"schedule":{"calendar":null}}"#,
        ),
    ] {
        let [stored, expected] =
            [removed, ""].map(|part| parse_single_task(&text.replace('%', part)).spec);
        let json: serde_json::Value = serde_json::from_str(patch).expect("JSON");
        assert_eq!(
            apply_merge_patch(&stored, &json, &context()).expect(patch).spec,
            expected,
            "{patch}"
        );
    }
}

#[test]
fn merge_patch_changes_only_the_named_fields() {
    let stored = "name: a
labels: {team: ops, tier: gold}
schedule: {every: 5m, count: 9}
action: {queue: images, payload: {size: {w: 1, h: 2}, tag: x}}
policy: {tries: 3, time_limit: 1m}
";

    for (patch, expected) in [
        ("{}", stored.to_owned()),
        (
            r#"{"labels":{"team":null,"new":"y"}}"#,
            stored.replace("{team: ops, tier: gold}", "{tier: gold, new: y}"),
        ),
        (r#"{"labels":null}"#, stored.replace("{team: ops, tier: gold}", "{}")),
        (r#"{"policy":null}"#, stored.replace("policy: {tries: 3, time_limit: 1m}\n", "")),
        (
            r#"{"policy":{"tries":5,"time_limit":null}}"#,
            stored.replace("{tries: 3, time_limit: 1m}", "{tries: 5}"),
        ),
        (r#"{"schedule":{"cron":"@daily"}}"#, stored.replace("every: 5m", "cron: '@daily'")),
        (
            r#"{"action":{"payload":{"size":{"w":null,"h":3}}}}"#,
            stored.replace("{size: {w: 1, h: 2}, tag: x}", "{size: {h: 3}, tag: x}"),
        ),
        (
            r#"{"action":{"sample":"ok"}}"#,
            stored
                .replace("{queue: images, payload: {size: {w: 1, h: 2}, tag: x}}", "{sample: ok}"),
        ),
    ] {
        let patch: serde_json::Value = serde_json::from_str(patch).expect("JSON");
        let task = apply_merge_patch(&parse_single_task(stored).spec, &patch, &context())
            .unwrap_or_else(|reject| panic!("{patch}: {reject}"));
        assert_eq!(task.spec, parse_single_task(&expected).spec, "{patch}");
    }

    for (patch, field) in [
        (r#"{"polcy":null}"#, "polcy"),
        (r#"{"policy":{"tris":null}}"#, "policy.tris"),
        (r#"{"policy":{"tries":"x"}}"#, "policy.tries"),
        (r#"{"action":null}"#, "action"),
        ("7", "task"),
    ] {
        let json: serde_json::Value = serde_json::from_str(patch).expect("JSON");
        let reject =
            apply_merge_patch(&parse_single_task(stored).spec, &json, &context()).expect_err(patch);
        assert!(
            matches!(&reject, Rejection::Invalid { field: named, .. } if named == field),
            "{patch}: {reject}"
        );
    }
}

/// JSON cannot hold such an input, and a patch of its neighbour leaves it alone.
#[test]
fn merge_patch_keeps_binary_content() {
    let mut document = document_with("action.command", &["cat"]);
    document.set_bytes(field("action.stdin").expect("a field"), vec![0xff, 0, 7]);
    let stored = document.to_task(&context()).expect("a task").spec;
    let patch = serde_json::json!({ "action": { "env": { "A": "b" } } });
    let task = apply_merge_patch(&stored, &patch, &context()).expect("a task");
    let command = decode_command(&task.spec);
    assert_eq!((&command.stdin[..], command.env.len()), (&[0xff, 0, 7][..], 1));
}

#[test]
fn unset_removes_a_secret_variable_by_its_exported_path() {
    let stored =
        parse_single_task("action: {command: [psql], env: {A: {secret: a}, B: {secret: b}, C: c}}")
            .spec;
    for (path, expected) in [("action.env.A", (1, 1)), ("action.env.C", (0, 2))] {
        let task = apply_changes(&stored, &Document::default(), &[path.to_owned()], &context())
            .expect("a task");
        let command = decode_command(&task.spec);
        assert_eq!((command.env.len(), command.secret_env.len()), expected, "{path}");
    }
}
