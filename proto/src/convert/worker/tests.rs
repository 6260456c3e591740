use prost::Message;
use sched_core::access::AllowList;
use sched_core::limits::{
    ERROR_PLACE_BYTES_MAX, ERROR_TYPE_BYTES_MAX, OUTPUT_TAIL_BYTES_MAX, RESULT_BYTES_MAX,
    TEXT_BYTES_MAX,
};

use super::*;
use crate::action::{CommandAction, SampleAction};

fn assignments() -> Vec<Assignment> {
    let actions = [
        Action::Command(CommandAction {
            argv: vec!["/bin/sh".into(), "-c".into(), "true".into()],
            ..CommandAction::default()
        }),
        Action::Sample(SampleAction { payload: vec![1; 256].into(), ..SampleAction::default() }),
    ];
    actions
        .into_iter()
        .enumerate()
        .map(|(i, action)| Assignment {
            run: RunId::new(TaskId(42), i as u64 + 1),
            token: AttemptToken { index: 1 << 40, position: 7 },
            namespace: "default".into(),
            task_name: (i == 0).then(|| "nightly".into()),
            scheduled_at: Timestamp::from_millis(-5),
            attempt_number: 3,
            action,
            time_limit: (i != 1).then(|| Duration::from_millis(1500)),
            params: vec![("K".into(), "V".into())],
            inputs: [("extract".to_owned(), Bytes::from("rows"))].into(),
            follows: (i == 0).then(|| RunId::new(TaskId(41), 2)),
            delivery: if i == 0 {
                DeliveryGuarantee::AtMostOnce
            } else {
                DeliveryGuarantee::AtLeastOnce
            },
            reattach_only: i == 0,
            key: (i == 0).then(|| "key".to_owned()),
            steps: Default::default(),
            lease: Duration::from_secs(if i == 0 { 300 } else { 10 }),
            last_result: vec![i as u8; i],
            rules: NamespaceRules {
                users: AllowList::from_names(["www"]),
                ..NamespaceRules::default()
            },
            secrets: [("db".to_owned(), Bytes::from("canary"))].into_iter().collect(),
            try_number: 2,
            trace: (i == 0).then(|| TraceContext::new(b"caller", true)),
            worker: Some("web1".into()),
        })
        .collect()
}

#[test]
fn assignments_round_trip_through_bytes() {
    for assignment in assignments() {
        let bytes = assignment_to_wire(&assignment).encode_to_vec();
        assert_eq!(
            assignment_from_wire(pb::Run::decode(bytes.as_slice()).unwrap()),
            Ok(assignment)
        );
    }
}

#[test]
fn assignment_debug_omits_secret_values_and_unknown_rules_are_refused() {
    let assignment = assignments().remove(0);
    assert_eq!(assignment.secrets.get("db"), Some(&b"canary"[..]));
    assert_eq!(format!("{:?}", assignment.secrets), "{\"db\"}");
    let mut run = assignment_to_wire(&assignment);
    run.rules = Some(v1::NamespaceRules {
        http: Some("everything".into()),
        ..v1::NamespaceRules::default()
    });
    assert!(matches!(assignment_from_wire(run), Err(WireError::Rules(_))));
}

#[test]
fn results_round_trip_and_long_output_keeps_its_end() {
    let verdicts = [
        Verdict::Success,
        Verdict::Printed,
        Verdict::Unverified { has_printed: false },
        Verdict::Unverified { has_printed: true },
        Verdict::Failure { reason: "exit code 3".into() },
        Verdict::Snooze { delay_ms: 9, reason: "busy".into() },
        Verdict::Cancelled,
        Verdict::Abandoned { reason: "no contact".into(), stopping: false },
        Verdict::Abandoned { reason: "stopping".into(), stopping: true },
        Verdict::Lost { reason: "gone".into() },
        Verdict::Unknown { reason: "gone".into() },
        Verdict::Retry { delay_ms: 7, reason: "busy".into() },
        Verdict::GiveUp { reason: "no such order".into() },
    ];

    for verdict in verdicts {
        let mut result = RunResult {
            verdict,
            exit_code: Some(-3),
            started_at: Timestamp::from_millis(1),
            ended_at: Timestamp::from_millis(2),
            output_tail: b"hello".to_vec(),
            result: b"42".to_vec(),
            usage: Some(ResourceUsage { cpu_ms: 7, memory_peak_bytes: 4096 }),
            error: None,
        };
        assert_eq!(result_from_wire(result_to_wire(&result)), Ok(result.clone()));

        result.output_tail = [vec![1], vec![2; OUTPUT_TAIL_BYTES_MAX]].concat();
        let read = result_from_wire(result_to_wire(&result)).unwrap();
        assert_eq!(read.output_tail, vec![2; OUTPUT_TAIL_BYTES_MAX]);
    }
}

#[test]
fn only_a_failure_has_an_error_and_it_shares_the_limit_of_the_reason() {
    let long = "ü".repeat(TEXT_BYTES_MAX);
    let read = |verdict: pb::Verdict, error_type: &str| {
        let result = pb::Result {
            verdict: verdict.into(),
            reason: long.clone(),
            error_type: error_type.to_owned(),
            error_place: long.clone(),
            ..pb::Result::default()
        };
        result_to_wire(&result_from_wire(result).unwrap())
    };

    for verdict in [pb::Verdict::Failure, pb::Verdict::GiveUp, pb::Verdict::Unfit] {
        let pb::Result { reason, error_type, error_place, .. } = read(verdict, &long);
        assert_eq!(error_type.len(), ERROR_TYPE_BYTES_MAX);
        assert_eq!(error_place.len(), ERROR_PLACE_BYTES_MAX);
        assert_eq!(reason.len() + error_type.len() + error_place.len(), TEXT_BYTES_MAX);
    }
    assert_eq!(read(pb::Verdict::Success, "KeyError").error_type, "");
    assert_eq!(read(pb::Verdict::Failure, "").error_place, "");
}

#[test]
fn hello_becomes_the_command_that_opens_the_session() {
    let journal = 0x0123_4567_89ab_cdef_0011_2233_4455_6677_u128;
    let (journal_high, journal_low) = journal_id_to_wire(journal);
    let run = RunId::new(TaskId(1), 2);
    let token = AttemptToken { index: 3, position: 4 };
    let position = JournalPosition { length: 12, head: [7; 16] };
    let hello = pb::Hello {
        protocol_version: PROTOCOL_VERSION,
        worker: "w".into(),
        journal_high,
        journal_low,
        node: Some(9),
        slots: 8,
        labels: [("zone".to_owned(), "a".to_owned())].into(),
        held: vec![attempt_to_wire(run, token)],
        queues: vec!["b".into(), "a".into(), "b".into()],
        journal_position: Some(journal_position_to_wire(position)),
        openings: vec![5, 6],
        ..Default::default()
    };

    let expected = Command::SessionOpen {
        worker: "w".into(),
        journal,
        node: Some(NodeId(9)),
        slots: 8,
        labels: [("zone".to_owned(), "a".to_owned())].into(),
        held: vec![(run, token)],
        queues: ["a".to_owned(), "b".to_owned()].into(),
        position: Some(position),
        openings: vec![5, 6],
        dedicated: false,
        temporary: false,
    };
    assert_eq!(session_open_from_wire(hello.clone()), Ok(expected));

    type Edit = fn(&mut pb::Hello);
    let bad: [(Edit, &str); 6] = [
        (|h| h.queues = vec!["q".into(); 33], "queues is 33, expected at most 32"),
        (|h| h.protocol_version = 1, "protocol_version is 1, expected 3"),
        (|h| h.slots = 0, "slots is 0, expected 1 to 10000"),
        (|h| h.slots = 10_001, "slots is 10001, expected 1 to 10000"),
        (|h| h.held = vec![h.held[0]; 21_001], "held is 21001, expected at most 21000"),
        (|h| h.held[0].token = None, "attempt.token is missing"),
    ];
    for (edit, message) in bad {
        let mut hello = hello.clone();
        edit(&mut hello);
        assert_eq!(session_open_from_wire(hello).unwrap_err().to_string(), message);
    }
}

#[test]
fn run_with_missing_or_unknown_field_is_refused_with_field_name() {
    type Edit = fn(&mut pb::Run);
    let bad: [(Edit, &str); 5] = [
        (|r| r.attempt = None, "attempt is missing"),
        (|r| r.attempt.as_mut().unwrap().token = None, "attempt.token is missing"),
        (|r| r.attempt.as_mut().unwrap().run = None, "run is missing"),
        (
            |r| r.action = [&r.action[..], &[15 << 3, 1]].concat().into(),
            "action has a part that this version does not know",
        ),
        (|r| r.delivery = 77, "delivery has the value 77, which this version does not know"),
    ];
    for (edit, message) in bad {
        let mut run = assignment_to_wire(&assignments()[0]);
        edit(&mut run);
        assert_eq!(assignment_from_wire(run).unwrap_err().to_string(), message);
    }
}

#[test]
fn oversized_result_fields_are_truncated() {
    // Two bytes a character: the bound lies in the middle of one.
    let reason = format!("x{}", "é".repeat(4 << 20));
    for verdict in
        [Verdict::Failure { reason: reason.clone() }, Verdict::Snooze { delay_ms: 1, reason }]
    {
        let result = RunResult {
            output_tail: vec![7; 1 << 20],
            result: vec![7; 1 << 20],
            ..RunResult::new(verdict, Timestamp::EPOCH, Timestamp::EPOCH)
        };
        let read = result_from_wire(result_to_wire(&result)).unwrap();
        let (Verdict::Failure { reason } | Verdict::Snooze { reason, .. }) = &read.verdict else {
            panic!("{:?}", read.verdict);
        };
        assert_eq!(reason.len(), TEXT_BYTES_MAX - 1);
        assert_eq!(read.output_tail.len(), OUTPUT_TAIL_BYTES_MAX);
        assert_eq!(read.result.len(), RESULT_BYTES_MAX);
    }
}

#[test]
fn oversized_result_of_a_success_fails_the_attempt() {
    let read = |bytes| {
        let result = RunResult {
            result: vec![7; bytes],
            ..RunResult::new(Verdict::Success, Timestamp::EPOCH, Timestamp::EPOCH)
        };
        let read = result_from_wire(result_to_wire(&result)).unwrap();
        (read.verdict.as_str(), read.result.len())
    };
    assert_eq!(read(RESULT_BYTES_MAX), ("success", RESULT_BYTES_MAX));
    assert_eq!(read(RESULT_BYTES_MAX + 1), ("failure", 0));
}
