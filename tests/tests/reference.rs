//! The pages of `docs/reference` that are generated from the programs. `make reference` writes them.

mod backend_variables;
mod flags;
mod metrics;

use crate::support::repository;
use std::fs;

/// Formats a row of a Markdown table.
fn row(cells: &[&str]) -> String {
    let cells: Vec<String> = cells.iter().map(|cell| cell.replace('|', "\\|")).collect();
    format!("| {} |\n", cells.join(" | "))
}

/// Formats the first two rows of a Markdown table, after an empty line.
fn table_head(columns: &[&str]) -> String {
    format!("\n{}|{}\n", row(columns), " --- |".repeat(columns.len()))
}

/// Compares a page with what was generated, after writing it if `UPDATE_GOLDENFILES` is set.
fn assert_current(name: &str, generated: &str) {
    let path = repository().join("docs/reference").join(name);
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(&path, generated).unwrap();
    }
    let stored = fs::read_to_string(&path).unwrap();
    let difference = stored.lines().zip(generated.lines()).find(|(old, new)| old != new);
    assert!(
        stored == generated,
        "docs/reference/{name} is out of date: run `make reference`. First changed line: {difference:#?}"
    );
}
