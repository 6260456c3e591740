//! `schedcli step`: the steps of a shell script.
//!
//! The verb talks only to the worker that has started the script, so it needs no address and no
//! token. `executors/steps.rs` in the worker describes the protocol.
//!
//! A *step* is a named part of a run whose result the cluster stores. A later attempt starts the
//! script from the top, and each finished step then returns its stored result instead of acting
//! again. A sleep, a wait for an answer, or a *gather* (which runs subtasks and collects their
//! results) may not be over yet. The verb then exits with 75, and the script must do the same. That
//! suspends the run, without holding a worker's slot, until the step is over.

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
use sched_client::worker::link::{STEP_REQUEST_BYTES_MAX, STEPS_VARIABLE};
use sched_core::limits::STEP_VALUE_BYTES_MAX;
use sched_proto::show::{answer_to_json, format_run_id};
use serde_json::json;

use crate::args::step::StepVerb;
use crate::error::CliError;
use crate::flags::parse_key_value;
use crate::{input, output};

/// Exit code of a step that is not over. The script passes it on, and so suspends its run.
const SUSPENDED: u8 = 75;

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
    use StepVerb::{Gather, Run, Sleep, Wait};
    let (Run { name, .. } | Sleep { name, .. } | Wait { name, .. } | Gather { name, .. }) = verb;

    // With `retry`, a later attempt repeats the step if it fails in this one.
    let request =
        v1::WriteStepRequest { name: name.clone(), retry: Some(true), ..Default::default() };

    match perform(verb, request) {
        Ok(0) => Ok(()),
        Ok(code) => Err(CliError::AlreadyReported(code)),
        Err(error) => Err(CliError::Usage(format!("step {name:?}: {error}"))),
    }
}

/// Every error exits with 2, so that a script can tell it from the answer `false`.
type StepResult<T> = Result<T, Box<dyn std::error::Error>>;

/// Carries out a step, and returns the exit code.
fn perform(verb: &StepVerb, mut request: v1::WriteStepRequest) -> StepResult<u8> {
    let action = match verb {
        StepVerb::Run { .. } => Action::Start(true),
        StepVerb::Sleep { duration, .. } => Action::SleepMs(*duration),
        StepVerb::Wait { timeout, prompt, text, .. } => {
            request.boolean = !text;
            request.prompt = prompt.clone().unwrap_or_default();
            Action::TimeoutMs(*timeout)
        }
        StepVerb::Gather { task, items, .. } => Action::Gather(subtasks(task, items.clone())?),
    };
    let reply = write_step(&mut request, action)?;

    // Suspend silently, because a task with `like_cron` would mail any output.
    if reply.must_suspend {
        return Ok(SUSPENDED);
    }
    let Some(step) = reply.step else { return Ok(SUSPENDED) };

    // A gather prints the results of its subtasks even if it has failed.
    if step.state() == StepState::Failed && !matches!(verb, StepVerb::Gather { .. }) {
        return Err(step.error.into());
    }

    match verb {
        StepVerb::Run { command, keep_result, .. } => {
            if step.state() != StepState::Finished {
                return run_and_store(request, command, *keep_result);
            }

            // The command has already succeeded, so only repeat its stored output.
            let stored_output: String = serde_json::from_str(&step.value_json).unwrap_or_default();
            output::write(stored_output.as_bytes())?;
            Ok(0)
        }
        StepVerb::Sleep { .. } => Ok(0),
        StepVerb::Wait { default, text, .. } => report_answer(&step, default.as_deref(), *text),
        StepVerb::Gather { .. } => report_subtasks(&step),
    }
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
fn report_subtasks(step: &v1::Step) -> StepResult<u8> {
    for (index, subtask) in step.subtasks.iter().enumerate() {
        writeln!(io::stdout(), "{}", subtask.result.trim_end_matches('\n'))?;

        if subtask.state() == StepState::Failed {
            let item = index + 1;
            let run = format_run_id(subtask.run.unwrap_or_default());
            output::print_warning(&format!("item {item} (run {run}) failed: {}", subtask.error));
        }
    }

    if step.state() == StepState::Finished { Ok(0) } else { Ok(1) }
}

/// Runs the step's command, stores its outcome, and returns its exit code.
fn run_and_store(
    mut request: v1::WriteStepRequest,
    argv: &[OsString],
    keep_result: bool,
) -> StepResult<u8> {
    let started_at = Instant::now();
    let outcome = run_command(&request.name, argv, keep_result);
    request.ran_ms = started_at.elapsed().as_millis() as u64;

    let action = match &outcome {
        Ok((0, value)) => Action::ValueJson(value.clone()),
        Ok((code, _)) => {
            // An alert quotes the end of the script's output, so this advice appears in it.
            let name = &request.name;
            let run = std::env::var("SCHED_RUN")?;
            output::print_warning(&format!(
                "step {name:?} has failed; `schedcli retry {run}` continues there"
            ));
            Action::Error(format!("exit code {code}"))
        }
        Err(error) => Action::Error(error.to_string()),
    };
    let reply = write_step(&mut request, action)?;

    // If the cluster had no room for the outcome, a later attempt repeats the step.
    if reply.step.is_none() {
        return Ok(SUSPENDED);
    }

    let (code, _) = outcome?;
    Ok(code)
}

/// Sends a request until it gets a reply. If the worker or the cluster stays away, the lease or the
/// time limit ends the script.
fn write_step(
    request: &mut v1::WriteStepRequest,
    action: Action,
) -> StepResult<v1::WriteStepReply> {
    let variable = std::env::var(STEPS_VARIABLE).unwrap_or_default();
    let (ticket, path) = variable.split_once(':').ok_or(
        "steps work only in a task's command, and not in a container, another step, or a run \
         started without the cluster",
    )?;

    request.action = Some(action);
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
            return Ok(reply);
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
    const INVALID_RESULT: &str = "--keep-result needs UTF-8 text of at most 64 KiB";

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
        let head = input::read_past_limit(&mut pipe, STEP_VALUE_BYTES_MAX as u64)?;
        io::copy(&mut head.as_slice().chain(pipe), &mut io::stdout())?;
        kept_output = Some(head);
    }

    // As in a shell, a signal gives the code 128 plus its number.
    let status = child.wait()?;
    let code = status.code().unwrap_or(128 + status.signal().unwrap_or(0)) as u8;

    // The value is the kept output of a successful command, and otherwise `null`.
    let text = match kept_output {
        Some(bytes) if code == 0 => Some(String::from_utf8(bytes).map_err(|_| INVALID_RESULT)?),
        _ => None,
    };
    let value = json!(text).to_string();
    if value.len() > STEP_VALUE_BYTES_MAX {
        return Err(INVALID_RESULT.into());
    }
    Ok((code, value))
}

/// Builds one call of `task` for each item, which is `PARAM=VALUE` or a JSON object. Without items,
/// it reads them from standard input.
fn subtasks(task: &str, mut items: Vec<String>) -> StepResult<v1::NewSubtasks> {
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
    Ok(v1::NewSubtasks { calls })
}
