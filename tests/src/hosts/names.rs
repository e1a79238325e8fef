//! Names for the controllers, and a name server that can be slow, silent or out of date.
//!
//! The server listens on the loopback device of each host, whose processes get a `resolv.conf` of their own. Each controller has
//! one name for its API and one for its peer address. The latter is in a second subnet, where it can move while the test's own
//! clients keep reaching the API by its IP address.

use super::fleet::Hosts;
use super::host::{HTTP_PORT, PEER_PORT};
use super::net::ip;
use super::switch::DEVICE;
use crate::harness::Namespace;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

const SERVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 53);
/// A lookup at a silent server fails after this many seconds.
const LOOKUP_TIMEOUT_S: u32 = 10;
/// Time between two checks whether the server was dropped.
const POLL: Duration = Duration::from_millis(200);
const HEADER_BYTES: usize = 12;
const TYPE_A: [u8; 2] = [0, 1];

#[derive(Debug, Default)]
struct Zone {
    records: BTreeMap<String, Vec<Ipv4Addr>>,
    /// Of each response; none are sent without it.
    delay: Option<Duration>,
}

impl Zone {
    /// The response to a query with one question.
    fn respond(&self, query: &[u8]) -> Option<Vec<u8>> {
        let (mut labels, mut at) = (Vec::new(), HEADER_BYTES);
        while let length @ 1.. = usize::from(*query.get(at)?) {
            labels.push(String::from_utf8_lossy(query.get(at + 1..=at + length)?));
            at += 1 + length;
        }
        let (question, records) = (query.get(HEADER_BYTES..at + 5)?, self.records.get(&labels.join(".")));
        let addresses = records.filter(|_| query[at + 1..at + 3] == TYPE_A).map_or(&[][..], Vec::as_slice);
        let code = if records.is_some() { 0 } else { 3 };
        let header = [query[0], query[1], 0x81, 0x80 | code, 0, 1, 0, addresses.len() as u8, 0, 0, 0, 0];
        let mut response = [&header[..], question].concat();
        for address in addresses {
            // The name of the question, type A, class IN, a TTL of 30 s, and four bytes.
            response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 30, 0, 4]);
            response.extend(address.octets());
        }
        Some(response)
    }
}

fn serve(socket: UdpSocket, zone: &Weak<Mutex<Zone>>) {
    let (socket, mut query) = (Arc::new(socket), [0; 512]);
    while let Some(zone) = zone.upgrade() {
        let Ok((length, client)) = socket.recv_from(&mut query) else { continue };
        let zone = zone.lock();
        if let Some((response, delay)) = zone.respond(&query[..length]).zip(zone.delay) {
            let socket = Arc::clone(&socket);
            thread::spawn(move || {
                thread::sleep(delay);
                let _ = socket.send_to(&response, client);
            });
        }
    }
}

fn bind_in(namespace: Namespace) -> UdpSocket {
    let binding = thread::spawn(move || {
        namespace.enter()?;
        let socket = UdpSocket::bind((SERVER, 53))?;
        socket.set_read_timeout(Some(POLL)).map(|()| socket)
    });
    binding.join().expect("no panic").expect("a name server in a namespace")
}

fn api_name(at: usize) -> String {
    format!("api-{at}.holdfast.test")
}

fn peer_name(at: usize) -> String {
    format!("peer-{at}.holdfast.test")
}

/// Adds or deletes a host's address in the subnet of the peers.
fn change_address(hosts: &Hosts, at: usize, verb: &str, address: Ipv4Addr) {
    let (namespace, address) = (hosts.net.namespace(at).name, format!("{address}/16"));
    ip(&["-n", &namespace, "addr", verb, &address, "dev", DEVICE]).unwrap_or_else(|why| panic!("{why}"));
}

/// The name server of a cluster. It stops when it is dropped.
#[derive(Debug)]
pub struct NameServer {
    zone: Arc<Mutex<Zone>>,
    /// Where each controller's peer address really is.
    peers: Vec<Ipv4Addr>,
}

impl NameServer {
    /// Has controllers and drones use names from their next start on. It responds at once until it is told otherwise.
    pub fn start(hosts: &mut Hosts) -> Self {
        let zone = Arc::new(Mutex::new(Zone { delay: Some(Duration::ZERO), ..Zone::default() }));
        let conf = hosts.dir().join("resolv.conf");
        let text = format!("nameserver {SERVER}\noptions timeout:{LOOKUP_TIMEOUT_S} attempts:1\n");
        std::fs::write(&conf, text).expect("a resolv.conf");
        for host in hosts.members.iter().chain(&hosts.drones) {
            let namespace = hosts.net.namespace(host.at);
            namespace.set_resolv_conf(&conf);
            let (socket, zone) = (bind_in(namespace), Arc::downgrade(&zone));
            thread::spawn(move || serve(socket, &zone));
        }
        let mut server = Self { zone, peers: Vec::new() };
        for at in 0..hosts.members.len() {
            // The switch delivers by the last byte alone.
            let peer = Ipv4Addr::new(10, 232, 0, hosts.net.addr(at).octets()[3]);
            change_address(hosts, at, "add", peer);
            server.peers.push(peer);
            server.set_api(at, vec![hosts.net.addr(at)]);
            let host = &mut hosts.members[at];
            host.peer_host = peer_name(at);
            host.process.set_flag("--peer-listen", &format!("0.0.0.0:{PEER_PORT}"));
            host.process.set_flag("--advertise-url", &Self::url(at));
        }
        let urls: Vec<String> = (0..hosts.members.len()).map(Self::url).collect();
        hosts.drones.iter_mut().for_each(|drone| drone.process.set_flag("--controller", &urls.join(",")));
        server.catch_up();
        server
    }

    /// The URL of a controller, by name.
    pub fn url(at: usize) -> String {
        format!("http://{}:{HTTP_PORT}", api_name(at))
    }

    /// Sets the addresses of the name in [`Self::url`].
    pub fn set_api(&self, at: usize, addresses: Vec<Ipv4Addr>) {
        self.zone.lock().records.insert(api_name(at), addresses);
    }

    /// Delays the responses to all further queries.
    pub fn slow_down(&self, delay: Duration) {
        self.zone.lock().delay = Some(delay);
    }

    /// Ignores all further queries.
    pub fn fall_silent(&self) {
        self.zone.lock().delay = None;
    }

    /// Kills these controllers and starts them at new peer addresses, as when pods are replaced. Their old addresses lose all
    /// packets, and remain in the responses until [`Self::catch_up`].
    pub fn move_members(&mut self, hosts: &mut Hosts, members: &[usize]) {
        for &at in members {
            hosts.members[at].process.kill9();
            let [a, b, moves, host] = self.peers[at].octets();
            change_address(hosts, at, "del", self.peers[at]);
            self.peers[at] = Ipv4Addr::new(a, b, moves + 1, host);
            change_address(hosts, at, "add", self.peers[at]);
        }
        hosts.start(members);
    }

    /// Responds with the current peer addresses from now on.
    pub fn catch_up(&self) {
        let current = self.peers.iter().enumerate().map(|(at, peer)| (peer_name(at), vec![*peer]));
        self.zone.lock().records.extend(current);
    }
}
