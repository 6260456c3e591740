//! Checks saved histories again: `sched-check FILE…`. The chaos runs save the histories of failed
//! scenarios.
//!
//! Exit status: 0 all passed, 1 violations found, 2 a file could not be read, 3 a history proves
//! nothing.
#![forbid(unsafe_code)]

use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Parser;
use sched_tests::checker::{self, History, Report, Verdict};

/// Checks saved histories of test runs under faults.
#[derive(Parser)]
struct Arguments {
    /// Histories, as JSON.
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Print reports as JSON, one per line.
    #[arg(long)]
    json: bool,
}

fn check(file: &Path) -> Result<Report> {
    let opened = std::fs::File::open(file).with_context(|| format!("{}", file.display()))?;
    let history: History = serde_json::from_reader(BufReader::new(opened))
        .with_context(|| format!("{} is not a history", file.display()))?;
    Ok(checker::check(&history))
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let mut worst = 0;
    for file in &arguments.files {
        match check(file) {
            Ok(report) => {
                if arguments.json {
                    println!(
                        "{}",
                        serde_json::json!({
                            "file": file,
                            "verdict": report.verdict(),
                            "report": report,
                        })
                    );
                } else {
                    println!("{}: {report}", file.display());
                }
                // Violations outweigh unusable histories.
                let status = match report.verdict() {
                    Verdict::Failed => 1,
                    Verdict::Rejected => 3,
                    Verdict::Passed => 0,
                };
                worst = if worst == 1 || status == 1 { 1 } else { status.max(worst) };
            }
            Err(error) => {
                eprintln!("sched-check: {error:#}");
                worst = if worst == 1 { 1 } else { 2 };
            }
        }
    }
    ExitCode::from(worst)
}
