//! Decides what the end of a machine's job means.
//!
//! Cron ignores exit codes, so healthy lines end with all kinds of them. A code other than 0 is a
//! failure, with these exceptions. None of them counts as a success: the run is `Terminated`, which
//! sends no alert, and shows its task as unverified.
//!
//! | The line                                                          | because it          |
//! |-------------------------------------------------------------------|---------------------|
//! | has `flock -n`, and the lock is taken                             | has not begun       |
//! | asks a question, prints nothing, and ends with the answer "no"    | had nothing to do   |
//! | prints nothing, hides no output, and has ended so before any 0    | always ends like it |
//! | is ended by a signal, in a boot that is over                      | met a shutdown      |
//!
//! Only the second and third of these have an exit code, by which the cluster sees that a failing
//! line is back to its usual end.
//!
//! The code 0 is a success, unless the line hides the code of its work, or a test of a file has
//! skipped that work. A line that a flag file has switched off ends with 1, and does not fail.
//!
//! The third exception holds from the second such end on, so that the first one sends an alert. It
//! ends for good once the line has ended with 0 three times in a row.
//!
//! A lock that another program has held for an hour is a failure, because the line does no work.
//!
//! A question about files, or one after the work, counts only if it was answered with "no" before
//! any 0. Otherwise the far likelier cause of the code 1 is the job.

use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use rustix::io::Errno;
use rustix::process::Signal;
use sched_core::run::Verdict;
use sched_cron::attempts::{
    LOCK_WAS_FOREIGN, LOCK_WAS_TAKEN, PRINTED, SKIPPED_OVERLAP, SKIPPED_PAUSED, StartRecord,
    WORK_WAS_SKIPPED,
};
use sched_crontab::shell;
use sched_supervisor::ACCOUNT_REFUSED_ERRNO;
use serde::{Deserialize, Serialize};

use super::timers::CONDITION_RESULT;
use crate::executors::{Outcome, not_started};
use crate::supervisor_client::ProcessEnd;

/// The exit code with which a shell says that a program is not executable. The higher ones stand
/// for a missing program, and for signals.
const NOT_EXECUTABLE: i32 = 126;

/// A shell adds this to the number of the signal that has ended its program.
const SIGNAL_OFFSET: i32 = 128;

/// Programs that are often told to be quiet, and whose other codes than 0 always mean a failure.
const PROGRAMS_WITH_CLEAR_CODES: [&str; 2] = ["curl", "wget"];

/// How long another program may keep a line from its work. Lines that share a lock take turns.
const FOREIGN_LOCK_MS_MAX: i64 = 60 * 60 * 1000;

/// A line that has ended with 0 this often in a row was broken at first, and has been repaired.
const REPAIRED_AFTER_STARTS: u8 = 3;

/// What an attempt file says about the end of its start.
pub(super) struct Ending {
    pub(super) end: ProcessEnd,
    pub(super) findings: u64,
    /// Whether the job has printed something, or has written to its log file.
    pub(super) has_output: bool,
    /// Whether the machine was restarted after the start.
    pub(super) has_rebooted: bool,
}

/// How a line has ended so far.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Habit {
    has_ended_with_zero: bool,
    /// The other codes with which it has ended silently before that.
    usual_codes: BTreeSet<i32>,
    /// The first of the latest starts, if another program has held the lock at each of them.
    locked_out_since_ms: Option<i64>,
    /// Number of its latest starts that have ended with 0. It stays at [`REPAIRED_AFTER_STARTS`].
    zeros_in_a_row: u8,
}

/// Returns the outcome of a start, and adds it to the habit of its line.
pub(super) fn judge(record: &StartRecord, ending: Ending, habit: &mut Habit) -> Outcome {
    if ending.findings & SKIPPED_OVERLAP != 0 {
        return terminated("skipped: an earlier start was still running");
    }
    if ending.findings & SKIPPED_PAUSED != 0 {
        return terminated("skipped: it was paused on its machine");
    }
    if let Some(result) = &record.service_result {
        return judge_service(result, &ending);
    }

    match &ending.end {
        ProcessEnd::Exited(status) => judge_status(record, *status, &ending, habit),
        ProcessEnd::NotStarted(error)
            if Errno::from_io_error(error) == Some(ACCOUNT_REFUSED_ERRNO) =>
        {
            Outcome::failure(
                "PAM refuses its user, who was deleted, or whose account or password has expired",
            )
        }
        ProcessEnd::NotStarted(error) => {
            // Cron does not try again either.
            match not_started::outcome_from_start_error("its shell", error).verdict {
                Some(Verdict::Failure { reason }) => Outcome::failure(reason),
                _ => Outcome::failure(format!("it cannot be started: {error}")),
            }
        }
        _ if ending.has_rebooted => Outcome::lost("its machine was restarted while it ran"),
        _ => Outcome::lost("the process that recorded it was killed while it ran"),
    }
}

fn judge_status(
    record: &StartRecord,
    status: ExitStatus,
    ending: &Ending,
    habit: &mut Habit,
) -> Outcome {
    if ending.findings & LOCK_WAS_FOREIGN == 0 {
        habit.locked_out_since_ms = None;
    } else {
        let since_ms = *habit.locked_out_since_ms.get_or_insert(record.started_at_ms);
        if record.started_at_ms - since_ms >= FOREIGN_LOCK_MS_MAX {
            return Outcome::failure(
                "another program has held its lock at each start for an hour; `lslocks` names it",
            );
        }
    }

    let code = shell_exit_code(status);
    let is_end_of_test = code == 0 || (code == 1 && !ending.has_output);
    if is_end_of_test && ending.findings & WORK_WAS_SKIPPED != 0 {
        return terminated("had nothing to do: its test of a file has skipped the work")
            .with_code(code);
    }
    if code == 0 {
        habit.has_ended_with_zero = true;
        habit.zeros_in_a_row = REPAIRED_AFTER_STARTS.min(habit.zeros_in_a_row + 1);
        return Outcome::new(judge_code_zero(record, ending)).with_code(code);
    }

    if ending.findings & LOCK_WAS_TAKEN != 0 {
        return terminated("skipped: its lock was taken");
    }
    if habit.zeros_in_a_row < REPAIRED_AFTER_STARTS {
        habit.zeros_in_a_row = 0;
    }

    let shutdown_signals = [Signal::TERM, Signal::HUP, Signal::KILL];
    let is_shutdown_signal = |signal: &Signal| code == SIGNAL_OFFSET + signal.as_raw();
    if ending.has_rebooted && shutdown_signals.iter().any(is_shutdown_signal) {
        return terminated("ended by the shutdown of its machine");
    }
    if let Some(signal) = status.signal() {
        return Outcome::failure(format!("ended by signal {signal}")).with_code(code);
    }

    if !ending.has_output
        && let Some(outcome) = judge_silent_code(&record.command, code, habit)
    {
        return outcome.with_code(code);
    }
    Outcome::failure(format!("exit code {code}")).with_code(code)
}

fn judge_code_zero(record: &StartRecord, ending: &Ending) -> Verdict {
    let has_printed = ending.findings & PRINTED != 0 && record.wants_mail;
    if shell::hides_exit_code(&record.command, &record.shell) {
        Verdict::Unverified { has_printed }
    } else if has_printed {
        Verdict::Printed
    } else {
        Verdict::Success
    }
}

/// Returns the outcome of a start without output, if a healthy line may end with this code.
fn judge_silent_code(command: &str, code: i32, habit: &mut Habit) -> Option<Outcome> {
    const ANSWER_NO: &str = "as it does when its test says no";
    let excused = |why: &str| terminated(format!("ended silently with exit code {code}, {why}"));

    let may_be_answer = shell::may_answer_no(command, code);
    if may_be_answer && !shell::rarely_answers_no(command) {
        return Some(excused(ANSWER_NO));
    }

    // A file that was always there is still there, or its absence is news too.
    let may_be_habit = code < NOT_EXECUTABLE
        && habit.zeros_in_a_row < REPAIRED_AFTER_STARTS
        && !shell::is_silenced(command)
        && !PROGRAMS_WITH_CLEAR_CODES.contains(&shell::program(command).as_str());
    if !may_be_answer && !may_be_habit {
        return None;
    }

    let is_new = !habit.has_ended_with_zero && habit.usual_codes.insert(code);
    if !habit.usual_codes.contains(&code) {
        return None;
    }

    Some(if may_be_answer {
        excused(ANSWER_NO)
    } else if is_new {
        // Nothing tells a healthy habit from a script that was broken before it was watched.
        Outcome::failure(format!(
            "exit code {code}, without output, before any success; further such ends send no alert"
        ))
    } else {
        excused("as it has done from the beginning")
    })
}

/// Returns the outcome of anacron's service, which has succeeded. Anacron 2.3 ends with 0 whatever
/// its jobs do, but logs each job that has failed.
pub(super) fn judge_anacron(output: &str) -> Outcome {
    const FAILED_ENDS: [&str; 3] = ["(exit status: ", "due to signal ", "abnormally"];

    for line in output.lines() {
        let Some((_, report)) = line.split_once("Job `") else { continue };
        let Some((job, end)) = report.split_once("' terminated ") else { continue };

        if FAILED_ENDS.iter().any(|failed_end| end.starts_with(failed_end)) {
            return Outcome::failure(format!("anacron's job {job} has terminated {end}"));
        }
    }

    // The jobs that it has not started today may still be broken.
    Outcome::new(Verdict::Unverified { has_printed: false }).with_code(0)
}

/// Returns the outcome of a timer's service, for which systemd's verdict counts.
fn judge_service(result: &str, ending: &Ending) -> Outcome {
    let code = match ending.end {
        ProcessEnd::Exited(status) => Some(shell_exit_code(status)),
        _ => None,
    };

    match (result, code) {
        ("success", _) => Outcome::success().with_code(code),
        ("exec-condition", _) => terminated("had nothing to do: its ExecCondition did not hold"),
        (CONDITION_RESULT, _) => {
            terminated("not started: a condition of its service does not hold")
        }
        ("dependency", _) => Outcome::failure("not started: a unit that it requires has failed"),
        ("assert", _) => Outcome::failure("not started: an assertion of its service has failed"),
        ("exit-code", Some(code @ 1..)) => {
            Outcome::failure(format!("exit code {code}")).with_code(code)
        }
        ("", _) => terminated("systemd has logged its start, but not its end"),
        _ => {
            // The code is 0 if no process has failed, for example because none could start.
            let failed_code = code.filter(|code| *code != 0);
            Outcome::failure(format!("its service has failed with the result {result}"))
                .with_code(failed_code)
        }
    }
}

fn terminated(reason: impl Into<String>) -> Outcome {
    Outcome::new(Verdict::Terminated { reason: reason.into() })
}

fn shell_exit_code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| SIGNAL_OFFSET + status.signal().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdicts of a line that ends with these codes, and prints nothing.
    fn judge_silent_starts(command: &str, codes: &[i32]) -> Vec<&'static str> {
        let record = StartRecord { command: command.to_owned(), ..StartRecord::default() };
        let mut habit = Habit::default();

        let judge_code = |code: &i32| {
            let end = ProcessEnd::Exited(ExitStatus::from_raw(code << 8));
            let ending = Ending { end, findings: 0, has_output: false, has_rebooted: false };
            match judge(&record, ending, &mut habit).verdict {
                Some(Verdict::Success) => "success",
                Some(Verdict::Terminated { .. } | Verdict::Unverified { .. }) => "unverified",
                Some(Verdict::Failure { .. }) => "failure",
                other => panic!("{other:?}"),
            }
        };
        codes.iter().map(judge_code).collect()
    }

    #[test]
    fn silent_exit_code_is_news_unless_the_line_has_a_reason_for_it() {
        for (command, codes, expected) in [
            ("backup", &[0, 2][..], &["success", "failure"][..]),
            ("backup >/dev/null 2>&1", &[2, 0, 2], &["failure", "success", "failure"]),
            ("backup >/dev/null", &[2], &["failure"]),
            ("backup &>/dev/null", &[0], &["unverified"]),
            (
                "timeout 50 poll",
                &[124, 124, 0, 124, 3],
                &["failure", "unverified", "success", "unverified", "failure"],
            ),
            (
                "repaired",
                &[1, 0, 0, 0, 1],
                &["failure", "success", "success", "success", "failure"],
            ),
            (
                "test -e flag && a",
                &[1, 0, 0, 0, 1],
                &["unverified", "success", "success", "success", "unverified"],
            ),
            ("backup | logger", &[0, 1], &["unverified", "failure"]),
            ("missing", &[127, 126], &["failure", "failure"]),
            ("test -x a && a >/dev/null 2>&1", &[0, 1], &["success", "failure"]),
            ("test -e flag && a", &[1, 0, 1], &["unverified", "success", "unverified"]),
            ("[ $(date +%u) -le 5 ] && a", &[0, 1, 2], &["success", "unverified", "failure"]),
            ("a >/dev/null 2>&1 && test -s dump", &[1], &["failure"]),
            ("a && grep -q x log && b", &[0, 1], &["success", "failure"]),
            ("a && pgrep -x b >/dev/null && touch c", &[0, 1], &["success", "failure"]),
            ("curl -fs http://localhost/cron", &[7], &["failure"]),
            ("command -v a >/dev/null && a", &[127], &["unverified"]),
        ] {
            assert_eq!(judge_silent_starts(command, codes), expected, "{command}");
        }
    }

    #[test]
    fn lock_of_another_program_is_a_failure_after_an_hour() {
        const OWN: u64 = LOCK_WAS_TAKEN;
        const FOREIGN: u64 = LOCK_WAS_TAKEN | LOCK_WAS_FOREIGN;

        let mut habit = Habit::default();
        for (minute, findings, is_failure) in [
            (0, FOREIGN, false),
            (1, OWN, false),
            (100, OWN, false),
            (101, FOREIGN, false),
            (160, FOREIGN, false),
            (161, FOREIGN, true),
        ] {
            let record = StartRecord { started_at_ms: minute * 60_000, ..StartRecord::default() };
            let end = ProcessEnd::Exited(ExitStatus::from_raw(1 << 8));
            let ending = Ending { end, findings, has_output: false, has_rebooted: false };

            let verdict = judge(&record, ending, &mut habit).verdict;
            assert_eq!(matches!(verdict, Some(Verdict::Failure { .. })), is_failure, "{minute}");
        }
    }

    #[test]
    fn only_a_line_that_has_reached_its_own_end_has_an_exit_code() {
        for (findings, expected) in [(0, Some(1)), (LOCK_WAS_TAKEN, None)] {
            let record = StartRecord { command: "grep a b".to_owned(), ..StartRecord::default() };
            let end = ProcessEnd::Exited(ExitStatus::from_raw(1 << 8));
            let ending = Ending { end, findings, has_output: false, has_rebooted: false };

            let outcome = judge(&record, ending, &mut Habit::default());
            assert!(matches!(outcome.verdict, Some(Verdict::Terminated { .. })));
            assert_eq!(outcome.exit_code, expected);
        }
    }

    #[test]
    fn signal_is_a_failure_unless_the_machine_has_shut_down() {
        for (has_rebooted, is_failure) in [(false, true), (true, false)] {
            let end = ProcessEnd::Exited(ExitStatus::from_raw(Signal::TERM.as_raw()));
            let ending = Ending { end, findings: 0, has_output: false, has_rebooted };
            let outcome = judge(&StartRecord::default(), ending, &mut Habit::default());
            assert_eq!(matches!(outcome.verdict, Some(Verdict::Failure { .. })), is_failure);
        }
    }

    /// The lines are those of anacron 2.3-36.
    #[test]
    fn anacron_fails_if_it_logs_a_failed_job() {
        for (line, is_failure) in [
            ("Job `cron.daily' terminated", false),
            ("Job `cron.daily' terminated (mailing output)", false),
            ("Job `cron.daily' terminated (exit status: 1) (mailing output)", true),
            ("Job `cron.daily' terminated due to signal 9", true),
        ] {
            let output = format!("Job `cron.daily' started\n{line}\nNormal exit (1 job run)\n");
            let verdict = judge_anacron(&output).verdict;
            assert_eq!(matches!(verdict, Some(Verdict::Failure { .. })), is_failure, "{line}");
        }
    }

    #[test]
    fn line_that_a_flag_file_has_switched_off_does_not_fail() {
        let command = "[ ! -f /maintenance ] && work".to_owned();
        let record = StartRecord { command, ..StartRecord::default() };
        let end = ProcessEnd::Exited(ExitStatus::from_raw(1 << 8));
        let ending =
            Ending { end, findings: WORK_WAS_SKIPPED, has_output: false, has_rebooted: false };
        let mut habit = Habit { has_ended_with_zero: true, ..Habit::default() };

        let verdict = judge(&record, ending, &mut habit).verdict;
        assert!(matches!(verdict, Some(Verdict::Terminated { .. })), "{verdict:?}");
    }
}
