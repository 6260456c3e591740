//! Each role, limited to the namespace `shop`, makes every call and opens every kind of session.
//! Nothing of `bank` may be read, changed, blocked or run.
//!
//! Requests are generated from `proto/testdata/wire.txt`, which has every call and field, so a new
//! call needs no line here. Their values point at the objects of `bank`: the attacker knows its
//! ids, and the name `vault`, which it has for one object of each kind.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use parking_lot::Mutex;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use sched_core::access::Role;
use sched_core::api_method::{ApiMethod, ExpectedDuration};
use sched_proto::rpc::BytesCodec;
use sched_proto::worker::worker_gateway_client::WorkerGatewayClient;
use sched_proto::{v1, worker as pb};
use sched_tests::impostor::{FakeWorker, hello};
use sched_tests::keys::Link;
use sched_tests::{Cluster, Plan, scenario, tasks};
use tokio::task::JoinSet;
use tonic::{Code, Request, Status};

use crate::{EVENT_TIMEOUT, allow_list, token, token_in, words};

const WIRE: &str = include_str!("../../../proto/testdata/wire.txt");
/// A part of all data of `bank`, and of no request.
const CANARY: &str = "canary";
/// Requests for each call that a role may make.
const REQUESTS_PER_CALL: usize = 24;
/// The tasks of `bank` have the first ids.
const BANK_TASKS: [&str; 6] = [
    "--queue vault --payload \"canary\"",
    "--name vault --every 1000h --description canary --label vault=canary --group vault:1 -- \
     echo canary",
    "--name canary-failed -- sh -c echo${IFS}canary;false",
    "--name canary-waits --require impostor=vault -- echo canary",
    "--name canary-queued --queue canary --group canary:1",
    "--name canary-idle --queue idle",
];

/// Returns the three words of each line of [`WIRE`] that begins with a name and a dot, without
/// these.
fn members_of(name: &str) -> impl Iterator<Item = [&'static str; 3]> {
    let members = WIRE.lines().filter_map(move |line| line.strip_prefix(name)?.strip_prefix('.'));
    members.filter_map(|line| <[&str; 3]>::try_from(words(line)).ok())
}

/// Encodes a random message. Fields that say which object is meant are nearly always set, and
/// others sometimes.
fn generate(message: &str, random: &mut StdRng) -> Vec<u8> {
    let mut bytes = match message {
        "sched.v1.RequestKey" => return tasks::caller_request_key().encode_to_vec(),
        // Later fields of a message replace earlier ones, so a valid task is the base of a random
        // one.
        "sched.v1.TaskSpec" => sample_spec(random).encode_to_vec(),
        _ => Vec::new(),
    };
    for [name, number, kind] in members_of(message).filter(|[name, ..]| !name.contains('.')) {
        let is_subject = [
            "request",
            "namespace",
            "name",
            "task",
            "run",
            "id",
            "number",
            "item",
            "items",
            "spec",
            "calendar",
        ]
        .contains(&name)
            || [
                "queue",
                "value",
                "app",
                "version",
                "resolution",
                "to_unix_ms",
                "in_ms",
                "secret_sha256",
            ]
            .contains(&name);
        let chance = match message {
            // An answer names either a run or a task.
            "sched.v1.AnswerRequest" if ["run", "task"].contains(&name) => 0.5,
            _ if is_subject || name == "value_json" => 0.95,
            "sched.v1.EnqueueRequest" | "sched.v1.NewCall"
                if ["calls", "job", "args"].contains(&name) =>
            {
                0.95
            }
            "sched.v1.TaskSpec" | "sched.v1.NewCall" => 0.05,
            _ => 0.25,
        };
        if let Some(number) = number.parse().ok().filter(|_| random.random_bool(chance)) {
            generate_field((name, number, kind.trim_end_matches("[]")), random, &mut bytes);
        }
    }
    bytes
}

fn generate_field(
    (name, number, kind): (&str, u32, &str),
    random: &mut StdRng,
    bytes: &mut Vec<u8>,
) {
    let texts: &[&str] = match name {
        "namespace" => &["bank", "shop"],
        "id" => &["failing:3"],
        "job" => &["vault.open"],
        "patch" | "json" | "value_json" => &["{}", r#"{"namespace": "bank"}"#],
        _ => &["vault"],
    };
    let content = match kind {
        "string" => texts.choose(random).map(|text| text.as_bytes().to_vec()),
        "bytes" if name == "args" => Some(b"{}".to_vec()),
        "bytes" => Some(vec![7; 32]),
        message if members_of(message).next().is_some() => Some(generate(message, random)),
        _ => None,
    };
    if let Some(content) = content {
        encode_key(number, WireType::LengthDelimited, bytes);
        encode_varint(content.len() as u64, bytes);
        return bytes.extend(content);
    }
    let value = match name {
        "id" | "task" => random.random_range(1..=BANK_TASKS.len() as u64),
        "from_unix_ms" | "since_unix_ms" => tasks::now_ms().unsigned_abs() - 3_600_000,
        _ if name.ends_with("unix_ms") => tasks::now_ms().unsigned_abs(),
        _ => 1,
    };
    encode_key(number, WireType::Varint, bytes);
    encode_varint(value, bytes);
}

/// Returns a task that follows one of `bank`, or has the same group or secret by name.
fn sample_spec(random: &mut StdRng) -> v1::TaskSpec {
    let mut spec = tasks::failing_task(0);
    let schedule = v1::Schedule::decode(&generate("sched.v1.Schedule", random)[..]).ok();
    let follows =
        |schedule: &v1::Schedule| matches!(schedule.form, Some(v1::schedule::Form::After(_)));
    spec.schedule = schedule.filter(follows).or(spec.schedule);
    spec.policy.extend(random.random_bool(0.5).then(|| v1::Param::new("group", "vault:1")));
    spec
}

/// All that the attackers were told and must not know.
type Leaks = Arc<Mutex<BTreeSet<String>>>;

/// Makes a call and reads all its replies. Returns whether the request got past the checks of its
/// form.
async fn send(link: Link, path: String, request: Vec<u8>, leaks: Leaks) -> bool {
    let names_bank = String::from_utf8_lossy(&request).contains("bank");
    let inspect = |reply: &str| {
        if reply.contains(CANARY) || (reply.contains("bank") && !names_bank) {
            leaks.lock().insert(format!("{path}: {reply:?}"));
        }
    };
    let exchange = async {
        let mut client = tonic::client::Grpc::new(link);
        client.ready().await.map_err(|error| Status::unknown(error.to_string()))?;
        let path = path.parse().map_err(|_| Status::unknown("an invalid path"))?;
        let mut replies = client
            .server_streaming(Request::new(request.into()), path, BytesCodec)
            .await?
            .into_inner();
        while let Some(reply) = replies.message().await? {
            inspect(&String::from_utf8_lossy(&reply));
        }
        Ok(())
    };
    let outcome: Result<(), Status> = exchange.await;
    outcome.err().is_none_or(|status| {
        inspect(status.message());
        !matches!(status.code(), Code::InvalidArgument | Code::Internal | Code::Unknown)
    })
}

/// Makes every call. Those that wait for events continue in `open`.
async fn make_all_calls(
    cluster: &Cluster,
    role: Role,
    leaks: &Leaks,
    open: &mut JoinSet<bool>,
) -> Result<()> {
    let mut random = StdRng::seed_from_u64(role as u64);
    let is_call = |[_, request, _]: &[&str; 3]| request.starts_with(char::is_uppercase);
    let calls: Vec<_> = members_of("sched.v1").filter(is_call).collect();
    ensure!(calls.len() > 70, "{calls:?}");
    for [name, request, _] in calls {
        let (service, method) = name.split_once('.').context(name)?;
        let call = ApiMethod::from_name(method).context(name)?;
        let may_call = call
            .permission()
            .is_some_and(|needed| role.includes(needed.role) && !needed.everywhere);
        // A token for each call, because some calls end their token.
        let link = cluster.nodes[0].dial(&token_in(cluster, role.as_str(), "shop").await?)?;
        let requests = (0..if may_call { REQUESTS_PER_CALL } else { 1 }).map(|_| {
            let request = generate(&format!("sched.v1.{request}"), &mut random);
            send(link.clone(), format!("/sched.v1.{service}/{method}"), request, leaks.clone())
        });
        if may_call && call.length() == ExpectedDuration::Long {
            requests.for_each(|request| drop(open.spawn(request)));
        } else {
            let accepted = join_all(requests).await;
            ensure!(
                accepted.contains(&true),
                "no request for {name} was valid; teach `generate` its fields"
            );
        }
    }
    Ok(())
}

/// Returns the first messages of all kinds of workers, with the names and the journal of those of
/// `bank`.
fn all_hellos(attempt: pb::Attempt) -> Vec<pb::Hello> {
    let mut hellos = Vec::new();
    for (name, journal) in [("vault", 1), ("vault", 0), ("node1", 0), ("own", 0)] {
        for queues in [&[][..], &["vault", "idle"], &["@any", "@container"], &["sched.node"]] {
            for (has_journal, temporary) in [(true, false), (true, true), (false, false)] {
                let hello =
                    hello(name, if journal == 0 { rand::random() } else { journal }, 1, &[1]);
                hellos.push(pb::Hello {
                    queues: queues.iter().map(|queue| (*queue).to_owned()).collect(),
                    labels: [("impostor".to_owned(), "vault".to_owned())].into(),
                    journal_position: hello.journal_position.clone().filter(|_| has_journal),
                    held: vec![attempt],
                    temporary,
                    ..hello
                });
            }
        }
    }
    hellos
}

/// Opens every kind of session, by stream and by poll, and reports the attempt of `bank` in each.
async fn open_all_sessions(cluster: &Cluster, role: Role, attempt: pb::Attempt) -> Result<usize> {
    let node = &cluster.nodes[0];
    let mut opened = 0;
    let token = token_in(cluster, role.as_str(), "shop").await?;
    let mut gateway = WorkerGatewayClient::new(node.dial(&token)?);
    for hello in all_hellos(attempt) {
        if let Ok(worker) = FakeWorker::open_session(node, &token, hello.clone()).await {
            worker.complete(attempt).await?;
            worker.leave().await?;
            opened += 1;
        }
        let poll = pb::PollRequest {
            hello: Some(pb::Hello { held: Vec::new(), ..hello }),
            seq: 1,
            completed: vec![pb::Completed {
                attempt: Some(attempt),
                result: Some(pb::Result {
                    verdict: pb::Verdict::Success.into(),
                    ..pb::Result::default()
                }),
            }],
            ..pb::PollRequest::default()
        };
        opened += usize::from(gateway.poll(poll).await.is_ok());
    }
    Ok(opened)
}

/// Returns all that an admin sees of `bank`. A run that an attacker gets, reports or cancels
/// changes it.
async fn describe_bank(cluster: &Cluster) -> Result<Vec<String>> {
    let mut seen = Vec::new();
    for verb in ["export", "list", "secret list", "calendar list", "get 1:1", "runs"] {
        seen.push(cluster.cli_ok(&words(&format!("{verb} -n bank -o json"))).await?);
    }
    let problems = cluster.json(&["status"]).await?["problems"].to_string();
    seen.push(problems.contains("failing:3").to_string());
    Ok(seen)
}

async fn create_bank(cluster: &Cluster) -> Result<()> {
    for task in BANK_TASKS {
        cluster.enqueue(&words(&format!("--namespace bank {task}"))).await?;
    }
    for name in ["vault", CANARY] {
        let set = ["secret", "set", "-n", "bank", name];
        cluster.cli_with_input(&set, Some(b"canary-value")).await?.expect_success()?;
        let request = v1::SetCalendarRequest {
            request: Some(tasks::caller_request_key()),
            namespace: "bank".to_owned(),
            name: name.to_owned(),
            calendar: Some(v1::Calendar {
                description: CANARY.to_owned(),
                zone: "UTC".to_owned(),
                ..v1::Calendar::default()
            }),
            generation: None,
        };
        cluster.nodes[0].api().set_calendar(request).await?;
    }
    cluster.wait_for_state("3:1", "FAILED", EVENT_TIMEOUT).await.map(drop)
}

#[test]
fn no_call_or_session_of_one_namespace_touches_another() {
    scenario(Plan::nodes(1), Duration::from_secs(500), async |cluster| {
        create_bank(cluster).await?;
        let bank =
            token(cluster, "worker", |request| request.namespaces = allow_list(&["bank"])).await?;
        let hello = pb::Hello {
            queues: vec!["vault".to_owned()],
            labels: [("team".to_owned(), CANARY.to_owned())].into(),
            journal_position: None,
            ..hello("vault", 1, 0, &[])
        };
        let mut worker = FakeWorker::open_session(&cluster.nodes[0], &bank, hello.clone()).await?;
        let attempt = worker.wait_for_attempt().await?;
        let before = describe_bank(cluster).await?;

        let leaks = Leaks::default();
        let mut open = JoinSet::new();
        // The tokens of admins and nodes cannot be limited.
        for role in Role::ALL.into_iter().filter(|role| !matches!(role, Role::Admin | Role::Node)) {
            make_all_calls(cluster, role, &leaks, &mut open).await?;
            let opened = open_all_sessions(cluster, role, attempt).await?;
            ensure!((opened > 0) == role.is_for_workers(), "{role} has opened {opened} sessions");
            for (before, after) in before.iter().zip(describe_bank(cluster).await?) {
                ensure!(*before == after, "{role} has changed {before} to {after}");
            }
        }

        // All still works, and the calls that wait see none of it.
        let mut worker = FakeWorker::open_session(
            &cluster.nodes[0],
            &bank,
            pb::Hello { held: vec![attempt], ..hello },
        )
        .await?;
        worker.complete(attempt).await?;
        worker.wait_for_recorded_attempts().await?;
        cluster.wait_for_state("1:1", "FINISHED", EVENT_TIMEOUT).await?;
        cluster.cli_ok(&words("run -n bank vault --wait")).await?;
        cluster.sigterm(0).await?;
        open.join_all().await;
        ensure!(leaks.lock().is_empty(), "{:#?}", leaks.lock());
        Ok(())
    });
}
