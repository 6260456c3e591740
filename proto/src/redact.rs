//! Hides secret values from users with the viewer role, by replacing the values with placeholders.
//! Also detects these placeholders in submitted tasks.
//!
//! If a redacted task were submitted again, its placeholders would overwrite the real values.
//! [`check_not_redacted`] therefore rejects every placeholder that [`redact`] can insert.

use std::collections::BTreeMap;

use bytes::Bytes;
use sched_core::Rejection;
use sched_core::task::PolicySpec;
use sched_core::text::{MASK, is_http_url, mask_passwords};

use crate::action::{Action, HttpAction};
use crate::v1;

/// Stands for a hidden value.
pub const REDACTED_VALUE: &str = "(hidden)";

/// Placeholder for a webhook or ping URL. It is itself a valid URL, so that the redacted task
/// can still be parsed.
const REDACTED_URL: &str = "https://(hidden)";

/// Placeholder for a Kubernetes Job template. It has a dummy container, because the redacted task
/// would otherwise fail to parse.
const REDACTED_KUBERNETES_JOB: &str =
    r#"{"spec":{"template":{"spec":{"containers":[{"image":"hidden","name":"(hidden)"}]}}}}"#;

/// The substring of [`REDACTED_KUBERNETES_JOB`] that identifies a Job as redacted. It sets a
/// container name that no real container can have.
const REDACTED_CONTAINER_NAME: &str = r#""name":"(hidden)""#;

/// Hides a task's sensitive values: environment variables, headers, input, payload, the credentials
/// and query in its URL, and webhook and ping URLs.
pub fn redact(task: &mut v1::TaskSpec) {
    for policy in &mut task.policy {
        redact_address(policy);
    }
    if let Some(action) = task.action.as_mut().and_then(|action| action.kind.as_mut()) {
        redact_values(action);
    }
}

/// Hides a webhook or ping URL, because anyone who knows the URL can use it. Mail addresses
/// stay visible.
fn redact_address(policy: &mut v1::Param) {
    let address = match policy.key.as_str() {
        // The prefix `end=` is not part of the address, and stays visible.
        "notify" => policy.value.strip_prefix("end=").unwrap_or(&policy.value),
        "ping_url" => policy.value.as_str(),
        _ => return,
    };

    if is_http_url(address) {
        let start = policy.value.len() - address.len();
        policy.value.replace_range(start.., REDACTED_URL);
    }
}

fn redact_values(action: &mut Action) {
    match action {
        Action::Command(action) => {
            redact_env(&mut action.env);
            redact_bytes(&mut action.stdin);
        }
        Action::Http(action) => {
            action.url = redact_url(&action.url);
            for header in &mut action.headers {
                redact_text(&mut header.value);
            }
            redact_bytes(&mut action.body);
        }
        Action::Sample(action) => redact_bytes(&mut action.payload),
        Action::Worker(action) => redact_bytes(&mut action.payload),
        Action::Container(action) => redact_env(&mut action.env),
        Action::Kubernetes(action) => {
            action.job = Bytes::from_static(REDACTED_KUBERNETES_JOB.as_bytes())
        }
        Action::Mail(_) | Action::Watched(_) => {}
    }
}

fn redact_env(env: &mut BTreeMap<String, String>) {
    for value in env.values_mut() {
        redact_text(value);
    }
}

/// Hides a URL's query and password. If the URL has a user name but no password, the name is
/// treated as a token and hidden too.
fn redact_url(url: &str) -> String {
    let query_start = url.find(['?', '#']).unwrap_or(url.len());
    let (base, query) = url.split_at(query_start);
    let base = redact_login(base).unwrap_or_else(|| base.to_owned());

    // Mask passwords in the path too, because the path can contain another URL.
    let mut redacted = mask_passwords(&base);
    if !query.is_empty() {
        redacted.extend(["?", REDACTED_VALUE]);
    }
    redacted
}

/// Hides the credentials before the host in a URL. Returns `None` if the URL has none.
fn redact_login(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    let authority = rest.split('/').next()?;
    let (login, _) = authority.rsplit_once('@')?;
    let after_login = &rest[login.len()..];

    let redacted_login = match login.split_once(':') {
        Some((user, password)) if !password.is_empty() => format!("{user}:{MASK}"),
        _ => REDACTED_VALUE.to_owned(),
    };
    Some(format!("{scheme}://{redacted_login}{after_login}"))
}

/// Redacts a string, unless it is empty.
pub fn redact_text(value: &mut String) {
    if !value.is_empty() {
        REDACTED_VALUE.clone_into(value);
    }
}

fn redact_bytes(value: &mut Bytes) {
    if !value.is_empty() {
        *value = Bytes::from_static(REDACTED_VALUE.as_bytes());
    }
}

/// Checks that a task contains no redaction placeholders.
///
/// # Errors
/// Fails if a value is redacted. The error gives the field's name in a task document, and says
/// which part is redacted.
pub fn check_not_redacted(action: &Action, policy: &PolicySpec) -> Result<(), Rejection> {
    if let Some((name, _)) = policy.pairs().find(|(_, text)| text.ends_with(REDACTED_URL)) {
        return Err(redacted_value_error(&format!("policy.{name}"), "the address"));
    }

    match action {
        Action::Command(action) => {
            check_entries("action.env", &action.env)?;
            check_content("action.stdin", &action.stdin)
        }
        Action::Http(action) => check_http_action(action),
        Action::Sample(action) => check_content("action.sample", &action.payload),
        Action::Worker(action) => check_content("action.payload", &action.payload),
        Action::Container(action) => check_entries("action.env", &action.env),
        Action::Kubernetes(action) => {
            if String::from_utf8_lossy(&action.job).contains(REDACTED_CONTAINER_NAME) {
                return Err(redacted_value_error("action.kubernetes", "the Job"));
            }
            Ok(())
        }
        Action::Mail(_) | Action::Watched(_) => Ok(()),
    }
}

/// Fails if a header, the body, or the password or query in the URL is redacted.
fn check_http_action(action: &HttpAction) -> Result<(), Rejection> {
    let headers = action.headers.iter().map(|header| (&header.name, &header.value));
    check_entries("action.header", headers)?;
    check_content("action.body", &action.body)?;

    // Look for a redacted password anywhere in the URL, because the query string can contain a
    // second URL with its own password.
    let url = &action.url;
    if url.contains(&format!(":{MASK}@")) || url.contains(&format!("//{REDACTED_VALUE}@")) {
        return Err(redacted_value_error("action.http", "the password"));
    }
    if url.ends_with(&format!("?{REDACTED_VALUE}")) {
        return Err(redacted_value_error("action.http", "the query"));
    }
    Ok(())
}

/// Checks that a run's parameters contain no redaction placeholders.
///
/// # Errors
/// Fails if a value is redacted. The error names the parameter.
pub fn check_params_not_redacted(params: &[(String, String)]) -> Result<(), Rejection> {
    let pairs = params.iter().map(|(name, value)| (name, value));
    check_entries("params", pairs)
}

/// Fails if an entry's value is redacted. The error names the first such entry.
fn check_entries<'a>(
    field: &str,
    entries: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Result<(), Rejection> {
    for (name, value) in entries {
        if value == REDACTED_VALUE {
            return Err(redacted_value_error(field, &format!("the value of {name:?}")));
        }
    }
    Ok(())
}

/// Fails if a body, input or payload is redacted.
fn check_content(field: &str, content: &[u8]) -> Result<(), Rejection> {
    // Strip surrounding quotes. A task document stores a worker's payload as JSON, so the
    // placeholder comes back as a quoted string.
    let unquoted = content.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\""));
    if unquoted.unwrap_or(content) == REDACTED_VALUE.as_bytes() {
        return Err(redacted_value_error(field, "the value"));
    }
    Ok(())
}

fn redacted_value_error(field: &str, part: &str) -> Rejection {
    let message = format!(
        "{part} is hidden, because a viewer has read this document; read it with a token that \
         may change the task"
    );
    Rejection::invalid(field, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::action::{
        CommandAction, ContainerAction, Header, KubernetesAction, SampleAction, WorkerAction,
    };

    fn refusal(task: &v1::TaskSpec) -> Option<String> {
        let action = task.action.as_ref().and_then(|action| action.kind.as_ref()).unwrap();
        let policy =
            PolicySpec::parse(task.policy.iter().map(|param| (&param.key, &param.value))).unwrap();
        check_not_redacted(action, &policy).err().map(|reject| reject.to_string())
    }

    fn task(action: Action) -> v1::TaskSpec {
        v1::TaskSpec { action: Some(v1::Action { kind: Some(action) }), ..v1::TaskSpec::default() }
    }

    fn env() -> BTreeMap<String, String> {
        [("A".to_owned(), "b".to_owned())].into()
    }

    #[test]
    fn redacted_values_are_refused_when_resubmitted() {
        let http = |edit: fn(&mut HttpAction)| {
            let mut action =
                HttpAction { url: "https://example.org/".to_owned(), ..HttpAction::default() };
            edit(&mut action);
            task(Action::Http(action))
        };
        let policy = |name: &str, text: &str| v1::TaskSpec {
            policy: vec![v1::Param::new(name, text)],
            ..task(Action::Sample(SampleAction::default()))
        };
        let job =
            r#"{"spec":{"template":{"spec":{"containers":[{"image":"alpine","name":"a"}]}}}}"#;

        for (mut task, expected) in [
            (
                task(Action::Command(CommandAction { env: env(), ..CommandAction::default() })),
                "action.env: the value of \"A\" is hidden",
            ),
            (
                task(Action::Command(CommandAction {
                    stdin: "text".into(),
                    ..CommandAction::default()
                })),
                "action.stdin: the value is hidden",
            ),
            (
                http(|http| {
                    http.headers
                        .push(Header { name: "authorization".to_owned(), value: "key".to_owned() });
                }),
                "action.header: the value of \"authorization\" is hidden",
            ),
            (http(|http| http.body = "text".into()), "action.body: the value is hidden"),
            (
                http(|http| http.url = "https://ann:key@example.org/".to_owned()),
                "action.http: the password is hidden",
            ),
            (
                http(|http| {
                    http.url = "https://example.org/?from=https://ann:key@example.com/".to_owned()
                }),
                "action.http: the query is hidden",
            ),
            (
                http(|http| http.url = "https://ann:k'ey@example.org/".to_owned()),
                "action.http: the password is hidden",
            ),
            (
                http(|http| http.url = "https://key@example.org/".to_owned()),
                "action.http: the password is hidden",
            ),
            (
                task(Action::Sample(SampleAction {
                    payload: "text".into(),
                    ..SampleAction::default()
                })),
                "action.sample: the value is hidden",
            ),
            (
                task(Action::Worker(WorkerAction {
                    payload: "text".into(),
                    ..WorkerAction::default()
                })),
                "action.payload: the value is hidden",
            ),
            (
                task(Action::Container(ContainerAction {
                    env: env(),
                    ..ContainerAction::default()
                })),
                "action.env: the value of \"A\" is hidden",
            ),
            (
                task(Action::Kubernetes(KubernetesAction { job: job.into() })),
                "action.kubernetes: the Job is hidden",
            ),
            (policy("notify", "https://example.org/hook"), "policy.notify: the address is hidden"),
            (
                policy("ping_url", "https://example.org/ping"),
                "policy.ping_url: the address is hidden",
            ),
        ] {
            assert_eq!(refusal(&task), None, "{task:?}");
            redact(&mut task);
            let refusal = refusal(&task).unwrap();
            assert!(refusal.starts_with(expected), "{refusal}");
        }
    }

    #[test]
    fn redacted_kubernetes_job_is_still_a_valid_action() {
        let mut task = task(Action::Kubernetes(KubernetesAction { job: "key".into() }));
        redact(&mut task);
        let action = task.action.and_then(|action| action.kind).unwrap();
        assert!(action.check_and_encode().is_ok());
    }

    #[test]
    fn redacted_parameters_are_refused() {
        let params = |value: &str| [("key".to_owned(), value.to_owned())];
        assert!(check_params_not_redacted(&params("large")).is_ok());
        let refusal = check_params_not_redacted(&params(REDACTED_VALUE)).unwrap_err().to_string();
        assert!(refusal.starts_with("params: the value of \"key\" is hidden"), "{refusal}");
    }
}
