//! Notices when this node stands still, although its threads run.
//!
//! Heartbeats need no disk. So a node whose disk hangs would go on as the leader, and would look
//! healthy as a follower. A node is *stalled* once a write to its log, the applying of a batch, or
//! an empty task on the runtime of its services has been pending for [`STALL_CHECKS`] seconds. A
//! stalled node takes no part in elections, serves no reads, and says so in its replies to
//! heartbeats.
//!
//! A stalled leader *resigns*: it ends its duties and its heartbeats, so that the others elect a
//! new leader. It cannot transfer leadership, because that needs a write to its disk. It resigns
//! only if the others can do better, so equally slow disks cause no election.

pub(crate) mod activity;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::core::RaftGroup;
use crate::election::is_quorum;
use crate::progress::activity::{Activity, ActivityWatch};
use crate::replica::members;
use crate::role::Stall;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Number of checks without progress after which a node is stalled. Busy disks in clouds take a
/// second or two for a sync.
const STALL_CHECKS: u32 = 5;

/// Number of checks without progress after which a leader resigns. Followers that wait for the same
/// entry have reported their own stalls by then.
const RESIGN_CHECKS: u32 = STALL_CHECKS + 2;

/// Number of checks without a write after which the disk is probed. Otherwise an idle node would
/// find its disk hung only when it is needed.
const PROBE_CHECKS: u32 = 3;

/// Checks this node's progress until the replica stops.
pub(crate) async fn run(core: Arc<RaftGroup>) {
    let mut writing = ActivityWatch::default();
    let mut applying = ActivityWatch::default();
    let mut serving = ActivityWatch::default();
    let service_probes = Arc::new(Activity::default());

    loop {
        sleep(CHECK_INTERVAL).await;
        writing.check(&core.log.writing);
        applying.check(&core.board.applying);
        serving.check(&service_probes);

        if writing.idle_checks >= PROBE_CHECKS {
            core.log.probe_disk();
        }
        if let Some(runtime) = core.services.get()
            && serving.stuck_checks == 0
        {
            let probe = service_probes.begin();
            runtime.spawn(async move { drop(probe) });
        }

        let stall = if writing.stuck_checks >= STALL_CHECKS {
            Some(Stall::Log)
        } else if applying.stuck_checks >= STALL_CHECKS {
            Some(Stall::Apply)
        } else if serving.stuck_checks >= STALL_CHECKS {
            Some(Stall::Services)
        } else {
            None
        };
        publish_stall(&core, stall);

        let stuck_checks =
            writing.stuck_checks.max(applying.stuck_checks).max(serving.stuck_checks);
        if stall.is_none() {
            core.timers.set_resigned(false);
        } else if stuck_checks >= RESIGN_CHECKS && core.is_leader() && can_others_go_on(&core) {
            core.timers.set_resigned(true);
            tracing::error!(node = core.node, "this leader stands still, and resigns");
        }
    }
}

/// Stores what stands still, and logs a change.
fn publish_stall(core: &RaftGroup, stall: Option<Stall>) {
    let previous = std::mem::replace(&mut *core.stall.lock(), stall);
    if previous == stall {
        return;
    }

    let folder = core.data.path().display();
    match stall {
        Some(stall) => tracing::error!(%folder, why = %stall, "this node stands still"),
        None => tracing::info!(%folder, "this node makes progress again"),
    }
}

/// Whether the other voters that answer and make progress are a quorum without this leader.
fn can_others_go_on(core: &RaftGroup) -> bool {
    let healthy_others: BTreeSet<u64> = members(core)
        .into_iter()
        .filter(|member| member.reachable == Some(true))
        .map(|member| member.node.0)
        .filter(|node| *node != core.node && !core.peers.stalls.has_stalled_lately(*node))
        .collect();

    is_quorum(&healthy_others, core.membership().membership().get_joint_config())
}
