//! Derives the layout of a drone's network from the machine's addresses and routes.

use crate::config::NetworkConfig;
use crate::dns::Resolvers;
use crate::kernel::links::{LOOPBACK, Links};
use crate::layout::{Layout, NAME_PREFIX, choose_subnet};
use ipnet::{IpNet, Ipv4Net};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr};

/// The minimum MTU that IPv6 requires.
const MTU_MIN: u32 = 1280;
const MTU_MAX: u32 = 1500;

/// Chooses the subnet, MTU and IPv6 support. Reuses `kept`, the subnet of the previous drone's network, if
/// given. The subnets of links whose names start with `ignored_links` count as free.
pub fn layout(config: &NetworkConfig, kept: Option<Ipv4Net>, ignored_links: &str) -> io::Result<Layout> {
    if config.ip == Ipv6Addr::LOCALHOST {
        return Err(io::Error::other("the kernel cannot forward from --ip ::1 to a backend: use 127.0.0.1"));
    }
    let socket = Links::open()?;
    // List links before routes, so that a link deleted in between leaves no route to an unlisted link.
    let links = socket.list()?;
    let named = |prefix: &str| -> BTreeSet<u32> {
        links.iter().filter(|link| link.name.starts_with(prefix)).map(|link| link.index).collect()
    };
    let ignored = named(ignored_links);
    let of_drones = named(NAME_PREFIX);
    let mut routes = socket.routes()?;
    routes.retain(|route| route.link.is_none_or(|link| !ignored.contains(&link)));
    let mut addresses = socket.addresses()?;
    addresses.retain(|address| !of_drones.contains(&address.link));

    let mut used: Vec<IpNet> = routes.iter().filter_map(|route| route.destination).collect();
    used.extend(addresses.iter().map(|address| address.network));
    used.extend(Resolvers::read().servers.into_iter().chain([config.ip]).map(IpNet::from));
    let subnet = match kept {
        Some(subnet) => subnet,
        None => choose_subnet(config.subnet, &used).map_err(io::Error::other)?,
    };

    let mut ips = addresses.iter().map(|address| address.network.addr()).chain([config.ip]);
    let has_ipv6 =
        ips.any(|ip| matches!(ip, IpAddr::V6(ip) if !ip.is_loopback() && !ip.is_unicast_link_local()));

    let to_internet =
        routes.iter().filter(|route| route.destination.is_none()).filter_map(|route| route.link);
    let to_proxies = addresses.iter().filter(|own| own.network.addr() == config.ip).map(|own| own.link);
    let exits: BTreeSet<u32> = to_internet.chain(to_proxies).filter(|link| *link != LOOPBACK).collect();
    let mtus = links.iter().filter(|link| exits.contains(&link.index)).map(|link| link.mtu);
    Ok(Layout { id: config.id, subnet, has_ipv6, mtu: mtus.fold(MTU_MAX, u32::min).max(MTU_MIN) })
}
