//! Finds the ports of an IP address that proxies may still route to.
//!
//! A proxy cannot verify a backend's identity, so a port must not be reused while a route to it may exist. A
//! drone remembers its own ports, but not those of an earlier drone at the same address.

use holdfast_api::drone::RoutedPorts;
use holdfast_state::backends::{BackendReads, BackendRecord, DroneReads};
use holdfast_tables::{ReadState, StateError, View};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Maximum live backends read for one address. No machine runs that many.
const LIVE_MAX: usize = 32_768;
/// Maximum recently terminated backends that one search for ports reads, counted across the whole cluster.
const TERMINATED_MAX: usize = 4096;

/// Returns the ports of `ip` that may still be routed to. Scans all drones, so call it on a blocking thread.
pub fn routed_ports<R: ReadState>(
    view: &View<R>,
    ip: IpAddr,
    now_ms: u64,
) -> Result<RoutedPorts, StateError> {
    let Some(cluster) = view.cluster()? else { return Ok(RoutedPorts::default()) };
    let (mut ports, mut longest_ttl_ms) = (BTreeSet::new(), 0);
    // Collects the backend's port if it is on `ip`, and returns whether it is; `None` if it has no address.
    let mut add = |backend: &BackendRecord| {
        let address = backend.last_address()?;
        if address.ip() == ip {
            ports.insert(address.port());
            longest_ttl_ms = longest_ttl_ms.max(backend.ttl_ms.unwrap_or(cluster.lease.expiry_ms));
        }
        Some(address.ip() == ip)
    };
    let (mut drones, mut live) = (BTreeSet::new(), 0);
    view.each_recent_drone(0, |id, drone| drones.extend((drone.backend_count > 0).then_some(id)))?;
    for id in drones {
        view.each_drone_backend(id, |backend| {
            let is_here = add(&backend);
            live += usize::from(is_here == Some(true));
            // Stop at the first backend with another IP address, since a drone's backends all share one.
            is_here != Some(false) && live < LIVE_MAX
        })?;
    }
    // Read terminated backends only now, so that a backend that ended during the scan above is not missed.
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
    // Tell the drone not to reuse the ports for twice the longest ttl. A route is served until its key
    // expires, which can take one ttl, and a proxy then caches the route for another.
    Ok(RoutedPorts { ports: ports.into_iter().collect(), routed_ms: longest_ttl_ms.saturating_mul(2) })
}
