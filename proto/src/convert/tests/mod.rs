use std::collections::BTreeMap;

use sched_core::Timestamp;
use sched_core::calendar::{CalendarSource, CalendarSpec, SourceStatus};
use sched_core::ids::{RequestKey, RunId, TaskId, TaskRef};
use sched_core::run::LostRunOutcome;
use sched_core::schedule::{
    Bounds, ClosedTimePolicy, DstPolicy, Interval, Jitter, RequiredOutcome, Schedule,
};
use sched_core::task::{POLICIES, Policy, PolicySpec, TaskSpec};

use super::*;
use crate::action::{
    Action, CommandAction, ContainerAction, Header, HttpAction, KubernetesAction, MailAction,
    ProcessLimits, SampleAction, SecretRef, Volume, WorkerAction,
};
use crate::v1;

mod refusals;

const ACCEPTED_AT: Timestamp = Timestamp::from_millis(1_700_000_000_123);

/// A task in which no field has its default value.
fn full_task_spec() -> TaskSpec {
    TaskSpec {
        namespace: "billing".into(),
        name: Some("nightly".into()),
        labels: BTreeMap::from([("team".into(), "a".into()), ("tier".into(), "1".into())]),
        owner: "ann".into(),
        description: "closes the books".into(),
        params: [(
            "SHOP".into(),
            sched_core::task::ParamSpec {
                help: "Shop".into(),
                default: Some("eu".into()),
                choices: vec!["eu".into()],
                pattern: Some("e.".into()),
            },
        )]
        .into(),
        schedule: schedules().remove(5),
        action: actions().remove(0).check_and_encode().expect("acceptable"),
        policy: PolicySpec::parse(POLICIES.iter().map(|policy| (policy.name, policy.example)))
            .expect("acceptable"),
        bounds: Bounds {
            not_before: Some(Timestamp::from_millis(1)),
            until: Some(Timestamp::from_millis(2)),
            expires: Some(Timestamp::from_millis(3)),
            count: Some(4),
            jitter: Some(Jitter { ms: 5, seed: 0 }),
            calendars: vec!["holidays".into(), "month ends".into()],
            on_closed: ClosedTimePolicy::After,
        },
        zone: Some("Europe/Zurich".into()),
    }
}

fn client_key(nonce: u128) -> RequestKey {
    RequestKey::Client { expires_at: ACCEPTED_AT, nonce }
}

fn wire_schedule(form: v1::schedule::Form) -> v1::Schedule {
    v1::Schedule { form: Some(form) }
}

fn schedules() -> Vec<Schedule> {
    let at = Timestamp::from_millis;
    let mut schedules = vec![
        Schedule::Now,
        Schedule::At(at(-5)),
        Schedule::In { delay_ms: 1_000 },
        Schedule::Every { every_ms: 300_000, anchor: at(77) },
        Schedule::Cron {
            expr: "0 9 * * 1-5".into(),
            zone: "Europe/Zurich".into(),
            dst: DstPolicy::Skip,
        },
        Schedule::Rrule {
            rules: vec!["FREQ=DAILY;COUNT=3".into(), "RRULE:FREQ=WEEKLY".into()],
            dtstart: at(1_000),
            rdates: vec![at(5), at(6)],
            exdates: vec![at(7)],
            zone: "America/New_York".into(),
            dst: DstPolicy::Skip,
        },
        Schedule::Manual,
        Schedule::After {
            parents: vec![
                TaskRef::Id(TaskId(3)),
                TaskRef::Name { namespace: "n".into(), name: "a".into() },
            ],
            on: RequiredOutcome::Any,
            each: true,
        },
        Schedule::Before { event: at(90), before_ms: 30 },
    ];
    schedules.extend(DstPolicy::ALL.map(|(dst, _)| Schedule::Cron {
        expr: "@hourly".into(),
        zone: "UTC".into(),
        dst,
    }));
    schedules
}

fn actions() -> Vec<Action> {
    let header = |name: &str, value: &str| Header { name: name.into(), value: value.into() };
    let secret = |name: &str, prefix: &str| SecretRef { name: name.into(), prefix: prefix.into() };
    vec![
        Action::Command(CommandAction {
            argv: vec!["/bin/sh".into(), "-c".into(), "date".into()],
            env: BTreeMap::from([("A".into(), "b".into())]),
            dir: Some("/srv".into()),
            stdin: vec![0, 255].into(),
            success_codes: vec![0, 3, -1],
            user: Some("backup".into()),
            limits: Some(ProcessLimits {
                cpu_s: Some(1),
                memory_bytes: Some(1 << 30),
                files: Some(30),
            }),
            keep_processes: true,
            like_cron: true,
            secret_env: BTreeMap::from([("C".into(), secret("db", ""))]),
            secret_input: None,
        }),
        Action::Http(HttpAction {
            method: "POST".into(),
            url: "http://localhost/x".into(),
            headers: vec![header("a", "1"), header("a", "2")],
            body: vec![1, 2].into(),
            success_statuses: vec![200, 404],
            timeout_ms: Some(17),
            expect: Some("ok|done".into()),
            expect_headers: vec![header("content-type", "json")],
            secret_headers: BTreeMap::from([("authorization".into(), secret("api", "Bearer "))]),
            secret_input: None,
            keep_result: true,
        }),
        Action::Sample(SampleAction { succeed: true, duration_ms: 9, payload: vec![3].into() }),
        Action::Mail(MailAction {
            from: Some("a@b".into()),
            to: vec!["c@d".into(), "e@f".into()],
            cc: vec!["g@h".into()],
            subject: "s".into(),
            text: "t".into(),
        }),
        Action::Worker(WorkerAction {
            queue: "images".into(),
            payload: vec![0, 255].into(),
            progress_timeout_ms: Some(30_000),
            job: false,
        }),
        Action::Container(ContainerAction {
            image: "alpine".into(),
            command: vec!["ls".into()],
            secret_env: BTreeMap::from([("C".into(), secret("db", ""))]),
            volumes: vec![Volume { source: "/srv".into(), target: "/srv".into(), read_only: true }],
            ..ContainerAction::default()
        }),
        Action::Kubernetes(KubernetesAction {
            job: r#"{"spec":{"template":{"spec":{"containers":[{"image":"alpine"}]}}}}"#.into(),
        }),
    ]
}

#[test]
fn task_with_every_field_round_trips() {
    let spec = full_task_spec();
    assert_eq!(from_wire::task_spec(to_wire::task_spec(&spec), ACCEPTED_AT), Ok(spec));
}

#[test]
fn task_with_defaults_round_trips() {
    let spec =
        TaskSpec::new(Schedule::Now, actions().remove(2).check_and_encode().expect("acceptable"));
    let wire = to_wire::task_spec(&spec);
    assert!(wire.policy.is_empty(), "{:?}", wire.policy);
    assert_eq!(from_wire::task_spec(wire, ACCEPTED_AT), Ok(spec));
}

#[test]
fn every_schedule_action_and_lost_run_outcome_round_trips() {
    for schedule in schedules() {
        assert_eq!(from_wire::schedule(to_wire::schedule(&schedule), ACCEPTED_AT), Ok(schedule));
    }

    for action in actions() {
        let encoded = action.clone().check_and_encode().expect("acceptable");
        let task = to_wire::task_spec(&TaskSpec::new(Schedule::Now, encoded));
        assert_eq!(task.action, Some(v1::Action { kind: Some(action) }));
    }

    for (wire, resolution) in [
        (v1::Resolution::Failed, LostRunOutcome::Failed),
        (v1::Resolution::Finished, LostRunOutcome::Finished),
        (v1::Resolution::Retry, LostRunOutcome::Retry),
    ] {
        assert_eq!(from_wire::lost_run_outcome(wire.into()), Ok(resolution));
    }
    assert!(from_wire::lost_run_outcome(0).is_err() && from_wire::lost_run_outcome(9).is_err());
}

#[test]
fn calendar_with_source_round_trips() {
    let interval = Interval { from: Timestamp::EPOCH, to: ACCEPTED_AT };
    let source = CalendarSource {
        url: "https://x".into(),
        zone: "Europe/Zurich".into(),
        only: vec!["a".into()],
        except: vec!["b".into()],
        open: vec!["2027-12-24".into()],
        invert: true,
        strict: true,
    };
    let spec = CalendarSpec {
        source: Some(Box::new(source.clone())),
        ..CalendarSpec::new("d".into(), "UTC".into(), vec![7], vec![interval])
    };

    let mut wire = to_wire::calendar(&spec);
    // Callers read the status, and cannot set it.
    let status = SourceStatus::after_success(ACCEPTED_AT).after_failure(ACCEPTED_AT, "no answer");
    let shown = to_wire::calendar_source(&source, Some(&status));
    assert_eq!((shown.failures, shown.problem.as_str()), (1, "no answer"));
    wire.source = Some(shown);
    assert_eq!(from_wire::calendar(Some(wire)), Ok(spec));
}

#[test]
fn names_keys_and_states_round_trip() {
    let named = TaskRef::Name { namespace: "n".into(), name: "x".into() };
    for task in [TaskRef::Id(TaskId(u64::MAX)), named] {
        assert_eq!(from_wire::task_ref(Some(to_wire::task_ref(&task))), Ok(task));
    }

    let run = RunId::new(TaskId(42), 3);
    assert_eq!(from_wire::run_id(Some(to_wire::run_id(run))), Ok(run));

    let keys = [
        client_key(u128::MAX - 7),
        client_key(1 << 64),
        RequestKey::Caller { namespace: "n".into(), key: "k".into() },
    ];
    for key in keys {
        assert_eq!(from_wire::request_key(Some(to_wire::request_key(&key))), Ok(key));
    }

    use sched_core::task::TaskState::*;
    for state in [Spooled, Queued, Running, Failed, Finished, Terminated] {
        assert_eq!(from_wire::task_state(to_wire::task_state(state).into()), Ok(state));
    }
}

#[test]
fn missing_dtstart_defaults_to_acceptance_time_rounded_up() {
    let wire = wire_schedule(v1::schedule::Form::Rrule(v1::RruleSchedule {
        rules: vec!["FREQ=DAILY".into()],
        ..v1::RruleSchedule::default()
    }));
    let Ok(Schedule::Rrule { dtstart, zone, .. }) = from_wire::schedule(wire, ACCEPTED_AT) else {
        panic!("not a rule");
    };
    assert_eq!((dtstart.as_millis(), zone.as_str()), (1_700_000_001_000, "UTC"));
    for (ms, expected) in [(-1, 0), (-1_000, -1_000), (0, 0), (1, 1_000)] {
        assert_eq!(from_wire::ceil_to_second(Timestamp::from_millis(ms)).as_millis(), expected);
    }
}

/// Changes one field of a good task, and names the field the refusal must name.
type InvalidFieldCase = (&'static str, fn(&mut v1::TaskSpec));

#[test]
fn invalid_task_error_names_the_field() {
    fn cron(spec: &mut v1::TaskSpec, dst: i32) {
        let cron = v1::CronSchedule { dst, ..v1::CronSchedule::default() };
        spec.schedule = Some(wire_schedule(v1::schedule::Form::Cron(cron)));
    }
    fn policy(spec: &mut v1::TaskSpec, key: &str, value: &str) {
        let key = key.into();
        let value = value.into();
        spec.policy = vec![v1::Param { key, value }];
    }

    let table: [InvalidFieldCase; 9] = [
        ("schedule", |spec| spec.schedule = None),
        ("schedule", |spec| spec.schedule = Some(v1::Schedule::default())),
        ("schedule.at", |spec| {
            let at = v1::AtSchedule { at_unix_ms: i64::MAX };
            spec.schedule = Some(wire_schedule(v1::schedule::Form::At(at)));
        }),
        ("schedule.dst", |spec| cron(spec, 12)),
        ("action", |spec| spec.action = None),
        ("action.http_status", |spec| {
            let http = v1::HttpAction {
                url: "http://x".into(),
                success_statuses: vec![70_000],
                ..v1::HttpAction::default()
            };
            spec.action = Some(v1::Action { kind: Some(v1::action::Kind::Http(http)) });
        }),
        ("policy.overlap", |spec| policy(spec, "overlap", "maybe")),
        ("policy.priority", |spec| policy(spec, "priority", "1000")),
        // One that only a newer release knows.
        ("policy.moon_phase", |spec| policy(spec, "moon_phase", "full")),
    ];
    for (expected, spoil) in table {
        let mut wire = to_wire::task_spec(&full_task_spec());
        spoil(&mut wire);
        match from_wire::task_spec(wire, ACCEPTED_AT) {
            Err(Rejection::Invalid { field, problem }) => {
                assert_eq!(field, expected);
                assert!(!problem.is_empty());
            }
            other => panic!("{expected}: {other:?}"),
        }
    }

    assert!(from_wire::task_ref(None).is_err());
    assert!(from_wire::run_id(None).is_err());
    assert!(from_wire::request_key(None).is_err());
    let long = v1::CallerKey { namespace: String::new(), key: "k".repeat(257) };
    let long = v1::RequestKey { key: Some(v1::request_key::Key::Caller(long)) };
    assert!(from_wire::request_key(Some(long)).is_err());
}

/// Numbers that look random and are the same in every run.
struct XorShiftRng(u64);

impl XorShiftRng {
    fn below(&mut self, bound: usize) -> usize {
        // Xorshift: plenty for choosing bytes to damage.
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % bound as u64) as usize
    }
}

// Tier: ci.
#[test]
fn damaged_messages_are_refused_or_read_but_never_panic() {
    let request = v1::SubmitRequest {
        request: Some(to_wire::request_key(&client_key(7))),
        task: Some(to_wire::task_spec(&full_task_spec())),
        late_ok: true,
        advise: false,
    };
    let good = request.encode_to_vec();

    let mut numbers = XorShiftRng(0x5eed);
    let mut understood = 0;
    for _ in 0..50_000 {
        let mut bytes = good.clone();
        for _ in 0..=numbers.below(4) {
            let at = numbers.below(bytes.len());
            match numbers.below(3) {
                0 => bytes[at] = numbers.below(256) as u8,
                1 => bytes[at] ^= 1 << numbers.below(8),
                _ => bytes.truncate(at.max(1)),
            }
        }

        let Ok(request) = v1::SubmitRequest::decode(bytes.as_slice()) else {
            continue;
        };
        let key = from_wire::request_key(request.request);
        let task = from_wire::task_spec(request.task.unwrap_or_default(), ACCEPTED_AT);
        if let (Ok(_), Ok(task)) = (key, task) {
            understood += 1;
            // What is understood is also checked and written again without a panic.
            let _ = sched_core::task::validate::validate_task_spec(&task, &Policy::default());
            assert_eq!(from_wire::task_spec(to_wire::task_spec(&task), ACCEPTED_AT), Ok(task));
        }
    }

    assert!(understood > 1_000, "{understood}: the damage is too great to test anything");
}
