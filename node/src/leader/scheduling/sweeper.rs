//! The sweeper continues the work on many calls of a [job](sched_core::jobs): a retry, a cancel, a
//! pause or a change of policies.
//!
//! A job is a task that workers publish, and a call is one of its runs. There can be too many calls
//! for one command, so the work is done in *steps*, each of which is one `Sweep` command. Jobs take
//! turns, and only one step is in flight. So any other command waits for at most one step.

use std::sync::Arc;

use sched_core::command::Command;
use tokio::time::{Instant, sleep};

use crate::leader::{LeaderTerm, RETRY_DELAY, propose_one};
use crate::shared::StopOnFault;
use crate::state;

/// Proposes `Sweep` for each job that needs it, until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    loop {
        let jobs = state::jobs_to_sweep(&term.replica.view()).or_stop();
        if jobs.is_empty() {
            term.sweep.notified().await;
        }

        for task in jobs {
            let began = Instant::now();
            if let Err(error) = propose_one(&term, Command::Sweep { task }).await {
                tracing::info!(%error, %task, "sweep postponed");
                sleep(RETRY_DELAY).await;
            }

            // Leave two thirds of the time to other work. A call of another job needs several log
            // entries, and each could wait for a step. A follower that falls behind would also be
            // slow to take over.
            sleep(2 * began.elapsed()).await;
        }
    }
}
