//! Trace context: the trace that a task or run belongs to, as in W3C's *Trace Context*.
//!
//! A caller sends its context with a task. The cluster stores it, and passes it on to the worker
//! and to the command, whose own spans then appear in the caller's trace. Nothing else depends on
//! it.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Identifies a span and the trace that contains it. The string form is the value of the HTTP
/// header `traceparent`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct TraceContext {
    /// Trace id, never 0.
    pub trace: u128,
    /// Span id, never 0.
    pub span: u64,
    /// Whether the caller records the trace.
    pub sampled: bool,
}

impl TraceContext {
    /// Returns the first span of a new trace. Both ids depend only on `seed`, so that each leader
    /// computes the same ids.
    pub fn new(seed: &[u8], sampled: bool) -> Self {
        let hash: [u8; 32] = Sha256::digest(seed).into();

        let mut trace = [0; 16];
        let mut span = [0; 8];
        trace.copy_from_slice(&hash[..16]);
        span.copy_from_slice(&hash[16..24]);

        Self {
            trace: u128::from_be_bytes(trace).max(1),
            span: u64::from_be_bytes(span).max(1),
            sampled,
        }
    }

    /// Returns a child span in the same trace. Its id depends only on this span and `seed`.
    #[must_use]
    pub fn child(self, seed: &[u8]) -> Self {
        let seed = [&self.trace.to_be_bytes()[..], &self.span.to_be_bytes(), seed].concat();
        Self { span: Self::new(&seed, self.sampled).span, ..self }
    }
}

/// `00-TRACE-SPAN-FLAGS`, in hexadecimal.
impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace, self.span, u8::from(self.sampled))
    }
}

/// Error for text that is not a trace context. Callers ignore such text, as the W3C standard
/// requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "not a trace context; expected for example \
     00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
)]
pub struct ParseTraceContextError;

impl FromStr for TraceContext {
    type Err = ParseTraceContextError;

    fn from_str(text: &str) -> Result<Self, ParseTraceContextError> {
        let mut parts = text.split('-');
        let version = parse_hex(parts.next(), 2)?;
        let trace = parse_hex(parts.next(), 32)?;
        let span = parse_hex(parts.next(), 16)?;
        let span = u64::try_from(span).map_err(|_| ParseTraceContextError)?;
        let flags = parse_hex(parts.next(), 2)?;

        // Versions after 0 may have more fields at the end. Version 255 is invalid.
        let has_more_fields = parts.next().is_some();
        let fits_version = match version {
            0 => !has_more_fields,
            0xff => false,
            _ => true,
        };
        if !fits_version || trace == 0 || span == 0 {
            return Err(ParseTraceContextError);
        }

        Ok(Self { trace, span, sampled: flags & 1 == 1 })
    }
}

/// Parses a field that must consist of exactly `length` lower-case hexadecimal digits.
fn parse_hex(field: Option<&str>, length: usize) -> Result<u128, ParseTraceContextError> {
    let field = field.ok_or(ParseTraceContextError)?;
    let is_digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    if field.len() != length || !field.bytes().all(is_digit) {
        return Err(ParseTraceContextError);
    }

    u128::from_str_radix(field, 16).map_err(|_| ParseTraceContextError)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn trace_context_round_trips_through_text() {
        let context: TraceContext = TEXT.parse().unwrap();
        assert!(context.sampled);
        assert_eq!(context.to_string(), TEXT);
        // Unknown flags are dropped, and fields of a later version ignored.
        let unsampled = TEXT.replace("-01", "-fe");
        assert_eq!(
            unsampled.parse::<TraceContext>().unwrap().to_string(),
            TEXT.replace("-01", "-00")
        );
        let later = format!("{}-more", TEXT.replacen("00", "01", 1));
        assert_eq!(later.parse(), Ok(context));
    }

    #[test]
    fn invalid_text_is_rejected() {
        for text in [
            "",
            "-",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331",
            "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01",
            "00-00000000000000000000000000000000-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-x",
            "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-é",
            "00-+af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        ] {
            assert_eq!(text.parse::<TraceContext>(), Err(ParseTraceContextError), "{text:?}");
        }
    }

    #[test]
    fn derived_ids_depend_only_on_their_seed() {
        let first = TraceContext::new(b"run 1:1", true);
        assert_eq!(first, TraceContext::new(b"run 1:1", true));
        assert_ne!(first.trace, TraceContext::new(b"run 1:2", true).trace);
        let child = first.child(b"attempt");
        assert_eq!((child.trace, child.sampled), (first.trace, true));
        assert!(child.span != first.span && child.span != first.child(b"another").span);
    }
}
