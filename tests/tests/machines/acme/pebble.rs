//! Pebble and `services.py`, in a network of namespaces that has no way out.

use crate::machines::site::{CLUSTER, Machine, MachineNetwork, PROXY_PORT, run};
use holdfast_tests::harness::{LONG, binary, command, wait_slowly};
use holdfast_tests::hosts::Network;
use nix::sys::signal::Signal;
use serde_json::json;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The CA refuses this name.
pub const BLOCKED: &str = "blocked.test";
const SERVICES: &str = include_str!("services.py");

pub struct Pebble {
    pub machine: Machine,
    _net: Network,
    pub site: MachineNetwork,
}

impl Pebble {
    /// The cluster's name leads to the first of the machines, on which Holdfast is not set up yet.
    pub async fn with_machines<const N: usize>() -> (Self, [Machine; N]) {
        let site = MachineNetwork::new();
        let net = Network::make(N + 1);
        let resolv_conf = site.dir.path().join("resolv.conf");
        fs::write(&resolv_conf, format!("nameserver {}\n", net.addr(N))).unwrap();
        let place = |at: usize| {
            let mut machine = site.machine(&format!("m{at}"), 0);
            machine.address = net.addr(at).into();
            machine.namespace.insert(net.namespace(at)).set_resolv_conf(&resolv_conf);
            machine
        };
        let machines: [Machine; N] = std::array::from_fn(place);
        let mut pebble = Self { machine: place(N), _net: net, site };
        let address = pebble.machine.address;
        run(pebble.program(binary("holdfast")).args(["certs", &address.to_string(), "--dir", "."])).unwrap();
        let config = json!({"pebble": {
            "listenAddress": ":14000",
            "managementListenAddress": ":15000",
            "certificate": format!("{address}.pem"),
            "privateKey": format!("{address}-key.pem"),
            "httpPort": 80,
            "domainBlocklist": [BLOCKED],
        }});
        fs::write(pebble.path("pebble.json"), config.to_string()).unwrap();
        fs::create_dir(pebble.path("zone")).unwrap();
        pebble.point(CLUSTER, machines[0].address);
        let mut services = pebble.program("/usr/bin/python3");
        pebble.machine.spawn("services", services.args(["-c", SERVICES, &address.to_string()]));
        pebble.start().await;
        (pebble, machines)
    }

    async fn start(&mut self) {
        let address = self.machine.address;
        let mut pebble = self.program("pebble");
        pebble.args(["-config", "pebble.json", "-strict"]);
        self.machine.spawn("pebble", pebble.env("PEBBLE_VA_NOSLEEP", "1").env("PEBBLE_WFE_NONCEREJECT", "0"));
        wait_slowly("Pebble", LONG, async || {
            self.curl(&format!("--fail --cacert ca.pem -o root.pem https://{address}:15000/roots/0"))?;
            self.curl(&format!("--fail --cacert ca.pem {}", self.directory()))
        })
        .await;
    }

    /// Pebble forgets its accounts, and makes a new root.
    pub async fn restart(&mut self) {
        self.machine.stop("pebble", Signal::SIGKILL);
        self.start().await;
    }

    pub fn directory(&self) -> String {
        format!("https://{}/dir", self.machine.address)
    }

    /// A file in the working directory of `services.py`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.machine.dir.join(name)
    }

    pub fn point(&self, name: &str, address: IpAddr) {
        fs::write(self.path("zone").join(name), address.to_string()).unwrap();
    }

    /// `new` or `renewal` for each order of a name.
    pub fn orders(&self, name: &str) -> Vec<String> {
        let orders = fs::read_to_string(self.path("orders")).unwrap_or_default();
        orders.lines().filter_map(|line| line.strip_suffix(&format!(" {name}"))).map(str::to_owned).collect()
    }

    /// Starts a machine's proxy, and its controller with trust in Pebble's HTTPS.
    pub fn boot(&self, machine: &mut Machine) {
        let mut controller = machine.unit("controller").unwrap();
        machine.spawn("controller", controller.env("SSL_CERT_FILE", self.path("ca.pem")));
        machine.start_only(&["proxy"]);
    }

    /// Waits until curl accepts a proxy's certificate for a name with Pebble's root, and returns the chain.
    pub async fn served(&self, proxy: &Machine, name: &str) -> String {
        let server = proxy.at(PROXY_PORT);
        let words =
            format!("--cacert root.pem --connect-to ::{server} -o /dev/null -w %{{certs}} https://{name}/");
        let chain = wait_slowly(&format!("{name} at {server}"), 2 * LONG, async || self.curl(&words)).await;
        assert!(chain.contains("BEGIN CERTIFICATE"), "{chain}");
        chain
    }

    pub fn curl(&self, words: &str) -> Result<String, String> {
        let mut curl = self.program("curl");
        run(curl.args(["--disable", "-sS", "--max-time", "20", "--noproxy", "*"]).args(words.split(' ')))
    }

    fn program(&self, path: impl AsRef<Path>) -> Command {
        let mut program = command(path.as_ref(), self.machine.namespace.as_ref());
        program.current_dir(&self.machine.dir);
        program
    }
}
