//! The route through which HTTP workers poll for work. `docs/reference/http-workers.md` describes
//! the protocol.
//!
//! An *attempt* is one execution of a run on a worker. In each *poll*, a worker states all attempts
//! that it holds: those that are running, and those that have ended but that the cluster has not
//! yet confirmed as recorded. The answer says what to change, such as which attempts to start or
//! stop. A lost request or answer is thus made up for by the next poll.
//!
//! This module keeps no state and decides nothing. It translates a [`Poll`] into the messages of
//! the gRPC worker protocol, and the leader's reply into a [`PollAnswer`]. Payloads and results are
//! copied as bytes ([`raw_json`]). The fields `result` and `_payload` therefore hold no value, and
//! the bytes are in `raw_result` and `raw_payload`.

use std::collections::{BTreeMap, HashMap};

use axum::body::Bytes;
use sched_core::ids::{AttemptToken, RunId};
use sched_core::limits::OUTPUT_TAIL_BYTES_MAX;
use sched_core::task::DeliveryGuarantee;
use sched_core::text::truncate_for_message;
use sched_core::workers::lease::stop_and_kill_timeouts;
use sched_core::{Rejection, Timestamp};
use sched_document::Object;
use sched_document::request::Duration;
use sched_proto::action::Action;
use sched_proto::convert::worker::{
    PROTOCOL_VERSION, WireError, assignment_from_wire, attempt_from_wire, attempt_to_wire,
    journal_id_to_wire,
};
use sched_proto::show::decode_result;
use sched_proto::v1::FailureKind;
use sched_proto::worker as pb;
use schemars::JsonSchema;
use serde::de::{IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::raw_json;
use super::response::encoded_json_response;
use super::route::{BodyKind, HandlerResult, ParsedRequest, Route, route};
use crate::error::HttpError;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route!(
            POST "/poll" [Poll] poll(query: PollQuery) => PollAnswer,
            "Reports all that a worker holds, and waits for attempts to start or stop"
        )
        .body::<Poll>()
        .with_body_kind(BodyKind::Unparsed),
    ]
}

#[derive(Deserialize, JsonSchema)]
struct PollQuery {
    /// Maximum time to wait for new instructions; capped at 2s, or at 1s while the worker has
    /// attempts
    wait: Option<Duration>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Poll {
    /// Name of the worker; must be unique among connected workers
    worker: String,
    /// 32 random hexadecimal digits, new at each start of the program
    instance: String,
    /// Sequence number; must increase with each request
    seq: u64,
    /// Queues that the worker serves
    queues: Vec<String>,
    /// Maximum number of concurrent attempts; 0 drains the worker
    slots: u32,
    /// Number of extra attempts that the worker accepts in advance, beyond its slots
    prefetch: Option<u32>,
    /// Labels by which tasks select this worker
    labels: Option<HashMap<String, String>>,
    /// Attempts that run or are prefetched
    running: Option<Vec<Object<RunningAttempt>>>,
    /// Attempts that have ended but that the cluster has not yet confirmed as recorded
    ended: Option<Vec<Object<EndedAttempt>>>,
    /// Closes the session; the worker must have no attempts left
    leave: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RunningAttempt {
    /// Attempt id (run id and attempt token), as received in the `start` list.
    #[schemars(with = "String")]
    attempt: AttemptName,
    /// Percent done.
    progress: Option<u32>,
    /// Human-readable progress message.
    message: Option<Text>,
    /// Last part of the attempt's output; send it if `send_output` listed the attempt.
    output: Option<Text>,
    /// Bytes of output so far.
    output_size: Option<u64>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct EndedAttempt {
    /// Attempt id (run id and attempt token), as received in the `start` list.
    #[schemars(with = "String")]
    attempt: AttemptName,
    /// How the attempt ended.
    outcome: Outcome,
    /// Human-readable explanation of the outcome.
    reason: Option<Text>,
    /// With `failed` or `unfit`: the type of the error that the job has raised, such as
    /// `TimeoutError`. Failed calls are grouped by type and place. At most 100 bytes are kept.
    error_type: Option<Text>,
    /// With `error_type`: the error's place in the code, such as `charge (shop.py:42)`. At most 256
    /// bytes are kept.
    error_place: Option<Text>,
    /// The attempt's result as JSON; at most 1 MiB for a call, and 16 KiB for other runs.
    #[schemars(with = "Option<Value>")]
    result: Option<IgnoredAny>,
    /// The JSON bytes of `result`, exactly as the worker sent them.
    #[serde(skip)]
    raw_result: Vec<u8>,
    /// Whether the run may be retried if the outcome is `failed`; true by default.
    retry: Option<bool>,
    /// Time until the run starts again; required with the outcome `snoozed`. With `failed`, it
    /// replaces the task's retry delay.
    delay: Option<Duration>,
    /// Start time in milliseconds since 1970; defaults to the end time.
    started_at_ms: Option<i64>,
    /// End time in milliseconds since 1970; defaults to now.
    ended_at_ms: Option<i64>,
    /// Last part of the attempt's output; at most 16 KiB are kept.
    output: Option<Text>,
    /// Total size of the attempt's output, in bytes.
    output_size: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    Finished,
    Failed,
    Snoozed,
    Stopped,
    Crashed,
    Refused,
    Unfit,
    Terminated,
}

// A string that tolerates invalid Unicode. With a plain `String`, output that was cut within a
// surrogate pair would fail the worker's whole poll.
#[derive(Default, JsonSchema)]
pub(super) struct Text(pub(super) String);

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = serde_bytes::ByteBuf::deserialize(deserializer)?;
        Ok(Self(String::from_utf8_lossy(&bytes).into_owned()))
    }
}

/// Identifies an attempt by its run id and attempt token, for example `42:3@1057.0`.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
pub(super) struct AttemptName(pub(super) pb::Attempt);

impl TryFrom<String> for AttemptName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        parse_attempt(&text).ok_or_else(|| {
            format!("{:?} is not an attempt, such as 42:3@1057.0", truncate_for_message(&text))
        })
    }
}

fn parse_attempt(text: &str) -> Option<AttemptName> {
    let (run, token) = text.split_once('@')?;
    let (index, position) = token.split_once('.')?;

    let token = AttemptToken { index: index.parse().ok()?, position: position.parse().ok()? };
    let run: RunId = run.parse().ok()?;
    Some(AttemptName(attempt_to_wire(run, token)))
}

fn format_attempt((run, token): (RunId, AttemptToken)) -> String {
    format!("{run}@{token}")
}

/// The cluster's instructions to a worker that has polled.
#[derive(Serialize, JsonSchema)]
struct PollAnswer {
    /// Attempts to start, oldest first.
    start: Vec<AttemptToStart>,
    /// Attempts that the worker must stop and then report as ended.
    stop: Vec<String>,
    /// Attempts that the worker must report as refused if they have not started. Those that have
    /// started go on.
    recall: Vec<String>,
    /// Attempts whose end the cluster has recorded, so the worker can forget them.
    recorded: Vec<String>,
    /// Running attempts whose output the worker should include in its next request.
    send_output: Vec<String>,
}

/// An attempt that the worker should start, for a run from one of its queues. Fields without a
/// value are left out.
#[derive(Serialize, JsonSchema)]
struct AttemptToStart {
    /// Attempt id, which consists of the run id and the attempt token.
    attempt: String,
    /// Run id, which all attempts of the run share.
    run: String,
    /// The run's idempotency key for other systems. If it is absent, `run` is the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// What a step that has no record yet appends to its name in its idempotency key.
    #[serde(skip_serializing_if = "Option::is_none")]
    step_key_suffix: Option<String>,
    /// Set if a newer release than the worker's has written steps of the run. The attempt must then
    /// fail rather than pass over a stored step.
    #[serde(skip_serializing_if = "Option::is_none")]
    has_newer_steps: Option<bool>,
    /// Namespace of the task.
    namespace: String,
    /// Name of the task.
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// The queue that the run comes from.
    queue: String,
    /// The task's payload or the call's arguments, if they are valid JSON.
    #[serde(rename = "payload", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Value>")]
    _payload: Option<()>,
    /// The JSON bytes of `payload`, exactly as the caller sent them.
    #[serde(skip)]
    raw_payload: Option<Bytes>,
    /// The task's payload in base64. Present only if the payload is not valid JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_base64: Option<String>,
    /// Number of this attempt within the run, starting at 1.
    attempt_number: u32,
    /// Try number, starting at 1; it does not increase after a snooze or a lost worker.
    try_number: u32,
    /// Scheduled start time of the run, in milliseconds since 1970.
    scheduled_at_ms: i64,
    /// Maximum time that the attempt may run.
    #[serde(skip_serializing_if = "Option::is_none")]
    time_limit_ms: Option<u64>,
    /// Maximum time that the attempt may go without reporting progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    progress_timeout_ms: Option<u64>,
    /// The worker asks the attempt to stop after this long without contact to the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    stop_after_ms: Option<u64>,
    /// The worker kills the attempt after this long without contact to the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    kill_after_ms: Option<u64>,
    /// Values of the task's parameters.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    params: BTreeMap<String, String>,
    /// Results of the upstream runs, by task name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    inputs: BTreeMap<String, Option<Value>>,
    /// Id of the upstream run that triggered this run.
    #[serde(skip_serializing_if = "Option::is_none")]
    follows: Option<String>,
    /// Newest result of an earlier attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    last_result: Option<Value>,
    /// The run's trace context, in the format of the W3C traceparent header.
    #[serde(skip_serializing_if = "Option::is_none")]
    traceparent: Option<String>,
    /// The headers of a call.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<String, String>,
}

/// Passes a poll on to the leader, which may hold it until there is something to tell the worker.
async fn poll(input: &ParsedRequest, query: PollQuery) -> HandlerResult {
    let poll = input.take_body(Poll::parse).await?;
    let mut request = poll.into_message(input.now)?;
    request.wait_ms = query.wait.map(|wait| wait.ms);

    let reply = input.call_grpc(request).await?;
    let response = PollAnswer::from_message(reply)
        .map_err(|error| HttpError::new(FailureKind::Unsupported, error.to_string()))?;
    Ok(encoded_json_response(response.into_json()))
}

impl Poll {
    /// Parses a poll, and copies the result of each ended attempt verbatim from the JSON text.
    fn parse(json: &[u8]) -> Result<Self, sched_document::ParseError> {
        let Object::<Self>(mut poll) = raw_json::parse(json)?;

        let ended_attempts = poll.ended.as_deref_mut().unwrap_or_default();
        if ended_attempts.iter().all(|Object(ended)| ended.result.is_none()) {
            return Ok(poll);
        }

        let raw_list = raw_json::member(json, "ended").unwrap_or_default();
        let raw_attempts = raw_json::elements(raw_list);
        for (Object(ended), raw_attempt) in ended_attempts.iter_mut().zip(raw_attempts) {
            if ended.result.is_some() {
                let raw_result = raw_json::member(raw_attempt, "result").unwrap_or_default();
                ended.raw_result = raw_result.to_vec();
            }
        }
        Ok(poll)
    }

    /// Validates the poll, and converts it to a gRPC request.
    fn into_message(self, now: Timestamp) -> Result<pb::PollRequest, Rejection> {
        let journal = parse_instance(&self.instance)?;
        let (journal_high, journal_low) = journal_id_to_wire(journal);
        let running_attempts = self.running.unwrap_or_default();
        let ended_attempts = self.ended.unwrap_or_default();

        // Over HTTP, `slots: 0` drains a worker. The worker protocol has a separate flag for that.
        let hello = pb::Hello {
            protocol_version: PROTOCOL_VERSION,
            worker: self.worker,
            journal_high,
            journal_low,
            slots: self.slots.max(1),
            prefetch: self.prefetch.unwrap_or_default(),
            labels: self.labels.unwrap_or_default(),
            queues: self.queues,
            held: running_attempts.iter().map(|Object(running)| running.attempt.0).collect(),
            draining: self.slots == 0,
            ..pb::Hello::default()
        };
        let mut request = pb::PollRequest {
            hello: Some(hello),
            seq: self.seq,
            leave: self.leave.unwrap_or_default(),
            ..pb::PollRequest::default()
        };

        for Object(running) in running_attempts {
            running.add_to(&mut request);
        }
        for (index, Object(ended)) in ended_attempts.into_iter().enumerate() {
            ended.validate(index)?;
            ended.add_to(&mut request, now);
        }
        Ok(request)
    }
}

/// Parses the `instance` of a poll. It stands in for the id of the journal that other workers keep
/// on disk. The leader uses that id to tell a worker from an earlier one with the same name.
fn parse_instance(instance: &str) -> Result<u128, Rejection> {
    match u128::from_str_radix(instance, 16) {
        Ok(journal) if instance.len() == 32 => Ok(journal),
        _ => Err(Rejection::invalid("instance", "expected 32 random hexadecimal digits")),
    }
}

impl RunningAttempt {
    /// Adds the attempt's output and progress to `request`, if the worker has sent them.
    fn add_to(self, request: &mut pb::PollRequest) {
        if let Some(Text(output)) = self.output {
            request.outputs.push(output_tail(self.attempt, output, self.output_size));
        }

        if self.progress.is_some() || self.message.is_some() {
            request.progress.push(pb::Progress {
                attempt: Some(self.attempt.0),
                percent: self.progress,
                message: self.message.unwrap_or_default().0,
            });
        }
    }
}

impl EndedAttempt {
    /// Checks the delay and the result. `index` is the attempt's position in the list `ended`.
    fn validate(&self, index: usize) -> Result<(), Rejection> {
        let is_delay_valid = match self.outcome {
            Outcome::Failed => true,
            Outcome::Snoozed => self.delay.is_some(),
            _ => self.delay.is_none(),
        };
        if !is_delay_valid {
            let message = "expected a duration such as \"30s\" with the outcome snoozed; \
                           only failed may have one too";
            return Err(Rejection::invalid(format!("ended[{index}].delay"), message));
        }

        if str::from_utf8(&self.raw_result).is_err() {
            let message = "expected JSON in UTF-8";
            return Err(Rejection::invalid(format!("ended[{index}].result"), message));
        }
        Ok(())
    }

    /// Adds the attempt's result and output to `request`. A refused attempt has not started, so it
    /// adds only a `Nack`, the message with which a worker declines an attempt.
    fn add_to(self, request: &mut pb::PollRequest, now: Timestamp) {
        let attempt = Some(self.attempt.0);
        let reason = match self.reason {
            Some(Text(reason)) => reason,
            None => "its worker gave no reason".to_owned(),
        };

        let verdict = match self.outcome {
            Outcome::Refused => {
                request.nacks.push(pb::Nack { attempt, reason });
                return;
            }
            Outcome::Finished => pb::Verdict::Success,
            Outcome::Failed if self.retry == Some(false) => pb::Verdict::GiveUp,
            Outcome::Failed => pb::Verdict::Failure,
            Outcome::Unfit => pb::Verdict::Unfit,
            Outcome::Terminated => pb::Verdict::Terminated,
            Outcome::Snoozed => pb::Verdict::Snooze,
            Outcome::Stopped => pb::Verdict::Stopped,
            Outcome::Crashed => pb::Verdict::Abandoned,
        };

        let ended_at_ms = self.ended_at_ms.unwrap_or(now.as_millis());
        let result = pb::Result {
            verdict: verdict.into(),
            reason,
            // In the message, 0 means that no delay was given, so a given delay is at least 1 ms.
            delay_ms: self.delay.map_or(0, |delay| delay.ms.max(1)),
            started_at_ms: self.started_at_ms.unwrap_or(ended_at_ms),
            ended_at_ms,
            result: self.raw_result.into(),
            error_type: self.error_type.unwrap_or_default().0,
            error_place: self.error_place.unwrap_or_default().0,
            ..pb::Result::default()
        };

        if let Some(Text(output)) = self.output {
            request.outputs.push(output_tail(self.attempt, output, self.output_size));
        }
        request.completed.push(pb::Completed { attempt, result: Some(result) });
    }
}

/// Builds the message with the end of an attempt's output. `size` is the size of the whole output,
/// and defaults to that of `output`.
fn output_tail(attempt: AttemptName, output: String, size: Option<u64>) -> pb::OutputTail {
    let output = Bytes::from(output);
    let tail_start = output.len().saturating_sub(OUTPUT_TAIL_BYTES_MAX);
    pb::OutputTail {
        attempt: Some(attempt.0),
        size: size.unwrap_or(output.len() as u64),
        data: output.slice(tail_start..),
    }
}

impl PollAnswer {
    /// Serializes the response, with each payload exactly as its caller sent it.
    fn into_json(self) -> Vec<u8> {
        /// Space for the other fields of an attempt, and for the other lists, so that they do not
        /// cause a copy of a large payload.
        const FIELD_BYTES: usize = 512;

        let Self { start, stop, recall, recorded, send_output } = self;
        let payload_bytes: usize =
            start.iter().filter_map(|attempt| attempt.raw_payload.as_ref()).map(Bytes::len).sum();
        let mut json = Vec::with_capacity(payload_bytes + FIELD_BYTES * (start.len() + 1));

        // Write the object with an empty `start` as its last member, and reopen that list.
        let other_lists = BTreeMap::from([
            ("stop", stop),
            ("recall", recall),
            ("recorded", recorded),
            ("send_output", send_output),
        ]);
        raw_json::write_with_member(&mut json, &other_lists, "start", Some(b"[]"));
        let closing_brackets = json.split_off(json.len() - "]}".len());

        for (index, attempt) in start.iter().enumerate() {
            if index > 0 {
                json.push(b',');
            }
            let payload = attempt.raw_payload.as_deref();
            raw_json::write_with_member(&mut json, attempt, "payload", payload);
        }

        json.extend(closing_brackets);
        json
    }

    fn from_message(reply: pb::PollReply) -> Result<Self, WireError> {
        let start = reply.start.into_iter().map(AttemptToStart::from_message);
        Ok(Self {
            start: start.collect::<Result<_, _>>()?,
            stop: format_attempts(&reply.stop)?,
            recall: format_attempts(&reply.recall)?,
            recorded: format_attempts(&reply.recorded)?,
            send_output: format_attempts(&reply.send_output)?,
        })
    }
}

fn format_attempts(attempts: &[pb::Attempt]) -> Result<Vec<String>, WireError> {
    attempts.iter().map(|attempt| attempt_from_wire(Some(attempt)).map(format_attempt)).collect()
}

impl AttemptToStart {
    /// Converts an assignment from its gRPC form. Fails unless its action is [`Action::Worker`].
    fn from_message(mut run: pb::Run) -> Result<Self, WireError> {
        let headers = run.headers.drain().collect();
        let time_limit_ms = run.time_limit_ms;
        let may_overlap = run.may_overlap;

        let assignment = assignment_from_wire(run)?;
        let Action::Worker(action) = assignment.action else {
            return Err(WireError::Action);
        };

        // A JSON payload is embedded in the response as it is, and any other is sent as Base64. Too
        // deeply nested JSON does not count as JSON, because embedding it could make the whole
        // response unreadable for the worker.
        let is_json = serde_json::from_slice::<CheckedJson>(&action.payload).is_ok();
        let is_binary = !is_json && !action.payload.is_empty();
        let raw_payload = is_json.then(|| action.payload.slice_ref(action.payload.trim_ascii()));
        let payload_base64 = is_binary.then(|| data_encoding::BASE64.encode(&action.payload));

        // If the worker loses contact, the attempt's lease expires, and an at-least-once run starts
        // again elsewhere. Unless the two attempts may overlap, the worker must end its own first.
        let stops_without_contact =
            assignment.delivery == DeliveryGuarantee::AtLeastOnce && !may_overlap;
        let timeouts = stops_without_contact.then(|| stop_and_kill_timeouts(assignment.lease));

        let inputs =
            assignment.inputs.into_iter().map(|(task, result)| (task, decode_result(&result)));
        Ok(Self {
            attempt: format_attempt((assignment.run, assignment.token)),
            run: assignment.run.to_string(),
            key: assignment.key,
            step_key_suffix: Some(assignment.steps.key_suffix).filter(|suffix| !suffix.is_empty()),
            has_newer_steps: assignment.steps.has_newer_steps.then_some(true),
            namespace: assignment.namespace,
            name: assignment.task_name,
            queue: action.queue,
            _payload: None,
            raw_payload,
            payload_base64,
            attempt_number: assignment.attempt_number,
            try_number: assignment.try_number,
            scheduled_at_ms: assignment.scheduled_at.as_millis(),
            time_limit_ms,
            progress_timeout_ms: action.progress_timeout_ms,
            stop_after_ms: timeouts.map(|(stop, _)| stop.as_millis() as u64),
            kill_after_ms: timeouts.map(|(_, kill)| kill.as_millis() as u64),
            params: assignment.params.into_iter().collect(),
            inputs: inputs.collect(),
            follows: assignment.follows.map(|run| run.to_string()),
            last_result: decode_result(&assignment.last_result),
            traceparent: assignment.trace.map(|trace| trace.to_string()),
            headers,
        })
    }
}

/// Accepts the same JSON as [`Value`], but builds no tree. [`IgnoredAny`] would check neither the
/// depth, nor strings and numbers.
struct CheckedJson;

impl<'de> Deserialize<'de> for CheckedJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

/// Defines methods of a [`Visitor`] that accept their value and ignore it.
macro_rules! accept {
    ($($visit:ident($($value:ty)?)),*) => {
        $(fn $visit<E>(self $(, _: $value)?) -> Result<Self, E> { Ok(self) })*
    };
}

impl<'de> Visitor<'de> for CheckedJson {
    type Value = Self;

    accept!(
        visit_unit(),
        visit_bool(bool),
        visit_i64(i64),
        visit_u64(u64),
        visit_f64(f64),
        visit_str(&str)
    );

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("JSON")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self, A::Error> {
        while items.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self, A::Error> {
        while members.next_entry::<Self, Self>()?.is_some() {}
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Tier: ci.
    #[test]
    fn fuzz_poll() {
        let words = [
            "\"result\":",
            "\"delay\":\"1s\",",
            "null",
            "snoozed",
            "refused",
            "\\ud83d",
            "\\\"",
            "{}",
            "[]",
        ];

        sched_fuzz::run("poll", &[], &words, |input| {
            let poll = match Poll::parse(input) {
                Ok(poll) => poll,
                Err(error) => return error.problem,
            };

            // The results are cut out of the text, and must be those that a parser finds.
            if let Ok(tree) = serde_json::from_slice::<Value>(input) {
                for (index, Object(ended)) in poll.ended.iter().flatten().enumerate() {
                    let result: Value =
                        serde_json::from_slice(&ended.raw_result).unwrap_or_default();
                    assert_eq!(result, tree["ended"][index]["result"]);
                }
            }

            poll.into_message(Timestamp::EPOCH)
                .map_or_else(|error| error.to_string(), |_| "accepted".to_owned())
        });
    }

    #[test]
    fn payload_counts_as_json_only_if_every_worker_can_read_it() {
        let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
        for (payload, is_json) in [
            (r#"{"b": [null, true, -1, 1.5, "\n"], "a": 18446744073709551616}"#, true),
            (nested(100).as_str(), true),
            (nested(200).as_str(), false),
            (r#""\ud83d""#, false),
            ("1,2", false),
            ("", false),
        ] {
            assert_eq!(serde_json::from_str::<CheckedJson>(payload).is_ok(), is_json, "{payload}");
        }
        assert!(
            serde_json::from_slice::<CheckedJson>(b"\"\xff\"").is_err(),
            "the text is not UTF-8"
        );
    }

    #[test]
    fn failed_attempt_passes_on_the_type_and_place_of_its_error() {
        let json = r#"{"attempt": "1:1@2.0", "outcome": "failed",
            "error_type": "KeyError", "error_place": "send (shop.py:7)"}"#;
        let ended: EndedAttempt = serde_json::from_str(json).unwrap();
        let mut request = pb::PollRequest::default();
        ended.add_to(&mut request, Timestamp::EPOCH);

        let result = request.completed[0].result.as_ref().unwrap();
        assert_eq!(result.error_type, "KeyError");
        assert_eq!(result.error_place, "send (shop.py:7)");
    }
}
