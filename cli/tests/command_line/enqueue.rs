//! Flags of `enqueue` that exclude those tested with the verb, and that none is forgotten.

use sched_core::task::{POLICIES, PolicyField, PolicyValueKind};
use sched_proto::action::{Action, ProcessLimits};

use crate::docs::flags_of_enqueue;
use crate::fixture::Fixture;
use crate::support::run_ok;
use crate::verbs::{command_action, decode_action, enqueue_and_read_spec, http_action};

#[tokio::test]
async fn exdate_calendar_user_and_limit_flags_reach_the_cluster() {
    let cluster = Fixture::start();
    let line = "--rrule FREQ=DAILY --exdate 2027-01-06T00:00:00Z --calendar holidays --calendar \
                freeze --user backup --limit-cpu 90s --limit-memory 64M --limit-files 100 -- ls";
    let spec = enqueue_and_read_spec(&cluster, line).await;
    assert!(spec.schedule.to_string().contains(" -1 dates"), "{}", spec.schedule);
    assert_eq!(spec.bounds.calendars, ["holidays", "freeze"]);
    let command = command_action(&spec);
    let expected =
        ProcessLimits { cpu_s: Some(90), memory_bytes: Some(64 << 20), files: Some(100) };
    assert_eq!((command.user.as_deref(), command.limits), (Some("backup"), Some(expected)));
}

#[tokio::test]
async fn flags_of_taken_over_jobs_reach_the_cluster() {
    let spec = enqueue_and_read_spec(&Fixture::start(), "--like-cron -- ls").await;
    let command = command_action(&spec);
    assert!(command.like_cron);
}

#[tokio::test]
async fn declared_parameters_are_sent_and_shown() {
    let cluster = Fixture::start();
    let line = r#"--manual --params '{"SHOP": {"choices": ["eu", "us"]}}' -- index '{param:SHOP}'"#;
    assert_eq!(enqueue_and_read_spec(&cluster, line).await.params["SHOP"].choices, ["eu", "us"]);
    let shown = run_ok(&cluster, "get 1").await;
    assert!(shown.contains(r#"{"choices":["eu","us"]}"#), "{shown}");
}

#[tokio::test]
async fn secrets_and_files_keep_values_off_the_command_line() {
    let cluster = Fixture::start();
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("value");
    std::fs::write(&file, "from a file\n").expect("written");
    let file = file.display();

    let line = format!(
        "--env 'A=@{file}' --env B=b@c --secret-env PGPASSWORD=db --secret-input sql -- psql"
    );
    let command = command_action(&enqueue_and_read_spec(&cluster, &line).await);
    assert_eq!((command.env["A"].as_str(), command.env["B"].as_str()), ("from a file", "b@c"));
    assert_eq!(command.secret_env["PGPASSWORD"].name, "db");
    assert_eq!(command.secret_input.map(|secret| secret.name).as_deref(), Some("sql"));

    let line = format!(
        "--http http://x --header 'X-Key: @{file}' --secret-header 'Authorization=Bearer {{api}}'"
    );
    let http = http_action(&enqueue_and_read_spec(&cluster, &line).await);
    assert_eq!(http.headers[0].value, "from a file");
    let secret = &http.secret_headers["Authorization"];
    assert_eq!((secret.prefix.as_str(), secret.name.as_str()), ("Bearer ", "api"));

    let shown = run_ok(&cluster, "get 2").await;
    assert!(shown.contains("Authorization=Bearer {api}"), "{shown}");
}

#[tokio::test]
async fn containers_and_jobs_reach_the_cluster() {
    let cluster = Fixture::start();
    let line = "--image alpine --entrypoint /bin/sh --volume /srv:/srv:ro --cpus 0.5 --pull \
                always --network none --privileged -- -c ls";
    let Action::Container(container) = decode_action(&enqueue_and_read_spec(&cluster, line).await)
    else {
        panic!("no container");
    };
    assert_eq!((container.image.as_str(), container.network.as_deref()), ("alpine", Some("none")));
    assert_eq!(
        (container.entrypoint, container.command),
        (vec!["/bin/sh".to_owned()], vec!["-c".to_owned(), "ls".to_owned()])
    );
    assert!(container.privileged && container.volumes.len() == 1 && container.limits.is_some());

    let job = r#"{"spec":{"template":{"spec":{"containers":[{"name":"a","image":"alpine"}]}}}}"#;
    let spec = enqueue_and_read_spec(&cluster, &format!("--kubernetes '{job}'")).await;
    assert!(matches!(decode_action(&spec), Action::Kubernetes(_)), "{:?}", spec.action);
}

#[tokio::test]
async fn task_in_a_queue_is_a_job_only_with_the_flag() {
    let cluster = Fixture::start();
    let plain = enqueue_and_read_spec(&cluster, "--name plain --manual --queue shop").await;
    let job = enqueue_and_read_spec(&cluster, "--name shop.send --manual --queue shop --job").await;
    assert_eq!((plain.action.is_job, job.action.is_job), (false, true));
}

#[tokio::test]
async fn every_policy_has_a_flag_that_reaches_the_cluster() {
    let cluster = Fixture::start();
    let flag = |policy: &PolicyField| match policy.value_kind() {
        PolicyValueKind::Flag => format!("--{} ", policy.name.replace('_', "-")),
        _ => format!("--{} '{}' ", policy.name.replace('_', "-"), policy.example),
    };

    // Some policies exclude each other, and some are only for jobs.
    let task_with = |policy: &PolicyField| match policy.name {
        "overlap" | "group" | "rate" => "--sample ok --name a",
        "concurrency" | "group_key_concurrency" => "--manual --queue q --job --name b",
        "group_key_rate" | "group_key_ordered" => "--manual --queue q --job --name c",
        _ => "--sample ok --name d",
    };
    let mut tasks = std::collections::BTreeMap::<_, Vec<_>>::new();
    for policy in POLICIES {
        tasks.entry(task_with(policy)).or_default().push(policy);
    }

    for (task, policies) in tasks {
        let flags = policies.iter().copied().map(flag).collect::<String>() + task;
        let spec = enqueue_and_read_spec(&cluster, &flags).await;
        for policy in policies {
            assert_eq!(spec.policy.get(policy.name), Some(policy.example), "{}", policy.name);
        }
    }
}

/// A flag without a test may have no effect.
#[test]
fn every_enqueue_flag_is_used_in_a_test() {
    let tests = [include_str!("enqueue.rs"), include_str!("verbs.rs"), include_str!("messages.rs")]
        .concat();
    let used = |flag: &String| {
        let rest = tests.split(flag.as_str()).skip(1);
        rest.map(|rest| rest.chars().next())
            .any(|next| next.is_none_or(|c| c != '-' && !c.is_alphanumeric()))
    };
    let flags = flags_of_enqueue();
    assert!(flags.len() > 70, "{} flags", flags.len());
    let is_policy =
        |flag: &str| POLICIES.iter().any(|policy| flag[2..].replace('-', "_") == policy.name);
    let forgotten: Vec<String> =
        flags.into_iter().filter(|flag| !is_policy(flag) && !used(flag)).collect();
    assert!(forgotten.is_empty(), "{forgotten:?}");
}
