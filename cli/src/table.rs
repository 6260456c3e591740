//! Formats human-readable tables. Each column is as wide as its content, and control characters are
//! escaped.
//!
//! Widths are measured in terminal columns, so that wide characters line up. Long cells are cut
//! instead of wrapped; JSON and YAML have the full values.

use sched_core::text::shortened_to;
use unicode_width::UnicodeWidthStr as _;

use crate::output::escape_controls;

/// Maximum width of a cell, in characters; longer cells are cut.
pub(crate) const CELL_CHARS_MAX: usize = 60;

/// Columns that are never cut. Users copy names into the next command, and a reason or a schedule
/// comes last, where it displaces nothing.
const UNCUT_COLUMNS: [&str; 8] =
    ["NAME", "NAMESPACE", "JOB", "TASK", "WORKER", "STEP", "REASON", "SCHEDULE"];

/// Number of spaces between two columns.
const COLUMN_GAP: usize = 2;

/// A table under construction.
#[derive(Debug)]
pub(crate) struct Table {
    /// The first row is the header.
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Begins a table with these columns.
    pub(crate) fn new(header: &[&str]) -> Self {
        Self { rows: vec![header.iter().map(ToString::to_string).collect()] }
    }

    /// Renders a table with one row for each item.
    pub(crate) fn format<T, const N: usize>(
        header: [&str; N],
        items: impl IntoIterator<Item = T>,
        row: impl Fn(T) -> [String; N],
    ) -> String {
        Self::format_without(&[], header, items, row)
    }

    /// Like [`Self::format`], but leaves out the columns that are named in `hidden`.
    pub(crate) fn format_without<T, const N: usize>(
        hidden: &[&str],
        header: [&str; N],
        items: impl IntoIterator<Item = T>,
        row: impl Fn(T) -> [String; N],
    ) -> String {
        let is_shown = |column: &&str| !hidden.contains(column);
        let columns: Vec<&str> = header.into_iter().filter(is_shown).collect();

        let mut table = Self::new(&columns);
        for item in items {
            let cells = row(item).into_iter().zip(header);
            table.add_row(cells.filter(|(_, column)| is_shown(column)).map(|(cell, _)| cell));
        }
        table.render()
    }

    /// Adds a row. Its cells are escaped, and cut if they are too long.
    pub(crate) fn add_row(&mut self, cells: impl IntoIterator<Item = String>) {
        let header = &self.rows[0];
        let cells = cells.into_iter().zip(header).map(|(cell, column)| {
            let chars_max =
                if UNCUT_COLUMNS.contains(&column.as_str()) { usize::MAX } else { CELL_CHARS_MAX };
            shortened_to(&escape_line(&cell), chars_max)
        });
        let row = cells.collect();
        self.rows.push(row);
    }

    /// Returns the text, one line per row.
    pub(crate) fn render(&self) -> String {
        let width_of = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.width());
            cells.max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..self.rows[0].len()).map(width_of).collect();

        let mut text = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                let padding = width + COLUMN_GAP - cell.width();
                line.push_str(cell);
                line.push_str(&" ".repeat(padding));
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

/// Escapes all control characters, so that text from a task cannot control the terminal. They
/// appear as sequences such as `\u{1b}` or `\u{202e}`. Newlines and tabs are escaped too.
pub(crate) fn escape_line(text: &str) -> String {
    escape_controls(text).replace('\n', "\\n").replace('\t', "\\t")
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
        let mut table = Table::new(&["ID", "NOTE"]);
        table.add_row(["1".to_owned(), "ä".to_owned()]);
        table.add_row(["1000".to_owned(), "x".repeat(100)]);
        let expected = format!("ID    NOTE\n1     ä\n1000  {}…\n", "x".repeat(60));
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

    #[test]
    fn names_are_not_cut() {
        let name = "indico.indico.modules.events.registration.tasks.delete_field_data";
        assert_eq!(
            Table::format(["JOB"], [name], |name| [name.to_owned()]),
            format!("JOB\n{name}\n")
        );
    }
}
