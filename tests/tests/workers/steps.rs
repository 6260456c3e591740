//! Shell scripts with `schedcli step`.

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::process::Signal;
use sched_tests::load::hostile::token;
use sched_tests::{
    Cluster, Plan, Site, Worker, binaries, cli, eventually, ports, procfs, scenario,
};

use crate::lifecycle::start_worker;

const SCENARIO_TIMEOUT: Duration = Duration::from_secs(180);
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Flags for a script that is killed at each gate of [`ORDER`]. Each kill uses a try.
const RETRY_FLAGS: &[&str] = &["--tries", "6", "--retry-delay", "50ms"];

/// Each `gate` records the script's pid, and holds the script after a step until the test opens it.
const ORDER: &str = "set -e
gate() { echo $$ >at-$1; until [ -e open-$1 ]; do sleep 0.05; done; }
receipt=$(schedcli step run charge --keep-result -- \
    sh -c 'echo \"${SCHED_STEP_KEY#$SCHED_RUN}\" >>effects; echo \"r \\\"7\\\"\"')
gate 1
answer=$(schedcli step wait approval --text --timeout 1h --prompt 'Ship it?')
gate 2
schedcli step sleep pause 1s
gate 3
labels=$(printf 'N=1\\n{\"N\": \"2\"}\\n' | schedcli step gather labels label)
gate 4
schedcli step run ship -- echo $receipt $answer $labels >>effects
gate 5
printf %s \"$receipt $answer\" >\"$SCHED_RESULT\"
";

/// Creates the task `label`, which the task `order` may start. It fails for `N=0`.
async fn create_subtask(cluster: &Cluster) -> Result<()> {
    let flags = [
        "--name",
        "label",
        "--manual",
        "--label",
        "subtask-of=order",
        "--params",
        r#"{"N": {"default": "9"}}"#,
    ];
    cluster
        .enqueue_script(&flags, "[ $SCHED_PARAM_N != 0 ] && echo L$SCHED_PARAM_N >$SCHED_RESULT")
        .await
        .map(drop)
}

/// Returns the pid of the last process that has reached a gate.
fn read_pid_at_gate(cluster: &Cluster, gate: u32) -> Result<u32> {
    Ok(fs::read_to_string(cluster.file(&format!("at-{gate}")))?.trim().parse()?)
}

/// Kills the script at a closed gate, and waits until a new process has reached the same gate.
async fn replace_script_process(cluster: &Cluster, gate: u32) -> Result<()> {
    let killed = read_pid_at_gate(cluster, gate)?;
    procfs::send_signal(killed, Signal::KILL)?;
    eventually(&format!("a new process reaches gate {gate}"), EVENT_TIMEOUT, async || {
        ensure!(read_pid_at_gate(cluster, gate)? != killed);
        Ok(())
    })
    .await
}

async fn wait_until_suspended(cluster: &Cluster, run: &str) -> Result<()> {
    cluster
        .wait_for_json("it is suspended", &["get", run], EVENT_TIMEOUT, |run| {
            run["pending"] == "suspended"
        })
        .await?;
    Ok(())
}

async fn expect_effects(cluster: &Cluster, run: &str, state: &str, expected: &str) -> Result<()> {
    cluster.wait_for_state(run, state, EVENT_TIMEOUT).await?;
    let effects = fs::read_to_string(cluster.file("effects"))?;
    ensure!(effects == expected, "expected {expected:?}, got {effects:?}");
    Ok(())
}

/// Runs [`ORDER`], and calls `disturb` after each step.
async fn run_order(
    cluster: &mut Cluster,
    flags: &[&str],
    mut disturb: impl AsyncFnMut(&mut Cluster, u32) -> Result<()>,
) -> Result<()> {
    create_subtask(cluster).await?;
    fs::write(cluster.file("script"), ORDER)?;
    let run = cluster
        .enqueue_script(&[flags, &["--name", "order"]].concat(), r#"eval "$(cat script)""#)
        .await?;
    for gate in 1..=5 {
        eventually(&format!("the script reaches gate {gate}"), EVENT_TIMEOUT, async || {
            read_pid_at_gate(cluster, gate)
        })
        .await?;
        disturb(cluster, gate).await?;
        fs::write(cluster.file(&format!("open-{gate}")), "")?;
        if gate == 1 {
            wait_until_suspended(cluster, &run).await?;
            cluster.cli_ok(&["answer", &run, "approval", "\"yes\""]).await?;
        }
    }
    expect_effects(cluster, &run, "FINISHED", "/charge\nr \"7\" yes L1 L2\n").await?;
    let shown = cluster.wait_for_state(&run, "FINISHED", EVENT_TIMEOUT).await?;
    ensure!(shown["result"] == "r \"7\" yes", "{shown}");
    Ok(())
}

#[test]
fn script_runs_each_step_once() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        run_order(cluster, &[], async |_, _| Ok(())).await
    });
}

#[test]
fn script_has_the_same_effects_with_a_new_process_after_each_step() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        run_order(cluster, RETRY_FLAGS, async |cluster, gate| {
            replace_script_process(cluster, gate).await
        })
        .await
    });
}

/// The script's own process survives here, and must reach each new worker with its old ticket.
#[test]
fn script_has_the_same_effects_with_a_new_worker_process_after_each_step() {
    scenario(Plan::nodes(1).with_option("--slots", "0"), SCENARIO_TIMEOUT, async |cluster| {
        let mut worker = Worker::new(cluster, "w", &[]);
        // The path is too long for the address of a socket.
        worker.data = cluster.file(&"w".repeat(120));
        worker.token = Some(token(cluster, "worker", |_| {}).await?);
        worker.start(cluster)?;
        run_order(cluster, &[], async |cluster, gate| {
            worker.kill9(cluster).await?;
            fs::write(cluster.file(&format!("open-{gate}")), "")?;
            worker.start(cluster)
        })
        .await
    });
}

#[test]
fn script_has_the_same_effects_with_a_new_leader_after_each_step() {
    scenario(Plan::nodes(3).with_option("--slots", "0"), SCENARIO_TIMEOUT, async |cluster| {
        let _worker = start_worker(cluster, "w", &[]).await?;
        run_order(cluster, &[], async |cluster, gate| {
            let leader = cluster.leader().await?;
            cluster.kill9(leader).await?;
            fs::write(cluster.file(&format!("open-{gate}")), "")?;
            cluster.start_and_wait(leader).await
        })
        .await
    });
}

#[test]
fn script_has_the_same_effects_with_a_new_text_after_each_step() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        run_order(cluster, RETRY_FLAGS, async |cluster, gate| {
            // The new text adds a step, and its `charge` would return another receipt.
            let text = format!(
                "schedcli step run new-{gate} -- touch new-{gate}\n{}",
                ORDER.replace('7', "8")
            );
            fs::write(cluster.file("script"), text)?;
            replace_script_process(cluster, gate).await?;
            ensure!(
                cluster.file(&format!("new-{gate}")).exists(),
                "the old text has reached gate {gate}"
            );
            Ok(())
        })
        .await
    });
}

#[test]
fn retry_continues_at_the_failed_step_or_at_the_named_one() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let script = concat!(
            "set -e; for n in a b c d; do ",
            r#"schedcli step run $n -- sh -c "printf $n; [ ! -e broken-$n ]"; done >>effects"#,
        );
        fs::write(cluster.file("broken-c"), "")?;
        let run = cluster.enqueue_script(&[], script).await?;
        expect_effects(cluster, &run, "FAILED", "abc").await?;
        cluster.cli_ok(&["retry", &run]).await?;
        expect_effects(cluster, &run, "FAILED", "abcc").await?;
        fs::remove_file(cluster.file("broken-c"))?;
        cluster.cli_ok(&["retry", &run, "--from", "b"]).await?;
        expect_effects(cluster, &run, "FINISHED", "abccbcd").await
    });
}

#[test]
fn open_wait_suspends_every_kind_of_command_even_without_set_e() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let script =
            "schedcli step wait approval --timeout 1h; schedcli step run ship -- touch shipped";
        for flags in ["--like-cron --snooze-max 59s", "--success-code 75"] {
            let run = cluster.enqueue_script(&flags.split(' ').collect::<Vec<_>>(), script).await?;
            wait_until_suspended(cluster, &run).await?;
        }
        let swallowed = cluster.enqueue_script(&[], &format!("{script}; true")).await?;
        wait_until_suspended(cluster, &swallowed).await?;
        ensure!(!cluster.file("shipped").exists());
        Ok(())
    });
}

#[test]
fn suspension_runs_no_trap_or_later_command_and_lets_a_running_step_end() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let script = r#"
            trap 'echo rollback >>effects' ERR
            trap 'echo exit >>effects' EXIT
            schedcli step run slow -- sh -c 'touch began; sleep 1; echo slow >>effects' &
            until [ -e began ]; do sleep 0.05; done
            schedcli step sleep settle 7d | cat || echo failed >>effects
            echo verify >>effects"#;
        fs::write(cluster.file("script"), script)?;
        let run = cluster.enqueue_script(&[], "bash script").await?;

        wait_until_suspended(cluster, &run).await?;
        cluster.cli_ok(&["wake", &run, "settle"]).await?;
        expect_effects(cluster, &run, "FINISHED", "slow\nverify\nexit\n").await
    });
}

#[test]
fn script_that_has_handled_a_failed_step_takes_the_same_way_again() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let script = "schedcli step run ship -- sh -c 'echo ship >>effects; exit 7' || {
                code=$?
                schedcli step run refund -- sh -c 'echo refund >>effects'
                schedcli step sleep settle 1s
                exit $code
            }";
        let run = cluster.enqueue_script(&[], script).await?;

        expect_effects(cluster, &run, "FAILED", "ship\nrefund\n").await?;
        cluster.cli_fails(&["retry", &run], cli::REFUSED, &["--from \"ship\""]).await
    });
}

#[test]
fn misused_step_fails_the_run_whatever_the_script_makes_of_its_exit_code() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        for (step, message) in [
            ("schedcli step run a -- true; schedcli step run a -- true", "the name is used twice"),
            ("schedcli step wait a --timeout 1h --promt Ship?", "--promt"),
            ("timeout 600 schedcli step wait a --timeout 1h", "`timeout` does not count"),
            ("schedcli step run a --keep-result -- seq 200000 >/dev/null", "has succeeded, but"),
            ("schedcli step run a -- sh -c 'kill -9 $PPID'; schedcli step run b -- true", ""),
        ] {
            let run = cluster.enqueue_script(&[], &format!("{step}; touch shipped")).await?;
            cluster.wait_for_state(&run, "FAILED", EVENT_TIMEOUT).await?;

            let output = cluster.cli_ok(&["logs", &run]).await?;
            ensure!(output.contains(message) && !cluster.file("shipped").exists(), "{output}");
        }

        let unfinished = "schedcli step run a -- sh -c 'kill -9 $PPID'; true";
        let run = cluster.enqueue_script(&[], unfinished).await?;
        cluster.wait_for_state(&run, "FAILED", EVENT_TIMEOUT).await.map(drop)
    });
}

#[test]
fn steps_hold_no_secret_of_their_command() {
    const SECRET: &str = "correct-horse-battery";

    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let set = cluster.cli_with_input(&["secret", "set", "db"], Some(SECRET.as_bytes()));
        set.await?.expect_success()?;

        for (step, state) in [
            (r#"run url --keep-result -- echo "password=$PW""#, "FAILED"),
            (r#"run "$PW" -- true"#, "FAILED"),
            (r#"gather all other "P=$PW""#, "FAILED"),
            (r#"wait ok --timeout 1s --default yes --prompt "Migrate $PW?""#, "FINISHED"),
        ] {
            let script = format!("schedcli step {step}");
            let run = cluster.enqueue_script(&["--secret-env", "PW=db"], &script).await?;
            let shown = cluster.wait_for_state(&run, state, EVENT_TIMEOUT).await?.to_string();

            let says_why = shown.contains("a secret") || shown.contains("Migrate ***?");
            ensure!(says_why && !shown.contains(SECRET), "{shown}");
        }
        Ok(())
    });
}

#[test]
fn starter_can_neither_approve_nor_erase_a_no() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let flags = ["--name", "deploy", "--manual", "--no-self-approval"];
        let script = "schedcli step wait approval --timeout 1h";
        cluster.enqueue_script(&flags, script).await?;

        let runner = token(cluster, "runner", |_| {}).await?;
        let as_runner = async |words: &[&str]| cluster.cli_as(&runner, words).await;

        as_runner(&["run", "deploy"]).await?.expect_success()?;
        wait_until_suspended(cluster, "deploy:1").await?;
        let refused = as_runner(&["answer", "deploy", "approval", "yes"]).await?;
        ensure!(refused.stderr.contains("someone else must decide"), "{refused:?}");

        cluster.cli_ok(&["answer", "deploy", "approval", "no"]).await?;
        cluster.wait_for_state("deploy:1", "FAILED", EVENT_TIMEOUT).await?;
        let refused = as_runner(&["retry", "deploy:1", "--from", "approval"]).await?;
        ensure!(refused.stderr.contains("someone else must decide"), "{refused:?}");

        let log = cluster.cli_ok(&["audit"]).await?;
        ensure!(log.contains(r#"answer "approval": no"#), "{log}");
        Ok(())
    });
}

#[test]
fn repeated_name_changes_no_step() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let run = cluster
            .enqueue_script(&[], "schedcli step run a -- false; schedcli step run a -- true")
            .await?;
        cluster.wait_for_state(&run, "FAILED", EVENT_TIMEOUT).await?;
        let explained = cluster.cli_ok(&["explain", &run]).await?;
        ensure!(explained.contains("Step \"a\" has failed (exit code 1)"), "{explained}");
        Ok(())
    });
}

#[test]
fn failed_steps_have_exit_codes_and_messages() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let outside = cli::run_without_cluster(&["step", "sleep", "a", "1s"]).await?;
        outside.expect_failure(cli::USAGE, &["only in a task's command"])?;
        create_subtask(cluster).await?;
        let mut runs = Vec::new();
        for (name, step, code, message) in [
            (
                "code",
                "run a -- sh -c 'echo oops >&2; exit 7'",
                7,
                "oops\nschedcli: warning: step \"a\" has failed",
            ),
            ("missing", "run a -- no-such-program", 2, "no-such-program"),
            ("nested", "run a -- schedcli step run b -- true", 2, "another step"),
            ("late", "wait a --timeout 1s", 124, "timed out"),
            ("declined", "wait a --timeout 1s --default false", 1, "rejected"),
            ("unclear", "wait a --timeout 1s --default nope", 1, "rejected"),
            ("order", "gather a label N=1 N=0 N=3", 1, "L1\n\nschedcli: warning: item 2"),
        ] {
            runs.push((
                cluster.enqueue_script(&["--name", name], &format!("schedcli step {step}")).await?,
                code,
                message,
            ));
        }
        for (run, code, message) in runs {
            let shown = cluster.wait_for_state(&run, "FAILED", EVENT_TIMEOUT).await?;
            let output = cluster.cli_ok(&["logs", &run]).await?;
            ensure!(
                shown["exit_code"] == code && output.contains(message),
                "{message}: {shown} {output}"
            );
        }
        Ok(())
    });
}

#[test]
fn script_has_its_files_and_steps_although_programs_and_data_are_in_a_closed_folder() {
    scenario(Plan::empty(), SCENARIO_TIMEOUT, async |cluster| {
        // A clone in the home folder of root. Only a node that runs as root starts commands as
        // others.
        let closed = cluster.file("closed");
        fs::DirBuilder::new().mode(0o700).create(&closed)?;
        for program in ["schednode", "sched-supervise-8", "schedcli"] {
            fs::copy(binaries::path(program)?, closed.join(program))?;
        }

        let ports = ports::free(2)?;
        let mut site =
            Site::new(format!("127.0.0.1:{}", ports[0]), format!("127.0.0.1:{}", ports[1]));
        site.data = Some(closed.join("data"));
        let start_the_copy = format!("shift; exec {:?} \"$@\"", closed.join("schednode"));
        site.prefix = ["/bin/sh", "-c", &start_the_copy, "sh"].map(str::to_owned).to_vec();
        cluster.add_initial_nodes(Plan::nodes(1).with_sites(vec![site]).not_started())?;
        cluster.start_and_wait(0).await?;

        let giver = concat!(
            r#"set -e; cd "$HOME"; "#,
            r#"schedcli step run give --keep-result -- printf 42 >"$SCHED_RESULT""#,
        );
        let taker = r#"cat "$SCHED_INPUTS/giver" >effects"#;
        cluster.enqueue_script(&["--name", "giver", "--manual"], giver).await?;
        let taken = cluster.enqueue_script(&["--after", "giver"], taker).await?;
        cluster.cli_ok(&["run", "giver", "--wait"]).await?;
        expect_effects(cluster, &taken, "FINISHED", "42").await
    });
}

#[test]
fn new_script_can_tell_that_a_run_is_past_its_new_step() {
    const OLD: &str = "schedcli step run charge -- true
schedcli step wait approval --timeout 1h";
    const NEW: &str = "schedcli step run charge -- true
if schedcli step patched welcome-added; then schedcli step run welcome -- echo $1 >>effects; fi
schedcli step wait approval --timeout 1h";

    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let mut runs = Vec::new();
        for (name, script) in [("old", OLD), ("new", NEW)] {
            fs::write(cluster.file("job.sh"), script)?;
            let run = cluster.enqueue_script(&[], &format!("sh -e job.sh {name}")).await?;
            wait_until_suspended(cluster, &run).await?;
            runs.push(run);
        }

        for run in &runs {
            cluster.cli_ok(&["answer", run, "approval", "yes"]).await?;
            cluster.wait_for_state(run, "FINISHED", EVENT_TIMEOUT).await?;
        }
        ensure!(fs::read_to_string(cluster.file("effects"))? == "new\n");
        Ok(())
    });
}
