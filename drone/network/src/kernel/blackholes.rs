//! Routing rules that discard the packets arriving on a link, unless the `local` table has a route for them.

use super::errors::IoResultExt;
use super::netlink::{ACK, Body, CREATE, DUMP, Netlink, Value, request};
use std::collections::BTreeSet;
use std::io;

const FRA_IIFNAME: u16 = 3;
const FRA_PRIORITY: u16 = 6;
const FRA_PROTOCOL: u16 = 21;
const FR_ACT_BLACKHOLE: u8 = 6;
const FIB_RULE_HDR_BYTES: usize = 12;
/// The rules' priority, just before the lookup in the `main` table.
const PRIORITY: u32 = 32_765;
/// The protocol number that marks the drones' rules. No routing daemon uses it.
const PROTOCOL: u8 = 104;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Blackhole {
    pub family: i32,
    pub link: String,
}

impl Blackhole {
    fn encode(&self) -> Body {
        Body([[self.family as u8, 0, 0, 0], [0, 0, 0, FR_ACT_BLACKHOLE], [0; 4]].concat())
            .text(FRA_IIFNAME, &self.link)
            .number(FRA_PRIORITY, PRIORITY)
            .bytes(FRA_PROTOCOL, &[PROTOCOL])
    }

    fn parse(body: Value) -> Option<Self> {
        let get = |kind| body.skip(FIB_RULE_HDR_BYTES)?.attribute(kind);
        let rule = Self { family: (*body.0.first()?).into(), link: get(FRA_IIFNAME)?.text() };
        (get(FRA_PROTOCOL)?.0 == [PROTOCOL]).then_some(rule)
    }
}

pub fn list() -> io::Result<BTreeSet<Blackhole>> {
    let request = request(libc::RTM_GETRULE, DUMP, Body(vec![0; FIB_RULE_HDR_BYTES]));
    let rules = Netlink::open(libc::NETLINK_ROUTE)?.query(&request, Blackhole::parse);
    rules.cannot("list routing rules").map(BTreeSet::from_iter)
}

/// Adds and deletes blackhole rules to match `wanted`. Tolerates another drone doing the same.
pub fn replace(wanted: &BTreeSet<Blackhole>) -> io::Result<()> {
    let socket = Netlink::open(libc::NETLINK_ROUTE)?;
    let present = list()?;
    for rule in wanted.difference(&present) {
        let added = socket.change(&request(libc::RTM_NEWRULE, CREATE, rule.encode()));
        added.tolerate(libc::EEXIST).cannot("add a routing rule")?;
    }
    for rule in present.difference(wanted) {
        let deleted = socket.change(&request(libc::RTM_DELRULE, ACK, rule.encode()));
        deleted.tolerate(libc::ENOENT).cannot("delete a routing rule")?;
    }
    Ok(())
}
