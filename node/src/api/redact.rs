//! Hides the secret values in tasks, runs and calendars from callers with the viewer role.

use sched_core::access::{Access, Role};
use sched_proto::redact::{REDACTED_VALUE, redact, redact_text};
use sched_proto::v1;

/// Hides the task's sensitive values unless the caller may read them.
pub(crate) fn redact_task(access: &Access, mut task: v1::Task) -> v1::Task {
    task.spec = task.spec.map(|spec| redact_spec(access, spec));
    task
}

/// Hides the sensitive values in a task definition unless the caller may read them.
pub(crate) fn redact_spec(access: &Access, mut spec: v1::TaskSpec) -> v1::TaskSpec {
    if !access.rights.can_read_sensitive_values(&spec.namespace) {
        redact(&mut spec);
    }
    spec
}

/// Hides a run's parameter values and arguments unless the caller may read them. Like a task's
/// other inputs, they can contain secrets.
pub(crate) fn redact_run(access: &Access, namespace: &str, mut run: v1::Run) -> v1::Run {
    if !access.rights.has_role(Role::Runner, namespace, run.task_name.as_deref()) {
        for param in &mut run.params {
            redact_text(&mut param.value);
        }
    }

    if let Some(call) = &mut run.call
        && !access.rights.can_read_sensitive_values(namespace)
    {
        redact_text(&mut call.args_preview);
    }
    run
}

/// Returns the result of a run as the caller may see it. A result becomes the input of downstream
/// runs, so it is hidden from callers who may not see inputs.
pub(crate) fn redact_result(access: &Access, namespace: &str, result: Vec<u8>) -> Vec<u8> {
    if result.is_empty() || access.rights.can_read_sensitive_values(namespace) {
        result
    } else {
        REDACTED_VALUE.into()
    }
}

/// Hides the URL of a calendar source unless the caller may read sensitive values. Anyone who knows
/// the URL of a private calendar can read that calendar.
pub(crate) fn redact_source(
    access: &Access,
    namespace: &str,
    mut source: v1::CalendarSource,
) -> v1::CalendarSource {
    if !access.rights.can_read_sensitive_values(namespace) {
        redact_text(&mut source.url);
    }
    source
}

#[cfg(test)]
mod tests {
    use sched_core::access::{Principal, Rights};
    use sched_core::task::PolicySpec;
    use sched_proto::action::{
        Action, CommandAction, ContainerAction, Header, HttpAction, KubernetesAction, SampleAction,
        WorkerAction,
    };

    use super::*;

    fn task_with_spec(spec: v1::TaskSpec) -> v1::Task {
        v1::Task { spec: Some(spec), ..v1::Task::default() }
    }

    #[test]
    fn secret_values_are_redacted_for_viewers() {
        let canary = || "canary".to_owned();
        let actions = [
            Action::Command(CommandAction {
                env: [("A".to_owned(), canary())].into(),
                stdin: canary().into(),
                ..CommandAction::default()
            }),
            Action::Http(HttpAction {
                headers: vec![Header { name: "authorization".to_owned(), value: canary() }],
                body: canary().into(),
                url: "https://ann:canary@example.org/".to_owned(),
                ..HttpAction::default()
            }),
            Action::Sample(SampleAction { payload: canary().into(), ..SampleAction::default() }),
            Action::Worker(WorkerAction { payload: canary().into(), ..WorkerAction::default() }),
            Action::Container(ContainerAction {
                env: [("A".to_owned(), canary())].into(),
                ..ContainerAction::default()
            }),
            Action::Kubernetes(KubernetesAction { job: canary().into() }),
        ];

        for role in [Role::Viewer, Role::Submitter] {
            let access = Access {
                principal: Principal::Token(1),
                name: "ann".to_owned(),
                rights: Rights::from_role(role),
                is_exchange_only: false,
            };

            for action in &actions {
                let spec = v1::TaskSpec {
                    action: Some(v1::Action { kind: Some(action.clone()) }),
                    ..v1::TaskSpec::default()
                };
                let shown = redact_task(&access, task_with_spec(spec));
                let text = format!("{shown:?}");
                assert_eq!(text.contains("canary"), role == Role::Submitter, "{text}");
                assert_eq!(text.contains(REDACTED_VALUE), role == Role::Viewer, "{text}");
            }

            let policy = [
                ("notify", "https://hooks.example.org/canary#secret=hook"),
                ("notify", "end=mailto:ann@example.org"),
                ("ping_url", "https://hc.example.org/canary"),
            ];
            let spec = v1::TaskSpec {
                policy: policy.map(|(name, text)| v1::Param::new(name, text)).into(),
                ..v1::TaskSpec::default()
            };
            let shown = redact_task(&access, task_with_spec(spec));
            let shown = shown.spec.unwrap().policy;
            assert_eq!(
                format!("{shown:?}").contains("canary"),
                role == Role::Submitter,
                "{shown:?}"
            );
            assert_eq!(shown[1].value, policy[1].1);
            // A viewer's command line reads it like any other.
            assert!(
                PolicySpec::parse(shown.iter().map(|param| (&param.key, &param.value))).is_ok()
            );

            let params = vec![v1::Param::new("key", "canary")];
            let shown = redact_run(&access, "default", v1::Run { params, ..v1::Run::default() });
            assert_eq!(shown.params[0].value == "canary", role == Role::Submitter);

            let shown = redact_source(
                &access,
                "default",
                v1::CalendarSource {
                    url: "https://example.org/canary.ics".to_owned(),
                    ..v1::CalendarSource::default()
                },
            );
            assert_eq!(shown.url.contains("canary"), role == Role::Submitter);
        }
    }
}
