//! The action `http`: sends one request. The response's status decides whether the run succeeds. A
//! task can also set conditions on the response's headers and body.
//!
//! The first line that applies gives the outcome:
//!
//! 1. No complete response arrives within the timeout: failure.
//! 2. The status is not one of the task's success statuses (by default 2xx). If it is 429 or 503
//!    with `Retry-After`, the run is *snoozed*: postponed without using up a try. Otherwise it is a
//!    failure.
//! 3. The body cannot be read, or a condition (an *expectation*) is not met: failure.
//! 4. Otherwise: success.
//!
//! Redirects are not followed. Following a redirect would silently turn a POST into a GET, and
//! would send headers meant for one host to another host.
//!
//! Failure reasons show at most the host of a URL, because the rest, including the path, may
//! contain secrets.

use std::io::{self, Read};
use std::time::Duration;

use flate2::read::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};
use reqwest::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONTENT_ENCODING, CONTENT_LENGTH, HeaderMap, HeaderName,
    HeaderValue, LOCATION, RETRY_AFTER,
};
use reqwest::{Client, Method, Request, Response, StatusCode, Url};
use sched_core::Timestamp;
use sched_core::run::Verdict;
use sched_core::text::format_error_chain;
use sched_proto::action::{Header, HttpAction};
use sched_proto::pattern::compile_pattern;
use tokio::sync::watch;

use super::{Outcome, egress_client, format_timeout, on_behalf_of, secrets};
use crate::WorkerClock;
use crate::offload::NamespaceThreads;
use crate::output::OutputWriter;
use crate::stop::StopSignal;
use crate::wire::Assignment;

/// Header that identifies the run. All attempts send the same value, so that the server can detect
/// a repeated request.
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// The idempotency key includes this many characters from the start of the cluster's id.
const CLUSTER_ID_PREFIX_CHARS: usize = 8;

/// Header that identifies the trace to which the request belongs.
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// Maximum number of bytes to read from a response body. The rest is ignored.
const BODY_BYTES_MAX: usize = 1024 * 1024;

/// Default request timeout, used if the task does not set a timeout.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

/// Longest delay that `Retry-After` can ask for, so that a server's mistake cannot postpone the run
/// for ever.
const RETRY_AFTER_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// Delay if `Retry-After` is zero or names a time in the past.
const RETRY_AFTER_MS_DEFAULT: u64 = 10 * 1000;

/// Dedicated threads for processing HTTP responses. They are needed because matching a large
/// regular expression can take minutes, and decompressing can take seconds.
static RESPONSE_THREADS: NamespaceThreads = NamespaceThreads::new(1);

/// Sends requests.
pub struct HttpExecutor {
    clock: WorkerClock,
    /// The cluster's id, once it is known.
    cluster: watch::Receiver<String>,
}

impl HttpExecutor {
    /// Returns an executor.
    pub fn new(clock: WorkerClock, cluster: watch::Receiver<String>) -> Self {
        Self { clock, cluster }
    }

    /// Returns the idempotency key of a run. The key includes the cluster's id, because two
    /// clusters use the same run ids. A server that both call would ignore new runs as repeats.
    fn idempotency_key(&self, assignment: &Assignment) -> String {
        let cluster = self.cluster.borrow();
        let key = assignment.idempotency_key();
        match cluster.get(..CLUSTER_ID_PREFIX_CHARS).unwrap_or(cluster.as_str()) {
            "" => key,
            prefix => format!("{key}-{prefix}"),
        }
    }

    /// Sends the task's request. Gives up at the task's timeout, or on a stop request.
    pub(super) async fn run(
        &self,
        assignment: &Assignment,
        action: &HttpAction,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Outcome {
        let limit = action.timeout_ms.map_or(TIMEOUT_DEFAULT, Duration::from_millis);
        let exchange = self.send_request_and_read_response(assignment, action, output);
        let exchange = on_behalf_of(&assignment.namespace, exchange);

        tokio::select! {
            result = tokio::time::timeout(limit, exchange) => match result {
                Ok(Ok(outcome)) => outcome,
                Ok(Err(reason)) => Outcome::failure(reason),
                Err(_) => {
                    let reason = format!("no full answer within {}", format_timeout(limit));
                    Outcome::failure(reason)
                }
            },
            () = stop.requested() => Outcome::stopped(),
        }
    }

    /// Sends the request, and returns the outcome that follows from the response.
    ///
    /// # Errors
    /// Fails with a reason if the request cannot be sent, or gets no response.
    async fn send_request_and_read_response(
        &self,
        assignment: &Assignment,
        action: &HttpAction,
        output: &mut OutputWriter,
    ) -> Result<Outcome, String> {
        let url = Url::parse(&action.url)
            .map_err(|error| format!("the task's URL is not an address: {error}"))?;
        let client = egress_client(&assignment.rules, &url).await?;
        let idempotency_key = self.idempotency_key(assignment);
        let request = build_request(&client, url, assignment, action, &idempotency_key)?;

        let host = format_host_and_port(request.url());
        let mut response = client
            .execute(request)
            .await
            .map_err(|error| format!("{host}: {}", format_error_without_url(error)))?;

        let status = response.status();
        let code = i32::from(status.as_u16());
        let now = self.clock.wall_clock_time();
        let status_outcome =
            outcome_from_response(assignment, &response, &action.success_statuses, now);

        // The body becomes the run's output, whatever the status is.
        output.keep_head_for_report();
        let needs_body = action.expect.is_some() || action.keep_result;
        let body = read_body(assignment, &mut response, output, needs_body).await;

        // If the status already means failure or snooze, errors in the body do not matter.
        if status_outcome.verdict != Some(Verdict::Success) {
            return Ok(status_outcome.with_code(code));
        }

        let has_expectations = action.expect.is_some() || !action.expect_headers.is_empty();
        let outcome = match body {
            Ok(body) if has_expectations => {
                let headers = mask_headers(response.headers(), output);
                outcome_from_expectations(assignment, action, status, headers, body).await
            }
            Ok(body) => success(action, body),
            Err(reason) => Outcome::failure(reason),
        };
        Ok(outcome.with_code(code))
    }
}

/// Masks secrets in the response headers, before the task's patterns are matched against them.
/// Without masking, a task could use its patterns to guess a secret that the server echoes.
fn mask_headers(headers: &HeaderMap, output: &OutputWriter) -> Vec<(HeaderName, Vec<u8>)> {
    headers
        .iter()
        .map(|(name, value)| (name.clone(), output.redact(value.as_bytes().to_vec())))
        .collect()
}

/// Checks a response against the task's conditions on another thread, and returns the outcome.
async fn outcome_from_expectations(
    assignment: &Assignment,
    action: &HttpAction,
    status: StatusCode,
    headers: Vec<(HeaderName, Vec<u8>)>,
    body: Vec<u8>,
) -> Outcome {
    let action = action.clone();
    let judge = move || match check_expectations(&action, &headers, &body) {
        Ok(()) => success(&action, body),
        Err(mismatch) => Outcome::failure(format!("answered {status}, but {mismatch}")),
    };

    let outcome = RESPONSE_THREADS.offload(&assignment.namespace, judge).await;
    outcome.unwrap_or_else(Outcome::stopped)
}

/// Returns a successful outcome. Its result is the response body, if the task asks for that.
fn success(action: &HttpAction, body: Vec<u8>) -> Outcome {
    let result = if action.keep_result { body } else { Vec::new() };
    Outcome { result, ..Outcome::success() }
}

/// Formats an error and its causes. Leaves out the request's URL, which can contain secrets.
fn format_error_without_url(error: reqwest::Error) -> String {
    format_error_chain(&error.without_url())
}

/// Returns the only parts of a URL that a failure reason may show. The rest can contain secrets.
fn format_host_and_port(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    match url.port() {
        Some(port) => format!("{host}:{port}"),
        None => host.to_owned(),
    }
}

/// Builds the request that a task describes, with its secrets filled in.
fn build_request(
    client: &Client,
    url: Url,
    assignment: &Assignment,
    action: &HttpAction,
    idempotency_key: &str,
) -> Result<Request, String> {
    let method = Method::from_bytes(action.method.as_bytes())
        .map_err(|_| format!("{:?} is not an HTTP method", action.method))?;
    let scheme = url.scheme();
    if !matches!(scheme, "http" | "https") {
        return Err(format!("the task's URL begins with {scheme}:, not with http: or https:"));
    }

    // The builder turns a user name and password in the URL into an `Authorization` header.
    let mut request = client.request(method, url).build().map_err(format_error_without_url)?;
    add_default_headers(request.headers_mut(), assignment, idempotency_key)?;
    add_task_headers(request.headers_mut(), assignment, action)?;

    if let Some(secret) = &action.secret_input {
        // The request body is a secret. Ignore the task's `Content-Length` header, because too
        // small a length would truncate the secret. If the server echoed the truncated secret,
        // masking would not recognize it.
        request.headers_mut().remove(CONTENT_LENGTH);
        let body = secrets::resolve_secret_ref(secret, &assignment.secrets)?;
        *request.body_mut() = Some(body.into());
    } else if !action.body.is_empty() {
        *request.body_mut() = Some(action.body.clone().into());
    } else if [Method::POST, Method::PUT, Method::PATCH].contains(request.method()) {
        // hyper sends no length for an empty body, and some servers then respond with 411.
        request.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
    }

    Ok(request)
}

/// Adds the headers that a request has unless its task replaces them.
fn add_default_headers(
    headers: &mut HeaderMap,
    assignment: &Assignment,
    idempotency_key: &str,
) -> Result<(), String> {
    let key = HeaderValue::try_from(idempotency_key).map_err(|error| error.to_string())?;
    headers.insert(IDEMPOTENCY_KEY, key);

    if let Some(trace) = assignment.trace {
        let trace = HeaderValue::try_from(trace.to_string()).map_err(|error| error.to_string())?;
        headers.insert(TRACEPARENT, trace);
    }

    // Without this header, the server may choose an encoding that cannot be decoded here.
    headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
    Ok(())
}

/// Adds the task's plain and secret headers. They replace default headers with the same name.
fn add_task_headers(
    headers: &mut HeaderMap,
    assignment: &Assignment,
    action: &HttpAction,
) -> Result<(), String> {
    let mut task_headers: Vec<(&String, Vec<u8>)> = action
        .headers
        .iter()
        .map(|header| (&header.name, header.value.clone().into_bytes()))
        .collect();
    for (name, secret) in &action.secret_headers {
        let value = secrets::resolve_secret_ref(secret, &assignment.secrets)?;
        task_headers.push((name, value));
    }

    let mut replaced_defaults = Vec::new();
    for (name, value) in task_headers {
        let name = HeaderName::try_from(name)
            .map_err(|_| format!("{name:?} is not the name of a header"))?;
        let mut value = HeaderValue::try_from(value).map_err(|_| {
            format!(
                "the value of header {name} is not allowed: it must be one line, without control \
                 characters"
            )
        })?;
        // Mark the value as sensitive, so that it does not appear in debug output.
        value.set_sensitive(true);

        // Remove a default only once, because the task may give several values for one name.
        let has_default =
            [IDEMPOTENCY_KEY, AUTHORIZATION, ACCEPT_ENCODING, TRACEPARENT].contains(&name);
        if has_default && !replaced_defaults.contains(&name) {
            headers.remove(&name);
            replaced_defaults.push(name.clone());
        }
        headers.append(name, value);
    }
    Ok(())
}

/// Returns the outcome that follows from a response's status and headers.
fn outcome_from_response(
    assignment: &Assignment,
    response: &Response,
    success_statuses: &[u32],
    now: Timestamp,
) -> Outcome {
    let status = response.status();
    let headers = response.headers();

    let is_success = if success_statuses.is_empty() {
        status.is_success()
    } else {
        success_statuses.contains(&u32::from(status.as_u16()))
    };
    if is_success {
        return Outcome::success();
    }

    if let Some(delay_ms) = requested_delay_ms(status, headers, now) {
        return Outcome::snooze(delay_ms, format!("answered {status} with Retry-After"));
    }

    if status.is_redirection()
        && let Some(location) = headers.get(LOCATION)
    {
        let target = describe_redirect_target(assignment, location);
        return Outcome::failure(format!(
            "answered {status}, to {target}; redirects are not followed: `curl -I` shows the \
             address to use instead"
        ));
    }

    Outcome::failure(format!("answered {status}"))
}

/// Describes the target of a redirect, in words that a failure reason may show.
fn describe_redirect_target(assignment: &Assignment, location: &HeaderValue) -> String {
    let target = location.to_str().ok().and_then(|text| Url::parse(text).ok());
    let Some(target) = target else {
        return "another path".to_owned();
    };

    // Hide the redirect target if the task has secrets. The URL parser normalizes host names, so
    // masking could miss a secret in the host.
    if has_secrets(assignment) {
        return "another address".to_owned();
    }
    format!("{}://{}", target.scheme(), format_host_and_port(&target))
}

fn has_secrets(assignment: &Assignment) -> bool {
    assignment.secrets.values().next().is_some()
}

/// Checks a response's headers and body against the task's conditions. This blocks the calling
/// thread.
fn check_expectations(
    action: &HttpAction,
    headers: &[(HeaderName, Vec<u8>)],
    body: &[u8],
) -> Result<(), String> {
    for Header { name, value: pattern } in &action.expect_headers {
        let regex = compile_pattern(pattern)?;
        let mut values = headers
            .iter()
            .filter(|(header, _)| header.as_str().eq_ignore_ascii_case(name))
            .map(|(_, value)| value)
            .peekable();

        let first = *values.peek().ok_or_else(|| format!("without header {name}"))?;
        if !values.any(|value| regex.is_match(value)) {
            let value = String::from_utf8_lossy(first);
            return Err(format!("header {name} is {value:.200?} and does not match {pattern:?}"));
        }
    }

    if let Some(pattern) = &action.expect {
        let regex = compile_pattern(pattern)?;
        if !regex.is_match(body) {
            return Err(format!("the body does not match {pattern:?}"));
        }
    }
    Ok(())
}

/// Returns the delay that an overloaded server requests with `Retry-After`, in milliseconds. The
/// delay is capped at one day.
pub fn requested_delay_ms(status: StatusCode, headers: &HeaderMap, now: Timestamp) -> Option<u64> {
    let is_overloaded =
        matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE);
    if !is_overloaded {
        return None;
    }

    let value = headers.get(RETRY_AFTER)?.to_str().ok()?;
    retry_after_ms(value, now)
}

/// Parses `Retry-After`, in seconds or as a date. A delay of zero becomes the default delay,
/// because an overloaded server should not get an immediate retry.
fn retry_after_ms(value: &str, now: Timestamp) -> Option<u64> {
    let value = value.trim();
    let delay_ms = match value.parse::<u64>() {
        Ok(seconds) => seconds.saturating_mul(1000),
        Err(_) => {
            let date = parse_http_date(value)?;
            u64::try_from(date.millis_since(now)).unwrap_or(0)
        }
    };

    Some(if delay_ms == 0 { RETRY_AFTER_MS_DEFAULT } else { delay_ms.min(RETRY_AFTER_MS_MAX) })
}

/// Parses an HTTP date in the current standard format, or in either of the two obsolete formats.
fn parse_http_date(text: &str) -> Option<Timestamp> {
    let parse_standard = || Some(jiff::fmt::rfc2822::parse(text).ok()?.timestamp());
    let parse_obsolete = |format: &str| {
        let civil = jiff::civil::DateTime::strptime(format, text).ok()?;
        Some(civil.to_zoned_datetime(jiff::tz::TimeZone::UTC).ok()?.timestamp())
    };

    let date = parse_standard()
        .or_else(|| parse_obsolete("%A, %d-%b-%y %H:%M:%S GMT"))
        .or_else(|| parse_obsolete("%a %b %e %H:%M:%S %Y"))?;
    Some(Timestamp::from_millis(date.as_millisecond()))
}

/// Reads the response body up to the size limit, decompresses it, masks secrets, and writes it to
/// the run's output. The returned body is certain to be complete only if `needs_body` is set.
///
/// A body is *streamed*, that is written chunk by chunk as it arrives, unless it must be
/// decompressed or the task has secrets. In these cases it is collected first, and written at once.
async fn read_body(
    assignment: &Assignment,
    response: &mut Response,
    output: &mut OutputWriter,
    needs_body: bool,
) -> Result<Vec<u8>, String> {
    let encoding_name = response.headers().get(CONTENT_ENCODING).filter(|name| *name != "identity");
    let encoding = encoding_name.and_then(|name| Encoding::from_name(name.as_bytes()));
    let is_encoding_unknown = encoding_name.is_some() && encoding.is_none();
    if is_encoding_unknown && has_secrets(assignment) {
        let note = "the answer is left out, because secrets cannot be masked in its encoding";
        output.write(format!("sched: {note}\n").as_bytes()).await;
        return if needs_body { Err(note.to_owned()) } else { Ok(Vec::new()) };
    }

    // Do not stream the body to the output if the task has secrets. Masking holds back bytes that
    // match the start of a secret. An attacker could have the server echo a guess, and see from the
    // delay in the live output that the guess is right.
    let is_streamed = encoding.is_none() && !has_secrets(assignment);

    let mut body = Vec::new();
    let mut bytes_left = BODY_BYTES_MAX;
    while bytes_left > 0 {
        let chunk = response.chunk().await.map_err(|error| {
            format!("the answer broke off: {}", format_error_without_url(error))
        })?;
        let Some(chunk) = chunk else { break };

        let part = &chunk[..chunk.len().min(bytes_left)];
        if is_streamed {
            output.write(part).await;
        }
        if needs_body || !is_streamed {
            body.extend_from_slice(part);
        }
        bytes_left -= part.len();
    }
    if is_streamed {
        return Ok(body);
    }

    // Decompress and mask the body as a whole, and then write it.
    let (text, decode_error) = match encoding {
        Some(encoding) => {
            let decode = move || encoding.decode(&body);
            let decoded = RESPONSE_THREADS.offload(&assignment.namespace, decode).await;
            decoded.ok_or("the worker stops")?
        }
        None => (body, None),
    };
    let text = output.redact(text);
    output.write_masked(&text).await;

    // A decompression error is expected if the body was cut off at the size limit.
    let is_cut_off = bytes_left == 0;
    match decode_error {
        Some(error) if !is_cut_off => Err(format!("the answer cannot be decompressed: {error}")),
        _ => Ok(text),
    }
}

/// How a body is compressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Encoding {
    Gzip,
    Deflate,
}

impl Encoding {
    fn from_name(name: &[u8]) -> Option<Self> {
        match name.to_ascii_lowercase().as_slice() {
            b"gzip" | b"x-gzip" => Some(Self::Gzip),
            b"deflate" => Some(Self::Deflate),
            _ => None,
        }
    }

    /// Decompresses a body up to the size limit. Returns the bytes, and the error that stopped the
    /// decoder, if any.
    fn decode(self, body: &[u8]) -> (Vec<u8>, Option<io::Error>) {
        let decoder: Box<dyn Read + '_> = match (self, body.first()) {
            // The body is empty, for example in the response to `HEAD`.
            (_, None) => Box::new(io::empty()),
            (Self::Gzip, _) => Box::new(MultiGzDecoder::new(body)),
            // Some servers send `deflate` data without the zlib header. Detect that header by its
            // first byte, whose low four bits are 8.
            (Self::Deflate, Some(first)) if first & 0x0f == 8 => Box::new(ZlibDecoder::new(body)),
            (Self::Deflate, _) => Box::new(DeflateDecoder::new(body)),
        };

        let mut text = Vec::new();
        let result = decoder.take(BODY_BYTES_MAX as u64).read_to_end(&mut text);
        (text, result.err())
    }
}

#[cfg(test)]
#[path = "../tests/http.rs"]
mod tests;
