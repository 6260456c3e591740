use super::*;
use sched_core::ids::TaskId;
use sched_core::tables::MemTables;

fn run(n: u64) -> RunId {
    RunId::new(TaskId(n), 1)
}

fn anywhere(n: u64) -> Candidate {
    Candidate::anywhere(run(n))
}

fn opened(worker: &str, slots: u32) -> Opened {
    Opened {
        worker: worker.into(),
        journal: worker.bytes().map(u128::from).sum(),
        labels: BTreeMap::new(),
        slots,
        queues: BTreeSet::new(),
        namespaces: AllowList::ANY,
        draining: false,
        bound: Token { index: 1, position: 0 },
    }
}

fn session(index: u64) -> SessionId {
    SessionId(Token { index, position: 0 })
}

fn registry() -> Registry {
    Registry::load(&MemTables::new(), Arc::default()).unwrap()
}

/// Confirms the quorum once a second after `from`. Returns the first expiry, and after how many seconds it is due.
fn first_expiry(registry: &Registry, from: Duration) -> (u64, Expiry) {
    let due = |after| Some((after, registry.expired(from + Duration::from_secs(after)).pop()?));
    (0..1000).find_map(due).unwrap()
}

#[test]
fn runs_go_to_connected_workers_with_free_slots() {
    let registry = registry();
    assert!(registry.place(&[anywhere(1)]).is_empty());
    let (a, _rx_a) = Link::new();
    let (b, _rx_b) = Link::new();
    assert!(registry.link(session(1), opened("a", 1), &a) && registry.link(session(2), opened("b", 2), &b));
    let placed = registry.place(&[1, 2, 3, 4].map(anywhere));
    assert_eq!(placed.len(), 3, "one run per slot");
    assert_eq!(registry.free(), 0);
    registry.release(placed[0].session, placed[0].run);
    assert_eq!(registry.free(), 1);
    assert!(registry.is_name_taken("a", 1) && !registry.is_name_taken("a", u128::from(b'a')));
    registry.unlink(session(1), &a);
    assert!(
        !registry.is_name_taken("a", 1),
        "it may be the same worker with a new journal"
    );
    registry.unlink(session(2), &a);
    assert_eq!(registry.capacity().0, 1, "the end of an old connection has no effect");
    registry.drain(session(2), &a);
    assert!(!registry.contact(session(2)).unwrap().leaving, "nor has its goodbye");
    registry.drain(session(2), &b);
    assert_eq!(registry.free(), 0);
}

#[test]
fn a_worker_that_returns_during_its_expiry_gets_the_freed_slots() {
    let registry = registry();
    let (link, _rx) = Link::new();
    registry.link(session(1), opened("a", 3), &link);
    registry.holds(session(1), [run(1), run(2)]);
    assert_eq!(first_expiry(&registry, registry.clock.boot()).0, 11);
    // Run 1 was taken back by then.
    let (newer, _rx_newer) = Link::new();
    registry.link(session(1), opened("a", 3), &newer);
    registry.holds(session(1), [run(2)]);
    assert_eq!(registry.free(), 2);
}

#[test]
fn leases_expire_without_a_confirmed_heartbeat() {
    let registry = registry();
    let (link, mut rx) = Link::new();
    registry.link(session(1), opened("a", 1), &link);
    let now = registry.clock.boot();
    let left = registry.until_expiry(now);
    registry.heartbeat(session(1), &link, 7);
    let beats = registry.take_beats();
    assert!(!beats.is_empty() && registry.take_beats().is_empty());
    assert_eq!(registry.until_expiry(now), left, "not yet confirmed");
    registry.confirm(beats);
    assert!(registry.until_expiry(now) > left);
    assert_eq!(rx.try_recv().unwrap().unwrap().heartbeat_ack.unwrap().seq, 7);
    assert_eq!(first_expiry(&registry, registry.clock.boot()).0, 11);
    registry.heartbeat(session(1), &link, 8);
    registry.confirm(registry.take_beats());
    assert!(rx.try_recv().is_err(), "too late");
    // Opened again by a connection that then broke: the new lease expires later, under the newer opening.
    let newer = Token { index: 9, position: 0 };
    registry.opened_again(session(1), newer);
    let (after, expiry) = first_expiry(&registry, registry.clock.boot());
    assert_eq!((after, expiry.bound), (11, newer));
}

#[test]
fn time_without_a_quorum_is_no_silence() {
    let registry = registry();
    let (link, mut rx) = Link::new();
    registry.link(session(1), opened("a", 1), &link);
    let outage = Duration::from_secs(120);
    let back = registry.clock.boot() + outage;
    let (after, first) = first_expiry(&registry, back);
    assert_eq!((after, first.silence.as_secs(), first.is_first), (11, 11, true));
    let silence = |ms, next_ms| Silence {
        since: sched_core::Timestamp::EPOCH,
        ms,
        next_ms,
        resume: None,
    };
    registry.stays_silent(session(1), first.bound, silence(11_000, 18_000));
    assert!(rx.try_recv().unwrap().unwrap().refused.is_some());
    let back = back + first.silence + outage;
    let (after, second) = first_expiry(&registry, back);
    assert_eq!((after, second.silence.as_secs(), second.is_first), (5, 16, false));
    registry.stays_silent(session(1), first.bound, silence(16_000, 18_000));
    let (after, third) = first_expiry(&registry, back + RECORD_EVERY);
    assert_eq!((after, third.silence.as_secs()), (2, 18));
}

#[tokio::test]
async fn end_of_term_redirects_workers_and_rejects_new_links() {
    let registry = registry();
    let (link, mut rx) = Link::new();
    registry.link(session(1), opened("a", 1), &link);
    registry.close("n2:7400".into());
    assert_eq!(rx.try_recv().unwrap().unwrap().redirect.unwrap().leader, "n2:7400");
    link.gone().await;
    let (late, mut rx) = Link::new();
    assert!(!registry.link(session(2), opened("b", 1), &late));
    assert!(rx.try_recv().unwrap().unwrap().redirect.is_some());
}

#[test]
fn progress_belongs_to_one_attempt() {
    let registry = registry();
    let (link, _rx) = Link::new();
    registry.link(session(1), opened("a", 2), &link);
    let token = |index| Token { index, position: 0 };
    let said = |message: &str| Progress {
        message: message.into(),
        ..Progress::default()
    };
    registry.note_progress(session(1), run(1), token(5), said("not held"));
    registry.holds(session(1), [run(1)]);
    assert_eq!(registry.progress(run(1), token(5), session(1)), None);
    registry.note_progress(session(1), run(1), token(5), said("half"));
    registry.link(session(1), opened("a", 2), &link);
    assert_eq!(
        registry.progress(run(1), token(5), session(1)),
        Some(said("half")),
        "kept across streams"
    );
    assert_eq!(
        registry.progress(run(1), token(6), session(1)),
        None,
        "a different attempt"
    );
    registry.release(session(1), run(1));
    assert_eq!(registry.progress(run(1), token(5), session(1)), None);
}
