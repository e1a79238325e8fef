use crate::common::error::CliError;
use std::path::PathBuf;

/// Returns the path of another Holdfast program, which must be installed beside this one.
pub(crate) fn sibling_program(program: &str) -> Result<PathBuf, CliError> {
    let this = std::env::current_exe().map_err(|error| CliError::io("finding this program", error))?;
    let path = this.with_file_name(program);
    if path.is_file() {
        Ok(path)
    } else {
        Err(CliError::Failed(format!(
            "{} is missing; install it in the same directory as this program, or build it with cargo build --release",
            path.display()
        )))
    }
}
