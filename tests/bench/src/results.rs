//! Results that are published: JSON lines, a picture, and a table in a page of the manual.

use crate::problem::{During, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// Reads JSON lines. A missing file has none.
pub fn read_results<T: DeserializeOwned>(path: &Path) -> Result<Vec<T>> {
    let text = match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text.during(path.display())?,
    };
    text.lines().map(|line| serde_json::from_str(line).during(path.display())).collect()
}

/// Returns a result as a line of JSON.
pub fn line(result: &impl Serialize) -> Result<String> {
    Ok(serde_json::to_string(result).during("a result")? + "\n")
}

/// Returns the median and the largest value.
pub fn median_and_max(mut values: Vec<f64>) -> Option<(f64, f64)> {
    values.sort_by(f64::total_cmp);
    let max = *values.last()?;
    Some((values[(values.len() - 1) / 2].midpoint(values[values.len() / 2]), max))
}

/// Formats the median and, in parentheses, the largest value.
pub fn median_and_worst(values: Vec<f64>, decimals: usize) -> String {
    median_and_max(values)
        .map_or("–".to_owned(), |(median, worst)| format!("{median:.decimals$} ({worst:.decimals$})"))
}

/// Returns the file with the data behind a table of a page.
pub fn data_of(page: &Path, name: &str) -> PathBuf {
    page.with_file_name("benchmarks").join(format!("{name}.jsonl"))
}

/// Replaces the page's table that has the same first cell.
fn with_table(page: &str, table: &str) -> Result<String> {
    let head: String = table.split_inclusive('|').take(2).collect();
    let (before, rest) =
        page.split_once(&head).during(format!("the page has no table that begins with {head:?}"))?;
    let after = rest.split_once("\n\n").map_or("", |(_, after)| after);
    Ok(format!("{before}{table}\n{after}"))
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).during(path.display())?;
    println!("written to {}", path.display());
    Ok(())
}

/// Writes JSON lines to `data`, and the picture beside them.
pub fn write_results(data: &Path, results: &[impl Serialize], picture: &str) -> Result<()> {
    write(data, &results.iter().map(line).collect::<Result<String>>()?)?;
    write(&data.with_extension("svg"), picture)
}

/// Writes data and picture to the folder `benchmarks` beside the page, and replaces the page's table.
pub fn publish(
    page: &Path,
    name: &str,
    results: &[impl Serialize],
    table: &str,
    picture: &str,
) -> Result<()> {
    write_results(&data_of(page, name), results, picture)?;
    write(page, &with_table(&fs::read_to_string(page).during(page.display())?, table)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_table_with_the_same_first_cell_is_replaced() {
        let page = "| other | 1 |\n\n| head | old |\n| 2 | 3 |\n\nafter\n";
        assert_eq!(
            with_table(page, "| head | new |\n").unwrap(),
            "| other | 1 |\n\n| head | new |\n\nafter\n"
        );
        assert!(with_table(page, "| absent |\n").is_err());
    }
}
