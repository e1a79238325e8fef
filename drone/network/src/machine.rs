//! Maintains the drone's rules and settings in the machine's namespace, and repairs other programs' changes.

use crate::attachment::Attachment;
use crate::config::{NetworkConfig, RunCommand};
use crate::dns::Resolvers;
use crate::firewall_probe;
use crate::firewalls::{self, Accepts};
use crate::forwarding::{self, Forwarding};
use crate::kernel::blackholes::{self, Blackhole};
use crate::kernel::conntrack::Conntrack;
use crate::kernel::links::{LOOPBACK, Link, LinkAddress, Links};
use crate::kernel::namespace;
use crate::kernel::nftables::{self, Datum, NftTable};
use crate::layout::{Layout, NAME_PREFIX, machine_name, trunk_name};
use crate::rules::listing::{self, ListedTable};
use crate::rules::machine::{self as rules, MachineFacts};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use tracing::warn;

#[derive(Debug)]
pub struct Machine {
    pub links: Links,
    pub conntrack: Conntrack,
    layout: Layout,
    run: RunCommand,
    ips: BTreeSet<IpAddr>,
    table: NftTable,
    state: Mutex<TableState>,
    /// The last logged error from adding accept rules, for each kind of firewall.
    firewall_errors: Mutex<BTreeMap<&'static str, String>>,
    /// The tables that refused our accept rules at the last connectivity test, and the problem that it found.
    tested_firewall: Mutex<(String, Option<String>)>,
}

#[derive(Debug, Default)]
struct TableState {
    facts: MachineFacts,
    ports: BTreeMap<u16, SocketAddr>,
    /// Our nftables table as last loaded, or `None` if it may be out of date and must be reloaded.
    loaded: Option<LoadedTable>,
    /// Counts the loads of the nftables table, to recognise an `nft` listing from before the last load.
    loads: u64,
    /// The expected nftables generation. If the kernel's matches, no other program has changed the ruleset.
    generation: Option<u32>,
}

#[derive(Debug)]
struct LoadedTable {
    rule_count: usize,
    /// The table's nftables handle, once listed. It changes if another program recreates the table, as by
    /// restoring a saved ruleset.
    handle: Option<u64>,
}

impl TableState {
    fn record_port_change(&mut self, result: io::Result<()>) {
        match result {
            Ok(()) => self.generation = self.generation.map(|generation| generation.wrapping_add(1)),
            Err(_) => self.loaded = None,
        }
    }

    fn verify(&mut self, listed: Option<&ListedTable>) -> bool {
        let (Some(loaded), Some(listed)) = (&mut self.loaded, listed) else { return false };
        loaded.handle = loaded.handle.or(listed.handle);
        loaded.handle == listed.handle && loaded.rule_count == listed.rule_count()
    }
}

impl Machine {
    /// Opens the kernel interfaces. Nothing is changed before the first [`Self::follow`].
    pub fn new(config: &NetworkConfig, layout: Layout, attachments: &[Attachment]) -> io::Result<Self> {
        let ports =
            attachments.iter().map(|attachment| (attachment.address.port(), attachment.inner())).collect();
        Ok(Self {
            links: Links::open()?,
            conntrack: Conntrack::open()?,
            layout,
            run: config.run,
            ips: attachments.iter().map(|attachment| attachment.address.ip()).chain([config.ip]).collect(),
            table: NftTable::open(&machine_name(layout.id))?,
            state: Mutex::new(TableState { ports, ..TableState::default() }),
            firewall_errors: Mutex::default(),
            tested_firewall: Mutex::default(),
        })
    }

    pub fn publish(&self, attachment: &Attachment) -> io::Result<()> {
        let port = attachment.address.port();
        let inner = attachment.inner();
        let mut state = self.state.lock();
        state.ports.insert(port, inner);
        let map = rules::port_map(inner.ip());
        let inserted = self.table.insert(&map, Datum::Port(port), Some(Datum::AddressAndPort(inner)));
        state.record_port_change(inserted);
        if state.loaded.is_none() { self.load(&mut state) } else { Ok(()) }
    }

    /// Removes a port's NAT mapping. On failure, the next [`Self::repair_ruleset`] reloads the table.
    pub fn unpublish(&self, port: u16) {
        let mut state = self.state.lock();
        if let Some(inner) = state.ports.remove(&port) {
            state.record_port_change(self.table.remove(&rules::port_map(inner.ip()), Datum::Port(port)));
        }
    }

    fn load(&self, state: &mut TableState) -> io::Result<()> {
        state.loaded = None;
        state.loads += 1;
        let script = rules::table(&self.layout, &state.facts, &state.ports);
        nftables::apply(self.run, &script)?;
        let rule_count = listing::parse(&script).iter().map(ListedTable::rule_count).sum();
        state.loaded = Some(LoadedTable { rule_count, handle: None });
        // Delete connections tracked while the NAT table was missing, or their retries would get no NAT.
        self.conntrack.delete(|flow| {
            !flow.is_translated && !flow.has_reply && self.layout.backend_of(flow.client).is_some()
        })
    }

    /// Updates our nftables table and IP forwarding to match the machine's links, addresses and resolvers.
    pub fn follow(&self, addresses: &[LinkAddress], resolvers: &Resolvers) -> io::Result<()> {
        let links = self.links.list()?;
        let facts = self.facts(&links, addresses, resolvers)?;
        {
            let mut state = self.state.lock();
            if state.facts != facts || state.loaded.is_none() {
                state.facts = facts.clone();
                self.load(&mut state)?;
            }
        }
        blackholes::replace(&wanted_blackholes(&facts, &links, addresses))?;
        // Enable IP forwarding last, once the rules above keep it from forwarding other programs' traffic.
        if facts.restricts_ipv6 {
            forwarding::enable_ipv6(&links)?;
        }
        links
            .iter()
            .filter(|link| facts.restricted_links.contains(&link.name))
            .try_for_each(forwarding::enable_ipv4)
    }

    fn facts(
        &self,
        links: &[Link],
        addresses: &[LinkAddress],
        resolvers: &Resolvers,
    ) -> io::Result<MachineFacts> {
        let with_ipv4: BTreeSet<u32> = addresses
            .iter()
            .filter(|address| address.network.addr().is_ipv4())
            .map(|address| address.link)
            .collect();
        let mut restricted_links = Vec::new();
        for link in links.iter().filter(|link| leads_to_others(link)) {
            match forwarding::ipv4(link)? {
                Forwarding::Off if with_ipv4.contains(&link.index) => {
                    restricted_links.push(link.name.clone())
                }
                Forwarding::ForDrones => restricted_links.push(link.name.clone()),
                Forwarding::Off | Forwarding::ForAll => {}
            }
        }
        let is_local =
            |ip: &IpAddr| ip.is_loopback() || addresses.iter().any(|own| own.network.addr() == *ip);
        Ok(MachineFacts {
            ips: self.ips.clone(),
            foreign_ips: self.ips.iter().copied().filter(|ip| !is_local(ip)).collect(),
            nameservers: resolvers.translations(&self.layout),
            restricted_links,
            restricts_ipv6: match forwarding::ipv6()? {
                Forwarding::Off => self.layout.has_ipv6,
                Forwarding::ForDrones => true,
                Forwarding::ForAll => false,
            },
            bridges: links.iter().filter_map(|link| Some((link.name.clone(), link.bridge_mac?))).collect(),
        })
    }

    /// Restores our table and the accept rules in other tables. Cheap unless the ruleset has changed.
    pub fn repair_ruleset(&self) -> io::Result<()> {
        let loads = {
            let mut state = self.state.lock();
            let generation = self.table.generation()?;
            if state.generation == generation && state.loaded.is_some() {
                return Ok(());
            }
            state.generation = generation;
            state.loads
        };
        self.verify_ruleset(loads).inspect_err(|_| self.state.lock().generation = None)
    }

    fn verify_ruleset(&self, loads: u64) -> io::Result<()> {
        // List without the lock, so that backends can start while a large ruleset is read.
        let text = nftables::list(self.run)?;
        let tables = listing::parse(&text);
        let name = machine_name(self.layout.id);
        {
            let mut state = self.state.lock();
            if state.loads == loads && !state.verify(tables.iter().find(|table| table.name == name)) {
                self.load(&mut state)?;
                warn!(
                    table = name,
                    "restored the nftables table, which another program had changed or removed"
                );
            }
        }
        let opened = firewalls::update_nftables(self.run, &tables, Accepts::Present);
        let refusing = if opened.is_err() { firewalls::refusing(self.run, &tables) } else { Vec::new() };
        self.log_firewall("nftables", opened);
        self.test_firewall(&refusing);
        delete_orphaned_tables(self.run, &self.links, &tables)
    }

    /// Probes whether the tables that refuse our accept rules block backends. Skips the probe if those tables
    /// are unchanged, because each probe alters the ruleset.
    fn test_firewall(&self, refusing: &[&ListedTable]) {
        let rules = format!("{refusing:?}");
        if self.tested_firewall.lock().0 == rules {
            return;
        }
        let names = Vec::from_iter(refusing.iter().map(|table| table.name));
        let [source, _] = self.layout.probe_sources();
        let problem =
            firewall_probe::problem(self.run, &names, !self.layout.id, source).unwrap_or_else(|error| {
                warn!(%error, "cannot test whether the firewall lets backends out");
                None
            });
        *self.tested_firewall.lock() = (rules, problem);
    }

    /// Returns which firewall blocks backends from the internet, and how to fix it.
    pub fn firewall_problem(&self) -> Option<String> {
        self.tested_firewall.lock().1.clone()
    }

    pub fn repair_legacy_firewall(&self) {
        self.log_firewall("iptables-legacy", firewalls::update_legacy(self.run, Accepts::Present));
    }

    /// Logs a new failure to add accept rules. It is not fatal, since the operator may have added their own.
    fn log_firewall(&self, firewall: &'static str, result: io::Result<()>) {
        if let Err(error) = result
            && self.firewall_errors.lock().insert(firewall, error.to_string()) != Some(error.to_string())
        {
            warn!(firewall, %error, "cannot open the firewall for backends: allow the links {NAME_PREFIX}* in it");
        }
    }
}

/// Returns routing rules that drop forwarded traffic other than the backends'. Our nftables table drops it
/// too. Both are needed: a ruleset flush removes the table, and systemd-networkd removes the routing rules.
fn wanted_blackholes(facts: &MachineFacts, links: &[Link], addresses: &[LinkAddress]) -> BTreeSet<Blackhole> {
    let is_routable_ipv6 = |ip| matches!(ip, IpAddr::V6(ip) if !ip.is_unicast_link_local());
    let with_ipv6: BTreeSet<u32> =
        addresses.iter().filter(|own| is_routable_ipv6(own.network.addr())).map(|own| own.link).collect();
    let mut wanted = BTreeSet::new();
    for link in links.iter().filter(|link| leads_to_others(link)) {
        if facts.restricted_links.contains(&link.name) {
            wanted.insert(Blackhole { family: libc::AF_INET, link: link.name.clone() });
        }
        if facts.restricts_ipv6 && with_ipv6.contains(&link.index) {
            wanted.insert(Blackhole { family: libc::AF_INET6, link: link.name.clone() });
        }
    }
    wanted
}

fn leads_to_others(link: &Link) -> bool {
    link.index != LOOPBACK && !link.name.starts_with(NAME_PREFIX)
}

/// Deletes the nftables tables of drones that are gone, which is the case if their `hfnet-` link is missing.
/// A starting drone is safe from this, because it creates its link before its table.
fn delete_orphaned_tables(run: RunCommand, links: &Links, tables: &[ListedTable]) -> io::Result<()> {
    for table in tables.iter().filter(|table| table.family == "inet") {
        let id = table.name.strip_prefix(NAME_PREFIX).and_then(|id| u32::from_str_radix(id, 16).ok());
        if id.is_some() && links.find(table.name)?.is_none() {
            nftables::apply(run, &rules::delete(table.name))?;
        }
    }
    Ok(())
}

/// Removes any network state that the drone `id` left on the machine. It must have no isolated backend.
pub fn remove_leftovers(id: u32, run: RunCommand) -> io::Result<()> {
    let has_table = NftTable::open(&machine_name(id)).is_ok_and(|table| table.exists());
    // Check the blackhole routing rules too, since only they survive an nftables flush.
    if has_table || blackholes::list().is_ok_and(|rules| !rules.is_empty()) {
        remove(id, run)
    } else {
        Ok(())
    }
}

/// Removes a drone's links and table. The machine's last drone also removes the shared rules and settings.
pub fn remove(id: u32, run: RunCommand) -> io::Result<()> {
    let _lock = namespace::lock()?;
    let links = Links::open()?;
    links.delete(&machine_name(id))?;
    links.delete(&trunk_name(id))?;
    let text = nftables::list(run)?;
    let tables = listing::parse(&text);
    let remaining = links.list()?;
    if remaining.iter().any(|link| link.name.starts_with(NAME_PREFIX)) {
        return delete_orphaned_tables(run, &links, &tables);
    }
    forwarding::disable(&remaining)?;
    blackholes::replace(&BTreeSet::new())?;
    delete_orphaned_tables(run, &links, &tables)?;
    firewalls::update_nftables(run, &tables, Accepts::Absent)?;
    firewalls::update_legacy(run, Accepts::Absent)
}
