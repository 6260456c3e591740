//! People and links choose neither a name nor a text. `tests/browser/sign-on-attacks.mjs` has the
//! wrong answers of providers.
//!
//! Tier: ci, with browser.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use sched_tests::http::{self, Response};
use sched_tests::{Cluster, Plan, binaries, scenario};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, words};

/// A provider with one person, `u17`. Her address is not verified at the first sign-on, and changes
/// with each further one.
const PROVIDER: &str = "
const server = new (require('oauth2-mock-server').OAuth2Server)();
let count = 0;
server.service.on('beforeAuthorizeRedirect', () => count++);
server.service.on('beforeTokenSigning', ({ payload }) => Object.assign(payload, {
  sub: 'u17', staff: true, preferred_username: 'boss@example.org', \
      email: `ann${count}@example.org`, email_verified: count > 1,
}));
server.issuer.keys.generate('RS256').then(() => server.start(0, '127.0.0.1'))\
    .then(() => console.log(server.address().port));";

/// Starts the provider, and lets its people in.
async fn start_provider(cluster: &Cluster) -> Result<Child> {
    let mut provider = Command::new("node")
        .args(["-e", PROVIDER])
        .current_dir(binaries::repository().join(".tools/browser"))
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("starting node; run `scripts/setup.sh test`")?;
    let port =
        BufReader::new(provider.stdout.take().context("its output")?).lines().next_line().await?;
    let port = port.context("the provider has ended")?;
    cluster
        .cli_ok(&words(&format!("sso set co --issuer http://localhost:{port} --client-id sched")))
        .await?;
    cluster.cli_ok(&words("sso allow co staff=true --role viewer")).await?;
    Ok(provider)
}

async fn open_page(cluster: &Cluster, query: &str, cookie: &str) -> Result<Response> {
    let target = format!("/sign-on/co?{query}");
    let cookie = format!("Cookie: {cookie}");
    http::call(
        &cluster.nodes[0].client,
        None,
        cluster.keys.admin().cluster,
        ("GET", &target),
        &[&cookie],
        "",
    )
    .await
}

/// Begins a sign-on. Returns its cookie, and the query with which the provider sends the browser
/// back.
async fn begin(cluster: &Cluster, query: &str) -> Result<(String, String)> {
    let page = open_page(cluster, &format!("moved=1&{query}"), "none=1").await?;
    let cookie = page.header("set-cookie").and_then(|cookie| cookie.split(';').next());
    let target = page
        .header("location")
        .and_then(|url| url.strip_prefix("http://localhost:")?.split_once('/'));
    let (cookie, (port, path)) = cookie.zip(target).with_context(|| format!("{page:?}"))?;
    let request =
        format!("GET /{path} HTTP/1.1\r\nHost: localhost:{port}\r\nConnection: close\r\n\r\n");
    let answer = String::from_utf8(
        http::send(TcpStream::connect(format!("127.0.0.1:{port}")).await?, &request).await?,
    )?;
    let back = answer.lines().find_map(|line| line.strip_prefix("Location: ")?.split_once('?'));
    Ok((cookie.to_owned(), back.with_context(|| answer.clone())?.1.to_owned()))
}

/// Signs on, and returns the address of the next page.
async fn sign_on(cluster: &Cluster, query: &str) -> Result<String> {
    let (cookie, back) = begin(cluster, query).await?;
    let page = open_page(cluster, &back, &cookie).await?;
    Ok(page.header("location").with_context(|| format!("{page:?}"))?.to_owned())
}

#[test]
fn person_has_a_verified_name_and_is_revoked_under_all_names() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let _provider = start_provider(cluster).await?;
        for (revoked, expected) in [
            ("co:ann2@example.org", ["co:u17", "co:ann2@example.org"]),
            ("co:u17", ["co:ann3@example.org", "co:ann4@example.org"]),
        ] {
            sign_on(cluster, "").await?;
            sign_on(cluster, "").await?;
            let tokens = cluster.json(&["token", "list"]).await?;
            ensure!(
                tokens[0]["name"] == expected[0] && tokens[1]["name"] == expected[1],
                "{tokens}"
            );
            cluster.cli_ok(&["token", "revoke", "--name", revoked]).await?;
            ensure!(cluster.count(&["token", "list"]).await? == 0, "{revoked}");
        }
        Ok(())
    });
}

#[test]
fn link_cannot_put_its_text_on_the_login_page() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let _provider = start_provider(cluster).await?;
        let (cookie, back) = begin(cluster, "").await?;
        for (state, is_shown) in [("", false), ("state=guessed", false), (&back, true)] {
            let page = open_page(cluster, &format!("error=call-us&{state}"), &cookie).await?;
            ensure!(page.body.contains("call-us") == is_shown, "{state}: {}", page.body);
        }
        Ok(())
    });
}

#[test]
fn link_cannot_lead_out_of_the_dashboard() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let _provider = start_provider(cluster).await?;
        for (to, expected) in [
            ("ui/tasks", "../ui/tasks"),
            ("ui/../../x", "../ui/now"),
            ("ui/%252e%252e/x", "../ui/now"),
        ] {
            let next = sign_on(cluster, &format!("to={to}")).await?;
            ensure!(next == expected, "{to}: {next}");
        }
        Ok(())
    });
}

/// An operator must get in to delete tasks and runs.
#[test]
fn person_signs_on_while_a_low_disk_stops_new_work() {
    scenario(
        Plan::nodes(1).with_arg("--disk-reserve=9000000M"),
        SCENARIO_TIMEOUT,
        async |cluster| {
            let _provider = start_provider(cluster).await?;
            cluster.nodes[0].wait_for_log("rejecting new work", EVENT_TIMEOUT).await?;
            let next = sign_on(cluster, "to=ui/tasks").await?;
            ensure!(
                next == "../ui/tasks" && cluster.count(&["token", "list"]).await? == 1,
                "{next}"
            );
            Ok(())
        },
    );
}
