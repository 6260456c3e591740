//! Tokens, and what a client says when its own does not work.

use std::ffi::OsString;
use std::time::{Duration, Instant};

use sched_client::{Client, ClientError, Credentials, Options, v1};
use sched_core::api_method::ApiMethod;
use sched_fake::{FakeCluster, Fault, admin_token, credentials};
use sched_proto::convert::failure;
use sched_trust::{Fingerprint, Secret, SecretHash, Token};

fn client(cluster: &FakeCluster, credentials: impl Into<Credentials>) -> Client {
    let builder = Client::builder().endpoints(cluster.endpoints()).credentials(credentials);
    builder.build().expect("addresses")
}

#[tokio::test]
async fn a_call_whose_answer_was_lost_creates_one_token() {
    let cluster = FakeCluster::start(1);
    cluster.inject_method_fault(ApiMethod::CreateToken, Fault::AnswerBroken);
    let admin = client(&cluster, credentials());
    cluster.set_fixed_reply::<v1::CreateTokenRequest>(v1::CreateTokenReply { id: 1 });
    let request = v1::CreateTokenRequest { name: "ann".to_owned(), ..Default::default() };
    let token = admin.create_token(request).await.expect("created");
    let [sent] = &cluster.executed_requests::<v1::CreateTokenRequest>()[..] else {
        panic!("expected one token")
    };
    assert!(SecretHash(sent.secret_sha256[..].try_into().expect("a hash")).matches(&token));
}

#[tokio::test]
async fn a_server_of_another_cluster_gets_no_call() {
    let cluster = FakeCluster::start(2);
    let other = Token::new(Fingerprint([7; 16]), 1, Secret::generate().expect("random numbers"));
    let began = Instant::now();
    let error = client(&cluster, other).status().await.expect_err("another cluster");
    assert!(began.elapsed() < Options::default().deadline / 2, "not tried again");
    assert!(matches!(error, ClientError::Untrusted { .. }), "{error:?}");
    let text = error.to_string();
    for part in [admin_token().cluster.to_string().as_str(), "SCHED_TRUST", "127.0.0.1:"] {
        assert!(text.contains(part), "{text}");
    }
    assert!(cluster.received_methods().is_empty());
}

#[tokio::test]
async fn a_token_file_is_read_again_when_its_token_was_refused() {
    let cluster = FakeCluster::start(1);
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("token");
    let issue = |id| {
        let token =
            Token::new(admin_token().cluster, id, Secret::generate().expect("random numbers"));
        std::fs::write(&file, token.to_text().as_bytes()).expect("written");
        cluster.accept_only_token(&token);
    };
    issue(1);
    let variable = |name: &str| (name == "SCHED_TOKEN_FILE").then(|| OsString::from(&file));
    let program = client(&cluster, Credentials::find(&variable, None).expect("a file"));
    program.status().await.expect("allowed");
    issue(2);
    program.status().await.expect("the new token is used");
}

#[tokio::test]
async fn permission_error_is_shown_in_the_words_of_the_node() {
    let cluster = FakeCluster::start(1);
    let message = "the namespace does not allow this";
    cluster.inject_node_faults(0, [Fault::Refuse(failure(v1::FailureKind::Denied, message))]);
    let error = client(&cluster, credentials()).status().await.expect_err("refused");
    assert_eq!(error.to_string(), message);
}

#[tokio::test]
async fn a_batch_with_a_revoked_token_is_refused_at_once() {
    use sched_client::{Submission, task};
    use sched_core::schedule::Schedule;
    use sched_proto::action::{Action, SampleAction};
    let cluster = FakeCluster::start(1);
    let unknown = Token::new(admin_token().cluster, 9, Secret::generate().expect("random numbers"));
    let client = client(&cluster, unknown);
    let began = Instant::now();
    let sample = task(Schedule::Manual, Action::Sample(SampleAction::default())).expect("valid");
    let error = client.submit_many(&[Submission::new(sample)]).await.expect_err("refused");
    assert_eq!(error.refusal(), Some(v1::FailureKind::Unauthenticated), "{error}");
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
}
