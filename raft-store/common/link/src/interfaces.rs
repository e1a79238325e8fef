//! The addresses of this machine, which its programs report to the controllers.

use holdfast_api::network::{MACHINE_ADDRESSES_MAX, is_public};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Once;

/// The addresses that other machines may see. Empty if the kernel refuses to list them, which is logged once.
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

/// Whether a drone or Docker has made this link. Other machines have the same addresses on theirs.
fn is_internal(name: &str) -> bool {
    let is_network_id = |id: &str| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    ["hfnet", "holdfast", "docker"].iter().any(|prefix| name.starts_with(prefix))
        || name.strip_prefix("br-").is_some_and(is_network_id)
}

/// Those of [`addresses`] that are in no private range.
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
