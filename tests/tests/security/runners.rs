//! A runner starts prepared tasks with allowed values, and can do nothing else.

use anyhow::{Result, ensure};
use sched_proto::v1;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_tests::{Cluster, Plan, scenario, tasks};
use sched_trust::Token;
use tonic::Code;

use crate::calls::collect_refusal_messages;
use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, check_no_tasks, words};

/// Tasks 1 to 4. Those that the runner must not see have `hidden` in their definition.
const TASKS: &str = r#"
- name: reindex
  schedule: {manual: true}
  params:
    SHOP: {choices: [eu, us]}
    NOTE: {default: none, pattern: '(?s)[^-].*'}
  action: {command: [printf, "<%s>", "{param:SHOP}", "{param:NOTE}"]}
- name: hidden-follower
  schedule: {after_each: reindex}
  params: {SHOP: {choices: [eu]}}
  action: {command: [printf, "<%s>", "{param:SHOP}"]}
- name: hidden-once
  params: {DAY: {default: today}}
  action: {command: [sh, -c, 'printf "<$SCHED_PARAM_DAY>"']}
- name: reindex
  namespace: hidden
  schedule: {every: 1h}
  action: {sample: ok}
"#;

/// Creates the tasks, and returns the token of a runner of the first.
async fn prepare(cluster: &Cluster) -> Result<Token> {
    for task in TASKS.split("\n- ").skip(1) {
        let document = format!("- {task}\n");
        cluster
            .cli_with_input(&["enqueue", "-f", "-"], Some(document.as_bytes()))
            .await?
            .expect_success()?;
    }
    cluster.cli_ok(&["wait", "3"]).await?;
    let create = words("token create support --role runner --tasks reindex --program");
    Ok(cluster.cli_ok(&create).await?.trim().parse()?)
}

#[test]
fn parameter_without_limits_cannot_be_the_program_or_the_script() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        for action in [
            r#"command: [bash, -o, pipefail], stdin: "{param:P}""#,
            r#"command: [sh, -s, x], stdin: "{param:P}""#,
            r#"command: [timeout, "60", "{param:P}"]"#,
            r#"command: [date], env: {PATH: "{param:P}"}"#,
            r#"command: [timeout, "60", "{param:P}"], image: alpine"#,
        ] {
            let task = format!(
                "{{schedule: {{manual: true}}, params: {{P: {{}}}}, action: {{{action}}}}}"
            );
            let said =
                cluster.cli_with_input(&words("enqueue -f -"), Some(task.as_bytes())).await?;
            ensure!(said.stderr.contains("choices or a pattern"), "{action}: {said}");
        }
        check_no_tasks(cluster).await
    });
}

#[test]
fn only_declared_values_reach_a_command() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let runner = prepare(cluster).await?;
        for (params, expected) in [
            (r#"{"SHP": "eu"}"#, "did you mean SHOP?"),
            (r#"{"SHOP": "ch"}"#, "not one of eu, us"),
            (r#"{"SHOP": "eu", "NOTE": "-rf"}"#, "params.NOTE"),
            ("{}", "is required"),
        ] {
            let body = format!(r#"{{"params": {params}}}"#);
            let answer = cluster.nodes[0]
                .http(("POST", "/v1/tasks/reindex/run"), &["Content-Type: application/json"], &body)
                .await?;
            ensure!(
                answer.status == 422 && answer.body.contains(expected),
                "{params}: {}",
                answer.body
            );
        }
        ensure!(cluster.count(&["runs", "reindex"]).await? == 0);

        let run = [words("run reindex --wait --param SHOP=eu --param"), vec!["NOTE=a 'b\"\n$(id)"]]
            .concat();
        cluster.cli_as(&runner, &run).await?.expect_success()?;
        cluster.wait_for_state("2:1", "FINISHED", EVENT_TIMEOUT).await?;
        cluster
            .cli_as(&runner, &words("run reindex --wait --param SHOP=us"))
            .await?
            .expect_success()?;
        for (run, expected) in [
            ("1:1", "<eu><a 'b\"\n$(id)>"),
            ("1:2", "<us><none>"),
            ("2:1", "<eu>"),
            ("3:1", "<today>"),
        ] {
            let output = cluster.cli_ok(&["logs", run]).await?;
            ensure!(output.trim_end() == expected, "{run}: {output}");
        }
        let stored = cluster.cli_as(&runner, &words("get 1:2 -o json")).await?.json()?;
        ensure!(
            stored["params"] == serde_json::json!({ "NOTE": "none", "SHOP": "us" }),
            "{stored}"
        );

        // The follower does not allow the value that it inherits.
        let failed = cluster.wait_for_state("2:2", "FAILED", EVENT_TIMEOUT).await?;
        ensure!(failed["reason"].to_string().contains("params.SHOP"), "{failed}");
        cluster
            .cli_ok(&[
                "update",
                "2",
                "--params",
                r#"{"SHOP": {"default": "ch", "pattern": "[a-z]+"}}"#,
            ])
            .await?;
        cluster.cli_ok(&["retry", "2:2"]).await?;
        cluster.wait_for_state("2:2", "FINISHED", EVENT_TIMEOUT).await?;
        ensure!(
            cluster.cli_ok(&["logs", "2:2"]).await?.trim_end() == "<us>",
            "a run keeps its values"
        );
        Ok(())
    });
}

#[test]
fn list_takes_only_a_valid_external_id_in_the_callers_namespace() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let create = words("token create support --role runner -n shop --program");
        let runner: Token = cluster.cli_ok(&create).await?.trim().parse()?;
        let mut api = SchedulerClient::new(cluster.nodes[0].dial(&runner)?);

        for (namespace, external_id, expected) in [
            (Some("shop"), "order", None),
            (Some("shop"), "order\0", Some(Code::InvalidArgument)),
            (None, "order", Some(Code::PermissionDenied)),
        ] {
            let request = v1::ListRunsRequest {
                namespace: namespace.map(str::to_owned),
                external_id: Some(external_id.to_owned()),
                ..v1::ListRunsRequest::default()
            };
            let code = api.list_runs(request).await.err().map(|status| status.code());
            ensure!(code == expected, "{namespace:?}, {external_id:?}: {code:?}");
        }
        Ok(())
    });
}

#[test]
fn other_tasks_look_like_missing_ones_to_a_runner() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let runner = prepare(cluster).await?;
        let mut api = SchedulerClient::new(cluster.nodes[0].dial(&runner)?);
        let missing = collect_refusal_messages(&mut api, 4711).await?;
        for id in [2, 3, 4] {
            let found = collect_refusal_messages(&mut api, id).await?;
            ensure!(found == missing, "{found:?} and {missing:?}");
        }

        let mut events = api.watch(v1::WatchRequest::default()).await?.into_inner();
        for line in [
            "run 3 --wait",
            "run 1 --wait --param SHOP=eu",
            "shutdown",
            "run 3",
            "run 1 --param SHOP=eu",
        ] {
            cluster.cli_ok(&words(line)).await?;
        }
        let mut watched = String::new();
        while !watched.contains("reindex")
            && let Some(event) = events.message().await?
        {
            watched += &format!("{event:?}");
        }
        let timeline = v1::TimelineRequest {
            from_unix_ms: tasks::now_ms() - 3_600_000,
            to_unix_ms: tasks::now_ms() + 7_200_000,
            ..v1::TimelineRequest::default()
        };
        for reply in [
            watched,
            format!("{:?}", api.list_tasks(v1::ListTasksRequest::default()).await?),
            format!("{:?}", api.list_runs(v1::ListRunsRequest::default()).await?),
            format!("{:?}", api.show_spool(v1::ShowSpoolRequest::default()).await?),
            format!("{:?}", api.timeline(timeline).await?),
        ] {
            ensure!(reply.contains("reindex") && !reply.contains("hidden"), "{reply}");
        }
        Ok(())
    });
}
