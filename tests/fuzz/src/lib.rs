//! A fuzzer for parsers that runs in ordinary tests on the stable toolchain.
//!
//! A target is a function from input bytes to a text that describes the outcome. [`run`] gives it
//! the saved corpus (`tests/fuzz/corpus/TARGET/`, one input per file) and then random mutations,
//! and prints the seed. An input with a new outcome is also mutated for the rest of the run. This
//! replaces coverage measurement, which needs an instrumented build: the text of an error shows
//! which branch returned it. No input may panic or take longer than [`CPU_TIME_MAX`]. Inputs that
//! do are saved. Add them to the corpus once the bug is fixed.
//!
//! `FUZZ_SECONDS=n` sets the duration, `SEED=n` replays a run.
//!
//! Tier: ci.
#![forbid(unsafe_code)]

mod mutate;

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use mutate::{Random, mutate};

/// Maximum processor time per input. The slowest recurrence rules are guaranteed to take at most
/// 10 ms in optimised builds.
pub const CPU_TIME_MAX: Duration = Duration::from_secs(1);
/// Wall-clock time after which an input counts as an endless loop.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of mutated inputs if no duration is set. The slowest target needs seconds for them.
const INPUT_COUNT_DEFAULT: u64 = 4_000;
/// Maximum length of a mutated input. It exceeds every limit except those on whole files, which
/// have their own tests.
const BYTES_MAX: usize = 4096;

/// Maximum number of inputs kept during a run: 200 MiB at maximum length.
const KEPT_INPUTS_MAX: usize = 50_000;

/// Returns the folder of a target's corpus.
pub fn corpus(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target)
}

/// Runs `target` with the corpus and `seeds`, and then with mutations of them that also contain
/// `words`.
///
/// # Panics
/// An input made the target panic or took too long. The message says where the input is saved.
pub fn run(name: &str, seeds: &[Vec<u8>], words: &[&str], target: impl Fn(&[u8]) -> String) {
    let seed = std::env::var("SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or_else(seed_from_clock);
    let seconds: Option<u64> =
        std::env::var("FUZZ_SECONDS").ok().and_then(|seconds| seconds.parse().ok());
    let mut inputs = load_corpus(name);
    let kept = inputs.len();
    assert!(kept > 0, "no corpus in {}", corpus(name).display());
    inputs.extend_from_slice(seeds);
    let watchdog = Watchdog::new(name);
    let mut outcomes = BTreeSet::new();
    for input in &inputs {
        outcomes.insert(normalize_outcome(&run_input(name, input, &watchdog, &target), input));
    }
    let started = Instant::now();
    let mut random = Random(seed);
    let mut generated = 0;
    while seconds
        .map_or(generated < INPUT_COUNT_DEFAULT, |seconds| started.elapsed().as_secs() < seconds)
    {
        let input = mutate(&mut random, &inputs, words, BYTES_MAX);
        let outcome = normalize_outcome(&run_input(name, &input, &watchdog, &target), &input);
        if inputs.len() < KEPT_INPUTS_MAX && outcomes.insert(outcome) {
            inputs.push(input);
        }
        generated += 1;
    }
    if std::env::var_os("FUZZ_SHOW").is_some() {
        for outcome in outcomes.iter() {
            println!("fuzz: {name}: {outcome}");
        }
    }
    println!(
        "fuzz: {name}: {kept} saved and {generated} generated inputs, {} outcomes; SEED={seed}",
        outcomes.len()
    );
}

fn seed_from_clock() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    now.map_or(0, |now| now.as_micros() as u64)
}

fn load_corpus(name: &str) -> Vec<Vec<u8>> {
    let Ok(folder) = std::fs::read_dir(corpus(name)) else {
        return Vec::new();
    };
    let mut files: Vec<PathBuf> = folder.filter_map(|entry| Some(entry.ok()?.path())).collect();
    files.sort();
    files.iter().filter_map(|file| std::fs::read(file).ok()).collect()
}

fn run_input(
    name: &str,
    input: &[u8],
    watchdog: &Watchdog,
    target: &impl Fn(&[u8]) -> String,
) -> String {
    watchdog.arm(input);
    let started = cpu_time();
    let outcome = catch_unwind(AssertUnwindSafe(|| target(input)));
    let mut took = cpu_time() - started;
    if outcome.is_ok() && took > CPU_TIME_MAX {
        // Page faults or other programs may have caused this, so take the better of two
        // measurements.
        let started = cpu_time();
        let _ = catch_unwind(AssertUnwindSafe(|| target(input)));
        took = took.min(cpu_time() - started);
    }
    watchdog.disarm();
    match outcome {
        Ok(word) if took <= CPU_TIME_MAX => word,
        Ok(_) => {
            panic!("{name}: an input took {took:?} of processor time; {}", save_input(name, input))
        }
        Err(_) => panic!("{name}: an input panicked; {}", save_input(name, input)),
    }
}

/// Returns the processor time of this thread, which does not include other work on the machine.
fn cpu_time() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or(0))
}

/// Saves an input and returns a message that says where.
fn save_input(name: &str, input: &[u8]) -> String {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in input {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    }
    let file = std::env::temp_dir().join(format!("fuzz-{name}-{hash:016x}"));
    match std::fs::write(&file, input) {
        Ok(()) => format!(
            "saved in {}; fix the bug and add the file to tests/fuzz/corpus/{name}/",
            file.display()
        ),
        Err(error) => format!("could not save it ({error}): {input:?}"),
    }
}

/// Returns the words of an outcome, without numbers and without words from the input. Errors with
/// the same shape come from the same branch.
fn normalize_outcome(outcome: &str, input: &[u8]) -> String {
    let input = String::from_utf8_lossy(input).to_lowercase();
    let words =
        outcome.split(|c: char| !c.is_ascii_alphabetic()).filter(|word| word.len() > 1).take(60);
    let ours: Vec<&str> = words.filter(|word| !input.contains(&word.to_lowercase())).collect();
    ours.join(" ")
}

/// Saves the input and aborts the process if an input takes forever.
struct Watchdog(mpsc::Sender<Option<Vec<u8>>>);

impl Watchdog {
    fn new(name: &str) -> Self {
        let (sender, inputs) = mpsc::channel::<Option<Vec<u8>>>();
        let name = name.to_owned();
        std::thread::spawn(move || {
            let mut current: Option<Vec<u8>> = None;
            loop {
                match inputs.recv_timeout(HANG_TIMEOUT) {
                    Ok(input) => current = input,
                    Err(RecvTimeoutError::Disconnected) => return,
                    Err(RecvTimeoutError::Timeout) => {
                        if let Some(input) = &current {
                            eprintln!(
                                "{name}: an input did not finish within {HANG_TIMEOUT:?}; {}",
                                save_input(&name, input)
                            );
                            std::process::abort();
                        }
                    }
                }
            }
        });
        Self(sender)
    }

    // The thread runs until the sender is dropped, so sending cannot fail.
    fn arm(&self, input: &[u8]) {
        let _ = self.0.send(Some(input.to_vec()));
    }

    fn disarm(&self) {
        let _ = self.0.send(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panics_and_slow_inputs_are_detected() {
        let watchdog = Watchdog::new("self");
        let panics = catch_unwind(|| run_input("self", b"x", &watchdog, &|_| panic!("no")));
        assert!(panics.is_err());
        let slow = |_: &[u8]| {
            let started = cpu_time();
            while cpu_time() - started < CPU_TIME_MAX + Duration::from_millis(50) {}
            String::new()
        };
        assert!(
            catch_unwind(AssertUnwindSafe(|| run_input("self", b"y", &watchdog, &slow))).is_err()
        );
        assert_eq!(run_input("self", b"z", &watchdog, &|input| format!("{input:?}")), "[122]");
    }

    #[test]
    fn normalized_outcomes_differ_by_error_not_by_input() {
        assert_eq!(
            normalize_outcome("line 12: \"abc\" is bad", b"abc"),
            normalize_outcome("line 7: \"xyz\" is bad", b"xyz")
        );
        assert_ne!(normalize_outcome("too long", b"abc"), normalize_outcome("too short", b"abc"));
    }
}
