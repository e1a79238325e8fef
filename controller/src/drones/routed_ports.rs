//! Finds the ports of an IP address that proxies may still route to.
//!
//! A proxy cannot ask a backend who it is, so a port must not go to a new backend while a route to its last one is in use. A
//! drone remembers its own ports, but not those of the machine, name or data directory that had its address before.

use holdfast_api::drone::RoutedPorts;
use holdfast_state::backends::{BackendReads, BackendRecord, DroneReads};
use holdfast_tables::{ReadState, StateError, View};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Most backends at the address that are read. One machine runs fewer.
const LIVE_MAX: usize = 32_768;
/// Most terminated backends that are read, the latest of the whole cluster.
const TERMINATED_MAX: usize = 4096;

/// Reads every drone and one backend of each, so it must not run on a thread of the async runtime.
pub fn routed_ports<R: ReadState>(
    view: &View<R>,
    ip: IpAddr,
    now_ms: u64,
) -> Result<RoutedPorts, StateError> {
    let Some(cluster) = view.cluster()? else { return Ok(RoutedPorts::default()) };
    let (mut ports, mut longest_ttl_ms) = (BTreeSet::new(), 0);
    // Returns whether the backend is at the address, if it has reported one.
    let mut add = |backend: &BackendRecord| {
        let address = backend.last_address()?;
        if address.ip() == ip {
            ports.insert(address.port());
            longest_ttl_ms = longest_ttl_ms.max(backend.ttl_ms.unwrap_or(cluster.lease.expiry_ms));
        }
        Some(address.ip() == ip)
    };
    let (mut drones, mut live) = (BTreeSet::new(), 0);
    view.each_drone_heard(0, |id, drone| drones.extend((drone.backend_count > 0).then_some(id)))?;
    for id in drones {
        view.each_drone_backend(id, |backend| {
            let is_here = add(&backend);
            live += usize::from(is_here == Some(true));
            // All backends of a drone have the same IP address.
            is_here != Some(false) && live < LIVE_MAX
        })?;
    }
    // After the live ones, so that one which terminates meanwhile is not missed.
    let mut window_ms = cluster.ceiling_ms();
    let terminated = loop {
        let terminated = view.terminated(now_ms.saturating_sub(window_ms), TERMINATED_MAX)?;
        if terminated.len() < TERMINATED_MAX || window_ms == 0 {
            break terminated;
        }
        window_ms /= 2;
    };
    for (_, id) in terminated {
        if let Some(backend) = view.backend(&id)? {
            add(&backend);
        }
    }
    // Controllers confirm a route until its key expires, and a proxy trusts it for another ttl.
    Ok(RoutedPorts { ports: ports.into_iter().collect(), routed_ms: longest_ttl_ms.saturating_mul(2) })
}
