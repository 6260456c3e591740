//! The commands in README and in the pages of `docs/` run as printed, each page on a cluster of its
//! own.
//!
//! Above a block that does not run, a comment says why: `<!-- not run: it needs Kubernetes -->`. A
//! `text` block right below commands shows lines that they print: `…` stands for any text, and a
//! number for any other. Only the address differs from what readers type: each page has its own,
//! with the ports that are on the page.
//!
//! Blocks of the kind `console` are compared exactly, by `cli/tests/command_line/docs.rs`.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::{Cluster, Plan, Site, binaries, eventually, keys, ports, scenario};
use tokio::process::Command;
use tokio::time::timeout;

use crate::{SCENARIO_TIMEOUT, rows};

/// Timeout for the commands of a page. Some wait for nodes to start, and one page has a dozen
/// starts.
const PAGE_LIMIT: Duration = Duration::from_secs(240);
/// Timeout for a start.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Printed before each block.
const BLOCK_SEPARATOR: &str = "==== next block ====";

/// A test for each page with commands. The number says how many nodes run before them: n1 with the
/// ports 7401 and 7501, and so on.
macro_rules! pages {
    ($($test:ident: $page:literal, $nodes:literal;)*) => {
        const PAGES: &[&str] = &[$($page),*];
        $(#[test]
        fn $test() {
            run_page_commands($page, $nodes);
        })*
    };
}

pages! {
    // Tier: quick, with commands.
    readme: "README.md", 0;
    access: "docs/guides/access.md", 1;
    alerts: "docs/reference/alerts.md", 1;
    calendars: "docs/guides/calendars.md", 1;
    containers: "docs/guides/containers.md", 1;
    customers: "docs/guides/customers.md", 1;
    http: "docs/reference/http.md", 1;
    managing: "docs/guides/managing.md", 1;
    moving_in: "docs/guides/moving-in.md", 1;
    needs: "docs/guides/needs.md", 1;
    observability: "docs/guides/observability.md", 1;
    operations: "docs/guides/operations.md", 3;
    proxies: "docs/guides/proxies.md", 1;
    queues: "docs/guides/queues.md", 1;
    remote_workers: "docs/reference/remote-workers.md", 1;
    runbook: "docs/guides/runbook.md", 3;
    security: "docs/reference/security.md", 1;
    // Tier: quick, with commands.
    start: "docs/tutorials/start.md", 0;
    // Tier: quick, with commands.
    steps: "docs/guides/steps.md", 1;
    tasks: "docs/reference/tasks.md", 1;
    workers: "docs/guides/workers.md", 1;
}

/// A holiday that comes every year.
const CALENDAR: &str = "BEGIN:VCALENDAR\n\
                        BEGIN:VEVENT\n\
                        SUMMARY:Public holiday\n\
                        DTSTART;VALUE=DATE:20270101\n\
                        RRULE:FREQ=YEARLY\n\
                        END:VEVENT\n\
                        END:VCALENDAR\n";

/// Files that readers have and pages do not create.
const FILES: [(&str, &str); 5] = [
    ("api.key", "open sesame\n"),
    ("job.yaml", "spec: {template: {spec: {containers: [{name: backup, image: acme/backup}]}}}\n"),
    ("maintenance-windows.ics", CALENDAR),
    ("public-holidays.ics", CALENDAR),
    ("team.ics", CALENDAR),
];

/// Shell code before the commands of a page. Calls may take longer, because this machine is busier
/// than a reader's. Questions get an answer.
const PRELUDE: &str = r#"
set -emE -o pipefail
trap 'echo "failed: $BASH_COMMAND"' ERR
schedcli() {
    if [ -p /dev/stdin ]; then command schedcli --deadline 30s "$@"
    else command schedcli --deadline 30s "$@" <<<'open sesame'; fi
}
"#;

/// Commands in a page.
#[derive(Default)]
struct Block {
    /// Number of its first line.
    line: usize,
    commands: String,
    /// Lines that the commands print.
    shown: String,
    runs: bool,
}

/// Returns the commands of a page.
fn blocks(page: &str) -> Vec<Block> {
    let mut blocks: Vec<Block> = Vec::new();
    let mut lines = page.lines().enumerate();
    let mut above = "";
    while let Some((index, line)) = lines.next() {
        let Some(kind) = line.strip_prefix("```") else {
            if !line.is_empty() {
                above = line;
            }
            continue;
        };
        let text = lines.by_ref().map(|(_, line)| line);
        let text: Vec<&str> = text.take_while(|line| !line.starts_with("```")).collect();
        if kind == "sh" {
            blocks.push(Block {
                line: index + 1,
                commands: text.join("\n"),
                runs: !above.starts_with("<!-- not run: "),
                ..Block::default()
            });
        } else if kind == "text"
            && above == "sh"
            && let Some(block) = blocks.last_mut()
        {
            block.shown = text.join("\n");
        }
        above = kind;
    }
    blocks.retain(|block| block.runs);
    blocks
}

fn read(page: &str) -> Result<String> {
    std::fs::read_to_string(binaries::repository().join(page)).with_context(|| page.to_owned())
}

/// Types the commands of a page, and compares what they print with what the page shows.
fn run_page_commands(page: &str, nodes: usize) {
    let host = ports::random_loopback_host();
    let site = |node| Site::new(format!("{host}:740{node}"), format!("{host}:750{node}"));
    let plan = match nodes {
        0 => Plan::empty(),
        _ => Plan::nodes(nodes).with_sites((1..=nodes).map(site).collect()),
    };
    scenario(plan, PAGE_LIMIT + SCENARIO_TIMEOUT, async |cluster| {
        let blocks = blocks(&read(page)?);
        for (name, text) in FILES {
            std::fs::write(cluster.file(name), text)?;
        }
        if nodes > 0 {
            // When a reader has opened the page, the workers are connected.
            eventually("the workers are connected", EVENT_TIMEOUT, async || {
                let status = cluster.json(&["status"]).await?;
                ensure!(status["workers"] == nodes, "{status}");
                Ok(())
            })
            .await?;
        }
        std::os::unix::fs::symlink(
            binaries::repository().join("examples"),
            cluster.file("examples"),
        )?;
        let typed: String = blocks
            .iter()
            .map(|block| format!("echo '{BLOCK_SEPARATOR}'\n{}\n", block.commands))
            .collect();
        let typed = typed
            // The programs are built already, and this is one of the tests.
            .replace("\nmake demo ", "\n")
            .replace("\nmake test ", "\n")
            // `schednode dev` keeps its terminal, and readers type the rest in another one.
            .replace("\ntarget/debug/schednode dev ", "\nschednode dev >dev.log 2>&1 &")
            .replace("127.0.0.1", &host)
            .replace("node1:7400", &format!("{host}:7401"));

        let mut bash = shell(cluster, &format!("{PRELUDE}{typed}"))?;
        if nodes == 0 {
            // Addresses of the node that the page starts.
            bash.env("SCHED_LISTEN", format!("{host}:7400"))
                .env("SCHED_PEER_LISTEN", format!("{host}:7500"))
                .env("SCHED_ENDPOINT", format!("{host}:7400"));
        } else {
            cluster.keys.set_credentials(&mut bash);
            bash.env("SCHED_ENDPOINT", cluster.endpoints().join(","));
        }
        // A file, because nodes that the page starts would keep a pipe open.
        let log = File::create(cluster.file("printed"))?;
        let ended = timeout(PAGE_LIMIT, bash.stdout(log.try_clone()?).stderr(log).status()).await;
        let printed =
            String::from_utf8_lossy(&std::fs::read(cluster.file("printed"))?).into_owned();
        let status = ended.with_context(|| format!("{page} takes too long:\n{printed}"))??;
        ensure!(status.success(), "{page}: {status}\n{printed}{}", logs(cluster.folder())?);
        for (block, printed) in blocks.iter().zip(printed.split(BLOCK_SEPARATOR).skip(1)) {
            for shown in block.shown.lines() {
                ensure!(
                    printed
                        .lines()
                        .any(|line| matches_pattern(&normalize_line(line), &normalize_line(shown))),
                    "{page}, line {}: these commands do not print {shown:?}:\n{printed}",
                    block.line
                );
            }
        }
        Ok(())
    });
}

/// Returns the ends of the logs that the commands of a page have written.
fn logs(folder: &Path) -> Result<String> {
    const BYTES: usize = 2000;
    let mut logs = String::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            let bytes = std::fs::read(&path)?;
            let end =
                String::from_utf8_lossy(&bytes[bytes.len().saturating_sub(BYTES)..]).into_owned();
            logs.push_str(&format!("---- {} ----\n{end}\n", path.display()));
        }
    }
    Ok(logs)
}

/// Returns a line with single spaces, and 0 for each number.
fn normalize_line(line: &str) -> String {
    let mut plain = String::new();
    for c in line.split_whitespace().collect::<Vec<_>>().join(" ").chars() {
        match c.is_ascii_digit() {
            true if plain.ends_with('0') => {}
            true => plain.push('0'),
            false => plain.push(c),
        }
    }
    plain
}

/// Whether a line is as shown, where `…` stands for any text.
fn matches_pattern(line: &str, shown: &str) -> bool {
    let pieces: Vec<&str> = shown.split('…').collect();
    let [first, middle @ .., last] = &pieces[..] else {
        return line == shown;
    };
    let Some(mut rest) = line.strip_prefix(first) else {
        return false;
    };
    for piece in middle {
        match rest.split_once(piece) {
            Some((_, behind)) => rest = behind,
            None => return false,
        }
    }
    rest.ends_with(last)
}

// Tier: quick.
#[test]
fn documented_output_is_compared_ignoring_numbers() {
    for (line, shown, expected) in [
        ("task 17 is  RUNNING", "task 3 is RUNNING", true),
        ("n1  4711  LEADER  yes", "n1 … yes", true),
        ("n1  4711  LEADER  NO", "n1 … yes", false),
        ("{\"a\":1,\"b\":2}", "{…\"b\":2}", true),
        ("{\"a\":1,\"b\":2}", "\"a\"", false),
        ("abc", "…", true),
    ] {
        assert_eq!(
            matches_pattern(&normalize_line(line), &normalize_line(shown)),
            expected,
            "{line:?} {shown:?}"
        );
    }
}

// Tier: quick.
#[test]
fn each_page_with_commands_has_a_test() {
    // `tidy.rs` checks that the table of contents lists every page.
    let summary = read("docs/SUMMARY.md").expect("a table of contents");
    let pages = summary
        .lines()
        .filter_map(|line| line.split_once("](")?.1.strip_suffix(')'))
        .map(|link| format!("docs/{link}"))
        // `tests/kubernetes/chart.sh` follows that page.
        .filter(|name| name != "docs/guides/kubernetes.md")
        .chain(["README.md".to_owned()]);
    let with_commands: BTreeSet<String> =
        pages.filter(|page| !blocks(&read(page).expect("a page")).is_empty()).collect();
    let followed: BTreeSet<String> = PAGES.iter().map(ToString::to_string).collect();
    assert_eq!(followed, with_commands, "list the pages with commands in this file");
}

/// Each machine is a loopback address here. The page's settings are used, except for the data
/// folder and the key file.
#[test]
fn three_machines_form_a_cluster_with_the_documented_settings() {
    scenario(Plan::empty(), SCENARIO_TIMEOUT, async |cluster| {
        let page = read("docs/guides/install.md")?;
        let (_, settings) = page.split_once("```ini\n").context("the page has settings")?;
        let (settings, _) = settings.split_once("```").context("the block ends")?;
        let hosts = [
            ports::random_loopback_host(),
            ports::random_loopback_host(),
            ports::random_loopback_host(),
        ];
        let mut nodes = Vec::new();
        for (index, own) in hosts.iter().enumerate() {
            let mut node = shell(cluster, "exec schednode run")?;
            for line in settings.lines() {
                let (name, value) =
                    line.split_once('=').with_context(|| format!("not a setting: {line}"))?;
                let mut value = match name {
                    "SCHED_DATA_DIR" => cluster.file(&format!("n{index}")).display().to_string(),
                    "SCHED_CLUSTER_KEY_FILE" => cluster.keys.file()?.display().to_string(),
                    "SCHED_INITIAL_CLUSTER" => value.to_owned(),
                    _ => value.replace("node1", &format!("node{}", index + 1)),
                };
                for (index, host) in hosts.iter().enumerate() {
                    value = value.replace(&format!("node{}.example.net", index + 1), host);
                }
                node.env(name, value.replace("0.0.0.0", own));
            }
            let log = File::create(cluster.file(&format!("n{index}.log")))?;
            nodes.push(node.stdout(log.try_clone()?).stderr(log).spawn()?);
        }
        eventually("the cluster forms", EVENT_TIMEOUT, async || {
            let mut status = shell(cluster, "schedcli status")?;
            cluster.keys.set_credentials(&mut status);
            let output =
                status.env("SCHED_ENDPOINT", format!("{}:7400", hosts[0])).output().await?;
            ensure!(output.status.success(), "{output:?}\n{}", logs(cluster.folder())?);
            Ok(())
        })
        .await?;
        for node in &mut nodes {
            node.kill().await?;
        }
        Ok(())
    });
}

// Tier: quick.
#[test]
fn example_tasks_are_created_once_and_run() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let file = binaries::repository().join("examples/tasks.yaml");
        let file = file.to_str().context("the path is text")?;
        for expected in ["created", "unchanged"] {
            let tasks = cluster.json(&["enqueue", "-f", file]).await?;
            let results = rows(&tasks)?.iter().all(|task| task["result"] == expected);
            ensure!(rows(&tasks)?.len() == 10 && results, "expected 10 {expected}: {tasks}");
        }
        cluster.cli(&["run", "dump-database", "--wait"]).await?.expect_success().map(drop)
    });
}

/// The command that `token create` prints is all that a new user needs.
#[test]
fn a_user_logs_in_once_with_the_printed_command() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let create = ["token", "create", "ann", "--role", "submitter", "-n", "shop"];
        let login = cluster.cli(&create).await?.expect_success()?;
        // Ann has no other credentials. The command gives her access to one namespace.
        let script =
            format!("{} && schedcli --namespace shop enqueue --sample ok --wait", login.trim());
        let output = timeout(EVENT_TIMEOUT, shell(cluster, &script)?.output()).await??;
        ensure!(output.status.success(), "{script}\n{output:?}");
        let output =
            timeout(EVENT_TIMEOUT, shell(cluster, "schedcli enqueue --sample ok")?.output())
                .await??;
        ensure!(output.status.code() == Some(1), "{output:?}");
        let output = timeout(EVENT_TIMEOUT, shell(cluster, &login)?.output()).await??;
        ensure!(!output.status.success(), "the command worked twice: {output:?}");
        Ok(())
    });
}

/// Returns a shell command that runs in the cluster's folder with our binaries in PATH. Its
/// remaining processes end with the test.
fn shell(cluster: &Cluster, script: &str) -> Result<Command> {
    let folder =
        binaries::path("schednode")?.parent().context("a binary is in a folder")?.to_owned();
    let path = std::env::var("PATH").unwrap_or_default();
    let mut bash = Command::new("bash");
    // The home folder of a user without keys and contexts. The first node creates a key there.
    keys::isolate_environment(&mut bash, &cluster.file("reader"));
    bash.args(["-c", script])
        .current_dir(cluster.folder())
        .env("PATH", format!("{}:{path}", folder.display()));
    bash.stdin(Stdio::null()).kill_on_drop(true);
    Ok(bash)
}
