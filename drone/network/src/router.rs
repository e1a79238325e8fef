//! The router namespace, and its links to the machine and to backends.
//!
//! The links' labels store the state for the next drone, so they are a stable format. The alias of `lo` is
//! the subnet. A backend's link is named `b` plus its IPv4 address in hexadecimal. While the backend is
//! attached, the link's alias is its public address and inner port; readers ignore further words.

use crate::attachment::Attachment;
use crate::config::{NetworkConfig, RunCommand};
use crate::kernel::conntrack::Conntrack;
use crate::kernel::errors::IoResultExt;
use crate::kernel::links::{LOOPBACK, Link, Links, VethEnd};
use crate::kernel::nftables::{self, Datum, NftTable};
use crate::kernel::{namespace, sysctl};
use crate::layout::{Layout, in_family_of, ipv6_of, mac_of, machine_name, trunk_name};
use crate::rules::router::{self as rules, GROUP_CLOSED, GROUP_DELETED, OPEN_PORTS, TABLE, UPLINK};
use ipnet::{IpNet, Ipv4Net};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

/// The router's end of the link that containers share.
const TRUNK: &str = "trunk";
const BACKEND_LINK: &str = "eth0";
/// A backend's outbound connections are limited to the size of the kernel's conntrack table divided by this.
const CONNECTIONS_DIVISOR: u32 = 16;
const CONNECTIONS_MIN: u32 = 1024;

const ROUTER_SETTINGS: [(&str, &str); 5] = [
    ("ipv4/ip_forward", "1"),
    ("ipv6/conf/all/forwarding", "1"),
    // Give each backend its own TCP connection table, so that checking it for idleness is 20 times faster.
    ("ipv4/tcp_child_ehash_entries", "4096"),
    // Relax conntrack's checks, since both ends validate sequence numbers themselves.
    ("netfilter/nf_conntrack_tcp_be_liberal", "1"),
    ("netfilter/nf_conntrack_checksum", "0"),
];
const BACKEND_SETTINGS: [(&str, &str); 2] = [
    ("ipv4/ip_unprivileged_port_start", "0"),
    // Raise the SYN backlog, whose default scales with the connection table and would be only 128.
    ("ipv4/tcp_max_syn_backlog", "1024"),
];

fn link_name(backend: Ipv4Addr) -> String {
    format!("b{:08x}", backend.to_bits())
}

pub fn subnet_of(router: &OwnedFd) -> io::Result<Ipv4Net> {
    let loopback = namespace::run_in(router, || Links::open()?.find("lo"))?;
    let subnet = loopback.and_then(|link| link.alias.parse().ok());
    subnet.ok_or_else(|| io::Error::other("the network namespace that a guard holds is not a drone's router"))
}

/// Disables IPv6 autoconfiguration on `link`, or on all future links if it is `default`.
fn configure_ipv6(layout: &Layout, link: &str) -> io::Result<()> {
    sysctl::set(&format!("ipv6/conf/{link}/addr_gen_mode"), "1")?;
    sysctl::set(&format!("ipv6/conf/{link}/accept_ra"), "0")?;
    sysctl::set(&format!("ipv6/conf/{link}/disable_ipv6"), if layout.has_ipv6 { "0" } else { "1" })
}

/// The destinations that are routed through the other end of a link.
#[derive(Debug, Clone, Copy)]
enum Routed {
    Nothing,
    Subnet,
    Everything,
}

#[derive(Debug)]
pub struct Router {
    pub namespace: OwnedFd,
    pub conntrack: Conntrack,
    layout: Layout,
    run: RunCommand,
    links: Links,
    table: NftTable,
}

impl Router {
    /// Sets up a new namespace, or updates the one of an earlier drone.
    pub fn open(config: &NetworkConfig, layout: Layout, earlier: Option<OwnedFd>) -> io::Result<Self> {
        let set_up = || {
            let links = Links::open()?;
            links.set_up("lo")?;
            links.label(LOOPBACK, GROUP_CLOSED, &layout.subnet.to_string())?;
            // Make a first request, which loads the conntrack module and so creates the `netfilter` sysctls.
            let conntrack = Conntrack::open()?;
            conntrack.delete(|_| false)?;
            let tracked_max =
                sysctl::get("netfilter/nf_conntrack_max")?.and_then(|max| max.parse::<u32>().ok());
            let connections_max = (tracked_max.unwrap_or(0) / CONNECTIONS_DIVISOR).max(CONNECTIONS_MIN);
            nftables::apply(config.run, &rules::base(&layout, &config.allow_inbound, connections_max))?;
            ROUTER_SETTINGS.iter().try_for_each(|(name, value)| sysctl::set(name, value))?;
            configure_ipv6(&layout, "default")?;
            configure_ipv6(&layout, UPLINK)?;
            let table = NftTable::open(TABLE)?;
            Ok(Self { namespace: namespace::current()?, conntrack, layout, run: config.run, links, table })
        };
        match earlier {
            Some(earlier) => namespace::run_in(&earlier, set_up),
            None => namespace::run_in_new(set_up),
        }
    }

    pub fn apply(&self, script: &str) -> io::Result<()> {
        namespace::run_in(&self.namespace, || nftables::apply(self.run, script))
    }

    /// Creates or repairs the link to the machine, in whose namespace the caller must be.
    pub fn connect_uplink(&self, machine: &Links) -> io::Result<()> {
        let name = machine_name(self.layout.id);
        self.ensure_veth(machine, &name, UPLINK)?;
        configure_ipv6(&self.layout, &name)?;
        sysctl::set(&format!("ipv4/conf/{name}/forwarding"), "1")?;
        // Let this link carry loopback addresses, which `--ip 127.0.0.1` and a resolver on loopback need.
        // Packets that backends themselves address to loopback are still not forwarded.
        sysctl::set(&format!("ipv4/conf/{name}/route_localnet"), "1")?;
        let outside = self.layout.machine();
        let gateway = self.layout.gateway();
        let link = self.configure(machine, &name, Some(outside), gateway, Routed::Subnet)?;
        // Add the subnet's route to the `local` table too, which precedes all routing rules, even a VPN's.
        // The same route in the `main` table shows other programs that the subnet is in use.
        for subnet in self.layout.subnets() {
            let gateway = in_family_of(subnet.addr(), gateway);
            machine.add_route(libc::RT_TABLE_LOCAL, link, gateway.into(), None)?;
            machine.add_route(libc::RT_TABLE_LOCAL, link, subnet, Some(gateway))?;
        }
        self.configure(&self.links, UPLINK, Some(gateway), outside, Routed::Everything).map(drop)
    }

    /// Creates or repairs the link that containers share. Neither end has an address.
    pub fn connect_trunk(&self, machine: &Links) -> io::Result<()> {
        let name = trunk_name(self.layout.id);
        self.ensure_veth(machine, &name, TRUNK)?;
        sysctl::set(&format!("ipv6/conf/{name}/disable_ipv6"), "1")?;
        machine.set_up(&name)?;
        self.links.set_up(TRUNK).map(drop)
    }

    fn ensure_veth(&self, machine: &Links, outer: &str, inner: &str) -> io::Result<()> {
        if machine.find(outer)?.is_some() && self.links.find(inner)?.is_some() {
            return Ok(());
        }
        // Delete any stale link, since the kernel may not have removed an earlier router's yet.
        machine.delete(outer)?;
        self.links.delete(inner)?;
        let outer = VethEnd { name: outer, mac: mac_of(self.layout.machine()) };
        let inner = VethEnd { name: inner, mac: mac_of(self.layout.gateway()) };
        machine.add_veth(outer, inner, &self.namespace, self.layout.mtu)
    }

    /// Brings up one end of a link with its addresses and routes in each family, and returns its index.
    fn configure(
        &self,
        links: &Links,
        name: &str,
        own: Option<Ipv4Addr>,
        other: Ipv4Addr,
        routed: Routed,
    ) -> io::Result<u32> {
        let link = links.set_up(name)?;
        for subnet in self.layout.subnets() {
            if let Some(own) = own {
                links.add_address(link, in_family_of(subnet.addr(), own))?;
            }
            let neighbour = in_family_of(subnet.addr(), other);
            links.add_neighbour(link, neighbour, mac_of(other))?;
            let destination = match routed {
                Routed::Nothing => continue,
                Routed::Subnet => subnet,
                Routed::Everything => IpNet::new_assert(neighbour, 0).trunc(),
            };
            links.add_route(libc::RT_TABLE_MAIN, link, destination, Some(neighbour))?;
        }
        Ok(link)
    }

    /// Creates a backend's namespace, and returns it with the index of its link in the router.
    pub fn add_namespace(&self, ip: Ipv4Addr) -> io::Result<(u32, OwnedFd)> {
        let name = link_name(ip);
        let gateway = self.layout.gateway();
        let set_up = || {
            BACKEND_SETTINGS.iter().try_for_each(|(name, value)| sysctl::set(name, value))?;
            // Allow `ping`. Ignore the error in a user namespace that does not map all these group ids.
            let _ = sysctl::set("ipv4/ping_group_range", "0 2147483647");
            configure_ipv6(&self.layout, "default")?;
            let links = Links::open()?;
            links.set_up("lo")?;
            let inner = VethEnd { name: BACKEND_LINK, mac: mac_of(ip) };
            let outer = VethEnd { name: &name, mac: mac_of(gateway) };
            links.add_veth(inner, outer, &self.namespace, self.layout.mtu)?;
            self.links.set_up(&name)?;
            self.configure(&links, BACKEND_LINK, Some(ip), gateway, Routed::Everything)?;
            Ok((self.configure(&self.links, &name, None, ip, Routed::Nothing)?, namespace::current()?))
        };
        // Create the namespace from inside the router, so that it inherits `tcp_child_ehash_entries`.
        namespace::run_in(&self.namespace, || namespace::run_in_new(set_up))
    }

    /// Creates a macvlan link that picks one container's frames from the link that all containers share.
    /// Returns the new link's index.
    pub fn add_container_link(&self, ip: Ipv4Addr) -> io::Result<u32> {
        let name = link_name(ip);
        self.links.add_macvlan(&name, self.links.set_up(TRUNK)?, mac_of(ip))?;
        self.configure(&self.links, &name, Some(self.layout.gateway()), ip, Routed::Nothing)
    }

    /// Opens the backend's port, and applies the outbound rules of its group.
    pub fn attach(&self, attachment: &Attachment) -> io::Result<()> {
        let Attachment { address, inner_port, link, group, .. } = *attachment;
        self.links.label(link, group, &format!("{address} {inner_port}")).cannot("label a backend's link")?;
        self.table
            .insert(OPEN_PORTS, Datum::LinkAndPort(link, inner_port), None)
            .cannot("open a backend's port")
    }

    /// Closes a backend's link to new connections in both directions.
    pub fn detach(&self, attachment: &Attachment) -> io::Result<()> {
        let port = Datum::LinkAndPort(attachment.link, attachment.inner_port);
        self.table.remove(OPEN_PORTS, port).tolerate(libc::ENOENT)?;
        self.links.label(attachment.link, GROUP_CLOSED, "").tolerate(libc::ENODEV).map(drop)
    }

    /// Deletes the links of `backends`, unless they already disappeared with their namespaces.
    pub fn delete_links(&self, backends: &BTreeSet<Ipv4Addr>) -> io::Result<()> {
        // Use a separate netlink socket, so that backend starts do not wait for the deletion.
        let links = namespace::run_in(&self.namespace, Links::open)?;
        for ip in backends {
            if let Some(link) = links.find(&link_name(*ip))? {
                links.label(link.index, GROUP_DELETED, "").tolerate(libc::ENODEV)?;
            }
        }
        links.delete_group(GROUP_DELETED)
    }

    /// Returns the address of each backend link left by an earlier drone, with its attachment if it has one.
    /// Also closes the ports of links that no longer exist.
    pub fn recover(&self) -> io::Result<BTreeMap<Ipv4Addr, Option<Attachment>>> {
        let links = self.links.list()?;
        let indexes: BTreeSet<u32> = links.iter().map(|link| link.index).collect();
        for (link, port) in self.table.links_and_ports(OPEN_PORTS)? {
            if !indexes.contains(&link) {
                self.table.remove(OPEN_PORTS, Datum::LinkAndPort(link, port)).tolerate(libc::ENOENT)?;
            }
        }
        let parse = |link: &Link| {
            let ip = Ipv4Addr::from_bits(u32::from_str_radix(link.name.strip_prefix('b')?, 16).ok()?);
            Some((ip, self.attachment_of(link, ip)))
        };
        Ok(links.iter().filter_map(parse).collect())
    }

    fn attachment_of(&self, link: &Link, ipv4: Ipv4Addr) -> Option<Attachment> {
        let mut words = link.alias.split(' ');
        Some(Attachment {
            address: words.next()?.parse().ok()?,
            inner_port: words.next()?.parse().ok()?,
            ipv4,
            ipv6: self.layout.has_ipv6.then(|| ipv6_of(ipv4)),
            link: link.index,
            group: link.group,
        })
    }
}
