//! Every expression of a corpus runs at the instants at which the other systems ran it, or the
//! import says what differs.
//!
//! The systems themselves gave the answers. `data/schedules-elsewhere.jsonl.gz` has one [`Row`] on
//! each line, with the version that answered; its zones are those of 2026f. `data/expressions.txt`
//! has further cases, written by hand.

use std::io::Read as _;

use flate2::read::GzDecoder;
use sched_core::Timestamp;
use sched_import::{Context, Dialect, TranslationError, translate_expression};
use serde::Deserialize;
use zones::BundledZones;

mod zones;

/// An expression, and when a system ran it.
#[derive(Deserialize)]
struct Row {
    system: String,
    text: serde_json::Value,
    #[serde(default)]
    env: std::collections::BTreeMap<String, String>,
    zone: String,
    after: String,
    next: Vec<String>,
    until: Option<String>,
    accepted: bool,
    /// Whether the answer is a mistake of the system that follows no rule.
    #[serde(default)]
    odd: bool,
}

fn timestamp(text: &str) -> Timestamp {
    text.parse().unwrap_or_else(|error| panic!("{text}: {error}"))
}

impl Row {
    fn dialect(&self) -> Dialect {
        match self.system.as_str() {
            "debian-cron" => "debian",
            "robfig" => "kubernetes",
            same => same,
        }
        .parse()
        .expect("known")
    }

    /// Returns the expression as people write it.
    fn expression(&self) -> String {
        match &self.text {
            serde_json::Value::Object(arguments) => {
                let arguments: Vec<String> =
                    arguments.iter().map(|(name, value)| format!("{name}={value}")).collect();
                format!("crontab({})", arguments.join(", "))
            }
            text => {
                let text = text.as_str().expect("a text");
                match self.env.get("CRON_TZ") {
                    Some(zone) if self.system == "cronie" => format!("CRON_TZ={zone} {text}"),
                    _ => text.to_owned(),
                }
            }
        }
    }

    /// Returns what is wrong with the import.
    fn check(&self) -> Result<(), String> {
        let text = self.expression();
        let after = timestamp(&self.after);
        let context = Context { zones: &BundledZones, zone: &self.zone, now: after };
        let read = translate_expression(self.dialect(), &text, &context);
        let expected: Vec<Timestamp> = self.next.iter().map(|at| timestamp(at)).collect();

        let read = match read {
            Err(TranslationError::Refused(_)) if !self.accepted => return Ok(()),
            Err(TranslationError::Never) if self.accepted && expected.is_empty() => return Ok(()),
            Err(problem) => return Err(format!("{problem:?}")),
            Ok(_) if !self.accepted => return Err("is refused there".to_owned()),
            Ok(read) => read,
        };

        let until = self.until.as_deref().map_or(Timestamp::MAX, timestamp);
        let within = |mut runs: Vec<Timestamp>| {
            runs.retain(|at| *at <= until);
            runs
        };
        let here = within(read.next_runs_after_import(after, 6));
        let there = within(read.next_runs_in_source(after, 6));

        if there != expected {
            return Err(format!("{} there {there:?}, expected {expected:?}", read.schedule));
        }
        if here != there && read.differences(after).is_empty() {
            return Err(format!("{} here {here:?}, there {there:?}, unexplained", read.schedule));
        }
        Ok(())
    }
}

fn check_all(rows: impl Iterator<Item = Row>) {
    let mut checked = 0;
    let mut wrong = Vec::new();
    for row in rows {
        checked += 1;
        if let Err(problem) = row.check()
            && !row.odd
        {
            wrong.push(format!(
                "{} {:?} {:?} {} after {}: {problem}",
                row.system,
                row.expression(),
                row.env,
                row.zone,
                row.after
            ));
        }
    }

    assert!(wrong.is_empty(), "{} of {checked} are wrong:\n{}", wrong.len(), wrong.join("\n"));
    assert!(checked > 0, "nothing was checked");
}

/// Reads a line of `tests/data/expressions.txt`.
fn parse_row(line: &str) -> Row {
    let [system, text, asked, answer] = line.split(" | ").collect::<Vec<_>>()[..] else {
        panic!("{line}: expected four columns");
    };
    let (zone, after) = asked.split_once(' ').expect("a zone and an instant");

    // Seconds stand only where they are not zero.
    let complete = |at: &str| {
        if at.len() == 17 { at.replace('Z', ":00Z") } else { at.to_owned() }
    };
    let next: Vec<String> = match answer {
        "refused" | "never" => Vec::new(),
        runs => runs.split(' ').map(complete).collect(),
    };

    Row {
        system: system.to_owned(),
        text: text.into(),
        env: Default::default(),
        zone: zone.to_owned(),
        after: complete(after),
        until: next.last().cloned(),
        next,
        accepted: answer != "refused",
        odd: false,
    }
}

#[test]
fn sample_expressions_run_at_the_same_times_as_in_their_source() {
    let rows = include_str!("data/expressions.txt").lines();
    check_all(rows.filter(|line| !line.starts_with('#')).map(parse_row));
}

#[test]
fn corpus_expressions_run_at_the_same_times_as_in_their_source() {
    let file = &include_bytes!("data/schedules-elsewhere.jsonl.gz")[..];
    let mut rows = String::new();
    GzDecoder::new(file).read_to_string(&mut rows).expect("readable");
    let row =
        |line: &str| serde_json::from_str(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    check_all(rows.lines().map(row));
}
