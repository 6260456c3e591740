//! Verbs that act on the scheduler as a whole.

use sched_client::v1;
use sched_document::view::SchedulerState;
use sched_proto::show::Instant;

use super::{CommandContext, confirm, fetch_list, require_terminal};
use crate::args::Paging;
use crate::error::{CliError, REFUSED};
use crate::{output, view};

pub(super) async fn status(cluster: &CommandContext) -> Result<(), CliError> {
    let status = cluster.client.status().await?;
    cluster.print(&status, view::format_cluster_status)?;
    warn_if_unconfirmed(status.confirmed);
    if status.confirmed { Ok(()) } else { Err(CliError::AlreadyReported(REFUSED)) }
}

pub(super) async fn nodes(cluster: &CommandContext) -> Result<(), CliError> {
    let reply = cluster.client.call(v1::NodesRequest {}).await?;
    cluster.print(&reply.nodes[..], view::format_node_table)?;
    warn_if_unconfirmed(reply.confirmed);
    Ok(())
}

fn warn_if_unconfirmed(confirmed: bool) {
    if !confirmed {
        output::print_notice("no quorum confirmed this; it is what one node knows, and may be old");
    }
}

pub(super) async fn show_spool(cluster: &CommandContext, paging: &Paging) -> Result<(), CliError> {
    let ops = fetch_list(cluster, v1::ShowSpoolRequest::default(), paging, |_| true).await?;
    cluster.print(&ops[..], view::format_spool_table)
}

pub(super) async fn clear_spool(
    cluster: &CommandContext,
    is_confirmed: bool,
) -> Result<(), CliError> {
    if !is_confirmed {
        require_terminal("clear-spool removes accepted operations for good")?;
        let spooled = cluster.client.confirmed_status().await?.spooled;
        let question = format!("Remove all {spooled} operations from the spool for good?");
        confirm(&question, "nothing was removed")?;
    }

    let cleared = cluster.client.call(v1::ClearSpoolRequest::default()).await?;
    cluster.print(&cleared, |cleared| format!("{} operations removed\n", cleared.removed))
}

pub(super) async fn shutdown(cluster: &CommandContext, message: &str) -> Result<(), CliError> {
    cluster.client.shutdown(message).await?;
    print_scheduler_state(cluster, "SHUTDOWN")
}

pub(super) async fn start_scheduler(cluster: &CommandContext) -> Result<(), CliError> {
    cluster.client.call(v1::StartRequest::default()).await?;
    print_scheduler_state(cluster, "RUNNING")
}

fn print_scheduler_state(cluster: &CommandContext, state: &'static str) -> Result<(), CliError> {
    cluster.print(&SchedulerState { state }, |scheduler| format!("{}\n", scheduler.state))
}

pub(super) async fn reset_clock(cluster: &CommandContext) -> Result<(), CliError> {
    let reset = cluster.client.call(v1::ResetClockRequest::default()).await?;
    cluster.print(&reset, |reset| format!("{}\n", Instant::from(reset.now_unix_ms)))
}

pub(super) async fn check_cluster(cluster: &CommandContext) -> Result<(), CliError> {
    let check = cluster.client.call(v1::CheckRequest::default()).await?;
    cluster.print(&check, view::format_check_result)?;
    if check.is_ok() { Ok(()) } else { Err(CliError::AlreadyReported(REFUSED)) }
}
