//! A web page on the user's machine sends requests to a node. The browser may even know a token,
//! and nothing comes of it.

use std::future::poll_fn;

use anyhow::{Context, Result, ensure};
use http_body_util::Full;
use prost::Message;
use sched_proto::v1::schedule::Form;
use sched_proto::v1::scheduler_server::SERVICE_NAME;
use sched_proto::{metadata, v1};
use sched_tests::{Node, Plan, http, keys, scenario, tasks};
use sched_trust::Token;
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::codegen::http::{Request, Uri};
use tonic::codegen::{Bytes, Service};

use crate::{SCENARIO_TIMEOUT, check_no_tasks};

/// What a page can set, and the status that it gets.
struct Case {
    host: &'static str,
    headers: &'static [(&'static str, &'static str)],
    status: u16,
}

const fn request_case(
    host: &'static str,
    headers: &'static [(&'static str, &'static str)],
    status: u16,
) -> Case {
    Case { host, headers, status }
}

/// Forms, `fetch`, and a name of the attacker that resolves to this machine.
const CASES: [Case; 12] = [
    request_case("localhost", &[("content-type", "text/plain")], 415),
    request_case("localhost", &[("content-type", "application/x-www-form-urlencoded")], 415),
    request_case("localhost", &[("content-type", "multipart/form-data; boundary=x")], 415),
    request_case("localhost", &[("content-type", "application/json")], 415),
    request_case("localhost", &[("content-type", "application/grpc-web+proto")], 415),
    request_case("localhost", &[], 415),
    request_case(
        "localhost",
        &[("content-type", "text/plain"), ("origin", "https://evil.example")],
        403,
    ),
    request_case("localhost", &[("content-type", "text/plain"), ("origin", "null")], 403),
    request_case(
        "localhost",
        &[("content-type", "application/grpc"), ("sec-fetch-site", "cross-site")],
        403,
    ),
    request_case("evil.example", &[("content-type", "text/plain")], 421),
    request_case("evil.example", &[("content-type", "application/grpc")], 421),
    request_case(
        "localhost",
        &[("content-type", "application/grpc"), ("origin", "https://evil.example")],
        403,
    ),
];

/// Returns a call that would create a task.
fn framed_submit_request() -> Vec<u8> {
    let request =
        tasks::submit_request(tasks::task(Form::Now(v1::NowSchedule {}), tasks::sample(0, 0)));
    let message = request.encode_to_vec();
    let mut framed = vec![0];
    framed.extend(u32::try_from(message.len()).unwrap_or(u32::MAX).to_be_bytes());
    framed.extend(message);
    framed
}

#[test]
fn cross_site_requests_are_rejected() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let admin = cluster.keys.admin();
        for case in &CASES {
            let headers = &case.headers;
            let status = send_over_http2(node, admin, case).await?;
            ensure!(status == case.status, "HTTP/2 to {}, {headers:?}: {status}", case.host);
            let (secure, plain) = send_over_http1(node, admin, case).await?;
            ensure!(secure == case.status, "HTTP/1 to {}, {headers:?}: {secure}", case.host);
            // Without TLS, all that a page gets is a reason.
            ensure!(
                [200, 400].contains(&plain),
                "plain HTTP to {}, {headers:?}: {plain}",
                case.host
            );
        }
        check_no_tasks(cluster).await?;
        // The same bytes from a client that is not a browser create a task.
        let client =
            request_case(metadata::CLUSTER_HOST, &[("content-type", "application/grpc")], 200);
        ensure!(send_over_http2(node, admin, &client).await? == client.status);
        let listed = cluster.json(&["list"]).await?;
        ensure!(listed.as_array().is_some_and(|tasks| tasks.len() == 1), "{listed}");
        Ok(())
    });
}

/// Sends the call over HTTP/2, which browsers use only with TLS.
async fn send_over_http2(node: &Node, token: &Token, case: &Case) -> Result<u16> {
    let origin = Uri::try_from(format!("https://{}", case.host))?;
    let endpoint = keys::endpoint(&node.client, token.cluster, None)?.origin(origin);
    let mut channel = endpoint.connect().await?;
    let mut request = Request::post(format!("/{SERVICE_NAME}/Submit"));
    request = request.header("authorization", format!("Bearer {}", *token.to_text()));
    for (name, value) in case.headers {
        request = request.header(*name, *value);
    }
    let request = request.body(Body::new(Full::<Bytes>::from(framed_submit_request())))?;
    poll_fn(|cx| channel.poll_ready(cx)).await?;
    Ok(channel.call(request).await?.status().as_u16())
}

/// Sends the call over HTTP/1, with TLS and without.
async fn send_over_http1(node: &Node, token: &Token, case: &Case) -> Result<(u16, u16)> {
    // HTTP/1 accepts no gRPC at all, so the content does not matter.
    let mut request = format!(
        "POST /{SERVICE_NAME}/Submit HTTP/1.1\r\n\
         Host: {}\r\n\
         Authorization: Bearer {}\r\n\
         Content-Length: 0\r\n\
         Connection: close\r\n",
        case.host,
        *token.to_text()
    );
    for (name, value) in case.headers {
        request.push_str(&format!("{name}: {value}\r\n"));
    }
    request.push_str("\r\n");
    let secure = http::connect(&node.client, token.cluster).await?;
    let secure = http::parse(&http::send(secure, &request).await?).context("with TLS")?.0;
    let plain = TcpStream::connect(&node.client).await?;
    let plain = http::parse(&http::send(plain, &request).await?).context("without TLS")?.0;
    Ok((secure, plain))
}

/// The media type of forms.
const FORM_CONTENT_TYPE: &str = "content-type: application/x-www-form-urlencoded";

#[test]
fn pages_require_login_and_forms_require_a_csrf_token() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let trusted = cluster.keys.admin().cluster;
        for path in [
            "/ui/now",
            "/ui/tasks/1",
            "/ui/runs/1:1",
            "/ui/cluster",
            "/ui/tasks/new",
            "/ui/find?q=x",
        ] {
            let page = http::call(&node.client, None, trusted, ("GET", path), &[], "").await?;
            let login = page.header("location").unwrap_or_default();
            ensure!(page.status == 303 && login.contains("/login?to="), "{path}: {page:?}");
            let page = node.http(("GET", path), &[], "").await?;
            ensure!(
                page.status != 401 && page.header("content-security-policy").is_some(),
                "{path}: {page:?}"
            );
        }
        for path in ["/ui/act", "/ui/tasks/new"] {
            let refused = http::call(
                &node.client,
                None,
                trusted,
                ("POST", path),
                &[FORM_CONTENT_TYPE],
                "do=start",
            )
            .await?;
            ensure!(refused.status == 401, "{path}: {refused:?}");
            // The token alone is not enough: a browser may send it for another site.
            let refused =
                node.http(("POST", path), &[FORM_CONTENT_TYPE], "do=shutdown&sure=1").await?;
            ensure!(refused.status == 403, "{path}: {refused:?}");
        }
        for path in ["/ui/events", "/ui/runs/1:1/output"] {
            let refused = http::call(&node.client, None, trusted, ("GET", path), &[], "").await?;
            ensure!(refused.status == 401, "{path}: {refused:?}");
        }
        let status = cluster.json(&["status"]).await?;
        ensure!(status["state"] == "RUNNING", "{status}");
        check_no_tasks(cluster).await
    });
}
