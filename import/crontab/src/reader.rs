//! Reads the lines of a crontab: comments, variables and jobs.

use std::collections::BTreeMap;
use std::rc::Rc;

use crate::error::{CrontabError, SyntaxError, TEXT_BYTES_MAX};
use crate::schedule::{Schedule, skip_blanks, split_word};

/// Cron accepts 10,000 lines, and the three that the program `crontab` puts before them.
const LINES_MAX: usize = 10_003;

/// Environment variables by name.
pub type Variables = BTreeMap<Vec<u8>, Vec<u8>>;

/// The name and the value of a variable.
type Assignment = (Vec<u8>, Vec<u8>);

/// Says as whom the jobs of a crontab run. It follows from the file's place, and never from its
/// content, because a user could otherwise write a crontab that runs as root.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CrontabKind<'a> {
    /// `/etc/crontab` or a file in `/etc/cron.d`. Each line names a user.
    System,
    /// The crontab of this user.
    User(&'a str),
}

/// A line with a schedule and a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Job {
    /// Number of the line, from 1.
    pub number: usize,
    /// When it is due.
    pub schedule: Schedule,
    /// The schedule as it is written, with single blanks.
    pub schedule_text: String,
    /// The user as whom it runs. The reader does not check that the user exists.
    pub user: String,
    /// The text for the shell.
    pub command: Vec<u8>,
    /// The command's standard input.
    pub input: Vec<u8>,
    /// The assignments of the whole crontab, which all its jobs share.
    assignments: Rc<[Assignment]>,
    /// Number of the assignments that stand above the line.
    assignment_count: usize,
    /// The beginning of the comment in the line above, without its `#`. It may be empty.
    pub comment: String,
}

impl Job {
    /// Returns the variables that are set above the line.
    pub fn variables(&self) -> Variables {
        self.assignments[..self.assignment_count].iter().cloned().collect()
    }

    /// Returns the value of a variable that is set above the line.
    pub fn variable(&self, wanted: &str) -> Option<&[u8]> {
        let assignments = &self.assignments[..self.assignment_count];
        let (_, value) = assignments.iter().rfind(|(name, _)| name == wanted.as_bytes())?;
        Some(value)
    }

    /// Returns the path of the shell that runs the command.
    pub fn shell(&self) -> String {
        let shell = self.variable("SHELL");
        shell.map_or("/bin/sh".into(), |path| String::from_utf8_lossy(path)).into_owned()
    }
}

/// Returns the jobs of a crontab, in the order of the file.
///
/// # Errors
/// Fails at the first invalid line. Cron then runs none of the file's jobs.
pub fn read_crontab(text: &[u8], kind: CrontabKind<'_>) -> Result<Vec<Job>, CrontabError> {
    let mut jobs = Vec::new();
    let mut assignments = Vec::new();
    let mut comment: &[u8] = b"";

    for (index, raw_line) in text.split_inclusive(|byte| *byte == b'\n').enumerate() {
        let number = index + 1;
        let fail = |error| CrontabError { line: number, error };

        let complete_line = raw_line.strip_suffix(b"\n");
        if complete_line.is_some() && number > LINES_MAX {
            return Err(fail(SyntaxError::TooManyLines));
        }

        let line = skip_blanks(complete_line.unwrap_or(raw_line));
        if line.is_empty() || line.starts_with(b"#") {
            let text = line.get(1..).unwrap_or_default();
            comment = &text[..text.len().min(TEXT_BYTES_MAX)];
            continue;
        }
        if complete_line.is_none() {
            return Err(fail(SyntaxError::NoLineBreak));
        }

        // A zero byte ends a line, because cron reads it into a string of C.
        for part in line.split(|byte| *byte == 0).map(skip_blanks) {
            if let Some((name, value)) = parse_variable(part) {
                assignments.push((name.to_vec(), value.to_vec()));
            } else if !part.is_empty() {
                let place = Place { number, kind, assignment_count: assignments.len(), comment };
                jobs.push(parse_job(part, &place).map_err(fail)?);
            }

            // Cron counts only line breaks. But one user must not exhaust the stand-in of all.
            if jobs.len() + assignments.len() > LINES_MAX {
                return Err(fail(SyntaxError::TooManyLines));
            }
        }
        comment = b"";
    }

    let assignments: Rc<[Assignment]> = assignments.into();
    for job in &mut jobs {
        job.assignments = Rc::clone(&assignments);
    }
    Ok(jobs)
}

/// What surrounds a job's line.
struct Place<'a> {
    number: usize,
    kind: CrontabKind<'a>,
    assignment_count: usize,
    comment: &'a [u8],
}

fn parse_job(line: &[u8], place: &Place<'_>) -> Result<Job, SyntaxError> {
    let (schedule, rest) = Schedule::parse(line)?;
    let written_schedule = String::from_utf8_lossy(&line[..line.len() - rest.len()]);
    let schedule_words: Vec<&str> = written_schedule.split_ascii_whitespace().collect();

    let (user, text) = match place.kind {
        CrontabKind::User(_) if rest.starts_with(b"*") => return Err(SyntaxError::SixthField),
        CrontabKind::User(user) => (user.to_owned(), rest),
        CrontabKind::System => {
            // Only the first blank after the user is a separator. Further ones count towards the
            // length of the command.
            let (user, _) = split_word(rest);
            let text = rest.get(user.len() + 1..).ok_or(SyntaxError::NoCommand)?;
            (String::from_utf8_lossy(user).into_owned(), text)
        }
    };
    if text.len() > TEXT_BYTES_MAX {
        return Err(SyntaxError::CommandTooLong);
    }

    let (command, input) = split_command_and_input(text);
    Ok(Job {
        number: place.number,
        schedule,
        schedule_text: schedule_words.join(" "),
        user,
        command,
        input,
        assignments: Rc::default(),
        assignment_count: place.assignment_count,
        comment: String::from_utf8_lossy(place.comment.trim_ascii()).into_owned(),
    })
}

/// Reads `NAME=value`, where both may have quotes, and blanks may surround the `=`. Returns `None`
/// for any other line. That includes a line that ends after the `=`, and one with text after the
/// closing quote.
pub fn parse_variable(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let line = &line[..line.len().min(TEXT_BYTES_MAX)];

    let (name, rest) = match line {
        [quote @ (b'"' | b'\''), rest @ ..] => split_at_byte(rest, *quote)?,
        _ => {
            let is_name_byte = |byte: &&u8| **byte != b'=' && !byte.is_ascii_whitespace();
            line.split_at(line.iter().take_while(is_name_byte).count())
        }
    };
    if name.contains(&b'=') {
        return None;
    }

    let written_value = rest.trim_ascii_start().strip_prefix(b"=")?.trim_ascii();
    let value = match written_value {
        [] => return None,
        [quote @ (b'"' | b'\''), rest @ ..] => match split_at_byte(rest, *quote)? {
            (inner, []) => inner.trim_ascii_end(),
            _ => return None,
        },
        unquoted => unquoted,
    };

    // Cron also removes a second pair of quotes within the first.
    match value {
        [first @ (b'"' | b'\''), inner @ .., last] if first == last => Some((name, inner)),
        _ => Some((name, value)),
    }
}

/// Returns the text before and after the first `separator`.
fn split_at_byte(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let position = text.iter().position(|byte| *byte == separator)?;
    Some((&text[..position], &text[position + 1..]))
}

/// Splits the text after a line's schedule and user at its first unescaped `%`. Returns the command
/// and its standard input. In the command, `\%` stands for `%`, and two backslashes stand for one.
pub fn split_command_and_input(text: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let mut command = Vec::new();
    let mut rest = text;
    loop {
        rest = match rest {
            [] => return (command, Vec::new()),
            [b'%', input @ ..] => return (command, decode_input(input)),
            [b'\\', escaped @ (b'%' | b'\\'), rest @ ..] => {
                command.push(*escaped);
                rest
            }
            [byte, rest @ ..] => {
                command.push(*byte);
                rest
            }
        };
    }
}

/// Turns each `%` into a line break and each `\%` into `%`, and ends the last line.
fn decode_input(text: &[u8]) -> Vec<u8> {
    let mut input = Vec::new();
    let mut bytes = text.iter().copied().peekable();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' if bytes.next_if_eq(&b'%').is_some() => input.push(b'%'),
            b'%' => input.push(b'\n'),
            _ => input.push(byte),
        }
    }

    if !input.is_empty() && !input.ends_with(b"\n") {
        input.push(b'\n');
    }
    input
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measured with cron 3.0pl1-162. With a line that is not a variable, it ignores the whole
    /// file.
    #[test]
    fn variables_are_read_as_by_debians_cron() {
        for (line, expected) in [
            ("A = a b  ", Some("a b")),
            ("A=\"  a b  \"", Some("  a b")),
            ("A=\"'b'\"", Some("b")),
            ("A=a \"b\" # c", Some("a \"b\" # c")),
            ("'A' = b\r", Some("b")),
            ("A=\"\"", Some("")),
            ("A=", None),
            ("A=\"a\" b", None),
            ("A=\"a", None),
            ("* * * * * A=b c", None),
        ] {
            let expected = expected.map(|value| (&b"A"[..], value.as_bytes()));
            assert_eq!(parse_variable(line.as_bytes()), expected, "{line}");
        }
    }

    /// Measured with cron 3.0pl1-162.
    #[test]
    fn percent_signs_and_backslashes_are_read_as_by_debians_cron() {
        for (text, command, input) in [
            (r"a 'b\%c'%d%e \% \\ \x", "a 'b%c'", "d\ne % \\\\ \\x\n"),
            (r"a 'b\\c' 'd\e' f\\%g%", r"a 'b\c' 'd\e' f\", "g\n"),
            ("a%", "a", ""),
            (r"a%%b\\%c", "a", "\nb\\%c\n"),
        ] {
            let expected = (command.into(), input.into());
            assert_eq!(split_command_and_input(text.as_bytes()), expected, "{text}");
        }
    }

    #[test]
    fn job_has_the_variables_and_the_comment_above_it() {
        let text = b"A=1\n#Ansible: report\n 5\t4  * * * ann caf\xe9\nA=2\n@reboot root b%c\n# end";
        let [first, second] = &read_crontab(text, CrontabKind::System).unwrap()[..] else {
            panic!("expected two jobs");
        };

        assert_eq!((first.number, &*first.schedule_text, &*first.user), (3, "5 4 * * *", "ann"));
        assert_eq!((&*first.command, &*first.comment), (&b"caf\xe9"[..], "Ansible: report"));
        assert_eq!(first.variables()[&b"A"[..]], b"1");

        assert_eq!((second.schedule, &*second.comment), (Schedule::Reboot, ""));
        assert_eq!((&*second.input, second.variable("A")), (&b"c\n"[..], Some(&b"2"[..])));
    }

    #[test]
    fn job_keeps_only_the_beginning_of_a_long_comment() {
        let text = format!("#{}\n@daily a\n", "x".repeat(2 * TEXT_BYTES_MAX));
        let jobs = read_crontab(text.as_bytes(), CrontabKind::User("ann")).unwrap();
        assert_eq!(jobs[0].comment.len(), TEXT_BYTES_MAX);
    }

    #[test]
    fn first_invalid_line_is_named() {
        let user = CrontabKind::User("ann");
        let long_command = format!("@daily {}\n", "x".repeat(TEXT_BYTES_MAX + 1));
        let many_lines = "\n".repeat(LINES_MAX + 1);
        let many_parts = "@daily a\0".repeat(LINES_MAX + 1) + "\n";

        for (text, kind, line, error) in [
            ("@daily a\n@daily b", user, 2, SyntaxError::NoLineBreak),
            ("\nMAILTO=\n", user, 2, SyntaxError::Minute),
            ("@daily a\r\n\r\n", user, 2, SyntaxError::Minute),
            ("0 * * * * * a\n", user, 1, SyntaxError::SixthField),
            ("@daily backup\n", CrontabKind::System, 1, SyntaxError::NoCommand),
            (&long_command, user, 1, SyntaxError::CommandTooLong),
            (&many_lines, user, LINES_MAX + 1, SyntaxError::TooManyLines),
            (&many_parts, user, 1, SyntaxError::TooManyLines),
        ] {
            assert_eq!(read_crontab(text.as_bytes(), kind), Err(CrontabError { line, error }));
        }
    }
}
