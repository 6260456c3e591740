//! Writes data to standard output, and messages to standard error.
//!
//! A program that reads the output through a pipe therefore receives only data. Tables and messages
//! can contain text from other users, so this module escapes control characters on behalf of its
//! callers.

use std::io::{IsTerminal as _, Write as _};

use serde::Serialize;

use crate::args::Format;
use crate::error::CliError;

/// Writes data in the requested format: a table for people, or the underlying values for programs.
pub(crate) fn print_data<T: Serialize + ?Sized>(
    format: Format,
    value: &T,
    table: impl FnOnce(&T) -> String,
) -> Result<(), CliError> {
    let text = match format {
        // Escape control characters, so that text in the table cannot control the terminal.
        Format::Table | Format::Wide => escape_controls(&table(value)),
        Format::Json => {
            let json = serde_json::to_string_pretty(value).map_err(std::io::Error::other)?;
            format!("{json}\n")
        }
        Format::Yaml => sched_document::yaml::to_string(&value).map_err(std::io::Error::other)?,
    };
    print_text(&text)
}

/// Writes text. A closed pipe is ignored, so that the command finishes its work and keeps its exit
/// code.
pub(crate) fn print_text(text: &str) -> Result<(), CliError> {
    match write(text.as_bytes()) {
        // Only a closed pipe has the exit code 0.
        Err(error) if error.exit_code() == 0 => Ok(()),
        outcome => outcome,
    }
}

/// Writes bytes as they are. A closed pipe is returned as an error, so that a stream ends.
pub(crate) fn write(bytes: &[u8]) -> Result<(), CliError> {
    let mut stdout = std::io::stdout().lock();
    stdout.write_all(bytes)?;
    stdout.flush()?;
    Ok(())
}

/// Whether standard output is a terminal.
pub(crate) fn is_terminal() -> bool {
    std::io::stdout().is_terminal()
}

/// Writes a message to standard error, with control characters escaped. A failure to write is
/// ignored.
pub(crate) fn print_message(text: &str) {
    let _ = writeln!(std::io::stderr(), "{}", escape_controls(text));
}

/// Writes a message to standard error, after the name of the program.
pub(crate) fn print_notice(text: &str) {
    print_message(&format!("schedcli: {text}"));
}

/// Writes a warning to standard error.
pub(crate) fn print_warning(text: &str) {
    print_notice(&format!("warning: {text}"));
}

/// Prints a hint, but only if standard error is a terminal, because scripts have no use for hints.
pub(crate) fn print_hint(text: &str) {
    if std::io::stderr().is_terminal() {
        print_message(text);
    }
}

/// Makes the output of a task safe for a terminal. Colours and all other control sequences become
/// visible text. Line breaks are kept.
///
/// The output arrives in chunks. If a chunk ends in the middle of a character, those bytes are
/// buffered until the next chunk arrives.
#[derive(Debug, Default)]
pub(crate) struct TerminalFilter {
    /// The first bytes of a character that continues in the next chunk.
    rest: Vec<u8>,
}

impl TerminalFilter {
    /// Takes the next chunk of output, and returns the escaped text that is ready to print.
    pub(crate) fn filter_chunk(&mut self, chunk: &[u8]) -> String {
        self.rest.extend_from_slice(chunk);
        let bytes = std::mem::take(&mut self.rest);

        let mut text = String::with_capacity(bytes.len());
        let mut parts = bytes.utf8_chunks().peekable();
        while let Some(part) = parts.next() {
            text.push_str(&escape_controls(part.valid()));

            let Err(error) = std::str::from_utf8(part.invalid()) else { continue };
            let is_cut_character = error.error_len().is_none() && parts.peek().is_none();
            if is_cut_character {
                self.rest.extend(part.invalid());
            } else {
                text.push(char::REPLACEMENT_CHARACTER);
            }
        }
        text
    }

    /// Returns a replacement character if the input has ended in the middle of a character.
    pub(crate) fn finish(&mut self) -> &'static str {
        if std::mem::take(&mut self.rest).is_empty() { "" } else { "\u{fffd}" }
    }
}

/// Escapes all control characters except newline and tab.
pub(crate) fn escape_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' | '\t' => escaped.push(c),
            c if sched_core::text::is_safe_to_display(c) => escaped.push(c),
            c => escaped.extend(c.escape_default()),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_filter_escapes_control_sequences() {
        let mut filter = TerminalFilter::default();
        assert_eq!(filter.filter_chunk(b"a\tb\n\x1b]0;title\x07"), "a\tb\n\\u{1b}]0;title\\u{7}");
        assert_eq!(filter.filter_chunk(b"over\rwrite"), "over\\rwrite");
    }

    #[test]
    fn characters_split_across_chunks_are_reassembled() {
        let mut filter = TerminalFilter::default();
        let text = "ä漢😀";
        let shown: String =
            text.as_bytes().chunks(1).map(|byte| filter.filter_chunk(byte)).collect();
        assert_eq!(shown, text);
        assert_eq!(filter.filter_chunk(b"\xff!\xe6"), "\u{fffd}!");
        assert_eq!(filter.finish(), "\u{fffd}");
        assert_eq!(filter.finish(), "");
    }
}
