//! A client keeps its promises while leaders change, answers are lost, and nodes hang or talk
//! nonsense.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use sched_client::{Client, ClientError, Options, Submission, task, v1};
use sched_core::api_method::ApiMethod;
use sched_core::ids::{RunId, TaskId, TaskRef};
use sched_core::schedule::Schedule;
use sched_fake::{FakeCluster, Fault, credentials};
use sched_proto::action::{Action, SampleAction};
use sched_proto::convert::failure;

/// Short, so that a test of the deadline is quick; the order of the limits is that of the defaults.
fn options() -> Options {
    Options {
        deadline: Duration::from_millis(1500),
        attempt_timeout: Duration::from_millis(200),
        backoff: Duration::from_millis(5),
        backoff_max: Duration::from_millis(20),
    }
}

fn client_with<S: AsRef<str>>(endpoints: impl IntoIterator<Item = S>, options: Options) -> Client {
    let builder = Client::builder().endpoints(endpoints).credentials(credentials());
    builder.options(options).build().expect("addresses")
}

fn client(cluster: &FakeCluster) -> Client {
    client_with(cluster.endpoints(), options())
}

/// Starts nodes that number the tasks they get, and refuse a name that they have seen.
fn accepting_cluster(nodes: usize) -> FakeCluster {
    let cluster = FakeCluster::start(nodes);
    let mut id = 0;
    let mut names = BTreeMap::new();
    cluster.set_handler(move |request: v1::SubmitRequest| {
        let name = request.task.and_then(|task| task.name);
        let existing_task = names.get(&name).copied();
        if name.is_some() && existing_task.is_some() {
            return Err(v1::Failure {
                existing_task,
                ..failure(v1::FailureKind::NameTaken, "taken")
            });
        }
        id += 1;
        names.insert(name.clone(), id);
        Ok(v1::TaskReply { id, name, ..Default::default() })
    });
    cluster
}

fn accepted_count(cluster: &FakeCluster) -> usize {
    cluster.executed_requests::<v1::SubmitRequest>().len()
}

#[track_caller]
fn assert_unreachable(error: &ClientError, is_outcome_unknown: bool) {
    let ClientError::Unreachable { outcome_unknown, .. } = error else { panic!("{error:?}") };
    assert_eq!(*outcome_unknown, is_outcome_unknown, "{error:?}");
}

fn sample_submission() -> Submission {
    let action = Action::Sample(SampleAction::default());
    Submission::new(task(Schedule::Manual, action).expect("valid"))
}

/// Submits a task through a new client.
async fn submit_sample(cluster: &FakeCluster) -> Result<v1::TaskReply, ClientError> {
    client(cluster).submit(sample_submission()).await
}

fn named_submission(name: &str) -> Submission {
    let mut submission = sample_submission();
    submission.spec.name = Some(name.to_owned());
    submission
}

#[tokio::test]
async fn client_learns_the_leader_and_calls_it_directly() {
    let cluster = accepting_cluster(3);
    cluster.set_leader(Some(2));
    let client = client(&cluster);
    client.submit(sample_submission()).await.expect("accepted");
    // The first node named the third: two calls, not three.
    assert_eq!(cluster.received_methods().len(), 2);
    client.submit(sample_submission()).await.expect("accepted");
    assert_eq!(cluster.received_methods().len(), 3);
    cluster.set_leader(Some(1));
    client.submit(sample_submission()).await.expect("accepted");
    assert_eq!(accepted_count(&cluster), 3);
}

#[tokio::test]
async fn leader_outside_the_endpoint_list_is_learned() {
    let cluster = accepting_cluster(3);
    cluster.set_leader(Some(1));
    let client = client_with(&cluster.endpoints()[..1], options());
    client.submit(sample_submission()).await.expect("accepted");
}

#[tokio::test]
async fn unreachable_leader_hint_does_not_fail_the_call() {
    let cluster = accepting_cluster(1);
    let unreachable = v1::Failure {
        leader: "127.0.0.1:1".to_owned(),
        ..failure(v1::FailureKind::NotLeader, "not me")
    };
    cluster.inject_node_faults(0, [Fault::Refuse(unreachable.clone()), Fault::Refuse(unreachable)]);
    submit_sample(&cluster).await.expect("accepted");
}

#[tokio::test]
async fn lost_reply_does_not_create_a_second_task() {
    for fault in [Fault::AnswerLost, Fault::AnswerBroken] {
        let cluster = accepting_cluster(3);
        cluster.inject_node_faults(0, [fault.clone(), fault]);
        let reply = submit_sample(&cluster).await.expect("accepted");
        assert_eq!(reply.id, 1);
        assert_eq!(accepted_count(&cluster), 1);
        assert!(cluster.received_methods().len() >= 2);
    }
}

/// A batch whose answer was lost meets a node that leads no more, which says so of each item: none
/// of them is refused.
#[tokio::test]
async fn batch_item_with_retryable_failure_is_retried_not_refused() {
    let cluster = accepting_cluster(3);
    cluster.inject_node_faults(0, [Fault::AnswerBroken]);
    let deposed = Fault::RefuseItems(failure(v1::FailureKind::NotLeader, "not me"));
    cluster.inject_node_faults(0, [deposed.clone()]);

    let results = client(&cluster)
        .submit_many(&[named_submission("a"), named_submission("b")])
        .await
        .expect("answered");
    let ids: Vec<u64> = results.into_iter().map(|result| result.expect("accepted").id).collect();
    assert_eq!(ids, [1, 2]);
    assert_eq!(accepted_count(&cluster), 2, "each once");

    // When time is up, it is not known what became of them, and that is said.
    let cluster = accepting_cluster(1);
    cluster.inject_node_faults(0, [Fault::AnswerBroken]);
    cluster.inject_node_faults(0, vec![deposed; 1000]);
    let error = client(&cluster)
        .submit_many(&[named_submission("a")])
        .await
        .expect("answered")
        .remove(0)
        .expect_err("no answer");
    assert_unreachable(&error, true);
}

#[tokio::test]
async fn identical_calls_are_deduplicated_only_with_a_caller_key() {
    let cluster = accepting_cluster(1);
    let client = client(&cluster);
    for _ in 0..2 {
        client.submit(sample_submission()).await.expect("accepted");
    }
    assert_eq!(accepted_count(&cluster), 2, "each call has a key of its own");
    let mut keyed = sample_submission();
    keyed.key = Some("order-7".into());
    let first = client.submit(keyed.clone()).await.expect("accepted");
    let again = client.submit(keyed).await.expect("accepted");
    assert_eq!(first.id, again.id, "the caller's key is kept");
}

#[tokio::test]
async fn call_during_an_election_waits_for_the_new_leader() {
    let cluster = accepting_cluster(3);
    cluster.set_leader(None);
    let client = client(&cluster);
    let submitting = tokio::spawn(async move { client.submit(sample_submission()).await });
    while cluster.received_methods().len() < 3 {
        tokio::task::yield_now().await;
    }
    cluster.set_leader(Some(1));
    submitting.await.expect("no panic").expect("accepted");
    assert_eq!(accepted_count(&cluster), 1);
}

#[tokio::test]
async fn hanging_node_is_skipped() {
    let cluster = accepting_cluster(3);
    let client = client(&cluster);
    client.submit(sample_submission()).await.expect("accepted");
    cluster.inject_node_faults(0, [Fault::Hang]);
    cluster.set_leader(Some(1));
    client.submit(sample_submission()).await.expect("accepted");
}

#[tokio::test]
async fn a_refusal_is_final_and_keeps_its_kind() {
    let cluster = accepting_cluster(3);
    let client = client(&cluster);
    client.submit(named_submission("backup")).await.expect("accepted");
    let error = client.submit(named_submission("backup")).await.expect_err("taken");
    assert_eq!(error.refusal(), Some(v1::FailureKind::NameTaken));
    assert!(matches!(&error, ClientError::Refused(failure) if failure.existing_task == Some(1)));
    cluster.inject_node_faults(0, [Fault::Refuse(failure(v1::FailureKind::NotFound, "no task"))]);
    let missing = client.task(&TaskRef::Id(TaskId(9))).await.expect_err("missing");
    assert!(missing.is_not_found());
}

#[tokio::test]
async fn invalid_submission_is_rejected_before_sending() {
    let cluster = accepting_cluster(1);
    let mut submission = sample_submission();
    submission.spec.name = Some("x".repeat(257));
    let error = client(&cluster).submit(submission).await.expect_err("too long");
    assert!(error.to_string().starts_with("name: "), "{error}");
    assert!(cluster.received_methods().is_empty());
}

#[tokio::test]
async fn unreachable_error_lists_the_error_of_each_node() {
    let mut cluster = accepting_cluster(3);
    cluster.set_leader(None);
    cluster.inject_node_faults(1, vec![Fault::Hang; 50]);
    cluster.stop(2).await;

    let began = std::time::Instant::now();
    let error = submit_sample(&cluster).await.expect_err("nobody leads");
    assert!(
        began.elapsed() < options().deadline + Duration::from_millis(500),
        "{:?}",
        began.elapsed()
    );

    let text = error.to_string();
    let endpoints = cluster.endpoints();
    for (endpoint, words) in
        endpoints.iter().zip(["knows no leader", "no answer within", "refused"])
    {
        let line = text.lines().find(|line| line.contains(endpoint.as_str())).expect(endpoint);
        assert!(line.contains(words), "{line}");
    }
    assert!(text.contains("not known"), "one of them may have carried it out: {text}");
    assert!(error.is_unreachable());
}

#[tokio::test]
async fn unsent_call_does_not_report_an_unknown_outcome() {
    let mut cluster = accepting_cluster(2);
    cluster.stop(0).await;
    cluster.stop(1).await;
    let error = submit_sample(&cluster).await.expect_err("nobody is there");
    assert_unreachable(&error, false);
}

#[tokio::test]
async fn no_attempt_starts_just_before_the_deadline() {
    let cluster = accepting_cluster(2);
    cluster.set_leader(Some(1));
    cluster.inject_node_faults(0, [Fault::Hang]);
    let options = Options { attempt_timeout: options().deadline.mul_f64(0.91), ..options() };
    let client = client_with(cluster.endpoints(), options);
    client.submit(sample_submission()).await.expect_err("no time for the second node");
    assert_eq!(accepted_count(&cluster), 0);
}

#[tokio::test]
async fn server_that_is_not_a_node_fails_the_call_at_once() {
    let cluster = accepting_cluster(1);
    cluster.inject_node_faults(0, [Fault::Foreign(tonic::Code::Unimplemented)]);
    let error = client(&cluster).status().await.expect_err("no scheduler");
    assert_eq!(cluster.received_methods(), [ApiMethod::Status]);
    assert!(error.to_string().contains("not the client port of a node"), "{error}");
}

#[tokio::test]
async fn non_tls_server_gives_an_unreachable_error() {
    use tokio::io::AsyncWriteExt as _;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((mut peer, _)) = listener.accept().await {
            // The other side may hang up first.
            let _ = peer.write_all(b"SSH-2.0-OpenSSH_9.2\r\n").await;
        }
    });
    let client = client_with([address.to_string()], options());
    let error = client.status().await.expect_err("no TLS");
    assert!(error.is_unreachable(), "{error:?}");
    assert!(error.to_string().contains(&address.to_string()), "{error}");
}

#[tokio::test]
async fn overloaded_call_is_retried_unless_the_delay_exceeds_the_deadline() {
    let cluster = accepting_cluster(1);
    let full = v1::Failure {
        retry_after_ms: 20,
        ..failure(v1::FailureKind::Overloaded, "too many requests")
    };
    cluster.inject_node_faults(0, [Fault::Refuse(full.clone()), Fault::Refuse(full.clone())]);
    submit_sample(&cluster).await.expect("accepted at the third try");
    let patience = v1::Failure { retry_after_ms: 60_000, ..full };
    cluster.inject_node_faults(0, [Fault::Refuse(patience)]);
    let error = submit_sample(&cluster).await.expect_err("a minute is too long");
    assert_eq!(error.refusal(), Some(v1::FailureKind::Overloaded));
}

#[tokio::test]
async fn a_batch_has_a_result_for_each_task_in_order() {
    let cluster = accepting_cluster(2);
    cluster.inject_node_faults(0, [Fault::AnswerLost]);
    let client = client(&cluster);
    let bad = named_submission("");
    let batch = [named_submission("a"), bad, named_submission("a"), named_submission("b")];
    let results = client.submit_many(&batch).await.expect("answered");
    let ids: Vec<_> =
        results.iter().map(|result| result.as_ref().ok().map(|reply| reply.id)).collect();
    assert_eq!(ids, [Some(1), None, None, Some(2)]);
    assert!(matches!(results[1], Err(ClientError::Invalid(_))));
    assert_eq!(accepted_count(&cluster), 2);
}

#[tokio::test]
async fn a_long_stream_of_tasks_is_submitted_in_order() {
    let cluster = accepting_cluster(2);
    cluster.set_leader(Some(1));
    let many = futures::stream::iter((0..2500).map(|n| named_submission(&format!("task-{n}"))));
    // With the normal limits, because a batch takes a while.
    let patient = client_with(cluster.endpoints(), Options::default());
    let replies: Vec<_> = patient.submit_all(many).collect().await;
    assert_eq!(replies.len(), 2500);
    for (n, reply) in replies.into_iter().enumerate() {
        assert_eq!(reply.expect("accepted").name, Some(format!("task-{n}")));
    }
    assert_eq!(accepted_count(&cluster), 2500);
}

#[tokio::test]
async fn batch_has_a_reply_for_every_task_despite_faults() {
    let cluster = accepting_cluster(3);
    cluster.set_leader(Some(1));
    let full = v1::Failure { retry_after_ms: 1, ..failure(v1::FailureKind::Overloaded, "full") };
    cluster.inject_node_faults(1, [Fault::AnswerBroken, Fault::Refuse(full), Fault::AnswerLost]);
    let client = client(&cluster);
    let batch: Vec<_> = (0..200).map(|n| named_submission(&format!("task-{n}"))).collect();
    for (n, reply) in client.submit_many(&batch).await.expect("answered").into_iter().enumerate() {
        assert_eq!(reply.expect("accepted").name, Some(format!("task-{n}")));
    }
    assert_eq!(accepted_count(&cluster), 200);
    let taken = client.submit(named_submission("task-7")).await.expect_err("taken");
    assert_eq!(taken.refusal(), Some(v1::FailureKind::NameTaken));
}

#[tokio::test]
async fn batch_without_a_leader_fails_at_the_deadline() {
    let cluster = accepting_cluster(2);
    cluster.set_leader(None);
    let client = client(&cluster);
    let began = std::time::Instant::now();
    let error = client.submit_many(&[sample_submission()]).await.expect_err("nobody leads");
    assert!(error.is_unreachable());
    assert!(error.to_string().contains("knows no leader"), "{error}");
    assert!(began.elapsed() < options().deadline * 2);
}

fn wait_reply(state: v1::RunState) -> v1::WaitReply {
    let run = Some(v1::Run { state: state.into(), ..Default::default() });
    v1::WaitReply { ended: state == v1::RunState::Finished, task: None, run }
}

const RUN: RunId = RunId { task: TaskId(1), number: 1 };

#[tokio::test]
async fn log_stream_resumes_at_its_offset_after_a_disconnect() {
    let cluster = accepting_cluster(2);
    let text = b"0123456789abcdef";
    cluster.set_stream_handler(|v1::LogsRequest { offset, .. }| {
        let data = text[offset as usize..][..8].into();
        let end = offset == 8;
        let chunk = Ok(v1::LogsChunk { offset, data, attempt: 1, end, ..Default::default() });
        Ok(if end { vec![chunk] } else { vec![chunk, Err(tonic::Status::unavailable("broken"))] })
    });

    let run = Some(sched_proto::convert::to_wire::run_id(RUN));
    let mut logs =
        client(&cluster).logs(v1::LogsRequest { run, follow: true, ..Default::default() });
    let mut read = Vec::new();
    while let Some(chunk) = logs.next().await {
        let chunk = chunk.expect("goes on");
        assert_eq!(chunk.offset as usize, read.len());
        read.extend_from_slice(&chunk.data);
    }

    assert_eq!(read, text);
    assert_eq!(cluster.received_methods(), [ApiMethod::Logs; 2]);
}

#[tokio::test]
async fn output_of_an_unknown_run_is_refused_once() {
    let cluster = accepting_cluster(1);
    cluster.inject_node_faults(0, [Fault::Refuse(failure(v1::FailureKind::NotFound, "no run"))]);
    let run = Some(sched_proto::convert::to_wire::run_id(RUN));
    let mut logs = client(&cluster).logs(v1::LogsRequest { run, ..Default::default() });
    assert!(logs.next().await.expect("an answer").expect_err("no such run").is_not_found());
    assert!(logs.next().await.is_none());
}

#[tokio::test]
async fn wait_returns_when_the_run_ends() {
    let cluster = accepting_cluster(1);
    cluster.set_fixed_reply::<v1::WaitRequest>(wait_reply(v1::RunState::Running));
    let client = client(&cluster);
    let waited = client.wait_run(RUN, Some(Duration::ZERO)).await.expect("answered");
    assert!(!waited.ended);
    let waiting = tokio::spawn(async move { client.wait_run(RUN, None).await });
    while cluster.received_methods().len() < 3 {
        tokio::task::yield_now().await;
    }
    cluster.set_fixed_reply::<v1::WaitRequest>(wait_reply(v1::RunState::Finished));
    let waited = waiting.await.expect("no panic").expect("answered");
    assert!(waited.ended);
    assert_eq!(waited.run.expect("the run").state(), v1::RunState::Finished);
}

#[tokio::test]
async fn wait_fails_soon_when_the_cluster_is_unreachable() {
    let mut cluster = accepting_cluster(1);
    cluster.set_fixed_reply::<v1::WaitRequest>(wait_reply(v1::RunState::Running));
    let client = client(&cluster);
    client.wait_run(RUN, Some(Duration::ZERO)).await.expect("answered");
    cluster.stop(0).await;
    let began = std::time::Instant::now();
    let error = client.wait_run(RUN, None).await.expect_err("nobody is there");
    assert!(error.is_unreachable(), "{error:?}");
    assert!(began.elapsed() < options().deadline * 2, "{:?}", began.elapsed());
}

#[test]
fn client_without_valid_addresses_fails_to_build() {
    for endpoints in [vec![], vec!["http://node:7400"], vec!["node:7400", "not an address"]] {
        let builder = Client::builder().endpoints(endpoints).credentials(credentials());
        let error = builder.build().expect_err("no addresses");
        assert!(matches!(error, ClientError::Endpoint { .. }), "{error}");
    }
}

#[tokio::test]
async fn calls_that_wait_for_a_leader_share_a_budget_of_retries() {
    const CALLS: usize = 100;
    let cluster = accepting_cluster(1);
    cluster.set_leader(None);
    let client = client(&cluster);
    let submit_all =
        || futures::future::join_all((0..CALLS).map(|_| client.submit(sample_submission())));
    assert!(submit_all().await.iter().all(Result::is_err));
    // Each call, a full bucket, and its refill until the deadline.
    let received = cluster.received_methods().len();
    assert!((1..CALLS + 50).contains(&received), "{received} requests");
}
