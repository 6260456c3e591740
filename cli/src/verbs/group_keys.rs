//! Lists, pauses and limits the group keys of a job, such as its customers.

use sched_client::v1;

use super::CommandContext;
use crate::args::TaskSelection;
use crate::args::queues::GroupKeys;
use crate::error::CliError;
use crate::output;
use crate::table::Table;
use crate::view::or_dash;
use crate::view::time::format_age;

/// Changes a key if the flags say so. Otherwise shows that key, or the largest keys.
pub(super) async fn run_group_keys_command(
    cluster: &CommandContext,
    args: GroupKeys,
) -> Result<(), CliError> {
    let GroupKeys { job, group_key, limit, weight, concurrency, rate, unset } = args;
    let task = cluster.wire_task_ref(&job);

    let change =
        v1::UpdateGroupKeyRequest { weight, concurrency, rate, unset, ..Default::default() };
    if change != v1::UpdateGroupKeyRequest::default() {
        let group_key = group_key.unwrap_or_default();
        return update(cluster, v1::UpdateGroupKeyRequest { task, group_key, ..change }).await;
    }

    let reply = cluster.client.call(v1::ListGroupKeysRequest { task, group_key, limit }).await?;
    cluster.print(&reply, |reply| format_group_keys(&reply.group_keys))?;

    if reply.partial {
        output::print_warning(&format!(
            "only the first {} keys by name were compared; name a key to see another",
            reply.total
        ));
    } else if reply.total > limit.into() {
        output::print_hint(&format!("the job has {} keys; --limit shows more", reply.total));
    }
    Ok(())
}

/// Pauses or resumes one key of the job that `tasks` names.
pub(super) async fn set_paused(
    cluster: &CommandContext,
    tasks: &TaskSelection,
    group_key: &str,
    is_paused: bool,
) -> Result<(), CliError> {
    let [job] = tasks.tasks.as_slice() else {
        return Err(CliError::Usage("with --group-key, name exactly one job".to_owned()));
    };

    let request = v1::UpdateGroupKeyRequest {
        task: cluster.wire_task_ref(job),
        group_key: group_key.to_owned(),
        paused: Some(is_paused),
        ..Default::default()
    };
    update(cluster, request).await
}

async fn update(
    cluster: &CommandContext,
    request: v1::UpdateGroupKeyRequest,
) -> Result<(), CliError> {
    let key = cluster.client.call(request).await?;
    cluster.print(&key, |key| format_group_keys(std::slice::from_ref(key)))?;

    // An unknown key gets only a warning, because settings may precede its first call.
    if !key.has_open_calls() {
        output::print_notice("this key has no calls at present");
    }
    Ok(())
}

fn format_group_keys(keys: &[v1::GroupKey]) -> String {
    let header = ["GROUP KEY", "SCHEDULED", "WAITING", "RUNNING", "FAILED", "OLDEST", "LIMITS"];
    Table::format(header, keys, |key| {
        [
            key.label().to_owned(),
            key.scheduled.to_string(),
            key.waiting.to_string(),
            key.running.to_string(),
            key.failed.to_string(),
            or_dash(key.oldest_unix_ms.map(format_age)),
            or_dash(key.describe_limits()),
        ]
    })
}
