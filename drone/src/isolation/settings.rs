//! Builds the network's settings, and checks whether this machine can isolate backends with them.

use super::subprocess;
use crate::config::{Config, RuntimeKind};
use holdfast_network::{BackendKind, NetworkConfig};
use sha2::{Digest, Sha256};
use std::io;
use std::net::Ipv4Addr;

#[derive(Debug, thiserror::Error)]
#[error(
    "--isolate-backends does not work on this machine: {0}. Repair that, or accept with --isolate-backends=false \
     that backends reach each other and the private network"
)]
pub struct CannotIsolate(#[from] pub io::Error);

/// Builds the settings of the backends' network. Its id is a hash of `data_id`, so restarts keep it.
pub fn network_config(config: &Config, data_id: &str) -> NetworkConfig {
    let [a, b, c, d, ..]: [u8; 32] = Sha256::digest(data_id).into();
    NetworkConfig {
        id: u32::from_be_bytes([a, b, c, d]),
        ip: config.ip,
        allow_inbound: config.allow_inbound.clone(),
        subnet: config.backend_subnet,
        backends: match config.runtime {
            RuntimeKind::Process => BackendKind::Processes,
            RuntimeKind::Docker => BackendKind::Containers,
        },
        run: subprocess::run,
    }
}

/// Checks that a drone with these settings could isolate backends. It changes nothing on the machine.
pub fn check_isolation(config: &NetworkConfig) -> Result<(), CannotIsolate> {
    holdfast_network::check(config)?;
    if config.backends == BackendKind::Processes {
        holdfast_guard::probe_sandbox()?;
    }
    Ok(())
}

/// Runs [`check_isolation`] for the process runtime with default settings.
pub fn check_isolation_defaults() -> Result<(), CannotIsolate> {
    check_isolation(&default_config())
}

/// Returns advice if a firewall would cut isolated backends off from the internet.
pub fn check_firewall() -> io::Result<Option<String>> {
    holdfast_network::check_firewall(&default_config())
}

fn default_config() -> NetworkConfig {
    NetworkConfig {
        id: rand::random(),
        ip: Ipv4Addr::LOCALHOST.into(),
        allow_inbound: Vec::new(),
        subnet: None,
        backends: BackendKind::Processes,
        run: subprocess::run,
    }
}
