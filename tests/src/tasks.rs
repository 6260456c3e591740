//! Short constructors for tasks on the wire.

use std::time::Duration;

use chrono::{DateTime, SecondsFormat, Utc};
use rand::{Rng as _, RngExt};
use sched_client::Submission;
use sched_core::Timestamp;
use sched_core::jobs::{APP_LABEL, NAMESPACE_LABEL, VERSION_LABEL};
use sched_proto::convert::from_wire;
use sched_proto::v1;
use sched_proto::v1::action::Kind;
use sched_proto::v1::request_key::Key;
use sched_proto::v1::schedule::Form;

/// Lifetime of request keys in tests: the longest that a node accepts, minus a margin for clock
/// differences.
const REQUEST_KEY_LIFETIME: Duration = Duration::from_secs(9 * 60);

/// Returns the current time in milliseconds since the Unix epoch. The nodes use the same clock.
pub fn now_ms() -> i64 {
    Utc::now().timestamp_millis()
}

/// Formats a time as the command line does.
pub fn rfc3339(ms: i64) -> String {
    DateTime::from_timestamp_millis(ms)
        .unwrap_or_default()
        .to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// Parses a time printed by the command line.
///
/// # Errors
/// The text is not RFC 3339.
pub fn parse_rfc3339_ms(text: &str) -> anyhow::Result<i64> {
    Ok(DateTime::parse_from_rfc3339(text)?.timestamp_millis())
}

/// Returns a unique request key.
pub fn request_key() -> v1::RequestKey {
    let expires_at_unix_ms =
        now_ms().saturating_add(i64::try_from(REQUEST_KEY_LIFETIME.as_millis()).unwrap_or(0));
    let (nonce_high, nonce_low) = rand::rng().random();
    v1::RequestKey {
        key: Some(Key::Client(v1::ClientKey { expires_at_unix_ms, nonce_high, nonce_low })),
    }
}

/// Returns a unique request key that works whatever the clocks say.
pub fn caller_request_key() -> v1::RequestKey {
    let namespace = String::new();
    let key = format!("{:032x}", rand::rng().random::<u128>());
    v1::RequestKey { key: Some(Key::Caller(v1::CallerKey { namespace, key })) }
}

/// Returns a request to submit a task.
pub fn submit_request(task: v1::TaskSpec) -> v1::SubmitRequest {
    v1::SubmitRequest {
        request: Some(request_key()),
        task: Some(task),
        late_ok: false,
        advise: false,
    }
}

/// Returns a task with default settings.
pub fn task(form: Form, kind: Kind) -> v1::TaskSpec {
    v1::TaskSpec {
        schedule: Some(v1::Schedule { form: Some(form) }),
        action: Some(v1::Action { kind: Some(kind) }),
        ..v1::TaskSpec::default()
    }
}

/// Returns a sample task that is due in a day, with a payload of this many bytes.
pub fn task_due_tomorrow(payload: usize) -> v1::TaskSpec {
    task(schedule_at(now_ms() + 24 * 3600 * 1000), sample(0, payload))
}

/// Returns a task that runs at once and fails. Its name is `fails-NUMBER`.
pub fn failing_task(number: usize) -> v1::TaskSpec {
    let once = v1::Param { key: "tries".to_owned(), value: "1".to_owned() };
    v1::TaskSpec {
        name: Some(format!("fails-{number}")),
        policy: vec![once],
        ..task(Form::Now(v1::NowSchedule {}), Kind::Sample(v1::SampleAction::default()))
    }
}

/// Returns a schedule with one due time.
pub fn schedule_at(at_unix_ms: i64) -> Form {
    Form::At(v1::AtSchedule { at_unix_ms })
}

/// Returns an action that starts a process.
pub fn command(argv: Vec<String>) -> Kind {
    Kind::Command(v1::CommandAction { argv, ..v1::CommandAction::default() })
}

/// Returns an action that succeeds after `duration_ms`. Its payload is random, because repeated
/// bytes would be compressed on disk.
pub fn sample(duration_ms: u64, payload: usize) -> Kind {
    let mut bytes = vec![0; payload];
    rand::rng().fill_bytes(&mut bytes);
    Kind::Sample(v1::SampleAction { succeed: true, duration_ms, payload: bytes.into() })
}

/// Converts a task for the client library.
///
/// # Errors
/// The task is invalid.
pub fn submission(task: v1::TaskSpec) -> anyhow::Result<Submission> {
    let spec = from_wire::task_spec(task, Timestamp::from_millis(now_ms()));
    Ok(Submission::new(spec.map_err(|reject| anyhow::anyhow!("{reject:?}"))?))
}

/// Builds the request that publishes an application with one job, whose name is `APP.JOB`.
pub fn app_with_job(namespace: &str, app: &str, job: &str, queue: &str) -> v1::ApplyAppRequest {
    let action = v1::WorkerAction { queue: queue.to_owned(), ..v1::WorkerAction::default() };
    let manual = v1::schedule::Form::Manual(v1::ManualSchedule {});

    let mut spec = task(manual, v1::action::Kind::Worker(action));
    spec.name = Some(format!("{app}.{job}"));
    namespace.clone_into(&mut spec.namespace);

    v1::ApplyAppRequest {
        namespace: namespace.to_owned(),
        app: app.to_owned(),
        version: app.to_owned(),
        tasks: vec![spec],
    }
}

/// Returns the labels that a worker needs to get the calls of a published application.
pub fn worker_labels(app: &v1::ApplyAppRequest) -> impl Iterator<Item = (String, String)> {
    [(APP_LABEL, &app.app), (NAMESPACE_LABEL, &app.namespace), (VERSION_LABEL, &app.version)]
        .into_iter()
        .map(|(label, value)| (label.to_owned(), value.clone()))
}
