//! The machines that `holdfast init` and `holdfast join` set up: their roles, and each role's access tokens.

use crate::access::{AccessGrant, AccessRole};
use crate::field_error::FieldError;
use crate::limits::NAME_BYTES_MAX;
use crate::names::{check_length, check_name};
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::str::FromStr;
use utoipa::ToSchema;

/// The prefix that turns a machine's name into its drone's name.
const DRONE_PREFIX: &str = "dr-";

/// A program that a machine runs.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum MachineRole {
    /// A member of the Raft cluster. Its machine has an admin token and the private keys of the CAs.
    Controller,
    /// Runs backends. Its machine has the credentials of the store for files.
    Drone,
    /// Routes URLs to backends. Its machine has a certificate for the cluster's domain.
    Proxy,
}

impl MachineRole {
    pub const ALL: [Self; 3] = [Self::Controller, Self::Drone, Self::Proxy];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Controller => "controller",
            Self::Drone => "drone",
            Self::Proxy => "proxy",
        }
    }
}

impl FromStr for MachineRole {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let found = Self::ALL.into_iter().find(|role| role.as_str() == text.trim());
        found.ok_or_else(|| {
            FieldError::new("roles", format!("must be controller, drone or proxy, got {text:?}"))
        })
    }
}

pub fn roles_text(roles: &BTreeSet<MachineRole>) -> String {
    roles.iter().map(|role| role.as_str()).collect::<Vec<_>>().join(",")
}

/// An access token that a machine gets when it joins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum ProgramToken {
    /// The token for root's command line on the machine.
    Admin,
    Backups,
    Drone,
    Proxy,
}

impl ProgramToken {
    pub const ALL: [Self; 4] = [Self::Admin, Self::Backups, Self::Drone, Self::Proxy];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Admin => "admin",
            Self::Backups => "backups",
            Self::Drone => "drone",
            Self::Proxy => "proxy",
        }
    }

    /// Returns the role that a machine needs to get this token.
    pub fn role(self) -> MachineRole {
        match self {
            Self::Admin | Self::Backups => MachineRole::Controller,
            Self::Drone => MachineRole::Drone,
            Self::Proxy => MachineRole::Proxy,
        }
    }

    pub fn grant(self, machine: &str) -> AccessGrant {
        let (role, drone) = match self {
            Self::Admin | Self::Backups => (AccessRole::Admin, None),
            Self::Drone => (AccessRole::Drone, Some(drone_name(machine))),
            Self::Proxy => (AccessRole::Proxy, None),
        };
        AccessGrant { role, drone, namespace: None }
    }
}

pub fn token_prefix(machine: &str) -> String {
    format!("machine/{machine}/")
}

pub fn drone_name(machine: &str) -> String {
    format!("{DRONE_PREFIX}{machine}")
}

/// Checks a machine's name, which must leave room for the prefix of its drone's name.
pub fn check_machine_name(field: &'static str, value: &str) -> Result<(), FieldError> {
    check_length(field, value, NAME_BYTES_MAX - DRONE_PREFIX.len())?;
    check_name(field, value)
}
