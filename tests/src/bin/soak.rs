//! Soak test: runs a cluster for a long time with kills and frequent snapshots (`make soak`).
//! Prints a table and writes `target/soak.json`.
#![forbid(unsafe_code)]

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use sched_tests::binaries;
use sched_tests::load::soak::{self, ResourceSample, SoakResult};
use sched_tests::wait::run_until_signal;

/// Maximum growth of resident memory after the warm-up, in percent of its mean per hour.
const RESIDENT_SLOPE_MAX: f64 = 2.0;
/// The same for open files. Flushes and compactions move their number by a third, so its range says
/// nothing about leaks. One file for each kill would be over 40 % an hour.
const FILES_SLOPE_MAX: f64 = 10.0;
/// Maximum ratio between the largest and smallest size of the data folder: logs are purged and
/// tables compacted in steps.
const DISK_RATIO_MAX: f64 = 3.0;

/// Shortest run whose slopes can be judged by the hour. Memory wanders by some MiB, and the number
/// of open files by a third, which a shorter run would take for growth.
const LONG_RUN_MINUTES: u64 = 60;
/// Maximum growth of resident memory in a short run, in bytes for each run of a task. In 18
/// minutes, that is twice the 10 MiB by which memory wanders. It finds a leaked record, and also a
/// leak for each snapshot or kill that amounts to as much.
const RESIDENT_BYTES_PER_RUN_MAX: f64 = 250.0;
/// Maximum ratio between the largest and smallest number of open files in a short run.
const FILES_RATIO_MAX: f64 = 2.0;

/// A row of the table: what was measured, the limit, the result, and whether it keeps the limit.
type Row = (&'static str, String, String, bool);

/// Runs a cluster for a long time and looks for leaks.
#[derive(Parser)]
struct Flags {
    /// Length of the run in minutes. Below an hour, only larger leaks are found; below 18 minutes,
    /// the warm-up counts as one.
    #[arg(long, default_value_t = 100)]
    minutes: u64,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<ExitCode> {
    run_until_signal(run(Flags::parse())).await
}

async fn run(flags: Flags) -> Result<ExitCode> {
    let soaked = soak::soak(Duration::from_secs(60 * flags.minutes)).await?;
    let file =
        binaries::folder()?.parent().context("the build folder has a parent")?.join("soak.json");
    std::fs::write(&file, serde_json::to_vec(&soaked)?)
        .with_context(|| file.display().to_string())?;
    eprintln!("written: {}", file.display());
    Ok(if print_table(&soaked, flags.minutes) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Judges memory and files by their growth in an hour.
fn judge_long_run(soaked: &SoakResult) -> [Row; 2] {
    let growth = |what, limit: f64, unit, value: fn(&ResourceSample) -> f64| {
        let slope = soaked.slope_percent_per_hour(value);
        let (least, most) = soaked.range(value);
        let measured = format!("{slope:.1} % an hour, {least:.0} to {most:.0} {unit}");
        (what, format!("grows by at most {limit} % an hour"), measured, slope <= limit)
    };
    [
        growth(
            "resident memory of the node that is never killed",
            RESIDENT_SLOPE_MAX,
            "MiB",
            |look| look.resident_mib,
        ),
        growth("its open files", FILES_SLOPE_MAX, "files", |look| look.files as f64),
    ]
}

/// Judges memory by its growth for each run of a task, and files by their range.
fn judge_short_run(soaked: &SoakResult) -> [Row; 2] {
    let bytes = soaked.resident_bytes_per_run();
    let (least, most) = soaked.range(|look| look.files as f64);
    [
        (
            "resident memory of the node that is never killed",
            format!("grows by at most {RESIDENT_BYTES_PER_RUN_MAX} bytes for each run"),
            format!("{bytes:.0} bytes for each run"),
            bytes <= RESIDENT_BYTES_PER_RUN_MAX,
        ),
        (
            "its open files",
            format!("at most {FILES_RATIO_MAX} times their least"),
            format!("{least:.0} to {most:.0} files"),
            most <= least * FILES_RATIO_MAX,
        ),
    ]
}

/// Prints the table and returns whether all limits were kept.
fn print_table(soaked: &SoakResult, minutes: u64) -> bool {
    let [memory, files] =
        if minutes < LONG_RUN_MINUTES { judge_short_run(soaked) } else { judge_long_run(soaked) };
    let disk = soaked.range(|look| look.disk_mib);
    println!(
        "{} minutes, {} kills, {} snapshots; {} one-shots acknowledged, {} calls failed; {} runs \
         kept as finished, {} as failed",
        (soaked.looks.last().map_or(0.0, |look| look.at_s) / 60.0).round(),
        soaked.kills,
        soaked.snapshots,
        soaked.acknowledged,
        soaked.failed,
        soaked.finished,
        soaked.runs_failed,
    );
    let rows = [
        memory,
        files,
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
        (
            "violations in calls of jobs",
            "0".to_owned(),
            soaked.violations.len().to_string(),
            soaked.violations.is_empty(),
        ),
    ];
    for violation in &soaked.violations {
        println!("{violation}");
    }
    println!("\n| what | promised | measured |\n|---|---|---|");
    for (what, promised, measured, kept) in &rows {
        let miss = if *kept { "" } else { " (**missed**)" };
        println!("| {what} | {promised} | {measured}{miss} |");
    }
    rows.iter().all(|(.., kept)| *kept)
}
