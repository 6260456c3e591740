//! The dashboard in a real browser. The tests are scripts in `tests/browser`; this program gives
//! each of them a cluster.
//!
//! A script asks for what it cannot do itself with lines such as `@kill 0`, `@start 0` and
//! `@leader`, and gets one line as the answer. All else that it prints is shown when it fails.
//! `scripts/setup.sh test` installs what they need.
//!
//! Tier: ci, with browser.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use sched_tests::load::figures;
use sched_tests::{Cluster, Plan, binaries, scenario, tasks};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;

/// Timeout of a short test.
const SHORT_TIMEOUT: Duration = Duration::from_secs(240);
/// Timeout of a proof, and of the check of every page.
const LONG_TIMEOUT: Duration = Duration::from_secs(1800);
/// Nodes need no slots of their own for more than a few runs at once.
const SLOTS: &str = "--slots=16";

/// Whether a tool is there. Its absence is reported, and is an error in CI.
fn is_installed(path: &str) -> Result<bool> {
    let exists = binaries::repository().join(path).exists();
    if !exists {
        let problem =
            format!("NOT RUN: {path} is missing; install it with `scripts/setup.sh test`");
        ensure!(std::env::var("CI").as_deref() != Ok("true"), problem);
        eprintln!("{problem}");
    }
    Ok(exists)
}

/// Runs a script to its end.
async fn run(cluster: &mut Cluster, script: &str) -> Result<()> {
    let top = binaries::repository();
    let tools = top.join(".tools/browser");
    if !is_installed(".tools/browser/node_modules/playwright-core")? {
        return Ok(());
    }
    let mut command = Command::new("node");
    cluster.keys.set_credentials(&mut command);
    let mut child = command
        .arg(top.join("tests/browser").join(script))
        .env("SCHED_ENDPOINT", cluster.endpoints().join(","))
        .env("TEST_NODES", json!(cluster.endpoints()).to_string())
        .env("TEST_CLI", binaries::path("schedcli")?)
        .env("TEST_TOOLS", &tools)
        .env("TEST_FOLDER", cluster.folder())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .kill_on_drop(true)
        .spawn()
        .context("starting node")?;
    let mut answers = child.stdin.take().context("standard input")?;
    let mut lines = BufReader::new(child.stdout.take().context("standard output")?).lines();
    let mut shown = String::new();
    while let Some(line) = lines.next_line().await? {
        match line.strip_prefix('@') {
            Some(wish) => {
                let answer = handle_script_request(cluster, wish)
                    .await
                    .with_context(|| format!("{line}\n{shown}"))?;
                answers.write_all(format!("{answer}\n").as_bytes()).await?;
            }
            None => {
                shown.push_str(&line);
                shown.push('\n');
            }
        }
    }
    let status = child.wait().await?;
    ensure!(status.success(), "{script} ended with {status}:\n{shown}");
    eprint!("{shown}");
    Ok(())
}

/// Does what a script asks for.
async fn handle_script_request(cluster: &mut Cluster, wish: &str) -> Result<String> {
    let (verb, number) = wish.split_once(' ').unwrap_or((wish, "0"));
    let number: usize = number.parse()?;
    match verb {
        "leader" => return Ok(cluster.leader().await?.to_string()),
        "port" => return Ok(sched_tests::ports::free(1)?[0].to_string()),
        "kill" => cluster.kill9(number).await?,
        "start" => cluster.start(number)?,
        "ready" => cluster.wait_until_ready().await?,
        "fail" => {
            return Ok(figures::submit_all(cluster, number, tasks::failing_task)
                .await?
                .to_string());
        }
        _ => bail!("expected leader, port, kill, start, ready or fail"),
    }
    Ok("done".to_owned())
}

fn run_browser_test(nodes: usize, limit: Duration, script: &str) {
    let plan = Plan::nodes(nodes).with_arg(SLOTS);
    scenario(plan, limit, async |cluster| run(cluster, script).await);
}

#[test]
fn pages_show_problems_and_forms_repair_them() {
    run_browser_test(1, SHORT_TIMEOUT, "pages.mjs");
}

#[test]
fn task_form_creates_tasks_and_keeps_what_it_does_not_show() {
    run_browser_test(1, SHORT_TIMEOUT, "editor.mjs");
}

#[test]
fn long_output_opens_at_its_end_and_is_searched_and_downloaded() {
    run_browser_test(1, SHORT_TIMEOUT, "output.mjs");
}

#[test]
fn states_look_different_and_every_page_is_accessible() {
    run_browser_test(1, LONG_TIMEOUT, "looks.mjs");
}

#[test]
fn runner_starts_a_task_with_parameters_and_is_offered_nothing_else() {
    run_browser_test(1, SHORT_TIMEOUT, "runner.mjs");
}

#[test]
fn job_is_paused_slowed_and_retried_by_cause_after_a_bad_deployment() {
    run_browser_test(1, SHORT_TIMEOUT, "jobs.mjs");
}

#[test]
fn flooding_customer_is_found_slowed_and_cancelled_while_the_others_go_on() {
    run_browser_test(1, SHORT_TIMEOUT, "customers.mjs");
}

#[test]
fn steps_are_answered_and_repeated_and_appear_promptly() {
    run_browser_test(1, SHORT_TIMEOUT, "steps.mjs");
}

#[test]
fn tasks_are_shown_and_settled_by_queue() {
    run_browser_test(1, SHORT_TIMEOUT, "queues.mjs");
}

#[test]
fn live_updates_leave_the_user_alone_and_arrive_promptly() {
    run_browser_test(1, SHORT_TIMEOUT, "live.mjs");
}

#[test]
fn logins_and_forms_cannot_be_stolen() {
    run_browser_test(1, SHORT_TIMEOUT, "sessions.mjs");
}

#[test]
fn people_sign_on_through_any_node_and_get_the_roles_of_their_groups() -> Result<()> {
    let sites = sched_tests::cluster::loopback_sites(3)?;
    let plan = Plan::nodes(3)
        .with_option("--web-url", &format!("https://{}", sites[1].client))
        .with_sites(sites);
    scenario(plan, SHORT_TIMEOUT, async |cluster| run(cluster, "sign-on.mjs").await);
    Ok(())
}

#[test]
fn new_user_hears_of_a_failure_and_mends_it_in_the_browser() -> Result<()> {
    if !is_installed(".tools/bin/ntfy")? {
        return Ok(());
    }
    let sites = sched_tests::cluster::loopback_sites(1)?;
    let plan = Plan::nodes(1)
        .with_option("--web-url", &format!("https://{}", sites[0].client))
        .with_sites(sites);
    scenario(plan, SHORT_TIMEOUT, async |cluster| run(cluster, "first-alert.mjs").await);
    Ok(())
}

// Tier: prove, with browser and python.
#[test]
fn people_sign_on_with_django_oauth_toolkit() -> Result<()> {
    if is_installed(".tools/python/bin/python")? {
        run_browser_test(1, SHORT_TIMEOUT, "sign-on-django.mjs");
    }
    Ok(())
}

#[test]
fn wrong_answers_of_a_provider_sign_nobody_on() {
    run_browser_test(1, SHORT_TIMEOUT, "sign-on-attacks.mjs");
}

#[test]
fn dashboard_works_behind_a_proxy_that_strips_a_path_prefix() {
    run_browser_test(1, SHORT_TIMEOUT, "proxy.mjs");
}

#[test]
fn dashboard_without_a_quorum_shows_local_state_promptly() {
    run_browser_test(3, SHORT_TIMEOUT, "quorum.mjs");
}

// Tier: prove, with browser.
#[test]
fn bulk_actions_on_thousands_of_runs_apply_once() {
    run_browser_test(3, LONG_TIMEOUT, "bulk.mjs");
}
