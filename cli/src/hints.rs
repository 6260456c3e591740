//! Hints for invalid command lines, such as a verb from another tool, or an unquoted argument that
//! the shell has split.
//!
//! clap suggests only words with a similar spelling, whereas these hints suggest words with a
//! similar meaning. They are printed after clap's error, and never change which command lines are
//! accepted.

/// Verbs of other tools, each with its equivalent in `schedcli`.
const VERB_SUGGESTIONS: [(&str, &str); 26] = [
    ("add", "enqueue"),
    ("submit", "enqueue"),
    ("create", "enqueue"),
    ("apply", "enqueue -f"),
    ("delete", "dequeue"),
    ("remove", "dequeue"),
    ("rm", "dequeue"),
    ("trigger", "run"),
    ("exec", "run"),
    ("stop", "cancel"),
    ("kill", "cancel"),
    ("ps", "runs"),
    ("history", "runs"),
    ("tasks", "list"),
    ("ls", "list"),
    ("describe", "get"),
    ("info", "get"),
    ("edit", "update NAME --edit"),
    ("disable", "pause"),
    ("suspend", "pause"),
    ("enable", "resume"),
    ("unpause", "resume"),
    ("log", "logs"),
    ("top", "status"),
    ("nodes", "cluster nodes"),
    ("backup", "cluster backup"),
];

/// Returns a hint for an invalid command line. `words` are its arguments, and `unexpected` is the
/// argument that clap rejected.
pub(crate) fn usage_hint(words: &[String], unexpected: Option<&str>) -> Option<String> {
    let verb = words.iter().find(|word| !word.starts_with('-'))?;

    if let Some((_, equivalent)) = VERB_SUGGESTIONS.iter().find(|(foreign, _)| foreign == verb) {
        return Some(format!("did you mean `schedcli {equivalent}`?"));
    }
    if verb == "restore" || words.windows(2).any(|pair| pair == ["cluster", "restore"]) {
        return Some("did you mean `schednode restore FILE --data-dir FOLDER`?".to_owned());
    }

    if let Some(hint) = unquoted_cron_hint(words) {
        return Some(hint);
    }
    if words.iter().any(|word| word == "--watch" || word == "-w") {
        return Some(format!("`watch schedcli {verb}` shows it again and again"));
    }

    // Without `--`, clap rejects the first word of a task's command.
    let takes_command = matches!(verb.as_str(), "enqueue" | "update");
    if takes_command && !words.iter().any(|word| word == "--") {
        let program = unexpected.filter(|word| !word.starts_with('-'))?;
        let start = words.iter().position(|word| word == program)?;
        let command = words[start..].join(" ");
        return Some(format!("put -- before the command: -- {command}"));
    }
    None
}

/// Returns a hint if the shell has split the expression after `--cron` into several words.
fn unquoted_cron_hint(words: &[String]) -> Option<String> {
    let flag_index = words.iter().position(|word| word == "--cron")?;
    let fields: Vec<&str> = words[flag_index + 1..]
        .iter()
        .take_while(|word| !word.starts_with('-'))
        .map(String::as_str)
        .collect();

    let is_whole_expression = (5..=7).contains(&fields.len());
    if is_whole_expression {
        return Some(format!("quote the expression: --cron '{}'", fields.join(" ")));
    }

    // Several words after `--cron` suggest that the shell expanded an unquoted `*` to file names.
    // If the first word contains spaces, the expression was quoted and needs no hint.
    if fields.len() > 1 && !fields[0].contains(' ') {
        return Some("quote the expression, for example --cron '0 3 * * *'".to_owned());
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_mistakes_get_advice() {
        for (line, unexpected, advice) in [
            ("trigger backup", None, Some("did you mean `schedcli run`?")),
            (
                "cluster restore f",
                None,
                Some("did you mean `schednode restore FILE --data-dir FOLDER`?"),
            ),
            ("disable backup", None, Some("did you mean `schedcli pause`?")),
            (
                "enqueue --cron 0 3 * * * -- /bin/date",
                Some("3"),
                Some("quote the expression: --cron '0 3 * * *'"),
            ),
            ("next --cron 0_3_*_*_* --count 100000", None, None),
            (
                "enqueue --dir /srv /bin/date -u",
                Some("/bin/date"),
                Some("put -- before the command: -- /bin/date -u"),
            ),
            (
                "enqueue --every 5m echo hi",
                Some("echo"),
                Some("put -- before the command: -- echo hi"),
            ),
            (
                "list --watch",
                Some("--watch"),
                Some("`watch schedcli list` shows it again and again"),
            ),
            ("enqueue --nonsense -- /bin/date", Some("--nonsense"), None),
            ("", None, None),
        ] {
            // An underscore stands for a quoted space.
            let words: Vec<String> =
                line.split_whitespace().map(|word| word.replace('_', " ")).collect();
            assert_eq!(usage_hint(&words, unexpected).as_deref(), advice, "{line}");
        }
    }
}
