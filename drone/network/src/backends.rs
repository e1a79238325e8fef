//! The lifecycle of a backend's address and link: spare, attached, retired, and free again.

use crate::addresses::AddressPool;
use crate::attachment::Attachment;
use crate::config::{Destination, Outbound};
use crate::kernel::conntrack::Flow;
use crate::layout::{Layout, ipv6_of};
use crate::machine::Machine;
use crate::router::Router;
use crate::rules::router::{self as rules, GROUP_CLOSED, GROUP_INTERNET};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::warn;

/// How many network namespaces are prepared ahead. Once they run out, each backend start creates its own.
const SPARES: usize = 8;
/// How long a link outlives its backend, so that the kernel can deliver the backend's last bytes.
const LINGER: Duration = Duration::from_secs(3);
/// Once this many egress allowlists are loaded into nftables, a new list replaces an unused one.
const EGRESS_LISTS_CACHED: usize = 256;

/// A backend's link in the router namespace, and the backend's address.
#[derive(Debug, Clone, Copy)]
pub struct BackendLink {
    ip: Ipv4Addr,
    index: u32,
}

#[derive(Debug, Default)]
struct Attached {
    by_port: BTreeMap<u16, Attachment>,
    /// The egress allowlists that this process has loaded into nftables, keyed by link group.
    egress_lists: BTreeMap<u32, Vec<Destination>>,
}

/// The backends' addresses and links. Of its locks, only `attached` is ever held during a kernel call.
#[derive(Debug)]
pub struct Backends {
    layout: Layout,
    router: Arc<Router>,
    machine: Arc<Machine>,
    addresses: Mutex<AddressPool>,
    spares: Mutex<VecDeque<(BackendLink, OwnedFd)>>,
    attached: Mutex<Attached>,
    released: Mutex<Vec<Attachment>>,
    retired: Mutex<BTreeMap<Ipv4Addr, Instant>>,
}

impl Backends {
    /// Adopts the links that [`Router::recover`] has `found`.
    pub fn new(
        layout: Layout,
        router: Arc<Router>,
        machine: Arc<Machine>,
        found: &BTreeMap<Ipv4Addr, Option<Attachment>>,
    ) -> io::Result<Self> {
        let by_port =
            found.values().flatten().map(|attachment| (attachment.address.port(), *attachment)).collect();
        let unused = found.iter().filter(|(_, attachment)| attachment.is_none());
        let backends = Self {
            layout,
            router,
            machine,
            addresses: Mutex::new(AddressPool::new(layout.backends(), found.keys().copied().collect())),
            spares: Mutex::default(),
            attached: Mutex::new(Attached { by_port, ..Attached::default() }),
            released: Mutex::default(),
            retired: Mutex::new(unused.map(|(ip, _)| (*ip, Instant::now())).collect()),
        };
        backends.delete_flows(|ip| !found.contains_key(&ip))?;
        Ok(backends)
    }

    pub fn attachments(&self) -> Vec<Attachment> {
        self.attached.lock().by_port.values().copied().collect()
    }

    fn take_address(&self) -> io::Result<Ipv4Addr> {
        let subnet = self.layout.subnet;
        let ip = self.addresses.lock().take();
        ip.ok_or_else(|| {
            io::Error::other(format!("no address is free in {subnet}: set a larger --backend-subnet"))
        })
    }

    fn new_namespace(&self) -> io::Result<(BackendLink, OwnedFd)> {
        let ip = self.take_address()?;
        let (index, namespace) = self.router.add_namespace(ip).inspect_err(|_| self.retire(ip))?;
        Ok((BackendLink { ip, index }, namespace))
    }

    pub fn take_namespace(&self) -> io::Result<(BackendLink, OwnedFd)> {
        let spare = self.spares.lock().pop_front();
        spare.map_or_else(|| self.new_namespace(), Ok)
    }

    pub fn new_container_link(&self) -> io::Result<BackendLink> {
        let ip = self.take_address()?;
        Ok(BackendLink { ip, index: self.router.add_container_link(ip).inspect_err(|_| self.retire(ip))? })
    }

    pub fn is_short_of_spares(&self) -> bool {
        self.spares.lock().len() < SPARES / 2
    }

    pub fn prepare_spares(&self) -> io::Result<()> {
        let ready = self.spares.lock().len();
        for _ in ready..SPARES {
            let spare = self.new_namespace()?;
            self.spares.lock().push_back(spare);
        }
        Ok(())
    }

    pub fn attach(
        &self,
        link: BackendLink,
        address: SocketAddr,
        inner_port: u16,
        outbound: &Outbound,
    ) -> io::Result<Attachment> {
        let mut attached = self.attached.lock();
        // Detach any earlier backend on the same port: releases run in the background, and may be pending.
        self.detach(&mut attached, address.port());
        let attachment = Attachment {
            address,
            inner_port,
            ipv4: link.ip,
            ipv6: self.layout.has_ipv6.then(|| ipv6_of(link.ip)),
            link: link.index,
            group: self.group_for(&mut attached, outbound).inspect_err(|_| self.retire(link.ip))?,
        };
        attached.by_port.insert(address.port(), attachment);
        let opened = self.router.attach(&attachment).and_then(|()| self.machine.publish(&attachment));
        opened.inspect_err(|_| self.detach(&mut attached, address.port()))?;
        Ok(attachment)
    }

    /// Returns the interface group for a backend's link. The firewall selects outbound rules by that number,
    /// so this loads the rules for `outbound` if needed. Equal allowlists share one group.
    fn group_for(&self, attached: &mut Attached, outbound: &Outbound) -> io::Result<u32> {
        let list = match outbound {
            Outbound::Nothing => return Ok(GROUP_CLOSED),
            Outbound::Internet(list) if list.is_empty() => return Ok(GROUP_INTERNET),
            Outbound::Internet(list) => list,
        };
        if let Some((group, _)) = attached.egress_lists.iter().find(|(_, loaded)| *loaded == list) {
            return Ok(*group);
        }
        let mut taken: BTreeSet<u32> = attached.by_port.values().map(|attachment| attachment.group).collect();
        if attached.egress_lists.len() < EGRESS_LISTS_CACHED {
            taken.extend(attached.egress_lists.keys());
        }
        let mut group = GROUP_INTERNET + 1;
        while taken.contains(&group) {
            group += 1;
        }
        attached.egress_lists.remove(&group);
        self.router.apply(&rules::egress(group, list))?;
        attached.egress_lists.insert(group, list.clone());
        Ok(group)
    }

    pub fn release(&self, attachment: Attachment) {
        self.released.lock().push(attachment);
    }

    pub fn detach_released(&self) {
        let released = std::mem::take(&mut *self.released.lock());
        for attachment in released {
            let mut attached = self.attached.lock();
            if attached.by_port.get(&attachment.address.port()) == Some(&attachment) {
                self.detach(&mut attached, attachment.address.port());
            }
        }
    }

    fn detach(&self, attached: &mut Attached, port: u16) {
        let Some(attachment) = attached.by_port.remove(&port) else { return };
        self.machine.unpublish(port);
        if let Err(error) = self.router.detach(&attachment) {
            warn!(%error, port, "cannot close the link of an ended backend before it is deleted");
        }
        self.retire(attachment.ipv4);
    }

    fn retire(&self, ip: Ipv4Addr) {
        self.retired.lock().insert(ip, Instant::now());
    }

    /// Frees ended backends' addresses, after deleting their links and their stale conntrack entries.
    pub fn remove_retired(&self) -> io::Result<()> {
        let due: BTreeSet<Ipv4Addr> = self
            .retired
            .lock()
            .iter()
            .filter(|(_, since)| since.elapsed() >= LINGER)
            .map(|(ip, _)| *ip)
            .collect();
        if due.is_empty() {
            return Ok(());
        }
        self.router.delete_links(&due)?;
        self.delete_flows(|ip| due.contains(&ip))?;
        for ip in due {
            self.retired.lock().remove(&ip);
            self.addresses.lock().free(ip);
        }
        Ok(())
    }

    fn delete_flows(&self, has_ended: impl Fn(Ipv4Addr) -> bool) -> io::Result<()> {
        let is_stale = |flow: Flow| {
            [flow.client, flow.server].into_iter().filter_map(|ip| self.layout.backend_of(ip)).any(&has_ended)
        };
        self.machine.conntrack.delete(is_stale)?;
        self.router.conntrack.delete(is_stale)
    }
}
