//! Attacks on the client port: requests from web pages, floods of connections, and incomplete
//! messages.

use std::time::{Duration, Instant};

use sched_proto::v1;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tonic::Code;

use super::one_node::{TestNode, WAIT_TIMEOUT, connect_tls, endpoint, new_request_key};

/// Sends an HTTP/1.1 request with these headers and returns the status.
async fn post(address: &str, path: &str, headers: &[(&str, &str)]) -> u16 {
    let mut stream = connect_tls(address).await;
    let mut request = format!("POST {path} HTTP/1.1\r\nConnection: close\r\nContent-Length: 5\r\n");
    for (name, value) in headers {
        request.push_str(&format!("{name}: {value}\r\n"));
    }
    request.push_str("\r\n\0\0\0\0\0");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    timeout(WAIT_TIMEOUT, stream.read_to_string(&mut answer)).await.unwrap().unwrap();
    answer.split(' ').nth(1).unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_other_sites_cannot_submit_tasks() {
    let one = TestNode::start().await;
    let address = one.address.clone();
    let path = "/sched.v1.Scheduler/Submit";
    for kind in [
        "text/plain",
        "application/x-www-form-urlencoded",
        "multipart/form-data",
        "application/json",
        "application/grpc",
        "application/grpc-web+proto",
    ] {
        // A form or a script of another site, a page after DNS rebinding, and a program that is not
        // a browser.
        for (host, browser_header, status) in [
            ("127.0.0.1:7400", Some(("Origin", "https://example.org")), 403),
            ("127.0.0.1:7400", Some(("Origin", "null")), 403),
            ("127.0.0.1:7400", Some(("Sec-Fetch-Site", "cross-site")), 403),
            ("example.org:7400", Some(("Origin", "http://example.org:7400")), 421),
            ("127.0.0.1:7400", None, 415),
        ] {
            let mut headers = vec![("Host", host), ("Content-Type", kind)];
            headers.extend(browser_header);
            assert_eq!(post(&address, path, &headers).await, status, "{headers:?}");
        }
    }
    // The same over HTTP/2.
    let foreign = endpoint(&address)
        .origin("https://example.org:7400".parse().unwrap())
        .connect()
        .await
        .unwrap();
    let request = v1::SubmitRequest { request: new_request_key(), ..v1::SubmitRequest::default() };
    let refused =
        v1::scheduler_client::SchedulerClient::new(foreign).submit(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert!(
        refused.message().contains("\"example.org:7400\" is not a name of this node"),
        "{refused}"
    );
    assert_eq!(one.list_tasks().await, []);
    one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_flood_does_not_block_clients_or_workers() {
    let mut one = TestNode::start_with(|settings| settings.connections_max = Some(20)).await;
    let mut flood = Vec::new();
    for number in 0..100 {
        let mut stream = connect_tls(&one.address).await;
        // Half of them stay silent; the others have a request that never ends.
        if number % 2 == 0 {
            let half = "POST /livez HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n";
            stream.write_all(half.as_bytes()).await.unwrap();
        }
        flood.push(stream);
    }
    let begun = Instant::now();
    assert_eq!(post(&one.address, "/livez", &[("Host", "localhost")]).await, 405);
    assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
    // The node's own worker keeps its session, and the existing client keeps its connection or
    // reconnects.
    let status = timeout(WAIT_TIMEOUT, async {
        loop {
            match one.client.status(v1::StatusRequest {}).await {
                Ok(status) if status.get_ref().workers == 1 => break status.into_inner(),
                _ => tokio::task::yield_now().await,
            }
        }
    });
    assert!(status.await.unwrap().confirmed);
    drop(flood);
    one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_folder_is_private_to_its_owner() {
    use std::os::unix::fs::PermissionsExt;
    let one = TestNode::start().await;
    let data = one.node.config().data_dir.clone();
    let mode =
        |path: &std::path::Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    // Commands of root's worker pass through it to their work folders.
    assert_eq!(mode(&data), if rustix::process::geteuid().is_root() { 0o711 } else { 0o700 });
    one.node.stop().await;
}
