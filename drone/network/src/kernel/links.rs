//! Links, addresses, routes and neighbours. See `rtnetlink(7)`.

use super::errors::IoResultExt;
use super::netlink::{ACK, Body, CREATE, DUMP, Netlink, REPLACE, Value, request};
use ipnet::IpNet;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};

/// The index of `lo` in every namespace.
pub const LOOPBACK: u32 = 1;

const VETH_INFO_PEER: u16 = 1;
const IFLA_MACVLAN_MODE: u16 = 1;
const IFLA_MACVLAN_MACADDR_MODE: u16 = 3;
const IFLA_MACVLAN_MACADDR: u16 = 4;
const MACVLAN_MODE_SOURCE: u32 = 16;
const MACVLAN_MACADDR_ADD: u32 = 0;
const IFINFOMSG_BYTES: usize = 16;
const IFADDRMSG_BYTES: usize = 8;
const RTMSG_BYTES: usize = 12;

pub type Mac = [u8; 6];

#[derive(Debug)]
pub struct Link {
    pub index: u32,
    pub name: String,
    pub alias: String,
    pub group: u32,
    pub mtu: u32,
    /// The hardware address, if the link is a bridge.
    pub bridge_mac: Option<Mac>,
}

#[derive(Debug)]
pub struct LinkAddress {
    pub link: u32,
    pub network: IpNet,
}

#[derive(Debug)]
pub struct KernelRoute {
    pub link: Option<u32>,
    /// The destination; `None` for a default route.
    pub destination: Option<IpNet>,
}

#[derive(Debug, Clone, Copy)]
pub struct VethEnd<'a> {
    pub name: &'a str,
    pub mac: Mac,
}

/// Builds an `ifinfomsg` that sets `flags` and leaves the other flags unchanged.
fn link_header(index: u32, flags: i32) -> Body {
    Body([[0; 4], index.to_ne_bytes(), flags.to_ne_bytes(), flags.to_ne_bytes()].concat())
}

fn family(ip: IpAddr) -> u8 {
    (if ip.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 }) as u8
}

fn link_kind(kind: &str, data: Body) -> Body {
    Body::default().text(libc::IFLA_INFO_KIND, kind).nested(libc::IFLA_INFO_DATA, data)
}

fn parse_link(body: Value) -> Option<Link> {
    let get = |kind| body.skip(IFINFOMSG_BYTES)?.attribute(kind);
    let kind = get(libc::IFLA_LINKINFO).and_then(|info| info.attribute(libc::IFLA_INFO_KIND));
    let is_bridge = kind.is_some_and(|kind| kind.text() == "bridge");
    Some(Link {
        index: body.skip(4)?.number()?,
        name: get(libc::IFLA_IFNAME)?.text(),
        alias: get(libc::IFLA_IFALIAS).map(Value::text).unwrap_or_default(),
        group: get(libc::IFLA_GROUP)?.number()?,
        mtu: get(libc::IFLA_MTU)?.number()?,
        bridge_mac: if is_bridge { get(libc::IFLA_ADDRESS)?.0.try_into().ok() } else { None },
    })
}

fn parse_address(body: Value) -> Option<LinkAddress> {
    let get = |kind| body.skip(IFADDRMSG_BYTES)?.attribute(kind);
    let ip = get(libc::IFA_LOCAL).or_else(|| get(libc::IFA_ADDRESS))?.ip()?;
    Some(LinkAddress { link: body.skip(4)?.number()?, network: IpNet::new(ip, *body.0.get(1)?).ok()? })
}

fn parse_route(body: Value) -> Option<KernelRoute> {
    let get = |kind| body.skip(RTMSG_BYTES)?.attribute(kind);
    let destination = match get(libc::RTA_DST) {
        Some(ip) => Some(IpNet::new(ip.ip()?, *body.0.get(1)?).ok()?),
        None => None,
    };
    Some(KernelRoute { link: get(libc::RTA_OIF).and_then(Value::number), destination })
}

/// An rtnetlink socket. Adding an address or route, and deleting a link, are idempotent.
#[derive(Debug)]
pub struct Links(Netlink);

impl Links {
    pub fn open() -> io::Result<Self> {
        Netlink::open(libc::NETLINK_ROUTE).map(Self)
    }

    pub fn list(&self) -> io::Result<Vec<Link>> {
        self.0.query(&request(libc::RTM_GETLINK, DUMP, link_header(0, 0)), parse_link).cannot("list links")
    }

    pub fn addresses(&self) -> io::Result<Vec<LinkAddress>> {
        let request = request(libc::RTM_GETADDR, DUMP, Body(vec![0; IFADDRMSG_BYTES]));
        self.0.query(&request, parse_address).cannot("list addresses")
    }

    pub fn routes(&self) -> io::Result<Vec<KernelRoute>> {
        let request = request(libc::RTM_GETROUTE, DUMP, Body(vec![0; RTMSG_BYTES]));
        self.0.query(&request, parse_route).cannot("list routes")
    }

    pub fn find(&self, name: &str) -> io::Result<Option<Link>> {
        let request = request(libc::RTM_GETLINK, ACK, link_header(0, 0).text(libc::IFLA_IFNAME, name));
        let links = self.0.query(&request, parse_link).tolerate(libc::ENODEV);
        Ok(links.cannot(format_args!("look up the link {name}"))?.and_then(|mut links| links.pop()))
    }

    pub fn set_up(&self, name: &str) -> io::Result<u32> {
        let body = link_header(0, libc::IFF_UP).text(libc::IFLA_IFNAME, name);
        self.0
            .change(&request(libc::RTM_SETLINK, ACK, body))
            .cannot(format_args!("bring up the link {name}, which takes CAP_NET_ADMIN"))?;
        let link = self.find(name)?.ok_or_else(|| io::Error::other(format!("the link {name} is gone")))?;
        Ok(link.index)
    }

    /// Sets a link's group and alias. Fails with `ENODEV` if the link is gone.
    pub fn label(&self, link: u32, group: u32, alias: &str) -> io::Result<()> {
        let body = link_header(link, 0).number(libc::IFLA_GROUP, group).text(libc::IFLA_IFALIAS, alias);
        self.0.change(&request(libc::RTM_SETLINK, ACK, body))
    }

    /// Creates a veth pair whose ends are down and do not use ARP.
    pub fn add_veth(&self, here: VethEnd, there: VethEnd, namespace: &OwnedFd, mtu: u32) -> io::Result<()> {
        // Use one queue per end, since by default each end allocates queues for every CPU.
        let end = |end: VethEnd| {
            link_header(0, libc::IFF_NOARP)
                .text(libc::IFLA_IFNAME, end.name)
                .bytes(libc::IFLA_ADDRESS, &end.mac)
                .number(libc::IFLA_MTU, mtu)
                .number(libc::IFLA_NUM_TX_QUEUES, 1)
                .number(libc::IFLA_NUM_RX_QUEUES, 1)
        };
        let peer = end(there).number(libc::IFLA_NET_NS_FD, namespace.as_raw_fd().cast_unsigned());
        let kind = link_kind("veth", Body::default().bytes(VETH_INFO_PEER, &peer.0));
        let body = end(here).nested(libc::IFLA_LINKINFO, kind);
        self.0.change(&request(libc::RTM_NEWLINK, CREATE, body)).cannot("create a veth pair")
    }

    /// Creates a macvlan link that receives the frames of `parent` that come from `source`.
    pub fn add_macvlan(&self, name: &str, parent: u32, source: Mac) -> io::Result<()> {
        let data = Body::default()
            .number(IFLA_MACVLAN_MODE, MACVLAN_MODE_SOURCE)
            .number(IFLA_MACVLAN_MACADDR_MODE, MACVLAN_MACADDR_ADD)
            .bytes(IFLA_MACVLAN_MACADDR, &source);
        let body = link_header(0, 0)
            .text(libc::IFLA_IFNAME, name)
            .number(libc::IFLA_LINK, parent)
            .nested(libc::IFLA_LINKINFO, link_kind("macvlan", data));
        self.0.change(&request(libc::RTM_NEWLINK, CREATE, body)).cannot("create a macvlan link")
    }

    pub fn delete(&self, name: &str) -> io::Result<()> {
        self.delete_matching(link_header(0, 0).text(libc::IFLA_IFNAME, name))
    }

    /// Deletes all links in `group`. This takes about as long as deleting one link: tens of milliseconds.
    pub fn delete_group(&self, group: u32) -> io::Result<()> {
        self.delete_matching(link_header(0, 0).number(libc::IFLA_GROUP, group))
    }

    fn delete_matching(&self, body: Body) -> io::Result<()> {
        let deleted = self.0.change(&request(libc::RTM_DELLINK, ACK, body));
        deleted.tolerate(libc::ENODEV).cannot("delete a link").map(drop)
    }

    /// Adds a single address, without a subnet.
    pub fn add_address(&self, link: u32, ip: IpAddr) -> io::Result<()> {
        let header = [family(ip), IpNet::from(ip).prefix_len(), 0, libc::RT_SCOPE_UNIVERSE];
        let flags = if ip.is_ipv6() { libc::IFA_F_NODAD | libc::IFA_F_NOPREFIXROUTE } else { 0 };
        let body = Body([header, link.to_ne_bytes()].concat())
            .ip(libc::IFA_LOCAL, ip)
            .number(libc::IFA_FLAGS, flags);
        let added = self.0.change(&request(libc::RTM_NEWADDR, CREATE, body));
        added.tolerate(libc::EEXIST).cannot(format_args!("add the address {ip}")).map(drop)
    }

    pub fn add_route(
        &self,
        table: u8,
        link: u32,
        destination: IpNet,
        gateway: Option<IpAddr>,
    ) -> io::Result<()> {
        let scope = if gateway.is_some() { libc::RT_SCOPE_UNIVERSE } else { libc::RT_SCOPE_LINK };
        let header = [
            [family(destination.addr()), destination.prefix_len(), 0, 0],
            [table, libc::RTPROT_STATIC, scope, libc::RTN_UNICAST],
            [0; 4],
        ];
        let mut body =
            Body(header.concat()).ip(libc::RTA_DST, destination.addr()).number(libc::RTA_OIF, link);
        if let Some(gateway) = gateway {
            body = body.ip(libc::RTA_GATEWAY, gateway);
        }
        let added = self.0.change(&request(libc::RTM_NEWROUTE, CREATE, body));
        added.tolerate(libc::EEXIST).cannot(format_args!("add a route to {destination}")).map(drop)
    }

    /// Adds a route to a neighbour, and a permanent entry for it. Learned entries would count towards a limit
    /// of 1,024 that all namespaces share.
    pub fn add_neighbour(&self, link: u32, ip: IpAddr, mac: Mac) -> io::Result<()> {
        let state = libc::NUD_PERMANENT.to_ne_bytes();
        let header = [&[family(ip), 0, 0, 0][..], &link.to_ne_bytes(), &state, &[0; 2]];
        let body = Body(header.concat()).ip(libc::NDA_DST, ip).bytes(libc::NDA_LLADDR, &mac);
        self.0
            .change(&request(libc::RTM_NEWNEIGH, REPLACE, body))
            .cannot(format_args!("add the neighbour {ip}"))?;
        self.add_route(libc::RT_TABLE_MAIN, link, ip.into(), None)
    }
}
