//! Measures calls, failovers and pages on this machine, with every write synced. Prints the table
//! and writes `target/bench.json`.
//!
//! Quote only rows with few `foreign cores`: the nodes, the load generator and the measurement
//! share this machine.
#![forbid(unsafe_code)]

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use sched_bench::{LongQueue, PARTS, Row, Settings};
use sched_tests::binaries;
use sched_tests::wait::run_until_signal;
use serde::Serialize;

/// Measures calls, failovers and pages; see docs/explanation/benchmarks.md.
///
/// Examples: bench; bench --parts enqueue,cycle --seconds 5; bench --against
/// ../before/target/release
#[derive(Parser)]
struct Flags {
    /// Parts to measure, separated by commas: enqueue, cycle, lateness, recurring, failover, fleet,
    /// rolling, overload, idle, queue, lists, pages.
    #[arg(long, value_delimiter = ',')]
    parts: Vec<String>,
    /// Seconds per measurement.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Repetitions; the median is reported.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Length of the long queue.
    #[arg(long, default_value_t = 100_000)]
    tasks: usize,
    /// Compare this build with the one in a folder, in turns, and print ratios [default parts:
    /// enqueue, cycle, failover, idle].
    #[arg(long, value_name = "DIR", conflicts_with = "tasks")]
    against: Option<PathBuf>,
}

#[derive(Serialize)]
struct Results {
    cores: usize,
    commit: String,
    date: String,
    processor: String,
    rows: Vec<Row>,
}

// One thread, because the load generator shares the machine with the nodes.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    run_until_signal(run(Flags::parse())).await
}

async fn run(flags: Flags) -> Result<()> {
    let settings = Settings {
        duration: Duration::from_secs(flags.seconds),
        rounds: flags.rounds,
        queue: flags.tasks,
    };
    let named: Vec<&str> = flags.parts.iter().map(String::as_str).collect();
    let unknown = named.iter().find(|part| !PARTS.contains(*part));
    ensure!(
        unknown.is_none(),
        "--parts: unknown part {:?}; expected any of {}",
        unknown.unwrap_or(&""),
        PARTS.join(",")
    );
    if let Some(other) = &flags.against {
        return compare_builds(other, &named, &settings).await;
    }
    let parts = PARTS.into_iter().filter(|part| named.is_empty() || named.contains(part));
    let mut results = Results {
        cores: std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        commit: command_output("git", &["rev-parse", "--short", "HEAD"]),
        date: command_output("date", &["-u", "+%F"]),
        processor: processor_name(),
        rows: Vec::new(),
    };
    let mut failed = Vec::new();
    let mut long = LongQueue::default();
    for part in parts {
        eprintln!("bench: {part}");
        match sched_bench::measure(part, &settings, &mut long).await {
            Ok(rows) => results.rows.extend(rows),
            // A failed part must not lose the results of the others.
            Err(error) => {
                eprintln!("bench: {part} failed: {error:?}");
                failed.push(part);
                // The failed part may have left nodes of the long queue stopped.
                long = LongQueue::default();
            }
        }
    }
    report_results(&results)?;
    ensure!(failed.is_empty(), "not measured: {}", failed.join(", "));
    Ok(())
}

/// Compares this build with another one, and prints the table.
async fn compare_builds(other: &Path, parts: &[&str], settings: &Settings) -> Result<()> {
    let rows = sched_bench::compare(other, parts, settings.duration, settings.rounds).await?;
    println!(
        "| what | setting | figure | before | now | now to before | from round to round |\n\
         |---|---|---|---|---|---|---|"
    );
    for row in &rows {
        println!("{}", row.to_markdown());
    }
    let folder = binaries::folder()?;
    let target = folder.parent().context("target/debug has a parent")?;
    write(&target.join("bench-against.json"), &serde_json::to_string_pretty(&rows)?)
}

fn command_output(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).current_dir(binaries::repository()).output();
    output.map_or_else(
        |_| "unknown".to_owned(),
        |output| String::from_utf8_lossy(&output.stdout).trim().to_owned(),
    )
}

fn processor_name() -> String {
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let name = text.lines().find_map(|line| line.strip_prefix("model name"));
    name.map_or_else(
        || "unknown".to_owned(),
        |name| name.trim_start_matches([':', ' ', '\t']).to_owned(),
    )
}

fn format_table(results: &Results) -> String {
    let Results { cores, commit, date, processor, rows, .. } = results;
    let mut text = format!(
        "Measured on {date} at commit {commit}. The nodes (every write synced), the load \
         generator and the measurement shared {cores} cores ({processor}). *Foreign cores* were \
         used by other programs.\n\n\
         | what | setting | target | measured | remarks | foreign cores |\n\
         |---|---|---|---|---|---|\n"
    );
    for row in rows {
        let _ = writeln!(text, "{}", row.to_markdown());
    }
    text
}

/// Prints the table and writes the results.
fn report_results(results: &Results) -> Result<()> {
    let text = format_table(results);
    println!("{text}");
    let folder = binaries::folder()?;
    let target = folder.parent().context("target/debug has a parent")?;
    write(&target.join("bench.json"), &serde_json::to_string_pretty(results)?)
}

fn write(path: &Path, text: &str) -> Result<()> {
    std::fs::write(path, text).with_context(|| format!("writing {}", path.display()))?;
    eprintln!("written: {}", path.display());
    Ok(())
}
