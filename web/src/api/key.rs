//! Request keys of the HTTP API: a request that is repeated with the same key is carried out once, and gets the first answer.

use crate::problem::Problem;
use axum::http::{HeaderMap, HeaderValue};
use sched_core::limits::REQUEST_TTL_MS;
use sched_core::{Rejection, Timestamp};
use sched_proto::v1::{CallerKey, ClientKey, RequestKey, request_key};

/// Header of requests and answers.
pub(super) const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// Longest key of a caller. The keys of the steps of one request are a little longer.
const KEY_BYTES_MAX: usize = 200;
/// Prefix of keys that the node makes. They are valid for ten minutes, so that the cluster need not remember them for a day.
const GENERATED_KEY_PREFIX: &str = "once";

/// The key of one request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum IdempotencyKey {
    /// Given by the caller, and remembered for 24 h.
    Given(String),
    /// Made by a node for a request without one.
    Made { expires_at: i64, nonce: u128 },
}

impl IdempotencyKey {
    /// Returns the key of a request, or makes one.
    ///
    /// # Errors
    /// The header is empty, too long, or has characters other than printable ASCII.
    pub(super) fn from_headers(headers: &HeaderMap, now: Timestamp) -> Result<Self, Problem> {
        let Some(value) = headers.get(IDEMPOTENCY_KEY) else {
            return Ok(Self::Made { expires_at: now.plus_millis(REQUEST_TTL_MS).as_millis(), nonce: rand::random() });
        };
        // `to_str` lets tabs pass.
        let text = value.to_str().ok().filter(|text| !text.contains('\t'));
        let text = text.filter(|text| text.len() <= KEY_BYTES_MAX);
        // Some clients send it as a quoted string.
        let text = text.map(|text| text.trim_matches('"')).filter(|text| !text.is_empty());
        let expected = || format!("expected 1 to {KEY_BYTES_MAX} printable ASCII characters");
        let text = text.ok_or_else(|| Rejection::invalid("Idempotency-Key", expected()))?;
        Ok(parse_generated_key(text).unwrap_or_else(|| Self::Given(text.to_owned())))
    }

    /// Returns the key as it stands in the answer.
    pub(super) fn to_header_value(&self) -> Option<HeaderValue> {
        let text = match self {
            Self::Given(text) => text.clone(),
            Self::Made { expires_at, nonce } => format!("{GENERATED_KEY_PREFIX}-{expires_at}-{nonce:032x}"),
        };
        HeaderValue::try_from(text).ok()
    }

    /// Returns the key of a call. `namespace` is the one in which the caller's key is unique; empty for `default`.
    pub(super) fn to_request_key(&self, namespace: &str) -> RequestKey {
        let key = match self {
            Self::Given(key) => {
                request_key::Key::Caller(CallerKey { namespace: namespace.to_owned(), key: key.clone() })
            }
            Self::Made { expires_at, nonce } => request_key::Key::Client(ClientKey {
                expires_at_unix_ms: *expires_at,
                nonce_high: (nonce >> 64) as u64,
                nonce_low: *nonce as u64,
            }),
        };
        RequestKey { key: Some(key) }
    }
}

/// Reads a key that a node has made for an earlier request.
fn parse_generated_key(text: &str) -> Option<IdempotencyKey> {
    let (expires_at, nonce) = text.strip_prefix(GENERATED_KEY_PREFIX)?.strip_prefix('-')?.split_once('-')?;
    Some(IdempotencyKey::Made {
        expires_at: expires_at.parse().ok()?,
        nonce: u128::from_str_radix(nonce, 16).ok().filter(|_| nonce.len() == 32)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_key_is_recognized_on_repeated_request() {
        let now = Timestamp::from_millis(1_000);
        let mut headers = HeaderMap::new();
        let first = IdempotencyKey::from_headers(&headers, now).unwrap();
        assert_ne!(first, IdempotencyKey::from_headers(&headers, now).unwrap());
        headers.insert(IDEMPOTENCY_KEY, first.to_header_value().unwrap());
        assert_eq!(IdempotencyKey::from_headers(&headers, now.plus_millis(5_000)).unwrap(), first);
        assert_eq!(first.to_request_key("").for_step("42:1"), first.to_request_key("").for_step("42:1"));
        assert_ne!(first.to_request_key("").for_step("42:1"), first.to_request_key("").for_step("42:2"));
    }

    #[test]
    fn caller_idempotency_keys_must_be_text_of_limited_length() {
        let read = |value: &str| {
            let headers = HeaderMap::from_iter([(
                axum::http::HeaderName::from_static(IDEMPOTENCY_KEY),
                HeaderValue::from_str(value).unwrap(),
            )]);
            IdempotencyKey::from_headers(&headers, Timestamp::EPOCH)
        };
        assert_eq!(read("\"a b\"").unwrap(), IdempotencyKey::Given("a b".to_owned()));
        assert_eq!(read("once-upon-a-time").unwrap(), IdempotencyKey::Given("once-upon-a-time".to_owned()));
        for wrong in ["", "\"\"", "a\tb", &"x".repeat(201), &format!("\"{}\"", "x".repeat(200))] {
            assert_eq!(read(wrong).unwrap_err().status.as_u16(), 422, "{wrong}");
        }
    }
}
