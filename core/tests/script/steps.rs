//! Verbs for steps: `step RUN NAME ACTION`, where the action is `start`, `value=V`, `error=E`,
//! `sleep=MS`, `wait=MS`, `calls=JOB,…` or `tasks=TASK,…`; and `steps RUN`, which shows them.

use std::fmt::Write;

use sched_core::jobs::NewCall;
use sched_core::run::Run;
use sched_core::run::answers::{Answer, ExpectedAnswer};
use sched_core::run::steps::{Gather, NewSubtask, Step, StepAction, SubtaskOutcome, Wait};
use sched_core::tables::MemTables;

use super::words::Line;

pub(super) fn parse_action(line: &Line<'_>) -> StepAction {
    let text = |option: &str| line.options.get(option).map(|value| (*value).to_owned());
    let ran_ms = line.number("ran").unwrap_or(0);
    if line.has("start") {
        StepAction::Start
    } else if line.has("withheld") {
        StepAction::Withheld { has_run: true }
    } else if let Some(value) = text("value") {
        StepAction::Finish {
            value: value.repeat(line.number("repeat").unwrap_or(1) as usize),
            ran_ms,
        }
    } else if let Some(error) = text("error") {
        let error_type = text("type").unwrap_or_default();
        StepAction::Fail { error, error_type, ran_ms, retry: line.has("give-up").then_some(false) }
    } else if let Some(ms) = line.number("sleep") {
        StepAction::Sleep(ms)
    } else if let Some(timeout_ms) = line.number("wait") {
        let expect = |name: &str| ExpectedAnswer { name: name.into(), schema: String::new() };
        StepAction::Wait(Wait {
            timeout_ms,
            prompt: text("prompt").unwrap_or_default(),
            is_boolean: line.has("boolean"),
            expected: line.list("for").map(expect).collect(),
            unfit: line.number("unfit").map(|number| (number, "unfit".into())),
        })
    } else {
        let subtask = |job: &str, params| NewSubtask {
            call: NewCall { job: job.into(), ..NewCall::default() },
            params,
        };
        let calls = line.list("calls").map(|job| subtask(job, None));
        let subtasks =
            calls.chain(line.list("tasks").map(|task| subtask(task, Some(Vec::new())))).collect();
        StepAction::Gather(Gather { subtasks, new_jobs: Vec::new() })
    }
}

pub(super) fn describe(step: &Step) -> String {
    let until = step.until.map(|until| format!("until={} ", until.as_millis())).unwrap_or_default();
    let error = format!("{} {}", step.error, step.error_type);
    let winner = match &step.answer {
        Some(answer) if answer.name != step.name => format!("{}=", answer.name),
        _ => String::new(),
    };
    let name = step.name_in_keys();
    format!("{} {name} {:?} {until}{winner}{:.20}{error}", step.kind, step.state, step.value)
        .trim_end()
        .to_owned()
}

pub(super) fn show(tables: &MemTables, out: &mut String, run: &Run) {
    for step in Step::read_all(tables, run).expect("readable") {
        let _ = writeln!(out, "  {}", describe(&step));
        for subtask in step.read_subtasks(tables, run.id).expect("readable") {
            let outcome = match subtask.outcome {
                SubtaskOutcome::Failed { error, error_type } => {
                    format!("Failed({error:?}) {error_type}")
                }
                SubtaskOutcome::Finished(result) if result.len() > 100 => {
                    format!("Finished({} bytes)", result.len())
                }
                outcome => format!("{outcome:?}"),
            };
            let _ = writeln!(out, "    {} {}", subtask.run, outcome.trim_end());
        }
    }

    for answer in Answer::read_unread(tables, run).expect("readable") {
        let _ = writeln!(out, "  unread {} {:.20}", answer.name, answer.value);
    }
    if let Some(failure) = run.replayed_failure(tables).expect("readable") {
        let _ = writeln!(out, "  {failure:?}");
    }
}
