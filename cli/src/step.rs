//! `schedcli step`: the steps of a shell script.
//!
//! The verb talks only to the worker that has started the script, so it needs no address and no
//! token. `executors/steps` in the worker describes the protocol.
//!
//! A *step* is a named part of a run whose result the cluster stores. A later attempt starts the
//! script from the top, and each finished step then returns its stored result instead of acting
//! again. A sleep, a wait for an answer, or a *gather* (which runs subtasks and collects their
//! results) may not be over yet. The verb then never returns: the worker kills the script, so
//! that no trap or later command runs. The run holds no slot until the step is over.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use prost::Message as _;
use sched_client::v1::write_step_request::Action;
use sched_client::v1::{self, StepState};
use sched_client::worker::link::{STEP_REQUEST_BYTES_MAX, STEPS_VARIABLE, UNSTORED_KEY};
use sched_core::limits::CALL_VALUE_BYTES_MAX;
use sched_proto::limits::SUBMIT_MANY_ITEMS_MAX;
use sched_proto::show::{answer_to_json, format_run_id};
use serde_json::{Value, json};

use crate::args::step::StepVerb;
use crate::error::CliError;
use crate::flags::parse_key_value;
use crate::{input, output};

/// Exit code of a misused step outside of a task, and of a command that cannot be started.
const MISUSED: u8 = 2;

/// Exit code of a wait without an answer, as with the program `timeout`.
const TIMED_OUT: u8 = 124;

/// Opens a file only to refer to it, which also works for a socket. The value is that of Linux, the
/// only system with workers. It is defined here because `libc` lacks it on other systems.
const O_PATH: i32 = 1 << 21;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Identifies this process, so that the worker can tell a repeated request from a second use of the
/// name.
static CALLER: LazyLock<u64> = LazyLock::new(rand::random);

/// Carries out a step. Its exit code, unless it is 0, is returned as an error.
pub(crate) fn execute(verb: &StepVerb) -> Result<(), CliError> {
    use StepVerb::{Gather, Patched, Run, Sleep, Wait};
    let (Run { name, .. }
    | Sleep { name, .. }
    | Wait { name, .. }
    | Gather { name, .. }
    | Patched { name }) = verb;

    // With `retry`, a later attempt repeats the step if it fails in this one.
    let request =
        v1::WriteStepRequest { name: name.clone(), retry: Some(true), ..Default::default() };

    match perform(verb, request) {
        Ok(0) => Ok(()),
        Ok(code) => Err(CliError::AlreadyReported(code)),
        Err(error) => {
            output::print_notice(&format!("step {name:?}: {error}"));
            fail_attempt();
            Err(CliError::AlreadyReported(MISUSED))
        }
    }
}

/// Has the worker end the script as failed, because a condition in the script would take an exit
/// code for the step's outcome. Returns only if this process runs for no worker.
pub(crate) fn fail_attempt() {
    let _ = send(&v1::WriteStepRequest::default());
}

/// An error is a misuse of a step, and not a failure of its command.
type StepResult<T> = Result<T, Box<dyn std::error::Error>>;

/// Carries out a step, and returns the exit code.
fn perform(verb: &StepVerb, mut request: v1::WriteStepRequest) -> StepResult<u8> {
    let may_suspend = !matches!(verb, StepVerb::Run { .. } | StepVerb::Patched { .. });
    if may_suspend && is_under_timeout() {
        return Err(
            "`timeout` does not count while the script is suspended; use --timeout, or the \
                    policy --finish-within"
                .into(),
        );
    }

    match verb {
        StepVerb::Run { command, keep_result, .. } => {
            let step = write_step(&mut request, Action::Start(true))?;
            match step.state() {
                StepState::Failed => {
                    // The script has gone on after this failure, and must take the same way again.
                    output::print_warning(&format!("step {:?} has failed earlier", step.name));
                    Ok(step.error_type.parse().unwrap_or(1))
                }
                StepState::Finished => {
                    // The command has already succeeded, so only repeat its stored output.
                    output::write(stored_output(&step)?.as_bytes())?;
                    Ok(0)
                }
                _ => run_and_store(request, &step.name_in_keys, command, *keep_result),
            }
        }
        StepVerb::Sleep { duration, .. } => {
            write_step(&mut request, Action::SleepMs(*duration))?;
            Ok(0)
        }
        StepVerb::Wait { timeout, prompt, text, default, answers, .. } => {
            let expect =
                |name: &String| v1::ExpectedAnswer { name: name.clone(), ..Default::default() };
            request.answers = answers.iter().map(expect).collect();
            request.boolean = !text;
            request.prompt = prompt.clone().unwrap_or_default();

            let step = write_step(&mut request, Action::TimeoutMs(*timeout))?;
            if answers.len() > 1 {
                writeln!(io::stdout(), "{}", step.answer_name)?;
            }
            report_answer(&step, default.as_deref(), *text)
        }
        StepVerb::Patched { .. } => {
            // The worker fills in the number of steps.
            let step = write_step(&mut request, Action::PatchAfter(0))?;
            Ok(if step.value_json == "true" { 0 } else { 1 })
        }
        StepVerb::Gather { task, items, .. } => gather(request, subtasks(task, items.clone())?),
    }
}

/// Whether the program `timeout` has started this process.
fn is_under_timeout() -> bool {
    let parent = std::os::unix::process::parent_id();
    std::fs::read(format!("/proc/{parent}/comm")).is_ok_and(|name| name == b"timeout\n")
}

/// Returns what a finished step has kept of its command's output.
fn stored_output(step: &v1::Step) -> StepResult<String> {
    match serde_json::from_str(&step.value_json)? {
        Value::String(text) => Ok(text),
        Value::Object(placeholder) => {
            let reason = placeholder.get(UNSTORED_KEY).and_then(Value::as_str).unwrap_or_default();
            Err(format!("its command has succeeded, but the output is not stored: {reason}").into())
        }
        _ => Ok(String::new()),
    }
}

/// Runs subtasks in parts that fit into one step each, prints their results, and returns the exit
/// code.
fn gather(mut request: v1::WriteStepRequest, calls: Vec<v1::NewCall>) -> StepResult<u8> {
    let name = request.name.clone();
    let mut subtasks = Vec::new();

    // The last part is never full, so that a list that grows between attempts is noticed.
    for part in 0..=calls.len() / SUBMIT_MANY_ITEMS_MAX {
        if part > 0 {
            request.name = format!("{name}#{}", part + 1);
        }
        let calls = calls.iter().skip(part * SUBMIT_MANY_ITEMS_MAX).take(SUBMIT_MANY_ITEMS_MAX);
        let action = Action::Gather(v1::NewSubtasks { calls: calls.cloned().collect() });

        // A later part would count as the handling of a failure, which a retry does not repeat.
        let step = write_step(&mut request, action)?;
        let has_failed = step.state() == StepState::Failed;
        subtasks.extend(step.subtasks);
        if has_failed {
            break;
        }
    }
    report_subtasks(&subtasks)
}

/// Returns the exit code of a wait that has ended, and prints its answer if it takes text.
/// `default` is the answer after a timeout.
fn report_answer(step: &v1::Step, default: Option<&str>, takes_text: bool) -> StepResult<u8> {
    // A JSON string loses its quotes. Any other value stays JSON.
    let decoded = serde_json::from_str::<String>(&step.value_json);
    let stored_answer = decoded.as_deref().unwrap_or(step.value_json.as_str());

    let answer = if step.state() == StepState::TimedOut { default } else { Some(stored_answer) };
    let Some(answer) = answer else {
        output::print_warning(&format!("step {:?} timed out", step.name));
        return Ok(TIMED_OUT);
    };

    if takes_text {
        writeln!(io::stdout(), "{answer}")?;
    } else if answer_to_json(answer) != "true" {
        let by = if step.by.is_empty() { "the timeout" } else { &step.by };
        output::print_warning(&format!("step {:?} was rejected by {by}", step.name));
        return Ok(1);
    }
    Ok(0)
}

/// Prints the result of each subtask of a gather, warns of failed ones, and returns the exit code.
fn report_subtasks(subtasks: &[v1::Subtask]) -> StepResult<u8> {
    let mut code = 0;
    for (index, subtask) in subtasks.iter().enumerate() {
        writeln!(io::stdout(), "{}", subtask.result.trim_end_matches('\n'))?;

        if subtask.state() == StepState::Failed {
            let item = index + 1;
            let run = format_run_id(subtask.run.unwrap_or_default());
            output::print_warning(&format!("item {item} (run {run}) failed: {}", subtask.error));
            code = 1;
        }
    }
    Ok(code)
}

/// Runs the step's command, stores its outcome, and returns its exit code.
fn run_and_store(
    mut request: v1::WriteStepRequest,
    name_in_keys: &str,
    argv: &[OsString],
    keep_result: bool,
) -> StepResult<u8> {
    let started_at = Instant::now();
    let outcome = run_command(name_in_keys, argv, keep_result);
    request.ran_ms = started_at.elapsed().as_millis() as u64;

    // The type of a script's error is its exit code.
    let (code, action) = match outcome {
        Ok((0, value)) => (0, Action::ValueJson(value)),
        Ok((code, _)) => {
            // An alert quotes the end of the script's output, so this advice appears in it.
            let name = &request.name;
            let run = std::env::var("SCHED_RUN")?;
            output::print_warning(&format!(
                "step {name:?} has failed; `schedcli retry {run}` continues there"
            ));
            (code, Action::Error(format!("exit code {code}")))
        }
        Err(error) => {
            output::print_notice(&format!("step {:?}: {error}", request.name));
            (MISUSED, Action::Error(error.to_string()))
        }
    };
    request.error_type = code.to_string();
    let step = write_step(&mut request, action)?;

    // The work counts as done in any case, but the script must not go on with an output that a
    // later attempt will not have.
    if step.state() == StepState::Finished {
        stored_output(&step)?;
    }
    Ok(code)
}

/// Sends a request until it gets the step. If the step suspends the run, the worker ends the script
/// instead. If the worker or the cluster stays away, the lease or the time limit does.
fn write_step(request: &mut v1::WriteStepRequest, action: Action) -> StepResult<v1::Step> {
    request.action = Some(action);
    send(request)
}

fn send(request: &v1::WriteStepRequest) -> StepResult<v1::Step> {
    let variable = std::env::var(STEPS_VARIABLE).unwrap_or_default();
    let (ticket, path) = variable.split_once(':').ok_or(
        "steps work only in a task's command, and not in a container, another step, or a run \
         started without the cluster",
    )?;

    let mut bytes = format!("{ticket} {} ", *CALLER).into_bytes();
    request.encode_length_delimited(&mut bytes)?;
    if bytes.len() > STEP_REQUEST_BYTES_MAX {
        return Err("the items are too large".into());
    }

    loop {
        let socket = File::options()
            .read(true)
            .custom_flags(O_PATH)
            .open(path)
            .map_err(CliError::usage_of(path))?;
        // The worker may be restarting. An error counts as an empty reply, which is retried below.
        let reply_bytes = exchange(&socket, &bytes).unwrap_or_default();

        // `-` precedes an error message, and `+` a reply. After anything else, try again.
        if let Some(message) = reply_bytes.strip_prefix(b"-") {
            return Err(String::from_utf8_lossy(message).into_owned().into());
        }
        if let Some(encoded) = reply_bytes.strip_prefix(b"+")
            && let Ok(reply) = v1::WriteStepReply::decode_length_delimited(encoded)
        {
            return reply.step.ok_or_else(|| "the worker has returned no step".into());
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

/// Sends one request. It connects through `/proc`, because the socket's own path may exceed the 108
/// bytes of an address.
fn exchange(socket: &File, request: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = UnixStream::connect(format!("/proc/self/fd/{}", socket.as_raw_fd()))?;
    stream.write_all(request)?;
    stream.shutdown(Shutdown::Write)?;

    let mut reply = Vec::new();
    stream.read_to_end(&mut reply)?;
    Ok(reply)
}

/// Returns the exit code of a command, and the step's value as JSON.
fn run_command(name: &str, argv: &[OsString], keep_result: bool) -> StepResult<(u8, String)> {
    let run_key = std::env::var("SCHED_RUN_KEY")?;
    let mut child = Command::new(&argv[0])
        .args(&argv[1..])
        .env("SCHED_STEP_KEY", format!("{run_key}/{name}"))
        .env_remove(STEPS_VARIABLE)
        .stdout(if keep_result { Stdio::piped() } else { Stdio::inherit() })
        .spawn()
        .map_err(CliError::usage_of(argv[0].display()))?;

    // With `--keep-result`, keep the beginning of the output, and pass all of it on.
    let mut kept_output = None;
    if let Some(mut pipe) = child.stdout.take() {
        let head = input::read_past_limit(&mut pipe, CALL_VALUE_BYTES_MAX as u64)?;
        io::copy(&mut head.as_slice().chain(pipe), &mut io::stdout())?;
        kept_output = Some(head);
    }

    // As in a shell, a signal gives the code 128 plus its number.
    let status = child.wait()?;
    let code = status.code().unwrap_or(128 + status.signal().unwrap_or(0)) as u8;

    // The value is the kept output, and otherwise `null`.
    let Some(bytes) = kept_output else { return Ok((code, Value::Null.to_string())) };
    let value = match String::from_utf8(bytes).map(|text| json!(text).to_string()) {
        Ok(value) if value.len() <= CALL_VALUE_BYTES_MAX => value,
        _ => json!({ UNSTORED_KEY: "--keep-result needs UTF-8 text of at most 1 MiB" }).to_string(),
    };
    Ok((code, value))
}

/// Builds one call of `task` for each item, which is `PARAM=VALUE` or a JSON object. Without items,
/// it reads them from standard input.
fn subtasks(task: &str, mut items: Vec<String>) -> StepResult<Vec<v1::NewCall>> {
    if items.is_empty() {
        items = io::stdin().lines().collect::<Result<_, _>>()?;
    }

    let mut calls = Vec::new();
    for mut item in items.into_iter().filter(|item| !item.is_empty()) {
        if !item.starts_with('{') {
            let (key, value) = parse_key_value(&item)?;
            item = json!({ key: value }).to_string();
        }
        calls.push(v1::NewCall { job: task.to_owned(), args: item.into(), ..Default::default() });
    }
    Ok(calls)
}
