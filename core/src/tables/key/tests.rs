use super::*;
use crate::ids::AttemptToken;

fn run_id(task: u64, number: u64) -> RunId {
    RunId::new(TaskId(task), number)
}

fn ready_position(class: u64, priority: i8, due: Timestamp, run: RunId) -> ReadyPosition {
    ReadyPosition { class, priority, turn: 0, due, run }
}

fn ready_key(class: u64, priority: i8, due: Timestamp, run: RunId) -> Key<'static> {
    Key::Ready(ready_position(class, priority, due, run))
}

#[test]
fn keys_sort_in_field_order() {
    let t = Timestamp::from_millis;
    let ready = [
        ready_key(0, 100, t(5), run_id(9, 1)),
        ready_key(0, 0, t(-5), run_id(9, 1)),
        ready_key(0, 0, t(3), run_id(1, 1)),
        ready_key(0, 0, t(3), run_id(1, 2)),
        ready_key(0, 0, t(4), run_id(1, 1)),
        ready_key(0, -100, t(0), run_id(1, 1)),
        ready_key(1, 100, t(0), run_id(1, 1)),
    ];
    let bytes: Vec<_> = ready.iter().map(Key::encode).collect();
    assert!(bytes.is_sorted(), "{bytes:?}");

    let waiting = [
        Key::Waiting(0, t(-1), WaitingEntry::Run(run_id(1, 1))),
        Key::Waiting(0, t(0), WaitingEntry::Task(TaskId(7))),
        Key::Waiting(0, t(0), WaitingEntry::Run(run_id(1, 1))),
        Key::Waiting(0, t(1), WaitingEntry::Task(TaskId(1))),
    ];
    let bytes: Vec<_> = waiting.iter().map(Key::encode).collect();
    assert!(bytes.is_sorted());

    let (from, to) = Key::waiting_range_until(t(0));
    let bytes: Vec<_> = bytes.iter().map(|key| key[1..].to_vec()).collect();
    assert_eq!(bytes.iter().filter(|k| **k >= from && **k < to).count(), 3);
}

#[test]
fn keys_round_trip() {
    let t = Timestamp::from_millis(-77);
    let key = ready_key(7, -100, t, run_id(3, 4)).encode();
    assert_eq!(keys::Ready::decode(&key), Some(ready_position(7, -100, t, run_id(3, 4))));
    let (from, to) = Key::ready_runs_range_for_requirements(7);
    assert!(from <= key && key < to);
    let last = ready_key(u64::MAX, i8::MIN, Timestamp::MAX, run_id(u64::MAX, u64::MAX)).encode();
    assert!(last < Key::ready_runs_range_for_requirements(u64::MAX).1);

    let key = Key::Blocked("n", "g", 0, t, run_id(3, 4)).encode();
    let (from, to) = keys::Blocked::with("n").with("g").all();
    assert!(from <= key && key < to && decode_run(&key) == Some(run_id(3, 4)));
    let other = Key::Blocked("n", "gg", 0, t, run_id(3, 4)).encode();
    assert!(!(from <= other && other < to));

    let key = Key::Label("n", "app", "db", TaskId(4)).encode();
    assert_eq!(keys::Label::decode(&key), Some(("n", "app", "db", TaskId(4))));
    assert_eq!(keys::Label::decode(&key[1..]), Some(("", "app", "db", TaskId(4))));
    assert_eq!(keys::Label::decode(&key[2..]), None);
    let (from, to) = keys::Label::with("n").with("app").all();
    assert!(from <= key && key < to && key < keys::Label::with("n").all().1);
    for other in [("n", "ap"), ("n", "apps"), ("na", "app"), ("m", "app")] {
        let other = Key::Label(other.0, other.1, "db", TaskId(4)).encode();
        assert!(!(from <= other && other < to), "{other:?}");
    }
    assert!(keys::Label::with("n").all().1 < Key::Label("na", "app", "db", TaskId(4)).encode());

    let key = Key::Selective(run_id(3, 4)).encode();
    let (from, to) = keys::Selective::all();
    assert!(from <= key && key < to);
    assert_eq!(decode_run(&key), Some(run_id(3, 4)));

    let key = Key::Need(TaskId(7), t, run_id(3, 4)).encode();
    assert_eq!(decode_run(&key), Some(run_id(3, 4)));
    for (task, at, is_inside) in [
        (None, None, true),
        (Some(7), None, true),
        (Some(7), Some(t), true),
        (Some(6), None, false),
        (Some(7), Some(Timestamp::MIN), false),
    ] {
        let (from, to) = Key::needs_range(task.map(TaskId), at);
        assert_eq!((from..to).contains(&key), is_inside, "{task:?} {at:?}");
    }
    assert_eq!(
        decode_trailing_task_id(&Key::NeededBy("n", "a", TaskId(4)).encode()),
        Some(TaskId(4))
    );
    let (from, to) = keys::Followed::all();
    assert!((from..to).contains(&Key::Followed(TaskId(3), 4).encode()));

    let key = Key::Dependent(TaskId(3), TaskId(4)).encode();
    assert_eq!(decode_trailing_task_id(&key), Some(TaskId(4)));
    let key = Key::Waiting(0, t, WaitingEntry::Run(run_id(3, 4))).encode();
    assert_eq!(decode_waiting_queue_key(&key), Some((t, WaitingEntry::Run(run_id(3, 4)))));

    let key = Key::Ended(RunOutcome::Failed, Timestamp::EPOCH, run_id(3, 4), t).encode();
    assert_eq!(
        keys::Ended::decode(&key),
        Some((RunOutcome::Failed, Timestamp::EPOCH, run_id(3, 4), t))
    );
    assert_eq!(
        keys::Unfinished::decode(&Key::Unfinished(t, run_id(3, 4)).encode()),
        Some((t, run_id(3, 4)))
    );

    for namespace in [None, Some("n")] {
        let key = Key::Listed(TaskList::Paused, namespace, t, TaskId(3)).encode();
        let (from, to) = keys::Listed::with(TaskList::Paused).with(namespace).all();
        assert!(from <= key && key < to);
        assert_eq!(keys::Listed::decode(&key), Some((TaskList::Paused, namespace, t, TaskId(3))));
        let (from, to) = keys::Listed::with(TaskList::Paused).with(Some("nn")).all();
        assert!(!(from <= key && key < to));
    }

    let key = Key::Outcomes(TaskId(3), true, t).encode();
    assert_eq!(keys::Outcomes::decode(&key), Some((TaskId(3), true, t)));
    for (is_range, is_inside) in [(true, true), (false, false)] {
        let (from, to) = Key::outcomes_range(TaskId(3), is_range, t, t);
        assert_eq!(from <= key && key < to, is_inside);
    }

    let key = Key::NamedEndedTask(t, TaskId(3)).encode();
    let (from, to) = keys::NamedEndedTask::all();
    assert!(from <= key && key < to && decode_trailing_task_id(&key) == Some(TaskId(3)));

    assert_eq!(keys::Minute::decode(&Key::Minute(t).encode()), Some(t));
    assert_eq!(keys::Minute::decode(&Key::Config.encode()), None);

    let id = SessionId(AttemptToken { index: 5, position: 6 });
    assert_eq!(keys::Session::decode(&Key::Session(id).encode()), Some(id));
    assert_eq!(decode_run(&Key::Running(id, run_id(3, 4)).encode()), Some(run_id(3, 4)));

    let caller = RequestKey::Caller { namespace: "n".into(), key: "k\0".into() };
    let expiry = Key::CallerKeyExpiry(t, "n", "k\0", 7).encode();
    assert_eq!(Key::request_key_from_expiry(&expiry), Some(Key::request(&caller, 7).encode()));

    for len in 0..40 {
        let junk = vec![1u8; len];
        let _ = (
            keys::Ready::decode(&junk),
            decode_waiting_queue_key(&junk),
            keys::Ended::decode(&junk),
            decode_run(&junk),
            keys::Session::decode(&junk),
            keys::Listed::decode(&junk),
            keys::Minute::decode(&junk),
        );
    }
}

#[test]
fn a_scan_of_the_waiting_queue_merges_its_priorities() {
    use crate::tables::{Change, MemTables};
    let put = |(priority, at): (i8, i64)| {
        let key = Key::Waiting(priority, Timestamp::from_millis(at), WaitingEntry::Task(TaskId(1)));
        let table = key.table();
        let key = key.encode();
        let value = Vec::new();
        Change::Put { table, key, value }
    };
    let mut tables = MemTables::new();
    tables.write([(127, 5), (127, 2), (0, 4), (0, 3), (0, 9), (-128, 1)].map(put).into());

    let (from, to) = Key::waiting_range_until(Timestamp::from_millis(5));
    let due = |from: &[u8], limit| -> Vec<i64> {
        let found = scan_waiting_queue(&tables, from, &to, limit).unwrap();
        found.iter().map(|(key, _)| decode_waiting_queue_key(key).unwrap().0.as_millis()).collect()
    };
    assert_eq!(due(&from, 9), [1, 2, 3, 4, 5]);
    assert_eq!(due(&from, 2), [1, 2]);
    assert_eq!(due(&Key::waiting_range_until(Timestamp::from_millis(2)).1, 2), [3, 4]);
}

#[test]
fn revisions_sort_by_task_and_number() {
    let keys = [(1, 2), (1, 256), (2, 1)]
        .map(|(task, number)| Key::Revision(TaskId(task), number).encode());
    assert!(keys.is_sorted_by(|a, b| a < b));
}

#[test]
fn kinds_that_share_a_table_have_different_tags() {
    for (table, tag) in TAGS {
        let overlapping = TAGS.iter().filter(|other| other.0 == *table && other.1.starts_with(tag));
        assert_eq!(overlapping.count(), 1, "{table:?} {tag:?}");
    }
}

#[test]
fn ranges_include_their_bounds_when_a_byte_overflows() {
    let numbers = |range: KeyRange| {
        let is_inside =
            |number: &u64| (&range.0..&range.1).contains(&&Key::Notice(*number).encode());
        [254, 255, 256, u64::MAX].into_iter().filter(is_inside).collect::<Vec<_>>()
    };
    assert_eq!(numbers(keys::Notice::until(255)), [254, 255]);
    assert_eq!(numbers(keys::Notice::starting_at(255)), [255, 256, u64::MAX]);
    assert_eq!(numbers(keys::Notice::matching(Some(u64::MAX))), [u64::MAX]);
}
