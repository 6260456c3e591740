//! Invalid requests from other clients, which skip the checks of ours.

use anyhow::{Context, Result, bail, ensure};
use sched_proto::v1;
use sched_proto::v1::action::Kind;
use sched_proto::v1::request_key::Key;
use sched_proto::v1::schedule::Form;
use sched_tests::{Plan, scenario, tasks};
use tonic::Code;

use crate::{SCENARIO_TIMEOUT, check_task_count_and_health, failure};

/// Makes a valid request invalid.
type RequestMutation = fn(&mut v1::SubmitRequest);

/// Invalid requests, with the field that the error must name.
const INVALID_REQUESTS: &[(&str, RequestMutation)] = &[
    ("action", |r| r.task = None),
    ("schedule", |r| task(r).schedule = None),
    ("schedule", |r| task(r).schedule = Some(v1::Schedule { form: None })),
    ("schedule", |r| set_cron(r, "x", "", 0)),
    ("schedule", |r| set_cron(r, "@daily", "Mars", 0)),
    ("schedule", |r| set_cron(r, "@daily", "", 77)),
    ("schedule", |r| set_cron(r, &"* ".repeat(100_000), "", 0)),
    ("schedule", |r| set_every(r, 0, None)),
    ("schedule", |r| set_every(r, u64::MAX, Some(i64::MIN))),
    ("schedule", |r| set_schedule(r, Form::In(v1::InSchedule { delay_ms: u64::MAX }))),
    ("schedule", |r| set_schedule(r, tasks::schedule_at(i64::MAX))),
    ("schedule", |r| set_schedule(r, tasks::schedule_at(i64::MIN))),
    ("schedule", |r| set_schedule(r, tasks::schedule_at(0))),
    ("schedule", |r| set_rrules(r, &[])),
    ("schedule", |r| set_rrules(r, &["FREQ=YEARLY;BYMONTH=2;BYMONTHDAY=30"])),
    ("schedule", |r| set_rrules(r, &["FREQ=SECONDLY;BYHOUR=1;BYMINUTE=99"])),
    ("schedule", |r| set_rrules(r, &["FREQ=DAILY"; 1000])),
    ("action", |r| task(r).action = None),
    ("action", |r| task(r).action = Some(v1::Action { kind: None })),
    ("action", |r| set_action(r, tasks::command(Vec::new()))),
    ("action", |r| set_action(r, tasks::command(vec![String::new()]))),
    ("action", |r| set_action(r, tasks::command(vec!["/bin/echo".into(), "a\0b".into()]))),
    ("action", |r| set_action(r, tasks::command(vec!["x".into(); 70_000]))),
    ("action", |r| set_action(r, tasks::sample(0, 64 * 1024 + 1))),
    ("action", |r| set_http(r, "gopher://x/", "", &[])),
    ("action", |r| set_http(r, "http://x/", "G ET", &[])),
    ("action", |r| set_http(r, "http://x/", "", &[99])),
    ("action", |r| {
        set_action(
            r,
            Kind::Worker(v1::WorkerAction {
                queue: "q".into(),
                progress_timeout_ms: Some(u64::MAX),
                ..Default::default()
            }),
        )
    }),
    ("name", |r| task(r).name = Some(String::new())),
    ("name", |r| task(r).name = Some("n".repeat(257))),
    ("name", |r| task(r).name = Some("a\u{0}b".into())),
    ("namespace", |r| task(r).namespace = "n".repeat(257)),
    ("owner", |r| task(r).owner = "n".repeat(257)),
    ("description", |r| task(r).description = "n".repeat(4097)),
    ("labels", |r| task(r).labels.extend((0..33).map(|n| (n.to_string(), String::new())))),
    ("labels", |r| task(r).labels.extend([(String::new(), "x".to_owned())])),
    ("policy.priority", |r| add_policy(r, "priority", "1000")),
    ("policy.overlap", |r| add_policy(r, "overlap", "77")),
    ("policy.delivery", |r| add_policy(r, "delivery", "")),
    ("policy.grace", |r| add_policy(r, "grace", "18446744073709551615ms")),
    ("policy.time_limit", |r| add_policy(r, "time_limit", "100y")),
    ("policy.missed", |r| add_policy(r, "missed", "all:0")),
    ("policy.tries", |r| add_policy(r, "tries", "0")),
    ("policy.retry_factor", |r| add_policy(r, "retry_factor", "NaN")),
    ("policy.of_a_newer_release", |r| add_policy(r, "of_a_newer_release", "1")),
    ("policy.", |r| add_policy(r, &"n".repeat(100_000), "1")),
    ("request", |r| r.request = None),
    ("request", |r| r.request = Some(v1::RequestKey { key: None })),
    ("request", |r| set_caller_key(r, String::new())),
    ("request", |r| set_caller_key(r, "k".repeat(257))),
    ("request", |r| set_client_key(r, i64::MAX)),
];

fn task(request: &mut v1::SubmitRequest) -> &mut v1::TaskSpec {
    request.task.get_or_insert_default()
}

fn set_schedule(request: &mut v1::SubmitRequest, form: Form) {
    task(request).schedule = Some(v1::Schedule { form: Some(form) });
}

fn set_cron(request: &mut v1::SubmitRequest, expr: &str, zone: &str, dst: i32) {
    let expr = expr.to_owned();
    let zone = zone.to_owned();
    set_schedule(request, Form::Cron(v1::CronSchedule { expr, zone, dst }));
}

fn set_every(request: &mut v1::SubmitRequest, every_ms: u64, anchor_unix_ms: Option<i64>) {
    let every = v1::EverySchedule { every_ms, anchor_unix_ms };
    set_schedule(request, Form::Every(every));
}

fn set_rrules(request: &mut v1::SubmitRequest, rules: &[&str]) {
    let rules = rules.iter().map(|rule| (*rule).to_owned()).collect();
    set_schedule(request, Form::Rrule(v1::RruleSchedule { rules, ..Default::default() }));
}

fn set_action(request: &mut v1::SubmitRequest, kind: Kind) {
    task(request).action = Some(v1::Action { kind: Some(kind) });
}

fn set_http(request: &mut v1::SubmitRequest, url: &str, method: &str, success_statuses: &[u32]) {
    let http = v1::HttpAction {
        url: url.into(),
        method: method.into(),
        success_statuses: success_statuses.to_vec(),
        ..Default::default()
    };
    set_action(request, Kind::Http(http));
}

fn add_policy(request: &mut v1::SubmitRequest, name: &str, value: &str) {
    task(request).policy.push(v1::Param::new(name, value));
}

fn set_request_key(request: &mut v1::SubmitRequest, key: Key) {
    request.request = Some(v1::RequestKey { key: Some(key) });
}

fn set_caller_key(request: &mut v1::SubmitRequest, key: String) {
    let namespace = String::new();
    set_request_key(request, Key::Caller(v1::CallerKey { namespace, key }));
}

fn set_client_key(request: &mut v1::SubmitRequest, expires_at_unix_ms: i64) {
    let key = v1::ClientKey { expires_at_unix_ms, nonce_high: 1, nonce_low: 1 };
    set_request_key(request, Key::Client(key));
}

fn valid_request() -> v1::SubmitRequest {
    tasks::submit_request(tasks::task(
        tasks::schedule_at(tasks::now_ms() + 3_600_000),
        tasks::sample(0, 16),
    ))
}

#[test]
fn node_validates_every_field() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let mut api = cluster.nodes[0].api();
        let mut wrong = Vec::new();
        for (index, (field, spoil)) in INVALID_REQUESTS.iter().enumerate() {
            let mut request = valid_request();
            spoil(&mut request);
            let said = match api.submit(request).await {
                Ok(reply) => Err(anyhow::anyhow!("accepted as {:?}", reply.into_inner())),
                Err(status) => check_invalid_field_error(&status, field),
            };
            wrong.extend(said.err().map(|error| format!("row {index} ({field}): {error:#}")));
        }
        ensure!(
            wrong.is_empty(),
            "{} of {}:\n{}",
            wrong.len(),
            INVALID_REQUESTS.len(),
            wrong.join("\n")
        );
        check_task_count_and_health(cluster, 0).await
    });
}

fn check_invalid_field_error(status: &tonic::Status, field: &str) -> Result<()> {
    ensure!(status.code() == Code::InvalidArgument, "expected INVALID_ARGUMENT: {status:?}");
    let failure = failure(status)?;
    ensure!(failure.kind() == v1::FailureKind::Invalid, "{failure:?}");
    ensure!(failure.field.starts_with(field), "expected the field {field}: {failure:?}");
    ensure!(!failure.message.is_empty() && failure.message.len() < 4096, "{failure:?}");
    Ok(())
}

#[test]
fn oversized_requests_are_rejected_whole() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let mut api = cluster.nodes[0].api();
        let many = v1::SubmitManyRequest { items: (0..1001).map(|_| valid_request()).collect() };
        let status = api.submit_many(many).await.err().context("1001 items were accepted")?;
        ensure!(
            status.code() == Code::InvalidArgument && status.message().contains("1000"),
            "{status:?}"
        );

        // Larger than the maximum message size: the call fails, the connection and the node
        // continue.
        let mut large = valid_request();
        set_action(&mut large, tasks::sample(0, 32 * 1024 * 1024));
        let status = api.submit(large).await.err().context("32 MiB were accepted")?;
        ensure!(
            [Code::OutOfRange, Code::ResourceExhausted, Code::InvalidArgument]
                .contains(&status.code()),
            "{status:?}"
        );

        // An invalid item is rejected alone.
        let mut bad = valid_request();
        task(&mut bad).name = Some(String::new());
        let mixed = v1::SubmitManyRequest { items: vec![valid_request(), bad, valid_request()] };
        let results = api.submit_many(mixed).await?.into_inner().results;
        let accepted: Vec<bool> = results
            .iter()
            .map(|r| matches!(r.result, Some(v1::submit_result::Result::Accepted(_))))
            .collect();
        ensure!(accepted == [true, false, true], "{results:?}");
        check_task_count_and_health(cluster, 2).await
    });
}

#[test]
fn expired_request_key_is_rejected() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let mut api = cluster.nodes[0].api();
        let mut late = valid_request();
        set_client_key(&mut late, tasks::now_ms() - 1000);
        let status = api.submit(late).await.err().context("an expired key was accepted")?;
        ensure!(failure(&status)?.kind() == v1::FailureKind::RequestExpired, "{status:?}");

        // The same key gets the first answer again, but not for another request.
        let request = valid_request();
        let first = api.submit(request.clone()).await?.into_inner();
        let again = api.submit(request.clone()).await?.into_inner();
        ensure!(first == again, "{first:?} and {again:?}");
        let other = v1::SubmitRequest { request: request.request, ..valid_request() };
        let status = api.submit(other).await.err().context("a used key was accepted")?;
        ensure!(
            status.code() == Code::InvalidArgument && status.message().contains("other content"),
            "{status:?}"
        );
        check_task_count_and_health(cluster, 1).await
    });
}

#[test]
fn list_requests_cannot_exceed_the_page_size_limit() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let mut api = cluster.nodes[0].api();
        for limit in [1001, u32::MAX] {
            match api.list_tasks(v1::ListTasksRequest { limit, ..Default::default() }).await {
                Err(status) => ensure!(status.code() == Code::InvalidArgument, "{status:?}"),
                Ok(reply) => ensure!(reply.into_inner().tasks.len() <= 1000, "more than the bound"),
            }
        }
        for cursor in ["?", "-1", "\u{0}", &"9".repeat(10_000)] {
            let request = v1::ListRunsRequest { cursor: cursor.to_owned(), ..Default::default() };
            let Err(status) = api.list_runs(request).await else {
                bail!("the cursor {cursor:.20?} was taken")
            };
            ensure!(status.code() == Code::InvalidArgument, "{status:?}");
        }
        for request in [
            v1::WaitRequest { subject: None, timeout_ms: 0 },
            v1::WaitRequest {
                subject: Some(v1::wait_request::Subject::Run(v1::RunId { task: 1, number: 1 })),
                timeout_ms: u64::MAX,
            },
        ] {
            let Err(status) = api.wait(request).await else {
                bail!("a wait for nothing, or for ever, was taken")
            };
            ensure!([Code::InvalidArgument, Code::NotFound].contains(&status.code()), "{status:?}");
        }
        let Err(status) = api.get_task(v1::GetTaskRequest { task: None }).await else {
            bail!("no task was asked for")
        };
        ensure!(status.code() == Code::InvalidArgument, "{status:?}");
        check_task_count_and_health(cluster, 0).await
    });
}
