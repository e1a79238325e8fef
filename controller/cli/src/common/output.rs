//! What goes to stdout: text for people, or JSON for programs.

use crate::common::error::CliError;
use comfy_table::{CellAlignment, ContentArrangement, presets};
use holdfast_logging::{clean, clean_json};
use serde::Serialize;
use std::io::Write;

/// Prints a command's results.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Out {
    /// Whether to print JSON.
    pub(crate) json: bool,
}

impl Out {
    /// Prints a result: as JSON if that was asked for, else as this text.
    pub(crate) fn result(&self, value: &impl Serialize, text: &str) -> Result<(), CliError> {
        if self.json { self.json(value) } else { self.text(text) }
    }

    pub(crate) fn bytes(&self, bytes: &[u8]) -> Result<(), CliError> {
        let mut stdout = std::io::stdout().lock();
        stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(|error| CliError::io("writing", error))
    }

    /// Prints text and a newline.
    pub(crate) fn text(&self, text: &str) -> Result<(), CliError> {
        self.bytes(format!("{text}\n").as_bytes())
    }

    /// Prints a JSON document.
    pub(crate) fn json(&self, value: &impl Serialize) -> Result<(), CliError> {
        let text = serde_json::to_string_pretty(value)
            .map_err(|error| CliError::Failed(format!("cannot be written as JSON: {error}")))?;
        self.text(&clean_json(&text))
    }

    /// Prints a JSON document on one line.
    pub(crate) fn json_line(&self, value: &impl Serialize) -> Result<(), CliError> {
        let text = serde_json::to_string(value)
            .map_err(|error| CliError::Failed(format!("cannot be written as JSON: {error}")))?;
        self.text(&clean_json(&text))
    }

    /// Prints a remark on stderr, beside the result.
    pub(crate) fn note(&self, text: &str) {
        // If stderr is closed, no one reads remarks.
        let _ = writeln!(std::io::stderr(), "{text}");
    }
}

/// A column of a table.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Column {
    /// For words.
    Left(&'static str),
    /// For numbers and durations.
    Right(&'static str),
    /// For words; left out if it is empty in all rows.
    Maybe(&'static str),
}

/// Renders rows below a header. Each row must have a cell for each column.
pub(crate) fn table(columns: &[Column], rows: &[Vec<String>]) -> String {
    let shown: Vec<usize> = (0..columns.len())
        .filter(|&i| {
            !matches!(columns.get(i), Some(Column::Maybe(_)))
                || rows.iter().any(|row| row.get(i).is_some_and(|cell| !cell.is_empty()))
        })
        .collect();
    let mut table = comfy_table::Table::new();
    table.load_preset(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(shown.iter().filter_map(|&i| columns.get(i)).map(|column| match column {
        Column::Left(title) | Column::Right(title) | Column::Maybe(title) => *title,
    }));
    for row in rows {
        table.add_row(shown.iter().filter_map(|&i| row.get(i)).map(|cell| clean(cell)));
    }
    for (position, &i) in shown.iter().enumerate() {
        if let Some(column) = table.column_mut(position) {
            column.set_padding((0, 2));
            if matches!(columns.get(i), Some(Column::Right(_))) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
    }
    table.trim_fmt()
}

/// Renders a line for each name and value; those with an empty value are left out.
pub(crate) fn fields(fields: &[(&str, String)]) -> String {
    let shown = || fields.iter().filter(|(_, value)| !value.is_empty());
    let width = shown().map(|(name, _)| name.len()).max().unwrap_or(0);
    shown().map(|(name, value)| format!("{name:width$}  {}", clean(value))).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_right_aligned_and_empty_columns_left_out() {
        let columns = [Column::Left("NAME"), Column::Maybe("TAG"), Column::Right("TOKEN")];
        let rows = [
            vec!["a".to_owned(), String::new(), "7".to_owned()],
            vec!["long-name".to_owned(), String::new(), "12345678".to_owned()],
        ];
        assert_eq!(table(&columns, &rows), "NAME          TOKEN\na                 7\nlong-name  12345678");
        let tagged = [vec!["ü".to_owned(), "t".to_owned(), "7".to_owned()]];
        assert_eq!(table(&columns, &tagged), "NAME  TAG  TOKEN\nü     t        7");
    }

    /// U+202E turns the rest of a line around.
    #[test]
    fn no_name_changes_how_its_table_looks() {
        let rows = [vec!["a\u{202e}b\n".to_owned(), "7".to_owned()]];
        let shown = table(&[Column::Left("NAME"), Column::Right("TOKEN")], &rows);
        assert_eq!(shown, "NAME          TOKEN\na\\u{202e}b\\n      7");
        assert_eq!(fields(&[("name", "a\u{200b}".to_owned())]), r"name  a\u{200b}");
    }

    #[test]
    fn fields_are_aligned_and_empty_ones_left_out() {
        let rows = [("key", "k".to_owned()), ("tag", String::new()), ("fencing token", "7".to_owned())];
        assert_eq!(fields(&rows), "key            k\nfencing token  7");
    }
}
