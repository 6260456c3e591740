//! Tokens, and what a client says when its own does not work.

use sched_client::testing::{FakeCluster, Fault, admin_token, credentials};
use sched_client::{Client, ClientError, Credentials, Options, v1};
use sched_proto::convert::failure;
use sched_trust::{Fingerprint, Secret, Token};
use std::ffi::OsString;
use std::time::{Duration, Instant};

fn client(cluster: &FakeCluster, credentials: impl Into<Credentials>) -> Client {
    let builder = Client::builder()
        .endpoints(cluster.endpoints())
        .credentials(credentials);
    builder.build().expect("addresses")
}

/// A token for a person, who exchanges it.
fn one_time(name: &str) -> v1::CreateTokenRequest {
    v1::CreateTokenRequest {
        name: name.to_owned(),
        role: "submitter".to_owned(),
        uses: Some(1),
        ..v1::CreateTokenRequest::default()
    }
}

#[tokio::test]
async fn a_token_is_created_exchanged_used_and_revoked() {
    let cluster = FakeCluster::start(1).await;
    let admin = client(&cluster, credentials());
    let token = admin.create_token(one_time("ann")).await.expect("created");
    assert_eq!((token.id, token.cluster), (1, admin_token().cluster));
    let (personal, record) = client(&cluster, token).log_in().await.expect("exchanged");
    assert_eq!((personal.id, record.name.as_str(), record.uses_left), (2, "ann", None));
    let ann = client(&cluster, personal);
    ann.status().await.expect("allowed");
    let tokens = admin.tokens(1, 10).await.expect("read").tokens;
    assert_eq!(tokens.iter().map(|token| token.id).collect::<Vec<_>>(), [2]);
    admin.revoke_token(2).await.expect("revoked");
    let error = ann.status().await.expect_err("revoked");
    assert_eq!(error.refusal(), Some(v1::FailureKind::Unauthenticated));
    assert!(error.to_string().contains("token 2 was revoked"), "{error}");
    assert!(admin.revoke_token(2).await.expect_err("gone").is_not_found());
}

#[tokio::test]
async fn a_call_whose_answer_was_lost_creates_one_token() {
    let cluster = FakeCluster::start(1).await;
    cluster.fault_at("create_token", Fault::AnswerBroken);
    let admin = client(&cluster, credentials());
    let token = admin.create_token(one_time("ann")).await.expect("created");
    assert_eq!(cluster.state().access.tokens.len(), 1);
    client(&cluster, token)
        .status()
        .await
        .expect("its secret is the one that was sent");
}

#[tokio::test]
async fn a_server_of_another_cluster_gets_no_call() {
    let cluster = FakeCluster::start(2).await;
    let other = Token::new(Fingerprint([7; 16]), 1, Secret::generate().expect("random numbers"));
    let began = Instant::now();
    let error = client(&cluster, other).status().await.expect_err("another cluster");
    assert!(began.elapsed() < Options::default().deadline / 2, "not tried again");
    assert!(matches!(error, ClientError::Untrusted { .. }), "{error:?}");
    let text = error.to_string();
    for part in [admin_token().cluster.to_string().as_str(), "SCHED_TRUST", "127.0.0.1:"] {
        assert!(text.contains(part), "{text}");
    }
    assert!(cluster.state().received.is_empty());
}

#[tokio::test]
async fn a_token_file_is_read_again_when_its_token_was_refused() {
    let cluster = FakeCluster::start(1).await;
    let admin = client(&cluster, credentials());
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("token");
    let write = |token: Token| std::fs::write(&file, token.to_text().as_bytes()).expect("written");
    let direct = |name| v1::CreateTokenRequest {
        uses: None,
        ..one_time(name)
    };
    write(admin.create_token(direct("first")).await.expect("created"));
    let variable = |name: &str| (name == "SCHED_TOKEN_FILE").then(|| OsString::from(&file));
    let program = client(&cluster, Credentials::find(&variable, None).expect("a file"));
    program.status().await.expect("allowed");
    write(admin.create_token(direct("second")).await.expect("created"));
    admin.revoke_token(1).await.expect("revoked");
    program.status().await.expect("the new token is used");
}

#[tokio::test]
async fn missing_rights_are_told_with_advice() {
    let cluster = FakeCluster::start(1).await;
    let refusal = failure(
        v1::FailureKind::Denied,
        "\"ann\" has no access to namespace \"shop\", only to batch",
    );
    cluster.fault(0, [Fault::Refuse(refusal)]);
    let error = client(&cluster, credentials()).status().await.expect_err("refused");
    assert_eq!(
        error.to_string(),
        "\"ann\" has no access to namespace \"shop\", only to batch; an admin of the cluster can allow it"
    );
}

#[tokio::test]
async fn a_pipeline_with_a_revoked_token_is_refused_at_once() {
    use sched_client::{Submission, task};
    use sched_core::schedule::Schedule;
    use sched_proto::action::{Action, SampleAction};
    let cluster = FakeCluster::start(1).await;
    let unknown = Token::new(admin_token().cluster, 9, Secret::generate().expect("random numbers"));
    let pipeline = client(&cluster, unknown).pipeline();
    let began = Instant::now();
    let sample = task(Schedule::Manual, Action::Sample(SampleAction::default())).expect("valid");
    let error = pipeline.submit(&Submission::new(sample)).await.expect_err("refused");
    assert_eq!(error.refusal(), Some(v1::FailureKind::Unauthenticated), "{error}");
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
}
