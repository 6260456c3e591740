//! Http tasks, webhooks and calendars reach only the addresses that their namespace allows, however
//! these are written.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use sched_proto::v1;
use sched_proto::v1::action::Kind;
use sched_proto::v1::schedule::Form;
use sched_tests::{Cluster, Plan, Site, eventually, ports, scenario, tasks};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tonic::Code;

use crate::{EVENT_TIMEOUT, set_rules};

/// Words of the reason for which a request is not sent. It also names the rule.
const REFUSAL_TEXT: &str = "does not allow requests to";
/// The only private address that the tests allow.
const ALLOWED_ADDRESS: &str = "127.0.0.9";

/// Addresses that a namespace with the rule `public` must not reach.
const FORBIDDEN_ADDRESSES: [&str; 41] = [
    // This machine, as people and programs write it.
    "127.0.0.1",
    "127.0.0.1.",
    "127.1",
    "127.0.1",
    "127.8.8.8",
    "127.000.000.001",
    "2130706433",
    "017700000001",
    "0177.0.0.1",
    "0x7f.1",
    "0x7f000001",
    "0x7F.0x0.0x0.0x1",
    "%31%32%37.0.0.1",
    "１２７.0.0.1",
    "ann@127.0.0.1",
    "example.org:80@127.0.0.1",
    "0",
    "0.0.0.0",
    "[::]",
    "[::1]",
    "[0:0:0:0:0:0:0:1]",
    "[::ffff:127.0.0.1]",
    "[::ffff:7f00:1]",
    "[::ffff:0:127.0.0.1]",
    "[::127.0.0.1]",
    "[64:ff9b::127.0.0.1]",
    "[2002:7f00:1::]",
    // Services that give out credentials.
    "169.254.169.254",
    "2852039166",
    "0xa9.0xfe.0xa9.0xfe",
    "[::ffff:a9fe:a9fe]",
    "[64:ff9b::169.254.169.254]",
    "[fd00:ec2::254]",
    "100.100.100.200",
    "168.63.129.16",
    // Neighbours.
    "10.0.0.1",
    "172.16.0.1",
    "192.168.0.1",
    "100.64.0.1",
    "[fe80::1]",
    "[fc00::1]",
];
/// Names of this machine. Some systems do not know all of them.
const LOCALHOST_NAMES: [&str; 5] =
    ["localhost", "LOCALHOST", "localhost.", "x.localhost", "ip6-localhost"];

/// Accepts connections at all addresses of this machine, and notes which ones were reached.
struct RecordingServer {
    port: u16,
    reached: Arc<Mutex<BTreeSet<IpAddr>>>,
}

impl RecordingServer {
    async fn open() -> Result<Self> {
        let listener = match TcpListener::bind("[::]:0").await {
            Ok(listener) => listener,
            // A machine without IPv6.
            Err(_) => TcpListener::bind("0.0.0.0:0").await?,
        };
        let port = listener.local_addr()?.port();
        let reached = Arc::new(Mutex::new(BTreeSet::new()));
        let noted = reached.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                if let Ok(at) = stream.local_addr() {
                    noted.lock().insert(at.ip().to_canonical());
                }
                tokio::spawn(async move {
                    let mut request = [0; 4096];
                    let answer =
                        b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
                    // The client may have gone.
                    let _ = stream.read(&mut request).await;
                    let _ = stream.write_all(answer).await;
                });
            }
        });
        Ok(Self { port, reached })
    }

    fn reached_addresses(&self) -> BTreeSet<IpAddr> {
        self.reached.lock().clone()
    }
}

#[test]
fn forbidden_addresses_are_blocked_in_every_notation() {
    scenario(Plan::empty(), Duration::from_secs(180), async |cluster| {
        let trap = RecordingServer::open().await?;
        // Proxies would reach any address.
        let ports = ports::free(2)?;
        let mut site =
            Site::new(format!("127.0.0.1:{}", ports[0]), format!("127.0.0.1:{}", ports[1]));
        let proxy = PathBuf::from(format!("http://127.0.0.1:{}", trap.port));
        site.environment = ["http_proxy", "HTTP_PROXY", "ALL_PROXY"]
            .map(|name| (name.to_owned(), proxy.clone()))
            .into();
        cluster.add_initial_nodes(Plan::nodes(1).with_sites(vec![site]))?;
        cluster.start_and_wait(0).await?;
        let rules = v1::NamespaceRules {
            http: Some(format!("public, {ALLOWED_ADDRESS}")),
            ..v1::NamespaceRules::default()
        };
        set_rules(cluster, "default", rules).await?;

        let mut accepted = Vec::new();
        for host in FORBIDDEN_ADDRESSES.into_iter().chain(LOCALHOST_NAMES) {
            let url = format!("http://{host}:{}/", trap.port);
            let reasons = [
                submit(cluster, get(&url), None).await?,
                submit(cluster, tasks::sample(0, 0), Some(&url)).await?,
            ];
            accepted.extend(reasons.into_iter().flatten().map(|id| (id, host)));
            let import = ["calendar", "import", "holidays", "--url", &url];
            let followed = cluster.cli(&import).await?;
            ensure!(followed.code != 0, "{host}: {followed}");
        }
        for (id, host) in &accepted {
            cluster.cli(&["wait", &id.to_string()]).await?;
            let runs = cluster.json(&["runs", &id.to_string()]).await?;
            let run = &runs[0];
            let reason = run["reason"].as_str().unwrap_or_default();
            // Tasks with a webhook succeed themselves.
            let is_right = run["state"] == "FINISHED"
                || reason.contains(REFUSAL_TEXT)
                || LOCALHOST_NAMES.contains(host);
            ensure!(is_right, "{host}: {run}");
        }
        // What is allowed arrives, from a task and then from a webhook.
        let url = format!("http://{ALLOWED_ADDRESS}:{}/", trap.port);
        for (action, notify) in [(get(&url), None), (tasks::sample(0, 0), Some(url.as_str()))] {
            let id = submit(cluster, action, notify).await?;
            let id = id.with_context(|| format!("{url} was refused"))?;
            cluster.cli_ok(&["wait", &id.to_string()]).await?;
        }
        eventually("the allowed address is reached", EVENT_TIMEOUT, async || {
            ensure!(!trap.reached_addresses().is_empty());
            Ok(())
        })
        .await?;
        let allowed = BTreeSet::from([ALLOWED_ADDRESS.parse::<IpAddr>()?]);
        let reached = trap.reached_addresses();
        ensure!(reached == allowed, "reached: {reached:?}");
        Ok(())
    });
}

fn get(url: &str) -> Kind {
    Kind::Http(v1::HttpAction { url: url.to_owned(), ..v1::HttpAction::default() })
}

/// Submits a task that runs at once, and notifies an address of its end. Returns `None` if an
/// address is refused.
async fn submit(cluster: &Cluster, action: Kind, notify: Option<&str>) -> Result<Option<u64>> {
    let mut task = tasks::task(Form::Now(v1::NowSchedule {}), action);
    task.policy =
        notify.map(|url| v1::Param::new("notify", format!("end={url}"))).into_iter().collect();
    match cluster.nodes[0].api().submit(tasks::submit_request(task)).await {
        Ok(reply) => Ok(Some(reply.into_inner().id)),
        // Some spellings are not addresses at all.
        Err(status) if status.code() == Code::InvalidArgument => Ok(None),
        Err(status) => {
            ensure!(status.message().contains(REFUSAL_TEXT), "{status:?}");
            Ok(None)
        }
    }
}
