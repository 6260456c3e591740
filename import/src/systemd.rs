//! Timers of systemd, and the services that they start.

use crate::dialects::systemd;
use crate::expression::{Context, Expression, TranslationError, non_cron_translation};
use crate::plan::{File, Job, JobDraft, make_names_unique};
use sched_core::schedule::{Schedule, format_duration};
use sched_proto::action::{Action, CommandAction};
use std::collections::{BTreeMap, BTreeSet};

/// The longest grace of a task, for timers that make up for a missed run however old it is.
const MISSED_RUN_GRACE_MAX: &str = "3650d";

/// Reads the timers among unit files. Drop-ins (`NAME.timer.d/*.conf`) change the unit that their folder names. Links in folders such as
/// `timers.target.wants` name the timers that are enabled; without such folders, all are.
pub fn import_systemd(files: &[File], context: &Context<'_>) -> Vec<Job> {
    let is_link = |file: &&File| file.folder().ends_with(".wants") || file.folder().ends_with(".requires");
    let (links, files): (Vec<&File>, Vec<&File>) = files.iter().partition(is_link);
    let enabled: BTreeSet<&str> = links.iter().map(|link| link.name()).collect();
    let (mut drop_ins, plain): (Vec<&File>, Vec<&File>) =
        files.into_iter().partition(|file| file.folder().ends_with(".d"));
    let mut units = Units(BTreeMap::new());
    for file in plain {
        // A unit of the administrator replaces the one of the system.
        if units
            .0
            .get(file.name())
            .is_none_or(|known| known.path.contains("/lib/"))
        {
            units.0.insert(file.name(), Unit::read(file));
        }
    }
    // Drop-ins count in the order of their names.
    drop_ins.sort_by_key(|file| file.name());
    for file in drop_ins {
        if let Some(unit) = units.0.get_mut(file.folder().trim_end_matches(".d")) {
            unit.lines.extend(Unit::read(file).lines);
        }
    }
    let names: BTreeSet<&str> = units.0.keys().chain(&enabled).copied().collect();
    let timers = names
        .into_iter()
        .filter(|name| name.ends_with(".timer") && !name.ends_with("@.timer"));
    let jobs = timers.filter_map(|name| {
        let is_enabled = enabled.is_empty() || enabled.contains(name);
        Some(convert_timer(name, units.get(name)?, is_enabled, &units, context))
    });
    make_names_unique(jobs.collect(), |job| &job.source, context)
}

/// Unit files by their names.
struct Units<'a>(BTreeMap<&'a str, Unit<'a>>);

impl<'a> Units<'a> {
    /// Returns a unit, or the template of an instance such as `backup@home.service`.
    fn get(&self, name: &str) -> Option<&Unit<'a>> {
        self.0.get(name).or_else(|| {
            let (prefix, rest) = name.split_once('@')?;
            let (_, kind) = rest.rsplit_once('.')?;
            self.0.get(format!("{prefix}@.{kind}").as_str())
        })
    }
}

/// A unit file.
struct Unit<'a> {
    path: &'a str,
    /// Section, name and value, in their order.
    lines: Vec<(String, String, String)>,
}

impl<'a> Unit<'a> {
    fn read(file: &'a File) -> Self {
        let (mut section, mut lines) = (String::new(), Vec::new());
        for line in join_continued_lines(&file.text).iter().map(|line| line.trim()) {
            if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
                section = name.to_owned();
            } else if let Some((name, value)) = line.split_once('=') {
                lines.push((section.clone(), name.trim().to_owned(), value.trim().to_owned()));
            }
        }
        Self {
            path: &file.path,
            lines,
        }
    }

    /// Returns all values of a setting; an empty one removes those above.
    fn all_values(&self, section: &str, name: &str) -> Vec<&str> {
        let mut values = Vec::new();
        for (_, _, value) in self
            .lines
            .iter()
            .filter(|(of, named, _)| of == section && named == name)
        {
            match value.as_str() {
                "" => values.clear(),
                value => values.push(value),
            }
        }
        values
    }

    fn last_value(&self, section: &str, name: &str) -> Option<&str> {
        self.all_values(section, name).pop()
    }

    /// Returns the settings of a section that are not in a list.
    fn unknown_settings(&self, section: &str, known: &[&str]) -> Vec<String> {
        let others = self
            .lines
            .iter()
            .filter(|(of, name, _)| of == section && !known.contains(&name.as_str()));
        others.map(|(_, name, value)| format!("{name}={value}")).collect()
    }
}

/// Returns the lines of a unit file without comments. A backslash at the end continues a line after any comments in between.
fn join_continued_lines(text: &str) -> Vec<String> {
    let (mut lines, mut begun) = (Vec::new(), String::new());
    let text = text.lines().map(str::trim_start);
    for line in text.filter(|line| !line.starts_with(['#', ';'])) {
        let backslashes = line.len() - line.trim_end_matches('\\').len();
        // Two backslashes are one in the value.
        match line.strip_suffix('\\').filter(|_| backslashes % 2 == 1) {
            Some(part) => {
                begun.push_str(part);
                begun.push(' ');
            }
            None => lines.push(std::mem::take(&mut begun) + line),
        }
    }
    lines.push(begun);
    lines
}

fn is_yes(text: Option<&str>) -> bool {
    text.is_some_and(|text| {
        matches!(
            text.to_ascii_lowercase().as_str(),
            "1" | "yes" | "true" | "on" | "y" | "t"
        )
    })
}

/// Settings of a timer that are carried over, or that concern only the machine that it runs on.
const KNOWN_TIMER_SETTINGS: [&str; 16] = [
    "OnCalendar",
    "OnActiveSec",
    "OnBootSec",
    "OnStartupSec",
    "OnUnitActiveSec",
    "OnUnitInactiveSec",
    "AccuracySec",
    "RandomizedDelaySec",
    "FixedRandomDelay",
    "Persistent",
    "RemainAfterElapse",
    "Unit",
    "OnClockChange",
    "OnTimezoneChange",
    "WakeSystem",
    "DeferReactivation",
];

fn convert_timer(name: &str, timer: &Unit<'_>, is_enabled: bool, units: &Units<'_>, context: &Context<'_>) -> Job {
    let stem = name.trim_end_matches(".timer");
    let calendars = timer.all_values("Timer", "OnCalendar");
    let default = format!("{stem}.service");
    let service = timer.last_value("Timer", "Unit").unwrap_or(&default);
    let accuracy = timer.last_value("Timer", "AccuracySec");
    let mut draft = JobDraft {
        source: timer.path.to_owned(),
        origin: Some(crate::Origin::Timer {
            path: timer.path.to_owned(),
            unit: name.to_owned(),
            service: service.to_owned(),
            description: units
                .get(service)
                .map(|unit| description(service, unit))
                .unwrap_or_default(),
            accuracy_ms: accuracy.and_then(parse_time_span).unwrap_or(60_000),
        }),
        name: stem.to_owned(),
        schedule: calendars.join("; "),
        description: description(name, timer),
        left_out: timer.unknown_settings("Timer", &KNOWN_TIMER_SETTINGS),
        ..JobDraft::default()
    };
    if !is_enabled {
        return draft.into_skipped_job("is not enabled there");
    }
    // Occurrences are dropped while the service is active.
    draft.set_policy("overlap", "skip");
    draft.set_policy("delivery", "at-most-once");
    if is_yes(timer.last_value("Timer", "Persistent")) {
        draft.set_policy("missed", "latest");
        draft.set_policy("grace", MISSED_RUN_GRACE_MAX);
    } else {
        draft.set_policy("missed", "skip");
    }
    let delay = timer.last_value("Timer", "RandomizedDelaySec").map(parse_time_span);
    match delay {
        Some(Some(ms)) => draft.jitter_ms = ms,
        Some(None) => draft.left_out.push("RandomizedDelaySec".to_owned()),
        None => {}
    }
    for change in ["OnClockChange", "OnTimezoneChange"] {
        if is_yes(timer.last_value("Timer", change)) {
            draft.left_out.push(format!("{change}=yes"));
        }
    }
    let expression = match calendars.is_empty() {
        false => {
            let parts = calendars
                .iter()
                .map(|text| systemd::translate_on_calendar(text, context));
            parts
                .collect::<Result<_, _>>()
                .and_then(|parts| Expression::new(parts, context))
        }
        true => translate_monotonic_timer(timer, &mut draft, context),
    };
    if !calendars.is_empty()
        && timer
            .lines
            .iter()
            .any(|(_, name, _)| name.starts_with("On") && name.ends_with("Sec"))
    {
        draft
            .left_out
            .push("starts that count from an event, such as OnBootSec".to_owned());
    }
    let expression = match expression {
        Ok(expression) => expression,
        Err(problem) => return draft.into_skipped_job(problem.to_string()),
    };
    let Some(unit) = units.get(service) else {
        return draft.into_skipped_job(format!("starts {service}, which is not among the files"));
    };
    match convert_service(service, unit, &mut draft) {
        Ok(action) => {
            let mut job = draft.finish("systemd", Ok(expression), action, context);
            if calendars.is_empty() {
                // It depends on the last run there.
                job.there.clear();
            }
            job
        }
        Err(why) => draft.into_skipped_job(why),
    }
}

fn description(name: &str, unit: &Unit<'_>) -> String {
    let text = unit.last_value("Unit", "Description").unwrap_or_default();
    expand_specifiers(text, name).unwrap_or_else(|_| text.to_owned())
}

/// Reads a timer without a calendar: only repeated starts have a counterpart.
fn translate_monotonic_timer(
    timer: &Unit<'_>,
    draft: &mut JobDraft,
    context: &Context<'_>,
) -> Result<Expression, TranslationError> {
    for (name, from) in [("OnUnitActiveSec", "start"), ("OnUnitInactiveSec", "end")] {
        let Some(text) = timer.last_value("Timer", name) else {
            continue;
        };
        let every_ms = parse_time_span(text)
            .ok_or_else(|| TranslationError::Refused(format!("{name}={text} is not valid there")))?;
        draft.schedule = format!("{name}={text}");
        draft.differences.push(format!(
            "starts {} after its last {from} there; here at fixed times with the same distance",
            format_duration(every_ms)
        ));
        let schedule = Schedule::Every {
            every_ms,
            anchor: sched_core::Timestamp::EPOCH,
        };
        return Expression::new(vec![non_cron_translation(schedule)], context);
    }
    let what = "starts only after the machine or the timer has started; a cluster does not start";
    Err(TranslationError::Unsupported(what.to_owned()))
}

/// Reads a time span, such as `1h 30min`, `1.5h` or `90`, in milliseconds.
fn parse_time_span(text: &str) -> Option<u64> {
    let mut total = 0u64;
    let mut rest = text.trim();
    while !rest.is_empty() {
        let digits = rest
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(rest.len());
        let (number, after) = rest.split_at(digits);
        let after = after.trim_start();
        let letters = after.find(|c: char| !c.is_alphabetic()).unwrap_or(after.len());
        let (unit, after) = after.split_at(letters);
        let unit_ms = match unit {
            "us" | "usec" | "µs" | "μs" => 0.001,
            "ms" | "msec" => 1.0,
            "" | "s" | "sec" | "second" | "seconds" => 1000.0,
            "m" | "min" | "minute" | "minutes" => 60_000.0,
            "h" | "hr" | "hour" | "hours" => 3_600_000.0,
            "d" | "day" | "days" => 86_400_000.0,
            "w" | "week" | "weeks" => 604_800_000.0,
            "M" | "month" | "months" => 2_629_800_000.0,
            "y" | "year" | "years" => 31_557_600_000.0,
            _ => return None,
        };
        // Spans beyond the range are clamped.
        let part = (number.parse::<f64>().ok()? * unit_ms).round() as u64;
        total = total.checked_add(part)?;
        rest = after.trim_start();
    }
    (!text.trim().is_empty()).then_some(total)
}

/// Settings of a service that are carried over, or that a run does not need.
const KNOWN_SERVICE_SETTINGS: [&str; 14] = [
    "Type",
    "ExecStart",
    "ExecStartPre",
    "ExecStartPost",
    "User",
    "WorkingDirectory",
    "Environment",
    "TimeoutStartSec",
    "TimeoutSec",
    "RuntimeMaxSec",
    "SuccessExitStatus",
    "StandardOutput",
    "StandardError",
    "SyslogIdentifier",
];

fn convert_service(name: &str, service: &Unit<'_>, draft: &mut JobDraft) -> Result<Action, String> {
    draft
        .left_out
        .extend(service.unknown_settings("Service", &KNOWN_SERVICE_SETTINGS));
    let conditions = service.lines.iter().filter(|(section, name, _)| {
        section == "Unit" && (name.starts_with("Condition") || name.starts_with("Assert"))
    });
    draft
        .left_out
        .extend(conditions.map(|(_, name, value)| format!("{name}={value}")));
    if draft.description.is_empty() {
        draft.description = description(name, service);
    }
    let is_oneshot = service.last_value("Service", "Type") == Some("oneshot");
    // A oneshot service is active while it starts; any other one has started at once.
    let limits: &[&str] = if is_oneshot {
        &["TimeoutSec", "TimeoutStartSec"]
    } else {
        &["RuntimeMaxSec"]
    };
    for limit in limits.iter().filter_map(|name| service.last_value("Service", name)) {
        match parse_time_span(limit) {
            Some(ms @ 1..) => draft.set_policy("time_limit", &format_duration(ms)),
            _ => draft.set_policy("time_limit", "none"),
        }
    }
    let mut env = BTreeMap::new();
    for line in service.all_values("Service", "Environment") {
        for word in split_words(line)? {
            let word = expand_specifiers(&word, name)?;
            let (name, value) = word
                .split_once('=')
                .ok_or_else(|| format!("Environment={line} has no value"))?;
            env.insert(name.to_owned(), value.to_owned());
        }
    }
    let steps = ["ExecStartPre", "ExecStart", "ExecStartPost"];
    let lines = steps.iter().flat_map(|step| service.all_values("Service", step));
    let commands = lines
        .flat_map(split_commands)
        .map(|line| Command::read(line, name, &env))
        .collect::<Result<Vec<_>, _>>()?;
    let home = service.last_value("Service", "WorkingDirectory") == Some("~");
    let plain = match &commands[..] {
        [] => return Err(format!("{name} has no ExecStart")),
        [command] if !command.may_fail && !home => command.argv(),
        _ => None,
    };
    let has_file = service.last_value("Service", "EnvironmentFile").is_some();
    let argv = plain.unwrap_or_else(|| shell_script_argv(&commands, home, has_file));
    let codes = service.all_values("Service", "SuccessExitStatus").join(" ");
    let mut success_codes: Vec<i32> = codes.split_whitespace().filter_map(|code| code.parse().ok()).collect();
    if !success_codes.is_empty() {
        success_codes.insert(0, 0);
    }
    Ok(Action::Command(CommandAction {
        argv,
        env,
        dir: service
            .last_value("Service", "WorkingDirectory")
            .map(|dir| dir.trim_start_matches('-').to_owned())
            .filter(|dir| dir != "~"),
        success_codes,
        // Services of the system run as root.
        user: Some(service.last_value("Service", "User").unwrap_or("root").to_owned()),
        ..CommandAction::default()
    }))
}

/// Splits a line at semicolons that stand alone: they separate commands.
fn split_commands(line: &str) -> Vec<&str> {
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

/// Returns a shell that runs the commands until one fails.
fn shell_script_argv(commands: &[Command], home: bool, has_file: bool) -> Vec<String> {
    let mut steps: Vec<String> = commands
        .iter()
        .map(|command| command.to_shell_command(has_file))
        .collect();
    if home {
        steps.insert(0, "cd".to_owned());
    }
    // The shell would take the words of a variable for patterns of file names.
    let mut pieces = commands.iter().flat_map(|command| command.words.iter().flatten());
    if pieces.any(|piece| matches!(piece, WordPart::Words(_))) {
        steps.insert(0, "set -f".to_owned());
    }
    vec!["/bin/sh".to_owned(), "-c".to_owned(), steps.join(" && ")]
}

/// A part of a word of a command line. Variables that the unit sets are text already; the others are known only when the command starts.
#[derive(Clone, PartialEq, Eq, Debug)]
enum WordPart {
    Text(String),
    /// `${NAME}`: the value as it is.
    Value(String),
    /// `$NAME` as a whole word: the words of the value.
    Words(String),
}

/// A command line of a service.
struct Command {
    words: Vec<Vec<WordPart>>,
    /// Whether its failure is ignored.
    may_fail: bool,
}

impl Command {
    fn read(line: &str, unit: &str, env: &BTreeMap<String, String>) -> Result<Self, String> {
        let plain = line.trim_start_matches(['@', '-', ':', '+', '!']);
        let prefixes = &line[..line.len() - plain.len()];
        let mut given = split_words(plain)?;
        // With `@`, the second word is the name that the program sees.
        if prefixes.contains('@') && given.len() > 1 {
            given.remove(1);
        }
        let mut words = Vec::new();
        for (place, word) in given.iter().enumerate() {
            let word = expand_specifiers(word, unit)?;
            // Variables are not replaced in the program, nor with `:`.
            match place == 0 || prefixes.contains(':') {
                true => words.push(vec![WordPart::Text(word)]),
                false => words.extend(expand_variables(&word, env)?),
            }
        }
        if words.is_empty() {
            return Err(format!("{line:?} names no program"));
        }
        Ok(Self {
            words,
            may_fail: prefixes.contains('-'),
        })
    }

    /// Returns the words, unless one depends on a variable.
    fn argv(&self) -> Option<Vec<String>> {
        let text = |piece: &WordPart| match piece {
            WordPart::Text(text) => Some(text.clone()),
            WordPart::Value(_) | WordPart::Words(_) => None,
        };
        self.words.iter().map(|word| word.iter().map(text).collect()).collect()
    }

    /// Writes the command for a shell, which replaces the variables and nothing else. If a file of variables was left behind, a missing
    /// value fails the run: `rm -r /srv/${NAME}` must not start without it.
    fn to_shell_command(&self, has_file: bool) -> String {
        let written = |piece: &WordPart| match piece {
            WordPart::Text(text) => shell_quote(text),
            WordPart::Value(name) if has_file => format!("\"${{{name}?}}\""),
            WordPart::Value(name) => format!("\"${{{name}}}\""),
            WordPart::Words(name) => format!("${name}"),
        };
        let words: Vec<String> = self
            .words
            .iter()
            .map(|word| word.iter().map(written).collect())
            .collect();
        let text = words.join(" ");
        // The shell has its own meaning for names such as `echo`.
        let is_path = words.first().is_some_and(|program| program.contains('/'));
        let text = if is_path { text } else { format!("env {text}") };
        if self.may_fail {
            format!("{{ {text} || true; }}")
        } else {
            text
        }
    }
}

/// Returns the words that a word becomes. systemd replaces `${NAME}`, `$$`, and `$NAME` as a whole word. Every other `$` stays.
fn expand_variables(word: &str, env: &BTreeMap<String, String>) -> Result<Vec<Vec<WordPart>>, String> {
    let is_name = |name: &str| {
        name.starts_with(|c: char| !c.is_ascii_digit()) && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    };
    if let Some(name) = word.strip_prefix('$').filter(|name| !name.starts_with(['{', '$'])) {
        return Ok(match env.get(name) {
            Some(value) => split_words(value)?
                .into_iter()
                .map(|word| vec![WordPart::Text(word)])
                .collect(),
            None if is_name(name) => vec![vec![WordPart::Words(name.to_owned())]],
            None => Vec::new(),
        });
    }
    let (mut pieces, mut text, mut rest) = (Vec::new(), String::new(), word);
    while let Some((before, after)) = rest.split_once('$') {
        text.push_str(before);
        let braced = after.strip_prefix('{').and_then(|inner| inner.split_once('}'));
        // `${NAME:-default}` is left to the program.
        let Some((name, after)) = braced.filter(|(name, _)| !name.contains(':')) else {
            text.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
            continue;
        };
        match env.get(name) {
            Some(value) => text.push_str(value),
            None if is_name(name) => {
                pieces.extend((!text.is_empty()).then(|| WordPart::Text(std::mem::take(&mut text))));
                pieces.push(WordPart::Value(name.to_owned()));
            }
            None => {}
        }
        rest = after;
    }
    text.push_str(rest);
    if !text.is_empty() || pieces.is_empty() {
        pieces.push(WordPart::Text(text));
    }
    Ok(vec![pieces])
}

/// Writes a text so that a shell leaves it as it is.
fn shell_quote(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./=:@%+,".contains(c);
    match !text.is_empty() && text.chars().all(is_plain) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// Replaces the specifiers that the name of the unit decides.
fn expand_specifiers(text: &str, unit: &str) -> Result<String, String> {
    let stem = unit.rsplit_once('.').map_or(unit, |(stem, _)| stem);
    let (prefix, instance) = stem.split_once('@').unwrap_or((stem, ""));
    let mut found = String::new();
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match (c, if c == '%' { chars.next() } else { None }) {
            ('%', Some('%')) => found.push('%'),
            ('%', Some('n')) => found.push_str(unit),
            ('%', Some('N')) => found.push_str(stem),
            ('%', Some('p')) => found.push_str(prefix),
            ('%', Some('i' | 'I')) => found.push_str(instance),
            ('%', other) => {
                let other = other.map(String::from).unwrap_or_default();
                return Err(format!("uses %{other}, which depends on the machine"));
            }
            (c, _) => found.push(c),
        }
    }
    Ok(found)
}

/// Splits a line into words, with quotes and escapes.
fn split_words(text: &str) -> Result<Vec<String>, String> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<String>, None);
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => {
                let escaped = match chars.next() {
                    Some('n') => '\n',
                    Some('t') => '\t',
                    Some('s') => ' ',
                    Some(c @ ('\\' | '"' | '\'' | ' ' | ';')) => c,
                    other => return Err(format!("{text:?} has an escape that is not understood: {other:?}")),
                };
                word.get_or_insert_default().push(escaped);
            }
            c if quote == Some(c) => quote = None,
            '"' | '\'' if quote.is_none() => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            c if c.is_whitespace() && quote.is_none() => words.extend(word.take()),
            c => word.get_or_insert_default().push(c),
        }
    }
    if quote.is_some() {
        return Err(format!("{text:?} has a quote without an end"));
    }
    words.extend(word);
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let file = File {
            text: text.to_owned(),
            ..File::default()
        };
        let unit = Unit::read(&file);
        let lines = unit
            .all_values("Service", "ExecStart")
            .into_iter()
            .flat_map(split_commands);
        let commands: Result<Vec<String>, String> = lines
            .map(|line| {
                let argv = Command::read(line, "echo.service", &BTreeMap::new())?.argv();
                Ok(argv.unwrap_or_default().join("|"))
            })
            .collect();
        let expected = [
            "/bin/echo|a|b|;|x ; y",
            "/bin/echo|second",
            "/bin/echo|c\\",
            "/bin/echo|d;e|;f",
        ];
        assert_eq!(commands, Ok(expected.map(str::to_owned).to_vec()));
    }

    /// The results are those of `systemd-analyze timespan` of systemd 252.
    #[test]
    fn time_span_parsing_matches_systemd() {
        for (text, expected) in [
            ("90", Some(90_000)),
            ("1h30", Some(3_630_000)),
            ("1.5h", Some(5_400_000)),
            (".5s", Some(500)),
            ("1min1.25s", Some(61_250)),
            ("2 weeks", Some(1_209_600_000)),
            ("1M", Some(2_629_800_000)),
            ("1m", Some(60_000)),
            ("5000µs", Some(5)),
            ("1,5h", None),
            ("1mon", None),
            ("1e3", None),
            ("", None),
        ] {
            assert_eq!(parse_time_span(text), expected, "{text}");
        }
    }
}
