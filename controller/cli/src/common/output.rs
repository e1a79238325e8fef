use crate::common::error::CliError;
use holdfast_logging::{clean, clean_json};
use serde::Serialize;
use std::io::Write;
use std::iter::repeat_n;
use unicode_width::UnicodeWidthStr;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Out {
    pub(crate) json: bool,
}

impl Out {
    pub(crate) fn result(&self, value: &impl Serialize, text: &str) -> Result<(), CliError> {
        if self.json { self.json(value) } else { self.text(text) }
    }

    pub(crate) fn bytes(&self, bytes: &[u8]) -> Result<(), CliError> {
        let mut stdout = std::io::stdout().lock();
        stdout.write_all(bytes).and_then(|()| stdout.flush()).map_err(|error| CliError::io("writing", error))
    }

    pub(crate) fn text(&self, text: &str) -> Result<(), CliError> {
        self.bytes(format!("{text}\n").as_bytes())
    }

    pub(crate) fn json(&self, value: &impl Serialize) -> Result<(), CliError> {
        self.serialized(serde_json::to_string_pretty(value))
    }

    pub(crate) fn json_line(&self, value: &impl Serialize) -> Result<(), CliError> {
        self.serialized(serde_json::to_string(value))
    }

    fn serialized(&self, json: serde_json::Result<String>) -> Result<(), CliError> {
        let text = json.map_err(|error| CliError::Failed(format!("cannot be written as JSON: {error}")))?;
        self.text(&clean_json(&text))
    }

    pub(crate) fn note(&self, text: &str) {
        // Ignore errors: if stderr is closed, nobody reads the notes.
        let _ = writeln!(std::io::stderr(), "{text}");
    }
}

/// A cell of a table: the title of its column, and its text.
#[derive(Debug)]
pub(crate) enum Cell {
    Left(&'static str, String),
    Right(&'static str, String),
    /// Left-aligned text whose column is omitted if it is empty in all rows.
    Maybe(&'static str, String),
}

impl Cell {
    fn title(&self) -> &str {
        let (Self::Left(title, _) | Self::Right(title, _) | Self::Maybe(title, _)) = self;
        title
    }

    pub(crate) fn text(&self) -> &str {
        let (Self::Left(_, text) | Self::Right(_, text) | Self::Maybe(_, text)) = self;
        text
    }
}

fn width(text: &str) -> usize {
    if text.is_ascii() { text.len() } else { text.width() }
}

/// Renders rows, which must all have the same columns, below their titles.
pub(crate) fn table(rows: impl IntoIterator<Item = Vec<Cell>>) -> String {
    let rows = Vec::from_iter(rows);
    let Some(first) = rows.first() else { return String::new() };
    // A width of `None` omits the column.
    let mut widths = Vec::from_iter(
        first.iter().map(|cell| (!matches!(cell, Cell::Maybe(..))).then(|| cell.title().len())),
    );
    for row in &rows {
        for (widest, cell) in widths.iter_mut().zip(row).filter(|(_, cell)| !cell.text().is_empty()) {
            *widest = Some(width(&clean(cell.text())).max(widest.unwrap_or(cell.title().len())));
        }
    }
    let mut table = String::new();
    let mut add_line = |row: &[Cell], text_of: fn(&Cell) -> &str| {
        for (cell, widest) in row.iter().zip(&widths).filter_map(|(cell, widest)| Some((cell, (*widest)?))) {
            let text = clean(text_of(cell));
            let spaces = widest - width(&text);
            let before = if matches!(cell, Cell::Right(..)) { spaces } else { 0 };
            table.extend(repeat_n(' ', before));
            table.push_str(&text);
            table.extend(repeat_n(' ', spaces - before + 2));
        }
        table.truncate(table.trim_end_matches(' ').len());
        table.push('\n');
    };
    add_line(first, Cell::title);
    rows.iter().for_each(|row| add_line(row, Cell::text));
    table.pop();
    table
}

/// Renders one line for each name and value, omitting empty values.
pub(crate) fn fields(fields: &[(&str, String)]) -> String {
    let shown = || fields.iter().filter(|(_, value)| !value.is_empty());
    let width = shown().map(|(name, _)| name.len()).max().unwrap_or(0);
    shown().map(|(name, value)| format!("{name:width$}  {}", clean(value))).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(name: &str, tag: &str, token: &str) -> Vec<Cell> {
        vec![
            Cell::Left("NAME", name.into()),
            Cell::Maybe("TAG", tag.into()),
            Cell::Right("TOKEN", token.into()),
        ]
    }

    #[test]
    fn numbers_are_right_aligned_and_empty_columns_left_out() {
        let rows = [row("a", "", "7"), row("long-name", "", "12345678")];
        assert_eq!(table(rows), "NAME          TOKEN\na                 7\nlong-name  12345678");
        assert_eq!(table([row("ü", "t", "7")]), "NAME  TAG  TOKEN\nü     t        7");
        assert_eq!(table([row("鍵", "t", "")]), "NAME  TAG  TOKEN\n鍵    t");
    }

    /// U+202E turns the rest of a line around.
    #[test]
    fn no_name_changes_how_its_table_looks() {
        let shown = table([row("a\u{202e}b\n", "", "7")]);
        assert_eq!(shown, "NAME          TOKEN\na\\u{202e}b\\n      7");
        assert_eq!(fields(&[("name", "a\u{200b}".to_owned())]), r"name  a\u{200b}");
    }

    #[test]
    fn fields_are_aligned_and_empty_ones_left_out() {
        let rows = [("key", "k".to_owned()), ("tag", String::new()), ("fencing token", "7".to_owned())];
        assert_eq!(fields(&rows), "key            k\nfencing token  7");
    }
}
