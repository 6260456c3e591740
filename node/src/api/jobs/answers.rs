//! Handles `Answer`, which brings a run an [answer](sched_core::run::answers) or ends its sleep.

use sched_core::access::Access;
use sched_core::api_method::ApiMethod;
use sched_core::jobs::calls::calls_with_key;
use sched_core::limits::HELD_ANSWER_MS;
use sched_core::run::Run;
use sched_core::run::steps::invalid_step;
use sched_core::schedule::format_duration;
use sched_core::tables::View;
use sched_core::task::validate::validate_name;
use sched_core::{Command, Rejection, Reply, RunId, Timestamp};
use sched_proto::convert::from_wire;
use sched_proto::v1;

use super::schema::find_mismatch;
use super::steps::check_value;
use crate::api::CallerApi;
use crate::api::reads::{find_run, resolve_task, task_and_status};
use crate::api::tasks::changes::run_reply;
use crate::shared::StopOnFault;
use crate::state;
use crate::status::ApiError;

/// Stores an answer. Warns if no wait has taken it yet.
pub(crate) async fn answer(
    api: &CallerApi,
    mut request: v1::AnswerRequest,
) -> Result<v1::RunReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let name = request.name.clone();
    validate_name("name", &name)?;

    let (view, access) = api.read(ApiMethod::Answer).await?;
    if let Some(reply) = context.reply_for_repeated_request(&view, ApiMethod::Answer)? {
        return run_reply(&reply);
    }

    let now = api.clock.now();
    let command = api.compute(move || prepare(&view, &access, request, now)).await??;
    let is_answer = !matches!(command, Command::EndSleep { .. });
    let reply = context.propose(api, command).await?;

    let mut wire = run_reply(&reply)?;
    if is_answer && let Reply::Run { run, .. } = reply {
        wire.warnings = warn_if_unread(&api.replica.view(), run, &name);
    }
    Ok(wire)
}

/// Returns the command for a request. Rejects an answer that does not fit the open wait for it.
fn prepare(
    view: &impl View,
    access: &Access,
    request: v1::AnswerRequest,
    now: Timestamp,
) -> Result<Command, ApiError> {
    let run = find_answered_run(view, access, &request)?;
    let name = request.name;

    if request.ends_sleep {
        if let Some(run) = run
            && request.value_json.is_empty()
        {
            return Ok(Command::EndSleep { run: run.id, name });
        }

        let message = "expected an unfinished run, and no value";
        return Err(Rejection::invalid("ends_sleep", message).into());
    }

    let value = check_value(&name, request.value_json)?;

    // `apply` refuses a caller who is no approver. A mismatch would tell them what the wait takes.
    if let Some(run) = &run
        && task_and_status(view, run.id.task)?.1.policy.admits_approver(&access.name)
        && let Some(wait) = run.find_open_wait(view, &name, now).or_stop()
        && let Some(expected) = wait.expected_answer(&name)
        && let Some(mismatch) = find_mismatch(&expected.schema, &value)
    {
        return Err(invalid_step(&name, format!("the answer does not fit: {mismatch}")).into());
    }

    // `apply` looks for the call with a key again, because it may be created in the meantime.
    match (request.key, run) {
        (Some(key), _) => {
            Ok(Command::AnswerCall { task: from_wire::task_ref(request.task)?, key, name, value })
        }
        (None, Some(run)) => Ok(Command::Answer { run: run.id, name, value }),
        (None, None) => Err(Rejection::invalid("run", "is missing").into()),
    }
}

/// Returns the run that an answer names, or the oldest unfinished run of its task, or the oldest
/// unfinished call with its key. Only the last may be missing.
fn find_answered_run(
    view: &impl View,
    access: &Access,
    request: &v1::AnswerRequest,
) -> Result<Option<Run>, ApiError> {
    let task = match (request.run, &request.task, &request.key) {
        (run, None, None) => return Ok(Some(find_run(view, access, from_wire::run_id(run)?)?)),
        (None, task, _) => from_wire::task_ref(task.clone())?,
        _ => {
            let message = "is given beside a task or key; expected one of them";
            return Err(Rejection::invalid("run", message).into());
        }
    };
    let id = resolve_task(view, access, &task)?;
    let (_, status) = task_and_status(view, id)?;

    if let Some(key) = &request.key {
        validate_name("key", key)?;
        let calls = calls_with_key(view, id, key).or_stop();
        return Ok(calls.into_iter().find(|run| !run.state.is_terminal()));
    }
    if let Some(number) = status.live.iter().min() {
        return Ok(Some(find_run(view, access, RunId::new(id, *number))?));
    }

    let advice = if status.job.is_some() {
        "give the run or the key of an unfinished call"
    } else {
        "start it first"
    };
    let subject = format!("task {task}");
    Err(Rejection::wrong_state(subject, "without a run for this answer", advice).into())
}

/// Returns warnings for an answer that no wait has taken, because its name or key may be mistyped.
fn warn_if_unread(view: &impl View, run: Option<RunId>, name: &str) -> Vec<String> {
    let Some(id) = run else {
        let time = format_duration(HELD_ANSWER_MS.cast_unsigned());
        return vec![format!("no call has this key yet; the answer is kept for {time}")];
    };
    let Some(run) = state::read_run(view, id).or_stop() else { return Vec::new() };

    let mut warnings = Vec::new();
    let mut unread = run.steps.iter().flat_map(|steps| &steps.mailbox.unread);
    if unread.any(|answer| answer.name == name) && !run.state.is_terminal() {
        warnings.push(format!(
            "run {id} has not asked for {name:?} yet; the answer is kept until it does"
        ));
        if run.is_suspended() {
            warnings.push(format!("it still {}", run.reason));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use sched_core::access::AllowList;
    use sched_core::command::AssignItem;
    use sched_core::run::answers::ExpectedAnswer;
    use sched_core::run::steps::{StepAction, Wait};
    use sched_core::schedule::Schedule;
    use sched_core::tables::MemTables;
    use sched_core::task::{EncodedAction, PolicySpec, TaskSpec};
    use sched_core::{AttemptToken, SessionId, TaskId};
    use sched_proto::convert::to_wire;

    use super::*;
    use crate::api::lists::tests::{access, apply, submit};
    use crate::testing::session_open_command;

    /// Returns tables with a run that waits for a region, which only `ann` may give.
    fn waiting_for_region(run: RunId) -> MemTables {
        let spec = TaskSpec {
            policy: PolicySpec::parse([("approvers", "ann")]).unwrap(),
            ..TaskSpec::new(Schedule::Now, EncodedAction::default())
        };
        let region = ExpectedAnswer { name: "region".into(), schema: r#"{"enum":["eu"]}"#.into() };
        let wait = Wait {
            timeout_ms: 60_000,
            prompt: String::new(),
            is_boolean: false,
            expected: vec![region],
            unfit: None,
        };

        let token = |index| AttemptToken { index, position: 0 };
        let action = StepAction::Wait(wait);
        let commands = [
            submit(spec),
            session_open_command(),
            Command::Assign { items: vec![AssignItem::new(run, SessionId(token(2)))] },
            Command::Step { run, token: token(3), name: "region".into(), action },
        ];

        let mut tables = MemTables::new();
        for (index, command) in (1..).zip(commands) {
            apply(&mut tables, index, 1, command);
        }
        tables
    }

    #[test]
    fn only_an_approver_learns_what_a_wait_takes() {
        let run = RunId::new(TaskId(1), 1);
        let tables = waiting_for_region(run);

        for (name, gets_mismatch) in [("ann", true), ("eve", false)] {
            let caller = Access { name: name.into(), ..access(AllowList::ANY) };
            let request = v1::AnswerRequest {
                run: Some(to_wire::run_id(run)),
                name: "region".into(),
                value_json: r#""us""#.into(),
                ..Default::default()
            };

            let result = prepare(&tables, &caller, request, Timestamp::from_millis(2000));
            let message = result.err().map(|error| error.0.message().to_owned());
            let names_region = message.as_ref().is_some_and(|message| message.contains("eu"));
            assert_eq!(names_region, gets_mismatch, "{name}: {message:?}");
        }
    }
}
