//! Record encodings on disk and in the log: one golden file per kind. A difference breaks every
//! existing data folder: never edit a released struct, supersede it. `make golden` rewrites the
//! files, until the first published release.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these bans apply to the state machine, not to its tests"
)]

use sched_core::calendar::{Calendar, CalendarSource, CalendarSpec, SourceStatus};
use sched_core::history::lineage::{Epoch, Lineage, LostHistory, MissingPart, Witness};
use sched_core::run::reason::{Cause, NoRunReason, RequeueReason, RunReason, StopReason};
use sched_core::schedule::Interval;
mod commands;
mod jobs;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::PathBuf;

use commands::commands;
use sched_core::access::{
    AccessToken, AllowList, AuditChain, AuditLine, AuditObject, AuditOutcome, ClusterKeyRecord,
    EncryptedValue, Grant, Namespace, NamespaceRules, NewToken, Person, Principal, Provider,
    Refusal, Rights, Role, Secret, SignOnRule, TokenExchangeTerms,
};
use sched_core::alerts::channel::{Channel, Format};
use sched_core::alerts::notice::{Event, Notification};
use sched_core::alerts::problem::{Problem, ProblemId, ProblemKind};
use sched_core::alerts::report::{Incident, Report};
use sched_core::api_method::ApiMethod;
use sched_core::command::{
    AccessChange, AssignItem, FireItem, NeededOccurrence, Reply, SpoolAction, SpoolOp,
    SpoolReleaseItem, StoredReply,
};
use sched_core::config::Config;
use sched_core::history::ledger::{
    CalendarSkippedRange, LedgerLine, LedgerLineContent, MissedRange,
};
use sched_core::history::minute::MinuteTotals;
use sched_core::ids::TaskRef;
use sched_core::run::children::{Child, Children};
use sched_core::run::{
    Attempt, AttemptEnd, Creator, LostRunOutcome, Need, ResourceUsage, Run, RunOrigin, RunResult,
    RunState, RunTimes, Snoozes, Tries, Verdict,
};
use sched_core::schedule::{
    Bounds, ClosedTimePolicy, DstPolicy, Jitter, RequiredOutcome, Schedule,
};
use sched_core::tables::codec::{EncodedItem, Kind, VERSION, decode, encode, encode_entry};
use sched_core::tables::{AuditLogPosition, BacklogPeriod, GroupCapacity, SchedulerMetadata};
use sched_core::task::trace::TraceContext;
use sched_core::task::{
    DeliveryGuarantee, EncodedAction, ExecutionLocation, NextRun, NotifyTarget, OccurrenceOutcome,
    OutcomeHistory, Pause, Policy, PolicySpec, RecentActivity, ScheduleKind, Task, TaskSpec,
    TaskState, TaskStatus,
};
use sched_core::workers::session::{DrainedWorker, HeldAttemptAction, JournalPosition, Session};
use sched_core::{
    AttemptToken, Command, CommandWithOrigin, Entry, NodeId, RequestKey, RunId, SessionId, TaskId,
    Timestamp,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

fn t(ms: i64) -> Timestamp {
    Timestamp::from_millis(ms)
}

const RUN: RunId = RunId::new(TaskId(42), 3);
const TOKEN: AttemptToken = AttemptToken { index: 1000, position: 7 };
const SESSION: SessionId = SessionId(AttemptToken { index: 900, position: 1 });

const TRACE: TraceContext = TraceContext {
    trace: 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c,
    span: 0xb7ad_6b71_6920_3331,
    sampled: true,
};

const POSITION: JournalPosition = JournalPosition { length: 12, head: [0xab; 16] };

fn spec() -> TaskSpec {
    let pairs = [
        ("missed", "all:5"),
        ("overlap", "queue-all"),
        ("delivery", "at-most-once"),
        ("lease", "2m"),
        ("time_limit", "1m"),
        ("priority", "-7"),
        ("group", "g:2"),
        ("require", "gpu=yes"),
        ("prefer", "zone=x"),
        ("notify", "http://x"),
        ("notify", "end=mailto:a@b"),
        ("ping_url", "https://hc.example.org/ping/5"),
    ];
    let action = EncodedAction {
        queue: Some("images".into()),
        delivery: DeliveryGuarantee::AtMostOnce,
        site: ExecutionLocation::Machine,
        bytes: vec![1, 2],
        is_job: true,
    };
    let schedule = Schedule::Cron {
        expr: "0 3 * * *".into(),
        zone: "Europe/Zurich".into(),
        dst: DstPolicy::Skip,
    };
    TaskSpec {
        name: Some("backup".into()),
        labels: BTreeMap::from([("app".into(), "db".into())]),
        owner: "ops".into(),
        description: "nightly".into(),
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
        policy: PolicySpec::parse(pairs).expect("acceptable"),
        bounds: bounds(),
        ..TaskSpec::new(schedule, action)
    }
}

fn policy() -> Policy {
    spec().resolve_policy(&Policy::default()).expect("acceptable")
}

fn bounds() -> Bounds {
    Bounds {
        not_before: Some(t(1)),
        until: Some(t(2)),
        expires: Some(t(3)),
        count: Some(4),
        jitter: Some(Jitter { ms: 5, seed: 6 }),
        calendars: vec!["holidays".into()],
        on_closed: ClosedTimePolicy::Before,
    }
}

fn status() -> TaskStatus {
    TaskStatus {
        reported_offline: [(7, t(3))].into(),
        state: TaskState::Running,
        generation: 9,
        kind: ScheduleKind::Periodic,
        policy: policy(),
        bounds: bounds(),
        namespace: "default".into(),
        occurrences: 5,
        waits_for: vec![TaskId(3)],
        waits_on: RequiredOutcome::Any,
        fail_reason: Some(NoRunReason::UpstreamDeleted(TaskId(7))),
        to_follow: 1..3,
        is_orphan: true,
        dependents: 2,
        next: NextRun::At(t(2000)),
        pause: Some(Pause { note: "n".into(), until: Some(t(9000)), since: t(8000) }),
        last_scheduled: Some(t(1000)),
        latest_with_run: Some(t(900)),
        runs_created: 3,
        skipped_ids: 1..2,
        newest_run: 3,
        live: vec![2, 3],
        deferred: vec![4],
        lost: vec![1, 2],
        finished: 1,
        failed: 2,
        recent: recent_activity(),
        finished_kept: 1,
        oldest: [Some(sched_core::task::RetentionCursor { number: 2, ended_at: t(8) }), None],
        current: [
            None,
            Some(sched_core::task::CurrentRun { number: 2, scheduled_at: t(7), is_overdue: true }),
            None,
            None,
        ],
        outcome_records: 2,
        definition_bytes: 200,
        is_named: true,
        has_params: true,
        failed_kept: 1,
        ledger_lines: 6,
        ended_at: None,
        turn: Some(2),
        yielding: vec![4],
        held_up_at: Some(t(6)),
        caught_up_at: Some(t(7)),
        queue: Some("images".into()),
        is_needed: true,
        job: Some(Box::new(jobs::status())),
    }
}

fn recent_activity() -> RecentActivity {
    let mut strip = OutcomeHistory::default();
    for mark in OccurrenceOutcome::ALL {
        strip.push(mark);
    }
    RecentActivity {
        is_flapping: true,
        strip,
        finished_at: Some(t(1)),
        is_finish_unverified: true,
        failed_at: Some(t(2)),
        missed_at: Some(t(3)),
        failing_since: Some(t(4)),
        failures: 2,
        health_run: 2,
        usual_ms: Some(5),
    }
}

fn run() -> Run {
    Run {
        id: RUN,
        generation: 9,
        origin: RunOrigin::Manual(Some(RequestKey::Caller {
            namespace: "default".into(),
            key: "k".into(),
        })),
        scheduled_at: t(1000),
        policy: policy().run,
        namespace: "default".into(),
        params: vec![("K".into(), "v".into())],
        inputs: vec![("a".into(), b"r".to_vec())],
        state: RunState::Running { token: TOKEN, session: SESSION },
        stopping: Some(StopReason::Cancelled),
        has_left_group: true,
        time_before_jitter: Some(t(950)),
        has_lost_turn: true,
        rate_timer: Some(t(4)),
        delayed_since: Some(t(5)),
        tries: Tries { count: 2, before_retry: Some(1), to_reattach: Some(2), losses: 1 },
        attempts_count: 4,
        attempts: vec![Attempt {
            token: TOKEN,
            worker: "w".into(),
            assigned_at: t(1001),
            ended: Some(AttemptEnd::WorkerLost),
            at_most_once: true,
            can_reattach: true,
            lease_ms: 120_000,
            time_limit_ms: Some(8),
            journal: 5,
            journal_length: 12,
            is_prefetched: true,
            is_reported: true,
            usage: Some(ResourceUsage { cpu_ms: 7, memory_peak_bytes: 4096 }),
        }],
        times: RunTimes {
            assigned_at: Some(t(1001)),
            started_at: Some(t(1002)),
            ran_ms: Some(3),
            ended_at: None,
        },
        exit_code: Some(-1),
        reason: RunReason::Requeued(RequeueReason::TryFailed {
            done: 1,
            max: 3,
            cause: Cause::Reported("r".into()),
            is_backoff: true,
        }),
        output_tail: b"out".to_vec(),
        stale_reports: 1,
        snoozes: Snoozes { count: 2, since: Some(t(6)) },
        queue: Some("images".into()),
        result: b"done".to_vec(),
        creator: Creator {
            name: "alice".into(),
            trace: Some(TRACE),
            other_starters: vec!["bob".into()],
        },
        child: Some(Child {
            parent: 1,
            worker: "w".into(),
            is_skipped: true,
            lost_until: Some(t(7)),
        }),
        children: Some(Children {
            first: 2,
            total: 15,
            finished: 1,
            failed: 2,
            cancelled: 3,
            skipped: 4,
            lost: 5,
            stop_after: Some(6),
            is_stopped: true,
        }),
        needs: vec![Need { task: TaskId(3), at: Some(t(900)), met_by: Some(4) }],
        releases: Some(vec![jobs::RELEASE]),
        call: Some(Box::new(jobs::call())),
        steps: Some(Box::new(jobs::steps())),
        subtask: Some(Box::new(sched_core::run::steps::SubtaskLink {
            parent: RUN,
            root: RUN,
            step: "s".into(),
            index: 2,
            key: [7; 16],
        })),
    }
}

fn minute() -> MinuteTotals {
    MinuteTotals { started: 1, failed: 2 }
}

fn calendar() -> CalendarSpec {
    CalendarSpec {
        description: "d".into(),
        zone: "Europe/Zurich".into(),
        days: vec![-1, 20_000],
        intervals: vec![Interval { from: t(1), to: t(2) }],
        source: Some(Box::new(CalendarSource {
            url: "https://x".into(),
            zone: "UTC".into(),
            only: vec!["a".into()],
            except: vec!["b".into()],
            open: vec!["2027-01-01".into()],
            invert: true,
            strict: false,
        })),
    }
}

fn config() -> Config {
    let mut config = Config::default();
    for (key, value) in [("tries", "3"), ("time_limit", "1h"), ("keep_ended_tasks", "10")] {
        config.set(key, value).expect("acceptable");
    }
    config
}

const AUDIT: AuditLogPosition = AuditLogPosition { first: 1, next: 3, bytes: 9 };

fn problem() -> Problem {
    let report = Report {
        name: Some("n".into()),
        queue: Some("q".into()),
        queue_failures: 2,
        is_rerouted: true,
        output: "o".into(),
        task: Some(RUN.task),
        run: Some(RUN),
        incident: Incident::Missed {
            range: MissedRange::single(t(1), NoRunReason::BeyondGrace),
            can_backfill: true,
        },
    };
    Problem {
        receivers: vec![NotifyTarget::Channel("ops".into())],
        ..Problem::new(ProblemId::new(ProblemKind::Missed, "shop", 7), report, t(4))
    }
}

const EXCHANGE: TokenExchangeTerms = TokenExchangeTerms { uses_left: 1, lifetime_ms: Some(2) };

fn provider() -> Provider {
    let grant = Grant {
        role: Role::Runner,
        namespaces: AllowList::from_names(["shop"]),
        tasks: AllowList::from_names(["t"]),
    };
    let claims = person().claims.into_iter().collect();
    Provider {
        issuer: "https://id".into(),
        client_id: "sched".into(),
        scopes: vec!["roles".into()],
        trust_email: true,
        rules: vec![SignOnRule { claims, grant }],
        generation: 2,
    }
}

fn person() -> Person {
    Person {
        provider: "id".into(),
        subject: "7".into(),
        claims: [("groups".into(), "ops".into())].into(),
    }
}

fn rights() -> Rights {
    Rights {
        role: Role::Worker,
        more: vec![provider().rules.remove(0).grant],
        tasks: AllowList::from_names(["t"]),
        namespaces: AllowList::from_names(["default"]),
        workers: AllowList::from_names(["img-"]),
        queues: AllowList::from_names(["images"]),
        labels: AllowList::from_names(["gpu"]),
    }
}

fn rules() -> NamespaceRules {
    NamespaceRules {
        actions: AllowList::from_names(["http"]),
        users: AllowList::from_names(["www"]),
        http: Some("public, 10.0.0.0/8, fc00::/7".parse().expect("a rule")),
        mail_domains: AllowList::from_names(["example.org"]),
        tasks_max: Some(100),
        images: AllowList::from_names(["ghcr.io/acme/"]),
        running_max: Some(8),
        notify: vec!["ops".into()],
        backlog_bytes_max: Some(9),
    }
}

fn sealed_value() -> EncryptedValue {
    EncryptedValue { epoch: 1, salt: [3; 16], ciphertext: vec![4, 5] }
}

fn assert_golden<T: Serialize + DeserializeOwned + PartialEq + Debug>(kind: Kind, value: &T) {
    let file = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join(format!("testdata/encoding/{kind:?}.{VERSION}.hex"));
    let hex = sched_core::text::hex(&encode(kind, value));
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&file, format!("{hex}\n")).expect("writable");
    }
    let stored =
        std::fs::read_to_string(&file).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
    assert_eq!(
        hex,
        stored.trim_end(),
        "{kind:?}: the encoding has changed; see docs/contributing/formats.md"
    );
    assert_eq!(decode::<T>(kind, &encode(kind, value)).as_ref(), Ok(value));
}

#[test]
fn encodings_match_the_golden_files() {
    let items: Vec<CommandWithOrigin> = commands()
        .into_iter()
        .map(|command| CommandWithOrigin {
            request: Some(RequestKey::Client { expires_at: t(600_000), nonce: 0xfeed }),
            content: 5,
            principal: Principal::Token(7),
            address: Some([10, 0, 0, 1].into()),
            trace: Some(TRACE),
            command,
        })
        .collect();
    let entry = Entry { term: 3, epoch: 7, now: t(1_700_000_000_000), items };
    assert_golden(Kind::Entry, &entry);
    let items: Vec<EncodedItem> = entry.items.iter().map(CommandWithOrigin::encoded).collect();
    assert_eq!(
        encode_entry(entry.term, entry.epoch, entry.now, &items),
        encode(Kind::Entry, &entry),
        "the same entry with commands encoded one by one"
    );
    let task = Task {
        spec: spec(),
        created_at: t(1),
        by: "alice".into(),
        trace: Some(TRACE),
        change: Some(sched_core::task::DefinitionChange {
            revision: 3,
            at: t(5),
            by: "bob".into(),
            schedule_set_at: t(4),
        }),
    };
    assert_golden(Kind::Task, &task);
    assert_golden(Kind::TaskStatus, &status());
    assert_golden(Kind::Run, &run());
    let followed = sched_core::dependencies::follow::FollowedRun {
        origin: Some(RunOrigin::After { run: RUN, scheduled_at: t(1), is_backfill: true }),
        ended_at: t(2),
        params: run().params,
        inputs: run().inputs,
        starters: vec!["alice".into()],
    };
    assert_golden(Kind::FollowedRun, &followed);
    let action = SpoolAction::Trigger { task: TaskId(1), params: vec![], request: None };
    let operation = SpoolOp {
        accepted_at: t(1),
        namespace: "shop".into(),
        principal: "alice".into(),
        trace: None,
        action,
    };
    assert_golden(Kind::SpoolOp, &operation);
    let session = Session {
        worker: "w".into(),
        journal: 5,
        node: Some(NodeId(7)),
        slots: 8,
        labels: BTreeMap::new(),
        opened_at_position: TOKEN,
        opened_at: t(1),
        closing: true,
        silence: Some(sched_core::workers::session::WorkerContactLoss {
            since: t(2),
            ms: 11_000,
            next_ms: 303_900,
            resume: Some(RUN),
        }),
        queues: BTreeSet::from(["images".into()]),
        position: Some(POSITION),
        opening: 8,
        principal: Principal::Token(7),
        namespaces: AllowList::from_names(["default"]),
        dedicated: true,
        temporary: true,
    };
    assert_golden(Kind::Session, &session);
    assert_golden(
        Kind::Absent,
        &sched_core::workers::session::AbsentWorker { since: t(2), session },
    );
    let reply = StoredReply {
        method: ApiMethod::Move,
        content: 5,
        reply: Reply::Session {
            id: SESSION,
            opened_at_position: TOKEN,
            dispositions: vec![(RUN, TOKEN, HeldAttemptAction::Kill)],
        },
    };
    assert_golden(Kind::Reply, &reply);
    let meta = SchedulerMetadata {
        now: t(1),
        last_task: 2,
        shutdown: Some("m".into()),
        lost: 3,
        last_access_token: 7,
        notice_tail: 3,
        level: 1,
        next_level: Some((2, t(5))),
        restored_from: Some(t(6)),
        burst: Some(BacklogPeriod { since: t(7), last: t(8) }),
        history: 7,
        audit: [AuditLogPosition::default(), AUDIT],
        has_due_call_counts: true,
        failing: 8,
        paused: 9,
        minute_began: t(60_000),
        minute: minute(),
        ..SchedulerMetadata::default()
    };
    assert_golden(Kind::Meta, &meta);
    assert_golden(Kind::Minute, &minute());
    let epoch = Epoch { number: 1, id: 2, first_at: Some(t(3)), last_index: 3, last_at: t(4) };
    assert_golden(Kind::Lineage, &Lineage(vec![epoch]));
    let part = MissingPart { since: Some(t(1)), until: t(2) };
    let loss = LostHistory { part, witness: Witness::Node("n".into()), is_dismissed: true };
    assert_golden(Kind::LostHistory, &loss);
    let fact =
        LedgerLineContent::Missed(MissedRange::single(t(1), NoRunReason::Paused("n".into())));
    assert_golden(Kind::LedgerLine, &LedgerLine { at: t(1), fact });
    let span = sched_core::history::outcomes::Span {
        first: t(1),
        last: t(5),
        count: 3,
        outcome: OccurrenceOutcome::Failed,
    };
    assert_golden(
        Kind::Outcomes,
        &sched_core::history::outcomes::OutcomeRecord::new(t(6), &[span]),
    );
    assert_golden(Kind::Config, &config());
    let calendar = Calendar { spec: calendar(), generation: 8, changed_at: t(9) };
    assert_golden(Kind::Calendar, &calendar);
    assert_golden(Kind::CalendarCount, &3u64);
    let status = SourceStatus::after_success(t(1)).after_failure(t(2), "p");
    assert_golden(Kind::SourceStatus, &status);
    assert_golden(Kind::GroupCapacity, &GroupCapacity { taken: 2, blocked: 3, reserved: 1 });
    let mut starts = sched_core::run::rate::StartLog::default();
    starts.add(sched_core::run::rate::Rate::parse("5/s").expect("a rate"), t(1));
    starts.hold(t(2), 3);
    assert_golden::<sched_core::run::queue::QueueCounts>(Kind::QueueCounts, &[1, 2, 3, 4]);
    assert_golden(Kind::StartLog, &starts);
    assert_golden(Kind::NameEntry, &TaskId(7));
    assert_golden(Kind::WorkerEntry, &SESSION);
    assert_golden(Kind::JournalEntry, &SESSION);
    let drained =
        DrainedWorker { worker: "w".into(), since: t(1), by: "ops".into(), note: "disk".into() };
    assert_golden(Kind::Drained, &drained);
    let event = Event::End {
        state: RunState::Failed,
        reason: RunReason::WorkerLost,
        exit_code: Some(1),
        attempts: 2,
        scheduled_at: t(1),
    };
    let notice = Notification {
        to: NotifyTarget::Address("http://x".into()),
        report: problem().report,
        namespace: "default".into(),
        at: t(3),
        event,
    };
    assert_golden(Kind::Notice, &notice);
    assert_golden(Kind::Problem, &problem());
    let channel = Channel {
        name: "ops".into(),
        format: Format::Ntfy,
        destination: "https://x".into(),
        changed_at: t(5),
    };
    assert_golden(Kind::Channel, &channel);
}

#[test]
fn encodings_of_access_records_match_the_golden_files() {
    let token = AccessToken {
        name: "ann".into(),
        hash: [1; 32],
        rights: rights(),
        exchange: Some(EXCHANGE),
        expires_at: Some(t(2)),
        requests_per_second_max: Some(3),
        created_at: t(4),
        by: "admin".into(),
        last_used: Some(t(5)),
        person: Some(person()),
    };
    assert_golden(Kind::AccessToken, &token);
    assert_golden(Kind::Provider, &provider());
    let namespace = Namespace { rules: rules(), generation: 6 };
    assert_golden(Kind::Namespace, &namespace);
    assert_golden(Kind::TaskCount, &3u64);
    let secret = Secret {
        version: 2,
        value: sealed_value(),
        hosts: AllowList::from_names(["api.example.org"]),
        changed_at: t(7),
        by: "ann".into(),
    };
    assert_golden(Kind::Secret, &secret);
    let trust = ClusterKeyRecord {
        keys: BTreeMap::from([(0, [1; 16]), (1, [2; 16])]),
        stored_by: BTreeSet::from([NodeId(7)]),
        invalid: vec![[3; 16]],
    };
    assert_golden(Kind::Trust, &trust);
    let line = AuditLine {
        chain: "ann@shop".into(),
        previous: [1; 32],
        at: t(1),
        index: 9,
        principal: Some(Principal::Token(7)),
        name: "ann".into(),
        address: Some([10, 0, 0, 1].into()),
        method: ApiMethod::Submit,
        outcome: AuditOutcome::Refused(3),
        objects: vec![AuditObject::Task(TaskId(42))],
    };
    assert_golden(Kind::AuditLine, &line);
    assert_golden(Kind::AuditChain, &AuditChain { hash: [9; 32], bytes: 300, first: 2 });
}

/// Damaged or hostile bytes cause an error, never a panic or a large allocation.
#[test]
fn damaged_entries_are_rejected() {
    let items = commands().into_iter().map(CommandWithOrigin::from_leader).collect();
    let entry = Entry { term: 3, epoch: 7, now: t(1), items };
    let bytes = encode(Kind::Entry, &entry);
    for i in 0..bytes.len() {
        let mut bad = bytes.clone();
        bad[i] ^= 0xff;
        assert!(decode::<Entry>(Kind::Entry, &bad).is_err(), "byte {i}");
        // With a valid checksum, the body may decode to another value, but must not panic.
        let body = bad.len() - 4;
        let crc = crc32c::crc32c(&bad[..body]).to_le_bytes();
        bad[body..].copy_from_slice(&crc);
        let _ = decode::<Entry>(Kind::Entry, &bad);
    }
}
