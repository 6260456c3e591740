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
    for field in sched_document::fields().iter().filter(|field| crate::flags::has_flag(&field.name))
    {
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
    ("runs", "external-id", "an unknown id lists nothing"),
    ("runs", "error", "the cluster checks a filter of calls"),
    ("runs", "cause", "the cluster checks a filter of calls"),
    ("logs", "worker", "the cluster knows the workers of a run"),
    ("retry", "from", "the cluster knows the steps of a run"),
    ("answer", "key", "the cluster knows the keys of calls"),
    ("next", "name", "any text is hashed"),
    ("calendar set", "description", "any text"),
    ("workers drain", "note", "any text"),
    ("runs", "args-text", "any text"),
    ("runs", "group-key", "the cluster checks group keys"),
    ("run", "group-key", "the cluster checks group keys"),
    ("pause", "group-key", "the cluster checks group keys"),
    ("resume", "group-key", "the cluster checks group keys"),
    ("delete-history", "group-key", "the cluster checks group keys"),
    ("group-keys", "rate", "the cluster checks the settings of a group key"),
    ("step wait", "prompt", "any text"),
    ("step wait", "default", "any text"),
    ("step wait", "for", "the cluster checks the names of answers"),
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
            || (verb == "update" && stands("enqueue", flag))
            || (["retry", "cancel", "dismiss"].contains(&verb) && stands("runs", flag))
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

/// Returns all verbs below a command that do something themselves, with their full names.
fn list_verbs<'a>(command: &'a clap::Command, prefix: &str) -> Vec<(String, &'a clap::Command)> {
    let mut verbs = Vec::new();
    for verb in command.get_subcommands() {
        let name = format!("{prefix}{}", verb.get_name());
        let subverbs = list_verbs(verb, &format!("{name} "));

        if !verb.is_subcommand_required_set() {
            verbs.push((name, verb));
        }
        verbs.extend(subverbs);
    }
    verbs
}

/// Returns the tables of verbs, one for each group.
fn describe_verbs(verbs: &[(String, &clap::Command)]) -> String {
    let mut text = String::new();
    let mut groups = VERB_GROUPS.iter().peekable();
    for (name, verb) in verbs {
        let first_word = name.split(' ').next();
        if let Some((_, heading)) = groups.next_if(|(first, _)| Some(*first) == first_word) {
            text += &format!("\n## {heading}\n\n| verb | what it does |\n|---|---|\n");
        }

        let about = verb.get_about().map(ToString::to_string).unwrap_or_default();
        text += &format!("| `{name}` | {about} |\n");
    }
    text
}

/// Returns a section with the arguments and flags of a verb, or nothing if it has none.
fn describe_arguments(name: &str, verb: &clap::Command) -> String {
    // The flags that describe a task have a page of their own.
    let has_task_flags = ["enqueue", "update"].contains(&name);
    let is_task_flag = |arg: &clap::Arg| sched_document::field(arg.get_id().as_str()).is_some();
    let is_listed =
        |arg: &&clap::Arg| !(arg.is_hide_set() || (has_task_flags && is_task_flag(arg)));

    let rows: String = verb.get_arguments().filter(is_listed).map(describe_argument).collect();
    if rows.is_empty() {
        return String::new();
    }

    let mut text = format!("\n### `{name}`\n\n");
    if has_task_flags {
        text += "It also takes the [options of a task](tasks.md).\n\n";
    }
    text + "| argument | meaning |\n|---|---|\n" + &rows
}

/// Returns the table row of an argument or flag.
fn describe_argument(arg: &clap::Arg) -> String {
    let value = match arg.get_value_names() {
        Some(names) => names.join(" "),
        None => arg.get_id().as_str().to_uppercase(),
    };
    let takes_value = arg.get_action().takes_values();
    let mut usage = match arg.get_long() {
        Some(long) if takes_value => format!("--{long} {value}"),
        Some(long) => format!("--{long}"),
        None if arg.is_required_set() => value,
        None => format!("[{value}]"),
    };
    if let Some(short) = arg.get_short() {
        usage = format!("-{short}, {usage}");
    }

    let mut meaning = arg.get_help().map(ToString::to_string).unwrap_or_default();
    if takes_value && !arg.is_hide_possible_values_set() {
        let choices = arg.get_possible_values();
        let shown = choices.iter().filter(|choice| !choice.is_hide_set());
        let names: Vec<&str> = shown.map(|choice| choice.get_name()).collect();
        if !names.is_empty() {
            meaning += &format!(" [possible values: {}]", names.join(", "));
        }
    }
    if takes_value && let Some(default) = arg.get_default_values().first() {
        meaning += &format!(" [default: {}]", default.display());
    }

    let cell = |text: &str| text.replace('|', "\\|");
    format!("| `{}` | {} |\n", cell(&usage), cell(&meaning))
}

#[test]
fn command_docs_list_every_verb_and_flag() {
    let program = Cli::command();
    let verbs = list_verbs(&program, "");

    let mut page = describe_verbs(&verbs);
    page += "\n## Arguments and flags\n";
    for (name, verb) in &verbs {
        page += &describe_arguments(name, verb);
    }

    assert_page_ends_with_table("commands.md", page.trim_start());
}
