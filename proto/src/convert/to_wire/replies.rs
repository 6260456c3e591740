//! Converts the replies of successful commands to protobuf messages.

use sched_core::command::Reply;
use sched_core::config::{Config, setting_keys};
use sched_core::{RunId, Timestamp};

use super::{next_run, run_id, task_state};
use crate::v1;

/// Converts the reply to a task command to its protobuf message. Returns `None` for any other kind
/// of reply.
pub fn task_reply(reply: &Reply) -> Option<v1::TaskReply> {
    match reply {
        Reply::Task { id, name, state, next, dependents, .. } => Some(v1::TaskReply {
            id: id.0,
            name: name.clone(),
            state: task_state(*state).into(),
            next_run: Some(next_run(*next)),
            dependents: dependents.clone(),
            ..v1::TaskReply::default()
        }),
        _ => None,
    }
}

/// All settings of the cluster.
pub fn config(config: &Config) -> v1::ConfigReply {
    let built_in = Config::default();
    let setting = |key: &str| v1::Setting {
        key: key.to_owned(),
        value: config.value(key),
        built_in: built_in.value(key),
        set: config.is_set(key),
    };
    v1::ConfigReply { settings: setting_keys().map(setting).collect() }
}

/// The reply to a change of settings; `None` for any other kind of reply.
pub fn config_reply(reply: &Reply) -> Option<v1::ConfigReply> {
    match reply {
        Reply::Config(settings) => Some(config(settings)),
        _ => None,
    }
}

/// The reply to a backfill; `None` for any other kind of reply.
pub fn backfill_reply(reply: &Reply) -> Option<v1::BackfillReply> {
    let backfilled_run = |&(run, at): &(RunId, Timestamp)| v1::BackfilledRun {
        run: Some(run_id(run)),
        task: run.task.0,
        scheduled_at_unix_ms: at.as_millis(),
    };

    match reply {
        Reply::Backfilled { runs, left_out } => Some(v1::BackfillReply {
            runs: runs.iter().map(backfilled_run).collect(),
            left_out: *left_out,
        }),
        _ => None,
    }
}

/// Converts a `Reply::Calendar` to its wire form. Returns `None` for any other kind of reply.
pub fn set_calendar_reply(reply: &Reply) -> Option<v1::SetCalendarReply> {
    match reply {
        Reply::Calendar { generation } => Some(v1::SetCalendarReply {
            generation: *generation,
            ..v1::SetCalendarReply::default()
        }),
        _ => None,
    }
}

/// The reply to a command on a run; `None` for any other kind of reply.
pub fn run_reply(reply: &Reply) -> Option<v1::RunReply> {
    match reply {
        Reply::Run { run, task } => {
            Some(v1::RunReply { run: run.map(run_id), task: task.0, warnings: Vec::new() })
        }
        _ => None,
    }
}
