//! Passes the context of a distributed trace along with each request.
//!
//! The trace is a task-local value, so that no method needs a parameter for it. The client only
//! passes it on, and records no spans.

use std::future::Future;

use sched_core::task::trace::TraceContext;
use sched_proto::metadata::TRACEPARENT;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

tokio::task_local! {
    static CURRENT_TRACE: TraceContext;
}

/// Runs the future `work`, and attaches `trace` to every request that a client sends within it.
/// The trace then includes the tasks and runs that the requests create, and any requests that those
/// runs send in turn.
///
/// Tokio tasks that the future spawns do not inherit the trace.
pub fn with_trace<F: Future>(trace: TraceContext, work: F) -> impl Future<Output = F::Output> {
    CURRENT_TRACE.scope(trace, work)
}

/// If a trace is active, adds it to the metadata of a request.
pub(crate) fn inject_traceparent(metadata: &mut MetadataMap) {
    if let Ok(traceparent) = CURRENT_TRACE.try_with(ToString::to_string)
        && let Ok(value) = MetadataValue::<Ascii>::try_from(traceparent)
    {
        metadata.insert(TRACEPARENT, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn traceparent_is_sent_only_within_a_trace() {
        let trace = TraceContext::new(b"caller", true);
        let mut metadata = MetadataMap::new();
        inject_traceparent(&mut metadata);
        assert!(metadata.is_empty());
        with_trace(trace, async { inject_traceparent(&mut metadata) }).await;
        assert_eq!(metadata.get(TRACEPARENT).expect("a trace"), trace.to_string().as_str());
    }
}
