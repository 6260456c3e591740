use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;

use super::*;
use crate::tests::read_http_request;

fn span(trace: u128, sampled: bool) -> Span {
    let context = TraceContext { trace, span: 0x0102_0304_0506_0708, sampled };
    Span {
        context,
        parent: Some(context.child(b"parent")),
        cause: None,
        name: "attempt",
        kind: SpanKind::Consumer,
        started_at: Timestamp::from_millis(1_700_000_000_000),
        ended_at: Timestamp::from_millis(1_700_000_000_123),
        attributes: vec![KeyValue::new("run", "42:3")],
        error: Some("exit code 3".to_owned()),
    }
}

/// Answers one request with a status, and returns its path and its body.
async fn answer(listener: &TcpListener, status: &str) -> (String, Vec<u8>) {
    let (mut stream, _) = listener.accept().await.unwrap();
    let (head, body) = read_http_request(&mut stream).await.expect("incomplete request");
    let answer = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    stream.write_all(answer.as_bytes()).await.unwrap();
    (head.split(' ').nth(1).unwrap().to_owned(), body)
}

fn contains(body: &[u8], part: &[u8]) -> bool {
    body.windows(part.len()).any(|window| window == part)
}

async fn collector() -> (TcpListener, Tracer) {
    sched_trust::install_crypto_provider();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}/", listener.local_addr().unwrap());
    (listener, Tracer::start(&endpoint, "schedworker", "w1"))
}

#[tokio::test]
async fn recorded_spans_reach_the_collector_in_one_request() {
    let (listener, tracer) = collector().await;
    tracer.record(span(0xabcd, true));
    tracer.record(span(0xef01, true));
    tracer.record(span(0x2345, false));
    let (request, ()) = tokio::join!(answer(&listener, "200 OK"), tracer.flush());
    let (path, body) = request;
    assert_eq!(path, "/v1/traces");
    for part in ["schedworker", "w1", "attempt", "run", "42:3", "exit code 3"] {
        assert!(contains(&body, part.as_bytes()), "{part}");
    }
    for (trace, is_sent) in [(0xabcd_u128, true), (0xef01, true), (0x2345, false)] {
        assert_eq!(contains(&body, &trace.to_be_bytes()), is_sent, "{trace:x}");
    }
    assert_eq!((tracer.exported_count(), tracer.dropped_count()), (2, 0));
}

#[tokio::test]
async fn spans_that_the_collector_refuses_are_dropped_and_counted() {
    let (listener, tracer) = collector().await;
    for (status, expected) in [("503 Service Unavailable", (0, 1)), ("200 OK", (1, 1))] {
        tracer.record(span(1, true));
        tokio::join!(answer(&listener, status), tracer.flush());
        assert_eq!((tracer.exported_count(), tracer.dropped_count()), expected);
    }
    // Nobody reads the queue, since this test does not wait.
    for _ in 0..QUEUE_MAX + 3 {
        tracer.record(span(1, true));
    }
    assert_eq!(tracer.dropped_count(), 1 + 3);
}

#[tokio::test]
async fn without_a_collector_nothing_is_sent() {
    let tracer = Tracer::start("", "schedworker", "w1");
    assert!(!tracer.is_enabled());
    tracer.record(span(1, true));
    tracer.flush().await;
    assert_eq!((tracer.exported_count(), tracer.dropped_count()), (0, 0));
}
