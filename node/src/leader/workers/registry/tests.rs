use sched_core::ids::TaskId;
use sched_core::tables::MemTables;
use sched_core::task::Placement;

use super::*;
use crate::shared::shares::QuotaKey;

fn run(n: u64) -> RunId {
    RunId::new(TaskId(n), 1)
}

/// Connects a worker that holds nothing according to the tables.
fn connect(registry: &WorkerRegistry, index: u64, opened: SessionParams, link: &Arc<Link>) -> bool {
    registry.attach_link(session(index), opened, link, MemTables::new).unwrap()
}

/// Plans a run with these requirements, and returns the index of its session.
fn place_run(registry: &WorkerRegistry, n: u64, demands: &WorkerRequirements) -> Option<u64> {
    let mut slots = registry.slots();
    let chosen = slots.choose_worker(demands)?;
    slots.hold(chosen, run(n), demands);
    Some(chosen.0.index)
}

fn no_demands() -> WorkerRequirements {
    WorkerRequirements::for_new_run("default", None, &Placement::default())
}

fn session_params(worker: &str, slots: u32) -> SessionParams {
    SessionParams {
        worker: worker.into(),
        journal: worker.bytes().map(u128::from).sum(),
        labels: BTreeMap::new(),
        slots,
        prefetch: 0,
        queues: BTreeSet::new(),
        namespaces: AllowList::ANY,
        draining: false,
        opened_at_position: token(1),
        dedicated: false,
    }
}

fn token(index: u64) -> AttemptToken {
    AttemptToken { index, position: 0 }
}

fn session(index: u64) -> SessionId {
    SessionId(token(index))
}

fn registry() -> WorkerRegistry {
    WorkerRegistry::load(&MemTables::new(), Arc::default()).unwrap()
}

/// Confirms the quorum once a second after `from`. Returns the first expiry, and after how many
/// seconds it is due.
fn first_expiry(registry: &WorkerRegistry, from: Duration) -> (u64, DueSessionExpiry) {
    let due =
        |after| Some((after, registry.expire_due_leases(from + Duration::from_secs(after)).pop()?));
    (0..1000).find_map(due).unwrap()
}

#[test]
fn runs_go_to_connected_workers_with_free_slots() {
    let registry = registry();
    assert_eq!(place_run(&registry, 1, &no_demands()), None);
    let (a, _rx_a) = Link::new();
    let (b, _rx_b) = Link::new();
    assert!(
        connect(&registry, 1, session_params("a", 1), &a)
            && connect(&registry, 2, session_params("b", 2), &b)
    );

    let placed = [1, 2, 3, 4].map(|n| place_run(&registry, n, &no_demands()));
    assert_eq!(placed, [Some(1), Some(2), Some(2), None], "the least loaded one first");

    registry.slots().release(session(2), run(2), None);
    assert_eq!(registry.slots().choose_worker(&no_demands()), Some(session(2)));

    assert!(
        registry.namesakes("a", 1, &AllowList::ANY) == [session(1)]
            && registry.namesakes("a", u128::from(b'a'), &AllowList::ANY).is_empty()
    );
    registry.detach_link(session(1), &a);
    assert!(
        registry.namesakes("a", 1, &AllowList::ANY).is_empty(),
        "it may be the same worker with a new journal"
    );

    registry.detach_link(session(2), &a);
    assert_eq!(registry.capacity().0, 1, "the end of an old connection has no effect");
    registry.drain(session(2), &a);
    assert!(!registry.session_contact_state(session(2)).unwrap().leaving, "nor has its goodbye");
    registry.drain(session(2), &b);
    assert_eq!(registry.slots().choose_worker(&no_demands()), None);
}

#[test]
fn worker_choice_respects_namespace_queue_and_labels() {
    let labels = |text: &str| -> BTreeMap<String, String> {
        let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
        pairs.map(|(label, value)| (label.to_owned(), value.to_owned())).collect()
    };
    let registry = registry();
    let (link, _rx) = Link::new();
    for (index, worker, has, queue, namespaces) in [
        (1, "a", "zone=x", None, AllowList::from_names(["default"])),
        (2, "b", "zone=y gpu=yes", None, AllowList::ANY),
        (3, "c", "zone=x gpu=yes", None, AllowList::ANY),
        (4, "d", "", Some("images"), AllowList::ANY),
    ] {
        let labels = labels(has);
        let queues = queue.into_iter().map(str::to_owned).collect();
        connect(
            &registry,
            index,
            SessionParams { labels, queues, namespaces, ..session_params(worker, 1) },
            &link,
        );
    }

    // Namespace, queue, required labels, preferred labels, worker to avoid.
    for (row, expected) in [
        (["default", "", "", "", ""], Some(1)),
        (["default", "", "gpu=yes", "", ""], Some(2)),
        (["default", "", "gpu=yes", "zone=x", ""], Some(3)),
        (["default", "", "gpu=no", "", ""], None),
        (["default", "", "", "", "a"], Some(2)),
        // The avoided worker is better than waiting.
        (["default", "", "zone=x gpu=yes", "", "c"], Some(3)),
        (["default", "", "", "zone=x", "a"], Some(3)),
        (["default", "images", "", "", ""], Some(4)),
        (["default", "mails", "", "", ""], None),
        (["shop", "", "", "", ""], Some(2)),
    ] {
        let [namespace, queue, require, prefer, avoid] = row;
        let named = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let demands = WorkerRequirements {
            worker: None,
            is_backfill: false,
            isolation: None,
            releases: None,
            namespace: namespace.to_owned(),
            queue: named(queue),
            placement: Placement { require: labels(require), prefer: labels(prefer) },
            avoid: named(avoid),
        };
        assert_eq!(registry.slots().choose_worker(&demands), expected.map(session), "{row:?}");
    }
}

#[test]
fn slot_is_released_only_with_the_matching_attempt_token() {
    let registry = registry();
    let (link, _rx) = Link::new();
    connect(&registry, 1, session_params("a", 1), &link);
    let mut slots = registry.slots();
    slots.hold_attempt(session(1), run(1), token(6), QuotaKey(0));
    for (ended, is_free) in [(Some(token(5)), false), (None, false), (Some(token(6)), true)] {
        slots.release(session(1), run(1), ended);
        assert_eq!(slots.choose_worker(&no_demands()).is_some(), is_free, "{ended:?}");
    }
}

#[test]
fn reservation_is_denied_while_ready_runs_may_need_the_slot() {
    let registry = registry();
    let (link, _rx) = Link::new();
    connect(&registry, 1, session_params("a", 1), &link);
    assert!(registry.reserve(&no_demands()).is_none(), "the dispatcher has not seen the slot");
    registry.slots().take_freed();
    registry.slots().set_backlog(true);
    assert!(registry.reserve(&no_demands()).is_none());
    registry.slots().set_backlog(false);
    drop(registry.reserve(&no_demands()).unwrap());
    assert_eq!(
        registry.slots().choose_worker(&no_demands()),
        None,
        "its attempt may be on the way"
    );
    registry.slots().end_reservations();
    assert_eq!(registry.slots().take_freed(), [session(1)].into());
}

#[tokio::test(start_paused = true)]
async fn only_a_message_that_was_sent_after_a_heartbeat_confirms_it() {
    let registry = registry();
    let first = Instant::now();
    let step = Duration::from_millis(1);
    let (link, mut rx) = Link::new();
    connect(&registry, 1, session_params("a", 1), &link);
    registry.record_heartbeat(session(1), &link, 7);
    tokio::time::advance(step).await;
    registry.record_heartbeat(session(1), &link, 8);
    for too_early in [None, Some(first), Some(first + step)] {
        assert_eq!(registry.confirm_heartbeats_before(too_early), Some(first));
        assert!(rx.try_recv().is_none());
    }
    assert_eq!(registry.confirm_heartbeats_before(Some(first + 2 * step)), None);
    assert_eq!(rx.try_recv().unwrap().heartbeat_ack.unwrap().seq, 8);
}

#[test]
fn leases_expire_without_a_confirmed_heartbeat() {
    let registry = registry();
    let (link, mut rx) = Link::new();
    connect(&registry, 1, session_params("a", 1), &link);

    let now = registry.clock.since_boot();
    let left = registry.time_until_next_expiry(now);
    registry.record_heartbeat(session(1), &link, 7);
    let beats = registry.take_heartbeats();
    assert!(!beats.is_empty() && registry.take_heartbeats().is_empty());
    assert_eq!(registry.time_until_next_expiry(now), left, "not yet confirmed");

    registry.confirm_heartbeats(beats);
    assert!(registry.time_until_next_expiry(now) > left);
    assert_eq!(rx.try_recv().unwrap().heartbeat_ack.unwrap().seq, 7);

    assert_eq!(first_expiry(&registry, registry.clock.since_boot()).0, 11);
    registry.record_heartbeat(session(1), &link, 8);
    registry.confirm_heartbeats(registry.take_heartbeats());
    assert!(rx.try_recv().is_none(), "too late");

    // Opened again by a connection that then broke: the new lease expires later, under the newer
    // opening.
    let newer = token(9);
    registry.restart_lease(session(1), newer);
    let (after, expiry) = first_expiry(&registry, registry.clock.since_boot());
    assert_eq!((after, expiry.opened_at_position), (11, newer));
}

#[test]
fn time_without_a_quorum_does_not_count_against_leases() {
    let registry = registry();
    let (link, mut rx) = Link::new();
    connect(&registry, 1, session_params("a", 1), &link);

    let outage = Duration::from_secs(120);
    let back = registry.clock.since_boot() + outage;
    let (after, first) = first_expiry(&registry, back);
    assert_eq!((after, first.silence.as_secs(), first.is_first), (12, 12, true));

    let silence = |ms, next_ms| WorkerContactLoss {
        since: sched_core::Timestamp::EPOCH,
        ms,
        next_ms,
        resume: None,
    };
    registry.schedule_next_expiry(session(1), first.opened_at_position, silence(12_000, 19_000));
    assert!(rx.try_recv().unwrap().refused.is_some());

    let back = back + first.silence + outage;
    let (after, second) = first_expiry(&registry, back);
    assert_eq!((after, second.silence.as_secs(), second.is_first), (5, 17, false));

    registry.schedule_next_expiry(session(1), first.opened_at_position, silence(17_000, 19_000));
    let (after, third) = first_expiry(&registry, back + WORKER_SILENCE_COMMIT_INTERVAL);
    assert_eq!((after, third.silence.as_secs()), (2, 19));
}

#[test]
fn a_large_fleet_gets_time_to_reconnect() {
    let registry = registry();
    let (link, _rx) = Link::new();
    for index in 1..=5000 {
        connect(&registry, index, session_params(&index.to_string(), 1), &link);
    }
    let back = registry.clock.since_boot() + Duration::from_secs(120);
    assert!(registry.expire_due_leases(back).is_empty());
    registry.record_heartbeat(session(7), &link, 1);
    registry.confirm_heartbeats(registry.take_heartbeats());
    let (after, expiry) = first_expiry(&registry, back);
    assert_eq!((after, expiry.session), (11, session(7)), "it was back, and fell silent");
    registry.remove(session(7), "");
    assert_eq!(first_expiry(&registry, back + Duration::from_secs(11)).0, 10);
}

/// Loses the quorum with 100 sessions. Then one worker reconnects in each second, for `seconds`.
/// Returns after how many seconds the first session expires.
fn first_expiry_while_workers_reconnect(seconds: u64) -> u64 {
    let now = Arc::new(Mutex::new(Duration::ZERO));
    let boot = now.clone();
    let clock = Clock::new(move || *boot.lock(), || sched_core::Timestamp::EPOCH);
    let registry = WorkerRegistry::load(&MemTables::new(), Arc::new(clock)).unwrap();
    let (link, _rx) = Link::new();
    let reconnect =
        |index: u64| connect(&registry, index, session_params(&index.to_string(), 1), &link);
    for index in 0..100 {
        reconnect(index);
    }

    let back = Duration::from_secs(120);
    for after in 0..100 {
        let time = back + Duration::from_secs(after);
        *now.lock() = time;
        if after < seconds {
            reconnect(after);
        }
        for index in 0..seconds.min(after) {
            registry.record_heartbeat(session(index), &link, after);
        }
        registry.confirm_heartbeats(registry.take_heartbeats());

        let is_due = registry.time_until_next_expiry(time) == Some(Duration::ZERO);
        let has_expired = !registry.expire_due_leases(time).is_empty();
        assert_eq!(is_due, has_expired, "after {after} s");
        if has_expired {
            return after;
        }
    }
    panic!("no session has expired");
}

#[test]
fn absent_workers_get_more_time_while_others_still_reconnect() {
    for (seconds, expected, case) in [
        (0, 12, "no worker reconnects"),
        (5, 12, "the others are back early"),
        (15, 17, "three seconds after the last one"),
        (99, 23, "at most twice the time"),
    ] {
        assert_eq!(first_expiry_while_workers_reconnect(seconds), expected, "{case}");
    }
}

#[tokio::test]
async fn end_of_term_redirects_workers_and_rejects_new_connections() {
    let registry = registry();
    let (link, mut rx) = Link::new();
    connect(&registry, 1, session_params("a", 1), &link);
    registry.close("n2:7400".into());
    assert_eq!(rx.try_recv().unwrap().redirect.unwrap().leader, "n2:7400");
    link.wait_closed().await;
    let (late, mut rx) = Link::new();
    assert!(!connect(&registry, 2, session_params("b", 1), &late));
    assert!(rx.try_recv().unwrap().redirect.is_some());
}

#[test]
fn progress_belongs_to_one_attempt() {
    let registry = registry();
    let (link, _rx) = Link::new();
    connect(&registry, 1, session_params("a", 2), &link);
    let progress = |attempt| registry.progress(run(1), token(attempt), session(1));
    let said = |message: &str| Progress { message: message.into(), ..Progress::default() };
    registry.record_progress(session(1), run(1), token(5), said("not held"));
    registry.slots().hold(session(1), run(1), &no_demands());
    assert_eq!(progress(5), None);
    registry.record_progress(session(1), run(1), token(5), said("half"));
    connect(&registry, 1, session_params("a", 2), &link);
    assert_eq!(progress(5), Some(said("half")), "kept across streams");
    assert_eq!(progress(6), None, "a different attempt");
    registry.slots().release(session(1), run(1), None);
    assert_eq!(progress(5), None);
}

#[test]
fn progress_reported_before_the_assignment_is_seen_is_kept() {
    let registry = registry();
    let (link, _rx) = Link::new();
    connect(&registry, 1, session_params("a", 2), &link);
    registry.slots().take_freed();
    let token = token(5);
    let is_known = |n| registry.progress(run(n), token, session(1)).is_some();
    let reservations = [(); 2].map(|()| registry.reserve(&no_demands()).unwrap());
    for n in 1..=3 {
        registry.record_progress(session(1), run(n), token, Progress::default());
    }
    assert_eq!([1, 2, 3].map(is_known), [true, true, false], "one for each slot");
    registry.slots().hold_attempt(session(1), run(1), token, QuotaKey(0));
    drop(reservations);
    registry.slots().end_reservations();
    assert_eq!([1, 2].map(is_known), [true, false], "only the first was assigned");
}
