//! Asks the operator before a step that can lose data.

use crate::common::error::CliError;
use crate::common::output::Out;
use std::io::IsTerminal;

/// Shows `risk` and asks for confirmation. Without a terminal, fails with the advice "Add --yes `when`."
pub(crate) fn confirm(risk: &str, question: &str, when: &str, out: &Out) -> Result<(), CliError> {
    let prompt = format!("{risk}\n{question} Type yes to continue:");
    match ask(&prompt, format!("{risk}\nAdd --yes {when}."), out)?.as_str() {
        "yes" => Ok(()),
        _ => Err(CliError::Failed("nothing was done".to_owned())),
    }
}

/// Prompts for a value. Without a terminal, fails and names the `flag` that supplies the value.
pub(crate) fn ask_value(question: &str, flag: &str, out: &Out) -> Result<String, CliError> {
    ask(&format!("{question}\nType it:"), format!("{question}\nPass it as {flag}."), out)
}

/// Prompts for a row number from 1 to `rows`, and returns its zero-based index.
pub(crate) fn ask_number(question: &str, rows: usize, out: &Out) -> Result<usize, CliError> {
    let prompt = format!("{question} Type a number from 1 to {rows}:");
    let advice = format!("{question} Run this command on a terminal to choose.");
    match ask(&prompt, advice, out)?.parse::<usize>() {
        Ok(number) if (1..=rows).contains(&number) => Ok(number - 1),
        _ => Err(CliError::Failed("nothing was chosen".to_owned())),
    }
}

/// Prints `prompt` and returns the trimmed answer. Without a terminal, fails with `advice` as a usage error.
fn ask(prompt: &str, advice: String, out: &Out) -> Result<String, CliError> {
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        return Err(CliError::Usage(advice));
    }
    out.note(prompt);
    let mut answer = String::new();
    stdin.read_line(&mut answer).map_err(|error| CliError::io("reading the answer", error))?;
    Ok(answer.trim().to_owned())
}
