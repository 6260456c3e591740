//! New nodes with a join token.

use sched_proto::v1::CreateTokenRequest;
use sched_trust::{ClusterKey, Secret, Token, paths};
use schednode::config::Settings;
use tokio::time::timeout;

use super::one_node::{CLUSTER_KEY, TestNode, WAIT_TIMEOUT, new_request_key, try_start_in};

/// Creates a join token that works once.
async fn join_token(one: &TestNode) -> Token {
    let secret = Secret::generate().unwrap();
    let request = CreateTokenRequest {
        request: new_request_key(),
        name: "n2".to_owned(),
        secret_sha256: secret.hash().0.to_vec().into(),
        role: "node".to_owned(),
        uses: Some(1),
        lifetime_ms: Some(3_600_000),
        ..CreateTokenRequest::default()
    };
    let created = one.call(request).await.unwrap();
    Token::new(CLUSTER_KEY.fingerprint(), created.id, secret)
}

#[tokio::test(flavor = "multi_thread")]
async fn single_use_join_token_admits_only_one_node() {
    let one = TestNode::start().await;
    let token = join_token(&one).await;
    let join = one.node.config().peer_advertise.clone();
    let joining = |settings: &mut Settings| {
        settings.initial_cluster = None;
        settings.cluster_key_file = None;
        settings.join = Some(vec![join.clone()]);
        settings.token = Some(token.to_text().to_string().into());
    };
    let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (node, _) = timeout(WAIT_TIMEOUT, try_start_in(&first, joining)).await.unwrap().unwrap();
    timeout(WAIT_TIMEOUT, node.wait_until_ready()).await.unwrap();
    let stored = ClusterKey::read(&paths::cluster_key_path(&node.config().data_dir)).unwrap();
    assert_eq!(stored.unwrap().fingerprint(), CLUSTER_KEY.fingerprint());

    let refused = timeout(WAIT_TIMEOUT, try_start_in(&second, joining)).await.unwrap();
    let refused = refused.err().unwrap().to_string();
    assert!(refused.contains("was already used"), "{refused}");
    node.stop().await;
    one.node.stop().await;
}
