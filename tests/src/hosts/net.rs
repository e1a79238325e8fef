//! A network of hosts: one network namespace for each, joined by a switch in this process.
//!
//! ```text
//!   hf<pid>-<n>-h0 (eth0 10.231.0.10) ──┐
//!   hf<pid>-<n>-h1 (eth0 10.231.0.11) ──┼── switch: each line can be cut, lossy, late or slow
//!   …                                   │
//!   hf<pid>-<n>-net (eth0 10.231.0.1) ──┘   its lines are always whole
//! ```
//!
//! Nothing of it is in the machine's own namespace, so networks of tests that run at the same time have the same addresses
//! and never meet. A cut line loses what is sent: the sender sees silence, as on a broken wire.

use super::line::{Line, Lines};
use super::switch::{DEVICE, HostIndexes, Switch, open_device};
use crate::harness::{NAMESPACES, Namespace};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Where system programs live that are not in every user's PATH.
const SBIN: [&str; 3] = ["/usr/local/sbin", "/usr/sbin", "/sbin"];
/// The address at which [`Network::listener`] listens.
const LISTENER: Ipv4Addr = Ipv4Addr::new(10, 231, 0, 1);
/// The same for [`Network::public_listener`]. The switch delivers by the last byte alone.
const PUBLIC_LISTENER: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
/// The last byte of the first host's address.
const FIRST_HOST: u8 = 10;
/// Looks at whether killed processes are gone, before their namespace is deleted.
const GONE_LOOKS: u32 = 200;

fn make_namespace(name: &str) -> Result<Namespace, String> {
    ip(&["netns", "add", name])?;
    Namespace::open(name).map_err(|error| format!("opening the namespace {name}: {error}"))
}

fn listen_in(namespace: Namespace, addr: (Ipv4Addr, u16)) -> TcpListener {
    let listening = std::thread::spawn(move || {
        namespace.enter()?;
        TcpListener::bind(addr)
    });
    listening.join().expect("no panic").expect("a listener in a namespace")
}

/// A network namespace for each host, and the switch between them. Removed when dropped, with every process in it.
#[derive(Debug)]
pub struct Network {
    /// Of the hosts, and at last that of [`Self::listener`].
    namespaces: Namespaces,
    switch: Switch,
}

/// Namespaces that are removed when this is dropped, with every process in them.
#[derive(Debug, Default)]
struct Namespaces(Vec<Namespace>);

impl Drop for Namespaces {
    fn drop(&mut self) {
        for namespace in &self.0 {
            remove(&namespace.name);
        }
    }
}

/// The program `ip`, which lives in a directory that is not in every user's PATH.
fn ip_program() -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain(SBIN.iter().map(PathBuf::from));
    dirs.map(|dir| dir.join("ip")).find(|path| path.is_file()).unwrap_or_else(|| PathBuf::from("ip"))
}

pub(super) fn ip(args: &[&str]) -> Result<String, String> {
    let line = || format!("ip {}", args.join(" "));
    let output = Command::new(ip_program()).args(args).output().map_err(|e| format!("{}: {e}", line()))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(format!("{}: {}", line(), String::from_utf8_lossy(&output.stderr).trim()))
    }
}

/// The address of the host at this place.
fn host_addr(at: usize) -> Ipv4Addr {
    let host = u8::try_from(at).ok().and_then(|at| at.checked_add(FIRST_HOST)).expect("at most 245 hosts");
    Ipv4Addr::new(10, 231, 0, host)
}

/// Ends every process in a namespace, and deletes it. Errors are of no use: it may be gone, or another test deletes it.
fn remove(name: &str) {
    kill_all_in(name);
    let _ = ip(&["netns", "del", name]);
}

fn kill_all_in(name: &str) {
    for _ in 0..GONE_LOOKS {
        let pids = ip(&["netns", "pids", name]).unwrap_or_default();
        let pids: Vec<i32> = pids.split_whitespace().filter_map(|pid| pid.parse().ok()).collect();
        // Never this process itself.
        let others: Vec<i32> =
            pids.into_iter().filter(|pid| pid.cast_unsigned() != std::process::id()).collect();
        if others.is_empty() {
            break;
        }
        for pid in others {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// The names of our namespaces, with the process that made each.
fn made_by() -> Vec<(String, u32)> {
    let Ok(entries) = std::fs::read_dir(NAMESPACES) else { return Vec::new() };
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let maker = |name: &str| name.strip_prefix("hf")?.split_once('-')?.0.parse().ok();
    names.filter_map(|name| Some((maker(&name)?, name))).map(|(pid, name)| (name, pid)).collect()
}

/// Removes what a test left that was killed: namespaces named after a process that is gone.
fn remove_stale() {
    let is_gone = |pid: u32| !Path::new("/proc").join(pid.to_string()).exists();
    made_by().into_iter().filter(|(_, pid)| is_gone(*pid)).for_each(|(name, _)| remove(&name));
}

/// Removes the networks of a process that has ended, with every process that is left in them.
pub fn remove_networks_of(ended: u32) {
    made_by().into_iter().filter(|(_, pid)| *pid == ended).for_each(|(name, _)| remove(&name));
}

impl Network {
    /// Makes a network of so many hosts. Panics, with what to do, where namespaces cannot be made.
    pub fn make(hosts: usize) -> Self {
        static NETWORKS: AtomicU32 = AtomicU32::new(0);
        remove_stale();
        let number = NETWORKS.fetch_add(1, Ordering::Relaxed);
        let prefix = format!("hf{}-{number}", std::process::id());
        Self::build(&prefix, hosts).unwrap_or_else(|problem| {
            panic!(
                "a network of namespaces cannot be made: {problem}\nTests on hosts of their own need the right to make \
                 network namespaces and TAP devices (run them as root, in a container with --privileged) and the program \
                 ip (.ci/prerequisites.sh test)"
            )
        })
    }

    fn build(prefix: &str, hosts: usize) -> Result<Self, String> {
        let named = (0..hosts).map(|at| (format!("{prefix}-h{at}"), host_addr(at)));
        let named = named.chain([(format!("{prefix}-net"), LISTENER)]);
        let mut namespaces = Namespaces::default();
        let mut devices = Vec::new();
        let mut indexes = HostIndexes::new();
        for (at, (name, addr)) in named.enumerate() {
            let namespace = make_namespace(&name)?;
            namespaces.0.push(namespace.clone());
            devices.push(open_device(&namespace).map_err(|error| format!("a TAP device: {error}"))?);
            indexes.insert(addr.octets()[3], at);
            ip(&["-n", &name, "addr", "add", &format!("{addr}/24"), "dev", DEVICE])?;
            ip(&["-n", &name, "link", "set", DEVICE, "up"])?;
            ip(&["-n", &name, "link", "set", "lo", "up"])?;
        }
        Ok(Self { namespaces, switch: Switch::start(devices, indexes) })
    }

    /// The address of a host.
    pub fn addr(&self, at: usize) -> Ipv4Addr {
        host_addr(at)
    }

    /// The namespace of a host.
    pub fn namespace(&self, at: usize) -> Namespace {
        self.namespaces.0[at].clone()
    }

    /// A listener that every host reaches, whatever lines between hosts are cut.
    pub fn listener(&self) -> TcpListener {
        let namespace = self.namespaces.0.last().cloned().expect("a network that was made");
        listen_in(namespace, (LISTENER, 0))
    }

    /// As [`Self::listener`], at an address that isolated backends take for the internet.
    pub fn public_listener(&self) -> TcpListener {
        let (own, hosts) = self.namespaces.0.split_last().expect("a network that was made");
        let address = PUBLIC_LISTENER.to_string();
        ip(&["-n", &own.name, "addr", "replace", &address, "dev", DEVICE]).expect("a public address");
        for host in hosts {
            ip(&["-n", &host.name, "route", "replace", &address, "dev", DEVICE]).expect("a route");
        }
        listen_in(own.clone(), (PUBLIC_LISTENER, 0))
    }

    /// A listener on a host.
    pub fn listener_at(&self, at: usize, port: u16) -> TcpListener {
        listen_in(self.namespace(at), (self.addr(at), port))
    }

    /// Replaces all faults of lines by these.
    pub fn set_lines(&self, lines: Lines) {
        *self.switch.lines() = lines;
    }

    /// Nothing from `from` arrives at `to` any more.
    pub fn block(&self, from: usize, to: usize) {
        self.switch.lines().insert((from, to), Line::CUT);
    }

    /// Takes [`Self::block`] back.
    pub fn unblock(&self, from: usize, to: usize) {
        self.switch.lines().remove(&(from, to));
    }

    /// Cuts the line between two hosts, or joins it again.
    pub fn set_line(&self, a: usize, b: usize, joined: bool) {
        for (from, to) in [(a, b), (b, a)] {
            if joined { self.unblock(from, to) } else { self.block(from, to) }
        }
    }

    /// Cuts the lines between a host and all other hosts.
    pub fn cut_off(&self, at: usize) {
        let others = (0..self.namespaces.0.len() - 1).filter(|other| *other != at);
        others.for_each(|other| self.set_line(at, other, false));
    }

    /// Cuts a host off and then kills every process on it, so that no peer sees a connection close.
    pub fn power_off(&self, at: usize) {
        self.cut_off(at);
        kill_all_in(&self.namespaces.0[at].name);
    }

    /// Makes every line whole.
    pub fn heal(&self) {
        self.switch.lines().clear();
    }

    /// Sets the MTU of all hosts. Connections that are open keep their segment size.
    pub fn set_mtu(&self, bytes: u32) {
        for namespace in &self.namespaces.0 {
            let set = ip(&["-n", &namespace.name, "link", "set", DEVICE, "mtu", &bytes.to_string()]);
            set.unwrap_or_else(|problem| panic!("{problem}"));
        }
    }
}
