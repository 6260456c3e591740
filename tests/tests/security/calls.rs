//! Each call of each service needs a valid token with the right role and namespace.

use anyhow::{Context, Result, ensure};
use sched_core::access::Role;
use sched_core::api_method::ApiMethod;
use sched_proto::v1;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_tests::keys::{self, Bearer, Link};
use sched_tests::{Cluster, Node, Plan, binaries, eventually, http, scenario, tasks};
use sched_trust::{CLUSTER_TLS_SERVER_NAME, ClusterKey, Secret, Token};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Request};
use tonic_prost::ProstCodec;

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, allow_list, check_no_tasks, revoke, token};

/// Files with the services of the client port.
const FILES: [&str; 4] = ["scheduler.proto", "access.proto", "maintenance.proto", "worker.proto"];

/// Returns the paths of all calls, as the `.proto` files name them.
fn paths() -> Result<Vec<String>> {
    let mut paths = Vec::new();
    for file in FILES {
        let path = binaries::repository().join("proto/proto").join(file);
        let text = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        let mut package = "";
        let mut service = "";
        for line in text.lines() {
            let words: Vec<&str> =
                line.split([' ', '(', ';']).filter(|word| !word.is_empty()).collect();
            match words[..] {
                ["package", name, ..] => package = name,
                ["service", name, ..] => service = name,
                ["rpc", name, ..] => paths.push(format!("/{package}.{service}/{name}")),
                _ => {}
            }
        }
    }
    ensure!(paths.len() > 50, "only {} calls found: {paths:?}", paths.len());
    Ok(paths)
}

/// Makes a call with an empty message, and returns its status. No empty message changes anything.
async fn call_with_empty_message(link: &Link, path: &str) -> Result<Code> {
    let mut client = Grpc::new(link.clone());
    client.ready().await?;
    let codec = ProstCodec::<(), ()>::default();
    let answer = client
        // Also for calls with a single answer, because some streams never end.
        .server_streaming(Request::new(()), PathAndQuery::try_from(path)?, codec)
        .await;
    Ok(answer.err().map_or(Code::Ok, |status| status.code()))
}

#[test]
fn calls_without_a_valid_token_are_refused() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let admin = cluster.keys.admin();
        let revoked = token(cluster, "admin", |_| {}).await?;
        let expired = create_expired_token(cluster).await?;
        revoke(cluster, &revoked).await?;
        let strange = ClusterKey::generate()?.admin_token();
        let cases = [
            ("none", Bearer::default()),
            ("an empty one", Bearer::from_text("")?),
            ("the scheme alone", Bearer::from_text("Bearer")?),
            ("another scheme", Bearer::from_text("Basic YWRtaW46YWRtaW4=")?),
            ("half a token", Bearer::from_text(&format!("Bearer {}", &admin.to_text()[..60]))?),
            (
                "an id without its secret",
                Bearer::from(&Token::new(admin.cluster, 1, Secret::generate()?)),
            ),
            (
                "a guessed admin token",
                Bearer::from(&Token::new(admin.cluster, 0, Secret::generate()?)),
            ),
            ("the admin token of another cluster", Bearer::from(&strange)),
            ("a revoked one", Bearer::from(&revoked)),
            ("an expired one", Bearer::from(&expired)),
        ];
        let node = &cluster.nodes[0];
        for (what, bearer) in cases {
            let channel = keys::endpoint(&node.client, admin.cluster, None)?.connect_lazy();
            let link = InterceptedService::new(channel, bearer);
            for path in paths()? {
                let code = call_with_empty_message(&link, &path).await?;
                ensure!(code == Code::Unauthenticated, "{path} with {what}: {code:?}");
            }
        }
        check_public_pages(node, admin).await?;
        check_no_tasks(cluster).await
    });
}

/// Returns a token that has expired by the time of the state.
async fn create_expired_token(cluster: &Cluster) -> Result<Token> {
    let expired = token(cluster, "admin", |request| request.lifetime_ms = Some(1)).await?;
    let mut api = SchedulerClient::new(cluster.nodes[0].dial(&expired)?);
    eventually("the token has expired", EVENT_TIMEOUT, async || {
        // Each change moves the time of the state.
        token(cluster, "viewer", |_| {}).await?;
        let status = api.status(v1::StatusRequest {}).await;
        ensure!(status.is_err_and(|status| status.code() == Code::Unauthenticated));
        Ok(())
    })
    .await?;
    Ok(expired)
}

/// Without a token, the client port has only three pages.
async fn check_public_pages(node: &Node, admin: &Token) -> Result<()> {
    for (path, expected) in
        [("/livez", 200), ("/readyz", 200), ("/trust", 200), ("/metrics", 400), ("/", 400)]
    {
        let (status, body) = http::get(&node.client, path).await?;
        ensure!(status == expected, "{path} without TLS: {status} {body}");
    }
    let request = format!(
        "GET /metrics HTTP/1.1\r\nHost: {CLUSTER_TLS_SERVER_NAME}\r\nConnection: close\r\n\r\n"
    );
    let stream = http::connect(&node.client, admin.cluster).await?;
    let (status, body) = http::parse(&http::send(stream, &request).await?)?;
    ensure!(status == 401 && !body.contains("sched_tasks"), "{status} {body}");
    let (status, _) = node.get("/metrics").await?;
    ensure!(status == 200, "{status} with a token");
    Ok(())
}

#[test]
fn token_role_limits_the_permitted_calls() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        for role in [
            Role::Viewer,
            Role::Runner,
            Role::Submitter,
            Role::Operator,
            Role::Worker,
            Role::App,
            Role::Node,
        ] {
            for is_limited in [false, true] {
                if role == Role::Node && is_limited {
                    continue;
                }
                let token = token(cluster, role.as_str(), |request| {
                    request.namespaces = is_limited.then(|| allow_list(&["shop"])).flatten();
                    request.tasks =
                        allow_list(&["reindex"]).filter(|_| is_limited && role == Role::Runner);
                    request.uses = (role == Role::Node).then_some(1);
                })
                .await?;
                let link = cluster.nodes[0].dial(&token)?;
                for path in paths()? {
                    let name = path.rsplit('/').next().unwrap_or_default();
                    let needed = ApiMethod::from_name(name).and_then(ApiMethod::permission);
                    let needed = needed.with_context(|| format!("{name} has no permission"))?;
                    let may = role.includes(needed.role) && !(needed.everywhere && is_limited);
                    let code = call_with_empty_message(&link, &path).await?;
                    let is_right = match code {
                        Code::Unauthenticated => false,
                        // An empty message means the namespace `default`, to which a limited token
                        // has no access.
                        Code::PermissionDenied => !may || is_limited,
                        _ => may,
                    };
                    ensure!(
                        is_right,
                        "{path} as {role}, limited to a namespace: {is_limited}: {code:?}"
                    );
                }
            }
        }
        check_no_tasks(cluster).await
    });
}

#[test]
fn tasks_of_other_namespaces_look_like_missing_ones() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let line = ["--name", "hidden", "--sample", "ok"];
        let hidden = cluster.enqueue(&line).await?;
        cluster.cli_ok(&["wait", &hidden.to_string()]).await?;
        let token =
            token(cluster, "operator", |request| request.namespaces = allow_list(&["shop"]))
                .await?;
        for node in &cluster.nodes {
            let mut api = SchedulerClient::new(node.dial(&token)?);
            let found = collect_refusal_messages(&mut api, hidden).await?;
            let missing = collect_refusal_messages(&mut api, 4711).await?;
            ensure!(found == missing, "{found:?} and {missing:?}");
            let listed = api.list_tasks(v1::ListTasksRequest::default()).await?.into_inner();
            ensure!(listed.tasks.is_empty(), "{listed:?}");
        }
        // A name contains its namespace, so the answer may say what is missing: access.
        let named = cluster.cli_as(&token, &["get", "hidden"]).await?;
        named.expect_failure(sched_tests::cli::REFUSED, &["no access to namespace \"default\""])?;
        let task = cluster.json(&["get", "hidden"]).await?;
        ensure!(task["state"] == "FINISHED" && task["runs_created"] == 1, "{task}");
        Ok(())
    });
}

/// Uses a task and its run in every way, and returns the reasons for the refusals without their
/// numbers.
pub(crate) async fn collect_refusal_messages(
    api: &mut SchedulerClient<Link>,
    id: u64,
) -> Result<Vec<String>> {
    let by = Some(v1::task_ref::By::Id(id));
    let task = Some(v1::TaskRef { by });
    let run = Some(v1::RunId { task: id, number: 1 });
    let request = || Some(tasks::request_key());
    let dequeue = v1::DequeueRequest { request: request(), task: task.clone(), kill: true };
    let trigger = v1::TriggerRequest { request: request(), task: task.clone(), params: Vec::new() };
    let cancel = v1::CancelRequest { request: request(), run, only_pending: false };
    let retry = v1::RetryRequest { request: request(), run, from: None };
    let answer = v1::AnswerRequest {
        request: request(),
        run,
        name: "a".into(),
        value_json: "1".into(),
        ..Default::default()
    };
    let logs = v1::LogsRequest { run, ..v1::LogsRequest::default() };
    let outcomes = [
        api.get_task(v1::GetTaskRequest { task }).await.map(drop),
        api.get_run(v1::GetRunRequest { run }).await.map(drop),
        api.dequeue(dequeue).await.map(drop),
        api.trigger(trigger).await.map(drop),
        api.cancel(cancel).await.map(drop),
        api.retry(retry).await.map(drop),
        api.answer(answer).await.map(drop),
        api.list_steps(v1::ListStepsRequest { run, brief: false }).await.map(drop),
        api.logs(logs).await.map(drop),
    ];
    let refusal = |outcome: Result<(), tonic::Status>| {
        let status = outcome.err().with_context(|| format!("task {id} was accepted"))?;
        let lacks_role = status.message().contains("cannot dequeue");
        ensure!(status.code() == Code::NotFound || lacks_role, "{status:?}");
        let message = status.message().replace(&format!("{id}:1"), "RUN");
        Ok(message.replace(&id.to_string(), "TASK"))
    };
    outcomes.into_iter().map(refusal).collect()
}
