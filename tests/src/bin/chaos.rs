//! Fault tests with real processes: `make chaos MINUTES=N`. Prints a table and writes
//! `target/chaos/*.json`.
#![forbid(unsafe_code)]

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Error, Result, bail, ensure};
use clap::Parser;
use sched_tests::binaries;
use sched_tests::chaos::{self, Figures, MIXES, Mix, Outcome, sandbox};

/// Runs fault scenarios and checks their results.
#[derive(Parser)]
struct Flags {
    /// Total time: each scenario runs once, and then as many again as fit.
    #[arg(long, default_value_t = 0)]
    minutes: u64,
    /// Scenarios to run [default: all].
    #[arg(long, value_delimiter = ',')]
    mixes: Vec<String>,
    /// Seconds of load per scenario.
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Random seed, repeats the choices of a run but not its timing.
    #[arg(long)]
    seed: Option<u64>,
    /// List the scenarios.
    #[arg(long)]
    list: bool,
}

fn main() -> Result<ExitCode> {
    let flags = Flags::parse();
    if flags.list {
        for mix in MIXES {
            println!("{:<10} {}", mix.name, mix.about);
        }
        return Ok(ExitCode::SUCCESS);
    }
    sandbox::check_requirements()?;
    if sandbox::is_inside() {
        return run_inside_sandbox(&flags);
    }
    Ok(if run_scenarios(&flags)? { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs one scenario and writes its outcome to a file.
fn run_inside_sandbox(flags: &Flags) -> Result<ExitCode> {
    let mixes = select_mixes(&flags.mixes)?;
    let seed = flags.seed.context("inside, --seed is given")?;
    let folder = output_folder()?;
    let [mix] = mixes.as_slice() else {
        bail!("inside, one scenario is given");
    };
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let outcome =
        runtime.block_on(chaos::run(mix, Duration::from_secs(flags.seconds), seed, &folder));
    let outcome = outcome.map_err(|error| format!("{error:#}"));
    std::fs::write(outcome_file(&folder, mix, seed), serde_json::to_vec(&outcome)?)?;
    Ok(ExitCode::SUCCESS)
}

fn outcome_file(folder: &Path, mix: &Mix, seed: u64) -> PathBuf {
    folder.join(format!("{}-{seed}.json", mix.name))
}

/// Runs scenarios in turn, each in its own sandbox: every one once, and then as many as fit into
/// the given time. None is repeated after one could not run, because a fault of the set-up would
/// come back at once.
fn run_scenarios(flags: &Flags) -> Result<bool> {
    let mixes = select_mixes(&flags.mixes)?;
    let folder = output_folder()?;
    let start = Instant::now();
    let limit = Duration::from_secs(60 * flags.minutes);
    let first_seed = flags.seed.unwrap_or_else(|| rand::random::<u32>().into());
    let mut figures = Figures::default();
    let mut broken = Vec::new();
    let mut longest = Duration::ZERO;
    for (index, mix) in mixes.iter().cycle().enumerate() {
        if index >= mixes.len() && (!broken.is_empty() || start.elapsed() + longest > limit) {
            break;
        }
        let seed = first_seed.wrapping_add((index / mixes.len()) as u64);
        let begun = Instant::now();
        eprintln!("{}: {} (seed {seed})", mix.name, mix.about);
        match run_in_new_sandbox(mix, seed, flags.seconds, &folder) {
            Ok(outcome) => {
                print_outcome(&outcome);
                figures.outcomes.push(outcome);
            }
            Err(error) => broken.push(format!("{} with seed {seed}: {error:#}", mix.name)),
        }
        longest = longest.max(begun.elapsed());
    }
    let name = match mixes.as_slice() {
        [mix] => mix.name,
        _ => "all",
    };
    let file = folder.join(format!("{name}.json"));
    std::fs::write(&file, serde_json::to_string_pretty(&figures)?)
        .with_context(|| file.display().to_string())?;
    println!("\n{}", figures.table());
    for broken in broken.iter() {
        println!("BROKEN: {broken}");
    }
    eprintln!("written: {}", file.display());
    Ok(broken.is_empty() && figures.all_passed())
}

fn run_in_new_sandbox(mix: &Mix, seed: u64, seconds: u64, folder: &Path) -> Result<Outcome> {
    let file = outcome_file(folder, mix, seed);
    // Remove the outcome of an earlier run.
    if file.exists() {
        std::fs::remove_file(&file)?;
    }
    let arguments =
        ["--mixes", mix.name, "--seed", &seed.to_string(), "--seconds", &seconds.to_string()];
    let status = sandbox::enter(&arguments.map(str::to_owned))?;
    ensure!(status.success(), "ended with {status}, see above");
    let outcome = std::fs::read(&file).with_context(|| file.display().to_string())?;
    std::fs::remove_file(&file)?;
    serde_json::from_slice::<Result<Outcome, String>>(&outcome)?.map_err(Error::msg)
}

fn select_mixes(names: &[String]) -> Result<Vec<Mix>> {
    let unknown: Vec<_> =
        names.iter().filter(|name| MIXES.iter().all(|mix| mix.name != **name)).collect();
    ensure!(unknown.is_empty(), "no such scenario: {unknown:?}; --list shows them");
    let wanted = |mix: &Mix| names.is_empty() || names.iter().any(|name| name == mix.name);
    Ok(MIXES.into_iter().filter(wanted).collect())
}

fn output_folder() -> Result<PathBuf> {
    let build = binaries::folder()?;
    let folder = build.parent().context("the build folder has a parent")?.join("chaos");
    std::fs::create_dir_all(&folder)?;
    Ok(folder)
}

fn print_outcome(outcome: &Outcome) {
    eprintln!("{}: {}", outcome.mix, outcome.report);
    for wrong in outcome.wrongs.iter().take(20) {
        eprintln!("{}: wrong: {wrong}", outcome.mix);
    }
}
