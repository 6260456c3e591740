//! Texts and sessions of the dashboard. `tests/browser` tests it in a browser.

use anyhow::{Context, Result, ensure};
use sched_tests::{Cluster, Plan, eventually, http, scenario};
use sched_trust::{CLUSTER_TLS_SERVER_NAME, Token};

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, rows, text};

/// The media type of forms.
pub(crate) const FORM_CONTENT_TYPE: &str = "content-type: application/x-www-form-urlencoded";

/// Waits until the first page lists missed starts with all of these texts.
async fn wait_for_missed_starts_section(cluster: &Cluster, texts: &[&str]) -> Result<()> {
    eventually("the first page tells of missed starts", EVENT_TIMEOUT, async || {
        let (_, page) = cluster.nodes[0].get("/ui/now").await?;
        let section = page.split("<section id=\"paused\"").nth(1);
        let section = section.and_then(|rest| rest.split("</section>").next());
        let section = section.context("no such section")?;
        ensure!(texts.iter().all(|text| section.contains(text)), "{texts:?}: {section}");
        Ok(())
    })
    .await
}

#[test]
fn starts_missed_during_a_pause_appear_on_the_home_page() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let line = ["--name", "sync-stock", "--every", "1s", "--sample", "ok"];
        let id = cluster.enqueue(&line).await?;
        let pause = ["pause", "sync-stock", "--note", "stock-taking"];
        cluster.cli_ok(&pause).await?;
        let resume = format!("\"resume {id}\"");
        wait_for_missed_starts_section(cluster, &["sync-stock", "paused: stock-taking", &resume])
            .await?;
        // The pause is intended, so its missed starts need no attention.
        let (_, page) = cluster.nodes[0].get("/ui/now").await?;
        ensure!(page.contains("The scheduler is healthy."), "{page}");
        cluster.cli_ok(&["resume", "sync-stock"]).await?;
        let repair = format!("\"backfill {id} ");
        wait_for_missed_starts_section(cluster, &["sync-stock", "paused: stock-taking", &repair])
            .await?;

        // A start that was made up for stays so when its run is deleted.
        let ledger = cluster.json(&["ledger", "sync-stock"]).await?;
        let missed = rows(&ledger)?.iter().find(|line| line["fact"] == "missed");
        let missed = missed.context("no missed starts")?;
        let last = text(missed, "last").or_else(|_| text(missed, "scheduled_at"))?;
        let made = cluster.json(&["backfill", "sync-stock", "--from", last, "--to", last]).await?;
        cluster.wait_for_state(text(&made[0], "run")?, "FINISHED", EVENT_TIMEOUT).await?;
        cluster.cli_ok(&["delete-history", "sync-stock", "--state", "finished", "--yes"]).await?;
        // Viewers of one address share a page for a second, so this one has an address of its own.
        let (_, page) = cluster.nodes[0].get("/ui/now?tz=UTC").await?;
        ensure!(page.contains("The scheduler is healthy."), "{page}");
        ensure!(!page.contains("paused: stock-taking"), "{page}");
        Ok(())
    });
}

/// Sends a request as a browser that has no token.
async fn browse(
    cluster: &Cluster,
    node: usize,
    target: (&str, &str),
    headers: &[&str],
    form: &str,
) -> Result<http::Response> {
    let client = &cluster.nodes[node].client;
    let trusted = cluster.keys.admin().cluster;
    http::call(client, None, trusted, target, headers, form).await
}

/// Logs in at a name of the first node. Returns the cookie that the browser gets, and the header
/// with which it is sent back.
async fn log_in(cluster: &Cluster, host: &str) -> Result<(String, String)> {
    let once = cluster.json(&["token", "create", "ann", "--role", "submitter"]).await?;
    let form = format!("token={}", text(&once, "token")?);
    let host = format!("host: {host}");
    let answer = browse(cluster, 0, ("POST", "/login"), &[FORM_CONTENT_TYPE, &host], &form).await?;
    ensure!(answer.status == 303, "{answer:?}");
    let cookie = answer.header("set-cookie").context("no cookie")?;
    let pair = cookie.split(';').next().unwrap_or_default();
    Ok((cookie.to_owned(), format!("cookie: {pair}")))
}

/// Returns a hidden field of the forms on a page.
pub(crate) fn field<'a>(page: &'a str, name: &str) -> Result<&'a str> {
    let rest = page.split(&format!("name=\"{name}\" value=\"")).nth(1);
    let value = rest.and_then(|rest| rest.split('"').next());
    value.with_context(|| format!("no field {name} in {page}"))
}

#[test]
fn a_logout_ends_the_session_on_every_node() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let (_, cookie) = log_in(cluster, CLUSTER_TLS_SERVER_NAME).await?;
        let page = browse(cluster, 2, ("GET", "/ui/now"), &[&cookie], "").await?;
        ensure!(page.status == 200, "{page:?}");
        let form =
            format!("key={}&proof={}", field(&page.body, "key")?, field(&page.body, "proof")?);
        let answer =
            browse(cluster, 1, ("POST", "/logout"), &[FORM_CONTENT_TYPE, &cookie], &form).await?;
        ensure!(answer.status == 303 && answer.header("location") == Some("login"), "{answer:?}");
        for node in 0..cluster.nodes.len() {
            let page = browse(cluster, node, ("GET", "/ui/now"), &[&cookie], "").await?;
            let login = page.header("location").unwrap_or_default();
            ensure!(page.status == 303 && login.contains("/login?"), "node {node}: {page:?}");
        }
        Ok(())
    });
}

#[test]
fn rate_limited_page_has_a_retry_after_header() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        // A page needs several calls.
        let create = ["token", "create", "wall", "--program", "--role=viewer", "--rate=1"];
        let created = cluster.json(&create).await?;
        let token: Token = text(&created, "token")?.parse()?;
        let client = &cluster.nodes[0].client;
        let trusted = cluster.keys.admin().cluster;
        let page = http::call(client, Some(&token), trusted, ("GET", "/ui/now"), &[], "").await?;
        let retry_after = page.header("retry-after");
        ensure!(page.status == 429 && retry_after == Some("1"), "{page:?}");
        Ok(())
    });
}

/// Two clusters can share a host, each below a path that its proxy removes.
#[test]
fn session_cookie_is_scoped_to_the_proxy_path() {
    let plan = Plan::nodes(1)
        .with_arg("--web-url=https://example.org/sched")
        .with_arg("--web-names=example.org");
    scenario(plan, SCENARIO_TIMEOUT, async |cluster| {
        for (host, name, path, first) in [
            ("example.org", "__Secure-sched=", "; Path=/sched/;", "/sched/ui/now"),
            (CLUSTER_TLS_SERVER_NAME, "__Host-sched=", "; Path=/;", "ui/now"),
        ] {
            let named = format!("host: {host}");
            let begin = browse(cluster, 0, ("GET", "/"), &[&named], "").await?;
            ensure!(begin.header("location") == Some(first), "{begin:?}");
            let (set, cookie) = log_in(cluster, host).await?;
            ensure!(set.starts_with(name) && set.contains(path), "{set}");
            let page = browse(cluster, 0, ("GET", "/ui/now"), &[&named, &cookie], "").await?;
            ensure!(page.status == 200, "{page:?}");
        }
        Ok(())
    });
}

#[test]
fn page_of_a_parent_lists_its_children_which_link_back() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let (parent, workers) = crate::run_on_each_node(cluster).await?;
        let (task, _) = parent.split_once(':').context("no run")?;
        // A page shows what its node has applied.
        eventually("the page lists the finished children", EVENT_TIMEOUT, async || {
            let (_, page) = cluster.nodes[0].get(&format!("/ui/runs/{parent}")).await?;
            let section = page.split("<section id=\"children\">").nth(1);
            let section = section.and_then(|rest| rest.split("</section>").next());
            let rows: Vec<&str> =
                section.context("no such section")?.split("<dt>").skip(1).collect();
            ensure!(rows.len() == workers.len(), "{rows:?}");
            for ((row, worker), number) in rows.iter().zip(&workers).zip(2..) {
                let is_linked = row.contains(&format!("runs/{task}:{number}\""));
                ensure!(
                    row.starts_with(&format!("{worker}<dd>"))
                        && is_linked
                        && row.contains("FINISHED"),
                    "{row}"
                );
            }
            Ok(())
        })
        .await?;
        let (_, page) = cluster.nodes[0].get(&format!("/ui/runs/{task}:2")).await?;
        ensure!(
            page.contains(&format!("runs/{parent}\""))
                && !page.contains("<section id=\"children\">"),
            "{page}"
        );
        Ok(())
    });
}

#[test]
fn workers_that_only_make_backups_are_not_counted_or_shown() {
    scenario(Plan::nodes(1).with_arg("--allow-actions=none"), SCENARIO_TIMEOUT, async |cluster| {
        cluster
            .wait_for_json("the worker", &["workers"], EVENT_TIMEOUT, |list| {
                list[0]["state"] == "CONNECTED"
            })
            .await?;
        let status = cluster.json(&["status"]).await?;
        ensure!(status["workers"] == 0, "{status}");
        let (_, page) = cluster.nodes[0].get("/ui/workers").await?;
        ensure!(page.contains("No worker is connected."), "{page}");
        Ok(())
    });
}

#[test]
fn failing_task_leads_the_page_tasks_and_stays_off_the_page_cluster() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        cluster
            .enqueue(&["--name", "archive", "--manual", "--require", "host=web1", "--sample", "ok"])
            .await?;
        cluster.enqueue(&["--name", "zip-logs", "--manual", "--sample", "fail"]).await?;
        ensure!(cluster.cli(&["run", "zip-logs", "--wait"]).await?.code == 1);
        for (path, first, second) in [
            ("/ui/tasks", "zip-logs", "archive"),
            ("/ui/tasks?sort=host", "<td>web1", "zip-logs"),
            ("/ui/cluster", "id=\"nodes\">", "Shut the scheduler down"),
        ] {
            let (_, page) = cluster.nodes[0].get(path).await?;
            ensure!(
                page.find(first).context(first)? < page.find(second).context(second)?,
                "{page}"
            );
            ensure!(!page.contains(">failing</span>"), "{page}");
        }
        Ok(())
    });
}

#[test]
fn page_tasks_does_not_deny_tasks_without_a_name() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        cluster.enqueue(&["--in", "1h", "--sample", "ok"]).await?;

        let (_, page) = cluster.nodes[0].get("/ui/tasks").await?;
        ensure!(page.contains("The other tabs also list tasks without one."), "{page}");

        let (_, page) = cluster.nodes[0].get("/ui/tasks?show=due").await?;
        ensure!(!page.contains("card empty"), "{page}");
        Ok(())
    });
}
