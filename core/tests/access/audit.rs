//! The audit log as evidence.

use sched_core::access::{
    AuditChain, AuditLine, AuditObject, AuditOutcome, BackupContent, Principal, first_line_since,
};
use sched_core::api_method::ApiMethod;
use sched_core::check::check_audit;
use sched_core::command::AccessChange;
use sched_core::limits::{AUDIT_AGE_MS_MAX, AUDIT_PART_BYTES_MAX};
use sched_core::tables::codec::{Kind, decode};
use sched_core::tables::{
    AuditLogPart, AuditLogPosition, Change, Key, SchedulerMetadata, Table, View, keys, read_record,
};
use sched_core::{Command, CommandWithOrigin, TaskId, Timestamp};
use sha2::{Digest, Sha256};

use super::commands::submit;
use super::{CLUSTER_KEY, State};

fn read_meta(state: &State) -> SchedulerMetadata {
    let meta = read_record(&state.tables, &Key::Meta);
    meta.expect("readable").expect("written")
}

fn read_audit_log(state: &State) -> (Vec<AuditLine>, AuditLogPosition) {
    let (from, to) = keys::Audit::with(AuditLogPart::Tasks).all();
    let pairs = state.tables.scan(Table::Audit, &from, &to, 100).expect("readable");
    let lines = pairs.iter().map(|(_, value)| decode(Kind::AuditLine, value).expect("a line"));
    (lines.collect(), read_meta(state).audit[AuditLogPart::Tasks as usize])
}

fn state_with_ten_audit_lines() -> State {
    let mut state = State::default();
    for _ in 0..10 {
        state.now += 1000;
        let item = |address: [u8; 4]| CommandWithOrigin {
            principal: CLUSTER_KEY,
            address: Some(address.into()),
            ..CommandWithOrigin::from_leader(submit("shop"))
        };
        let outcomes = state.apply(vec![item([10, 0, 0, 1]), item([10, 0, 0, 1])]);
        assert!(outcomes.iter().all(|outcome| outcome.reply.is_ok()));
    }
    state
}

/// Returns the hash of the last line, or the position of the first line that does not follow its
/// predecessor.
fn verify_hash_chain(previous: [u8; 32], lines: &[AuditLine]) -> Result<[u8; 32], usize> {
    let mut hash = previous;
    for (position, line) in lines.iter().enumerate() {
        if line.previous != hash {
            return Err(position);
        }
        hash = line.hash();
    }
    Ok(hash)
}

#[test]
fn removed_and_changed_lines_are_detected() {
    let state = state_with_ten_audit_lines();
    let (lines, position) = read_audit_log(&state);
    assert_eq!((lines.len(), position.next), (10, 10));
    let chain_key = Key::AuditChain(AuditLogPart::Tasks, &lines[0].chain);
    let head: AuditChain =
        read_record(&state.tables, &chain_key).expect("readable").expect("stored");
    let verify_from_start = |lines: &[AuditLine]| verify_hash_chain([0; 32], lines);
    assert_eq!(verify_from_start(&lines), Ok(head.hash));
    // In two parts.
    let middle = verify_from_start(&lines[..4]).expect("unchanged");
    assert_eq!(verify_hash_chain(middle, &lines[4..]), Ok(head.hash));
    let edits: [fn(&mut AuditLine); 9] = [
        |line| line.previous[31] ^= 1,
        |line| line.at = line.at.plus_millis(1),
        |line| line.index += 1,
        |line| line.principal = Some(Principal::Token(1)),
        |line| line.name.push('x'),
        |line| line.address = None,
        |line| line.method = ApiMethod::Trigger,
        |line| line.outcome = AuditOutcome::Refused(1),
        |line| drop(line.objects.pop()),
    ];
    for position in 0..lines.len() {
        let mut shorter = lines.clone();
        shorter.remove(position);
        assert_ne!(verify_from_start(&shorter), Ok(head.hash), "without line {position}");
        for (number, edit) in edits.iter().enumerate() {
            let mut changed = lines.clone();
            edit(&mut changed[position]);
            assert_ne!(
                verify_from_start(&changed),
                Ok(head.hash),
                "line {position}, edit {number}"
            );
        }
    }
}

#[test]
fn hash_covers_the_codes_and_ids_of_objects_and_not_their_words() {
    let line = AuditLine {
        chain: "ann".into(),
        previous: [1; 32],
        at: Timestamp::from_millis(5),
        index: 9,
        principal: Some(Principal::Token(7)),
        name: "ann".into(),
        address: Some([10, 0, 0, 1].into()),
        method: ApiMethod::Submit,
        outcome: AuditOutcome::Done,
        objects: vec![
            AuditObject::Task(TaskId(42)),
            AuditObject::Secret { namespace: "shop".into(), name: "db".into() },
            AuditObject::FeatureLevel,
            AuditObject::Backup(BackupContent::WithoutKey),
        ],
    };

    let text = "5\n9\ntoken 7\nann\n10.0.0.1\nSubmit\ndone\n\
                task\t42\nsecret\tshop\tdb\nfeature_level\nbackup_without_key";
    let expected = Sha256::new().chain_update([1; 32]).chain_update(text).finalize();
    assert_eq!(line.hash(), <[u8; 32]>::from(expected));
}

#[test]
fn flood_pushes_out_only_its_own_lines_and_stays_within_the_limit() {
    let mut state = State::default();
    let backup = |name: String| {
        let content = BackupContent::WithKey;
        let change =
            AccessChange::BackupMade { principal: CLUSTER_KEY, name, address: None, content };
        Command::from(change)
    };
    assert!(state.apply_one(Principal::Leader, backup("ann".to_owned())).is_ok());

    // A long name makes each line large, so that few lines fill the log.
    let long_name = "x".repeat(8 * 1024);
    let flood_lines = AUDIT_PART_BYTES_MAX / long_name.len() as u64 / 2;
    for _ in 0..flood_lines {
        state.now += 1;
        assert!(state.apply_one(Principal::Leader, backup(long_name.clone())).is_ok());
    }

    let part = AuditLogPart::Cluster;
    let position = read_meta(&state).audit[part as usize];
    assert!((AUDIT_PART_BYTES_MAX / 2..=AUDIT_PART_BYTES_MAX).contains(&position.bytes));
    assert_eq!(check_audit(&state.tables), Ok(Vec::new()));

    let read_line = |number| read_record::<AuditLine>(&state.tables, &Key::Audit(part, number));
    assert_eq!(read_line(0).expect("readable").expect("kept").name, "ann");
    assert_eq!(read_line(1), Ok(None));

    // The search by time copes with the deleted lines.
    let last_at = Timestamp::from_millis(state.now);
    assert_eq!(first_line_since(&state.tables, part, &position, last_at), Ok(flood_lines));
}

#[test]
fn audit_lines_without_timestamp_expire_with_first_timestamped_line() {
    let retain = Command::Retain {
        expired: Vec::new(),
        oldest: Vec::new(),
        requests_until: Timestamp::EPOCH,
    };
    let mut state = State::default();
    assert!(state.apply_one(CLUSTER_KEY, submit("shop")).is_ok());
    // A majority confirms the time.
    state.now = 1_800_000_000_000;
    assert!(state.apply_one(CLUSTER_KEY, submit("shop")).is_ok());
    for (wait_ms, kept) in [(0, 2), (AUDIT_AGE_MS_MAX - 1, 2), (1, 0)] {
        state.now += wait_ms;
        assert!(state.apply_one(Principal::Leader, retain.clone()).is_ok());
        assert_eq!(read_audit_log(&state).0.len(), kept, "after {wait_ms} ms more");
    }
}

#[test]
fn check_audit_detects_a_deleted_line() {
    let state = state_with_ten_audit_lines();
    assert_eq!(check_audit(&state.tables), Ok(Vec::new()));
    for number in 0..10 {
        let mut damaged = state.tables.clone();
        damaged.write(vec![Change::Delete {
            table: Table::Audit,
            key: Key::Audit(AuditLogPart::Tasks, number).encode(),
        }]);
        assert_ne!(check_audit(&damaged), Ok(Vec::new()), "without line {number}");
    }
}

#[test]
fn the_first_line_since_a_time_is_found() {
    let state = state_with_ten_audit_lines();
    let (_, head) = read_audit_log(&state);
    for (at, expected) in [(0, 0), (1000, 0), (1001, 1), (5000, 4), (10_000, 9), (10_001, 10)] {
        let found =
            first_line_since(&state.tables, AuditLogPart::Tasks, &head, Timestamp::from_millis(at));
        assert_eq!(found, Ok(expected), "{at}");
    }
}
