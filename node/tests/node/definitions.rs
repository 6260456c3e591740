//! Task definitions, history and settings, over gRPC.

use std::time::{Duration, Instant};

use sched_proto::v1;
use tonic::Code;

use super::one_node::{
    TestNode, WAIT_TIMEOUT, every, manual, new_request_key, now, shell, task_ref, trigger_request,
};

impl TestNode {
    async fn set_config(
        &mut self,
        pairs: &[(&str, &str)],
        unset: &[&str],
    ) -> Result<v1::ConfigReply, tonic::Status> {
        let param = |(key, value): &(&str, &str)| v1::Param::new(*key, *value);
        let request = v1::SetConfigRequest {
            request: new_request_key(),
            set: pairs.iter().map(param).collect(),
            unset: unset.iter().map(|key| (*key).to_owned()).collect(),
        };
        self.client.set_config(request).await.map(|reply| reply.into_inner())
    }

    /// Triggers a run and waits for its end.
    async fn run_once(&mut self, id: u64, number: u64) -> v1::Run {
        self.call(trigger_request(id, Vec::new())).await.unwrap();
        self.wait_run(id, number).await
    }
}

/// Returns the value that a policy got from the cluster.
fn policy_default<'a>(details: &'a v1::GetTaskReply, name: &str) -> Option<&'a str> {
    let found = details.policy_defaults.iter().find(|param| param.key == name);
    found.map(|param| param.value.as_str())
}

#[tokio::test(flavor = "multi_thread")]
async fn defaults_are_resolved_when_a_task_is_accepted() {
    let mut one = TestNode::start().await;
    let before = one.submit(shell(manual(), "true")).await.unwrap().id;
    let reply = one
        .set_config(&[("tries", "3"), ("priority", "7"), ("time_limit", "1h")], &[])
        .await
        .unwrap();
    let read = one.call(v1::GetConfigRequest {}).await.unwrap();
    assert_eq!(read, reply, "acknowledged settings are read back");
    let after = one.submit(shell(manual(), "true")).await.unwrap().id;
    let mut own = shell(manual(), "true");
    own.policy = vec![v1::Param::new("priority", "0"), v1::Param::new("time_limit", "none")];
    let own = one.submit(own).await.unwrap().id;
    one.set_config(&[], &["tries", "priority"]).await.unwrap();
    let before = one.task_details(before).await;
    let after = one.task_details(after).await;
    let own = one.task_details(own).await;
    assert_eq!(
        [&before, &after, &own].map(|task| policy_default(task, "tries")),
        [Some("1"), Some("3"), Some("3")],
        "existing tasks are unchanged"
    );
    assert_eq!(
        ["priority", "time_limit"].map(|name| policy_default(&after, name)),
        [Some("7"), Some("1h")]
    );
    assert_eq!(["priority", "time_limit"].map(|name| policy_default(&own, name)), [None; 2]);
    let stated = own.task.unwrap().spec.unwrap().policy;
    assert!(stated.contains(&v1::Param::new("time_limit", "none")), "{stated:?}");
    for (pairs, unset, part) in [
        (&[("task_max_tries", "3")][..], &[][..], "Known are"),
        (&[("tries", "0")], &[], "config.tries"),
        (&[], &[], "names no setting"),
        (&[("tries", "2")], &["tries"], "twice"),
    ] {
        let refused = one.set_config(pairs, unset).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument);
        assert!(refused.message().contains(part), "{refused}");
    }
    one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_requires_the_current_generation_and_keeps_unset_policies() {
    let mut one = TestNode::start().await;
    one.set_config(&[("tries", "2")], &[]).await.unwrap();
    let id = one.submit(shell(manual(), "exit 1")).await.unwrap().id;
    one.set_config(&[("tries", "9"), ("retry_delay", "1ms")], &[]).await.unwrap();
    let update = |generation: u64, script: &str| {
        let mut spec = shell(manual(), script);
        spec.name = Some("mine".to_owned());
        v1::UpdateRequest {
            request: new_request_key(),
            task: task_ref(id),
            generation,
            spec: Some(spec),
            late_ok: false,
        }
    };
    let first = update(1, "exit 0");
    one.client.update(first.clone()).await.unwrap();
    one.client.update(first).await.unwrap();
    for (request, code) in [
        (update(1, "exit 0"), Code::Aborted),
        (update(0, "exit 0"), Code::InvalidArgument),
        (v1::UpdateRequest { task: task_ref(77), ..update(1, "") }, Code::NotFound),
        (v1::UpdateRequest { spec: None, ..update(2, "") }, Code::InvalidArgument),
    ] {
        assert_eq!(one.client.update(request).await.unwrap_err().code(), code);
    }
    let details = one.task_details(id).await;
    let generation = details.task.as_ref().unwrap().generation;
    assert_eq!(
        (generation, policy_default(&details, "tries")),
        (2, Some("2")),
        "the repeat got the stored reply; the default is from the time of submission"
    );
    assert_eq!(one.run_once(id, 1).await.state(), v1::RunState::Finished);
    // A recurring schedule starts without a trigger.
    let mut recurring = update(2, "exit 0");
    recurring.spec.as_mut().unwrap().schedule = Some(v1::Schedule { form: Some(every(100)) });
    one.client.update(recurring).await.unwrap();
    assert_eq!(one.wait_run(id, 2).await.state(), v1::RunState::Finished);
    one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn history_is_deleted_by_age_and_outcome() {
    let mut one = TestNode::start().await;
    let mut task = shell(manual(), "exit $SCHED_PARAM_CODE");
    task.params.insert("CODE".to_owned(), Default::default());
    task.policy = vec![v1::Param::new("keep_finished", "10000")];
    let id = one.submit(task).await.unwrap().id;
    let mut last = v1::Run::default();
    for (number, code) in [(1, "0"), (2, "1"), (3, "0"), (4, "1")] {
        let trigger = trigger_request(id, vec![v1::Param::new("CODE", code)]);
        one.client.trigger(trigger).await.unwrap();
        last = one.wait_run(id, number).await;
    }
    let delete = |before_unix_ms, state: v1::RunState| v1::DeleteHistoryRequest {
        request: new_request_key(),
        task: task_ref(id),
        before_unix_ms,
        state: state.into(),
        group_key: None,
    };
    let finished = one.call(delete(None, v1::RunState::Finished)).await.unwrap();
    assert_eq!(finished.runs, 2);
    let older = delete(last.ended_at_unix_ms, v1::RunState::Unspecified);
    assert_eq!(one.client.delete_history(older).await.unwrap().into_inner().runs, 1);
    let refused = one.call(delete(None, v1::RunState::Lost)).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
    let request = v1::ListRunsRequest { task: task_ref(id), ..v1::ListRunsRequest::default() };
    let runs = one.client.list_runs(request).await.unwrap().into_inner().runs;
    assert_eq!(runs.iter().map(|run| run.id.unwrap().number).collect::<Vec<_>>(), [4]);
    assert_eq!(one.task(id).await.finished, 2, "counters are not reduced");
    one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_number_of_ended_tasks_is_limited() {
    let mut one = TestNode::start().await;
    one.set_config(&[("keep_ended_tasks", "3")], &[]).await.unwrap();
    let mut last = 0;
    for _ in 0..8 {
        last = one.submit(shell(now(), "true")).await.unwrap().id;
        one.wait_run(last, 1).await;
    }
    let until = Instant::now() + WAIT_TIMEOUT;
    loop {
        let tasks = one.list_tasks().await;
        assert!(tasks.len() >= 3, "{} tasks are left", tasks.len());
        if tasks.len() == 3 {
            assert!(
                tasks.iter().map(|task| task.id).eq(last - 2..=last),
                "the oldest are deleted first"
            );
            break;
        }
        assert!(Instant::now() < until, "{} tasks are left", tasks.len());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn run_awaiting_retry_hides_start_time_and_exit_code_of_last_attempt() {
    let mut one = TestNode::start().await;
    let mut spec = shell(now(), "exit 3");
    spec.policy = vec![v1::Param::new("tries", "2"), v1::Param::new("retry_delay", "1h")];
    let task = one.submit(spec).await.unwrap().id;
    let id = Some(v1::RunId { task, number: 1 });
    let until = Instant::now() + WAIT_TIMEOUT;
    let run = loop {
        let request = v1::GetRunRequest { run: id };
        let run = one.client.get_run(request).await.unwrap().into_inner().run.unwrap();
        if run.pending() == v1::Pending::Delayed {
            break run;
        }
        assert!(Instant::now() < until, "{run:?}");
        tokio::task::yield_now().await;
    };
    assert_eq!((run.started_at_unix_ms, run.ran_ms, run.exit_code), (None, None, None));
    assert!(run.reason.contains("exit code 3"), "{run:?}");
    one.call(v1::CancelRequest { request: None, run: id, only_pending: false }).await.unwrap();
    let run = one.wait_run(task, 1).await;
    assert!(run.started_at_unix_ms.is_some() && run.exit_code == Some(3), "{run:?}");
    assert!(run.ran_ms.is_some_and(|ms| ms < 30_000), "{run:?}");
    one.node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn next_run_of_a_paused_task_is_after_its_pause() {
    let mut one = TestNode::start().await;
    let task = one.submit(shell(every(60_000), "true")).await.unwrap().id;
    let next = |next: Option<v1::NextRun>| match next.unwrap().next {
        Some(v1::next_run::Next::AtUnixMs(at)) => Some(at),
        _ => None,
    };
    let status = one.client.status(v1::StatusRequest {}).await.unwrap().into_inner();
    let tomorrow = status.now_unix_ms + 86_400_000;
    for until in [Some(tomorrow), None] {
        let pause = v1::PauseRequest {
            request: new_request_key(),
            task: task_ref(task),
            until_unix_ms: until,
            note: String::new(),
        };
        let told = next(one.client.pause(pause).await.unwrap().into_inner().next_run);
        let [listed] = &one.list_tasks().await[..] else { panic!("one task") };
        assert_eq!((told, told), (next(one.task(task).await.next_run), next(listed.next_run)));
        assert_eq!(told.is_some(), until.is_some());
        assert!(told.is_none_or(|at| (tomorrow..tomorrow + 60_000).contains(&at)), "{told:?}");
    }
    one.node.stop().await;
}
