//! Compares two builds by measuring them in turns. The speed of a machine varies, so only
//! consecutive measurements are comparable.
//!
//! Each build is measured by its own `bench`, which speaks the protocol of its nodes. The two need
//! only agree on the names of rows and figures, and on where results are written.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::binaries;
use serde::Serialize;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

use super::idle::{self, IdleUsage};
use super::row::format_number;

/// Default parts.
const DEFAULT_PARTS: [&str; 4] = ["enqueue", "cycle", "failover", IDLE_PART];
/// Part that this program measures for both builds, because older ones do not have it.
const IDLE_PART: &str = "idle";
/// Longest time for the parts of one round.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// A build.
struct Build {
    /// Folder of its programs.
    folder: PathBuf,
    /// Its load generator.
    bench: PathBuf,
}

/// Names a figure: its row, the setting of the row, and the figure with its unit.
type FigureName = [String; 3];

/// A figure of both builds, from each round.
#[derive(Clone, Debug, Serialize)]
pub struct Comparison {
    /// Row, setting, and figure with its unit.
    pub name: FigureName,
    /// Values of the other build.
    pub before: Vec<f64>,
    /// Values of this build.
    pub now: Vec<f64>,
}

/// Measures `parts` of this build and of the one in `folder`, `rounds` times each, and returns the
/// figures that both have.
///
/// # Errors
/// There is no build in the folder, or a measurement failed.
pub async fn compare(
    folder: &Path,
    parts: &[&str],
    duration: Duration,
    rounds: usize,
) -> Result<Vec<Comparison>> {
    let parts: &[&str] = if parts.is_empty() { &DEFAULT_PARTS } else { parts };
    let other = Build::from_folder(folder)?;
    let this = Build::current()?;
    let mut all: Vec<Comparison> = Vec::new();
    for round in 0..rounds.max(1) {
        eprintln!("bench: round {} of {rounds}", round + 1);
        // The builds take turns to go first, so that neither always finds the other's caches.
        let (before, now) = if round % 2 == 0 {
            let before = other.measure(parts, duration).await?;
            (before, this.measure(parts, duration).await?)
        } else {
            let now = this.measure(parts, duration).await?;
            (other.measure(parts, duration).await?, now)
        };
        for (name, value) in before {
            let Some((_, now)) = now.iter().find(|(other, _)| *other == name) else {
                continue;
            };
            let index = all.iter().position(|known| known.name == name);
            let index = index.unwrap_or_else(|| {
                all.push(Comparison { name, before: Vec::new(), now: Vec::new() });
                all.len() - 1
            });
            all[index].before.push(value);
            all[index].now.push(*now);
        }
    }
    ensure!(!all.is_empty(), "the two builds have no row in common");
    Ok(all)
}

impl Build {
    fn current() -> Result<Self> {
        Ok(Self {
            folder: binaries::folder()?.canonicalize()?,
            bench: std::env::current_exe().context("the path of the running program")?,
        })
    }

    /// Finds a build by the folder of its programs. Its `bench` is there, or where `make bench`
    /// puts it.
    fn from_folder(folder: &Path) -> Result<Self> {
        let folder = folder.canonicalize().with_context(|| folder.display().to_string())?;
        let mut places = [folder.join("bench"), folder.join("../prove/bench")].into_iter();
        let bench = places.find(|place| place.is_file()).with_context(|| {
            let folder = folder.display();
            format!(
                "{folder} has no `bench`; run `make bench BENCH=--help` in the checkout of this \
                 build"
            )
        })?;
        ensure!(folder.join("schednode").is_file(), "{} has no `schednode`", folder.display());
        Ok(Self { folder, bench })
    }

    /// Measures all parts once.
    async fn measure(&self, parts: &[&str], duration: Duration) -> Result<Vec<(FigureName, f64)>> {
        let mut found = Vec::new();
        let own: Vec<&str> = parts.iter().copied().filter(|part| *part != IDLE_PART).collect();
        if !own.is_empty() {
            found = self.run(&own, duration).await?;
        }
        if own.len() < parts.len() {
            let IdleUsage { cpu_percent, resident_mib } =
                idle::measure(&self.folder, duration).await?;
            let name = |figure: &str| ["a node without work", "3 nodes", figure].map(str::to_owned);
            found.push((name("processor, % of a core"), cpu_percent));
            found.push((name("RSS, MiB"), resident_mib));
        }
        Ok(found)
    }

    /// Runs its `bench`, which writes the results beside the folder of the programs.
    async fn run(&self, parts: &[&str], duration: Duration) -> Result<Vec<(FigureName, f64)>> {
        let file = self.folder.parent().context("the folder has a parent")?.join("bench.json");
        // Results of an earlier run must not count.
        if file.exists() {
            std::fs::remove_file(&file).with_context(|| file.display().to_string())?;
        }
        let mut bench = Command::new(&self.bench);
        bench
            .args(["--parts", &parts.join(","), "--rounds", "1"])
            .args(["--seconds", &duration.as_secs().to_string()])
            .env(binaries::FOLDER_VARIABLE, &self.folder)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .kill_on_drop(true);
        let name = self.bench.display();
        let status = timeout(TIMEOUT, bench.status()).await;
        let status =
            status.with_context(|| format!("{name} has not ended within {TIMEOUT:?}"))??;
        ensure!(status.success(), "{name} ended with {status}");
        let text = std::fs::read_to_string(&file).with_context(|| file.display().to_string())?;
        parse_figures(&serde_json::from_str(&text)?)
            .with_context(|| format!("{} has another form", file.display()))
    }
}

/// Reads the figures of a result file.
fn parse_figures(results: &Value) -> Option<Vec<(FigureName, f64)>> {
    let mut all = Vec::new();
    for row in results["rows"].as_array()? {
        for figure in row["figures"].as_array()? {
            let name = figure["name"].as_str()?;
            let unit = figure["unit"].as_str()?.trim();
            let figure_name = match unit {
                "" => name.to_owned(),
                unit => format!("{name}, {unit}"),
            };
            let what = row["what"].as_str()?;
            let setting = row["setting"].as_str()?;
            // JSON has null for values that are not finite, such as a division by zero.
            if let Some(value) = figure["value"].as_f64() {
                all.push(([what.to_owned(), setting.to_owned(), figure_name], value));
            }
        }
    }
    Some(all)
}

impl Comparison {
    /// Returns the median, lowest and highest ratio of a round, this build to the other; `None` if
    /// the other has only zeros.
    pub fn ratios(&self) -> Option<(f64, f64, f64)> {
        let pairs = self.before.iter().zip(&self.now).filter(|(before, _)| **before != 0.0);
        let ratios = sorted(pairs.map(|(before, now)| now / before));
        Some((median(&ratios)?, *ratios.first()?, *ratios.last()?))
    }

    /// Formats the row as Markdown.
    pub fn to_markdown(&self) -> String {
        let middle = |values: &[f64]| {
            format_number(median(&sorted(values.iter().copied())).unwrap_or_default())
        };
        let ratios = match self.ratios() {
            Some((ratio, low, high)) => format!("{ratio:.2}× | {low:.2} to {high:.2}×"),
            None => "- | -".to_owned(),
        };
        let before = middle(&self.before);
        let now = middle(&self.now);
        format!("| {} | {before} | {now} | {ratios} |", self.name.join(" | "))
    }
}

fn sorted(values: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values
}

fn median(sorted: &[f64]) -> Option<f64> {
    let last = sorted.len().checked_sub(1)?;
    Some(f64::midpoint(*sorted.get(last / 2)?, *sorted.get(last.div_ceil(2))?))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ratios_are_computed_per_benchmark_round() {
        let compared = Comparison {
            name: ["enqueue", "256 callers", "rate, /s"].map(str::to_owned),
            before: vec![100.0, 200.0, 0.0, 400.0],
            now: vec![110.0, 180.0, 5.0, 480.0],
        };
        assert_eq!(compared.ratios(), Some((1.1, 0.9, 1.2)));
        let row = "| enqueue | 256 callers | rate, /s | 150 | 145 | 1.10× | 0.90 to 1.20× |";
        assert_eq!(compared.to_markdown(), row);
    }

    #[test]
    fn result_files_are_read() {
        let figure = json!({"name": "rate", "unit": "/s", "value": 2.5, "bound": null});
        let rows = json!([{"what": "enqueue", "setting": "1 caller", "figures": [figure]}]);
        let all = parse_figures(&json!({"rows": rows})).expect("it has the right form");
        let name = ["enqueue", "1 caller", "rate, /s"].map(str::to_owned);
        assert_eq!(all, [(name, 2.5)]);
        assert!(parse_figures(&json!({"rows": [{}]})).is_none());
    }
}
