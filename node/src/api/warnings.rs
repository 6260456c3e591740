//! Warnings about a task whose runs or notifications would fail. It is accepted all the same: a secret may be set later.

use crate::leader::{find_secret, may_use_secret};
use crate::state;
use reqwest::Url;
use sched_core::access::{NamespaceRules, Secret};
use sched_core::tables::View;
use sched_core::task::{NotifyTarget, Policy, TaskSpec};
use sched_core::text::truncate_for_message;
use sched_core::{StorageFault, TaskId};
use sched_proto::action::{Action, secret_names, with_action_summary};

/// Returns the warnings about a stored task, unless it has ended. The rules of its namespace may be newer than it is.
pub(super) fn for_task(view: &impl View, id: TaskId) -> Result<Vec<String>, StorageFault> {
    let status = state::read_task_status(view, id)?.filter(|status| !status.state.is_ended());
    let Some((task, status)) = state::task(view, id)?.zip(status) else {
        return Ok(Vec::new());
    };
    let mut warnings = for_definition(view, &task.spec, &status.policy)?;
    let namespace = &task.spec.namespace;
    let rules = NamespaceRules::read(view, namespace)?;
    if let Ok(action) = Action::decode(&task.spec.action.bytes)
        && let Err(refusal) = with_action_summary(&action, |activity| rules.check(namespace, activity))
    {
        warnings.push(refusal.to_string());
    }
    Ok(warnings)
}

/// Returns the warnings about a definition. They say nothing about the secrets of other namespaces.
pub(super) fn for_definition(view: &impl View, spec: &TaskSpec, policy: &Policy) -> Result<Vec<String>, StorageFault> {
    let Ok(action) = Action::decode(&spec.action.bytes) else {
        return Ok(Vec::new());
    };
    let mut warnings = Vec::from_iter(check_program(&action));
    let mut check_secret = |name: &str, may_get: &dyn Fn(&Secret) -> bool| -> Result<(), StorageFault> {
        let problem = find_secret(view, (spec.namespace.as_str(), name), may_get)?.err();
        let warning = problem.map(|problem| format!("secret {name:?} {problem}"));
        let warning = warning.filter(|warning| !warnings.contains(warning));
        warnings.extend(warning);
        Ok(())
    };
    for name in secret_names(&action) {
        check_secret(name, &|secret: &Secret| may_use_secret(secret, &action))?;
    }
    for rule in &policy.notify {
        let NotifyTarget::Webhook { url } = &rule.to else {
            continue;
        };
        for name in rule.to.signing_secrets().unwrap_or_default() {
            let url = Url::parse(url).ok();
            let host = url.as_ref().and_then(Url::host_str).unwrap_or_default();
            check_secret(name, &|secret: &Secret| secret.hosts.allows(host))?;
        }
    }
    Ok(warnings)
}

/// Warns of a command line in the place of a program's name. No shell reads it.
fn check_program(action: &Action) -> Option<String> {
    let program = match action {
        Action::Command(command) => command.argv.first()?,
        Action::Container(container) => container.entrypoint.first()?,
        _ => return None,
    };
    // `/opt/My App/run` is one path.
    let continues_path = |word: &str| program.starts_with('/') && word.contains('/') && !word.starts_with(['/', '-']);
    let advice = if program.contains(['|', '&', ';', '<', '>', '$', '`', '*', '\n']) {
        "for the syntax of a shell, use: /bin/sh -c '…'"
    } else if program.split_whitespace().skip(1).all(continues_path) {
        return None;
    } else {
        "give each argument as a word of its own"
    };
    let program = truncate_for_message(program);
    Some(format!(
        "{program:?} is one word, and taken for the name of a program; {advice}"
    ))
}
