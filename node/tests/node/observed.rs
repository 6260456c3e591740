//! What a node tells monitoring services and collectors, while runs start and end.

use sched_core::task::trace::TraceContext;
use sched_proto::v1;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::timeout;
use tonic::{Code, Request};

use super::one_node::{TestNode, WAIT_TIMEOUT, now, shell, submit_request};

/// A received request: its path with the query, and its body.
type ReceivedRequest = (String, Vec<u8>);

/// Starts a server that accepts all requests, and returns its address.
async fn start_http_server() -> (String, UnboundedReceiver<ReceivedRequest>) {
    sched_trust::install_crypto_provider();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (tx, rx) = unbounded_channel();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            if tx.send(read_and_acknowledge(&mut stream).await).is_err() {
                return;
            }
        }
    });
    (url, rx)
}

async fn read_and_acknowledge(stream: &mut TcpStream) -> ReceivedRequest {
    let mut bytes = Vec::new();
    loop {
        assert_ne!(stream.read_buf(&mut bytes).await.unwrap(), 0, "incomplete request");
        let Some(end) = bytes.windows(4).position(|part| part == b"\r\n\r\n") else {
            continue;
        };
        let head = String::from_utf8(bytes[..end].to_vec()).unwrap();
        let length = head.lines().find_map(|line| {
            let (name, value) = line.split_once(": ")?;
            name.eq_ignore_ascii_case("content-length").then(|| value.parse::<usize>().unwrap())
        });
        if bytes.len() == end + 4 + length.unwrap_or(0) {
            let answer = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
            stream.write_all(answer).await.unwrap();
            let path = head.split(' ').nth(1).unwrap().to_owned();
            return (path, bytes.split_off(end + 4));
        }
    }
}

async fn next_request(received: &mut UnboundedReceiver<ReceivedRequest>) -> ReceivedRequest {
    timeout(WAIT_TIMEOUT, received.recv()).await.unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn monitoring_service_is_pinged_at_start_and_end_of_each_run() {
    let (url, mut received) = start_http_server().await;
    let one = TestNode::start().await;
    for (script, end) in [("true", "/check?"), ("exit 3", "/check/fail?")] {
        let mut task = shell(now(), script);
        task.policy = vec![v1::Param::new("ping_url", format!("{url}/check"))];
        let id = one.submit(task).await.unwrap().id;
        let (start, _) = next_request(&mut received).await;
        let (path, text) = next_request(&mut received).await;
        let run = start.strip_prefix("/check/start?rid=").unwrap();
        assert_eq!(path, format!("{end}rid={run}"), "start and end name the same run");
        let text = String::from_utf8(text).unwrap();
        assert!(text.starts_with(&format!("run {id}:1 is F")), "{text}");
        assert_eq!(text.contains("exit code 3"), script == "exit 3", "{text}");
    }
    one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn monitoring_service_is_pinged_while_the_scheduler_is_healthy() {
    let (url, mut received) = start_http_server().await;
    let one = TestNode::start().await;
    let set_channel = async |name: &str, format: &str| {
        let request = v1::SetChannelRequest {
            request: submit_request(shell(now(), "true")).request,
            name: name.to_owned(),
            format: format.to_owned(),
            address: format!("{url}/{name}"),
        };

        // A new leader encrypts no address before it has recorded the cluster key.
        let setting = async {
            while let Err(status) = one.call(request.clone()).await {
                assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
                tokio::task::yield_now().await;
            }
        };
        timeout(WAIT_TIMEOUT, setting).await.unwrap();
    };
    let misses_ping = async || {
        let findings = one.call(v1::CheckRequest::default()).await.unwrap().findings;
        findings.iter().any(|finding| finding.advice.contains("--format ping"))
    };

    set_channel("chat", "slack").await;
    assert!(misses_ping().await);

    set_channel("cluster", "ping").await;
    assert_eq!(next_request(&mut received).await.0, "/cluster");
    assert!(!misses_ping().await);
    one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_and_its_command_continue_the_trace_of_the_caller() {
    let (url, mut received) = start_http_server().await;
    let mut one = TestNode::start_with(|settings| settings.common.otlp_endpoint = Some(url)).await;
    let caller = TraceContext::new(b"caller", true);
    let mut request = Request::new(submit_request(shell(now(), "echo $TRACEPARENT")));
    let value = caller.to_string().parse().unwrap();
    request.metadata_mut().insert("traceparent", value);
    let id = one.client.submit(request).await.unwrap().into_inner().id;
    one.wait_run(id, 1).await;
    let run = Some(v1::RunId { task: id, number: 1 });
    let reply = one.call(v1::GetRunRequest { run }).await.unwrap();
    let output = String::from_utf8(reply.output_tail.to_vec()).unwrap();
    let of_command: TraceContext = output.trim().parse().unwrap();
    assert_eq!(of_command.trace, caller.trace);
    assert_ne!(of_command.span, caller.span);

    // The spans of the leader and of the worker can arrive in several requests.
    let contains =
        |bytes: &[u8], part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
    let mut missing = vec![b"run".to_vec(), b"wait".to_vec(), b"attempt".to_vec()];
    missing.extend([caller.span, of_command.span].map(|span| span.to_be_bytes().to_vec()));
    while !missing.is_empty() {
        let (path, body) = next_request(&mut received).await;
        assert_eq!(path, "/v1/traces");
        assert!(contains(&body, &caller.trace.to_be_bytes()));
        missing.retain(|part| !contains(&body, part));
    }
    one.node.stop().await;
}
