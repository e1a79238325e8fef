//! Checks that a machine's CAs and tokens would work in the restored cluster.

use super::verdict::RehearsalVerdict;
use crate::commands::restore::state::has_token;
use crate::commands::restore::this_machine::ThisMachine;
use crate::common::CliError;
use crate::machine::layout::{DRONE_ENV, PROXY_ENV};
use crate::machine::renew;
use std::path::Path;

/// Records in `verdict` which of this machine's credentials would fail after restoring the backup `state`.
pub(super) fn check(
    here: &ThisMachine,
    state: &Path,
    verdict: &mut RehearsalVerdict,
) -> Result<(), CliError> {
    let mut problems = renew::obstacles(&here.layout, &here.machine)?;
    for file in [DRONE_ENV, PROXY_ENV] {
        let settings = here.layout.read_variables(file)?;
        if let Some(token) = settings.get("HOLDFAST_TOKEN")
            && !has_token(state, token).map_err(|error| CliError::Failed(error.to_string()))?
        {
            problems.push(format!("the state does not know the token in {file}; save the settings again"));
        }
    }
    verdict.credentials_usable = problems.is_empty();
    verdict.problems.extend(problems);
    if renew::has_expired_operators_certificate(&here.layout)? {
        verdict.warnings.push("your own certificate for the proxy has expired in these settings".to_owned());
    }
    Ok(())
}
