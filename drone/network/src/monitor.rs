//! Keeps the rules up to date with the addresses, resolvers and links of the machine and the cluster.

use crate::config::{BackendKind, ClusterAddresses, NetworkConfig};
use crate::dns::Resolvers;
use crate::machine::Machine;
use crate::router::Router;
use crate::rules::router as rules;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

#[derive(Debug, Default)]
struct KnownAddresses {
    own: BTreeSet<IpAddr>,
    /// The cluster's addresses. Until a controller sends them, the rules keep those from before the restart.
    cluster: Option<ClusterAddresses>,
    /// Whether these addresses have been loaded into the router namespace's nftables sets.
    are_applied: bool,
}

#[derive(Debug)]
pub struct Monitor {
    config: NetworkConfig,
    router: Arc<Router>,
    machine: Arc<Machine>,
    addresses: Mutex<KnownAddresses>,
    resolvers: Mutex<Resolvers>,
}

impl Monitor {
    pub fn new(config: NetworkConfig, router: Arc<Router>, machine: Arc<Machine>) -> Self {
        Self { config, router, machine, addresses: Mutex::default(), resolvers: Mutex::default() }
    }

    pub fn resolvers(&self) -> Resolvers {
        self.resolvers.lock().clone()
    }

    pub fn poll(&self) -> io::Result<()> {
        self.router.connect_uplink(&self.machine.links)?;
        if self.config.backends == BackendKind::Containers {
            self.router.connect_trunk(&self.machine.links)?;
        }
        let addresses = self.machine.links.addresses()?;
        let own = addresses.iter().map(|address| address.network.addr()).chain([self.config.ip]);
        // Skip link-local addresses, which are never routed and change with other programs' containers.
        self.set_own(own.filter(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())).collect())?;
        let resolvers = Resolvers::read();
        self.machine.follow(&addresses, &resolvers)?;
        *self.resolvers.lock() = resolvers;
        Ok(())
    }

    fn set_own(&self, own: BTreeSet<IpAddr>) -> io::Result<()> {
        let mut known = self.addresses.lock();
        known.are_applied &= known.own == own;
        known.own = own;
        self.apply(&mut known)
    }

    pub fn set_cluster(&self, cluster: ClusterAddresses) -> io::Result<()> {
        let mut known = self.addresses.lock();
        known.are_applied &= known.cluster.as_ref() == Some(&cluster);
        known.cluster = Some(cluster);
        self.apply(&mut known)
    }

    fn apply(&self, known: &mut KnownAddresses) -> io::Result<()> {
        if !known.are_applied {
            self.router.apply(&rules::addresses(&known.own, known.cluster.as_ref()))?;
            known.are_applied = true;
        }
        Ok(())
    }
}
