//! The addresses and link by which one backend is attached to the network.

use crate::layout::in_family_of;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attachment {
    /// The address that proxies connect to.
    pub address: SocketAddr,
    pub inner_port: u16,
    pub ipv4: Ipv4Addr,
    pub ipv6: Option<Ipv6Addr>,
    /// The index of the backend's link in the router namespace. The kernel does not reuse indices.
    pub(crate) link: u32,
    /// The link's group, which selects its outbound rules.
    pub(crate) group: u32,
}

impl Attachment {
    /// Returns where connections to `address` arrive in the backend's namespace.
    pub fn inner(&self) -> SocketAddr {
        SocketAddr::new(in_family_of(self.address.ip(), self.ipv4), self.inner_port)
    }
}
