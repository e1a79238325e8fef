//! Collects the addresses of all machines and proxies from the state.

use holdfast_api::drone::ClusterAddresses;
use holdfast_api::machine::MachineRole;
use holdfast_api::names::is_same_cluster;
use holdfast_api::network::is_public;
use holdfast_state::backends::DroneReads;
use holdfast_state::certificates::CertificateReads;
use holdfast_state::machines::MachineReads;
use holdfast_state::proxies::{ProxyAddresses, ProxyReads};
use holdfast_tables::{ReadState, StateError, View};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// How long a drone's addresses stay listed after its last heartbeat. Joined machines stay listed.
const SILENT_MS_MAX: u64 = 60 * 60 * 1000;
/// Caps the machines listed. With [`OF_PROXIES_MAX`], even an all-IPv6 list fits a drone's 2 MiB message.
const MACHINES_MAX: usize = 30_000;
const OF_PROXIES_MAX: usize = 8_000;
/// The port on which proxies redirect to HTTPS.
const HTTP_PORT: u16 = 80;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct AddressDirectory {
    /// The machines' public addresses. Drones keep backends from reaching private addresses anyway.
    machines: BTreeSet<IpAddr>,
    proxies: BTreeSet<ProxyAddresses>,
    /// Whether the proxies also have [`HTTP_PORT`] open, because the cluster orders certificates.
    serves_http: bool,
}

impl AddressDirectory {
    pub fn read<R: ReadState>(view: &View<R>, now_ms: u64) -> Result<Self, StateError> {
        let record = view.addresses(now_ms)?;
        let mut proxies: BTreeSet<_> = record.proxies.into_keys().collect();
        let mut machines: BTreeSet<_> = record.controllers.into_values().flatten().collect();
        machines.extend(proxies.iter().flat_map(|proxy| &proxy.machine));
        for (_, joined) in view.machines()? {
            let address = joined.address.parse().ok().filter(|address: &IpAddr| !address.is_loopback());
            machines.extend(address);
            if joined.roles.contains(&MachineRole::Proxy) {
                let machine = BTreeSet::from_iter(address);
                proxies.insert(ProxyAddresses {
                    cluster: joined.cluster,
                    machine,
                    ..ProxyAddresses::default()
                });
            }
        }
        view.each_recent_drone(now_ms.saturating_sub(SILENT_MS_MAX), |_, drone| {
            let condition = &drone.scheduling().condition;
            machines.extend(&condition.public_addresses);
            // Use the connection's source address only as a fallback: it may be a load balancer's.
            machines.extend(condition.ip.or_else(|| drone.session.address.parse().ok()));
        })?;
        machines.retain(|address| is_public(*address));
        Ok(Self { machines, proxies, serves_http: view.tls_settings()?.acme.is_some() })
    }

    /// Returns the address list for the drones of `cluster`. Only that cluster's proxies may connect to its
    /// backends. Other clusters' proxies are listed only as destinations, by their public addresses.
    pub fn for_cluster(&self, cluster: &str) -> ClusterAddresses {
        let (own, others): (Vec<_>, Vec<_>) =
            self.proxies.iter().partition(|proxy| is_same_cluster(&proxy.cluster, cluster));
        let sources = own.iter().flat_map(|proxy| proxy.machine.iter().chain(&proxy.translated));
        let foreign = others.iter().flat_map(|proxy| &proxy.listeners).filter(|at| is_public(at.ip()));
        let listeners = own.iter().flat_map(|proxy| &proxy.listeners).chain(foreign);
        let mut listeners = Vec::from_iter(listeners.copied());
        if self.serves_http {
            listeners.extend(Vec::from_iter(listeners.iter().map(|at| SocketAddr::new(at.ip(), HTTP_PORT))));
        }
        ClusterAddresses {
            machines: bounded(self.machines.iter(), MACHINES_MAX),
            proxy_sources: bounded(sources, OF_PROXIES_MAX),
            proxy_listeners: bounded(listeners.iter(), OF_PROXIES_MAX),
        }
    }
}

fn bounded<'a, T: Copy + Ord + 'a>(addresses: impl Iterator<Item = &'a T>, max: usize) -> BTreeSet<T> {
    let all: BTreeSet<T> = addresses.copied().collect();
    if all.len() > max {
        tracing::error!("truncated a drone's list to {max} of {} machine or proxy addresses", all.len());
    }
    all.into_iter().take(max).collect()
}
