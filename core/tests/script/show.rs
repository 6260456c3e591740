//! Formats the output of a script.

use sched_core::run::RunState;
use sched_core::run::WaitReason::{
    Absent, Backlog, Blocked, Deferred, Delayed, Needing, Paused, Ready, Successor,
};
use sched_core::task::NextRun;
use sched_core::{LeaderHint, Reply, RunId};

pub(super) fn show_next(next: NextRun) -> String {
    match next {
        NextRun::At(at) => at.as_millis().to_string(),
        NextRun::Never => "never".into(),
        NextRun::GaveUp { retry_at, .. } => format!("gave-up until {}", retry_at.as_millis()),
    }
}

pub(super) fn show_state(state: RunState) -> String {
    let word = state.as_str();
    match state {
        RunState::Pending(Ready) => format!("{word} ready"),
        RunState::Pending(Deferred) => format!("{word} deferred"),
        RunState::Pending(Successor) => format!("{word} successor"),
        RunState::Pending(Backlog) => format!("{word} backlog"),
        RunState::Pending(Paused) => format!("{word} paused"),
        RunState::Pending(Blocked) => format!("{word} blocked"),
        RunState::Pending(Absent { until }) => format!("{word} absent until={}", until.as_millis()),
        RunState::Pending(Needing { until }) => {
            format!("{word} needing until={}", until.as_millis())
        }
        RunState::Pending(Delayed { until }) => format!("{word} until={}", until.as_millis()),
        RunState::Assigned { token, session } | RunState::Running { token, session } => {
            format!("{word} token={token} session={session}")
        }
        RunState::Lost { token } => format!("{word} token={token}"),
        _ => word.into(),
    }
}

pub(super) fn show_reply(reply: &Reply) -> String {
    match reply {
        Reply::Done => "done".into(),
        Reply::Task { id, name, state, next, unchanged, .. } => {
            format!(
                "task {id} {} {} next={}{}",
                name.as_deref().unwrap_or("-"),
                state.as_str(),
                show_next(*next),
                if *unchanged { " unchanged" } else { "" }
            )
        }
        Reply::Run { run: Some(run), .. } => format!("run {run}"),
        Reply::Run { run: None, task } => format!("task {task} spooled"),
        Reply::Config(_) => "configured".into(),
        Reply::History { runs, lines } => format!("deleted runs={runs} lines={lines}"),
        Reply::Count { count, more } => {
            format!("count {count}{}", if *more { " and more" } else { "" })
        }
        Reply::Fired { runs, refused, .. } => {
            let runs: Vec<String> = runs.iter().map(RunId::to_string).collect();
            format!("fired [{}] refused {refused}", runs.join(", "))
        }
        Reply::Assigned(tokens) => {
            let tokens: Vec<String> =
                tokens.iter().map(|t| t.map_or("-".into(), |t| t.to_string())).collect();
            format!("assigned {}", tokens.join(" "))
        }
        Reply::Runs(runs) if runs.len() > 1000 => {
            format!("runs {}..{}", runs[0], runs[runs.len() - 1])
        }
        Reply::Runs(runs) => {
            let runs: Vec<String> = runs.iter().map(RunId::to_string).collect();
            format!("runs [{}]", runs.join(", "))
        }
        Reply::Backfilled { runs, left_out } => {
            let runs = show_reply(&Reply::Runs(runs.iter().map(|(run, _)| *run).collect()));
            match left_out {
                0 => runs,
                _ => format!("{runs} left out {left_out}"),
            }
        }
        Reply::Sweep(sweep) => {
            format!("sweep changed={} skipped={} of {}", sweep.changed, sweep.skipped, sweep.total)
        }
        Reply::Step { step, must_suspend, needs_room } => {
            step.as_deref().map_or("no step".into(), super::steps::describe)
                + if *must_suspend { "; suspend" } else { "" }
                + if *needs_room { " for room" } else { "" }
        }
        Reply::AccessToken { id } => format!("token {id}"),
        Reply::Calendar { generation } => format!("calendar at {generation}"),
        Reply::Completed { current } => format!("completed current={current}"),
        Reply::Session { id, dispositions, .. } => {
            let each: Vec<String> =
                dispositions.iter().map(|(run, _, d)| format!("{run} {d:?}")).collect();
            format!("session {id} [{}]", each.join(", "))
        }
    }
}

/// Change notices are omitted, because every change sends them.
pub(super) fn show_effect(effect: &LeaderHint) -> Option<String> {
    Some(match effect {
        LeaderHint::Due { at, .. } => format!("tick {}", at.as_millis()),
        LeaderHint::WakeTicker => "tick".into(),
        LeaderHint::RunReady(place) => format!("ready {}", place.run),
        LeaderHint::WakeDispatcher => "dispatch".into(),
        LeaderHint::Ping { run, ended: false } => format!("ping of {run} starts"),
        LeaderHint::Ping { run, ended: true } => format!("ping of {run} ends"),
        LeaderHint::OccurrencesMissed { task, line } => format!("missed {task} line {line}"),
        LeaderHint::WakeNotifier => "notify".into(),
        LeaderHint::LocalTaskChanged => "local".into(),
        LeaderHint::WakeSweeper => "sweep".into(),
        LeaderHint::Recall { run, token, session } => format!("recall {run} {token} on {session}"),
        LeaderHint::WakeDrain => "drain".into(),
        LeaderHint::StartAttempt { run, token, session, .. } => {
            format!("start {run} {token} on {session}")
        }
        LeaderHint::Kill { run, token, session } => format!("kill {run} {token} on {session}"),
        LeaderHint::WorkerDrained { worker, drained: true } => format!("{worker} drained"),
        LeaderHint::WorkerDrained { worker, drained: false } => format!("{worker} undrained"),
        LeaderHint::AccessChanged => "access changed".into(),
        LeaderHint::SessionEnded { session } => format!("session {session} ended"),
        LeaderHint::AttemptEnded { .. }
        | LeaderHint::WakeReleaser { .. }
        | LeaderHint::RunChanged { .. }
        | LeaderHint::TaskChanged { .. }
        | LeaderHint::LineAdvanced(_)
        | LeaderHint::RunClosed { .. }
        | LeaderHint::Applied { .. } => {
            return None;
        }
    })
}
