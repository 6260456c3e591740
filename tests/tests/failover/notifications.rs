//! Notifications and alarms arrive although nodes fail.

use std::time::Duration;

use anyhow::ensure;
use sched_tests::hook::Hook;
use sched_tests::{Plan, scenario};

/// Timeout for a notification: an election, and some attempts.
const NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for an alarm, which needs half a minute without a quorum.
const ALARM_LIMIT: Duration = Duration::from_secs(90);

#[test]
fn pending_notification_is_delivered_after_leader_kill() {
    let plan = Plan::nodes(3)
        .with_option("--web-url", "https://sched.example.org")
        .with_option("--allow-actions", "sample");
    scenario(plan, Duration::from_secs(120), async |cluster| {
        let hook = Hook::start().await?;
        hook.set_accepting(false);
        let fails =
            |name| ["--name", name, "--tries", "1", "--notify", &hook.url, "--sample", "fail"];
        cluster.enqueue(&fails("first")).await?;
        let refused = hook
            .wait_for_notification("a first attempt", NOTIFICATION_TIMEOUT, |one| !one.accepted)
            .await?;
        ensure!(
            !refused.key.is_empty() && refused.problems() == ["opened failing:1"],
            "{refused:?}"
        );
        cluster.kill_leader().await?;
        hook.set_accepting(true);
        let taken = hook
            .wait_for_notification("an accepted attempt", NOTIFICATION_TIMEOUT, |one| one.accepted)
            .await?;
        ensure!(
            (&taken.key, &taken.body) == (&refused.key, &refused.body),
            "{refused:?}, then {taken:?}"
        );

        // What was accepted is not sent again, and the next one is another.
        cluster.enqueue(&fails("second")).await?;
        hook.wait_for_notification("the next notification", NOTIFICATION_TIMEOUT, |one| {
            one.key != taken.key
        })
        .await?;
        let all = hook.received();
        let accepted = all.iter().filter(|one| one.accepted && one.key == taken.key).count();
        ensure!(accepted == 1, "{all:?}");
        Ok(())
    });
}

#[test]
fn quorum_loss_raises_an_alarm_that_clears_on_recovery() {
    scenario(Plan::nodes(3), Duration::from_secs(240), async |cluster| {
        let hook = Hook::start_as_default(cluster).await?;
        // No server listens at this address, so this chat gets neither the alarm nor its end.
        cluster
            .cli_ok(&["channel", "set", "away", "http://127.0.0.1:9/", "--format=slack"])
            .await?;
        cluster.cli_ok(&["config", "set", "notify=ops,away"]).await?;
        let survivor = cluster.follower().await?;
        // A follower can lag by half a second. A read makes it catch up, so that it knows the
        // channels.
        cluster.cli_ok_at(survivor, &["channel", "list"]).await?;
        let others: Vec<usize> = (0..3).filter(|index| *index != survivor).collect();
        for other in &others {
            cluster.kill9(*other).await?;
        }
        let alarm = hook.wait_for_problem("opened cluster:quorum", ALARM_LIMIT).await?;
        ensure!(alarm.body.to_string().contains("no quorum"), "{alarm:?}");
        for other in others {
            cluster.start(other)?;
        }
        hook.wait_for_problem("closed cluster:quorum", ALARM_LIMIT).await?;
        cluster.cli(&["status"]).await?;
        let log = cluster.nodes[survivor].log()?;
        ensure!(!log.contains("end of an alarm not sent"), "{log}");
        Ok(())
    });
}
