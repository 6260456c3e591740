//! Logins, tokens, rules of namespaces, secrets, cluster keys and the audit log.

use sched_client::v1;
use sched_core::api_method::ApiMethod;
use sched_fake::{Fault, admin_token, cluster_key};
use sched_proto::convert::failure;
use sched_trust::{ClusterKey, paths};
use serde_json::{Value, json};

use crate::fixture::{Fixture, full_cluster, full_status, set_confirmed_nodes};
use crate::support::{
    Endpoints, User, assert_fails, command, run, run_json, run_ok, run_to_completion,
    run_with_input, start_node,
};

/// Creates a token, and returns it.
async fn create_token(cluster: &impl Endpoints, arguments: &str) -> String {
    let created = run_json(cluster, &format!("token create -o json {arguments}")).await;
    created["token"].as_str().expect("a token").to_owned()
}

#[tokio::test]
async fn a_login_gives_a_user_a_token_and_a_context() {
    let cluster = start_node().await;
    let ann = User::new();
    ann.assert_fails("status", 2, &["no credentials found", "schedcli login"]).await;
    let endpoint = cluster.endpoints().remove(0);
    let token = create_token(&cluster, "ann --role submitter").await;

    let login = format!("login {endpoint} --context shop -o json");
    let context = ann.run("", &login, &format!("{token}\n")).await.json();
    let expected = json!([{
        "name": "shop",
        "current": true,
        "endpoints": [endpoint],
        "cluster": admin_token().cluster.to_string(),
        "token_id": 2,
    }]);
    assert_eq!(context, expected);
    // From now on, the context says where the cluster is, also beside a variable that names another
    // one.
    ann.run_ok("list").await;
    ann.run("127.0.0.1:1", "list --context shop", "").await.expect_success();
    ann.run("127.0.0.1:1", "list --deadline 200ms", "").await.expect_failure(3, &["127.0.0.1:1"]);

    let unknown = ann.run("", "context use work", "").await;
    unknown.expect_failure(2, &["no context \"work\"", "shop"]);
    run_ok(&cluster, "token revoke 2").await;
    ann.assert_fails("list", 1, &["token 2 was revoked"]).await;
    let removed = ann.run("", "context remove shop -o json", "").await;
    removed.assert_stderr_contains("schedcli token revoke 2");
    assert_eq!(removed.json(), json!([]));
}

#[tokio::test]
async fn a_user_without_a_token_is_asked_to_log_in() {
    let cluster = Fixture::start();
    let ann = User::new();
    let ran = ann.run_with_own_key(&cluster.endpoints()[0], "list").await;
    assert!(!ran.stderr.contains("fingerprint"), "{ran:?}");
    ran.expect_failure(
        3,
        &["You are not logged in to this cluster", "sudo", "schedcli token create"],
    );
}

#[tokio::test]
async fn login_reads_and_validates_token_from_stdin() {
    let cluster = start_node().await;
    let ann = User::new();
    let endpoint = cluster.endpoints().remove(0);
    for (input, problem) in
        [("", "the token is empty"), ("password", "a token begins with `sched_`")]
    {
        ann.run("", &format!("login {endpoint}"), input).await.expect_failure(2, &[problem]);
    }
    // A token that is no one-time token is used as it is.
    let token = create_token(&cluster, "ann --role viewer --program").await;
    ann.log_in(&endpoint, &token).await;
    ann.run_ok("list").await;
}

#[tokio::test]
async fn the_admin_of_a_node_logs_in_with_its_key() {
    let cluster = start_node().await;
    let ann = User::new();
    let endpoint = cluster.endpoints().remove(0);
    let other = ClusterKey::generate().expect("random numbers");
    let log_in = async |key: &ClusterKey| {
        let folder = tempfile::tempdir().expect("a folder");
        key.save(&paths::cluster_key_path(folder.path())).expect("written");
        let folder = folder.path().to_str().expect("UTF-8");
        ann.run(&endpoint, &format!("login --data-dir '{folder}'"), "").await
    };
    let elsewhere = log_in(&other).await;
    elsewhere.expect_failure(3, &["does not belong to cluster", "SCHED_TRUST"]);
    log_in(cluster_key()).await.expect_success();
    let tokens = ann.run("", "token list -o json", "").await.json();
    assert_eq!((&tokens[0]["name"], &tokens[0]["role"]), (&json!("ann"), &json!("admin")));
}

#[tokio::test]
async fn context_of_another_cluster_gets_login_advice() {
    let cluster = Fixture::start();
    let ann = User::new();
    ann.add_context("work", &ClusterKey::generate().expect("random numbers"));
    let there = ann.run(&cluster.endpoints().remove(0), "list", "").await;
    there.expect_failure(
        3,
        &["does not belong to cluster", "schedcli context list", "schedcli login"],
    );
}

#[tokio::test]
async fn token_create_prints_ready_to_run_command() {
    let cluster = full_cluster().await;
    set_confirmed_nodes(&cluster, full_status().nodes);
    let nodes = "node-1:7400,node-2:7400,node-3:7400";

    for (arguments, begins, ends) in [
        ("ann --role submitter", "echo sched_", format!(" | schedcli login {nodes}\n")),
        ("ci --role viewer --program", "sched_", "\n".to_owned()),
        (
            "w1 --role worker --workers w1- --labels gpu=yes,disk",
            "echo sched_",
            format!(
                " | sudo schedworker setup --read-token --join {nodes} --name w1-$(hostname) \
                 --labels gpu=yes\n"
            ),
        ),
        (
            "img --role worker --queues images",
            "(umask 077 && echo sched_",
            format!(
                " > img.token) && SCHED_TOKEN_FILE=img.token SCHED_ENDPOINT={nodes} \
                 ./your-worker\n"
            ),
        ),
        (
            "n4 --role node",
            "SCHED_TOKEN=sched_",
            " schednode run --data-dir n4 --join node-1:7500,node-2:7500,node-3:7500\n".to_owned(),
        ),
    ] {
        let shown = run_ok(&cluster, &format!("token create {arguments}")).await;
        assert!(shown.starts_with(begins) && shown.ends_with(&ends), "{arguments}: {shown}");
    }
}

#[tokio::test]
async fn token_limits_and_lifetime_depend_on_role() {
    let cluster = full_cluster().await;
    set_confirmed_nodes(&cluster, full_status().nodes);
    let request_token = async |arguments: &str| {
        create_token(&cluster, arguments).await;
        let mut requests = cluster.executed_requests::<v1::CreateTokenRequest>();
        requests.pop().expect("a token")
    };

    let hour = 3_600_000;
    let day = 86_400_000;
    for (arguments, uses, expires) in [
        ("ann --role submitter", Some(1), Some(hour)),
        ("ci --role viewer --program", None, Some(90 * day)),
        ("ci --role viewer --program --expires never", None, None),
        ("w --role worker", None, None),
        ("w --role worker --expires 7d", None, Some(7 * day)),
        ("n --role node", Some(1), Some(hour)),
    ] {
        let token = request_token(arguments).await;
        assert_eq!((token.uses, token.lifetime_ms), (uses, expires), "{arguments:?}");
        assert_eq!(token.namespaces, None);
    }

    let token = request_token("ann --role viewer -n shop,web").await;
    assert_eq!(token.namespaces.expect("limited").names, ["shop", "web"]);
}

#[tokio::test]
async fn admin_token_for_one_namespace_is_refused() {
    let cluster = start_node().await;
    assert_fails(&cluster, "token create ann --role admin -n shop", 1, &["all namespaces"]).await;
    assert_fails(&cluster, "token revoke 1", 4, &["token 1 does not exist"]).await;
}

#[tokio::test]
async fn list_has_a_namespace_column_only_for_several_namespaces() {
    let cluster = start_node().await;
    for namespace in ["web1", "web2"] {
        run_ok(&cluster, &format!("enqueue -n {namespace} --manual --name backup --sample ok"))
            .await;
    }
    let all = run_ok(&cluster, "list").await;
    assert!(all.starts_with("ID  NAMESPACE  NAME") && all.contains("web2       backup"), "{all}");
    let one = run_ok(&cluster, "list -n web2").await;
    assert!(one.starts_with("ID  NAME  ") && one.lines().count() == 2, "{one}");
}

#[tokio::test]
async fn unknown_name_suggests_only_namespaces_that_the_caller_may_see() {
    let cluster = start_node().await;
    for (namespace, name) in
        [("a", "backup-db"), ("b", "backup"), ("c", "backup"), ("d", "backup"), ("e", "backup")]
    {
        run_ok(&cluster, &format!("enqueue -n {namespace} --manual --name {name} --sample ok"))
            .await;
    }
    for line in ["get backup", "run backup", "pause backup"] {
        assert_fails(&cluster, line, 4, &["another namespace: add -n b or -n c or -n d or …"])
            .await;
    }
    let follower = run(&cluster, "enqueue --after backup --sample ok").await;
    assert!(follower.code == 1 && !follower.stderr.contains("add -n"), "{follower:?}");

    let ann = User::new();
    let token = create_token(&cluster, "ann --role viewer -n default,c --program").await;
    ann.log_in(&cluster.endpoint_list(), &token).await;
    ann.assert_fails("get backup", 4, &["another namespace: add -n c\n"]).await;
    ann.assert_fails("get backup-db", 4, &["does not exist\n"]).await;
}

#[tokio::test]
async fn namespace_set_keeps_omitted_rules() {
    let cluster = start_node().await;
    let set = async |arguments: &str| {
        run_json(&cluster, &format!("-o json namespace set {arguments}")).await
    };

    let first = set("shop --actions http,worker --http public").await;
    assert_eq!((&first["actions"], &first["http"]), (&json!(["http", "worker"]), &json!("public")));
    // As without rules: commands do not choose their user.
    assert_eq!((&first["users"], &first["images"]), (&json!([]), &Value::Null));

    let second = set("shop --tasks-max 100 --http default").await;
    assert_eq!((&second["actions"], &second["http"]), (&first["actions"], &Value::Null));
    assert_eq!(second["tasks_max"], 100);
    assert!(second["generation"].as_u64() > first["generation"].as_u64());

    set("default --users www,root").await;
    assert_eq!(set("default --tasks-max 5").await["users"], json!(["root", "www"]));
    let other = set("web --tasks-max none").await;
    assert_eq!(
        other["users"],
        json!([]),
        "a new record begins with what applied before, which is without users"
    );

    run_ok(&cluster, "namespace delete web").await;
    assert_fails(&cluster, "namespace delete web", 4, &["does not exist"]).await;
}

#[tokio::test]
async fn namespace_set_reads_again_after_a_conflict() {
    let cluster = Fixture::start();
    cluster.inject_method_fault(
        ApiMethod::SetNamespace,
        Fault::Refuse(failure(v1::FailureKind::Conflict, "it was changed")),
    );
    run_ok(&cluster, "namespace set shop --tasks-max 100").await;
    assert_eq!(
        cluster.received_methods(),
        [ApiMethod::ListNamespaces, ApiMethod::SetNamespace].repeat(2)
    );
}

#[tokio::test]
async fn secrets_come_from_standard_input() {
    let cluster = Fixture::start();
    cluster.set_fixed_reply::<v1::SetSecretRequest>(v1::SetSecretReply { version: 1 });

    let set = run_with_input(&cluster, "secret set db", b"canary\n").await;
    assert_eq!(set.expect_success(), "db has version 1\n");

    let set =
        run_with_input(&cluster, "-n shop secret set api --hosts a.org,b.org", b"\xff\n").await;
    set.expect_success();

    let [db, api] = &cluster.executed_requests::<v1::SetSecretRequest>()[..] else {
        panic!("expected two secrets")
    };
    assert_eq!((db.namespace.as_str(), &db.value[..]), ("default", &b"canary"[..]));
    assert_eq!(&api.value[..], [0xff, b'\n'], "bytes stay as they are");
    assert_eq!(
        (api.namespace.as_str(), api.hosts.as_ref().map(|hosts| hosts.names.len())),
        ("shop", Some(2))
    );

    run_with_input(&cluster, "secret set db", b"\n")
        .await
        .expect_failure(2, &["the value is empty"]);
    run_ok(&cluster, "secret delete db").await;
}

#[tokio::test]
async fn trust_rotate_now_requires_confirmation() {
    let cluster = start_node().await;
    let ann = User::new();
    let token = create_token(&cluster, "ann --role admin").await;
    ann.log_in(&cluster.endpoint_list(), &token).await;
    ann.assert_fails("cluster rotate-key --now", 2, &["--yes"]).await;
    let gentle = run(&start_node().await, "cluster rotate-key").await;
    gentle.assert_stderr_contains("copies of the old key keep working");
    let rotated = ann.run("", "cluster rotate-key --now --yes", "").await;

    let contexts = ann.run("", "context list -o json", "").await.json();
    let newest = contexts[0]["cluster"].as_str().expect("a fingerprint");
    assert_ne!(newest, admin_token().cluster.to_string(), "the user's own context follows");
    rotated.assert_stderr_contains(&format!("SCHED_TRUST={newest}"));
}

#[tokio::test]
async fn the_audit_log_is_read_in_order() {
    let cluster = full_cluster().await;
    let since = "audit --since 2027-01-01T00:00:00Z";
    let json = run_json(&cluster, &format!("{since} -o json")).await;
    let calls: Vec<&Value> =
        json.as_array().expect("a list").iter().map(|line| &line["method"]).collect();
    assert_eq!(calls, ["CreateToken", "Submit", "Shutdown"]);
    let first = run(&cluster, &format!("{since} --limit 1")).await;
    first.assert_stderr_contains("more: --since 2027-01-15T08:00:00.005Z");
    assert!(first.stdout.contains("CreateToken") && !first.stdout.contains("Submit"), "{first:?}");
}

#[tokio::test]
async fn admin_tokens_ignore_the_namespace_variable_but_not_the_flag() {
    let cluster = start_node().await;
    let mut create = command(&cluster.endpoint_list(), "token create ann --role admin");
    create.env("SCHED_NAMESPACE", "shop");
    run_to_completion(create, b"").await.expect_success();
    assert_ne!(run(&cluster, "token create bob --role admin -n shop").await.code, 0);
}
