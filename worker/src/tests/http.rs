use std::time::Instant;

use futures::FutureExt;
use sched_core::run::{RunResult, Verdict};
use sched_core::task::trace::TraceContext;
use sched_proto::action::Action;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::*;
use crate::stop::{StopCause, StopRequester, StopUrgency};
use crate::tests::{
    RunnerHarness, assignment, expect_failure, failure, read_http_request, secret, secrets,
};
use crate::wire;

const EMPTY_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

/// Takes one request, answers with these bytes, and returns the request.
async fn server(answer: impl Into<Vec<u8>>) -> (String, JoinHandle<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/path?x=1", listener.local_addr().unwrap());
    let answer = answer.into();
    let served = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let request = read_request(&mut stream).await;
        // The other side may have read enough.
        let _ = stream.write_all(&answer).await;
        request
    });
    (url, served)
}

async fn read_request(stream: &mut TcpStream) -> String {
    let (head, body) = read_http_request(stream).await.unwrap();
    format!("{head}\r\n\r\n{}", String::from_utf8_lossy(&body))
}

fn get(url: &str) -> HttpAction {
    HttpAction {
        method: "GET".into(),
        url: url.into(),
        timeout_ms: Some(20_000),
        ..HttpAction::default()
    }
}

fn http_assignment(n: u64, action: HttpAction) -> Assignment {
    assignment(n, Action::Http(action))
}

fn header(name: &str, value: &str) -> Header {
    Header { name: name.to_owned(), value: value.to_owned() }
}

async fn run(action: HttpAction) -> RunResult {
    RunnerHarness::new().run(&http_assignment(3, action)).await
}

#[tokio::test]
async fn expression_that_waits_for_its_thread_ends_with_the_timeout() {
    let (release, released) = std::sync::mpsc::channel::<()>();
    let (url, _served) = server(EMPTY_RESPONSE).await;
    let mut assignment = http_assignment(
        3,
        HttpAction { expect: Some("ok".into()), timeout_ms: Some(200), ..get(&url) },
    );
    assignment.namespace = "busy".into();
    assert!(RESPONSE_THREADS.offload("busy", move || released.recv()).now_or_never().is_none());
    let finished = RunnerHarness::new().run(&assignment).await;
    assert_eq!(finished.verdict, failure("no full answer within 200ms"));
    drop(release);
}

#[tokio::test]
async fn statuses_map_to_verdicts_and_body_is_reported() {
    let delayed = |delay_ms, status: &str| Verdict::Snooze {
        delay_ms,
        reason: format!("answered {status} with Retry-After"),
    };
    let table: [(&str, &[u32], Verdict); 14] = [
        ("200 OK\r\n", &[], Verdict::Success),
        ("204 No Content\r\n", &[], Verdict::Success),
        ("404 Not Found\r\n", &[], failure("answered 404 Not Found")),
        ("404 Not Found\r\n", &[200, 404], Verdict::Success),
        ("200 OK\r\n", &[404], failure("answered 200 OK")),
        ("503 Service Unavailable\r\n", &[], failure("answered 503 Service Unavailable")),
        (
            "503 Service Unavailable\r\nRetry-After: 7\r\n",
            &[],
            delayed(7_000, "503 Service Unavailable"),
        ),
        (
            "429 Too Many Requests\r\nRetry-After: 99999999999999999999\r\n",
            &[],
            failure("answered 429 Too Many Requests"),
        ),
        (
            "429 Too Many Requests\r\nRetry-After: 9999999\r\n",
            &[],
            delayed(86_400_000, "429 Too Many Requests"),
        ),
        (
            "500 Internal Server Error\r\nRetry-After: 7\r\n",
            &[],
            failure("answered 500 Internal Server Error"),
        ),
        (
            "302 Found\r\nLocation: http://127.0.0.1:1/new\r\n",
            &[],
            failure(
                "answered 302 Found, to http://127.0.0.1:1; redirects are not followed: `curl \
                 -I` shows the address to use instead",
            ),
        ),
        ("302 Found\r\nLocation: http://127.0.0.1:1/new\r\n", &[302], Verdict::Success),
        // A date that is past, by the clock of the test, and no delay at all: the server is
        // overloaded all the same.
        (
            "429 Too Many Requests\r\nRetry-After: 0\r\n",
            &[],
            delayed(RETRY_AFTER_MS_DEFAULT, "429 Too Many Requests"),
        ),
        (
            "503 Service Unavailable\r\nRetry-After: Fri, 06 Nov 2020 08:49:37 GMT\r\n",
            &[],
            delayed(RETRY_AFTER_MS_DEFAULT, "503 Service Unavailable"),
        ),
    ];

    for (head, statuses, verdict) in table {
        let body = if head.starts_with("204") { "" } else { "Content-Length: 5\r\n\r\nhello" };
        let end = if body.is_empty() { "\r\n" } else { "" };
        let (url, served) = server(format!("HTTP/1.1 {head}{body}{end}")).await;
        let mut action = get(&url);
        action.success_statuses = statuses.to_vec();

        let finished = run(action).await;
        assert_eq!(finished.verdict, verdict, "{head}");
        assert_eq!(finished.exit_code, head[..3].parse().ok());
        assert_eq!(finished.output_tail.is_empty(), body.is_empty());
        served.await.unwrap();
    }
}

#[test]
fn retry_after_reads_seconds_and_dates() {
    let now: Timestamp = "2026-11-06T08:49:00Z".parse().unwrap();
    let table = [
        ("0", Some(RETRY_AFTER_MS_DEFAULT)),
        (" 12 ", Some(12_000)),
        ("Fri, 06 Nov 2026 08:49:37 GMT", Some(37_000)),
        ("Fri, 06 Nov 2026 08:48:37 GMT", Some(RETRY_AFTER_MS_DEFAULT)),
        ("Fri, 06 Nov 2099 08:48:37 GMT", Some(86_400_000)),
        ("soon", None),
        ("-1", None),
        ("", None),
    ];
    for (value, ms) in table {
        assert_eq!(retry_after_ms(value, now), ms, "{value}");
    }
}

#[tokio::test]
async fn body_is_the_result_only_if_it_is_kept_and_fits() {
    for (keep_result, bytes, expected) in
        [(false, 3, ("success", 0)), (true, 3, ("success", 3)), (true, 20_000, ("failure", 0))]
    {
        let answer =
            format!("HTTP/1.1 200 OK\r\nContent-Length: {bytes}\r\n\r\n{}", "x".repeat(bytes));
        let (url, _served) = server(answer).await;
        let ended = run(HttpAction { keep_result, ..get(&url) }).await;
        assert_eq!((ended.verdict.as_str(), ended.result.len()), expected);
    }
}

#[tokio::test]
async fn empty_body_has_a_length_if_the_method_expects_a_body() {
    for (method, has_length) in [("POST", true), ("PUT", true), ("PATCH", true), ("GET", false)] {
        let (url, served) = server(EMPTY_RESPONSE).await;
        run(HttpAction { method: method.into(), ..get(&url) }).await;
        assert_eq!(served.await.unwrap().contains("content-length: 0"), has_length, "{method}");
    }
}

#[tokio::test]
async fn request_matches_action_and_has_idempotency_key() {
    let (url, served) = server(EMPTY_RESPONSE).await;
    let headers = [("X-A", "1"), ("X-A", "2"), ("Content-Type", "text/plain")];
    let action = HttpAction {
        method: "POST".into(),
        url,
        headers: headers.map(|(name, value)| header(name, value)).into(),
        body: "some body".into(),
        ..HttpAction::default()
    };

    assert_eq!(run(action).await.verdict, Verdict::Success);

    let request = served.await.unwrap();
    assert!(request.starts_with("POST /path?x=1 HTTP/1.1\r\n"), "{request}");
    for line in [
        "idempotency-key: 7:3-c1\r\n",
        "x-a: 1\r\n",
        "x-a: 2\r\n",
        "content-type: text/plain\r\n",
        "\r\n\r\nsome body",
    ] {
        assert!(request.contains(line), "{line:?} in {request}");
    }
}

#[tokio::test]
async fn a_request_belongs_to_the_trace_of_its_run_unless_the_task_names_another() {
    let [of_run, of_task] = [b"run", b"own"].map(|seed| TraceContext::new(seed, true).to_string());
    for (headers, expected) in
        [(Vec::new(), &of_run), (vec![header("Traceparent", &of_task)], &of_task)]
    {
        let (url, served) = server(EMPTY_RESPONSE).await;
        let mut action = get(&url);
        action.headers = headers;
        let mut assignment = http_assignment(3, action);
        assignment.trace = of_run.parse().ok();
        RunnerHarness::new().run(&assignment).await;
        let request = served.await.unwrap();
        assert_eq!(request.matches("traceparent: ").count(), 1, "{request}");
        assert!(request.contains(&format!("traceparent: {expected}\r\n")), "{request}");
    }
}

#[tokio::test]
async fn idempotency_key_of_task_replaces_default_key() {
    let (url, served) = server(EMPTY_RESPONSE).await;
    let mut action = get(&url);
    action.headers.push(header("Idempotency-Key", "mine"));
    run(action).await;
    let request = served.await.unwrap();
    assert!(request.contains("idempotency-key: mine\r\n") && !request.contains("7:3"), "{request}");
}

#[tokio::test]
async fn a_large_answer_is_cut_and_its_beginning_reported() {
    let body = [b"begin".to_vec(), vec![b'x'; 3 * 1024 * 1024]].concat();
    let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len()).into_bytes();
    let (url, _served) = server([head, body].concat()).await;
    let bench = RunnerHarness::new();
    let finished = bench.run(&http_assignment(1, get(&url))).await;
    assert_eq!(finished.verdict, Verdict::Success);
    assert!(finished.output_tail.starts_with(b"begin"));
    assert_eq!(finished.output_tail.len(), 16 * 1024);
    assert!(bench.output(1, 0).await.starts_with(b"begin"));
    assert!(bench.output(1, BODY_BYTES_MAX as u64).await.is_empty());
}

#[tokio::test]
async fn failed_request_reports_reason_without_url_path() {
    let broken = server("HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nonly this").await.0;
    let garbage = server("\0\x01 no such thing\r\n\r\n").await.0;
    let closed = {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        format!("http://{}/", listener.local_addr().unwrap())
    };

    for (url, expected) in [
        (broken.as_str(), "the answer broke off"),
        (garbage.as_str(), "error sending request"),
        (closed.as_str(), "Connection refused"),
        ("ftp://x/secret", "the task's URL begins with ftp:, not with http: or https:"),
        ("nonsense", "the task's URL is not an address"),
    ] {
        let reason = expect_failure(run(get(url)).await.verdict, url);
        assert!(reason.contains(expected), "{url}: {reason}");
        assert!(
            !reason.contains("path") && !reason.contains("secret"),
            "an address may hold secrets: {reason}"
        );
    }
}

#[tokio::test]
async fn request_to_unresponsive_server_ends_on_timeout_or_cancel() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let mut action = get(&url);
    action.timeout_ms = Some(150);
    assert_eq!(run(action).await.verdict, failure("no full answer within 150ms"));

    // A new listener, because the first request may have timed out before it connected.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let bench = RunnerHarness::new();
    let stopper = StopRequester::new();
    let begin = Instant::now();
    let running = bench.spawn(http_assignment(1, get(&url)), stopper.clone());
    let _connection = listener.accept().await.unwrap();

    stopper.escalate(StopUrgency::Terminate, StopCause::Cancelled);
    assert_eq!(running.await.unwrap().verdict, Verdict::Cancelled);
    assert!(begin.elapsed() < Duration::from_secs(10));
}

#[tokio::test]
async fn success_requires_body_to_match_expected_pattern() {
    for (status, body, expect, verdict) in [
        ("200 OK", "{\"status\": \"ok\"}", "\"status\": *\"ok\"", Verdict::Success),
        (
            "200 OK",
            "{\"status\": \"down\"}",
            "\"ok\"",
            failure("answered 200 OK, but the body does not match \"\\\"ok\\\"\""),
        ),
        ("200 OK", "", "^$", Verdict::Success),
        ("404 Not Found", "ok", "ok", failure("answered 404 Not Found")),
    ] {
        let answer = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        let (url, _served) = server(answer).await;
        let mut action = get(&url);
        action.expect = Some(expect.to_owned());
        assert_eq!(run(action).await.verdict, verdict, "{body}");
    }
}

#[tokio::test]
async fn success_requires_headers_to_match_expected_patterns() {
    let json = header("Content-Type", "^application/json");
    for (head, expect, verdict) in [
        (
            "200 OK\r\ncontent-type: application/json; charset=utf-8",
            vec![json.clone()],
            Verdict::Success,
        ),
        // One of several values is enough.
        ("200 OK\r\nX-A: 1\r\nX-A: 2", vec![header("x-a", "^2$")], Verdict::Success),
        (
            "200 OK\r\nContent-Type: text/html",
            vec![json.clone()],
            failure(
                "answered 200 OK, but header Content-Type is \"text/html\" and does not match \
                 \"^application/json\"",
            ),
        ),
        (
            "200 OK",
            vec![header("X-A", ""), json.clone()],
            failure("answered 200 OK, but without header X-A"),
        ),
        // A failure stays what it is.
        ("404 Not Found", vec![json], failure("answered 404 Not Found")),
    ] {
        let (url, _served) =
            server(format!("HTTP/1.1 {head}\r\nContent-Length: 2\r\n\r\nok")).await;
        let mut action = get(&url);
        action.expect_headers = expect;

        let finished = run(action).await;
        assert_eq!(finished.verdict, verdict, "{head}");
        assert_eq!(finished.output_tail, b"ok", "the body is reported all the same");
    }
}

#[tokio::test]
async fn retry_after_date_snoozes_the_run() {
    // The clock of the test begins a minute before this instant.
    for date in [
        "Tue, 14 Nov 2023 22:14:20 GMT",
        "Tuesday, 14-Nov-23 22:14:20 GMT",
        "Tue Nov 14 22:14:20 2023",
    ] {
        for status in ["429 Too Many Requests", "503 Service Unavailable"] {
            let answer =
                format!("HTTP/1.1 {status}\r\nRetry-After: {date}\r\nContent-Length: 0\r\n\r\n");
            let (url, _served) = server(answer).await;
            let verdict = run(get(&url)).await.verdict;
            let Verdict::Snooze { delay_ms, reason } = &verdict else {
                panic!("{date}: {verdict:?}");
            };
            assert!((1..=60_000).contains(delay_ms), "{date}: {verdict:?}");
            assert_eq!(reason, &format!("answered {status} with Retry-After"));
        }
    }
}

#[tokio::test]
async fn url_credentials_are_sent_as_basic_auth() {
    for (user, own, expected) in [
        ("ann:secret@", None, Some("Basic YW5uOnNlY3JldA==")),
        ("ann:secret@", Some("Bearer x"), Some("Bearer x")),
        ("", None, None),
    ] {
        let (url, served) = server(EMPTY_RESPONSE).await;
        let mut action = get(&url.replace("http://", &format!("http://{user}")));
        action.headers.extend(own.map(|own| header("Authorization", own)));
        run(action).await;
        let request = served.await.unwrap();
        let sent: Vec<_> =
            request.lines().filter_map(|line| line.strip_prefix("authorization: ")).collect();
        assert_eq!(sent, expected.as_slice(), "{user} {own:?}");
    }
}

#[tokio::test]
async fn each_request_opens_a_new_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let served = tokio::spawn(async move {
        for _ in 0..2 {
            // Kept open: whoever sends another request on it never gets an answer.
            let (mut stream, _) = listener.accept().await.unwrap();
            read_request(&mut stream).await;
            stream.write_all(EMPTY_RESPONSE.as_bytes()).await.unwrap();
            tokio::spawn(async move { stream.read_u8().await });
        }
    });

    let bench = RunnerHarness::new();
    for number in 1..=2 {
        assert_eq!(bench.run(&http_assignment(number, get(&url))).await.verdict, Verdict::Success);
    }
    served.await.unwrap();
}

fn encoded_response(encoding: &str, body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let head = format!(
        "HTTP/1.1 200 OK\r\nContent-Encoding: {encoding}\r\nContent-Length: {length}\r\n\r\n"
    );
    [head.as_bytes(), body].concat()
}

#[tokio::test]
async fn a_compressed_answer_is_read_as_text() {
    // `{"status": "ok"}` by gzip, by zlib, and by deflate without the header of zlib.
    let gzip = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x02\x03\xab\x56\x2a\x2e\x49\x2c\x29\x2d\
                 \x56\xb2\x52\x50\xca\xcf\x56\xaa\x05\x00\xf8\x02\x68\x24\x10\x00\x00\x00";
    let zlib = b"\x78\x9c\xab\x56\x2a\x2e\x49\x2c\x29\x2d\x56\xb2\x52\x50\xca\xcf\x56\xaa\
                 \x05\x00\x2f\xdf\x05\x59";
    let deflate = &zlib[2..zlib.len() - 4];

    for (encoding, body) in [
        ("gzip", &gzip[..]),
        ("GZIP", gzip),
        ("x-gzip", gzip),
        ("deflate", zlib),
        ("Deflate", deflate),
        ("identity", b"{\"status\": \"ok\"}"),
    ] {
        let (url, served) = server(encoded_response(encoding, body)).await;
        let mut action = get(&url);
        action.expect = Some("\"status\": *\"ok\"".to_owned());

        let finished = run(action).await;
        assert_eq!(finished.verdict, Verdict::Success, "{encoding}");
        assert_eq!(finished.output_tail, b"{\"status\": \"ok\"}", "{encoding}");
        assert!(
            served.await.unwrap().contains("accept-encoding: gzip\r\n"),
            "no other is asked for"
        );
    }
}

#[tokio::test]
async fn a_damaged_compressed_answer_fails_and_an_empty_one_does_not() {
    let part = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x02\x03\xab\x56\x2a\x2e\x49";
    for (body, expected) in [(&part[..], false), (b"no gzip", false), (b"", true)] {
        let (url, _served) = server(encoded_response("gzip", body)).await;
        let verdict = run(get(&url)).await.verdict;
        assert_eq!(verdict == Verdict::Success, expected, "{body:?}: {verdict:?}");
    }
}

#[tokio::test]
async fn expression_cannot_test_a_guess_of_a_secret() {
    let answer =
        "HTTP/1.1 200 OK\r\nEcho: correct horse\r\nContent-Length: 13\r\n\r\ncorrect horse";
    for (expect, expect_headers) in
        [(Some("^cor".into()), vec![]), (None, vec![header("Echo", "^cor")])]
    {
        let (url, _served) = server(answer).await;
        let mut assignment = http_assignment(
            3,
            HttpAction {
                expect,
                expect_headers,
                secret_input: Some(secret("api", "")),
                ..get(&url)
            },
        );
        assignment.secrets = secrets(&[("api", "correct horse")]);

        let reason = expect_failure(
            RunnerHarness::new().run(&assignment).await.verdict,
            "the guess has matched",
        );
        assert!(reason.contains("does not match"), "{reason}");
    }
}

#[tokio::test]
async fn secret_is_not_shown_in_a_form_that_the_mask_does_not_know() {
    for answer in [
        "302 Found\r\nLocation: http://CorrectHorse/\r\nContent-Length: 0\r\n\r\n",
        "200 OK\r\nContent-Encoding: br\r\nContent-Length: 12\r\n\r\ncorrecthorse",
    ] {
        let (url, _served) = server(format!("HTTP/1.1 {answer}")).await;
        let mut assignment = http_assignment(3, get(&url));
        assignment.secrets = secrets(&[("api", "CorrectHorse")]);
        let finished = RunnerHarness::new().run(&assignment).await;
        let shown = format!("{:?} {}", finished.verdict, finished.output_tail.escape_ascii());
        assert!(!shown.contains("correcthorse"), "{shown}");
    }
}

#[tokio::test]
async fn secrets_are_sent_and_masked_in_response() {
    let echo = "HTTP/1.1 403 Forbidden\r\nContent-Length: 28\r\n\r\nunknown key: correct horse!\n";
    let (url, served) = server(echo).await;
    let action = HttpAction {
        method: "POST".to_owned(),
        url,
        secret_headers: [("authorization".to_owned(), secret("api", "Bearer "))].into(),
        secret_input: Some(secret("order", "")),
        ..HttpAction::default()
    };
    let mut assignment = http_assignment(3, action);
    assignment.secrets = secrets(&[("api", "correct horse"), ("order", "two batteries")]);

    let finished = RunnerHarness::new().run(&assignment).await;
    assert_eq!(finished.verdict, failure("answered 403 Forbidden"));
    assert_eq!(finished.output_tail, b"unknown key: ***!\n");

    let request = served.await.unwrap();
    assert!(request.contains("authorization: Bearer correct horse\r\n"), "{request}");
    assert!(request.ends_with("\r\n\r\ntwo batteries"), "{request}");

    assignment.secrets = wire::Secrets::default();
    let reason = expect_failure(
        RunnerHarness::new().run(&assignment).await.verdict,
        "sent without its secret",
    );
    assert!(reason.contains("secret \"api\" does not exist"), "{reason}");
}

#[tokio::test]
async fn addresses_forbidden_by_namespace_rules_are_not_dialled() {
    for (url, expected) in [
        ("http://127.1:9/secret", "127.0.0.1, which is loopback"),
        ("http://localhost:9/secret", "which is loopback"),
    ] {
        let mut assignment = http_assignment(3, get(url));
        assignment.rules.http = Some("public".parse().unwrap());
        let reason = expect_failure(RunnerHarness::new().run(&assignment).await.verdict, url);
        assert!(
            reason.contains(expected) && reason.ends_with("its rule is http public"),
            "{reason}"
        );
        assert!(!reason.contains("secret"), "{reason}");
    }
}
