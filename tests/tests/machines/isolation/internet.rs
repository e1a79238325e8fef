//! Machines in network namespaces, around a mock internet.
//!
//! ```text
//!   machine N   wan  203.0.113.(10+N) ── gateway 203.0.113.1, which also has WEB and PRIVATE
//!               eth0 10.231.0.(10+N)  ── the private network of `Network`
//! ```

use super::probe::{PYTHON, script};
use crate::machines::site::{Machine, MachineNetwork, run};
use holdfast_tests::harness::{Namespace, command};
use holdfast_tests::hosts::Network;
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::Signal;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

pub const WEB: &str = "198.51.100.1";
pub const WEB_V6: &str = "2001:db8:2::1";
/// It is also the machines' name server.
pub const DATABASE: &str = "172.20.0.5";
pub const DATABASE_V6: &str = "fd12:3456::5";
/// One address in each range that is not the internet.
pub const PRIVATE: [&str; 5] = [DATABASE, "10.9.0.5", "192.168.7.5", "100.64.7.5", "169.254.7.5"];
/// The ports of [`Machine::serve`].
pub const SERVICE: u16 = 8000;
pub const OTHER_SERVICE: u16 = 8001;
/// It outlasts every test's absence of a drone.
const LEASE: &str = "renew=10s,soft=280s,hard=290s,expiry=330s";

/// While this exists, the test's thread is in the network of the first machine.
pub struct Internet {
    pub gateway: Machine,
    pub net: Network,
    site: MachineNetwork,
    original_network: File,
}

impl Internet {
    /// Holdfast is not set up on the machines yet.
    pub fn with_machines<const N: usize>(names: [&str; N]) -> (Self, [Machine; N]) {
        let site = MachineNetwork::new();
        let net = Network::make(N + 1);
        let mut gateway = place(site.machine("gateway", 0), net.namespace(N), 1);
        gateway.sh("echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad
             ip link add wan address 02:00:00:00:00:01 up type bridge mcast_snooping 0
             ip addr add 203.0.113.1/24 dev wan
             ip addr add 2001:db8:1::1/64 dev wan nodad");
        let remote = format!("{WEB} {WEB_V6} {DATABASE_V6} {}", PRIVATE.join(" "));
        gateway.sh(&format!("for address in {remote}; do ip addr add $address dev lo; done"));
        gateway.serve(&remote);
        gateway.start_mock(&format!("dns {DATABASE}"));
        let original_network = File::open("/proc/thread-self/ns/net").unwrap();
        let internet = Self { gateway, net, site, original_network };
        let machines = std::array::from_fn(|at| internet.attach(names[at], at));
        internet.net.namespace(0).enter().unwrap();
        (internet, machines)
    }

    fn attach(&self, name: &str, at: usize) -> Machine {
        let namespace = self.net.namespace(at);
        self.gateway.sh(&format!(
            "ip link add to-{name} master wan up type veth peer name wan netns {}",
            namespace.name
        ));
        let machine = place(self.site.machine(name, 0), namespace, self.net.addr(at).octets()[3]);
        machine.sh(&format!(
            "ip link set wan up; ip addr add {}/24 dev wan; ip route add default via 203.0.113.1",
            machine.address
        ));
        machine
    }
}

impl Drop for Internet {
    fn drop(&mut self) {
        setns(&self.original_network, CloneFlags::CLONE_NEWNET).unwrap();
    }
}

/// Moves a machine into a namespace. `host` is the last byte of its public address.
fn place(mut machine: Machine, namespace: Namespace, host: u8) -> Machine {
    machine.set_name_server(DATABASE);
    namespace.set_resolv_conf(&machine.dir.join("resolv.conf"));
    machine.namespace = Some(namespace);
    machine.address = [203, 0, 113, host].into();
    // A new namespace inherits this setting, which Docker turns on.
    machine.sh("echo 0 >/proc/sys/net/ipv4/ip_forward");
    machine
}

impl Machine {
    /// A program in this machine's namespace, which it must have.
    pub(super) fn program(&self, path: &str) -> Command {
        command(Path::new(path), Some(self.namespace.as_ref().unwrap()))
    }

    #[track_caller]
    pub(super) fn sh(&self, script: &str) -> String {
        run(self.program("/bin/sh").args(["-ec", script])).expect(script)
    }

    pub(super) fn set_name_server(&self, address: &str) {
        let text = format!("nameserver {address}\noptions timeout:1 attempts:1\n");
        fs::write(self.dir.join("resolv.conf"), text).unwrap();
    }

    /// Runs `probe.py` as a server on these addresses, which are separated by spaces.
    pub(super) fn serve(&mut self, addresses: &str) {
        let mut server = self.program(PYTHON);
        server.arg(script("probe.py"));
        self.spawn("server", server.env("HOST", addresses).env("PORT", format!("{SERVICE} {OTHER_SERVICE}")));
    }

    /// `mocks.py` with these arguments.
    pub(super) fn mock(&self, words: &str) -> Command {
        let mut mock = self.program(PYTHON);
        mock.arg(script("mocks.py")).args(words.split(' '));
        mock
    }

    pub(super) fn start_mock(&mut self, words: &str) {
        self.spawn("mock", &mut self.mock(words));
    }

    /// Starts a cluster here, with a drone in a pool of this machine's name. Returns the join token.
    pub(super) async fn start_cluster(&mut self, flags: &str) -> String {
        let token = self.init(&format!("--pool {} --lease {LEASE} {flags}", self.name));
        self.start();
        self.wait_for_voters(1).await;
        token
    }

    /// The same for a machine that joins.
    pub(super) fn join_cluster(&mut self, token: &str, roles: &str) {
        self.join(token, &format!("--pool {} --roles {roles}", self.name));
        self.start();
    }

    pub(super) fn restart_drone(&mut self, signal: Signal) {
        self.stop("drone", signal);
        self.start_only(&["drone"]);
    }
}
