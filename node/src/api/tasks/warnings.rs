//! Warnings about a task whose runs or notifications would fail. The task is still accepted,
//! because the cause can be fixed later, for example by setting a secret.
//!
//! There are three sets of warnings:
//!
//! * [`for_definition`] needs only the task's definition: its program, notification addresses and
//!   secrets.
//! * [`for_task`] is for a stored task. It adds what may have changed since the task was accepted:
//!   the receivers of its notifications, and the rules of its namespace.
//! * [`advise`] looks at the workers and the schedule. That requires a search, so `Submit` returns
//!   these warnings only on request.

use jiff::tz::TimeZone;
use sched_core::access::{NamespaceRules, Secret};
use sched_core::alerts::channel::{Channel, Format};
use sched_core::alerts::problem::{Problem, ProblemId, find_receivers};
use sched_core::plan::WorkerRequirements;
use sched_core::schedule::{Schedule, Zones, describe_skipped_months};
use sched_core::tables::View;
use sched_core::task::{
    NextRun, NotifyRule, NotifyTarget, Policy, Task, TaskSpec, TaskStatus, signing_secrets,
};
use sched_core::text::{format_pairs, truncate_for_message};
use sched_core::{StorageFault, TaskId, Timestamp};
use sched_proto::action::{
    Action, CONTAINER_QUEUE, KUBERNETES_QUEUE, secret_names, with_action_summary,
};

use crate::api::reads::task_and_status;
use crate::keys::secrets::may_send_to;
use crate::leader::alerts::notify::{Endpoint, check_relay};
use crate::leader::workers::local_tasks::warn_of_absent_workers;
use crate::leader::{Leadership, find_secret, may_use_secret};
use crate::schedules::calendars::{CalendarCache, compute_next_occurrence};
use crate::shared::{SharedNodeState, StopOnFault};

/// Returns the warnings about a stored task. Also checks the task against its namespace's rules,
/// because the rules may have changed since the task was accepted.
pub(crate) fn for_task(
    shared: &SharedNodeState,
    view: &impl View,
    id: TaskId,
) -> Result<Vec<String>, StorageFault> {
    let Ok((task, status)) = task_and_status(view, id) else {
        return Ok(Vec::new());
    };

    let mut warnings = check_receivers(view, &status.namespace, &status.policy.notify)?;
    if status.state.is_ended() {
        return Ok(warnings);
    }
    warnings.extend(for_definition(shared, view, &task.spec, &status.policy)?);

    let namespace = &task.spec.namespace;
    let rules = NamespaceRules::read(view, namespace)?;
    if let Ok(action) = Action::decode(&task.spec.action.bytes)
        && let Err(refusal) =
            with_action_summary(&action, |summary| rules.check(namespace, summary))
    {
        warnings.push(refusal.to_string());
    }

    Ok(warnings)
}

/// Returns the warnings about a task definition. The warnings reveal nothing about secrets in other
/// namespaces.
pub(crate) fn for_definition(
    shared: &SharedNodeState,
    view: &impl View,
    spec: &TaskSpec,
    policy: &Policy,
) -> Result<Vec<String>, StorageFault> {
    let Ok(action) = Action::decode(&spec.action.bytes) else {
        return Ok(Vec::new());
    };

    let mut warnings = Vec::new();
    warnings.extend(check_program(&action));
    warnings.extend(policy.notify.iter().filter_map(|rule| check_address(shared, rule).err()));

    // Check the secrets that the action uses.
    for name in secret_names(&action) {
        let may_get = |secret: &Secret| may_use_secret(secret, &action);
        if let Some(warning) = check_secret(view, &spec.namespace, name, may_get)? {
            push_unique(&mut warnings, warning);
        }
    }

    // Check the secrets that sign notifications.
    for rule in &policy.notify {
        let Some(NotifyTarget::Address(url)) = rule.target() else {
            continue;
        };
        for name in signing_secrets(url).unwrap_or_default() {
            let may_get = |secret: &Secret| may_send_to(&secret.hosts, url);
            if let Some(warning) = check_secret(view, &spec.namespace, name, may_get)? {
                push_unique(&mut warnings, warning);
            }
        }
    }

    Ok(warnings)
}

/// Returns a warning if a secret does not exist, or if `may_get` refuses it.
fn check_secret(
    view: &impl View,
    namespace: &str,
    name: &str,
    may_get: impl Fn(&Secret) -> bool,
) -> Result<Option<String>, StorageFault> {
    let error = find_secret(view, namespace, name, may_get)?.err();
    Ok(error.map(|error| format!("secret {name:?} {error}")))
}

fn push_unique(warnings: &mut Vec<String>, warning: String) {
    if !warnings.contains(&warning) {
        warnings.push(warning);
    }
}

/// Returns warnings if a stored task will not run at the times its owner probably expects.
pub(crate) fn advise(leadership: &Leadership, view: &impl View, id: TaskId) -> Vec<String> {
    let Ok((task, status)) = task_and_status(view, id) else { return Vec::new() };
    let shared = &leadership.auth.shared;
    let warnings = [
        check_next_run(shared, view, &task, &status),
        check_months(shared, &task.spec),
        check_workers(leadership, &status),
    ];
    warnings.into_iter().flatten().collect()
}

/// Returns a warning if the task's next occurrence falls in a period that a calendar excludes.
fn check_next_run(
    shared: &SharedNodeState,
    view: &impl View,
    task: &Task,
    status: &TaskStatus,
) -> Option<String> {
    if task.spec.bounds.calendars.is_empty() {
        return None;
    }

    let mut calendars = CalendarCache::default();
    let facts =
        compute_next_occurrence(view, &shared.zones, &mut calendars, task, status).or_stop();
    let (calendar, _) = facts.closed?;
    let NextRun::At(next) = facts.after_pause.unwrap_or(status.next) else {
        return None;
    };

    let zone = task.spec.time_zone().and_then(|name| shared.zones.zone(name));
    let zone = zone.unwrap_or(TimeZone::UTC);
    let open = match facts.open {
        Some(NextRun::At(open)) => {
            format!("the next run is on {}", format_local_time(open, &zone)?)
        }
        _ => "there is no later run".to_owned(),
    };
    let next = format_local_time(next, &zone)?;
    Some(format!(
        "{next} is closed by calendar {calendar:?}; {open}. --on-closed before or after moves \
         such a run"
    ))
}

fn format_local_time(at: Timestamp, zone: &TimeZone) -> Option<String> {
    let zoned =
        jiff::Timestamp::from_millisecond(at.as_millis()).ok()?.to_zoned_datetime(zone.clone());
    Some(zoned.strftime("%a %Y-%m-%d %H:%M %Z").to_string())
}

/// Returns a warning if the schedule names a day that some months or years do not have, such as the
/// 31st. The schedule skips those months or years.
fn check_months(shared: &SharedNodeState, spec: &TaskSpec) -> Option<String> {
    let name = spec.name.as_deref().unwrap_or_default();
    let skipped = describe_skipped_months(&spec.schedule, name, &*shared.zones)?;

    let last_day =
        if matches!(spec.schedule, Schedule::Cron { .. }) { "L" } else { "BYMONTHDAY=-1" };
    Some(format!("{skipped}; {last_day} stands for the last day of a month"))
}

/// Returns a warning if a change of a *local* task cannot reach all workers that have a copy of it.
/// A worker uses that copy to run the task while it is cut off from the cluster. `before` is a view
/// from before the change.
pub(crate) fn check_local_copies(
    leadership: &Leadership,
    before: &impl View,
    task: u64,
) -> Option<String> {
    let term = leadership.term()?;
    warn_of_absent_workers(&term, before, TaskId(task))
}

/// Returns a warning if no worker serves the task's queue and has the labels that the task
/// requires.
pub(crate) fn check_workers(leadership: &Leadership, status: &TaskStatus) -> Option<String> {
    let queue = status.queue.as_deref();
    let placement = &status.policy.run.placement;
    if queue.is_none() && placement.require.is_empty() {
        return None;
    }

    let requirements = WorkerRequirements::for_task(status);
    if leadership.term()?.registry.has_matching_worker(&requirements) {
        return None;
    }

    let labels = format_pairs(&placement.require).join(" ");
    Some(match queue {
        None => format!("no worker has {labels} now"),
        Some(queue) if status.job.is_some() => {
            format!("no worker of queue {queue:?} can run this job now")
        }
        Some(queue) if !labels.is_empty() => {
            format!("no worker of queue {queue:?} has {labels} now")
        }
        Some(CONTAINER_QUEUE) => {
            "no worker runs containers now; start one with --containers auto".into()
        }
        Some(KUBERNETES_QUEUE) => {
            "no worker runs Jobs of Kubernetes now; start one with --kubernetes NAMESPACE".into()
        }
        Some(queue) => format!("no worker serves queue {queue:?} now"),
    })
}

/// Checks that this node can send notifications to the rule's address. If it cannot, the error
/// holds the text of a warning.
fn check_address(shared: &SharedNodeState, rule: &NotifyRule) -> Result<(), String> {
    let Some(NotifyTarget::Address(address)) = rule.target() else {
        return Ok(());
    };

    let endpoint =
        Endpoint::parse_own(address).map_err(|error| format!("policy.notify: {error}"))?;
    match endpoint.format {
        Format::Mail => check_relay(&shared.mail_options()),
        _ => Ok(()),
    }
}

/// Returns a warning for each notification receiver that was deleted or does not accept
/// notifications.
fn check_receivers(
    view: &impl View,
    namespace: &str,
    rules: &[NotifyRule],
) -> Result<Vec<String>, StorageFault> {
    let receivers = find_receivers(view, namespace, rules)?;
    let rule_targets = rules.iter().filter_map(NotifyRule::target);

    let mut warnings = Vec::new();
    for receiver in receivers.iter().chain(rule_targets) {
        if let Some(name) = receiver.channel()
            && Channel::read(view, name)?.is_none()
        {
            push_unique(&mut warnings, format!("channel {name:?} was deleted"));
            continue;
        }

        let problem_id = ProblemId::for_receiver(namespace, receiver);
        if let Some(problem) = Problem::read(view, &problem_id)? {
            push_unique(&mut warnings, problem.report.sentence());
        }
    }
    Ok(warnings)
}

/// Returns a warning if the program name looks like a whole command line. A command line would not
/// work as a program name, because programs are started without a shell.
fn check_program(action: &Action) -> Option<String> {
    let program = match action {
        Action::Command(command) => command.argv.first()?,
        Action::Container(container) => container.entrypoint.first()?,
        _ => return None,
    };

    // Do not warn about a single path that contains spaces, such as `/opt/My App/run`.
    let continues_path = |word: &str| {
        program.starts_with('/') && word.contains('/') && !word.starts_with(['/', '-'])
    };
    let advice = if program.contains(['|', '&', ';', '<', '>', '$', '`', '*', '\n']) {
        "for the syntax of a shell, use: /bin/sh -c '…'"
    } else if program.split_whitespace().skip(1).all(continues_path) {
        return None;
    } else {
        "give each argument as a word of its own"
    };

    let program = truncate_for_message(program);
    Some(format!("{program:?} is one word, and taken for the name of a program; {advice}"))
}
