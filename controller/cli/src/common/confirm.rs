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
