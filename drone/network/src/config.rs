//! The configuration that the drone passes to the network.

use ipnet::{IpNet, Ipv4Net};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::process::{Command, Output};

/// Runs a command like [`Command::output`], with its standard streams already set. The drone supplies this
/// function so that it can register the child: its orphan reaper would take an unregistered child's status.
pub type RunCommand = fn(&mut Command) -> io::Result<Output>;

#[derive(Debug, Clone)]
pub struct NetworkConfig {
    /// An id that distinguishes the drones of one machine, and stays the same across restarts.
    pub id: u32,
    /// The address at which proxies reach backends. Behind NAT, it is not one of the machine's.
    pub ip: IpAddr,
    /// Networks that reach backends' ports without a proxy.
    pub allow_inbound: Vec<IpNet>,
    /// The backends' subnet; `None` chooses a free one. A network adopted after a restart keeps its subnet.
    pub subnet: Option<Ipv4Net>,
    pub backends: BackendKind,
    pub run: RunCommand,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackendKind {
    Processes,
    Containers,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterAddresses {
    /// The addresses of the cluster's machines, which backends must not reach.
    pub machines: Vec<IpAddr>,
    pub proxy_sources: Vec<IpAddr>,
    /// The proxies' visitor-facing addresses, which backends may also connect to.
    pub proxy_listeners: Vec<SocketAddr>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outbound {
    /// The backend may open no connections, not even for DNS.
    Nothing,
    /// The backend may reach DNS, the internet, the proxies, and these further destinations.
    Internet(Vec<Destination>),
}

/// A network and port range that a backend may reach by TCP and UDP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    pub network: IpNet,
    pub ports: RangeInclusive<u16>,
}
