//! Texts that users and scripts rely on, kept in files.

use std::fmt::Write as _;

use serde_json::Value;

use crate::docs::documented_verbs;
use crate::fixture::full_cluster;
use crate::support::{assert_golden, read_golden, run, run_without_cluster};

#[tokio::test]
async fn help_matches_golden_file() {
    let mut text = run_without_cluster("--help").await.expect_success();
    for verb in documented_verbs() {
        let help = run_without_cluster(&format!("{verb} -h")).await.expect_success();
        write!(text, "\n==== {verb} ====\n{help}").expect("into a String");
    }
    assert_golden("help.txt", &text);
}

#[test]
fn short_help_fits_on_a_screen_and_long_help_has_the_rest() {
    for (program, verb, rare) in [
        ("schedcli", "enqueue", "--jitter"),
        ("schedcli", "update", "--jitter"),
        ("schednode", "run", "--smtp-ca"),
        ("schednode", "dev", "--smtp-ca"),
        ("schedworker", "", "--smtp-ca"),
        ("schedworker", "setup", "--smtp-ca"),
    ] {
        let [short, long] = ["-h", "--help"].map(|flag| {
            let mut command =
                std::process::Command::new(sched_tests::binaries::path(program).expect("built"));
            command.args(verb.split_whitespace()).arg(flag).env("COLUMNS", "100");
            String::from_utf8(command.output().expect("runs").stdout).expect("UTF-8")
        });
        assert!(short.lines().count() <= 30 && short.contains("Example"), "{short}");
        assert!(short.lines().all(|line| line.chars().count() <= 100), "{short}");
        assert!(long.contains(rare), "{long}");
    }
}

#[tokio::test]
async fn output_formats_match_golden_files() {
    let cluster = full_cluster().await;
    for (format, file) in
        [("table", "data.txt"), ("json", "data.json.txt"), ("yaml", "data.yaml.txt")]
    {
        let mut text = String::new();
        for line in [
            "list",
            "get report",
            "runs report",
            "ledger report",
            "get 1:2",
            "status",
            "cluster nodes",
            "workers",
            "workers drain w1",
            "show spool",
            "check",
            "pause report",
            "retry 1:2 1:2",
            "run report",
            "move 1 --at 2027-02-01T00:00:00Z",
            "update report --tries 5",
            "config set tries=3 keep_for=1d",
            "delete-history report --yes",
            "enqueue --manual --sample ok --request-id a",
            "calendar set holidays --day 2027-01-01..2027-01-02 --tz Europe/Zurich",
            "calendar get holidays",
            "calendar list",
            "token list",
            "namespace set shop --actions http --http public",
            "namespace list",
            "secret list",
            "cluster keys",
            "audit --since 2027-01-01T00:00:00Z",
        ] {
            let ran = run(&cluster, &format!("--output {format} {line}")).await;
            // No quorum confirms what this cluster says of itself.
            let code = i32::from(line == "status");
            assert_eq!(ran.code, code, "{ran:?}");
            let data = ran.stdout;
            write!(text, "==== {line} ====\n{data}\n").expect("into a String");
        }
        assert_golden(file, &text);
    }
}

#[tokio::test]
async fn completion_scripts_contain_the_verbs() {
    for shell in ["bash", "zsh", "fish"] {
        let script = run_without_cluster(&format!("completions {shell}")).await.expect_success();
        for verb in ["enqueue", "clear-spool", "--rrule"] {
            assert!(script.contains(verb.trim_start_matches('-')), "{shell} lacks {verb}");
        }
    }
}

#[tokio::test]
async fn task_file_schema_is_printed_without_a_cluster() {
    let schema: serde_json::Value =
        serde_json::from_str(&run_without_cluster("export --schema").await.expect_success())
            .expect("JSON");
    assert_eq!(schema["definitions"]["task"]["required"][0], "action");
}

/// The parts of a file of [`output_formats_match_golden_files`], each under its command line.
fn golden_sections(file: &str) -> Vec<(String, String)> {
    let text = read_golden(file);
    let parts = text.split("==== ").skip(1);
    let part = |part: &str| {
        let (line, data) = part.split_once(" ====\n").expect("a command line");
        (line.to_owned(), data.to_owned())
    };
    parts.map(part).collect()
}

/// Looks at every key and value: what users wrote themselves, as it is, is theirs.
fn check_conventions(place: &str, value: &Value, wrong: &mut Vec<String>) {
    match value {
        Value::Object(map) => {
            for (key, value) in map {
                let place = format!("{place}.{key}");
                let snake = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
                if !key.chars().all(snake) {
                    wrong.push(format!("{place} is not in snake_case"));
                }
                let names_a_time =
                    ["late", "delay_", "contact"].iter().any(|word| key.contains(word));
                if names_a_time && value.is_number() && !key.contains("_ms") {
                    wrong.push(format!("{place} is a duration without its unit"));
                }
                let names_an_instant = ["at", "now", "until", "since", "next_run"]
                    .contains(&key.as_str())
                    || ["_at", "_until", "_since"].iter().any(|end| key.ends_with(end));
                let is_an_instant = value.as_str().is_some_and(|text| {
                    let parsed: Result<sched_core::Timestamp, _> = text.parse();
                    parsed.is_ok_and(|at| at.to_string() == text)
                        && text.len() == "2027-01-15T08:00:00.000Z".len()
                });
                if names_an_instant && !value.is_null() && !is_an_instant {
                    wrong.push(format!("{place} is no instant: {value}"));
                }
                if !["labels", "params", "document"].contains(&key.as_str()) {
                    check_conventions(&place, value, wrong);
                }
            }
        }
        Value::Array(list) => list.iter().for_each(|value| check_conventions(place, value, wrong)),
        _ => {}
    }
}

/// Leaves keys alone, of a list those of its first element: what a format says of its own.
fn key_structure(value: &Value) -> Value {
    match value {
        Value::Object(map) => {
            map.iter().map(|(key, value)| (key.clone(), key_structure(value))).collect()
        }
        Value::Array(list) => list.first().map(key_structure).into_iter().collect(),
        _ => Value::Null,
    }
}

/// What [`output_formats_match_golden_files`] holds down keeps to the rules: keys, instants,
/// durations; and YAML has the keys that JSON has.
#[test]
fn output_follows_key_instant_and_duration_conventions() {
    let json = golden_sections("data.json.txt");
    let yaml = golden_sections("data.yaml.txt");
    assert!(json.len() > 15 && json.len() == yaml.len(), "{} parts", json.len());
    let mut wrong = Vec::new();
    for ((line, json), (_, yaml)) in json.iter().zip(&yaml) {
        let json: Value = serde_json::from_str(json).expect("JSON");
        let yaml: Value = serde_saphyr::from_str(yaml).expect("YAML");
        if key_structure(&json) != key_structure(&yaml) {
            wrong.push(format!("{line}: YAML and JSON have different keys"));
        }
        check_conventions(line, &json, &mut wrong);
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
