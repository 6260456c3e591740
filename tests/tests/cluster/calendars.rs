//! A calendar follows an address: the leader reads it at once, every day, and again after failures.
//! The test sets the nodes' clocks ahead.

use std::time::Duration;

use anyhow::{Result, ensure};
use sched_tests::chaos::shim::{self, Shim};
use sched_tests::cli::{NOT_FOUND, REFUSED};
use sched_tests::cluster::loopback_sites;
use sched_tests::hook::Hook;
use sched_tests::{Cluster, Plan, eventually, scenario};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::text;

/// Time for an election, a comparison of clocks, and the next look for sources that are due.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 24 * 60 * MINUTE_MS;

/// A web server with one page, which changes.
struct CalendarServer {
    url: String,
    answer: watch::Sender<String>,
}

impl CalendarServer {
    async fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}/holidays.ics?key=canary", listener.local_addr()?);
        let (answer, current) = watch::channel(String::new());
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let answer = current.borrow().clone();
                let mut request = [0; 4096];
                // The client may have gone.
                let _ = stream.read(&mut request).await;
                let _ = stream.write_all(answer.as_bytes()).await;
            }
        });
        Ok(Self { url, answer })
    }

    /// Answers with this status, and the headers behind it, from now on.
    fn refuse(&self, status: &str) {
        let answer = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        self.answer.send_replace(answer);
    }

    /// Answers with a calendar of this day from now on.
    fn serve(&self, day: &str) {
        let day = day.replace('-', "");
        let body = format!(
            "BEGIN:VCALENDAR\r\nBEGIN:VEVENT\r\nDTSTART:{day}\r\nEND:VEVENT\r\nEND:VCALENDAR\r\n"
        );
        let head =
            format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close", body.len());
        self.answer.send_replace(format!("{head}\r\n\r\n{body}"));
    }
}

#[test]
fn calendar_syncs_from_its_url_across_leader_changes() {
    scenario(Plan::empty(), Duration::from_secs(360), async |cluster| {
        let page = CalendarServer::start().await?;
        let hook = Hook::start().await?;
        let library = shim::compile_library(cluster.folder())?;
        let shim = Shim::new(cluster.file("clock"))?;
        let mut sites = loopback_sites(3)?;
        for site in &mut sites {
            site.environment = shim.environment(&library);
        }
        cluster.add_initial_nodes(Plan::nodes(3).with_sites(sites).not_started())?;
        cluster.start_all().await?;
        cluster.cli_ok(&["channel", "set", "ops", &hook.url]).await?;
        cluster.cli_ok(&["config", "set", "notify=ops"]).await?;

        // An address that cannot be read is not stored.
        let import = ["calendar", "import", "holidays", "--url", &page.url, "--tz", "UTC"];
        for (status, problem) in [
            ("404 Not Found", "answered 404"),
            (
                "302 Found\r\nLocation: http://169.254.169.254/latest",
                "does not allow requests to 169.254.169.254",
            ),
        ] {
            page.refuse(status);
            let refused = cluster.cli(&import).await?;
            ensure!(!refused.stderr.contains("canary"), "{refused}");
            refused.expect_failure(REFUSED, &[problem])?;
        }
        cluster.cli_fails(&["calendar", "get", "holidays"], NOT_FOUND, &["does not exist"]).await?;
        page.serve("2090-01-01");
        cluster.cli_ok(&import).await?;
        wait_for_calendar(cluster, "2090-01-01", 0).await?;

        page.serve("2090-01-02");
        let mut ahead_ms = DAY_MS + MINUTE_MS;
        advance_clocks(cluster, &shim, ahead_ms).await?;
        wait_for_calendar(cluster, "2090-01-02", 0).await?;

        // A source that fails changes nothing. Each new leader knows when to try again.
        page.refuse("503 Service Unavailable");
        for (failures, pause_ms) in [(1, DAY_MS), (2, 5 * MINUTE_MS), (3, 15 * MINUTE_MS)] {
            ahead_ms += pause_ms + MINUTE_MS;
            advance_clocks(cluster, &shim, ahead_ms).await?;
            let source = wait_for_calendar(cluster, "2090-01-02", failures).await?;
            ensure!(text(&source, "problem")?.contains("answered 503"), "{source}");
        }
        let alarm =
            hook.wait_for_problem("opened cluster:calendar:default/holidays", SYNC_TIMEOUT).await?;
        ensure!(!alarm.body.to_string().contains("canary"), "{alarm:?}");
        let found = cluster.cli(&["check"]).await?.to_string();
        ensure!(found.contains("could not be read from its source since"), "{found}");

        page.serve("2090-01-03");
        advance_clocks(cluster, &shim, ahead_ms + 46 * MINUTE_MS).await?;
        wait_for_calendar(cluster, "2090-01-03", 0).await?;
        Ok(())
    });
}

/// Sets the clocks of all nodes ahead, and lets another node lead, because a leader's time does not
/// jump.
async fn advance_clocks(cluster: &mut Cluster, shim: &Shim, ahead_ms: i64) -> Result<()> {
    shim.set_clock(ahead_ms)?;
    let leader = cluster.kill_leader().await?;
    cluster.start_and_wait(leader).await
}

/// Waits until the calendar has this day, and its source this number of failures. Returns the
/// source.
async fn wait_for_calendar(cluster: &Cluster, day: &str, failures: u32) -> Result<Value> {
    eventually("the calendar follows", SYNC_TIMEOUT, async || {
        let calendar = cluster.json(&["calendar", "get", "holidays"]).await?;
        let source = &calendar["source"];
        ensure!(calendar["days"] == json!([day]) && source["failures"] == failures, "{calendar}");
        Ok(source.clone())
    })
    .await
}
