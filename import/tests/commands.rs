//! Imported commands get the arguments that they got in their own system.

use sched_import::{Context, File, Job, import_dkron};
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
    process.args(&command.argv[1..]).envs(&command.env);
    let output = process.output().expect("it starts");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    output.status.success().then_some(text)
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
