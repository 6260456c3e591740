//! Exports traces over OTLP. A run's waiting time and execution appear as spans in the caller's
//! trace.
//!
//! Export is best effort, and never delays other work. Spans wait in a bounded queue, and are
//! dropped if the collector is slow or unreachable.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use opentelemetry::InstrumentationScope;
pub use opentelemetry::KeyValue;
pub use opentelemetry::trace::SpanKind;
use opentelemetry::trace::{Link, SpanContext, SpanId, Status, TraceFlags, TraceId, TraceState};
use opentelemetry_otlp::{
    Protocol, RetryPolicy, SpanExporter, WithExportConfig as _, WithHttpConfig as _,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanExporter as _, SpanLinks};
use sched_core::Timestamp;
use sched_core::task::trace::TraceContext;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

/// Maximum number of spans that wait for the collector. Further spans are dropped.
const QUEUE_MAX: usize = 4096;

/// Maximum number of spans per request.
const BATCH_MAX: usize = 512;

/// Maximum time that a span is held back, so that several spans can be sent in one request.
const SPAN_BATCH_DELAY: Duration = Duration::from_secs(1);

/// Timeout of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for sending the remaining spans when the process exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// URL path for traces, which is appended to the collector's base URL.
const PATH: &str = "/v1/traces";

/// Sends spans to a collector, or does nothing if none is configured. Clones share one queue.
#[derive(Clone, Debug, Default)]
pub struct Tracer(Option<Arc<Queue>>);

#[derive(Debug)]
struct Queue {
    items: mpsc::Sender<ExportQueueItem>,
    counts: Arc<SpanCounts>,
}

/// Counters of exported and dropped spans.
#[derive(Debug, Default)]
struct SpanCounts {
    exported: AtomicU64,
    dropped: AtomicU64,
}

#[derive(Debug)]
enum ExportQueueItem {
    Span(Box<SpanData>),
    /// A flush request. The exporter signals the channel after it has sent all earlier spans.
    Flush(oneshot::Sender<()>),
}

/// A span that has ended.
#[derive(Clone, Debug)]
pub struct Span {
    /// The trace id and span id of this span.
    pub context: TraceContext,
    /// The parent span, in the same trace.
    pub parent: Option<TraceContext>,
    /// A span in another trace that caused this span.
    pub cause: Option<TraceContext>,
    /// Name of the operation, such as `attempt`. All spans for the same kind of operation share the
    /// name.
    pub name: &'static str,
    /// The OpenTelemetry span kind, such as producer or consumer.
    pub kind: SpanKind,
    /// Start time.
    pub started_at: Timestamp,
    /// End time.
    pub ended_at: Timestamp,
    /// Attributes, named like the fields of log lines.
    pub attributes: Vec<KeyValue>,
    /// What went wrong, if anything did.
    pub error: Option<String>,
}

impl Tracer {
    /// Starts sending spans to a collector. `endpoint` is its base URL, without `/v1/traces`. An
    /// empty `endpoint` disables tracing. An unusable `endpoint` also disables it, and logs an
    /// error. Must be called within a runtime.
    ///
    /// The variable `OTEL_EXPORTER_OTLP_HEADERS` can contain headers for the collector, such as a
    /// token.
    pub fn start(endpoint: &str, service: &'static str, name: &str) -> Self {
        if endpoint.is_empty() {
            return Self::default();
        }

        Self::connect(endpoint, service, name).unwrap_or_else(|error| {
            tracing::error!(
                endpoint,
                problem = error,
                "no traces are sent: the address of the collector cannot be used"
            );
            Self::default()
        })
    }

    /// Builds the exporter, and starts the tokio task that sends the queued spans.
    fn connect(endpoint: &str, service: &'static str, name: &str) -> Result<Self, String> {
        // Check for a TLS provider, because building the client would panic without it. The daemon
        // installs the provider at startup.
        if rustls::crypto::CryptoProvider::get_default().is_none() {
            return Err("no TLS provider is installed in this process".to_owned());
        }

        let client = reqwest::Client::builder()
            .timeout(REQUEST_TIMEOUT)
            .build()
            .map_err(|error| error.to_string())?;
        let url = format!("{}{PATH}", endpoint.trim_end_matches('/'));
        let mut exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(client)
            .with_endpoint(url)
            .with_protocol(Protocol::HttpBinary)
            // Since 0.33 the exporter retries by default, and all later spans would wait for that.
            .with_retry_policy(RetryPolicy::disabled())
            .build()
            .map_err(|error| error.to_string())?;

        let attributes = [
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
            KeyValue::new("service.instance.id", name.to_owned()),
        ];
        let resource = Resource::builder_empty()
            .with_service_name(service)
            .with_attributes(attributes)
            .build();
        exporter.set_resource(&resource);

        let (items, queue) = mpsc::channel(QUEUE_MAX);
        let counts = Arc::new(SpanCounts::default());
        tokio::spawn(export(exporter, queue, counts.clone()));
        Ok(Self(Some(Arc::new(Queue { items, counts }))))
    }

    /// Whether spans are sent.
    pub fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Queues a span for export, if its trace is sampled.
    pub fn record(&self, span: Span) {
        let Some(queue) = &self.0 else { return };
        if !span.context.sampled {
            return;
        }

        let item = ExportQueueItem::Span(Box::new(to_span_data(span)));
        let is_queued = queue.items.try_send(item).is_ok();
        if !is_queued {
            queue.counts.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits until all recorded spans are sent or dropped, for at most two seconds. Call this
    /// before the process exits.
    pub async fn flush(&self) {
        let Some(queue) = &self.0 else { return };

        let (done, sent) = oneshot::channel();
        let flushed = async {
            if queue.items.send(ExportQueueItem::Flush(done)).await.is_ok() {
                // Ignore the error. It only means that the exporter has ended, so there is nothing
                // to wait for.
                let _ = sent.await;
            }
        };
        let _ = timeout(FLUSH_TIMEOUT, flushed).await;
    }

    /// Returns the number of spans that the collector has accepted.
    pub fn exported_count(&self) -> u64 {
        self.0.as_ref().map_or(0, |queue| queue.counts.exported.load(Ordering::Relaxed))
    }

    /// Returns the number of spans that were dropped, because the queue was full or the collector
    /// did not accept them.
    pub fn dropped_count(&self) -> u64 {
        self.0.as_ref().map_or(0, |queue| queue.counts.dropped.load(Ordering::Relaxed))
    }
}

/// Sends spans in batches until no [`Tracer`] is left.
async fn export(
    exporter: SpanExporter,
    mut queue: mpsc::Receiver<ExportQueueItem>,
    counts: Arc<SpanCounts>,
) {
    let mut is_failing = false;
    let mut items = Vec::with_capacity(BATCH_MAX);

    while queue.recv_many(&mut items, BATCH_MAX).await > 0 {
        fill_batch(&mut items, &mut queue).await;

        let mut spans = Vec::with_capacity(items.len());
        let mut flush_requests = Vec::new();
        for item in items.drain(..) {
            match item {
                ExportQueueItem::Span(span) => spans.push(*span),
                ExportQueueItem::Flush(done) => flush_requests.push(done),
            }
        }

        let count = spans.len() as u64;
        let outcome = if spans.is_empty() { Ok(()) } else { exporter.export(spans).await };
        match outcome {
            Ok(()) => {
                counts.exported.fetch_add(count, Ordering::Relaxed);
                is_failing = false;
            }
            Err(error) => {
                counts.dropped.fetch_add(count, Ordering::Relaxed);
                // If several exports fail in a row, log only the first failure, because the
                // collector may be down for a long time.
                if !is_failing {
                    tracing::warn!(
                        %error,
                        "the collector does not accept traces; they are dropped until it does"
                    );
                }
                is_failing = true;
            }
        }

        for done in flush_requests {
            // Ignore the error, because the caller of `flush` may have stopped waiting.
            let _ = done.send(());
        }
    }
}

/// Adds queued items to the batch. Stops when the batch is full, when the batch contains a flush
/// request, or when `SPAN_BATCH_DELAY` has passed.
async fn fill_batch(items: &mut Vec<ExportQueueItem>, queue: &mut mpsc::Receiver<ExportQueueItem>) {
    let deadline = Instant::now() + SPAN_BATCH_DELAY;
    let is_flush = |item: &ExportQueueItem| matches!(item, ExportQueueItem::Flush(_));

    while items.len() < BATCH_MAX && !items.iter().any(is_flush) {
        let missing = BATCH_MAX - items.len();
        match timeout_at(deadline, queue.recv_many(items, missing)).await {
            // The queue is closed, or the delay has passed.
            Ok(0) | Err(_) => return,
            Ok(_) => {}
        }
    }
}

/// Converts a span to OpenTelemetry's type. Its cause becomes a link.
fn to_span_data(span: Span) -> SpanData {
    let mut links = SpanLinks::default();
    if let Some(cause) = span.cause {
        let context = to_span_context(cause, SpanOrigin::Remote);
        links.links.push(Link::new(context, Vec::new(), 0));
    }

    SpanData {
        span_context: to_span_context(span.context, SpanOrigin::Local),
        parent_span_id: span.parent.map_or(SpanId::INVALID, |parent| SpanId::from(parent.span)),
        parent_span_is_remote: span.parent.is_some(),
        span_kind: span.kind,
        name: span.name.into(),
        start_time: to_system_time(span.started_at),
        end_time: to_system_time(span.ended_at.max(span.started_at)),
        attributes: span.attributes,
        dropped_attributes_count: 0,
        events: SpanEvents::default(),
        links,
        status: span.error.map_or(Status::Unset, Status::error),
        instrumentation_scope: InstrumentationScope::builder("sched").build(),
    }
}

/// Whether a span was created in this process.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SpanOrigin {
    Local,
    Remote,
}

fn to_span_context(context: TraceContext, origin: SpanOrigin) -> SpanContext {
    let flags = TraceFlags::default().with_sampled(context.sampled);
    let trace = TraceId::from(context.trace);
    let span = SpanId::from(context.span);
    let is_remote = origin == SpanOrigin::Remote;
    SpanContext::new(trace, span, flags, is_remote, TraceState::default())
}

fn to_system_time(at: Timestamp) -> SystemTime {
    let since_epoch_ms = u64::try_from(at.as_millis()).unwrap_or(0);
    SystemTime::UNIX_EPOCH + Duration::from_millis(since_epoch_ms)
}

#[cfg(test)]
#[path = "tests/traces.rs"]
mod tests;
