//! Asks the operator before a step that can lose data.

use crate::common::error::CliError;
use crate::common::output::Out;
use std::io::IsTerminal;

/// States the risk and asks the question. Without a terminal it fails, with a sentence that begins "Add --yes" and ends with `when`.
pub(crate) fn confirm(risk: &str, question: &str, when: &str, out: &Out) -> Result<(), CliError> {
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        return Err(CliError::Usage(format!("{risk}\nAdd --yes {when}.")));
    }
    out.note(&format!("{risk}\n{question} Type yes to continue:"));
    let mut answer = String::new();
    stdin.read_line(&mut answer).map_err(|error| CliError::io("reading the answer", error))?;
    match answer.trim() {
        "yes" => Ok(()),
        _ => Err(CliError::Failed("nothing was done".to_owned())),
    }
}

/// States the risk, and on a terminal asks the question. A script goes on, as it did in the versions that did not know the risk.
pub(crate) fn warn_first(risk: &str, question: &str, out: &Out) -> Result<(), CliError> {
    if std::io::stdin().is_terminal() {
        return confirm(risk, question, "", out);
    }
    out.note(&format!("warning: {risk}"));
    Ok(())
}

/// Asks for one of `rows` rows that are numbered from 1, and returns its position, counted from 0.
pub(crate) fn ask_number(question: &str, rows: usize, out: &Out) -> Result<usize, CliError> {
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        return Err(CliError::Usage(format!("{question} Run this command on a terminal to choose.")));
    }
    out.note(&format!("{question} Type a number from 1 to {rows}:"));
    let mut answer = String::new();
    stdin.read_line(&mut answer).map_err(|error| CliError::io("reading the answer", error))?;
    match answer.trim().parse::<usize>() {
        Ok(number) if (1..=rows).contains(&number) => Ok(number - 1),
        _ => Err(CliError::Failed("nothing was chosen".to_owned())),
    }
}
