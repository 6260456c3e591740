//! Examples of the commands and records of jobs.

use sched_core::Command;
use sched_core::access::account::Account;
use sched_core::ids::{RotationId, TaskRef};
use sched_core::jobs::calls::FailureCause;
use sched_core::jobs::group_keys::{GroupKeyChange, GroupKeySettings};
use sched_core::jobs::lanes::{Lane, LaneColumn, LaneCounts, Rotation, Standing};
use sched_core::jobs::{
    CallAdmission, CallDetails, CallFilter, CallOptions, CallStage, JobMinute, JobStatus, Joins,
    NewCall, Refresh, Release, ReleaseId, Sweep, SweepAction,
};
use sched_core::run::answers::{Answer, AnswerId, ExpectedAnswer, HeldAnswer, Mailbox};
use sched_core::run::rate::Rate;
use sched_core::run::reason::{Cause, RaisedError, RunReason};
use sched_core::run::steps::{
    Gather, NewSubtask, RoomWait, RunSteps, Step, StepAction, StepKind, StepState, Subtask,
    SubtaskOutcome, Wait,
};
use sched_core::tables::LinePosition;
use sched_core::tables::codec::Kind;
use sched_core::tables::{DiskLevel, DiskState};

use super::{RUN, assert_golden, policy, run, spec, t};

pub(super) const RELEASE: ReleaseId = ReleaseId(77);

fn release() -> Release {
    Release { id: ReleaseId::new("default", "shop", "v1"), definition: 5, since: t(6) }
}

fn filter() -> CallFilter {
    CallFilter {
        stages: CallStage::ALL.into(),
        key: Some("k".into()),
        error: Some("e".into()),
        cause: Some(3),
        group_key: Some("g".into()),
    }
}

pub(super) fn status() -> JobStatus {
    let sweep = Sweep {
        number: 1,
        action: SweepAction::Cancel,
        filter: filter(),
        last: (t(2), 3),
        next: Some((t(1), 2)),
        total: 9,
        examined: 8,
        changed: 5,
        skipped: 2,
    };
    let counts = [1, 2, 3, 4, 5, 6, 7];
    let oldest = [Some(t(1)), None, Some(t(2))];
    let known_releases = vec![ReleaseId(4)];
    JobStatus {
        releases: vec![release()],
        counts,
        routed: [1, 0, 2, 3],
        oldest,
        sweeps: vec![sweep],
        known_releases,
        configured_group_keys: 8,
    }
}

pub(super) fn call() -> CallDetails {
    CallDetails {
        options: CallOptions {
            priority: Some(-1),
            queue: Some("q".into()),
            tries: Some(2),
            expires: Some(t(3)),
            group_key: Some("g".into()),
            key: Some("k".into()),
            external_id: Some("x".into()),
            replaces: true,
            headers: [("h".into(), "v".into())].into(),
        },
        arguments: b"[7]".into(),
        argument_bytes: 300,
        large_result_bytes: 20_000,
        created_at: Some(t(4)),
        expiry_since: Some(t(2)),
        unfit: vec![RELEASE],
        cause: Some(5),
        spared_at: Some(t(6)),
        admission: CallAdmission { turn: 7, has_concurrency_limit: true, rate: Rate::parse("8/s") },
    }
}

pub(super) fn commands() -> [Command; 12] {
    let CallDetails { options, arguments, .. } = call();
    let task = TaskRef::Id(RUN.task);
    let calls = vec![NewCall {
        job: "shop.send".into(),
        arguments,
        due: Some(t(1)),
        is_due_relative: true,
        is_expiry_relative: false,
        wait_ms_max: Some(2),
        joins: Joins::Stored,
        continues: Some(RUN),
        options,
    }];
    [
        Command::Enqueue { namespace: "n".into(), calls, new_jobs: vec![(spec(), policy())] },
        Command::ChangeCalls { task: task.clone(), action: SweepAction::Retry, filter: filter() },
        Command::CancelById {
            namespace: "n".into(),
            external_id: "x".into(),
            spares_started: true,
        },
        Command::Publish {
            task,
            add: Some(release()),
            remove: vec![RELEASE],
            policy: Some(spec().policy),
            retires: true,
        },
        Command::Sweep { task: RUN.task },
        Command::DeleteCalls { task: RUN.task, count: 3 },
        Command::SetDiskState(DiskState { default_quota: Some(9), level: DiskLevel::Tight }),
        Command::WakeForRoom { namespace: "shop".into() },
        Command::DeleteEarly { runs: vec![RUN], tasks: vec![RUN.task] },
        Command::CancelPending { run: RUN },
        Command::DeleteCall { run: RUN },
        Command::UpdateGroupKey {
            task: TaskRef::Id(RUN.task),
            group_key: "g".into(),
            change: GroupKeyChange {
                weight: Some(Some(2)),
                concurrency: Some(None),
                rate: None,
                is_paused: Some(true),
            },
        },
    ]
}

pub(super) fn steps() -> RunSteps {
    let open = [("a".into(), Some(t(4)))].into();
    let unhandled = [("c".into(), t(5))].into();
    RunSteps {
        count: 1,
        last_number: 2,
        bytes: 3,
        open,
        awaited: ["b".into()].into(),
        unhandled,
        room_wait: Some(RoomWait::ForStep("c".into())),
        mailbox: Mailbox { last_number: 6, unread: vec![answer_id()], recent: vec![7] },
        failed_tries: ["d".into()].into(),
        rewinds: 8,
        release: Some(ReleaseId(9)),
    }
}

fn answer_id() -> AnswerId {
    AnswerId { number: 2, name: "a".into() }
}

fn expected_answers() -> Vec<ExpectedAnswer> {
    vec![ExpectedAnswer { name: "a".into(), schema: "{}".into() }]
}

pub(super) fn step_commands() -> impl Iterator<Item = Command> {
    let subtasks =
        vec![NewSubtask { call: NewCall::default(), params: Some(vec![("p".into(), "v".into())]) }];
    let actions = [
        StepAction::Start,
        StepAction::Finish { value: "1".into(), ran_ms: 2 },
        StepAction::Fail {
            error: "e".into(),
            error_type: "E".into(),
            ran_ms: 3,
            retry: Some(true),
        },
        StepAction::Sleep(4),
        StepAction::Wait(Wait {
            timeout_ms: 5,
            prompt: "p".into(),
            is_boolean: true,
            expected: expected_answers(),
            unfit: Some((6, "u".into())),
        }),
        StepAction::Gather(Gather { subtasks, new_jobs: Vec::new() }),
    ];
    let steps = actions.map(|action| Command::Step {
        run: RUN,
        token: run().attempts[0].token,
        name: "s".into(),
        action,
    });
    steps.into_iter().chain([
        Command::Answer { run: RUN, name: "s".into(), value: "1".into() },
        Command::AnswerCall {
            task: TaskRef::Id(RUN.task),
            key: "k".into(),
            name: "s".into(),
            value: "1".into(),
        },
        Command::EndSleep { run: RUN, name: "s".into() },
    ])
}

#[test]
fn encodings_of_steps_match_the_golden_files() {
    let step = Step {
        name: "n".into(),
        number: 1,
        kind: StepKind::Gather,
        state: StepState::TimedOut,
        value: "2".into(),
        error: "e".into(),
        error_type: "E".into(),
        by: "b".into(),
        prompt: "p".into(),
        is_boolean: true,
        started_at: t(3),
        ended_at: Some(t(4)),
        until: Some(t(5)),
        total: 8,
        ended: 7,
        failed: 6,
        result_bytes: 9,
        expected: expected_answers(),
        answer: Some(answer_id()),
        rewinds: 10,
    };
    let answer = Answer { name: "a".into(), value: "1".into(), by: "b".into(), at: t(2) };
    assert_golden(Kind::Answer, &answer);
    assert_golden(Kind::HeldAnswers, &vec![HeldAnswer { key: "k".into(), answer }]);
    assert_golden(Kind::Step, &step);
    assert_golden(
        Kind::Subtask,
        &Subtask {
            run: RUN,
            outcome: SubtaskOutcome::Failed { error: "e".into(), error_type: "E".into() },
        },
    );
}

#[test]
fn encodings_of_lanes_and_group_keys_match_the_golden_files() {
    use LaneColumn::{Admitted, Backlog, Failed, Interrupted, Running, Scheduled, Successor};

    let mut counts = LaneCounts::default();
    let columns = [Scheduled, Interrupted, Successor, Backlog, Admitted, Running, Failed];
    for (count, column) in (1..).zip(columns) {
        counts[column] = count;
    }
    // The id of a rotation is a hash, which belongs to the format.
    let id = RotationId::new(6, "r");
    let position = LinePosition { turn: 8, due: t(9), number: 10 };
    let standings =
        [Standing::Idle, Standing::InLine(id, position), Standing::Seated(id), Standing::Aside(id)];
    let lanes = standings.map(|standing| Lane {
        priority: Some(1),
        queue: Some("q".into()),
        counts,
        front: (t(3), 4),
        has_call_at_front: true,
        last_turn: 5,
        last_passing_turn: Some(7),
        standing,
    });
    assert_golden(Kind::Lane, &lanes);
    let rotation = Rotation { turn: 1, lanes: 2, seated: 3, in_line: 4, line_front: position };
    assert_golden(Kind::Rotation, &rotation);

    // The id of a lane is part of keys, so its hash belongs to the format too.
    assert_golden(Kind::Refresh, &Refresh::Lanes("g".into(), call().lane()));

    let settings = GroupKeySettings {
        weight: Some(1),
        concurrency: Some(2),
        rate: Rate::parse("3/s"),
        paused_since: Some(t(4)),
    };
    assert_golden(Kind::GroupKeySettings, &settings);
}

#[test]
fn encodings_of_job_records_match_the_golden_files() {
    let error = RaisedError::new("E", "p").expect("it has a type");
    let reason = RunReason::Failed(Cause::Raised { message: "m".into(), error });
    assert_golden(
        Kind::FailureCause,
        &FailureCause { id: 1, count: 2, newest: 3, reason, at: t(4) },
    );

    let mut minute = JobMinute {
        begins: t(60_000),
        arrived: 1,
        finished: 2,
        failed: 3,
        ran_ms: 4,
        ..JobMinute::default()
    };
    minute.waits.record(5);
    minute.durations.record(6000);
    assert_golden(Kind::JobMinute, &minute);

    assert_golden(Kind::Published, &spec().policy);
    assert_golden(Kind::CallKey, &vec![7u64, 9]);
    assert_golden(Kind::ReplyBytes, &500u64);
    let account = Account { live_bytes: 1, history_bytes: 2, waiting_runs: 3, finisher: Some(RUN) };
    assert_golden(Kind::Account, &account);
    assert_golden(Kind::Payload, &serde_bytes::ByteBuf::from(call().arguments));
}
