//! The kernel's table of tracked connections.

use super::errors::IoResultExt;
use super::netlink::{ACK, Body, DUMP, Netlink, Value, request};
use std::io;
use std::net::IpAddr;

const IPCTNL_MSG_CT_GET: u16 = 0x101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x102;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_ID: u16 = 12;
const CTA_TUPLE_IP: u16 = 1;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V6_SRC: u16 = 3;
const IPS_SEEN_REPLY: u32 = 2;
const IPS_NAT_MASK: u32 = 0x30;
const NFGENMSG_BYTES: usize = 4;

/// A tracked connection, with the real addresses of its two ends.
#[derive(Debug, Clone, Copy)]
pub struct Flow {
    pub client: IpAddr,
    pub server: IpAddr,
    pub has_reply: bool,
    pub is_translated: bool,
}

fn source(tuple: Value) -> Option<IpAddr> {
    let ips = tuple.attribute(CTA_TUPLE_IP)?;
    ips.attribute(CTA_IP_V4_SRC).or_else(|| ips.attribute(CTA_IP_V6_SRC))?.ip()
}

#[derive(Debug)]
pub struct Conntrack(Netlink);

impl Conntrack {
    pub fn open() -> io::Result<Self> {
        Netlink::open(libc::NETLINK_NETFILTER).map(Self)
    }

    pub fn delete(&self, matches: impl Fn(Flow) -> bool) -> io::Result<()> {
        let deletion = |body: Value| {
            let get = |kind| body.skip(NFGENMSG_BYTES)?.attribute(kind);
            let original = get(CTA_TUPLE_ORIG)?;
            let status = u32::from_be(get(CTA_STATUS)?.number()?);
            let flow = Flow {
                client: source(original)?,
                server: source(get(CTA_TUPLE_REPLY)?)?,
                has_reply: status & IPS_SEEN_REPLY != 0,
                is_translated: status & IPS_NAT_MASK != 0,
            };
            if !matches(flow) {
                return None;
            }
            // Delete by id, so that a newer flow with the same addresses and ports is not affected.
            let header = Body(vec![*body.0.first()?, 0, 0, 0]);
            let body = header.nested(CTA_TUPLE_ORIG, Body(original.0.to_vec())).bytes(CTA_ID, get(CTA_ID)?.0);
            Some(request(IPCTNL_MSG_CT_DELETE, ACK, body))
        };
        let list = request(IPCTNL_MSG_CT_GET, DUMP, Body(vec![0; NFGENMSG_BYTES]));
        for deletion in self.0.query(&list, deletion).cannot("list tracked connections")? {
            self.0.change(&deletion).tolerate(libc::ENOENT).cannot("delete a tracked connection")?;
        }
        Ok(())
    }
}
