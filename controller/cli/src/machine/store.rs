//! Reads a machine's S3 settings from the environment, and tests them before anything relies on them.

use super::variables::can_hold;
use crate::common::format::clean;
use crate::common::progress;
use holdfast_api::written::read_text;
use holdfast_files::{CA_VARIABLE, Store};
use holdfast_joining::pem;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::timeout;

pub(crate) const CREDENTIALS: [&str; 2] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
/// The S3 endpoint variables. They may differ between machines, as when each machine runs an S3 server.
const ENDPOINTS: [&str; 4] = ["AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_S3_ENDPOINT"];
const ALLOW_HTTP: &str = "AWS_ALLOW_HTTP";
/// Timeout for testing a store, by listing a folder and perhaps writing a small object.
const STORE_DEADLINE: Duration = Duration::from_secs(20);
/// Size limit of a CA file. It allows a system's whole bundle, and two such files fit in `cluster.json`.
const CA_BYTES_MAX: u64 = 400 * 1024;
/// A test of a store lists the saves of a key with this name, and may write an object with this name.
const TRIAL_NAME: &str = "holdfast-init";

/// The `AWS_*` variables and CA certificates needed to reach a store.
#[derive(Clone, Default)]
pub(crate) struct StoreAccess {
    pub(crate) variables: BTreeMap<String, String>,
    pub(crate) ca: Option<String>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum StoreProbe {
    List,
    /// Lists a folder, and writes an object that holds no data.
    Write,
}

impl StoreAccess {
    /// Reads the store access from the environment. On failure, returns a message for each problem.
    pub(crate) fn of_environment() -> Result<Self, Vec<String>> {
        let all = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        let is_word = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        let variables: BTreeMap<_, _> = all
            .filter(|(name, value)| name.starts_with("AWS_") && is_word(name) && !value.is_empty())
            .collect();
        let unfit = variables.iter().filter(|(_, value)| !can_hold(value));
        let mut problems: Vec<_> = unfit
            .map(|(name, _)| {
                format!("{name} has a single quote or a control character, such as a line break")
            })
            .collect();
        let ca = std::env::var_os(CA_VARIABLE).filter(|path| !path.is_empty()).and_then(|path| {
            let text = std::fs::File::open(&path).and_then(|file| read_text(file, CA_BYTES_MAX));
            let text =
                text.map_err(|error| problems.push(format!("{CA_VARIABLE}={}: {error}", path.display())));
            // Keep only the certificates, so that a private key in the file never leaves this machine.
            Some(pem::sections(&text.ok()?, pem::CERTIFICATE).concat())
                .filter(|certificates| !certificates.is_empty())
        });
        if problems.is_empty() { Ok(Self { variables, ca }) } else { Err(problems) }
    }

    /// Returns an error message if the credentials are temporary. `what` names what they are needed for.
    pub(crate) fn expiry_problem(&self, what: &str) -> Option<String> {
        let expires = self.variables.contains_key("AWS_SESSION_TOKEN");
        expires.then(|| format!("AWS_SESSION_TOKEN is set, but {what} needs credentials that do not expire"))
    }

    /// Overrides the endpoint with that of `local`, if it has one, and adds the CAs of `local`.
    pub(crate) fn at(mut self, local: &Self) -> Self {
        let is_endpoint = |name: &str| ENDPOINTS.contains(&name);
        if local.variables.keys().any(|name| is_endpoint(name)) {
            self.variables.retain(|name, _| !is_endpoint(name));
            let own = local.variables.iter().filter(|(name, _)| is_endpoint(name) || *name == ALLOW_HTTP);
            self.variables.extend(own.map(|(name, value)| (name.clone(), value.clone())));
        }
        self.ca = merged(self.ca.as_deref(), local.ca.as_deref());
        self
    }

    pub(crate) async fn try_store(&self, url: &str, probe: StoreProbe) -> Result<(), String> {
        let mut variables = self.variables.clone();
        let ca_file = tempfile::NamedTempFile::new().map_err(|error| error.to_string())?;
        if let Some(ca) = &self.ca {
            std::fs::write(&ca_file, ca).map_err(|error| error.to_string())?;
            variables.insert(CA_VARIABLE.to_owned(), ca_file.path().display().to_string());
        }
        let store = Store::open_with(url, variables).map_err(|error| error.to_string())?;
        if store.directory().is_some() {
            return Ok(());
        }
        let trial = async {
            store.key("", TRIAL_NAME).largest().await?;
            if probe == StoreProbe::Write { store.probe(TRIAL_NAME).await } else { Ok(()) }
        };
        let tried = progress::until("trying the store", timeout(STORE_DEADLINE, trial)).await;
        tried.map_err(|_| "it does not respond".to_owned())?.map_err(|error| clean(&error.to_string()))
    }
}

/// Concatenates the certificates of two PEM texts, without duplicates.
pub(crate) fn merged(first: Option<&str>, second: Option<&str>) -> Option<String> {
    let mut all = first.map(|text| pem::sections(text, pem::CERTIFICATE)).unwrap_or_default();
    for certificate in pem::sections(second.unwrap_or_default(), pem::CERTIFICATE) {
        if !all.contains(&certificate) {
            all.push(certificate);
        }
    }
    (!all.is_empty()).then(|| all.concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::variables::variables;

    #[test]
    fn a_machine_brings_its_own_endpoint_but_not_its_own_credentials() {
        let access = |text| StoreAccess { variables: variables(text), ca: None };
        let shared = access("AWS_ACCESS_KEY_ID=shared\nAWS_ENDPOINT=one");
        let personal = access("AWS_ACCESS_KEY_ID=mine\nAWS_ALLOW_HTTP=true");
        assert_eq!(shared.clone().at(&personal).variables, shared.variables);
        let local = shared.at(&access("AWS_ACCESS_KEY_ID=mine\nAWS_ENDPOINT_URL=two"));
        assert_eq!(local.variables, variables("AWS_ACCESS_KEY_ID=shared\nAWS_ENDPOINT_URL=two"));
    }
}
