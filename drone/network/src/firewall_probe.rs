//! Tests whether the machine's firewalls let a backend's connection to the internet through.
//!
//! A scratch namespace, linked to the machine like the router namespace, connects to an address reserved for
//! documentation. A temporary table counts and drops the packets after the forward hook, so none gets out.

use crate::config::RunCommand;
use crate::forwarding;
use crate::kernel::links::{Links, VethEnd};
use crate::kernel::{namespace, nftables};
use crate::layout::{NAME_PREFIX, mac_of, machine_name};
use crate::rules::machine::delete;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

const TARGET: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 254);
const PORT: u16 = 443;
const INNER_LINK: &str = "probe";
const MTU: u32 = 1280;
/// The number of connection attempts. A new link can take a second to carry packets.
const ATTEMPTS: u32 = 12;
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);

/// Sends test packets towards the internet, and returns advice if the default-deny nftables `tables` block
/// them. `source` must be an unused address. `id` names the temporary link, so it must be no drone's id.
pub fn problem(run: RunCommand, tables: &[&str], id: u32, source: Ipv4Addr) -> io::Result<Option<String>> {
    // Check for a route by connecting a UDP socket, which sends nothing.
    let has_route =
        || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|it| it.connect((TARGET, PORT))).is_ok();
    if tables.is_empty() || !has_route() || passes(run, &machine_name(id), source)? {
        return Ok(None);
    }
    let remedy = if tables.contains(&"firewalld") {
        format!(
            "run `firewall-cmd --zone=trusted --add-interface='{NAME_PREFIX}+'`, and again with --permanent"
        )
    } else {
        format!("let it accept what the links {NAME_PREFIX}* send")
    };
    Ok(Some(format!(
        "the firewall {} keeps isolated backends from the internet: {remedy}",
        tables.join(", ")
    )))
}

fn passes(run: RunCommand, name: &str, source: Ipv4Addr) -> io::Result<bool> {
    let links = Links::open()?;
    let probed = probe(run, &links, name, source);
    // If this cleanup fails, a drone deletes the temporary nftables table once the link `name` is gone.
    let removed = links.delete(name).and_then(|()| nftables::apply(run, &delete(name)));
    probed.and_then(|has_passed| removed.map(|()| has_passed))
}

fn probe(run: RunCommand, links: &Links, name: &str, source: Ipv4Addr) -> io::Result<bool> {
    let inside = namespace::run_in_new(namespace::current)?;
    let outer = VethEnd { name, mac: mac_of(TARGET) };
    links.add_veth(outer, VethEnd { name: INNER_LINK, mac: mac_of(source) }, &inside, MTU)?;
    let link = links.set_up(name)?;
    links.add_neighbour(link, source.into(), mac_of(source))?;
    // Add a route to `source` to the `local` table, which is consulted first. Otherwise the kernel's reverse
    // path filter would find the drone's subnet route there, and drop the probe's packets.
    links.add_route(libc::RT_TABLE_LOCAL, link, IpAddr::from(source).into(), None)?;
    links.find(name)?.iter().try_for_each(forwarding::enable_ipv4)?;
    let chain = format!("type filter hook postrouting priority filter; ip saddr {source} counter drop;");
    nftables::apply(run, &format!("table inet {name} {{ chain probe {{ {chain} }}; }}\n"))?;
    namespace::run_in(&inside, || {
        let links = Links::open()?;
        let link = links.set_up(INNER_LINK)?;
        links.add_address(link, source.into())?;
        links.add_neighbour(link, TARGET.into(), mac_of(TARGET))
    })?;
    for _ in 0..ATTEMPTS {
        namespace::run_in(&inside, || {
            // The connect always fails. If it was rejected at once, sleep to keep the attempts spaced.
            let failed = TcpStream::connect_timeout(&SocketAddr::from((TARGET, PORT)), ATTEMPT_TIMEOUT).err();
            if failed.is_some_and(|error| error.kind() != io::ErrorKind::TimedOut) {
                std::thread::sleep(ATTEMPT_TIMEOUT);
            }
            Ok(())
        })?;
        if !nftables::list_with_counters(run, name)?.contains("packets 0 ") {
            return Ok(true);
        }
    }
    Ok(false)
}
