//! Backups of a long queue are quick, and hardly slow down others.
//!
//! `make bench` has the targets. The limits here catch a large regression.

use std::time::Duration;

use anyhow::ensure;
use sched_tests::load::figures;
use sched_tests::{Plan, scenario};

const TASKS: usize = 100_000;
const BACKUP_SECONDS_MAX: f64 = 5.0;
const RESTORE_SECONDS_MAX: f64 = 10.0;
const SLOWDOWN_FACTOR_MAX: f64 = 3.0;

#[test]
fn backup_and_restore_are_fast_and_barely_slow_enqueues() {
    scenario(Plan::nodes(3), Duration::from_secs(180), async |cluster| {
        figures::fill_queue(cluster, TASKS).await?;
        let done = figures::measure_backup(cluster).await?;
        println!("{done:?}");
        ensure!(done.backup_seconds <= BACKUP_SECONDS_MAX, "{done:?}");
        ensure!(done.restore_seconds <= RESTORE_SECONDS_MAX, "{done:?}");
        ensure!(done.during_p99_ms <= SLOWDOWN_FACTOR_MAX * done.before_p99_ms, "{done:?}");
        Ok(())
    });
}
