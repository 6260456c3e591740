//! Imported commands get the arguments that they got in their own system.

use sched_import::{Context, File, Job, import_dkron, import_systemd};
use sched_proto::action::Action;
use std::process::Command;

mod zones;

fn file(path: &str, text: &str) -> File {
    File { path: path.to_owned(), text: text.to_owned(), ..File::default() }
}

fn import(read: impl FnOnce(&Context<'_>) -> Vec<Job>) -> Vec<Job> {
    read(&Context {
        zones: &zones::BundledZones,
        zone: "UTC",
        now: "2027-03-27T12:00:00Z".parse().expect("an instant"),
    })
}

/// Runs the command of the only job, and returns its output; `None` if it fails or was not imported.
fn run_job_command(jobs: &[Job]) -> Option<String> {
    let action = Action::decode(&jobs[0].task.as_ref()?.action.bytes);
    let Ok(Action::Command(command)) = action else {
        panic!("{action:?} is no command");
    };
    let mut process = Command::new(&command.argv[0]);
    process.args(&command.argv[1..]).env("LATE", "x *").env("HOME", "/usr").envs(&command.env);
    let output = process.output().expect("it starts");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    output.status.success().then_some(text)
}

fn run_service_command(lines: &str) -> Option<String> {
    run_service_command_in("systemd/system", lines)
}

fn run_service_command_in(folder: &str, lines: &str) -> Option<String> {
    let service = format!("[Service]\nType=oneshot\nEnvironment=ONE=1 \"TWO='a b' c\"\n{lines}\n");
    let files = [
        file(&format!("{folder}/a.timer"), "[Timer]\nOnCalendar=daily\n"),
        file(&format!("{folder}/a.service"), &service),
    ];
    run_job_command(&import(|context| import_systemd(&files, context).expect("a known place")))
}

#[test]
fn variables_of_a_service_are_replaced_once() {
    for (command, expected) in [
        ("/bin/sh -c 'for d in old tmp; do printf [/srv/$d]; done'", "[/srv/old][/srv/tmp]"),
        ("/bin/sh -c 'd=in; printf %%s $(echo $d) `echo $1` ${d:-no}' sh 1", "in1in"),
        ("/bin/sh -c 'd=in; printf %%s $$d$${d}-${d}-'", "inin--"),
        ("printf [%%s] $TWO ${TWO} a${ONE}b a$ONE", "[a b][c]['a b' c][a1b][a$ONE]"),
        ("printf [%%s] $LATE ${LATE} a${LATE}'$d'", "[x][*][x *][ax *$d]"),
        ("printf [%%s] $NONE ${NONE} $ONE/x ${ONE", "[][${ONE]"),
        (r#"printf [%%s] "it's" "" * ~ a\\b '$$(id)'"#, r"[it's][][*][~][a\b][$(id)]"),
        (":printf [%%s] $ONE ${ONE} $$", "[$ONE][${ONE}][$$]"),
        (r"echo -n a\\nb", r"a\nb"),
    ] {
        // With a second command, all of them go through a shell.
        for before in ["", "ExecStartPre=-/bin/false\n"] {
            let found = run_service_command(&format!("{before}ExecStart={command}"));
            assert_eq!(found.as_deref(), Some(expected), "{before}{command}");
        }
    }
}

#[test]
fn command_fails_if_an_environment_file_variable_is_unset() {
    let lines = |name| format!("EnvironmentFile=/etc/default/a\nExecStart=printf /srv/${{{name}}}");
    assert_eq!(run_service_command(&lines("NONE")), None);
    assert_eq!(run_service_command(&lines("LATE")).as_deref(), Some("/srv/x *"));
}

#[test]
fn condition_passes_with_a_success_code() {
    for (code, expected) in [(0, Some("ran")), (3, Some("ran")), (4, Some("")), (255, None)] {
        let lines = format!("SuccessExitStatus=1 3\nExecCondition=/bin/sh -c 'exit {code}'\nExecStart=printf ran");
        assert_eq!(run_service_command(&lines).as_deref(), expected, "{code}");
    }
}

#[test]
fn continued_line_keeps_its_indent_within_quotes() {
    let lines = "ExecStart=printf [%%s] 'a\\\n  # comment\n  b' \\\n  c";
    assert_eq!(run_service_command(lines).as_deref(), Some("[a   b][c]"));
}

#[test]
fn home_of_a_user_is_filled_in_when_the_command_starts() {
    let lines =
        "Environment=A=%h/a\nWorkingDirectory=%h/bin\nExecStart=%h/bin/printf [%%s] %h/'b c' ${A}\nExecStart=pwd";
    assert_eq!(
        run_service_command_in("/home/ann/.config/systemd/user", lines).as_deref(),
        Some("[/usr/b c][/usr/a]/usr/bin\n")
    );
}

#[test]
fn dkron_command_splitting_respects_quotes() {
    for (command, expected) in [
        (r#"printf [%s] --subject "Daily report""#, Some("[--subject][Daily report]")),
        (r#"printf [%s] 'a\b;' a\ b "\"" $LATE"#, Some(r#"[a\b;][a b]["][$LATE]"#)),
        ("printf [%s] a > b", None),
        ("printf [%s] 'a", None),
    ] {
        let job = serde_json::json!({
            "name": "a", "schedule": "@manually", "executor": "shell", "executor_config": {"command": command}
        });
        let jobs = import(|context| import_dkron(&[file("jobs.json", &job.to_string())], context).expect("readable"));
        assert_eq!(run_job_command(&jobs).as_deref(), expected, "{command}");
    }
}
