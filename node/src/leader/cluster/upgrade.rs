//! Raises the cluster's feature level once all members support a higher level. The leader first
//! waits for a day, unless an operator requests the upgrade earlier. Until the level is raised,
//! every member can be rolled back to the previous release.

use std::sync::Arc;
use std::time::Duration;

use sched_core::Timestamp;
use sched_core::command::Command;
use sched_core::limits::UPGRADE_AFTER_MS;
use sched_core::tables::SchedulerMetadata;
use sched_core::tables::level::SUPPORTED_FEATURE_LEVEL_MAX;

use crate::leader::LeaderTerm;

/// How often to check which feature level the members support.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Checks regularly whether the feature level can be raised, until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    loop {
        term.clock.tick(CHECK_INTERVAL).await;

        let Ok(supported) = highest_common_feature_level(&term) else {
            continue;
        };
        let meta = term.metadata();
        let Some(command) = plan_feature_level_upgrade(&meta, supported, term.clock.now()) else {
            continue;
        };

        tracing::info!(
            level = meta.level,
            supported,
            term = term.number,
            "changing the feature level"
        );
        term.try_propose(vec![command], "feature level not changed, retrying").await;
    }
}

/// Returns the highest feature level that all members support.
///
/// # Errors
/// Fails if any members are unreachable or have not reported their level. The error lists these
/// members.
pub(crate) fn highest_common_feature_level(term: &LeaderTerm) -> Result<u32, Vec<String>> {
    let replicas = term.replicas.lock();
    let this_node = term.replica.node();
    let mut lowest_level = SUPPORTED_FEATURE_LEVEL_MAX;
    let mut silent_members = Vec::new();

    for member in term.replica.members().into_iter().filter(|member| member.node != this_node) {
        match replicas.get(&member.node.0) {
            Some(replica) if member.reachable == Some(true) => {
                lowest_level = lowest_level.min(replica.supported_level)
            }
            _ => silent_members.push(format!("{} ({})", member.name, member.node)),
        }
    }

    if silent_members.is_empty() { Ok(lowest_level) } else { Err(silent_members) }
}

/// Returns the command that raises the feature level, or that starts or cancels the wait before an
/// upgrade. `supported` is the highest level that all members support.
fn plan_feature_level_upgrade(
    meta: &SchedulerMetadata,
    supported: u32,
    now: Timestamp,
) -> Option<Command> {
    let planned_upgrade = meta.next_level.filter(|(level, _)| *level == supported);
    let is_due =
        planned_upgrade.is_some_and(|(_, since)| now.millis_since(since) >= UPGRADE_AFTER_MS);

    // A new cluster is upgraded at once, because it has no data that an older release would have to
    // read.
    let is_new = meta.level == 0;
    if supported > meta.level && (is_new || is_due) {
        return Some(Command::Upgrade { level: supported, now: true });
    }

    // Otherwise make sure that the planned upgrade matches what the members support.
    let has_nothing_to_plan = meta.next_level.is_none() && supported <= meta.level;
    if planned_upgrade.is_some() || has_nothing_to_plan {
        return None;
    }
    Some(Command::Upgrade { level: supported.max(meta.level), now: false })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_level_rises_a_day_after_all_members_support_it() {
        let day = Timestamp::from_millis(UPGRADE_AFTER_MS);
        let meta = |level, next_level| SchedulerMetadata {
            level,
            next_level,
            ..SchedulerMetadata::default()
        };
        let soon = Some((2, Timestamp::from_millis(1)));
        let since = Some((2, Timestamp::EPOCH));

        for (meta, supported, expected) in [
            (meta(0, None), 1, Some((1, true))),
            (meta(1, None), 1, None),
            (meta(1, None), 2, Some((2, false))),
            (meta(1, soon), 2, None),
            (meta(1, since), 2, Some((2, true))),
            // A member went back to the old release.
            (meta(1, since), 1, Some((1, false))),
            // This leader has an older release than the cluster once had.
            (meta(2, None), 1, None),
        ] {
            let found =
                plan_feature_level_upgrade(&meta, supported, day).map(|command| match command {
                    Command::Upgrade { level, now } => (level, now),
                    other => panic!("{other:?}"),
                });
            assert_eq!(found, expected, "{meta:?} {supported}");
        }
    }
}
