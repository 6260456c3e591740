use sched_core::Timestamp;
use sched_core::calendar::SourceStatus;
use sched_core::tables::SchedulerMetadata;
use sched_proto::v1::Severity::{self, Error, Note, Warning};

use super::*;
use crate::testing::healthy_voter;

/// Returns a cluster in which each figure is at the last value that is healthy.
fn healthy_cluster() -> Snapshot {
    let member = |id| MemberHealth {
        member: Member {
            lag_entries: Some(LAG_ENTRIES_MAX),
            ..healthy_voter(id, &format!("n{id}"))
        },
        disk_low: false,
        worker_fault: None,
        clock_ahead_ms: Some(SKEW_WARNING_MS),
        zone_data: Some("2026b (system)".into()),
    };
    Snapshot {
        meta: SchedulerMetadata { slots: 1, ready: 1, ..Default::default() },
        members: (1..=3).map(member).collect(),
        replica_hashes: [(0, points(&[(1, 7)]))].into(),
        calendar_sources: vec![(
            "shop".into(),
            "days".into(),
            SourceStatus::after_success(Timestamp::EPOCH),
        )],
        request_keys: vec![("shop".into(), 79)],
        request_keys_max: 100,
        ..Snapshot::default()
    }
}

#[test]
fn each_fault_reaches_check_status_alarms_and_ping_as_documented() {
    /// A fault, words of its finding, its severity in `check`, its id in `status`, the seconds
    /// until its alarm, and whether the ping stops.
    type Case =
        (fn(&mut Snapshot), &'static str, Severity, Option<&'static str>, Option<u64>, bool);
    #[rustfmt::skip]
    let cases: &[Case] = &[
        (|s| s.quorum_error = Some("timeout".into()),
         "no quorum", Error, Some("quorum"), None, true),
        (|s| s.meta.shutdown = Some("move".into()),
         "shut down", Note, Some("shutdown"), None, true),
        (|s| s.clocks_disagree = true,
         "clocks agrees", Error, Some("clocks"), Some(60), true),
        (|s| s.is_overdue = true,
         "have been due", Warning, None, None, true),
        (|s| s.rejects_work = true,
         "new work is rejected", Error, Some("disks"), None, false),
        (|s| s.meta.slots = 0,
         "no worker", Error, Some("workers"), None, false),
        (|s| s.are_slots_full = true,
         "no slot", Warning, None, None, false),
        (|s| s.members[0].member.reachable = Some(false),
         "does not answer", Error, Some("down:n1"), Some(300), false),
        (|s| s.members[0].member.refuses = Some("why".into()),
         "refuses", Error, Some("down:n1"), Some(300), false),
        (|s| s.members[0].member.needs_snapshot = true,
         "snapshot", Warning, Some("behind:n1"), Some(300), false),
        (|s| s.members[0].member.lag_entries = Some(20_001),
         "behind", Warning, Some("behind:n1"), Some(60), false),
        (|s| s.members[0].disk_low = true,
         "disk of node n1", Error, Some("disk:n1"), Some(10), false),
        (|s| s.members[0].worker_fault = Some(Default::default()),
         "no runs", Error, Some("worker:n1"), Some(60), false),
        (|s| s.members[0].clock_ahead_ms = Some(-501),
         "behind leader time", Error, Some("clock:n1"), Some(60), false),
        (|s| s.members[0].clock_ahead_ms = Some(500),
         "ahead of leader time", Warning, None, None, false),
        (|s| s.members[0].member.voter = false,
         "two voters", Warning, None, None, false),
        (|s| s.members[0].zone_data = Some("2026a".into()),
         "2026a, 2026b", Warning, None, None, false),
        (|s| s.now = Timestamp::MAX,
         "more than a year old", Warning, None, None, false),
        (|s| s.replica_hashes.extend([(2, points(&[(1, 8)]))]),
         "leader, n2", Error, Some("replicas"), Some(0), false),
        (|s| s.calendar_sources[0].2.failures = 3,
         "its source", Warning, Some("calendar:shop/days"), Some(0), false),
        (|s| s.request_keys[0].1 = 80,
         "80 of its 100", Error, Some("request_keys:shop"), Some(0), false),
    ];

    assert!(examine(&healthy_cluster()).is_empty());
    for &(inject, words, severity, id, alarm_after_s, stops_ping) in cases {
        let mut snapshot = healthy_cluster();
        inject(&mut snapshot);
        let found = examine(&snapshot);
        let [finding] = &found[..] else { panic!("{words}: {found:?}") };

        assert!(finding.text.contains(words), "{words}: {finding:?}");
        assert_eq!(finding.for_check().severity(), severity, "{words}");
        assert_eq!(
            finding.for_status().map(|problem| problem.id),
            id.map(|id| format!("cluster:{id}")),
            "{words}"
        );
        assert_eq!(finding.grace_period().map(|period| period.as_secs()), alarm_after_s, "{words}");
        assert_eq!(finding.stops_ping(), stops_ping, "{words}");
    }
}

#[test]
fn alarm_about_a_down_node_names_its_watched_jobs() {
    let mut snapshot = healthy_cluster();
    snapshot.members[0].member.reachable = Some(false);
    snapshot.machines.absent.push("n1".to_owned());

    let [finding] = &examine(&snapshot)[..] else { panic!("expected one finding") };
    assert!(finding.text.contains("its cron jobs"), "{}", finding.text);
}

fn points(list: &[(u64, u64)]) -> Vec<ComparePoint> {
    let point =
        |(log_index, hash): &(u64, u64)| ComparePoint { log_index: *log_index, hash: *hash };
    list.iter().map(point).collect()
}

#[test]
fn replicas_are_compared_at_the_newest_common_index() {
    type Case = (&'static [&'static [(u64, u64)]], Option<&'static str>);
    let cases: [Case; 7] = [
        (&[&[(1, 7), (2, 8)], &[(2, 8)], &[(2, 8), (3, 9)]], None),
        // Nothing in common.
        (&[&[(1, 7)], &[(2, 8)]], None),
        (&[&[], &[(0, 1)], &[(0, 2)]], None),
        (&[&[(2, 8)], &[(2, 8)], &[(2, 5)]], Some("at log entry 2: n2")),
        (&[&[(2, 5)], &[(2, 8)], &[(2, 8)]], Some("at log entry 2: the leader")),
        (&[&[(2, 5)], &[(2, 8)]], Some("the leader, n1")),
        // It was replaced since.
        (&[&[(2, 8), (3, 9)], &[(2, 5), (3, 9)]], None),
    ];

    for (lists, expected) in cases {
        let replicas = (0..).zip(lists.iter().map(|list| points(list))).collect();
        let found = find_diverged_replicas(&replicas, |node| format!("n{node}"))
            .map(|problem| problem.text);
        match expected {
            None => assert_eq!(found, None),
            Some(part) => {
                assert!(found.as_ref().is_some_and(|found| found.contains(part)), "{found:?}")
            }
        }
    }
}
