//! Parses the command lines of systemd services, with their prefixes, quoting, `%` specifiers and variables.

use super::unit::Manager;
use crate::shell;
use std::collections::BTreeMap;

/// Limit for the size of a command after its variables are expanded. No task could hold a larger command.
const EXPANDED_BYTES_MAX: usize = 256 * 1024;
/// Shell code for the systemd specifiers whose values are known only when the command starts. During the import, a Unicode noncharacter
/// stands in for each such specifier. [`quote`] then replaces that character with the shell code. The code uses `command -p` to bypass the
/// service's `PATH`, which may contain folders that an unprivileged user controls.
const LATE_VALUES: [(char, &str); 8] = [
    (HOME, "\"$HOME\""),
    (USER, "\"$(command -p id -un)\""),
    (USER_ID, "\"$(command -p id -u)\""),
    (GROUP, "\"$(command -p id -gn)\""),
    (GROUP_ID, "\"$(command -p id -g)\""),
    (HOST, "\"$(command -p uname -n)\""),
    (SHORT_HOST, "\"$(command -p uname -n | command -p cut -d. -f1)\""),
    (MACHINE_ID, "\"$(command -p cat /etc/machine-id)\""),
];
const HOME: char = '\u{fdd0}';
const USER: char = '\u{fdd1}';
const USER_ID: char = '\u{fdd2}';
const GROUP: char = '\u{fdd3}';
const GROUP_ID: char = '\u{fdd4}';
const HOST: char = '\u{fdd5}';
const SHORT_HOST: char = '\u{fdd6}';
const MACHINE_ID: char = '\u{fdd7}';

fn late_value(c: char) -> Option<&'static str> {
    LATE_VALUES.iter().find(|(mark, _)| *mark == c).map(|(_, words)| *words)
}

/// Whether a string is fully known at import time, which means that it contains no placeholder from `LATE_VALUES`.
pub(super) fn is_literal(text: &str) -> bool {
    text.chars().all(|c| late_value(c).is_none())
}

/// Quotes a string for a shell. Each placeholder from `LATE_VALUES` becomes shell code that computes its value. All other text stays
/// literal.
pub(super) fn quote(text: &str) -> String {
    let (mut quoted, mut literal) = (String::new(), String::new());
    for c in text.chars() {
        let Some(words) = late_value(c) else {
            literal.push(c);
            continue;
        };
        quoted.extend((!literal.is_empty()).then(|| shell::quote(&std::mem::take(&mut literal))));
        quoted.push_str(words);
    }
    quoted.extend((!literal.is_empty() || text.is_empty()).then(|| shell::quote(&literal)));
    quoted
}

/// The context for expanding the specifiers of a unit, such as `%i`.
#[derive(Clone, Copy)]
pub(super) struct Specifiers<'a> {
    unit: &'a str,
    pub(super) manager: Manager<'a>,
}

impl<'a> Specifiers<'a> {
    pub(super) fn new(unit: &'a str, manager: Manager<'a>) -> Self {
        Self { unit, manager }
    }

    pub(super) fn expand(self, text: &str) -> Result<String, String> {
        let (mut found, mut chars) = (String::new(), text.chars().peekable());
        while let Some(c) = chars.next() {
            match chars.next_if(|next| c == '%' && (next.is_ascii_alphanumeric() || *next == '%')) {
                Some(letter) => {
                    let value = self.value(letter);
                    found.push_str(
                        &value.ok_or_else(|| format!("uses the specifier %{letter}, which is not understood"))?,
                    );
                }
                None => found.push(c),
            }
        }
        Ok(found)
    }

    fn value(self, letter: char) -> Option<String> {
        let stem = self.unit.rsplit_once('.').map_or(self.unit, |(stem, _)| stem);
        let (prefix, instance) = stem.split_once('@').unwrap_or((stem, ""));
        let last = prefix.rsplit('-').next().unwrap_or_default();
        // Specifiers such as `%h` and `%u` refer to the user who runs the systemd instance, not to the service's `User` setting.
        let by_manager = |system: &str, user: String| match self.manager {
            Manager::System => system.to_owned(),
            Manager::User(_) => user,
        };
        Some(match letter {
            '%' => "%".to_owned(),
            'n' => self.unit.to_owned(),
            'N' => stem.to_owned(),
            'p' => prefix.to_owned(),
            'P' => unescape_name(prefix)?,
            'i' => instance.to_owned(),
            'I' => unescape_name(instance)?,
            'j' => last.to_owned(),
            'J' => unescape_name(last)?,
            'f' => {
                let path = unescape_name(if instance.is_empty() { prefix } else { instance })?;
                format!("/{}", path.trim_start_matches('/'))
            }
            'H' => HOST.into(),
            'l' => SHORT_HOST.into(),
            'm' => MACHINE_ID.into(),
            'T' => "/tmp".to_owned(),
            'h' => by_manager("/root", HOME.into()),
            'u' => by_manager("root", USER.into()),
            'U' => by_manager("0", USER_ID.into()),
            'g' => by_manager("root", GROUP.into()),
            'G' => by_manager("0", GROUP_ID.into()),
            't' => by_manager("/run", format!("/run/user/{USER_ID}")),
            'E' => by_manager("/etc", format!("{HOME}/.config")),
            'C' => by_manager("/var/cache", format!("{HOME}/.cache")),
            // `%S` and `%L` are not supported in user units, because their values there depend on the systemd version.
            'S' if self.manager == Manager::System => "/var/lib".to_owned(),
            'L' if self.manager == Manager::System => "/var/log".to_owned(),
            _ => return None,
        })
    }
}

/// Reverses `systemd-escape`: `-` becomes a slash, and an escape such as `\x2d` becomes the byte with that hex code.
fn unescape_name(name: &str) -> Option<String> {
    let name = name.replace('-', "/");
    let mut parts = name.split("\\x");
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    String::from_utf8(bytes).ok()
}

/// Splits a line into commands. Only a semicolon that is a word by itself separates commands.
pub(super) fn split_commands(line: &str) -> Vec<&str> {
    let (mut found, mut begin, mut quote, mut is_word) = (Vec::new(), 0, None, false);
    let mut chars = line.char_indices().peekable();
    while let Some((at, c)) = chars.next() {
        let is_last = chars.peek().is_none_or(|(_, next)| next.is_whitespace());
        match c {
            '\\' => {
                chars.next();
            }
            ';' if !is_word && is_last => {
                found.push(line[begin..at].trim());
                begin = at + 1;
            }
            '"' | '\'' if quote.is_none() => quote = Some(c),
            c if quote == Some(c) => quote = None,
            _ => {}
        }
        is_word = quote.is_some() || !c.is_whitespace();
    }
    found.push(line[begin..].trim());
    found.retain(|command| !command.is_empty());
    found
}

/// A part of a command argument. Variables that the unit sets have already been expanded into `Text`. All other variables are expanded when
/// the command starts.
#[derive(Clone, PartialEq, Eq, Debug)]
enum WordPart {
    Text(String),
    /// `${NAME}`, which expands to the variable's value without word splitting.
    Value(String),
    /// `$NAME` as a whole argument, which expands to the variable's value split into words.
    Words(String),
}

/// A command line of a service.
pub(super) struct Command {
    pub(super) program: String,
    arguments: Vec<Vec<WordPart>>,
    /// Set by the prefix `-`, which makes systemd ignore a failure of the command.
    pub(super) may_fail: bool,
    /// Set by the prefix `+` or `!`, with which the command keeps root's privileges. The prefix `!!` does not count, because it has that
    /// effect only on kernels before 4.3.
    pub(super) is_privileged: bool,
    /// The value for `argv[0]`, if the command has the prefix `@`.
    pub(super) process_name: Option<String>,
}

impl Command {
    pub(super) fn read(line: &str, specifiers: Specifiers<'_>, env: &BTreeMap<String, String>) -> Result<Self, String> {
        let longest = env.values().map(String::len).max().unwrap_or(0);
        if line.matches('$').count().saturating_mul(longest) > EXPANDED_BYTES_MAX {
            return Err("has a command with too many or too long variables".to_owned());
        }
        let mut words = split_words(line, Escapes::Lenient)?.into_iter();
        let first = words.next().unwrap_or_default();
        let program = first.trim_start_matches(['@', '-', ':', '+', '!']);
        let prefixes = &first[..first.len() - program.len()];
        let program = specifiers.expand(program)?;
        let is_name = !program.contains('/') && program.starts_with(|c: char| c.is_alphanumeric() || c == '_');
        let is_repeated = |prefix: char| prefixes.matches(prefix).count() > if prefix == '!' { 2 } else { 1 };
        let is_rejected = prefixes.chars().any(is_repeated) || (prefixes.contains('+') && prefixes.contains('!'));
        if is_rejected || !(is_name || program.starts_with(['/', HOME])) {
            return Err(format!(
                "{first:?} is not understood; expected a name or an absolute path after the prefixes @, -, :, +, ! or !!"
            ));
        }
        let process_name = if prefixes.contains('@') { words.next() } else { None };
        let mut arguments = Vec::new();
        for word in words {
            let word = specifiers.expand(&word)?;
            if prefixes.contains(':') {
                arguments.push(vec![WordPart::Text(word)])
            } else {
                arguments.extend(expand_variables(&word, env)?)
            }
        }
        Ok(Self {
            program,
            arguments,
            may_fail: prefixes.contains('-'),
            is_privileged: prefixes.contains('+') || prefixes.matches('!').count() == 1,
            process_name,
        })
    }

    /// Returns the program and its arguments. Returns `None` if any of them is known only when the command starts.
    pub(super) fn argv(&self) -> Option<Vec<String>> {
        let text = |part: &WordPart| match part {
            WordPart::Text(text) => Some(text.clone()),
            WordPart::Value(_) | WordPart::Words(_) => None,
        };
        let arguments = self.arguments.iter().map(|word| word.iter().map(text).collect());
        let words = std::iter::once(Some(self.program.clone())).chain(arguments);
        words.map(|word| word.filter(|word| is_literal(word))).collect()
    }

    /// Returns the name of each variable that is not expanded yet, and whether its value will be split into words.
    pub(super) fn variables(&self) -> impl Iterator<Item = (&str, bool)> {
        self.arguments.iter().flatten().filter_map(|part| match part {
            WordPart::Text(_) => None,
            WordPart::Value(name) => Some((name.as_str(), false)),
            WordPart::Words(name) => Some((name.as_str(), true)),
        })
    }

    pub(super) fn splits_variable(&self) -> bool {
        self.variables().any(|(_, is_split)| is_split)
    }

    /// Formats the command for a shell, quoted so that only variables are expanded. A variable may get its value from a setting that was
    /// not imported, such as `EnvironmentFile`. The run fails if such a variable is unset, because a command like `rm -r /srv/${NAME}` must
    /// not run without the value.
    pub(super) fn to_shell_command(&self, lesser_user: Option<&str>, has_file: bool) -> String {
        let written = |part: &WordPart| match part {
            WordPart::Text(text) => quote(text),
            WordPart::Value(name) if has_file || name.ends_with("_DIRECTORY") => format!("\"${{{name}?}}\""),
            WordPart::Value(name) => format!("\"${{{name}}}\""),
            WordPart::Words(name) => format!("${name}"),
        };
        let starter = match lesser_user {
            // Enter the working directory again after switching to the user. Root entered it first, and may have followed the user's
            // symbolic link into a folder that the user must not access.
            Some(user) if !self.is_privileged => {
                format!(r#"/sbin/runuser -u {} -- /usr/bin/env -C "$(pwd -P)" "#, quote(user))
            }
            // Start the program through `env`, so that the shell does not use a builtin for a name such as `echo`.
            _ if !self.program.contains('/') => "/usr/bin/env ".to_owned(),
            _ => String::new(),
        };
        let arguments = self.arguments.iter().map(|word| word.iter().map(written).collect());
        let words: Vec<String> = std::iter::once(starter + &quote(&self.program)).chain(arguments).collect();
        words.join(" ")
    }
}

pub(super) fn is_variable_name(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit()) && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Expands the variables in one argument, which can result in any number of arguments. Like systemd, it replaces `${NAME}` and `$$`
/// anywhere, but `$NAME` only if that is the whole argument. Every other `$` is kept.
fn expand_variables(word: &str, env: &BTreeMap<String, String>) -> Result<Vec<Vec<WordPart>>, String> {
    if let Some(name) = word.strip_prefix('$').filter(|name| !name.starts_with(['{', '$'])) {
        return Ok(match env.get(name) {
            Some(value) => {
                split_words(value, Escapes::Plain)?.into_iter().map(|word| vec![WordPart::Text(word)]).collect()
            }
            None if is_variable_name(name) => vec![vec![WordPart::Words(name.to_owned())]],
            None => Vec::new(),
        });
    }
    let (mut parts, mut text, mut rest) = (Vec::new(), String::new(), word);
    while let Some((before, after)) = rest.split_once('$') {
        text.push_str(before);
        let braced = after.strip_prefix('{').and_then(|inner| inner.split_once('}'));
        // Do not expand `${NAME:-default}`. It is passed to the program unchanged.
        let Some((name, after)) = braced.filter(|(name, _)| !name.contains(':')) else {
            text.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
            continue;
        };
        match env.get(name) {
            Some(value) => text.push_str(value),
            None if is_variable_name(name) => {
                parts.extend((!text.is_empty()).then(|| WordPart::Text(std::mem::take(&mut text))));
                parts.push(WordPart::Value(name.to_owned()));
            }
            None => {}
        }
        rest = after;
    }
    text.push_str(rest);
    if !text.is_empty() || parts.is_empty() {
        parts.push(WordPart::Text(text));
    }
    Ok(vec![parts])
}

/// Selects how `split_words` interprets a backslash.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Escapes {
    /// Escapes as in C; unknown escapes are errors.
    Strict,
    /// A backslash starts an escape sequence, as in C. Unknown sequences are kept unchanged. Used for command lines.
    Lenient,
    /// A backslash makes the next character literal, and unclosed quotes are allowed. Used for the values of variables.
    Plain,
}

/// Splits a line into words, and interprets quotes and escapes.
pub(super) fn split_words(text: &str, escapes: Escapes) -> Result<Vec<String>, String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<Vec<u8>>, None);
    let mut chars = text.chars();
    let is_blank = |c: char| " \t\n\r".contains(c);
    while let Some(c) = chars.next() {
        let rest = chars.as_str();
        let is_semicolon = word.is_none() && rest.split(is_blank).next() == Some(";");
        let bytes = match c {
            '\\' if escapes == Escapes::Plain || is_semicolon => String::from_iter(chars.next()).into_bytes(),
            '\\' => match read_escape(rest) {
                Some((bytes, rest)) => {
                    chars = rest.chars();
                    bytes
                }
                None if escapes == Escapes::Lenient => {
                    String::from_iter([c].into_iter().chain(chars.next())).into_bytes()
                }
                None => return Err(format!("{text:?} has an escape that is not understood")),
            },
            c if quote == Some(c) || (quote.is_none() && "\"'".contains(c)) => {
                quote = quote.xor(Some(c));
                Vec::new()
            }
            c if is_blank(c) && quote.is_none() => {
                words.extend(word.take());
                continue;
            }
            c => c.to_string().into_bytes(),
        };
        word.get_or_insert_default().extend(bytes);
    }
    if quote.is_some() && escapes != Escapes::Plain {
        return Err(format!("{text:?} has a quote without an end"));
    }
    words.extend(word);
    Ok(words.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect())
}

/// Parses the escape sequence after a backslash. Returns the decoded bytes and the remaining text.
fn read_escape(text: &str) -> Option<(Vec<u8>, &str)> {
    let (letter, rest) = text.split_at_checked(1)?;
    if let Some(index) = "abfnrtvs\\\"'".find(letter) {
        return Some((vec![b"\x07\x08\x0c\n\r\t\x0b \\\"'"[index]], rest));
    }
    let (radix, (digits, rest)) = match letter {
        "x" => (16, rest.split_at_checked(2)?),
        "u" => (16, rest.split_at_checked(4)?),
        "U" => (16, rest.split_at_checked(8)?),
        _ => (8, text.split_at_checked(3)?),
    };
    let number = u32::from_str_radix(digits, radix).ok().filter(|number| *number > 0 && !digits.starts_with('+'))?;
    match letter {
        "u" | "U" => Some((char::from_u32(number)?.to_string().into_bytes(), rest)),
        _ => Some((vec![u8::try_from(number).ok()?], rest)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::File;
    use crate::systemd::unit::Unit;

    /// The commands are those that `systemd-analyze verify` of systemd 252 finds.
    #[test]
    fn exec_lines_continue_across_comments_and_split_at_semicolons() {
        let text = r#"[Service]
ExecStart=/bin/echo a \
# comment \
  ; another
  b \; "x ; y" ; -/bin/echo second
ExecStart=/bin/echo c\\
ExecStart=/bin/echo d;e ;f
"#;
        let file = File { text: text.to_owned(), ..File::default() };
        let unit = Unit::read(&file);
        let lines = unit.all_values("Service", "ExecStart").into_iter().flat_map(split_commands);
        let commands: Result<Vec<String>, String> = lines
            .map(|line| {
                let argv =
                    Command::read(line, Specifiers::new("echo.service", Manager::System), &BTreeMap::new())?.argv();
                Ok(argv.unwrap_or_default().join("|"))
            })
            .collect();
        let expected = ["/bin/echo|a|b|;|x ; y", "/bin/echo|second", "/bin/echo|c\\", "/bin/echo|d;e|;f"];
        assert_eq!(commands, Ok(expected.map(str::to_owned).to_vec()));
    }
}
