//! The addresses of this machine, which its programs report to the controllers.

use holdfast_api::network::{MACHINE_ADDRESSES_MAX, is_public};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Once;

/// Returns this machine's externally visible addresses. Logs once and returns none if listing them fails.
pub fn addresses() -> BTreeSet<IpAddr> {
    static WARNING: Once = Once::new();
    let listed = getifaddrs().inspect_err(|error| {
        WARNING
            .call_once(|| tracing::warn!(%error, "cannot list this machine's addresses; allow AF_NETLINK"));
    });
    let up =
        listed.into_iter().flatten().filter(|interface| interface.flags.contains(InterfaceFlags::IFF_UP));
    let outward = up.filter(|interface| !is_internal(&interface.interface_name));
    let mut found: Vec<IpAddr> = outward.filter_map(|interface| routable_address(&interface)).collect();
    found.sort_by_key(|address| !is_public(*address));
    found.into_iter().take(MACHINE_ADDRESSES_MAX).collect()
}

/// Returns whether a drone or Docker created this interface. Its addresses are not unique across machines.
fn is_internal(name: &str) -> bool {
    let is_network_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    ["hfnet", "holdfast", "docker"].iter().any(|prefix| name.starts_with(prefix))
        || name.strip_prefix("br-").is_some_and(is_network_id)
}

/// Returns the [`addresses`] that are outside the private ranges.
pub fn public_addresses() -> BTreeSet<IpAddr> {
    addresses().into_iter().filter(|address| is_public(*address)).collect()
}

fn routable_address(interface: &InterfaceAddress) -> Option<IpAddr> {
    let address = interface.address.as_ref()?;
    if let Some(v4) = address.as_sockaddr_in().map(|socket| socket.ip()) {
        return (!v4.is_loopback() && !v4.is_link_local()).then_some(v4.into());
    }
    let v6 = address.as_sockaddr_in6()?.ip();
    (!v6.is_loopback() && !v6.is_unicast_link_local()).then_some(v6.into())
}
