//! Tables for people: columns as wide as their content, control characters made visible.

use sched_core::text::{is_safe_to_display, shortened_to};
use std::fmt::Write as _;
use unicode_width::UnicodeWidthStr as _;

/// Widest cell of a column that is not the last, in characters; longer ones are cut.
const CELL_CHARS_MAX: usize = 60;

/// A table under construction.
#[derive(Debug)]
pub(crate) struct Table {
    header: Vec<&'static str>,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Begins a table with these columns.
    pub(crate) fn new(header: &[&'static str]) -> Self {
        Self { header: header.to_vec(), rows: Vec::new() }
    }

    /// Adds a row.
    pub(crate) fn add_row(&mut self, cells: impl IntoIterator<Item = String>) {
        let cells = cells.into_iter().map(|cell| shortened_to(&escape_line(&cell), CELL_CHARS_MAX)).collect();
        self.rows.push(cells);
    }

    /// Returns the text, one line per row.
    pub(crate) fn render(&self) -> String {
        let width_of = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.width());
            cells.chain([self.header[column].len()]).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..self.header.len()).map(width_of).collect();
        let mut text = String::new();
        let header: Vec<String> = self.header.iter().map(|name| (*name).to_owned()).collect();
        for row in std::iter::once(&header).chain(&self.rows) {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                line.push_str(cell);
                line.push_str(&" ".repeat(width + 2 - cell.width()));
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

/// Makes control characters visible, so that no text of a task can control the terminal: `\x1b`, `\n`, `\u{202e}`.
pub(crate) fn escape_line(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if is_safe_to_display(c) {
            shown.push(c);
        } else {
            // Writing into a String cannot fail.
            let _ = write!(shown, "{}", c.escape_default());
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_characters_take_two_columns() {
        let mut table = Table::new(&["NAME", "ID"]);
        table.add_row(["日本語".to_owned(), "1".to_owned()]);
        assert_eq!(table.render(), "NAME    ID\n日本語  1\n");
    }

    #[test]
    fn columns_are_aligned_and_cut() {
        let mut table = Table::new(&["ID", "NAME"]);
        table.add_row(["1".to_owned(), "ä".to_owned()]);
        table.add_row(["1000".to_owned(), "x".repeat(100)]);
        let expected = format!("ID    NAME\n1     ä\n1000  {}…\n", "x".repeat(60));
        assert_eq!(table.render(), expected);
    }

    #[test]
    fn control_characters_in_cells_are_escaped() {
        for (text, shown) in [
            ("plain ä 漢", "plain ä 漢"),
            ("\x1b[31mred\x07", "\\u{1b}[31mred\\u{7}"),
            ("two\nlines\t\r", "two\\nlines\\t\\r"),
            ("\u{202e}evil\u{9b}", "\\u{202e}evil\\u{9b}"),
        ] {
            assert_eq!(escape_line(text), shown);
        }
    }
}
