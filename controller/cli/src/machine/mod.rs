//! The steps by which `holdfast init`, `join`, `leave` and `machines` set up and maintain this machine.
//!
//! Invariants:
//!
//! 1. `init` and `join` write no file until all their checks have passed. Only the test of an S3 store by
//!    `join` comes later, since a machine gets the credentials when it is admitted.
//! 2. Both commands first write the machine's seed, from which all its tokens derive. Every later step is
//!    idempotent, and the last deletes the seed, so rerunning an interrupted command finishes it.
//! 3. Every file is replaced atomically, and gets its owner and mode before it is renamed into place.

pub(crate) mod agent;
pub(crate) mod archive;
pub(crate) mod args;
pub(crate) mod checks;
pub(crate) mod install;
pub(crate) mod isolation;
pub(crate) mod layout;
pub(crate) mod members;
pub(crate) mod record;
pub(crate) mod renew;
pub(crate) mod self_checks;
pub(crate) mod services;
pub(crate) mod settings_files;
pub(crate) mod shared;
pub(crate) mod store;
pub(crate) mod variables;

use crate::common::CliError;
use holdfast_api::{AccessToken, ControllerUrl};
use holdfast_client::{Client, ClientTls, RequestOptions};
use std::path::Path;

/// Returns the controllers' `urls` with `token` attached, and the TLS settings that trust `ca`.
pub(crate) fn access(
    urls: &[String],
    ca: &Path,
    token: &str,
) -> Result<(Vec<ControllerUrl>, ClientTls), CliError> {
    let tls = ClientTls::new(Some(ca), None).map_err(|error| CliError::Failed(error.to_string()))?;
    let token = AccessToken::parse("token", token)?;
    let urls = urls.iter().map(|url| Ok(ControllerUrl::parse("controller", url)?.or_token(Some(&token))));
    Ok((urls.collect::<Result<Vec<_>, CliError>>()?, tls))
}

pub(crate) fn client(
    urls: &[String],
    ca: &Path,
    token: &str,
    options: &RequestOptions,
) -> Result<Client, CliError> {
    let (urls, tls) = access(urls, ca, token)?;
    Ok(Client::with_tls(&urls, &tls)?.with_options(options.clone()))
}

/// Strips an error's hints about `--controller` and `--token-file`, which machine commands do not use.
pub(crate) fn plain(error: CliError) -> CliError {
    match error {
        CliError::Client(holdfast_client::ClientError::Refused(refusal, _)) => {
            CliError::Failed(crate::common::format::clean(&refusal.message))
        }
        CliError::Client(error) => CliError::Failed(error.to_string()),
        error => error,
    }
}
