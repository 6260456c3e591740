//! Refusals, as statuses of gRPC and back.

use sched_core::ids::{AttemptToken, RunId, SessionId, TaskId};

use super::super::*;
use super::ACCEPTED_AT;

fn rejects() -> Vec<(Rejection, tonic::Code)> {
    use tonic::Code;
    let run = RunId::new(TaskId(1), 2);
    let token = AttemptToken { index: 3, position: 4 };
    vec![
        (Rejection::not_found("task 42"), Code::NotFound),
        (Rejection::NameTaken { name: "n".into(), by: TaskId(7) }, Code::AlreadyExists),
        (Rejection::wrong_state("task 1", "FINISHED", "x"), Code::FailedPrecondition),
        (Rejection::Changed { what: "task 1".into(), expected: 1, actual: 2 }, Code::Aborted),
        (Rejection::invalid("name", "is empty"), Code::InvalidArgument),
        (
            Rejection::RequestExpired { expired_at: ACCEPTED_AT, now: ACCEPTED_AT },
            Code::FailedPrecondition,
        ),
        (Rejection::overloaded("full", 250), Code::ResourceExhausted),
        (Rejection::StaleAttempt { run, token }, Code::Aborted),
        (
            Rejection::OtherJournal {
                worker: "w".into(),
                problem: "has 3 records, and had 9 before".into(),
            },
            Code::FailedPrecondition,
        ),
        (Rejection::NotYours { run, token, worker: "w".into() }, Code::PermissionDenied),
        (Rejection::NoSession { session: SessionId(token) }, Code::FailedPrecondition),
        (Rejection::WrongTerm { proposed: 1, committed: 2 }, Code::Unavailable),
        (Rejection::Changed { what: "calendar".into(), expected: 1, actual: 2 }, Code::Aborted),
        (
            Rejection::Unauthenticated { problem: "token 7 was revoked".into() },
            Code::Unauthenticated,
        ),
        (
            Rejection::Denied { problem: "Submit needs the role submitter".into() },
            Code::PermissionDenied,
        ),
    ]
}

#[test]
fn every_reject_round_trips_through_grpc_status() {
    for (refusal, code) in rejects() {
        let status = reject_status(&refusal);
        assert_eq!(status.code(), code, "{refusal}");
        let failure = failure_from_status(&status).expect("details");
        assert_eq!(failure, failure_from_reject(&refusal));
        assert_eq!(failure.message, refusal.to_string());
    }
    let taken = failure_from_reject(&rejects()[1].0);
    assert_eq!(taken.existing_task, Some(7));
    let invalid = failure_from_reject(&rejects()[4].0);
    assert_eq!((invalid.field.as_str(), invalid.kind()), ("name", FailureKind::Invalid));
    assert_eq!(failure_from_reject(&rejects()[6].0).retry_after_ms, 250);
}

#[test]
fn failure_gives_the_field_apart_from_its_error() {
    let upstream = Rejection::UnknownUpstream {
        field: "policy.needs".into(),
        namespace: "shop".into(),
        name: "load".into(),
    };
    for (reject, field, error) in [
        (Rejection::invalid("name", "is empty").at_index(3), "[3].name", "is empty"),
        (upstream, "policy.needs", "there is no task load in namespace \"shop\""),
        (Rejection::not_found("task 42"), "", ""),
    ] {
        let failure = failure_from_reject(&reject);
        assert_eq!((failure.field.as_str(), failure.field_error.as_str()), (field, error));
    }
}

#[test]
fn a_follower_names_the_leader_in_details_and_metadata() {
    let status = status_from_failure(&not_leader(Some("node-2:7400")));
    assert_eq!(status.code(), tonic::Code::Unavailable);
    assert_eq!(metadata::leader(status.metadata()), Some("node-2:7400"));
    assert_eq!(failure_from_status(&status).expect("details").leader, "node-2:7400");
    assert!(is_retryable(FailureKind::NotLeader));
}

#[test]
fn status_with_missing_or_invalid_details_has_no_failure() {
    assert_eq!(failure_from_status(&tonic::Status::unavailable("no route")), None);
    let internal = |bytes: &[u8]| {
        let mut status = tonic::Status::internal("x");
        let value = tonic::metadata::MetadataValue::from_bytes(bytes);
        status.metadata_mut().insert_bin(crate::metadata::FAILURE_TRAILER_KEY, value);
        status
    };
    let garbage = internal(&[255; 40]);
    assert_eq!(failure_from_status(&garbage), None);
    // The kind must fit the code, or somebody between has changed one of them.
    let details = failure(FailureKind::NotFound, "x").encode_to_vec();
    let mismatch = internal(&details);
    assert_eq!(failure_from_status(&mismatch), None);
}

#[test]
fn long_failure_message_is_truncated_to_fit_headers() {
    let failure = failure(FailureKind::Invalid, "ü".repeat(100_000));
    assert!(failure.message.len() <= crate::limits::FAILURE_MESSAGE_BYTES_MAX + '…'.len_utf8());
    assert!(failure.message.ends_with('…'));
}
