//! The limits on the records that the group keys of one job can have.

use sched_core::Command;
use sched_core::ids::TaskRef;
use sched_core::jobs::group_keys::GroupKeyChange;
use sched_core::jobs::{CallOptions, NewCall};
use sched_core::limits::{CONFIGURED_GROUP_KEYS_MAX, LANES_PER_GROUP_KEY_MAX};

use super::{JOB, UNSET, World};

/// Returns the command that enqueues one call of a group key for each of these queues.
fn enqueue_for_queues(group_key: &str, queues: impl IntoIterator<Item = usize>) -> Command {
    let call_for = |queue| {
        let options = CallOptions {
            group_key: Some(group_key.into()),
            queue: Some(format!("q{queue}")),
            ..CallOptions::default()
        };
        NewCall { job: "a".into(), options, ..NewCall::default() }
    };
    let calls = queues.into_iter().map(call_for).collect();
    Command::Enqueue { namespace: "default".into(), calls, new_jobs: Vec::new() }
}

fn update(number: u32, change: GroupKeyChange) -> Command {
    Command::UpdateGroupKey { task: TaskRef::Id(JOB), group_key: format!("c{number}"), change }
}

#[test]
fn group_key_gets_no_lane_beyond_its_limit() {
    const MAX: usize = LANES_PER_GROUP_KEY_MAX;
    let mut world = World::new(1, &[]);

    // The limit must also count the new lanes of the same request or log entry.
    assert_eq!(world.apply(enqueue_for_queues("ann", 0..=MAX)), None);
    let entry = vec![enqueue_for_queues("ann", 0..MAX), enqueue_for_queues("ann", [MAX])];
    assert_eq!(world.apply_all(entry), None);
    assert_eq!(world.calls.len(), 1 + MAX);

    assert_eq!(world.apply(enqueue_for_queues("ann", [MAX])), None);
    assert!(world.apply(enqueue_for_queues("ann", [0])).is_some());
    assert!(world.apply(enqueue_for_queues("bob", [MAX])).is_some());
}

#[test]
fn job_has_settings_for_a_limited_number_of_keys() {
    const MAX: u32 = CONFIGURED_GROUP_KEYS_MAX;
    let pause = GroupKeyChange { is_paused: Some(true), ..GroupKeyChange::default() };
    let weight = GroupKeyChange { weight: Some(Some(2)), ..GroupKeyChange::default() };

    let mut world = World::new(1, &[]);
    assert!(world.apply_all((0..MAX).map(|number| update(number, pause)).collect()).is_some());

    assert_eq!(world.apply(update(MAX, pause)), None);
    assert!(world.apply(update(0, weight)).is_some());
    assert!(world.apply(update(0, UNSET)).is_some());
    assert!(world.apply(update(MAX, pause)).is_some());
}
