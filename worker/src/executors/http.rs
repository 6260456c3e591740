//! The action `http`: sends one request. The response's status decides whether the run succeeds. A
//! task can also set conditions on the response's headers and body.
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

    /// Returns the idempotency key of a run. The key includes the cluster's id, because a cluster
    /// restored from a backup reuses the run numbers that were issued after that backup. Without
    /// the id, a server would ignore the new runs as repeats.
    fn idempotency_key(&self, assignment: &Assignment) -> String {
        let cluster = self.cluster.borrow();
        match cluster.get(..CLUSTER_ID_PREFIX_CHARS).unwrap_or(cluster.as_str()) {
            "" => assignment.run.to_string(),
            cluster => format!("{}-{cluster}", assignment.run),
        }
    }

    pub(super) async fn run(
        &self,
        assignment: &Assignment,
        action: &HttpAction,
        stop: &mut StopSignal,
        output: &mut OutputWriter,
    ) -> Outcome {
        let limit = action.timeout_ms.map_or(TIMEOUT_DEFAULT, Duration::from_millis);
        let exchange = on_behalf_of(
            &assignment.namespace,
            self.send_request_and_read_response(assignment, action, output),
        );
        tokio::select! {
            done = tokio::time::timeout(limit, exchange) => match done {
                Ok(outcome) => outcome.unwrap_or_else(Outcome::failure),
                Err(_) => Outcome::failure(
                    format!("no full answer within {}", format_timeout(limit))
                ),
            },
            () = stop.requested() => Outcome::stopped(),
        }
    }

    async fn send_request_and_read_response(
        &self,
        assignment: &Assignment,
        action: &HttpAction,
        output: &mut OutputWriter,
    ) -> Result<Outcome, String> {
        let url = Url::parse(&action.url)
            .map_err(|e| format!("the task's URL is not an address: {e}"))?;
        let client = egress_client(&assignment.rules, &url).await?;
        let request =
            build_request(&client, url, assignment, action, &self.idempotency_key(assignment))?;
        let host = format_host_and_port(request.url());
        let mut response = client
            .execute(request)
            .await
            .map_err(|e| format!("{host}: {}", format_error_chain(&e.without_url())))?;
        let status = response.status();
        let now = self.clock.wall_clock_time();
        let outcome = outcome_from_response(assignment, &response, &action.success_statuses, now);
        output.keep_head_for_report();
        let has_expectations = action.expect.is_some() || !action.expect_headers.is_empty();
        let body = read_body(
            assignment,
            &mut response,
            output,
            action.expect.is_some() || action.keep_result,
        )
        .await;
        let outcome = match body {
            // If the status already means failure or snooze, problems with the body do not matter.
            _ if outcome.verdict != Outcome::success().verdict => outcome,
            Err(problem) => Outcome::failure(problem),
            Ok(body) if has_expectations => {
                // Mask secrets in the response headers before matching the task's patterns against
                // the headers. Without masking, a task could use its patterns to guess a secret
                // that the server echoes.
                let mask = |(name, value): (&HeaderName, &HeaderValue)| {
                    (name.clone(), output.redact(value.as_bytes().to_vec()))
                };
                let action = action.clone();
                let headers: Vec<_> = response.headers().iter().map(mask).collect();
                let judge = move || match check_expectations(&action, &headers, &body) {
                    Ok(()) => success(&action, body),
                    Err(problem) => Outcome::failure(format!("answered {status}, but {problem}")),
                };
                let judged = RESPONSE_THREADS.offload(&assignment.namespace, judge).await;
                judged.unwrap_or_else(Outcome::stopped)
            }
            Ok(body) => success(action, body),
        };
        Ok(outcome.with_code(i32::from(status.as_u16())))
    }
}

fn success(action: &HttpAction, body: Vec<u8>) -> Outcome {
    Outcome { result: if action.keep_result { body } else { Vec::new() }, ..Outcome::success() }
}

/// Returns the only parts of a URL that a failure reason may show. The rest can contain secrets.
fn format_host_and_port(url: &Url) -> String {
    let name = url.host_str().unwrap_or_default();
    url.port().map_or_else(|| name.to_owned(), |port| format!("{name}:{port}"))
}

fn build_request(
    client: &Client,
    url: Url,
    assignment: &Assignment,
    action: &HttpAction,
    identity: &str,
) -> Result<Request, String> {
    let method = &action.method;
    let method = Method::from_bytes(method.as_bytes())
        .map_err(|_| format!("{method:?} is not an HTTP method"))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(format!(
            "the task's URL begins with {}:, not with http: or https:",
            url.scheme()
        ));
    }
    // The builder turns a user name and password in the URL into an `Authorization` header.
    let mut request =
        client.request(method, url).build().map_err(|e| format_error_chain(&e.without_url()))?;
    let identity = HeaderValue::try_from(identity).map_err(|e| e.to_string())?;
    request.headers_mut().insert(IDEMPOTENCY_KEY, identity);
    if let Some(trace) = assignment.trace {
        let trace = HeaderValue::try_from(trace.to_string()).map_err(|e| e.to_string())?;
        request.headers_mut().insert(TRACEPARENT, trace);
    }
    // Without this header, the server may choose an encoding that cannot be decoded here.
    request.headers_mut().insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
    let plain =
        action.headers.iter().map(|header| (&header.name, header.value.clone().into_bytes()));
    let mut headers: Vec<(&String, Vec<u8>)> = plain.collect();
    for (name, secret) in &action.secret_headers {
        headers.push((name, secrets::resolve_secret_ref(secret, &assignment.secrets)?));
    }
    let mut own = Vec::new();
    for (name, value) in headers {
        let name = HeaderName::try_from(name)
            .map_err(|_| format!("{name:?} is not the name of a header"))?;
        let value = HeaderValue::try_from(value);
        let mut value = value.map_err(|_| {
            format!(
                "the value of header {name} is not allowed: it must be one line, without control \
                 characters"
            )
        })?;
        // Mark the value as sensitive, so that it does not appear in debug output.
        value.set_sensitive(true);
        // The task's headers replace the default headers that were set above.
        if [IDEMPOTENCY_KEY, AUTHORIZATION, ACCEPT_ENCODING, TRACEPARENT].contains(&name)
            && !own.contains(&name)
        {
            request.headers_mut().remove(&name);
            own.push(name.clone());
        }
        request.headers_mut().append(name, value);
    }
    if let Some(secret) = &action.secret_input {
        // The request body is a secret. Ignore the task's `Content-Length` header, because too
        // small a length would truncate the secret. If the server echoed the truncated secret,
        // masking would not recognize it.
        request.headers_mut().remove(CONTENT_LENGTH);
        *request.body_mut() =
            Some(secrets::resolve_secret_ref(secret, &assignment.secrets)?.into());
    } else if !action.body.is_empty() {
        *request.body_mut() = Some(action.body.clone().into());
    } else if [Method::POST, Method::PUT, Method::PATCH].contains(request.method()) {
        // hyper sends no length for an empty body, and some servers then respond with 411.
        request.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
    }
    Ok(request)
}

fn outcome_from_response(
    assignment: &Assignment,
    response: &Response,
    success: &[u32],
    now: Timestamp,
) -> Outcome {
    let status = response.status();
    let headers = response.headers();
    let succeeded = match success {
        [] => status.is_success(),
        listed => listed.contains(&status.as_u16().into()),
    };
    if succeeded {
        return Outcome::success();
    }
    if let Some(delay_ms) = requested_delay_ms(status, headers, now) {
        return Outcome::snooze(delay_ms, format!("answered {status} with Retry-After"));
    }
    match headers.get(LOCATION).filter(|_| status.is_redirection()) {
        Some(target) => {
            let target = target.to_str().ok().and_then(|target| Url::parse(target).ok());
            let place = match target {
                // Hide the redirect target if the task has secrets. The URL parser normalizes host
                // names, so masking could miss a secret in the host.
                Some(_) if has_secrets(assignment) => "another address".to_owned(),
                Some(target) => format!("{}://{}", target.scheme(), format_host_and_port(&target)),
                None => "another path".to_owned(),
            };
            Outcome::failure(format!(
                "answered {status}, to {place}; redirects are not followed: `curl -I` shows the \
                 address to use instead"
            ))
        }
        None => Outcome::failure(format!("answered {status}")),
    }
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
        let named = headers.iter().filter(|(found, _)| found.as_str().eq_ignore_ascii_case(name));
        let mut values = named.map(|(_, value)| value).peekable();
        let first = *values.peek().ok_or_else(|| format!("without header {name}"))?;
        if !values.any(|value| regex.is_match(value)) {
            let value = String::from_utf8_lossy(first);
            return Err(format!("header {name} is {value:.200?} and does not match {pattern:?}"));
        }
    }
    match &action.expect {
        Some(pattern) if !compile_pattern(pattern)?.is_match(body) => {
            Err(format!("the body does not match {pattern:?}"))
        }
        _ => Ok(()),
    }
}

/// Returns the delay that an overloaded server requests with `Retry-After`, in milliseconds. The
/// delay is capped at one day.
pub fn requested_delay_ms(status: StatusCode, headers: &HeaderMap, now: Timestamp) -> Option<u64> {
    let is_overloaded =
        matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE);
    retry_after_ms(headers.get(RETRY_AFTER).filter(|_| is_overloaded)?.to_str().ok()?, now)
}

/// Parses `Retry-After`, in seconds or as a date. A delay of zero becomes the default delay,
/// because an overloaded server should not get an immediate retry.
fn retry_after_ms(value: &str, now: Timestamp) -> Option<u64> {
    let value = value.trim();
    let ms = match value.parse::<u64>() {
        Ok(seconds) => seconds.saturating_mul(1000),
        Err(_) => u64::try_from(parse_http_date(value)?.millis_since(now)).unwrap_or(0),
    };
    Some(if ms == 0 { RETRY_AFTER_MS_DEFAULT } else { ms.min(RETRY_AFTER_MS_MAX) })
}

/// Parses an HTTP date in the current standard format, or in either of the two obsolete formats.
fn parse_http_date(text: &str) -> Option<Timestamp> {
    let today = || Some(jiff::fmt::rfc2822::parse(text).ok()?.timestamp());
    let former = |format: &str| {
        let civil = jiff::civil::DateTime::strptime(format, text).ok()?;
        Some(civil.to_zoned(jiff::tz::TimeZone::UTC).ok()?.timestamp())
    };
    let at = today()
        .or_else(|| former("%A, %d-%b-%y %H:%M:%S GMT"))
        .or_else(|| former("%a %b %e %H:%M:%S %Y"))?;
    Some(Timestamp::from_millis(at.as_millisecond()))
}

/// Reads the response body up to the size limit, decompresses it, masks secrets, and writes it to
/// the run's output. If `keep` is set, also returns the body.
async fn read_body(
    assignment: &Assignment,
    response: &mut Response,
    output: &mut OutputWriter,
    keep: bool,
) -> Result<Vec<u8>, String> {
    let name = response.headers().get(CONTENT_ENCODING).filter(|name| *name != "identity");
    let encoding = name.and_then(|name| Encoding::from_name(name.as_bytes()));
    if name.is_some() && encoding.is_none() && has_secrets(assignment) {
        let note = "the answer is left out, because secrets cannot be masked in its encoding";
        output.write(format!("sched: {note}\n").as_bytes()).await;
        return if keep { Err(note.to_owned()) } else { Ok(Vec::new()) };
    }
    let mut room = BODY_BYTES_MAX;
    let mut kept = Vec::new();
    // Do not stream the body to the output if the task has secrets. Masking holds back bytes that
    // match the start of a secret. An attacker could have the server echo a guess, and see from the
    // delay in the live output that the guess is right.
    let is_streamed = encoding.is_none() && !has_secrets(assignment);
    let broke_off = |e: reqwest::Error| {
        format!("the answer broke off: {}", format_error_chain(&e.without_url()))
    };
    while room > 0
        && let Some(chunk) = response.chunk().await.map_err(broke_off)?
    {
        let take = chunk.len().min(room);
        if is_streamed {
            output.write(&chunk[..take]).await;
        }
        if keep || !is_streamed {
            kept.extend_from_slice(&chunk[..take]);
        }
        room -= take;
    }
    let (text, problem) = match encoding {
        _ if is_streamed => return Ok(kept),
        Some(encoding) => {
            let decoded =
                RESPONSE_THREADS.offload(&assignment.namespace, move || encoding.decode(&kept));
            decoded.await.ok_or("the worker stops")?
        }
        None => (kept, None),
    };
    let text = output.redact(text);
    output.write_masked(&text).await;
    match problem {
        // Ignore a decompression error if the body was cut off at the size limit, because the error
        // is then expected.
        Some(problem) if room > 0 => Err(format!("the answer cannot be decompressed: {problem}")),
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
        let read = decoder.take(BODY_BYTES_MAX as u64).read_to_end(&mut text);
        (text, read.err())
    }
}

#[cfg(test)]
#[path = "../tests/http.rs"]
mod tests;
