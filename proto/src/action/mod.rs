//! Actions of tasks: the messages of `task.proto`, their checks, and their encoded form.
//!
//! An *action* is what a task does when it runs, such as a command or an HTTP request. Executing it
//! is left to the worker. The state machine stores an action as opaque bytes, so it needs no change
//! for a new field. [`Action::check_and_encode`] produces those bytes in three steps:
//!
//! 1. It checks the fields.
//! 2. It *normalizes* the action: where there are several ways to say the same, such as a default
//!    and an absent field, it chooses one. Equal actions then have equal bytes.
//! 3. It encodes the action, and adds the few properties that scheduling depends on.

pub use container::HOST_NETWORK;

pub use crate::v1::action::Kind as Action;
pub use crate::v1::{
    CommandAction, ContainerAction, ContainerLimits, Header, HttpAction, KubernetesAction,
    MailAction, ProcessLimits, PullPolicy, SampleAction, SecretRef, Volume, WatchedAction,
    WorkerAction,
};

mod container;
mod kubernetes;

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use sched_core::access::ActionSummary;
use sched_core::run::queue::ACTION_KIND_QUEUE_PREFIX;
use sched_core::task::validate::{validate_duration, validate_name};
use sched_core::task::{DeliveryGuarantee, EncodedAction, ExecutionLocation};
use sched_core::text::{is_http_url, is_mail_address, truncate_for_message};
use sched_core::{Rejection, limits};
use url::Url;

use crate::limits::{HTTP_TIMEOUT_MS_DEFAULT, check_count};
use crate::pattern::compile_pattern;
use crate::v1;

/// Queue of the workers that run containers.
pub const CONTAINER_QUEUE: &str = "@container";

/// Queue of the workers that run Kubernetes Jobs.
pub const KUBERNETES_QUEUE: &str = "@kubernetes";

/// Maximum number of secrets in an action. A worker gets all of them in one message.
const SECRETS_MAX: usize = 16;

impl Action {
    /// Returns the name that the API, the command line and the docs use for this kind of action.
    pub fn name(&self) -> &'static str {
        match self {
            Action::Command(_) => "command",
            Action::Http(_) => "http",
            Action::Sample(_) => "sample",
            Action::Mail(_) => "mail",
            Action::Worker(_) => "worker",
            Action::Container(_) => "container",
            Action::Kubernetes(_) => "kubernetes",
            Action::Watched(_) => "watched",
        }
    }

    /// Validates and encodes an action. Absent fields get their defaults, so that equivalent
    /// actions have the same bytes.
    ///
    /// # Errors
    /// Fails if the action is invalid. The error uses the field names of a task document. It says
    /// what is wrong and what would be accepted.
    pub fn check_and_encode(mut self) -> Result<EncodedAction, Rejection> {
        match &mut self {
            Action::Command(action) => check_and_normalize_command(action)?,
            Action::Http(action) => check_and_normalize_http(action)?,
            Action::Sample(action) => validate_duration("action.sample", action.duration_ms)?,
            Action::Mail(action) => check_mail(action)?,
            Action::Worker(action) => check_worker_action(action)?,
            Action::Container(action) => container::check_and_normalize(action)?,
            Action::Kubernetes(action) => kubernetes::check_and_normalize(action)?,
            Action::Watched(action) => validate_name("action.watched", &action.id)?,
        }
        self.encode_unchecked()
    }

    /// Encodes an action without validating it. Use this for an action that was already validated
    /// before its parameters were filled in.
    ///
    /// # Errors
    /// Fails if the encoded action is too large.
    pub fn encode_unchecked(self) -> Result<EncodedAction, Rejection> {
        use DeliveryGuarantee::{AtLeastOnce, AtMostOnce};
        use ExecutionLocation::{Machine, Remote, Watched, Worker};

        // The state machine cannot read the bytes, so it gets these properties beside them: the
        // queue that a worker must serve to get the action, the default delivery guarantee, and
        // where the action runs, which decides whether it outlives its worker.
        let (queue, delivery, site) = match &self {
            Action::Worker(action) => (Some(action.queue.clone()), AtLeastOnce, Worker),
            Action::Mail(_) => (None, AtMostOnce, Worker),
            Action::Http(action) => (None, default_delivery_guarantee(action), Worker),
            Action::Sample(_) => (None, AtLeastOnce, Worker),
            Action::Command(_) => (None, AtMostOnce, Machine),
            Action::Container(_) => (Some(CONTAINER_QUEUE.to_owned()), AtMostOnce, Machine),
            Action::Kubernetes(_) => (Some(KUBERNETES_QUEUE.to_owned()), AtMostOnce, Remote),
            Action::Watched(_) => (None, AtMostOnce, Watched),
        };
        let is_job = matches!(&self, Action::Worker(action) if action.job);

        let bytes = v1::Action { kind: Some(self) }.encode_to_vec();
        let max = limits::PAYLOAD_BYTES_MAX;
        if bytes.len() > max {
            let message =
                format!("has {} bytes, at most {max}; pass a reference instead", bytes.len());
            return Err(Rejection::invalid("action", message));
        }

        Ok(EncodedAction { queue, delivery, site, bytes, is_job })
    }

    /// Decodes an action.
    ///
    /// # Errors
    /// Fails if the action has a kind or a field that only a newer release knows. Ignoring that
    /// part would change what the action does.
    pub fn decode(bytes: &[u8]) -> Result<Self, Rejection> {
        let unknown_part =
            || Rejection::invalid("action", "has a part that only a newer release knows");
        let message = v1::Action::decode(bytes).map_err(|_| unknown_part())?;

        // Detect unknown fields. Decoding drops them, so the message would have a different length
        // if it were encoded again.
        if message.encoded_len() != bytes.len() {
            return Err(unknown_part());
        }

        message.kind.ok_or_else(unknown_part)
    }
}

/// Returns the names of the secrets that an action contains.
pub fn secret_names(action: &Action) -> BTreeSet<&str> {
    match action {
        Action::Command(action) => {
            collect_secret_names(&action.secret_env, action.secret_input.as_ref())
        }
        Action::Http(action) => {
            collect_secret_names(&action.secret_headers, action.secret_input.as_ref())
        }
        Action::Container(action) => collect_secret_names(&action.secret_env, None),
        Action::Sample(_)
        | Action::Mail(_)
        | Action::Worker(_)
        | Action::Kubernetes(_)
        | Action::Watched(_) => BTreeSet::new(),
    }
}

fn collect_secret_names<'a>(
    values: &'a BTreeMap<String, SecretRef>,
    input: Option<&'a SecretRef>,
) -> BTreeSet<&'a str> {
    values.values().chain(input).map(|secret| secret.name.as_str()).collect()
}

/// Summarizes the parts of an action that namespace rules can restrict, and passes the summary to
/// `decide`. Example: `with_action_summary(&action, |activity| rules.check(namespace, activity))`.
pub fn with_action_summary<T>(action: &Action, decide: impl FnOnce(ActionSummary<'_>) -> T) -> T {
    match action {
        Action::Command(action) => decide(ActionSummary::Command { user: action.user.as_deref() }),
        // The machine's owner has chosen the user, so the rules about users do not apply.
        Action::Watched(_) => decide(ActionSummary::Command { user: None }),
        Action::Http(action) => {
            // Use the same URL parser as the HTTP client, so that both agree on the host in an
            // unusual URL such as `http://0x7f.1`.
            let url = Url::parse(&action.url).ok();
            let host = url.as_ref().and_then(Url::host_str).unwrap_or_default();
            decide(ActionSummary::Http { host })
        }
        Action::Mail(action) => {
            let to: Vec<&str> = action.to.iter().chain(&action.cc).map(String::as_str).collect();
            decide(ActionSummary::Mail { to: &to })
        }
        Action::Sample(_) => decide(ActionSummary::Sample),
        Action::Worker(_) => decide(ActionSummary::Worker),
        Action::Container(action) => decide(ActionSummary::Container { image: &action.image }),
        Action::Kubernetes(action) => {
            kubernetes::with_images(action, |images| decide(ActionSummary::Kubernetes { images }))
        }
    }
}

/// Checks an action's references to secrets. `values` are its secret variables or headers, and
/// `input` is the secret that it gets as stdin or body. `plain` is the non-secret stdin or body,
/// which must be empty if `input` is set.
fn check_secret_refs(
    field: &str,
    values: &BTreeMap<String, SecretRef>,
    input: Option<&SecretRef>,
    plain: &[u8],
) -> Result<(), Rejection> {
    const SECRET_INPUT_FIELD: &str = "action.secret_input";

    if input.is_some() && !plain.is_empty() {
        let message = "is given together with a text; leave one of them out";
        return Err(Rejection::invalid(SECRET_INPUT_FIELD, message));
    }

    let count = collect_secret_names(values, input).len();
    if count > SECRETS_MAX {
        let message = format!("{count} secrets given, at most {SECRETS_MAX}");
        return Err(Rejection::invalid(field, message));
    }

    for secret in values.values() {
        validate_name(field, &secret.name)?;
    }
    if let Some(secret) = input {
        validate_name(SECRET_INPUT_FIELD, &secret.name)?;
    }
    Ok(())
}

fn check_memory_limit(bytes: Option<u64>, min: u64) -> Result<(), Rejection> {
    if let Some(bytes) = bytes
        && bytes < min
    {
        let message = format!("{bytes}; expected at least {min}, for example 67108864 for 64 MiB");
        return Err(Rejection::invalid("action.limit_memory", message));
    }
    Ok(())
}

fn check_env_variable(field: &str, key: &str, value: &str) -> Result<(), Rejection> {
    if key.is_empty() || key.contains(['=', '\0']) || value.contains('\0') {
        let message = format!("{key:?} is not a name, or its value has a zero byte");
        return Err(Rejection::invalid(field, message));
    }
    if key.starts_with("SCHED_") {
        let message = format!("{key:?} is not allowed: names with SCHED_ are set by the scheduler");
        return Err(Rejection::invalid(field, message));
    }
    Ok(())
}

/// Checks the plain and the secret environment variables. No variable may be in both maps.
fn check_environment(
    env: &BTreeMap<String, String>,
    secrets: &BTreeMap<String, SecretRef>,
) -> Result<(), Rejection> {
    for (key, value) in env {
        check_env_variable("action.env", key, value)?;
    }

    let field = "action.secret_env";
    for (key, secret) in secrets {
        check_env_variable(field, key, &secret.prefix)?;
        if env.contains_key(key) {
            return Err(Rejection::invalid(field, format!("{key:?} is given twice")));
        }
    }
    Ok(())
}

fn check_header(field: &str, name: &str, value: &str) -> Result<(), Rejection> {
    let is_forbidden = |byte: u8| byte.is_ascii_control() && byte != b'\t';
    if is_header_name(name) && !value.bytes().any(is_forbidden) {
        return Ok(());
    }

    let name = truncate_for_message(name);
    let message = format!("{name:?} is not the name of a header, or its value is not text");
    Err(Rejection::invalid(field, message))
}

/// Validates a command, and normalizes its limits.
fn check_and_normalize_command(action: &mut CommandAction) -> Result<(), Rejection> {
    if action.argv.first().is_none_or(String::is_empty) {
        let message = "is empty; expected a program and its arguments";
        return Err(Rejection::invalid("action.command", message));
    }
    if action.argv.iter().any(|arg| arg.contains('\0')) {
        return Err(Rejection::invalid("action.command", "contains a zero byte"));
    }

    check_environment(&action.env, &action.secret_env)?;
    let input = action.secret_input.as_ref();
    check_secret_refs("action.secret_env", &action.secret_env, input, &action.stdin)?;

    if let Some(dir) = &action.dir
        && (!dir.starts_with('/') || dir.contains('\0'))
    {
        return Err(Rejection::invalid("action.dir", format!("{dir:?} is not an absolute path")));
    }
    if let Some(user) = &action.user {
        parse_user_name(user).map_err(|message| Rejection::invalid("action.user", message))?;
    }

    // Empty limits are encoded like absent ones, so that equal actions have equal bytes.
    action.limits = action.limits.filter(|limits| *limits != ProcessLimits::default());
    check_process_limits(&action.limits.unwrap_or_default())
}

/// Parses the name of a user that commands run as.
///
/// # Errors
/// Fails if the name is empty or too long, looks like a flag, or has a special character.
pub fn parse_user_name(user: &str) -> Result<String, String> {
    let has_valid_length = (1..=limits::USER_NAME_BYTES_MAX).contains(&user.len());
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte);
    if has_valid_length && !user.starts_with('-') && user.bytes().all(is_name_byte) {
        return Ok(user.to_owned());
    }

    let user = truncate_for_message(user);
    Err(format!("{user:?} is not the name of a user; expected for example backup"))
}

fn check_process_limits(process: &ProcessLimits) -> Result<(), Rejection> {
    if process.cpu_s == Some(0) {
        let message = "is 0; expected at least 1, or leave it out for no limit";
        return Err(Rejection::invalid("action.limit_cpu", message));
    }
    let cpu_ms = process.cpu_s.unwrap_or(0).saturating_mul(1000);
    validate_duration("action.limit_cpu", cpu_ms)?;

    check_memory_limit(process.memory_bytes, limits::PROCESS_MEMORY_BYTES_MIN)?;

    let min = limits::PROCESS_FILES_MIN;
    if let Some(files) = process.files
        && files < min
    {
        let message = format!("{files}; expected at least {min}, for example 256");
        return Err(Rejection::invalid("action.limit_files", message));
    }
    Ok(())
}

/// Validates an HTTP action, and fills in the default method and timeout.
fn check_and_normalize_http(action: &mut HttpAction) -> Result<(), Rejection> {
    if action.method.is_empty() {
        action.method = "GET".to_owned();
    }
    check_http_request(action)?;

    for status in &action.success_statuses {
        if !(100..=599).contains(status) {
            let message = format!("{status} is not an HTTP status");
            return Err(Rejection::invalid("action.http_status", message));
        }
    }

    let timeout_ms = *action.timeout_ms.get_or_insert(HTTP_TIMEOUT_MS_DEFAULT);
    if timeout_ms == 0 {
        return Err(Rejection::invalid("action.http_timeout", "is 0; expected at least 1"));
    }
    validate_duration("action.http_timeout", timeout_ms)?;

    check_http_expectations(action)
}

/// Checks what an HTTP action sends: its method, URL, headers and secrets.
fn check_http_request(action: &HttpAction) -> Result<(), Rejection> {
    const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];

    if !METHODS.contains(&action.method.as_str()) {
        let method = truncate_for_message(&action.method);
        let message = format!("{method:?} is not one of {}", METHODS.join(", "));
        return Err(Rejection::invalid("action.http", message));
    }
    if !is_http_url(&action.url) {
        let url = truncate_for_message(&action.url);
        let message = format!(
            "{url:?} is not an absolute http or https address; expected for example \
             https://example.org/hook"
        );
        return Err(Rejection::invalid("action.http", message));
    }

    for header in &action.headers {
        check_header("action.header", &header.name, &header.value)?;
    }

    let field = "action.secret_header";
    for (name, secret) in &action.secret_headers {
        check_header(field, name, &secret.prefix)?;
    }
    check_secret_refs(field, &action.secret_headers, action.secret_input.as_ref(), &action.body)
}

/// Checks the patterns that the body and the headers of the response must match.
fn check_http_expectations(action: &HttpAction) -> Result<(), Rejection> {
    if let Some(pattern) = &action.expect {
        check_expect_pattern("action.expect", pattern)?;
    }

    let field = "action.expect_header";
    check_count(field, action.expect_headers.len(), limits::EXPECT_HEADERS_MAX)?;
    for header in &action.expect_headers {
        if !is_header_name(&header.name) {
            let name = truncate_for_message(&header.name);
            let message =
                format!("{name:?} is not the name of a header; expected for example Content-Type");
            return Err(Rejection::invalid(field, message));
        }
        check_expect_pattern(field, &header.value)?;
    }
    Ok(())
}

/// Validates a regular expression that an HTTP response is expected to match.
fn check_expect_pattern(field: &str, text: &str) -> Result<(), Rejection> {
    let max = limits::EXPECT_REGEX_BYTES_MAX;
    if !(1..=max).contains(&text.len()) {
        let size = text.len();
        let message = format!(
            "has {size} bytes; expected a regular expression of 1 to {max}, for example ok|done"
        );
        return Err(Rejection::invalid(field, message));
    }

    compile_pattern(text).map_err(|message| Rejection::invalid(field, message))?;
    Ok(())
}

/// Whether a string is a valid header name, which the HTTP specification calls a token.
fn is_header_name(name: &str) -> bool {
    let is_token = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
    !name.is_empty() && name.len() <= limits::NAME_BYTES_MAX && name.bytes().all(is_token)
}

/// Returns the default delivery guarantee for an HTTP request: at-least-once if the request is safe
/// to repeat, and otherwise at-most-once.
fn default_delivery_guarantee(action: &HttpAction) -> DeliveryGuarantee {
    // RFC 9110, 9.2.2 lists the idempotent methods. A request with an `Idempotency-Key` header is
    // safe to repeat with any method, because the server can recognise the duplicate.
    let is_idempotent = !matches!(action.method.as_str(), "POST" | "PATCH");
    let is_key = |header: &Header| header.name.eq_ignore_ascii_case("idempotency-key");
    if is_idempotent || action.headers.iter().any(is_key) {
        DeliveryGuarantee::AtLeastOnce
    } else {
        DeliveryGuarantee::AtMostOnce
    }
}

fn check_mail(action: &MailAction) -> Result<(), Rejection> {
    if action.to.is_empty() {
        let message = "is empty; expected at least one address, for example ann@example.org";
        return Err(Rejection::invalid("action.mail.to", message));
    }

    let count = action.to.len() + action.cc.len();
    let max = limits::MAIL_RECIPIENTS_MAX;
    if count > max {
        let message =
            format!("{count} recipients including cc, at most {max}; use the address of a list");
        return Err(Rejection::invalid("action.mail.to", message));
    }

    if let Some(address) = &action.from {
        check_mail_address("action.mail.from", address)?;
    }
    for address in &action.to {
        check_mail_address("action.mail.to", address)?;
    }
    for address in &action.cc {
        check_mail_address("action.mail.cc", address)?;
    }

    check_mail_subject(&action.subject)
}

fn check_mail_address(field: &str, address: &str) -> Result<(), Rejection> {
    if !is_mail_address(address) {
        let address = truncate_for_message(address);
        let message = format!(
            "{address:?} is not a mail address; expected a plain one, for example ann@example.org"
        );
        return Err(Rejection::invalid(field, message));
    }
    Ok(())
}

fn check_mail_subject(subject: &str) -> Result<(), Rejection> {
    let max = limits::MAIL_SUBJECT_BYTES_MAX;
    if subject.trim().is_empty() || subject.len() > max || subject.chars().any(char::is_control) {
        let subject = truncate_for_message(subject);
        let message = format!(
            "{subject:?} is not a subject; expected one line of 1 to {max} bytes, for example \
             \"Backup is due\""
        );
        return Err(Rejection::invalid("action.mail.subject", message));
    }
    Ok(())
}

fn check_worker_action(action: &WorkerAction) -> Result<(), Rejection> {
    validate_name("action.queue", &action.queue)?;
    if action.queue.starts_with(ACTION_KIND_QUEUE_PREFIX) {
        let message = format!(
            "{:?} begins with {ACTION_KIND_QUEUE_PREFIX}, like the queues that actions have; \
             choose another name",
            action.queue
        );
        return Err(Rejection::invalid("action.queue", message));
    }

    if action.progress_timeout_ms == Some(0) {
        let message = "is 0; leave it out for a handler that reports no progress, or expect it \
                       for example every 30s";
        return Err(Rejection::invalid("action.progress_timeout", message));
    }
    validate_duration("action.progress_timeout", action.progress_timeout_ms.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use sched_core::access::{AllowList, NamespaceRules};

    use super::*;

    fn check_mail(to: &[&str], cc: &[&str], from: Option<&str>, subject: &str) -> Action {
        let list = |list: &[&str]| list.iter().map(ToString::to_string).collect();
        Action::Mail(MailAction {
            from: from.map(str::to_owned),
            to: list(to),
            cc: list(cc),
            subject: subject.to_owned(),
            text: String::new(),
        })
    }

    fn check_http(edit: impl Fn(&mut HttpAction)) -> Action {
        let mut action = HttpAction { url: "http://x".to_owned(), ..HttpAction::default() };
        edit(&mut action);
        Action::Http(action)
    }

    fn check_command(edit: impl Fn(&mut CommandAction)) -> Action {
        let mut action = CommandAction { argv: vec!["ls".to_owned()], ..CommandAction::default() };
        edit(&mut action);
        Action::Command(action)
    }

    fn secret(name: &str) -> SecretRef {
        SecretRef { name: name.to_owned(), prefix: "Bearer ".to_owned() }
    }

    #[test]
    fn secret_names_are_collected_from_env_headers_and_input() {
        let command = check_command(|command| {
            let env = ["A", "B"].map(|name| (name.to_owned(), secret("db")));
            command.secret_env = env.into();
            command.secret_input = Some(secret("input"));
        });
        let http = check_http(|http| {
            drop(http.secret_headers.insert("Authorization".to_owned(), secret("api")))
        });
        let mail = check_mail(&["a@b"], &[], None, "s");
        for (action, expected) in
            [(command, vec!["db", "input"]), (http, vec!["api"]), (mail, vec![])]
        {
            assert_eq!(secret_names(&action), expected.into_iter().collect(), "{action:?}");
            assert!(action.check_and_encode().is_ok());
        }
    }

    #[test]
    fn namespace_rules_check_normalized_host_user_and_recipients() {
        let refused = |action: &Action| {
            with_action_summary(action, |activity| {
                NamespaceRules::default().check("shop", activity)
            })
            .is_err()
        };

        for (url, expected) in [
            ("http://169.254.169.254/latest", true),
            ("http://user@2852039166/", true),
            ("http://0xa9.0xfea9fe", true),
            ("http://[::ffff:169.254.169.254]:80", true),
            ("http://127.1", false),
            ("http://example.org", false),
        ] {
            assert_eq!(refused(&check_http(|http| http.url = url.to_owned())), expected, "{url}");
        }

        assert!(refused(&check_command(|command| command.user = Some("root".to_owned()))));
        assert!(!refused(&check_command(|_| {})));

        let rules = NamespaceRules {
            mail_domains: AllowList::from_names(["b"]),
            ..NamespaceRules::default()
        };
        let allowed = |cc| {
            with_action_summary(&check_mail(&["a@b"], &[cc], None, "s"), |activity| {
                rules.check("shop", activity)
            })
            .is_ok()
        };
        assert!(allowed("c@b") && !allowed("c@d"));
    }

    #[test]
    fn invalid_action_error_names_the_field() {
        let many = vec!["a@b"; 101];
        for (action, field) in [
            (check_mail(&[], &["a@b"], None, "s"), "action.mail.to"),
            (check_mail(&many, &[], None, "s"), "action.mail.to"),
            (check_mail(&["a@b"], &[], Some("x"), "s"), "action.mail.from"),
            (check_mail(&["a@b"], &["x"], None, "s"), "action.mail.cc"),
            (check_mail(&["a@b"], &[], None, " "), "action.mail.subject"),
            (check_mail(&["a@b"], &[], None, "a\nBcc: x@y"), "action.mail.subject"),
            (check_mail(&["a@b"], &[], None, &"s".repeat(999)), "action.mail.subject"),
            (check_http(|http| http.url = "ftp://x".to_owned()), "action.http"),
            (check_http(|http| http.method = "BREW".to_owned()), "action.http"),
            (check_http(|http| http.success_statuses = vec![99]), "action.http_status"),
            (check_http(|http| http.timeout_ms = Some(0)), "action.http_timeout"),
            (check_http(|http| http.expect = Some("(".to_owned())), "action.expect"),
            (check_http(|http| http.headers = vec![Header::default()]), "action.header"),
            (check_command(|command| command.argv.clear()), "action.command"),
            (check_command(|command| command.dir = Some("x".to_owned())), "action.dir"),
            (check_command(|command| command.user = Some("-x".to_owned())), "action.user"),
            (
                check_command(|command| {
                    drop(command.env.insert("SCHED_RUN".to_owned(), String::new()))
                }),
                "action.env",
            ),
            (check_command(|command| command.stdin = vec![0; 1 << 16].into()), "action"),
            (
                check_command(|command| {
                    command.env.insert("A".to_owned(), String::new());
                    command.secret_env.insert("A".to_owned(), secret("a"));
                }),
                "action.secret_env",
            ),
            (
                check_command(|command| {
                    drop(command.secret_env.insert("A".to_owned(), secret("")))
                }),
                "action.secret_env",
            ),
            (
                check_command(|command| {
                    let many = (0..=SECRETS_MAX).map(|n| (format!("A{n}"), secret(&n.to_string())));
                    command.secret_env = many.collect();
                }),
                "action.secret_env",
            ),
            (
                check_command(|command| {
                    command.stdin = vec![0].into();
                    command.secret_input = Some(secret("a"));
                }),
                "action.secret_input",
            ),
            (
                check_http(|http| drop(http.secret_headers.insert("a b".to_owned(), secret("a")))),
                "action.secret_header",
            ),
            (check_http(|http| http.secret_input = Some(secret(""))), "action.secret_input"),
            (Action::Worker(WorkerAction::default()), "action.queue"),
            (
                Action::Worker(WorkerAction {
                    queue: CONTAINER_QUEUE.to_owned(),
                    ..WorkerAction::default()
                }),
                "action.queue",
            ),
        ] {
            let encoded = action.check_and_encode();
            assert!(
                matches!(&encoded, Err(Rejection::Invalid { field: named, .. }) if named == field),
                "{field}: {encoded:?}"
            );
        }
    }

    #[test]
    fn only_idempotent_actions_default_to_at_least_once() {
        use DeliveryGuarantee::{AtLeastOnce, AtMostOnce};
        let keyed = |http: &mut HttpAction| {
            http.method = "POST".to_owned();
            http.headers.push(Header { name: "Idempotency-Key".to_owned(), value: "7".to_owned() });
        };
        for (action, delivery) in [
            (check_command(|_| {}), AtMostOnce),
            (check_mail(&["a@b"], &[], None, "s"), AtMostOnce),
            (check_http(|_| {}), AtLeastOnce),
            (check_http(|http| http.method = "PUT".to_owned()), AtLeastOnce),
            (check_http(|http| http.method = "POST".to_owned()), AtMostOnce),
            (check_http(keyed), AtLeastOnce),
        ] {
            assert_eq!(action.clone().check_and_encode().unwrap().delivery, delivery, "{action:?}");
        }
    }

    #[test]
    fn actions_have_one_encoding_and_unknown_parts_are_detected() {
        let sparse = check_http(|_| {});
        let full = check_http(|http| {
            http.method = "GET".to_owned();
            http.timeout_ms = Some(HTTP_TIMEOUT_MS_DEFAULT);
        });
        let encoded = sparse.check_and_encode().unwrap();
        assert_eq!(full.clone().check_and_encode().as_ref(), Ok(&encoded));
        assert_eq!(Action::decode(&encoded.bytes), Ok(full));
        // A field with the number 15, in the action and as another kind.
        let mut newer = encoded.bytes.clone();
        newer.extend([15 << 3, 1]);
        for bytes in [&newer[..], &[15 << 3, 1], &[], &[0xff]] {
            assert!(Action::decode(bytes).is_err(), "{bytes:?}");
        }
    }
}
