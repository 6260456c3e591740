//! Soak test: runs a cluster for a long time with kills and frequent snapshots (`make soak`). Prints a table and writes
//! `target/soak.json`.
#![forbid(unsafe_code)]

use anyhow::{Context, Result};
use clap::Parser;
use sched_tests::binaries;
use sched_tests::soak::{self, SoakResult};
use sched_tests::wait::run_until_signal;
use std::process::ExitCode;
use std::time::Duration;

/// Maximum growth of resident memory after the warm-up, in percent of its mean per hour.
const RESIDENT_SLOPE_MAX: f64 = 2.0;
/// Maximum range of the number of open files: connections come and go with the killed nodes.
const FILES_RANGE_MAX: f64 = 40.0;
/// Maximum ratio between the largest and smallest size of the data folder: logs are purged and tables compacted in steps.
const DISK_RATIO_MAX: f64 = 3.0;

/// Runs a cluster for a long time and looks for leaks.
#[derive(Parser)]
struct Flags {
    /// Length of the run in minutes. Memory wanders by some MiB, which a shorter run can take for growth.
    #[arg(long, default_value_t = 100)]
    minutes: u64,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode> {
    run_until_signal(run(Flags::parse())).await
}

async fn run(flags: Flags) -> Result<ExitCode> {
    let soaked = soak::soak(Duration::from_secs(60 * flags.minutes)).await?;
    let file = binaries::folder()?
        .parent()
        .context("the build folder has a parent")?
        .join("soak.json");
    std::fs::write(&file, serde_json::to_vec(&soaked)?).with_context(|| file.display().to_string())?;
    eprintln!("written: {}", file.display());
    Ok(if print_table(&soaked) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Prints the table and returns whether all limits were kept.
fn print_table(soaked: &SoakResult) -> bool {
    let (slope, error) = soaked.slope_percent_per_hour(|look| look.resident_mib);
    let resident = soaked.range(|look| look.resident_mib);
    let files = soaked.range(|look| look.files as f64);
    let disk = soaked.range(|look| look.disk_mib);
    println!(
        "{} minutes, {} kills, {} snapshots; {} one-shots acknowledged, {} calls failed; {} runs kept as finished, {} as failed",
        (soaked.looks.last().map_or(0.0, |look| look.at_s) / 60.0).round(),
        soaked.kills,
        soaked.snapshots,
        soaked.acknowledged,
        soaked.failed,
        soaked.finished,
        soaked.runs_failed,
    );
    let rows = [
        (
            "resident memory of the node that is never killed",
            format!("grows by at most {RESIDENT_SLOPE_MAX} % an hour"),
            format!(
                "{slope:.1} ± {error:.1} % an hour, {:.0} to {:.0} MiB",
                resident.0, resident.1
            ),
            slope <= RESIDENT_SLOPE_MAX,
        ),
        (
            "its open files",
            format!("within {FILES_RANGE_MAX}"),
            format!("{:.0} to {:.0}", files.0, files.1),
            files.1 - files.0 <= FILES_RANGE_MAX,
        ),
        (
            "its data folder",
            format!("at most {DISK_RATIO_MAX} times its least"),
            format!("{:.1} to {:.1} MiB", disk.0, disk.1),
            disk.1 <= disk.0 * DISK_RATIO_MAX,
        ),
        (
            "calls that failed in 30 s",
            "0".to_owned(),
            soaked.failed.to_string(),
            soaked.failed == 0,
        ),
        (
            "runs that failed",
            "0".to_owned(),
            soaked.runs_failed.to_string(),
            soaked.runs_failed == 0,
        ),
    ];
    println!("\n| what | promised | measured |\n|---|---|---|");
    for (what, promised, measured, kept) in &rows {
        let miss = if *kept { "" } else { " (**missed**)" };
        println!("| {what} | {promised} | {measured}{miss} |");
    }
    rows.iter().all(|(.., kept)| *kept)
}
