//! The nftables interface. Rules go through the program `nft`. Per-backend set elements go through netlink,
//! because running `nft` would take longer than the rest of a backend's start.

use super::errors::IoResultExt;
use super::netlink::{ACK, Body, CREATE, DUMP, Netlink, Value, octets, request};
use super::programs;
use crate::config::RunCommand;
use std::io;
use std::net::SocketAddr;

const NFTA_TABLE_NAME: u16 = 1;
const NFTA_GEN_ID: u16 = 1;
const NFTA_SET_ELEM_LIST_TABLE: u16 = 1;
const NFTA_SET_ELEM_LIST_SET: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_LIST_ELEM: u16 = 1;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_SET_ELEM_DATA: u16 = 2;
const NFTA_DATA_VALUE: u16 = 1;
const NFGENMSG_BYTES: usize = 4;

/// Applies a script as one transaction.
pub fn apply(run: RunCommand, script: &str) -> io::Result<()> {
    programs::output(run, "nft", &["--file", "-"], script).map(drop)
}

/// Lists all tables with their handles, and without the elements of sets.
pub fn list(run: RunCommand) -> io::Result<String> {
    programs::output(run, "nft", &["--handle", "--stateless", "--terse", "list", "ruleset"], "")
}

pub fn would_accept(run: RunCommand, script: &str) -> bool {
    programs::output(run, "nft", &["--check", "--file", "-"], script).is_ok()
}

pub fn list_with_counters(run: RunCommand, table: &str) -> io::Result<String> {
    programs::output(run, "nft", &["list", "table", "inet", table], "")
}

#[derive(Debug, Clone, Copy)]
pub enum Datum {
    Port(u16),
    LinkAndPort(u32, u16),
    AddressAndPort(SocketAddr),
}

impl Datum {
    fn encode(self) -> Body {
        // nftables pads each part of a concatenated key to four bytes.
        let with_port = |first: &[u8], port: u16| [first, &port.to_be_bytes(), &[0; 2]].concat();
        let bytes = match self {
            Self::Port(port) => port.to_be_bytes().to_vec(),
            Self::LinkAndPort(link, port) => with_port(&link.to_ne_bytes(), port),
            Self::AddressAndPort(address) => with_port(&octets(address.ip()), address.port()),
        };
        Body::default().bytes(NFTA_DATA_VALUE, &bytes)
    }
}

fn message_kind(message: i32) -> u16 {
    ((libc::NFNL_SUBSYS_NFTABLES << 8) | message) as u16
}

fn header() -> Body {
    Body(vec![libc::NFPROTO_INET as u8, 0, 0, 0])
}

/// A table of the family `inet`. Keep it open: closing the socket can wait tens of milliseconds.
#[derive(Debug)]
pub struct NftTable {
    socket: Netlink,
    name: String,
}

impl NftTable {
    pub fn open(name: &str) -> io::Result<Self> {
        Ok(Self { socket: Netlink::open(libc::NETLINK_NETFILTER)?, name: name.to_owned() })
    }

    /// Returns whether the table exists. Also false if this process may not use nftables.
    pub fn exists(&self) -> bool {
        let body = header().text(NFTA_TABLE_NAME, &self.name);
        self.socket.change(&request(message_kind(libc::NFT_MSG_GETTABLE), ACK, body)).is_ok()
    }

    /// Returns the ruleset's generation, which each transaction in this namespace increments.
    pub fn generation(&self) -> io::Result<Option<u32>> {
        let request = request(message_kind(libc::NFT_MSG_GETGEN), ACK, header());
        let ids =
            self.socket.query(&request, |body| body.skip(NFGENMSG_BYTES)?.attribute(NFTA_GEN_ID)?.number());
        Ok(ids.cannot("query nftables")?.pop().map(u32::from_be))
    }

    fn set_header(&self, set: &str) -> Body {
        header().text(NFTA_SET_ELEM_LIST_TABLE, &self.name).text(NFTA_SET_ELEM_LIST_SET, set)
    }

    /// Lists a set whose keys are [`Datum::LinkAndPort`].
    pub fn links_and_ports(&self, set: &str) -> io::Result<Vec<(u32, u16)>> {
        let parse_key = |element: Value| {
            let key = element.attribute(NFTA_SET_ELEM_KEY)?.attribute(NFTA_DATA_VALUE)?;
            Some((key.number()?, u16::from_be(key.skip(4)?.short()?)))
        };
        let request = request(message_kind(libc::NFT_MSG_GETSETELEM), DUMP, self.set_header(set));
        let pages = self.socket.query(&request, |body| {
            let elements = body.skip(NFGENMSG_BYTES)?.attribute(NFTA_SET_ELEM_LIST_ELEMENTS)?;
            Some(elements.attributes().filter_map(|(_, element)| parse_key(element)).collect::<Vec<_>>())
        });
        Ok(pages.cannot(format_args!("list the set {set}"))?.concat())
    }

    pub fn insert(&self, set: &str, key: Datum, value: Option<Datum>) -> io::Result<()> {
        let mut element = Body::default().nested(NFTA_SET_ELEM_KEY, key.encode());
        if let Some(value) = value {
            element = element.nested(NFTA_SET_ELEM_DATA, value.encode());
        }
        self.commit(libc::NFT_MSG_NEWSETELEM, CREATE, set, element)
    }

    pub fn remove(&self, set: &str, key: Datum) -> io::Result<()> {
        let element = Body::default().nested(NFTA_SET_ELEM_KEY, key.encode());
        self.commit(libc::NFT_MSG_DELSETELEM, ACK, set, element)
    }

    fn commit(&self, message: i32, flags: i32, set: &str, element: Body) -> io::Result<()> {
        let body = self
            .set_header(set)
            .nested(NFTA_SET_ELEM_LIST_ELEMENTS, Body::default().nested(NFTA_LIST_ELEM, element));
        let marker =
            |kind: i32| request(kind as u16, 0, Body(vec![0, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u8]));
        let change = request(message_kind(message), flags, body);
        self.socket
            .change(&[marker(libc::NFNL_MSG_BATCH_BEGIN), change, marker(libc::NFNL_MSG_BATCH_END)].concat())
    }
}
