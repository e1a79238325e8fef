//! Enables IP forwarding on the machine, and detects whether another program wants it too.
//!
//! The kernel treats any sysctl value but 0 as "on". Drones write 2, and drop other forwarded traffic while
//! the value is 2. An operator or Docker writes 1, which lifts that restriction. So no state file is needed.

use crate::kernel::links::Link;
use crate::kernel::sysctl;
use std::io;

const OFF: &str = "0";
const FOR_DRONES: &str = "2";
/// The IPv6 forwarding switch for all links. A link's own setting only selects host or router behaviour.
const IPV6: &str = "ipv6/conf/all/forwarding";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Forwarding {
    Off,
    ForDrones,
    ForAll,
}

fn ipv4_setting(link: &Link) -> String {
    format!("ipv4/conf/{}/forwarding", link.name)
}

fn read(setting: &str) -> io::Result<Forwarding> {
    Ok(match sysctl::get(setting)?.as_deref() {
        None | Some(OFF) => Forwarding::Off,
        Some(FOR_DRONES) => Forwarding::ForDrones,
        Some(_) => Forwarding::ForAll,
    })
}

pub fn ipv4(link: &Link) -> io::Result<Forwarding> {
    read(&ipv4_setting(link))
}

pub fn ipv6() -> io::Result<Forwarding> {
    read(IPV6)
}

pub fn enable_ipv4(link: &Link) -> io::Result<()> {
    if ipv4(link)? == Forwarding::Off {
        sysctl::set(&ipv4_setting(link), FOR_DRONES)?;
    }
    Ok(())
}

/// Enables IPv6 forwarding, which puts every link in router mode, and then reverts each link's mode. Sets
/// `accept_ra` to 2 meanwhile, or the kernel would delete the routes learned from router advertisements.
pub fn enable_ipv6(links: &[Link]) -> io::Result<()> {
    if ipv6()? != Forwarding::Off {
        return Ok(());
    }
    let mut to_restore = Vec::new();
    for name in links.iter().map(|link| link.name.as_str()).chain(["default"]) {
        let forwarding = format!("ipv6/conf/{name}/forwarding");
        let accept_ra = format!("ipv6/conf/{name}/accept_ra");
        if sysctl::is(&forwarding, OFF)? {
            to_restore.push((forwarding, OFF));
            if sysctl::is(&accept_ra, "1")? {
                sysctl::set(&accept_ra, "2")?;
                to_restore.push((accept_ra, "1"));
            }
        }
    }
    sysctl::set(IPV6, FOR_DRONES)?;
    to_restore.iter().try_for_each(|(setting, value)| sysctl::set(setting, value))
}

/// Turns off each IP forwarding sysctl that has the drones' value, 2. Another program's value is left alone.
pub fn disable(links: &[Link]) -> io::Result<()> {
    for setting in links.iter().map(ipv4_setting).chain([IPV6.to_owned()]) {
        if read(&setting)? == Forwarding::ForDrones {
            sysctl::set(&setting, OFF)?;
        }
    }
    Ok(())
}
