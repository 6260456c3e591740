//! Checks tasks and their notifications against namespace rules.
//!
//! The leader checks a task when it is submitted or updated. It checks again whenever a run starts,
//! because the rules may have changed. Each notification is checked when it is sent.

use reqwest::Url;
use sched_core::Rejection;
use sched_core::access::NamespaceRules;
use sched_core::task::{NotifyTarget, Policy, TaskSpec};
use sched_proto::action::{Action, with_action_summary};
use sched_proto::{params, redact};

/// Checks a task before it is accepted.
///
/// # Errors
/// Fails if the task breaks a namespace rule. The error names the rule and what it allows. Also
/// fails if the task contains a redaction placeholder instead of a real value. Such placeholders
/// appear when a task is shown to a user with the viewer role.
pub(crate) fn check_task(
    rules: &NamespaceRules,
    spec: &TaskSpec,
    policy: &Policy,
) -> Result<(), Rejection> {
    let action = Action::decode(&spec.action.bytes)?;
    redact::check_not_redacted(&action, &spec.policy)?;
    params::check_declarations(spec)?;
    with_action_summary(&action, |activity| rules.check(&spec.namespace, activity))?;

    for rule in &policy.notify {
        if let Some(NotifyTarget::Address(address)) = rule.target() {
            check_recipient(rules, address)?;
        }
    }
    if let Some(url) = &policy.ping_url {
        check_url(rules, url)?;
    }

    Ok(())
}

/// Checks the recipient of a notification against the namespace rules. For a webhook, the host's IP
/// addresses are also checked later, when connecting.
///
/// # Errors
/// Fails if a rule forbids the recipient. The error names the rule and what it allows.
pub(crate) fn check_recipient(rules: &NamespaceRules, address: &str) -> Result<(), Rejection> {
    match address.strip_prefix("mailto:") {
        Some(to) => rules.check_recipient(to),
        None => check_url(rules, address),
    }
}

fn check_url(rules: &NamespaceRules, url: &str) -> Result<(), Rejection> {
    // Use the same URL parser as the HTTP client, so that a URL like `http://0x7f.1` is checked as
    // the address that the client would connect to.
    let url = Url::parse(url).ok();
    let host = url.as_ref().and_then(Url::host_str).unwrap_or_default();
    rules.check_host(host)
}

#[cfg(test)]
mod tests {
    use sched_core::access::AllowList;
    use sched_core::schedule::Schedule;
    use sched_core::task::PolicySpec;
    use sched_proto::action::{CommandAction, SampleAction};

    use super::*;

    fn refusal(rules: &NamespaceRules, action: Action, notify: &str) -> Option<String> {
        let spec = TaskSpec {
            policy: PolicySpec::parse([("notify", notify)]).unwrap(),
            ..TaskSpec::new(Schedule::Now, action.check_and_encode().unwrap())
        };
        let policy = spec.resolve_policy(&Policy::default()).unwrap();
        check_task(rules, &spec, &policy).err().map(|reject| reject.to_string())
    }

    #[test]
    fn actions_and_notifications_are_checked_against_namespace_rules() {
        let rules = NamespaceRules {
            actions: AllowList::from_names(["sample"]),
            mail_domains: AllowList::from_names(["example.org"]),
            ..NamespaceRules::default()
        };
        let command = Action::Command(CommandAction {
            argv: vec!["/bin/true".to_owned()],
            ..CommandAction::default()
        });
        let sample = || Action::Sample(SampleAction::default());

        for (action, notify, expected) in [
            (sample(), "end=https://example.org/hook", None),
            (sample(), "end=mailto:ann@example.org", None),
            (command, "end=https://example.org/hook", Some("action \"command\"")),
            (sample(), "end=http://0x7f.1/hook", Some("127.0.0.1, which is loopback")),
            (sample(), "end=mailto:ann@example.com", Some("mails to \"example.com\"")),
            (sample(), "end=https://(hidden)", Some("policy.notify: the address is hidden")),
        ] {
            let found = refusal(&rules, action, notify);
            match expected {
                None => assert_eq!(found, None, "{notify}"),
                Some(part) => {
                    assert!(found.as_ref().is_some_and(|found| found.contains(part)), "{found:?}")
                }
            }
        }
    }
}
