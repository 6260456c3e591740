use std::sync::atomic::AtomicI64;

use futures::FutureExt;
use sched_core::calendar::CalendarSpec;
use sched_core::schedule::{Bounds, DstPolicy, Interval, Schedule};
use sched_core::task::{EncodedAction, MissedRunPolicy, Policy, TaskSpec};

use super::*;
use crate::testing::{TestState, fire_command, fire_item, submit_command};

impl TestState {
    fn submit(&mut self, now: i64, schedule: Schedule, first: i64) -> TaskId {
        self.submit_with(now, schedule, first, Policy::default(), Bounds::default())
    }

    fn submit_with(
        &mut self,
        now: i64,
        schedule: Schedule,
        first: i64,
        policy: Policy,
        bounds: Bounds,
    ) -> TaskId {
        let spec = TaskSpec { bounds, ..TaskSpec::new(schedule, EncodedAction::default()) };
        match self.apply(now, submit_command(spec, policy, NextRun::At(at(first)))) {
            Reply::Task { id, .. } => id,
            other => panic!("{other:?}"),
        }
    }

    /// Submits a periodic task and creates its run that is due at 1000. The search for the next one
    /// gives up until 7000.
    fn submit_with_abandoned_search(&mut self) -> TaskId {
        let task = self.submit(0, every(1000), 1000);
        let next = NextRun::GaveUp { retry_at: at(7000), searched_until: at(90_000) };
        self.apply(1000, fire_command(vec![fire_item(task, at(1000), next)]));
        task
    }

    fn plan(&self, planner: &mut Planner, head: i64, now: i64) -> DueBatch {
        planner
            .plan_due_batch(&self.tables, [(0, at(head))].into(), at(now), false, Selection::Front)
            .unwrap()
    }
}

impl DueBatch {
    fn next_due(&self) -> Option<Timestamp> {
        self.heads.values().min().copied()
    }
}

fn at(ms: i64) -> Timestamp {
    Timestamp::from_millis(ms)
}

fn missed_policy(missed: MissedRunPolicy) -> Policy {
    Policy { missed, ..Policy::default() }
}

fn planner() -> Planner {
    Planner::new(Arc::new(SystemZones::open()))
}

fn every(ms: u64) -> Schedule {
    Schedule::Every { every_ms: ms, anchor: Timestamp::EPOCH }
}

/// Fires four rounds of hourly tasks that are due at once, at these times, and returns how many are
/// missed. Each round has a new leader.
fn missed_in_burst(rounds: [i64; 4]) -> u64 {
    const HOUR_MS: i64 = 3_600_000;
    let mut cluster = TestState::default();
    for _ in 0..4 * ITEMS_PER_COMMAND_MAX {
        let policy = missed_policy(MissedRunPolicy::Skip);
        cluster.submit_with(0, every(HOUR_MS.unsigned_abs()), HOUR_MS, policy, Bounds::default());
    }

    for now in rounds.map(|seconds| HOUR_MS + 1000 * seconds) {
        let round = cluster.plan(&mut planner(), 0, now);
        let leader_since = at(now);
        let items = round.fires.clone();
        let Reply::Fired { runs, refused: 0, .. } =
            cluster.apply(now, Command::Fire { leader_since, items })
        else {
            panic!("not fired at {now}");
        };
        for run in runs {
            let run = state::read_run(&cluster.tables, run).unwrap().unwrap();
            assert_eq!(run.origin, sched_core::run::RunOrigin::Scheduled);
        }
        cluster.apply(now, round.burst_command().unwrap());
    }

    state::read_counters_and_flags(&cluster.tables).unwrap().missed
}

// Tier: ci.
#[test]
fn occurrences_are_missed_after_an_outage_but_not_during_a_backlog() {
    let round = ITEMS_PER_COMMAND_MAX as u64;
    for (rounds, missed) in [
        ([0, 14, 28, 42], 0),
        ([14, 28, 42, 56], 0),
        ([0, 14, 29, 30], 2 * round),
        ([15, 16, 17, 18], 4 * round),
    ] {
        assert_eq!(missed_in_burst(rounds), missed, "rounds at {rounds:?} s");
    }
}

/// Fires a task that is due every 10 s, after it has waited in a burst until `now`. Returns how
/// many occurrences are missed.
fn missed_after_burst(now: i64, finish_within_ms: Option<u64>) -> u64 {
    let mut cluster = TestState::default();
    let mut policy = missed_policy(MissedRunPolicy::Skip);
    policy.run.finish_within_ms = finish_within_ms;
    cluster.submit_with(0, every(10_000), 10_000, policy, Bounds::default());
    for time in (10_000..=now).step_by(10_000) {
        cluster.apply(time, Command::Burst { has_more: true });
    }

    loop {
        let round = cluster.plan(&mut planner(), 0, now);
        let Some(burst) = round.burst_command() else {
            assert!(round.fires.is_empty(), "the burst has ended too early");
            return state::read_counters_and_flags(&cluster.tables).unwrap().missed;
        };
        cluster.apply(now, fire_command(round.fires));
        cluster.apply(now, burst);
    }
}

#[test]
fn a_frequent_task_catches_up_after_a_backlog_within_limits() {
    assert_eq!(missed_after_burst(60_000, None), 0);
    assert_eq!(missed_after_burst(60_000, Some(20_000)), 4, "too late to finish");
    assert_eq!(missed_after_burst(960_000, None), 4, "more than 15 minutes and 15 s late");
}

#[test]
fn due_tasks_are_fired_and_the_next_due_time_sets_the_timer() {
    let mut cluster = TestState::default();
    let once = cluster.submit(0, Schedule::At(at(1000)), 1000);
    let often = cluster.submit(0, every(1000), 1000);
    cluster.submit(0, Schedule::At(at(5000)), 5000);
    let mut planner = planner();
    let round = cluster.plan(&mut planner, 0, 999);
    assert!(round.is_empty() && round.next_due() == Some(at(1000)));

    let round = cluster.plan(&mut planner, 0, 1000);
    let tasks: Vec<TaskId> = round.fires.iter().map(|item| item.task).collect();
    assert_eq!(tasks, [once, often]);
    assert_eq!(round.assignable_runs.len(), 2, "both can be assigned in the same log entry");
    assert_eq!(round.next_due(), Some(at(5000)));
    let fired = cluster.apply(1000, fire_command(round.fires));
    assert_eq!(
        fired,
        Reply::Fired {
            runs: round.assignable_runs.into_iter().map(|(run, _)| run).collect(),
            refused: 0,
            missed: 0,
            closed: 0
        }
    );

    let round = cluster.plan(&mut planner, 1000, 1000);
    assert!(
        round.is_empty() && round.next_due() == Some(at(2000)),
        "the periodic task is due again"
    );
    let round = cluster.plan(&mut planner, 1000, 2000);
    assert!(
        round.assignable_runs.is_empty(),
        "its run is still live: the overlap policy skips the next one"
    );
    assert_eq!(round.fires.len(), 1);
}

#[test]
fn due_tasks_beyond_the_batch_limit_go_into_the_next_batch() {
    let mut cluster = TestState::default();
    for n in 0..ITEMS_PER_COMMAND_MAX as i64 + 10 {
        cluster.submit(0, Schedule::At(at(n)), n);
    }
    let mut planner = planner();
    let round = cluster.plan(&mut planner, 0, 10_000);
    assert!(round.full && round.len() == ITEMS_PER_COMMAND_MAX);
    let last = round.next_due().unwrap();
    cluster.apply(10_000, fire_command(round.fires));
    let round = cluster.plan(&mut planner, last.as_millis(), 10_000);
    assert!(!round.full && round.len() == 10);
}

#[test]
fn a_pause_ends_at_its_time() {
    let mut cluster = TestState::default();
    let id = cluster.submit(0, every(1000), 1000);
    let pause =
        Command::Pause { task: TaskRef::Id(id), until: Some(at(3500)), note: String::new() };
    cluster.apply(0, pause);
    let mut planner = planner();
    let round = cluster.plan(&mut planner, 0, 3000);
    assert!(round.is_empty() && round.next_due() == Some(at(3500)));
    let mut round = cluster.plan(&mut planner, 0, 3600);
    cluster.apply(3600, round.others.remove(0));
    assert_eq!(
        cluster.plan(&mut planner, 3600, 3600).next_due(),
        Some(at(4000)),
        "missed occurrences are not made up for"
    );
}

#[test]
fn abandoned_next_run_search_continues_later() {
    let mut cluster = TestState::default();
    cluster.submit_with_abandoned_search();
    let mut planner = planner();
    let round = cluster.plan(&mut planner, 1000, 7000);
    let [Command::SearchedAgain { next, .. }] = round.others.as_slice() else {
        panic!("{:?}", round.others)
    };
    assert_eq!(*next, NextRun::At(at(91_000)));
}

#[test]
fn nothing_is_fired_during_a_shutdown_or_while_clocks_differ() {
    let mut cluster = TestState::default();
    cluster.submit(0, Schedule::At(at(1)), 1);
    let mut planner = planner();
    let held = planner
        .plan_due_batch(&cluster.tables, [(0, at(0))].into(), at(10), true, Selection::Front)
        .unwrap();
    assert!(held.is_suspended && held.is_empty());
    cluster.apply(5, Command::Shutdown { message: "m".into() });
    let round = cluster.plan(&mut planner, 0, 10);
    assert!(round.is_suspended && round.is_empty());
}

#[test]
fn missing_time_zone_delays_next_run_search_but_not_the_due_run() {
    let mut cluster = TestState::default();
    let id = submit_with_missing_zone(&mut cluster, Policy::default());
    let round = cluster.plan(&mut planner(), 0, 1500);
    assert_eq!(round.fires[0].task, id);
    assert_eq!(round.fires[0].runs, [at(1000)]);
    assert!(matches!(round.fires[0].next, NextRun::GaveUp { .. }));
}

#[test]
fn higher_priority_task_overtakes_a_backlog_of_due_tasks() {
    let mut cluster = TestState::default();
    let mut submit = |priority, due| {
        let mut policy = Policy::default();
        policy.run.priority = priority;
        cluster.submit_with(0, Schedule::At(at(due)), due, policy, Bounds::default())
    };
    let burst: Vec<TaskId> = (0..2 * ITEMS_PER_COMMAND_MAX).map(|_| submit(-1, 1000)).collect();
    let plain = submit(0, 1200);
    let urgent = submit(100, 1500);
    submit(100, 9000);

    let wake = TickerWaker::default();
    wake.request_full_scan();
    let round = planner()
        .plan_due_batch(
            &cluster.tables,
            wake.take_due_priorities(at(1500)),
            at(1500),
            false,
            Selection::Front,
        )
        .unwrap();
    let fired: Vec<TaskId> = round.fires.iter().map(|item| item.task).collect();
    assert_eq!(fired[..3], [urgent, plain, burst[0]]);
    assert_eq!(round.heads, [(-1, at(1000)), (100, at(9000))].into());

    // Once the backlog has begun, they get a batch of their own, for which the backlog waits a
    // moment.
    wake.request_full_scan();
    let heads = wake.take_due_priorities(at(1500));
    let round = planner()
        .plan_due_batch(&cluster.tables, heads, at(1500), false, Selection::Above(-1))
        .unwrap();
    assert_eq!(round.fires.iter().map(|item| item.task).collect::<Vec<_>>(), [urgent, plain]);
    assert!(round.full && highest_due_priority(&round.heads, at(1500)) == Some(-1));

    wake.merge_earliest_due_times(round.heads);
    for (backlog, now, wait_ms) in [
        (-1, 8899, None),
        (-1, 8900, Some(100)),
        (-1, 9001, Some(0)),
        (100, 9000, None),
        (i8::MAX, 9000, None),
    ] {
        assert_eq!(
            wake.time_until_urgent(backlog, at(now)),
            wait_ms.map(Duration::from_millis),
            "{backlog} at {now}"
        );
    }
}

#[test]
fn turns_reach_each_namespace_behind_a_backlog_and_leave_its_order_alone() {
    let mut cluster = TestState::default();
    let mut submit = |namespace: &str, priority, due| {
        let mut spec = TaskSpec::new(Schedule::At(at(due)), EncodedAction::default());
        let mut policy = Policy::default();
        spec.namespace = namespace.to_owned();
        policy.run.priority = priority;
        match cluster.apply(0, submit_command(spec, policy, NextRun::At(at(due)))) {
            Reply::Task { id, .. } => id,
            other => panic!("{other:?}"),
        }
    };

    // More than one turn searches.
    for _ in 0..5 * ITEMS_PER_COMMAND_MAX {
        submit("shop", 1, 1000);
    }
    let beside = submit("bank", 1, 1500);
    let below = [("bank", 0, 1000), ("bank", 0, 1100), ("blog", -1, 900), ("blog", -1, 2001)];
    let [first, second, of_blog, _not_due] =
        below.map(|(namespace, priority, due)| submit(namespace, priority, due));

    let mut planner = planner();
    let heads = BTreeMap::from([-1, 0, 1, 2].map(|priority| (priority, at(0))));
    for expected in [&[beside][..], &[first, of_blog, second], &[beside]] {
        let round = planner.plan_due_batch(
            &cluster.tables,
            heads.clone(),
            at(2000),
            false,
            Selection::OtherNamespaces,
        );
        let round = round.unwrap();
        assert_eq!(round.fires.iter().map(|item| item.task).collect::<Vec<_>>(), expected);
        assert_eq!(round.heads, heads);
    }
}

#[test]
fn only_the_earliest_entry_of_a_priority_wakes_the_ticker() {
    let wake = TickerWaker::default();
    for (priority, due, is_woken) in [(0, 5, true), (0, 3, true), (0, 4, false), (1, 9, true)] {
        wake.notify_due(priority, at(due));
        assert_eq!(wake.notify.notified().now_or_never().is_some(), is_woken, "{due}");
    }
    assert_eq!(wake.take_due_priorities(at(8)), [(0, at(3))].into());
    // An entry arrives during the round.
    wake.notify_due(0, at(6));
    wake.merge_earliest_due_times([(0, at(7))].into());
    assert_eq!(wake.take_due_priorities(at(9)), [(0, at(6)), (1, at(9))].into());
}

#[tokio::test(start_paused = true)]
async fn ticker_wakes_soon_for_tasks_that_became_due_during_suspend() {
    const HOUR_MS: i64 = 3_600_000;
    let now_ms = Arc::new(AtomicI64::new(0));
    let wall_ms = now_ms.clone();
    let clock = Clock::new(|| Duration::ZERO, move || at(wall_ms.load(Ordering::Relaxed)));
    let wake = TickerWaker::default();
    let began = tokio::time::Instant::now();
    wake.merge_earliest_due_times([(0, at(HOUR_MS))].into());
    let mut sleeping = Box::pin(sleep_until_due(&clock, &wake));
    assert!(futures::poll!(&mut sleeping).is_pending());
    // The timers have stood still.
    now_ms.store(HOUR_MS, Ordering::Relaxed);
    sleeping.await;
    assert!(began.elapsed() < Duration::from_secs(10), "{:?}", began.elapsed());
}

/// Submits a task with a missing time zone, due at 1000.
fn submit_with_missing_zone(cluster: &mut TestState, policy: Policy) -> TaskId {
    let cron = Schedule::Cron {
        expr: "0 9 * * *".into(),
        zone: "Mars/Olympus".into(),
        dst: DstPolicy::Shift,
    };
    cluster.submit_with(0, cron, 1000, policy, Bounds::default())
}

#[test]
fn missed_policy_applies_when_the_schedule_does_not_compile() {
    for (missed, late_ms, runs) in [
        (MissedRunPolicy::Latest, 500, true),
        (MissedRunPolicy::Latest, 20_000, true),
        (MissedRunPolicy::Skip, 14_000, true),
        (MissedRunPolicy::Skip, 20_000, false),
        (MissedRunPolicy::Latest, 4_000_000, false),
    ] {
        let mut cluster = TestState::default();
        let id = submit_with_missing_zone(&mut cluster, missed_policy(missed));
        let round = cluster.plan(&mut planner(), 0, 1000 + late_ms);
        let item = &round.fires[0];
        assert_eq!((item.task, !item.runs.is_empty()), (id, runs), "{missed:?}, {late_ms} ms late");
        assert_eq!(item.missed.is_none(), runs);
        assert!(matches!(item.next, NextRun::GaveUp { .. }));
    }
}

#[test]
fn refused_occurrences_are_not_counted() {
    let mut cluster = TestState::default();
    let policy = missed_policy(MissedRunPolicy::Skip);
    cluster.submit_with(0, every(10_000), 10_000, policy, Bounds::default());
    let items = cluster.plan(&mut planner(), 0, 100_000).fires;
    let missed = items[0].missed.as_ref().unwrap().count;
    let counters = Counters::default();
    // The plan is proposed again, as after a lost reply.
    for refused in [0, 1] {
        let reply = cluster.apply(100_000, fire_command(items.clone()));
        assert_eq!(record_fire_result(&counters, 1, items.len(), Some(Ok(reply))), refused);
        assert_eq!(counters.missed.get(), missed);
    }
}

#[test]
fn next_run_search_is_retried_even_after_a_shutdown() {
    let mut cluster = TestState::default();
    let id = cluster.submit_with_abandoned_search();
    cluster.apply(2000, Command::Shutdown { message: String::new() });
    cluster.submit(2000, every(1000), 3000);
    cluster.apply(2500, Command::Start);
    let mut planner = planner();
    let mut round = cluster.plan(&mut planner, 1000, 7000);
    assert_eq!(round.others.len(), 1);
    cluster.apply(7000, round.others.remove(0));
    let round = cluster.plan(&mut planner, 7000, 7000);
    assert!(
        round.is_empty() && round.next_due() == Some(at(91_000)),
        "found, and not searched again"
    );
    let status = state::read_task_status(&cluster.tables, id).unwrap().unwrap();
    assert_eq!(status.generation, 1, "the task's definition is unchanged");
}

#[test]
fn a_changed_calendar_applies_to_run_times_computed_earlier() {
    let mut cluster = TestState::default();
    let set = |from: i64, to: i64| Command::SetCalendar {
        namespace: "default".into(),
        name: "holidays".into(),
        calendar: Box::new(CalendarSpec::new(
            String::new(),
            "UTC".into(),
            Vec::new(),
            vec![Interval { from: at(from), to: at(to) }],
        )),
        generation: None,
    };
    cluster.apply(0, set(900_000, 1_000_000));
    let bounds = Bounds { calendars: vec!["holidays".into()], ..Bounds::default() };
    let id = cluster.submit_with(0, every(1000), 1000, Policy::default(), bounds);

    let mut planner = planner();
    let open = cluster.plan(&mut planner, 0, 1000);
    assert_eq!(open.fires[0].runs, [at(1000)]);

    // The calendar changes between the plan and its log entry: the plan is rejected and computed
    // again.
    cluster.apply(1000, set(1000, 3000));
    let refused = cluster.apply(1000, fire_command(open.fires));
    assert_eq!(refused, Reply::Fired { runs: Vec::new(), refused: 1, missed: 0, closed: 0 });
    let closed = cluster.plan(&mut planner, 0, 2500);
    assert!(closed.assignable_runs.is_empty() && closed.fires[0].runs.is_empty());
    let recorded = cluster.apply(2500, fire_command(closed.fires));
    assert!(matches!(recorded, Reply::Fired { closed: 2, .. }), "{recorded:?}");

    // The calendar reopens early: the next occurrence runs.
    cluster.apply(2600, set(1000, 2900));
    let round = cluster.plan(&mut planner, 2500, 3000);
    assert_eq!((round.fires[0].task, round.fires[0].runs.as_slice()), (id, &[at(3000)][..]));
}
