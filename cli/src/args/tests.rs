use sched_document::ValueKind;

use super::*;
use crate::flags::{flag_name, replace_fields_with_flags};

#[allow(dead_code, reason = "the values are for the tests of the program")]
#[path = "../../tests/command_line/wrong_values.rs"]
mod wrong_values;

#[test]
fn clap_definition_passes_its_debug_assertions() {
    Cli::command().debug_assert();
}

fn parse(line: &[&str]) -> Result<Cli, clap::Error> {
    Cli::try_parse_from([&["schedcli"], line].concat())
}

#[test]
fn valid_command_lines_are_accepted() {
    for line in [
        &["enqueue", "--in", "1s", "--sample", "ok"][..],
        &["enqueue", "--rrule", "FREQ=DAILY", "--rrule", "FREQ=WEEKLY", "--", "ls", "--all"],
        &["enqueue", "--priority", "-5", "--http", "GET http://x/"],
        &["enqueue", "-f", "-"],
        &["enqueue", "--image", "alpine"],
        &["enqueue", "--image", "alpine", "--", "ls", "--all"],
        &["enqueue", "--kubernetes", "@job.yaml"],
        &["enqueue", "-f", "x.yaml", "--wait", "-o", "json"],
        &["--endpoint", "a:1,b:2", "status"],
        &["status", "--endpoint", "a:1"],
        &["enqueue", "--at", "x", "--sample", "ok", "--dry-run"],
        &["list", "--state", "queued", "--label", "a=b", "--limit", "0"],
        &["list", "--state", "waiting", "--state", "scheduled", "--state", "Paused"],
        &["export"],
        &["export", "1", "report", "-o", "json"],
        &["runs", "--state", "failed"],
        &["next", "--cron", "@daily", "--count", "3"],
        &["show", "spool"],
        &["calendar", "import", "holidays", "a.ics", "--until", "2027-01-01"],
        &["calendar", "import", "holidays", "--url", "https://x/a.ics"],
        &["clear-spool", "--yes"],
        &["login", "node1,node2:7401"],
        &["login", "--data-dir", "/var/lib/sched", "--context", "shop"],
        &["context", "use", "shop"],
        &["token", "create", "ann", "--role", "submitter", "-n", "shop,web"],
        &["token", "revoke", "7", "8"],
        &["secret", "set", "db", "-n", "shop"],
        &["namespace", "set", "shop", "--actions", "http,worker", "--http", "public,10.0.0.0/8"],
        &["secret", "set", "db", "--hosts", "a.org,b.org"],
        &["cluster", "rotate-key", "--now", "-y"],
        &["audit", "-o", "json"],
        &["ui", "--no-open", "--port", "8080"],
    ] {
        if let Err(error) = parse(line) {
            panic!("{line:?}: {error}");
        }
    }
}

#[test]
fn invalid_command_lines_exit_with_usage_error() {
    for line in [
        &[][..],
        &["enqueue"],
        &["enqueue", "--in", "1s"],
        &["enqueue", "--in", "1s", "--at", "x", "--sample", "ok"],
        &["enqueue", "--sample", "ok", "--http", "x"],
        &["enqueue", "--sample", "ok", "--", "ls"],
        &["enqueue", "--kubernetes", "{}", "--", "ls"],
        &["enqueue", "--image", "alpine", "--http", "x"],
        &["enqueue", "-f", "x", "--sample", "ok"],
        &["enqueue", "-f", "x", "--every", "1s"],
        &["enqueue", "-f", "x", "--name", "n"],
        &["enqueue", "-f", "x", "--tries", "2"],
        &["enqueue", "--overlap", "maybe", "--sample", "ok"],
        &["enqueue", "ls"],
        &["move", "1"],
        &["move", "1", "--at", "x", "--in", "y"],
        &["update", "1", "--queue", "q", "--http", "x"],
        &["dequeue"],
        &["list", "--state", "SLEEPING"],
        &["export", "1", "--schema"],
        &["pause"],
        &["pause", "1", "--label", "a=b"],
        &["next"],
        &["next", "--cron", "x", "--count", "0"],
        &["show"],
        &["calendar", "import", "holidays"],
        &["calendar", "import", "holidays", "a.ics", "--url", "https://x"],
        &["calendar", "import", "holidays", "--url", "https://x", "--until", "2027-01-01"],
        &["completions", "cmd.exe"],
        &["frobnicate"],
        &["login"],
        &["login", "node1", "--name", "ann"],
        &["context"],
        &["token", "create", "ann"],
        &["token", "revoke", "ann"],
        &["namespace", "set", "shop"],
        &["secret", "set", "db", "the value"],
        &["cluster", "rotate-key", "--yes"],
    ] {
        let error = parse(line).expect_err(&format!("{line:?}"));
        assert_eq!(error.exit_code(), 2, "{line:?}");
    }
}

/// Returns the table of all fields of a task document, each with its flag.
fn task_field_table() -> String {
    let mut table = String::from("| flag | field | meaning |\n|---|---|---|\n");
    let cell = |text: &str| text.replace('|', "\\|");
    for field in sched_document::fields() {
        let dashes = if field.form == ValueKind::Command {
            "--"
        } else {
            &format!("--{}", flag_name(&field.name))
        };
        let flag = format!("{dashes} {}", field.value);
        let flag = cell(flag.trim());
        let name = &field.name;
        let help = cell(&replace_fields_with_flags(&field.help));
        table.push_str(&format!("| `{flag}` | `{name}` | {help} |\n"));
    }
    table
}

#[test]
fn task_docs_list_every_flag_and_field() {
    assert_page_ends_with_table("tasks.md", &task_field_table());
}

/// Compares the end of a page with what the program says, or rewrites it.
fn assert_page_ends_with_table(page: &str, table: &str) {
    const MARK: &str = "from the program itself. -->\n\n";
    let path =
        std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference").join(page);
    let page = std::fs::read_to_string(&path).expect("the page");
    let (text, listed) = page.split_once(MARK).expect("the mark");
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, format!("{text}{MARK}{table}")).expect("writable");
        return;
    }
    assert_eq!(listed, table, "run `make golden` and read the diff");
}

/// Flags whose values cannot be wrong, or are known to be only by a cluster: verb, flag, why.
const FREE_FORM_FLAGS: &[(&str, &str, &str)] = &[
    ("enqueue", "dir", "a folder is one of the worker's"),
    ("enqueue", "description", "any text"),
    ("enqueue", "entrypoint", "any text"),
    ("pause", "note", "any text"),
    ("shutdown", "message", "any text"),
    ("update", "unset", "looked up in the task, once it is read; tested with the verb"),
    ("runs", "queue", "any text may be a queue without runs"),
    ("runs", "key", "the cluster checks a filter of calls"),
    ("runs", "error", "the cluster checks a filter of calls"),
    ("runs", "cause", "the cluster checks a filter of calls"),
    ("logs", "worker", "the cluster knows the workers of a run"),
    ("retry", "from", "the cluster knows the steps of a run"),
    ("answer", "key", "the cluster knows the keys of calls"),
    ("next", "name", "any text is hashed"),
    ("calendar set", "description", "any text"),
    ("workers drain", "note", "any text"),
    ("step wait", "prompt", "any text"),
    ("step wait", "default", "any text"),
    ("calendar import", "description", "any text"),
    ("calendar import", "only", "any text"),
    ("calendar import", "except", "any text"),
];

/// Returns every flag of every verb that takes a value, under the words of its verb.
fn collect_flags_with_values(
    command: &clap::Command,
    path: &str,
    found: &mut Vec<(String, String)>,
) {
    for arg in command.get_arguments() {
        if let Some(long) = arg.get_long()
            && arg.get_action().takes_values()
            && (path.is_empty() || !arg.is_global_set())
        {
            found.push((path.to_owned(), long.to_owned()));
        }
    }
    for verb in command.get_subcommands() {
        let path = format!("{path} {}", verb.get_name());
        collect_flags_with_values(verb, path.trim(), found);
    }
}

#[test]
fn every_value_flag_has_an_invalid_value_case() {
    let mut flags = Vec::new();
    collect_flags_with_values(&Cli::command(), "", &mut flags);
    assert!(flags.len() > 90, "{} flags", flags.len());
    // The flags of `update` are those of `enqueue`, and the filters for calls are those of `runs`.
    let rows = wrong_values::invalid_value_cases();
    let stands = |verb: &str, flag: &str| {
        rows.iter().any(|row| (row.verb, row.flag) == (verb, flag))
            || FREE_FORM_FLAGS.iter().any(|row| (row.0, row.1) == (verb, flag))
    };
    let known = |verb: &str, flag: &str| {
        stands(verb, flag)
            || verb == "update" && stands("enqueue", flag)
            || ["retry", "cancel", "dismiss"].contains(&verb) && stands("runs", flag)
    };
    let missing: Vec<_> = flags.iter().filter(|(verb, flag)| !known(verb, flag)).collect();
    assert!(missing.is_empty(), "add rows to cli/tests/command_line/wrong_values.rs: {missing:?}");
    let is_flag = |verb: &str, flag: &str| {
        flags.iter().any(|known| *known == (verb.to_owned(), flag.to_owned()))
    };
    for (verb, flag) in rows
        .iter()
        .map(|row| (row.verb, row.flag))
        .chain(FREE_FORM_FLAGS.iter().map(|row| (row.0, row.1)))
    {
        assert!(is_flag(verb, flag), "{verb} --{flag} is in the table and does not exist");
    }
}

/// Adds a line for each verb below a command that does something itself.
fn list_verbs(command: &clap::Command, name: &str, table: &mut String) {
    for verb in command.get_subcommands() {
        let name = format!("{name}{}", verb.get_name());
        if let Some((_, heading)) = VERB_GROUPS.iter().find(|(first, _)| *first == name) {
            table.push_str(&format!("\n## {heading}\n\n| verb | what it does |\n|---|---|\n"));
        }
        if verb.is_subcommand_required_set() {
            list_verbs(verb, &format!("{name} "), table);
            continue;
        }
        let about = verb.get_about().map(ToString::to_string).unwrap_or_default();
        table.push_str(&format!("| `{name}` | {about} |\n"));
        // One that does something itself and has verbs below it.
        list_verbs(verb, &format!("{name} "), table);
    }
}

#[test]
fn command_docs_list_every_verb() {
    let mut table = String::new();
    list_verbs(&Cli::command(), "", &mut table);
    assert_page_ends_with_table("commands.md", table.trim_start());
}
