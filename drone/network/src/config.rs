//! What the drone tells the network.

use ipnet::{IpNet, Ipv4Net};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::process::{Command, Output};

/// Does what [`Command::output`] does, on the calling thread. The drone has its own, because it reaps every
/// child that it does not know. The command's three standard streams are already set.
pub type RunCommand = fn(&mut Command) -> io::Result<Output>;

#[derive(Debug, Clone)]
pub struct NetworkConfig {
    /// Distinguishes the drones of one machine, and stays the same across restarts.
    pub id: u32,
    /// The address at which proxies reach backends. Behind NAT, it is not one of the machine's.
    pub ip: IpAddr,
    /// Networks that reach backends' ports without a proxy.
    pub allow_inbound: Vec<IpNet>,
    /// `None` chooses a free one. A router that is taken over keeps its subnet.
    pub subnet: Option<Ipv4Net>,
    pub backends: BackendKind,
    pub run: RunCommand,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackendKind {
    Processes,
    Containers,
}

/// The cluster's addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterAddresses {
    /// Backends do not reach these.
    pub machines: Vec<IpAddr>,
    /// Proxies connect to backends from these.
    pub proxy_sources: Vec<IpAddr>,
    /// Proxies serve visitors here, and so backends too.
    pub proxy_listeners: Vec<SocketAddr>,
}

/// What a backend may connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outbound {
    /// Not even DNS.
    Nothing,
    /// DNS, the internet, the proxies, and these further destinations.
    Internet(Vec<Destination>),
}

/// Applies to TCP and UDP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    pub network: IpNet,
    pub ports: RangeInclusive<u16>,
}
