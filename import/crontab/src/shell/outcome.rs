//! Tells what the exit code 0 of a line shows.
//!
//! It may hide a failure of the line's work ([`hides_exit_code`]). Or a test may have kept the work
//! from starting ([`find_guards`]).

use super::{NESTING_MAX, Operator, Step, base_name, is_shell, split_steps};

/// Programs that only decorate a message, and so are no work of their own.
const DESCRIBING_PROGRAMS: [&str; 4] = ["date", "hostname", "id", "whoami"];

/// Whether a line can end with 0 although its work has failed. `shell` is the name or path of the
/// shell that runs the line.
///
/// This follows each failure through the rest of the line. The failure counts as hidden as soon as
/// another command runs, unless that leads to a failing `exit`.
pub fn hides_exit_code(line: &str, shell: &str) -> bool {
    let has_pipefail = line.contains("pipefail");
    script_hides_exit_code(line, shell, has_pipefail, NESTING_MAX)
}

fn script_hides_exit_code(
    script: &str,
    shell: &str,
    has_pipefail: bool,
    levels_left: usize,
) -> bool {
    // Dash 0.5, which is `/bin/sh` on Debian, reads `job &>file` as `job & >file`, so the line ends
    // at once with 0.
    let knows_bash_redirection = matches!(base_name(shell), "bash" | "zsh");

    let steps = split_commands(script);
    let mut has_errexit = false;
    let mut depth = 0;
    for (position, step) in steps.iter().enumerate() {
        has_errexit = read_errexit(step).unwrap_or(has_errexit);
        depth += step.nesting_change();

        // `set -e` does not hold in a condition, nor in a group that may be one.
        let is_plain = depth == 0 && step.keywords.is_empty();
        let ends_script = has_errexit && is_plain && step.operator == Operator::Sequence;

        if step.has_bash_redirection && !knows_bash_redirection {
            return true;
        }
        if drops_inner_exit_code(step) {
            return true;
        }
        if step.is_fallible_work()
            && !ends_script
            && hides_failure(&steps[position..], has_pipefail)
        {
            return true;
        }

        if let Some(inner_script) = step.script()
            && levels_left > 0
        {
            let named_shell = step.words.iter().find(|word| is_shell(word));
            let inner_shell = named_shell.map_or(shell, String::as_str);
            if script_hides_exit_code(inner_script, inner_shell, has_pipefail, levels_left - 1) {
                return true;
            }
        }
    }
    false
}

/// Returns whether a step turns `set -e` on or off, if it does either.
fn read_errexit(step: &Step) -> Option<bool> {
    let [program, options, ..] = &step.words[..] else { return None };
    if program != "set" || !options.contains('e') {
        return None;
    }
    Some(options.starts_with('-'))
}

fn split_commands(line: &str) -> Vec<Step> {
    let mut steps = split_steps(line);
    steps.retain(|step| !step.is_blank());
    steps
}

/// Whether a step starts other work and ignores its exit code, as `echo "$(report)"` does.
fn drops_inner_exit_code(step: &Step) -> bool {
    let has_word = |wanted: &str| step.words.iter().any(|word| word == wanted);
    if step.runs(&["find"]) {
        return has_word("-exec") && has_word(";");
    }

    let is_work = |command: &str| {
        // The program is empty in `$((`, which begins arithmetic.
        let program = command.split([' ', '(', ')']).next().unwrap_or_default();
        !program.is_empty() && !DESCRIBING_PROGRAMS.contains(&base_name(program))
    };
    let substitutes_work = |word: &String| word.split("$(").skip(1).any(is_work);
    step.runs(&["echo", "printf"]) && step.words.iter().any(substitutes_work)
}

/// Whether a script can end with 0 after the first of these steps has failed.
fn hides_failure(mut steps: &[Step], has_pipefail: bool) -> bool {
    while let [step, rest @ ..] = steps {
        let Some(next) = rest.first() else { return step.operator == Operator::Background };

        steps = match step.operator {
            Operator::Background => return true,
            Operator::Pipe if has_pipefail => rest,
            Operator::Pipe => return !is_question_about_input(next),
            Operator::And => skip_command(rest),
            Operator::Sequence if next.has_keyword(&["else", "elif"]) => skip_branches(rest),
            Operator::Sequence if next.only_closes() => rest,
            Operator::Sequence | Operator::Or => return !leads_to_failing_exit(rest),
        };
    }
    false
}

/// Whether a step asks a question, and is no filter that only removes or stores lines.
fn is_question_about_input(step: &Step) -> bool {
    let inverts = |word: &String| match word.strip_prefix('-') {
        Some(option) if option.starts_with('-') => option == "-invert-match",
        Some(letters) => letters.contains('v'),
        None => false,
    };
    let is_filter = step.words.iter().any(inverts)
        || step.outputs.iter().any(|output| output.path != "/dev/null");
    step.is_condition() && !is_filter
}

/// Returns the steps from the last one of the first command on. That command may be a pipeline, a
/// group, a branch or a loop.
fn skip_command(steps: &[Step]) -> &[Step] {
    let mut depth = 0;
    for (position, step) in steps.iter().enumerate() {
        depth += step.nesting_change();
        if depth <= 0 && step.operator != Operator::Pipe {
            return &steps[position..];
        }
    }
    &[]
}

/// Returns the steps from the `fi` on that closes the branch of the first step.
fn skip_branches(steps: &[Step]) -> &[Step] {
    let mut depth = 1;
    for (position, step) in steps.iter().enumerate() {
        depth += step.nesting_change();
        if depth == 0 {
            return &steps[position..];
        }
    }
    &[]
}

/// Whether steps that run after a failure reach an `exit` with another code than 0.
fn leads_to_failing_exit(steps: &[Step]) -> bool {
    let saved_code = steps.first().and_then(|step| step.saved_code.as_deref());

    for (position, step) in steps.iter().enumerate() {
        let is_failed_code = |word: &str| match word.strip_prefix('$') {
            Some("?") => position == 0,
            Some(name) => Some(name.trim_matches(['{', '}'])) == saved_code,
            None => false,
        };
        let is_conditional = matches!(step.operator, Operator::And | Operator::Or)
            || step.has_keyword(&["if", "while"]);

        let words: Vec<&str> = step.words.iter().map(String::as_str).collect();
        match words[..] {
            ["exit"] => return position == 0,
            ["exit", code] if code.starts_with('$') => return is_failed_code(code),
            ["exit", code] => return code != "0",
            ["false"] => return !hides_failure(&steps[position..], false),
            // A test of the failure's code is taken to lead to the `exit` behind it.
            _ if step.is_condition() && words.iter().copied().any(is_failed_code) => {}
            _ if is_conditional => return false,
            _ => {}
        }
    }
    false
}

/// A test of a file that can keep a line from its work, without that being an error.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Guard {
    /// The operator of `test`: `-d`, `-e`, `-f` or `-x`.
    pub operator: String,
    /// The file, as an absolute path.
    pub path: String,
    /// The answer for that file with which the work does not start.
    pub skips_if: bool,
}

/// Returns the guards of a line that has one step of work. There are four forms:
///
/// - `test -x other || work`, as in Debian's lines for `cron.daily`,
/// - `test -x work || exit 0; work`,
/// - `if [ -x work ]; then work; fi`, and
/// - `[ ! -f flag ] && work`, which ends with 1 while the flag is there. Without the `!`, the line
///   needs its file, and the absence of that is an error.
pub fn find_guards(line: &str) -> Vec<Guard> {
    let steps = split_commands(line);
    let mut work_positions =
        (0..steps.len()).filter(|position| steps[*position].is_fallible_work());
    let (Some(work_position), None) = (work_positions.next(), work_positions.next()) else {
        return Vec::new();
    };

    let mut guards = Vec::new();
    let mut previous_operator = Operator::Sequence;
    for (position, step) in steps[..work_position].iter().enumerate() {
        // In `a || test || work`, the answer of the test alone decides nothing.
        if previous_operator == Operator::Sequence || step.has_keyword(&["if"]) {
            guards.extend(read_guard(&steps[position..=work_position]));
        }
        previous_operator = step.operator;
    }
    guards
}

/// Returns the guard in the first of these steps, if it has one for the work in the last step.
fn read_guard(steps: &[Step]) -> Option<Guard> {
    let [test, rest @ ..] = steps else { return None };
    let next = rest.first()?;

    let words: Vec<&str> = test.words.iter().map(String::as_str).collect();
    let (has_negation, operator, path) = match words[..] {
        ["test", operator, path] | ["[", operator, path, "]"] => (false, operator, path),
        ["test", "!", operator, path] | ["[", "!", operator, path, "]"] => (true, operator, path),
        _ => return None,
    };
    let is_negated = has_negation ^ test.has_keyword(&["!"]);

    let is_fixed = path.starts_with('/') && !path.contains(['$', '*', '?']);
    if !is_fixed || !["-d", "-e", "-f", "-x"].contains(&operator) {
        return None;
    }

    let leaves_branch = |step: &Step| step.has_keyword(&["else", "elif"]) || step.runs(&["fi"]);
    let (_work, before_work) = steps.split_last()?;
    let skips_if_true = if test.has_keyword(&["if"]) {
        if !next.has_keyword(&["then"]) || rest.iter().any(leaves_branch) {
            return None;
        }
        false
    } else if is_negated && before_work.iter().all(|step| step.operator == Operator::And) {
        false
    } else if test.operator != Operator::Or {
        return None;
    } else if next.words == ["exit", "0"] {
        false
    } else if skip_command(rest).len() <= 1 {
        true
    } else {
        return None;
    };

    let skips_if = skips_if_true ^ is_negated;
    Some(Guard { operator: operator.to_owned(), path: path.to_owned(), skips_if })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guard_is_a_test_of_a_file_that_skips_the_work_without_an_error() {
        for (line, expected) in [
            ("test -x /anacron || { cd / && run-parts /etc/cron.daily; }", Some(true)),
            ("test -x /anacron || ( cd / && run-parts /etc/cron.daily )", Some(true)),
            ("test -x /a/work || test -x /b/work || exit 0; work", None),
            ("[ -f /a ] && [ -f /b ] || /work", None),
            ("test -e /run/systemd/system || MODE=1 e2scrub_all", Some(true)),
            ("[ ! -x /work ] || /work", Some(false)),
            ("test -x /work || exit 0; /work", Some(false)),
            ("if [ -x /work ]; then /work; fi", Some(false)),
            ("[ -x /work ] && if [ ! -d /run/systemd/system ]; then /work; fi", Some(true)),
            ("if [ -x /other ]; then exit 0; else /work; fi", None),
            ("test -d /srv || exit 1; /work", None),
            ("test -d /srv || mkdir /srv; /work", None),
            ("test -e $FLAG || /work", None),
            ("test -x /work && /work", None),
            ("[ ! -f /maintenance ] && /work", Some(true)),
            ("! test -e /maintenance && cd /srv && ./work", Some(true)),
            ("[ ! -f /maintenance ] && echo starting; /work", None),
            ("[ ! -f /done ] && echo missing || /work", None),
        ] {
            let answers: Vec<bool> = find_guards(line).iter().map(|guard| guard.skips_if).collect();
            assert_eq!(answers, Vec::from_iter(expected), "{line}");
        }
    }
}
