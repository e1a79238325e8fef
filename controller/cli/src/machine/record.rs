//! `machine.json`: this machine's identity in its cluster.

use super::layout::{CA, CONTROLLERS, Layout, RECORD};
use crate::common::{CliError, failed};
use holdfast_api::machine::MachineRole;
use holdfast_api::machines::{API_PORT, JoinRequest, PEER_PORT};
use holdfast_client::{Client, RequestOptions};
use holdfast_joining::machine_token;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(crate) name: String,
    pub(crate) address: IpAddr,
    pub(crate) roles: BTreeSet<MachineRole>,
    token: String,
    /// Set until `init` or `join` has finished, so that a rerun can resume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unfinished: Option<Unfinished>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Unfinished {
    pub(crate) seed: String,
    /// The API CA certificate of the cluster being joined; `None` for `init`.
    pub(crate) joins_ca: Option<String>,
}

impl Machine {
    pub(crate) fn new(request: &JoinRequest, joins_ca: Option<String>) -> Self {
        let JoinRequest { seed, name, address, roles } = request.clone();
        Self {
            name,
            address,
            roles,
            token: machine_token(&seed),
            unfinished: Some(Unfinished { seed, joins_ca }),
        }
    }

    pub(crate) fn read(layout: &Layout) -> Result<Option<Self>, CliError> {
        // Discard the parser's message, which may quote a secret.
        let damaged = |error: serde_json::Error| {
            failed!("{} is not valid at line {}", layout.path(RECORD).display(), error.line())
        };
        layout.read(RECORD)?.map(|text| serde_json::from_str(&text).map_err(damaged)).transpose()
    }

    pub(crate) fn read_existing(layout: &Layout) -> Result<Self, CliError> {
        Self::read(layout)?.ok_or_else(|| {
            let record = layout.path(RECORD);
            failed!(
                "this machine has not run `holdfast init` or `holdfast join`: there is no {}. If they had a --dir, pass it here too",
                record.display()
            )
        })
    }

    pub(crate) fn write(&self, layout: &Layout) -> Result<(), CliError> {
        layout.write(RECORD, &format!("{:#}\n", serde_json::json!(self)))
    }

    pub(crate) fn write_finished(&self, layout: &Layout) -> Result<(), CliError> {
        Self { unfinished: None, ..self.clone() }.write(layout)
    }

    /// Returns true if both records come from the same admission to the same cluster.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.token == other.token
    }

    pub(crate) fn has(&self, role: MachineRole) -> bool {
        self.roles.contains(&role)
    }

    pub(crate) fn at(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.address, port)
    }

    pub(crate) fn url(&self) -> String {
        format!("https://{}", self.at(API_PORT))
    }

    pub(crate) fn peer_addr(&self) -> String {
        self.at(PEER_PORT).to_string()
    }

    pub(crate) fn client(&self, layout: &Layout, options: &RequestOptions) -> Result<Client, CliError> {
        self.client_of(&known_controllers(layout)?, layout, options)
    }

    pub(crate) fn client_of(
        &self,
        urls: &[String],
        layout: &Layout,
        options: &RequestOptions,
    ) -> Result<Client, CliError> {
        super::client(urls, &layout.path(CA), &self.token, options)
    }
}

/// Returns the members' URLs as last recorded, plus any that the operator has added.
pub(crate) fn known_controllers(layout: &Layout) -> Result<Vec<String>, CliError> {
    let text = layout.read(CONTROLLERS)?.unwrap_or_default();
    let urls: Vec<_> = text.split_whitespace().map(str::to_owned).collect();
    if urls.is_empty() {
        let file = layout.path(CONTROLLERS);
        return Err(failed!("{} must have a controller's URL on each line", file.display()));
    }
    Ok(urls)
}
