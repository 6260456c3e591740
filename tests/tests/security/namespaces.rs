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
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_proto::worker::worker_gateway_client::WorkerGatewayClient;
use sched_proto::{v1, worker as pb};
use sched_tests::impostor::{FakeWorker, hello};
use sched_tests::keys::Link;
use sched_tests::{Cluster, Plan, scenario, tasks};
use sched_trust::Token;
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
/// The job of `bank`, with the next id. Its first call runs, and waits for an answer.
const BANK_JOB: &str = "vault.open";
const BANK_JOB_ID: u64 = BANK_TASKS.len() as u64 + 1;
/// The number of the job's only call that has finished.
const FINISHED_CALL: u64 = 2;
/// The fields that say which object a request means, or that it needs to be valid.
const SUBJECT_FIELDS: &[&str] = &[
    "app",
    "calendar",
    "id",
    "in_ms",
    "item",
    "items",
    "name",
    "namespace",
    "number",
    "queue",
    "request",
    "resolution",
    "run",
    "secret_sha256",
    "spec",
    "task",
    "to_unix_ms",
    "token_index",
    "token_position",
    "value",
    "value_json",
    "version",
];
/// The figures of a job that change as time passes.
const FIGURES_OF_TIME: [&str; 3] = ["arrivals_per_minute", "ends_per_minute", "drained_in_ms"];

/// Returns the three words of each line of [`WIRE`] that begins with a name and a dot, without
/// these.
fn members_of(name: &str) -> impl Iterator<Item = [&'static str; 3]> {
    let members = WIRE.lines().filter_map(move |line| line.strip_prefix(name)?.strip_prefix('.'));
    members.filter_map(|line| <[&str; 3]>::try_from(words(line)).ok())
}

/// Generates requests that point at the objects of `bank`.
struct Generator {
    random: StdRng,
    /// The attempt token of the running call of [`BANK_JOB`].
    token: pb::Token,
}

impl Generator {
    /// Encodes a random message.
    fn message(&mut self, message: &str) -> Vec<u8> {
        let mut bytes = match message {
            "sched.v1.RequestKey" => return tasks::caller_request_key().encode_to_vec(),
            // Later fields of a message replace earlier ones, so a valid task is the base of a
            // random one.
            "sched.v1.TaskSpec" => self.spec().encode_to_vec(),
            _ => Vec::new(),
        };

        for [name, number, kind] in members_of(message).filter(|[name, ..]| !name.contains('.')) {
            if let Ok(number) = number.parse()
                && self.random.random_bool(chance_of_field(message, name))
            {
                self.field(message, (name, number, kind.trim_end_matches("[]")), &mut bytes);
            }
        }
        bytes
    }

    /// Appends a field of the message `parent` to `bytes`, with a random value.
    fn field(
        &mut self,
        parent: &str,
        (name, number, kind): (&str, u32, &str),
        bytes: &mut Vec<u8>,
    ) {
        let texts: &[&str] = match name {
            "namespace" => &["bank", "shop"],
            "id" => &["failing:3"],
            "job" => &[BANK_JOB],
            "name" if parent == "sched.v1.WriteStepRequest" => &["vault", "new-step"],
            "patch" | "json" | "value_json" => &["{}", r#"{"namespace": "bank"}"#],
            _ => &["vault"],
        };
        let content = match kind {
            "string" => texts.choose(&mut self.random).map(|text| text.as_bytes().to_vec()),
            "bytes" if name == "args" => Some(b"{}".to_vec()),
            "bytes" => Some(vec![7; 32]),
            message if members_of(message).next().is_some() => Some(self.message(message)),
            _ => None,
        };
        if let Some(content) = content {
            encode_key(number, WireType::LengthDelimited, bytes);
            encode_varint(content.len() as u64, bytes);
            return bytes.extend(content);
        }

        let value = match name {
            // Many methods take only a job.
            "id" | "task" if self.random.random_bool(0.4) => BANK_JOB_ID,
            "id" | "task" => self.random.random_range(1..BANK_JOB_ID),
            "number" if self.random.random_bool(0.25) => FINISHED_CALL,
            "token_index" => self.token.index,
            "token_position" => self.token.position.into(),
            "from_unix_ms" | "since_unix_ms" => tasks::now_ms().unsigned_abs() - 3_600_000,
            _ if name.ends_with("unix_ms") => tasks::now_ms().unsigned_abs(),
            _ => 1,
        };
        encode_key(number, WireType::Varint, bytes);
        encode_varint(value, bytes);
    }

    /// Returns a task that follows one of `bank`, or has the same group or secret by name.
    fn spec(&mut self) -> v1::TaskSpec {
        let mut spec = tasks::failing_task(0);

        if let Ok(schedule) = v1::Schedule::decode(&self.message("sched.v1.Schedule")[..])
            && matches!(schedule.form, Some(v1::schedule::Form::After(_)))
        {
            spec.schedule = Some(schedule);
        }
        if self.random.random_bool(0.5) {
            spec.policy.push(v1::Param::new("group", "vault:1"));
        }
        spec
    }
}

/// Returns the probability that a field is set. Fields that say which object is meant are nearly
/// always set, and others sometimes.
fn chance_of_field(message: &str, field: &str) -> f64 {
    match (message, field) {
        // An answer names either a run or a task.
        ("sched.v1.AnswerRequest", "run" | "task") => 0.5,
        (_, field) if SUBJECT_FIELDS.contains(&field) => 0.95,
        ("sched.v1.EnqueueRequest" | "sched.v1.NewCall", "calls" | "job" | "args") => 0.95,
        ("sched.v1.CancelByIdRequest", "external_id") => 0.95,
        ("sched.v1.UpdateGroupKeyRequest", "group_key") => 0.95,
        ("sched.v1.ChangeCallsRequest", "change") => 0.95,
        ("sched.v1.FinishStepsRequest", "steps") => 0.95,
        ("sched.v1.TaskSpec" | "sched.v1.NewCall" | "sched.v1.WriteStepRequest", _) => 0.05,
        _ => 0.25,
    }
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
    token: pb::Token,
    leaks: &Leaks,
    open: &mut JoinSet<bool>,
) -> Result<()> {
    let mut generator = Generator { random: StdRng::seed_from_u64(role as u64), token };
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
            let request = generator.message(&format!("sched.v1.{request}"));
            send(link.clone(), format!("/sched.v1.{service}/{method}"), request, leaks.clone())
        });
        if may_call && call.length() == ExpectedDuration::Long {
            requests.for_each(|request| drop(open.spawn(request)));
        } else {
            let accepted = join_all(requests).await;
            ensure!(
                accepted.contains(&true),
                "no request for {name} was valid; teach `Generator` its fields"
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
        for queues in
            [&[][..], &["vault", "idle", "teller"], &["@any", "@container"], &["sched.node"]]
        {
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
    for verb in [
        "export",
        "list",
        "secret list",
        "calendar list",
        "get 1:1",
        "runs",
        "runs vault.open",
        "group-keys vault.open",
        "get vault.open:1",
        "get vault.open:3",
    ] {
        let text = cluster.cli_ok(&words(&format!("{verb} -n bank -o json"))).await?;
        let is_stable = |line: &&str| !FIGURES_OF_TIME.iter().any(|name| line.contains(name));
        seen.push(text.lines().filter(is_stable).collect());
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

/// Publishes [`BANK_JOB`], and returns the first message of a worker for it.
async fn publish_bank_job(cluster: &Cluster) -> Result<pb::Hello> {
    let request = tasks::app_with_job("bank", "vault", "open", "teller");
    cluster.nodes[0].api().apply_app(request.clone()).await?;

    Ok(pb::Hello {
        queues: vec!["teller".to_owned()],
        labels: tasks::worker_labels(&request).collect(),
        journal_position: None,
        ..hello("teller", 2, 0, &[])
    })
}

/// Enqueues a call of [`BANK_JOB`] that has `name` as its key, group key and external id.
async fn enqueue_bank_call(cluster: &Cluster, name: &str, priority: i32) -> Result<()> {
    let call = v1::NewCall {
        job: BANK_JOB.to_owned(),
        args: format!(r#"{{"vault": "{CANARY}"}}"#).into(),
        key: Some(name.to_owned()),
        group_key: Some(name.to_owned()),
        external_id: Some(name.to_owned()),
        priority: Some(priority),
        ..v1::NewCall::default()
    };
    let request = v1::EnqueueRequest {
        request: Some(tasks::caller_request_key()),
        namespace: "bank".to_owned(),
        calls: vec![call],
    };

    cluster.nodes[0].api().enqueue(request).await?;
    Ok(())
}

/// Gives [`BANK_JOB`] a running call with an open wait, a finished call and two pending ones.
/// Returns the worker of the running call, and its attempt token.
async fn start_bank_job(cluster: &Cluster, bank: &Token) -> Result<(FakeWorker, pb::Token)> {
    let node = &cluster.nodes[0];
    let hello = publish_bank_job(cluster).await?;
    enqueue_bank_call(cluster, "vault", 0).await?;
    enqueue_bank_call(cluster, "finished", 1).await?;

    // The worker has one slot, and gets the call with the higher priority first.
    let mut worker = FakeWorker::open_session(node, bank, hello).await?;
    let finished = worker.wait_for_attempt().await?;
    worker.complete(finished).await?;

    let attempt = worker.wait_for_attempt().await?;
    let token = attempt.token.context("an attempt without a token")?;

    let wait = v1::WriteStepRequest {
        run: attempt.run,
        token_index: token.index,
        token_position: token.position,
        name: "vault".to_owned(),
        action: Some(v1::write_step_request::Action::TimeoutMs(3_600_000)),
        prompt: CANARY.to_owned(),
        ..v1::WriteStepRequest::default()
    };
    SchedulerClient::new(node.dial(bank)?).write_step(wait).await?;

    for name in ["vault", CANARY] {
        enqueue_bank_call(cluster, name, 0).await?;
    }
    Ok((worker, token))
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
        let (_teller, call_token) = start_bank_job(cluster, &bank).await?;
        let before = describe_bank(cluster).await?;

        let leaks = Leaks::default();
        let mut open = JoinSet::new();
        // The tokens of admins and nodes cannot be limited.
        for role in Role::ALL.into_iter().filter(|role| !matches!(role, Role::Admin | Role::Node)) {
            make_all_calls(cluster, role, call_token, &leaks, &mut open).await?;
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
