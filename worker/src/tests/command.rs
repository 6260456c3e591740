use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::{Pid, PidfdFlags, pidfd_open};
use sched_core::access::AllowList;
use sched_core::run::{RunResult, Verdict};
use sched_proto::action::{Action, CommandAction, ProcessLimits};
use sched_supervisor::SUPERVISOR_ARG;

use super::{BaseEnvironment, CommandExecutor};
use crate::output::{OutputLimits, OutputWriter};
use crate::stop::{StopCause, StopRequester, StopUrgency};
use crate::supervisor_client::{ProcessContainment, SupervisorManager};
use crate::tests::{
    RunnerHarness, assignment, command, expect_failure, failure, secret, secrets, shell_assignment,
};
use crate::users::CommandUsers;
use crate::wire::Assignment;

fn command_assignment_with(argv: &[&str], edit: impl FnOnce(&mut CommandAction)) -> Assignment {
    let mut assignment = assignment(1, command(argv));
    let Action::Command(action) = &mut assignment.action else { unreachable!() };
    edit(action);
    assignment
}

fn shell_assignment_with(script: &str, edit: impl FnOnce(&mut CommandAction)) -> Assignment {
    command_assignment_with(&["/bin/sh", "-c", script], edit)
}

fn tail(finished: &RunResult) -> String {
    String::from_utf8_lossy(&finished.output_tail).into_owned()
}

/// Watches a process that is not our child; its end is an event.
fn open_pidfd(pid: &str) -> OwnedFd {
    let pid = Pid::from_raw(pid.trim().parse().unwrap()).unwrap();
    pidfd_open(pid, PidfdFlags::empty()).unwrap()
}

/// Waits for the end of a watched process.
async fn wait_for_exit(pidfd: OwnedFd) {
    #[expect(deprecated, reason = "its successor is unsafe; an `OwnedFd` owns its descriptor")]
    let fd = tokio::io::unix::AsyncFd::with_interest(pidfd, tokio::io::Interest::READABLE).unwrap();
    let _ = tokio::time::timeout(Duration::from_secs(30), fd.readable())
        .await
        .expect("alive after 30 s")
        .unwrap();
}

#[tokio::test]
async fn exit_codes_map_to_verdicts() {
    let delay = Verdict::Snooze { delay_ms: 60_000, reason: "exit code 75".to_owned() };
    let table: [(&str, &[i32], Verdict, i32); 8] = [
        ("exit 0", &[], Verdict::Success, 0),
        ("exit 1", &[], failure("exit code 1"), 1),
        ("exit 3", &[0, 3], Verdict::Success, 3),
        ("exit 0", &[3], failure("exit code 0"), 0),
        ("exit 75", &[], delay, 75),
        ("exit 75", &[75], Verdict::Success, 75),
        ("kill -9 $$", &[], failure("ended by signal 9"), 137),
        ("kill -9 $$", &[137], failure("ended by signal 9"), 137),
    ];

    let bench = RunnerHarness::new();
    for (script, codes, verdict, code) in table {
        let assignment =
            shell_assignment_with(script, |action| action.success_codes = codes.to_vec());
        let result = bench.run(&assignment).await;
        assert_eq!((result.verdict, result.exit_code), (verdict, Some(code)), "{script} {codes:?}");
    }
}

#[tokio::test]
async fn unstartable_command_fails_with_reason() {
    let bench = RunnerHarness::new();
    let missing = bench.run(&assignment(1, command(&["no-such-program", "x"]))).await.verdict;
    assert_eq!(missing, failure("there is no program \"no-such-program\" on this worker"));

    let nothing = bench.run(&assignment(1, command(&[]))).await.verdict;
    assert_eq!(nothing, failure("\"\" cannot be started: no program is named"));

    let zero = bench.run(&assignment(1, command(&["/bin/echo", "a\0b"]))).await;
    assert!(
        matches!(zero.verdict, Verdict::Failure { reason } if reason.contains("cannot be started"))
    );

    let lost = command_assignment_with(&["/bin/true"], |action| {
        action.dir = Some("/no/such/dir".to_owned())
    });
    let lost = bench.run(&lost).await.verdict;
    assert_eq!(
        lost,
        failure(
            "the working directory /no/such/dir does not exist on this worker, or its user \
             cannot reach it"
        )
    );
}

#[tokio::test]
async fn stdout_and_stderr_keep_their_order_in_tail_and_file() {
    let bench = RunnerHarness::new();
    let finished = bench.shell("for i in 1 2 3; do echo out $i; echo err $i >&2; done").await;
    let expected = "out 1\nerr 1\nout 2\nerr 2\nout 3\nerr 3\n";
    assert_eq!(tail(&finished), expected);
    assert_eq!(bench.output(1, 0).await, expected.as_bytes());
}

#[tokio::test]
async fn huge_binary_output_is_bounded() {
    let limits = OutputLimits { attempt_bytes_max: 1024 * 1024, ..OutputLimits::default() };
    let bench = RunnerHarness::with_limits(limits, Duration::from_secs(5));
    let finished = bench.shell("head -c 50000000 /dev/zero; printf '\\377\\000\\376'").await;
    assert_eq!(finished.verdict, Verdict::Success);
    assert_eq!(finished.output_tail.len(), 16 * 1024);
    assert!(finished.output_tail.ends_with(&[255, 0, 254]));
    let end = bench.output(1, 50_000_000).await;
    assert_eq!(end, [255, 0, 254]);
    let kept: u64 = std::fs::read_dir(bench.dir.path().join("output/7/1.1.more"))
        .unwrap()
        .map(|entry| entry.unwrap().metadata().unwrap().len())
        .sum();
    assert!(kept <= 512 * 1024, "{kept}");
}

#[tokio::test]
async fn stdin_is_passed_and_may_stay_unread() {
    let bench = RunnerHarness::new();
    let bytes: Vec<u8> = (0..200_000u32).map(|i| i as u8).collect();
    for (script, expected) in [("wc -c", "200000\n"), ("true", "")] {
        let assignment =
            shell_assignment_with(script, |action| action.stdin = bytes.clone().into());
        let finished = bench.run(&assignment).await;
        assert_eq!(
            (finished.verdict.clone(), tail(&finished).trim()),
            (Verdict::Success, expected.trim())
        );
    }
    assert_eq!(
        tail(&bench.shell("cat; echo end").await),
        "end\n",
        "without input it is empty, not the worker's"
    );
}

/// The time is paused, so that waits for a server that does nothing end at once.
#[tokio::test(start_paused = true)]
async fn start_on_unresponsive_fork_server_is_retried_or_snoozed() {
    // More than the socket's buffer holds.
    let long = "x".repeat(1024 * 1024);
    let killed = "the process that starts commands was killed";
    for (server, variable, expected, is_repeated) in [
        ("exit", "", killed, true),
        // The request itself continues it only once.
        ("kill -STOP $$; kill -STOP $$", "", killed, true),
        ("exec sleep 1000", long.as_str(), "temporarily unavailable", false),
    ] {
        let bench = RunnerHarness::new();
        let dir = bench.dir.path();
        // A shell takes the first argument of a fork server for a script.
        std::fs::write(dir.join(SUPERVISOR_ARG), format!("echo >> servers; {server}\n")).unwrap();

        let grace = Duration::from_secs(5);
        let supervisors =
            SupervisorManager::new("/bin/sh".into(), dir, grace, ProcessContainment::Subreaper)
                .unwrap();
        let users = CommandUsers::in_folder(dir, "/nowhere/x", "me");
        let executor = CommandExecutor::new(
            BaseEnvironment::from_environment(None),
            users,
            supervisors,
            bench.runner.attempt_files.clone(),
            crate::tests::clock(),
        );

        let assignment = command_assignment_with(&["/bin/true"], |action| {
            action.env.insert("LONG".to_owned(), variable.to_owned());
        });
        let mut output = OutputWriter::new(&bench.runner.output, assignment.run, 1);
        let Action::Command(action) = &assignment.action else { panic!("not a command") };
        let outcome = executor
            .run(&assignment, action, &mut StopRequester::new().signal(), &mut output)
            .await;

        let Some(Verdict::Snooze { reason, .. }) = &outcome.verdict else {
            panic!("{server}: {outcome:?}")
        };
        assert!(reason.contains(expected), "{server}: {reason}");
        let servers = std::fs::read_to_string(dir.join("servers")).unwrap_or_default();
        assert_eq!(servers.lines().count() > 1, is_repeated, "{server}");
    }
}

/// A trace context.
const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

#[tokio::test]
async fn environment_has_only_base_task_and_run_variables() {
    let bench = RunnerHarness::new();
    let mut assignment = command_assignment_with(&["/usr/bin/env"], |action| {
        action.env.insert("MINE".to_owned(), "1".to_owned());
        action.env.insert("LANG".to_owned(), "de_DE.UTF-8".to_owned());
        action.env.insert("SCHED_RUN".to_owned(), "forged".to_owned());
    });
    assignment.params = vec![("color".to_owned(), "red".to_owned())];
    assignment.trace = TRACE.parse().ok();

    let finished = bench.run(&assignment).await;
    let mut lines: Vec<String> = tail(&finished).lines().map(str::to_owned).collect();
    lines.sort();

    let trace = format!("TRACEPARENT={TRACE}");
    let result = format!("SCHED_RESULT={}/results/1-0/result", bench.dir.path().display());
    let expected = [
        "HOME=/nowhere/x",
        "LANG=de_DE.UTF-8",
        "LOGNAME=me",
        "MINE=1",
        "PATH=/usr/bin:/bin",
        "SCHED_ATTEMPT=1",
        "SCHED_ATTEMPT_TOKEN=1.0",
        "SCHED_PARAM_color=red",
        &result,
        "SCHED_RUN=7:1",
        "SCHED_RUN_KEY=7:1",
        "SCHED_SCHEDULED_AT=2023-11-14T22:13:19.123Z",
        "SCHED_TASK=7",
        "SHELL=/bin/sh",
        &trace,
        "USER=me",
    ];
    assert_eq!(lines, expected);
}

#[tokio::test]
async fn command_reads_its_inputs_and_its_result_is_masked() {
    let script =
        r#"cd "$SCHED_INPUTS"; { cat plain ..%2Fup %2E%2E; printf %s "$KEY"; } > "$SCHED_RESULT""#;
    let mut assignment = shell_assignment_with(script, |action| {
        action.secret_env.insert("KEY".to_owned(), secret("db", ""));
    });
    assignment.secrets = secrets(&[("db", "correct horse")]);
    let inputs = [("plain", "a"), ("../up", "b"), ("..", "c")];
    assignment.inputs = inputs.map(|(task, result)| (task.to_owned(), result.into())).into();
    let finished = RunnerHarness::new().run(&assignment).await;
    assert_eq!((finished.verdict, finished.result), (Verdict::Success, b"abc***".to_vec()));
}

#[tokio::test]
async fn result_that_is_too_large_or_no_file_fails_the_attempt() {
    for (script, expected) in [
        ("head -c 16385 /dev/zero > $SCHED_RESULT", "more than 16384 bytes"),
        ("ln -sf /etc/passwd $SCHED_RESULT", "cannot be read"),
        ("rm $SCHED_RESULT; mkfifo $SCHED_RESULT", "not a regular file"),
    ] {
        let finished = RunnerHarness::new().shell(script).await;
        assert!(finished.result.is_empty(), "{script}");
        let reason = expect_failure(finished.verdict, script);
        assert!(reason.contains(expected), "{script}: {reason}");
    }
}

#[tokio::test]
async fn cron_rule_forgives_only_a_silent_no_of_a_test() {
    for (script, is_forgiven) in [
        ("test -e /nowhere && true", true),
        ("echo broken; test -e /nowhere", false),
        ("exit 1", false),
        ("exit 137", false),
        ("kill -9 $$", false),
        ("exit 127", false),
        ("echo broken; exit 1", false),
        ("ln -sf /etc/passwd $SCHED_RESULT", false),
    ] {
        let mut assignment = shell_assignment_with(script, |action| {
            action.like_cron = true;
            action.env.insert("MAILTO".to_owned(), String::new());
            action.secret_env.insert("KEY".to_owned(), secret("db", ""));
        });
        // The mask changes the words of the reason, which must not change the verdict.
        assignment.secrets = secrets(&[("db", "exit code")]);

        let verdict = RunnerHarness::new().run(&assignment).await.verdict;
        let is_terminated = matches!(verdict, Verdict::Terminated { .. });
        assert!(!verdict.is_success() && is_terminated == is_forgiven, "{script}: {verdict:?}");
    }
}

#[tokio::test]
async fn secrets_reach_the_process_and_not_its_output() {
    let script =
        "cat > input; echo \"$KEY\" > env; echo \"given: $KEY\"; printf %s \"$KEY\" | base64";
    let mut assignment = shell_assignment_with(script, |action| {
        action.secret_env.insert("KEY".to_owned(), secret("db", ""));
        action.secret_input = Some(secret("file", "begin "));
    });
    assignment.secrets = secrets(&[("db", "correct horse"), ("file", "two\0batteries")]);

    let bench = RunnerHarness::new();
    let finished = bench.run(&assignment).await;
    let read = |file: &str| std::fs::read_to_string(bench.dir.path().join(file)).unwrap();
    assert_eq!(
        (read("env").as_str(), read("input").as_str()),
        ("correct horse\n", "begin two\0batteries")
    );

    let said = tail(&finished);
    assert!(said.starts_with("given: ***\n***") && said.len() < 24, "{said}");
    assert_eq!(bench.output(1, 0).await, said.as_bytes());

    // A value that no variable can hold.
    if let Action::Command(CommandAction { secret_env, .. }) = &mut assignment.action {
        secret_env.insert("KEY".to_owned(), secret("file", ""));
    }
    let reason = expect_failure(bench.run(&assignment).await.verdict, "started with a cut value");
    assert!(reason.contains("secret \"file\" has a zero byte"), "{reason}");
}

#[tokio::test]
async fn current_namespace_rules_are_checked_at_start() {
    let bench = RunnerHarness::new();
    for (program, user, expected) in [
        ("/bin/true", Some("www"), "the user \"www\" or any other"),
        ("/bin/true", Some("root"), "the user \"root\" or any other"),
    ] {
        let mut assignment =
            command_assignment_with(&[program], |action| action.user = user.map(str::to_owned));
        assignment.rules.users = AllowList::from_names::<String>([]);
        let reason = expect_failure(bench.run(&assignment).await.verdict, program);
        assert!(reason.contains(expected), "{reason}");
    }
}

#[tokio::test]
async fn working_directory_is_work_folder_unless_task_sets_one() {
    let bench = RunnerHarness::new();
    let work = bench.dir.path().canonicalize().unwrap();
    for (given, expected) in [(None, work.clone()), (Some("/"), "/".into())] {
        let assignment =
            shell_assignment_with("pwd -P", |action| action.dir = given.map(str::to_owned));
        assert_eq!(tail(&bench.run(&assignment).await).trim(), expected.display().to_string());
    }
}

#[tokio::test]
async fn time_limit_kills_process_group_that_ignores_sigterm() {
    let bench = RunnerHarness::with_limits(OutputLimits::default(), Duration::from_millis(200));
    let mut assignment = shell_assignment(1, "trap '' TERM; sleep 1000 & echo $!; wait; wait");
    assignment.time_limit = Some(Duration::from_secs(3));
    let running = bench.spawn(assignment, StopRequester::new());
    let grandchild = open_pidfd(&String::from_utf8(read_first_line(&bench).await).unwrap());
    let finished = running.await.unwrap();
    assert_eq!(finished.verdict, failure("killed: it ran longer than its time limit of 3s"));
    assert_eq!(finished.exit_code, Some(137));
    wait_for_exit(grandchild).await;
}

/// The first line of run 1, once its attempt has begun.
async fn read_first_line(bench: &RunnerHarness) -> Vec<u8> {
    let run = sched_core::RunId::new(sched_core::TaskId(7), 1);
    loop {
        match bench.runner.output.read(run, 1, 0, 0, Duration::from_secs(30)).await {
            Ok(piece) if piece.data.ends_with(b"\n") => return piece.data.to_vec(),
            _ => tokio::task::yield_now().await,
        }
    }
}

#[tokio::test]
async fn cancelled_process_that_handles_sigterm_keeps_its_exit_code() {
    let bench = RunnerHarness::new();
    let stopper = StopRequester::new();
    let assignment = shell_assignment(
        1,
        "trap 'echo bye; exit 9' TERM; echo ready; while :; do sleep 0.1; done",
    );
    let running = bench.spawn(assignment, stopper.clone());
    assert_eq!(read_first_line(&bench).await, b"ready\n");
    stopper.escalate(StopUrgency::Terminate, StopCause::Cancelled);
    let finished = running.await.unwrap();
    assert_eq!((&finished.verdict, finished.exit_code), (&Verdict::Cancelled, Some(9)));
    let said = tail(&finished);
    assert!(said.starts_with("ready\n") && said.ends_with("bye\n"), "{said}");
}

#[tokio::test]
async fn leftover_group_processes_are_killed_without_blocking_the_run() {
    let bench = RunnerHarness::new();
    let begin = Instant::now();
    let finished = bench.shell("sleep 1000 & echo $!").await;
    assert_eq!(finished.verdict, Verdict::Success);
    assert!(begin.elapsed() < Duration::from_secs(10), "{:?}", begin.elapsed());
    let pid = Pid::from_raw(tail(&finished).lines().next().unwrap().parse().unwrap()).unwrap();
    if let Ok(pidfd) = pidfd_open(pid, PidfdFlags::empty()) {
        wait_for_exit(pidfd).await;
    }
}

#[tokio::test]
async fn process_outside_group_holding_stdout_does_not_block_the_run() {
    let bench = RunnerHarness::new();
    let begin = Instant::now();
    let finished = bench.shell("setsid sleep 1000 & echo $!").await;
    assert_eq!(finished.verdict, Verdict::Success);
    assert!(begin.elapsed() < Duration::from_secs(10), "{:?}", begin.elapsed());
    let pid = Pid::from_raw(tail(&finished).lines().next().unwrap().parse().unwrap()).unwrap();
    assert!(pidfd_open(pid, PidfdFlags::empty()).is_err(), "the supervisor has killed it");
}

#[tokio::test]
async fn process_keeps_running_after_closing_its_output() {
    let bench = RunnerHarness::new();
    let finished = bench.shell("echo before; exec >&- 2>&-; sleep 0.3; exit 4").await;
    assert_eq!((tail(&finished).as_str(), finished.exit_code), ("before\n", Some(4)));
}

/// Runs a script under limits.
async fn run_with_limits(script: &str, limits: ProcessLimits) -> RunResult {
    let assignment = shell_assignment_with(script, |action| action.limits = Some(limits));
    RunnerHarness::new().run(&assignment).await
}

#[tokio::test]
async fn processor_time_is_limited() {
    let limits = ProcessLimits { cpu_s: Some(1), ..ProcessLimits::default() };
    let finished = run_with_limits("while :; do :; done", limits).await;
    assert_eq!(finished.verdict, failure("used up its 1 s of processor time"));
    // A process that will not hear of it is ended by force.
    let finished = run_with_limits("trap : XCPU; while :; do :; done", limits).await;
    assert_eq!(finished.verdict, failure("ended by signal 9"));
}

#[tokio::test]
async fn memory_is_limited() {
    let script = "dd if=/dev/zero of=/dev/null bs=256M count=1 2>&1";
    let limits = ProcessLimits { memory_bytes: Some(64 * 1024 * 1024), ..ProcessLimits::default() };
    let finished = run_with_limits(script, limits).await;
    assert_eq!(finished.verdict, failure("exit code 1"), "{}", tail(&finished));
    assert!(tail(&finished).contains("memory exhausted"), "{}", tail(&finished));
    let finished = run_with_limits(script, ProcessLimits::default()).await;
    assert_eq!(finished.verdict, Verdict::Success, "{}", tail(&finished));
}

#[tokio::test]
async fn open_files_are_limited() {
    let script = "exec 3</dev/null 4</dev/null 5</dev/null 6</dev/null; echo open";
    let limits = ProcessLimits { files: Some(5), ..ProcessLimits::default() };
    let finished = run_with_limits(script, limits).await;
    assert!(matches!(finished.verdict, Verdict::Failure { .. }), "{}", tail(&finished));
    assert!(!tail(&finished).contains("open\n"), "{}", tail(&finished));
    let finished = run_with_limits(script, ProcessLimits::default()).await;
    assert_eq!(finished.verdict, Verdict::Success, "{}", tail(&finished));
}

#[tokio::test]
async fn process_runs_as_requested_user() {
    let as_user = |name: &str| {
        shell_assignment_with("id -un; id -Gn; echo $HOME $USER; pwd", |action| {
            action.user = Some(name.to_owned());
            action.dir = Some("/".to_owned());
        })
    };

    let finished = RunnerHarness::new().run(&as_user("daemon")).await;
    if !rustix::process::geteuid().is_root() {
        let reason = expect_failure(finished.verdict, "ran as another user without the right to");
        assert!(reason.contains("must run as root"), "{reason}");
        return;
    }

    assert_eq!(finished.verdict, Verdict::Success, "{}", tail(&finished));
    assert_eq!(tail(&finished), "daemon\ndaemon\n/usr/sbin daemon\n/\n");

    for name in ["nobody-of-that-name", "4294967295", "4294967296"] {
        let finished = RunnerHarness::new().run(&as_user(name)).await;
        assert_eq!(finished.verdict, failure(&format!("there is no user {name:?} on this worker")));
    }
}

#[tokio::test]
async fn command_runs_as_user_without_home() {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    for (name, expected) in [
        // Its home does not exist.
        ("nobody", "65534 65534 nobody /\n"),
        ("65534", "65534 65534 nobody /\n"),
        // `any` includes no number without an account. The attacks on users have a worker that
        // names one.
        ("4711", ""),
    ] {
        let assignment = shell_assignment_with("echo $(id -u) $(id -G) $USER $(pwd)", |action| {
            action.user = Some(name.to_owned());
        });
        let finished = RunnerHarness::new().run(&assignment).await;
        assert_eq!(tail(&finished), expected, "{name}: {:?}", finished.verdict);
    }
}

#[tokio::test]
async fn inaccessible_working_directory_is_named_in_failure() {
    if !rustix::process::geteuid().is_root() {
        return;
    }

    // Only its owner may enter it.
    let hidden = tempfile::tempdir().unwrap();
    std::fs::set_permissions(hidden.path(), std::os::unix::fs::PermissionsExt::from_mode(0o700))
        .unwrap();
    let hidden = hidden.path().display().to_string();

    let assignment = shell_assignment_with("pwd", |action| {
        action.user = Some("nobody".to_owned());
        action.dir = Some(hidden.clone());
    });
    let reason = expect_failure(RunnerHarness::new().run(&assignment).await.verdict, &hidden);
    assert!(reason.contains(&hidden) && !reason.contains("chmod"), "{reason}");
}

#[tokio::test]
async fn process_has_own_session_and_no_terminal() {
    // Session, terminal and group of its own: fields 6, 7 and 5.
    let finished = RunnerHarness::new().shell("cut -d' ' -f5-7 /proc/$$/stat; echo $$").await;
    let said = tail(&finished);
    let (fields, pid) = said.trim().split_once('\n').unwrap();
    assert_eq!(fields, format!("{pid} {pid} 0"));
}

#[tokio::test]
async fn broken_program_fails_with_specific_hint() {
    use std::os::unix::fs::PermissionsExt;
    let bench = RunnerHarness::new();
    let script = |name: &str, text: &str, mode: u32| {
        let path = bench.dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        path.display().to_string()
    };

    let table = [
        (script("windows", "#!/bin/sh\r\necho\r\n", 0o755), "ends as on Windows"),
        (
            script("windows-env", "#!/usr/bin/env sh\r\necho\r\n", 0o755),
            "#!/usr/bin/env sh, ends as on Windows",
        ),
        (
            script("missing", "#!/no/such/shell -e\n", 0o755),
            "\"/no/such/shell\", named in its first line, is missing",
        ),
        (script("closed", "#!/bin/sh\n", 0o644), "chmod +x"),
        (bench.dir.path().display().to_string(), "is a folder"),
        ("echo hello".to_owned(), "each argument as a word of its own"),
    ];

    for (program, expected) in table {
        let verdict = bench.run(&assignment(1, command(&[&program]))).await.verdict;
        let reason = expect_failure(verdict, &program);
        assert!(reason.contains(expected), "{program}: {reason}");
    }
}

#[test]
fn missing_program_is_reported_despite_inaccessible_path_entries() {
    use super::not_started::{StartPlace, explain_start_error};
    let dir = Path::new("/");
    let path = OsStr::new("/usr/bin");
    let reason =
        explain_start_error("no-such-program", StartPlace { dir, path }, rustix::io::Errno::ACCESS);
    assert_eq!(reason.unwrap(), "there is no program \"no-such-program\" on this worker");
}
