//! Allocates ports for backends.

use holdfast_api::LeaseConfig;
use holdfast_api::drone::RoutedPorts;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

/// The ports to choose from. A chosen port is unbound until its backend listens, so the range avoids the
/// kernel's ephemeral ports (32768 to 60999 by default) and Kubernetes' node ports (from 30000).
const PREFERRED: Range<u16> = 20_000..30_000;
/// How many ports of [`PREFERRED`] to try in each of two rounds, before letting the kernel pick one. The
/// first round skips recently used ports, and the second accepts any free port.
const PREFERRED_ATTEMPTS_MAX: u32 = 100;
/// Attempts at a kernel-chosen port. The kernel may offer a port that a backend has not bound yet.
const ATTEMPTS_MAX: u32 = 100;
/// Extra delay before a port is reused, while its backend's end is reported to controllers and proxies.
const REPORT_TIME: Duration = Duration::from_secs(10);

/// Held while a port is tested, and while a child is started. Between fork and exec the child would inherit
/// the test's socket, and keep the port busy when its backend tries to listen.
static TRIAL: Mutex<()> = Mutex::new(());

/// Runs `start`, which spawns a child process, while no port is being tested.
pub(crate) fn with_port_lock<T>(start: impl FnOnce() -> T) -> T {
    let _no_trial = TRIAL.lock();
    start()
}

/// Reserves `port` against other drones in this network namespace, with an abstract socket that vanishes with
/// the drone. Fails with `AddrInUse` if another drone has reserved it.
fn claim(port: u16) -> io::Result<UnixDatagram> {
    let name = std::os::unix::net::SocketAddr::from_abstract_name(format!("holdfast-drone/port/{port}"))?;
    UnixDatagram::bind_addr(&name)
}

/// Returns the address to listen on to be reached at `ip`: the wildcard if this machine lacks `ip` (NAT).
pub(crate) fn own_ip(ip: IpAddr) -> IpAddr {
    match TcpListener::bind((ip, 0)) {
        Err(e) if e.kind() == io::ErrorKind::AddrNotAvailable => wildcard_like(ip),
        _ => ip,
    }
}

pub(crate) fn wildcard_like(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

#[derive(Debug)]
enum Owner {
    /// The port belongs to a backend that has not ended.
    Backend { _claim: Option<UnixDatagram> },
    /// The port's backend ended at this instant. The duration is the reuse delay that its key's ttl requires.
    Ended(Instant, Duration),
}

/// The allocator of backends' ports.
///
/// A proxy that cannot reach the controllers uses a stale route for the length of a lease. An ended backend's
/// port has a cooldown of that length, so that the next backend does not get its requests, unless ports are
/// running out. The controllers report the ports of earlier drones at this address.
#[derive(Debug)]
pub struct Ports {
    ip: IpAddr,
    preferred: Range<u16>,
    owners: HashMap<u16, Owner>,
    /// The default cooldown of an ended backend's port.
    reuse_after: Duration,
}

impl Ports {
    pub fn new(ip: IpAddr) -> Self {
        let mut ports =
            Self { ip, preferred: PREFERRED, owners: HashMap::new(), reuse_after: Duration::ZERO };
        ports.set_lease(&LeaseConfig::default());
        ports
    }

    /// Sets the default cooldown from the cluster's lease, which is how long proxies use a route.
    pub fn set_lease(&mut self, lease: &LeaseConfig) {
        self.reuse_after = Duration::from_millis(lease.expiry_ms) + REPORT_TIME;
    }

    /// Returns true if no backend has `port`, and its last backend ended at least `within` ago and the port's
    /// own cooldown is over. A `within` of zero skips both time checks.
    fn is_unused(&self, port: u16, within: Duration) -> bool {
        match self.owners.get(&port) {
            None => true,
            Some(Owner::Backend { .. }) => false,
            Some(Owner::Ended(at, own)) => within.is_zero() || at.elapsed() >= within.max(*own),
        }
    }

    pub fn take(&mut self) -> io::Result<SocketAddr> {
        for attempt in 0..2 * PREFERRED_ATTEMPTS_MAX {
            let within = if attempt < PREFERRED_ATTEMPTS_MAX { self.reuse_after } else { Duration::ZERO };
            let port = rand::random_range(self.preferred.clone());
            if self.is_unused(port, within)
                && let Ok(claim) = claim(port)
                && self.try_bind(port).is_ok()
            {
                self.owners.insert(port, Owner::Backend { _claim: Some(claim) });
                return Ok(SocketAddr::new(self.ip, port));
            }
        }
        for _ in 0..ATTEMPTS_MAX {
            let port = self.try_bind(0)?;
            if self.is_unused(port, Duration::ZERO)
                && let Ok(claim) = claim(port)
            {
                self.owners.insert(port, Owner::Backend { _claim: Some(claim) });
                return Ok(SocketAddr::new(self.ip, port));
            }
        }
        Err(io::Error::new(io::ErrorKind::AddrInUse, "no free port found"))
    }

    /// Test-binds `port`, or any port if it is 0, and returns the port that was bound.
    fn try_bind(&self, port: u16) -> io::Result<u16> {
        with_port_lock(|| {
            let bound = match TcpListener::bind((self.ip, port)) {
                // Behind NAT, the backends' IP is not on any local interface, so test the wildcard address.
                Err(e) if e.kind() == io::ErrorKind::AddrNotAvailable => {
                    TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))
                }
                bound => bound,
            };
            Ok(bound?.local_addr()?.port())
        })
    }

    /// Marks the port of an inherited backend as in use.
    pub fn keep(&mut self, address: SocketAddr) {
        // Ignore a failure to reserve the port against other drones: the previous drone may hold the
        // reservation until it exits, and the backend already listens on the port.
        let claim = claim(address.port()).ok();
        self.owners.insert(address.port(), Owner::Backend { _claim: claim });
    }

    /// Releases an ended backend's port and starts its cooldown. `own` is set if its key has a custom ttl.
    pub fn release(&mut self, address: SocketAddr, own: Option<LeaseConfig>) {
        self.owners.remove(&address.port());
        self.start_cooldown(address, own);
    }

    /// Delays the reuse of a former backend's port, unless another backend has it. Never shortens a cooldown.
    /// `own` is the lease of the backend's key, if that has a custom ttl.
    pub(crate) fn start_cooldown(&mut self, address: SocketAddr, own: Option<LeaseConfig>) {
        let rest = own.map_or(Duration::ZERO, |lease| Duration::from_millis(lease.expiry_ms) + REPORT_TIME);
        self.extend_cooldown(address.port(), rest);
    }

    /// Delays the reuse of the ports to which, as the controllers report, proxies may still route. This
    /// covers backends that this drone does not know, such as those of an earlier drone at its address.
    pub(crate) fn start_routed_cooldown(&mut self, RoutedPorts { ports, routed_ms }: RoutedPorts) {
        let rest = Duration::from_millis(routed_ms).saturating_add(REPORT_TIME);
        ports.into_iter().for_each(|port| self.extend_cooldown(port, rest));
    }

    fn extend_cooldown(&mut self, port: u16, rest: Duration) {
        let rest = match self.owners.get(&port) {
            Some(Owner::Backend { .. }) => return,
            Some(Owner::Ended(at, other)) => rest.max(other.saturating_sub(at.elapsed())),
            None => rest,
        };
        self.owners.insert(port, Owner::Ended(Instant::now(), rest));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;
    use std::process::{Command, Stdio};
    use std::sync::atomic::{AtomicBool, Ordering};

    const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    /// Ports from 30000 to 31999 are used by no real drone, no other test and no outgoing connection.
    const FEW: Range<u16> = 31_010..31_020;

    #[test]
    fn an_address_that_the_machine_does_not_have_is_reached_by_any() {
        for (ip, own) in [("127.0.0.1", "127.0.0.1"), ("192.0.2.1", "0.0.0.0"), ("2001:db8::1", "::")] {
            assert_eq!(own_ip(ip.parse().unwrap()).to_string(), own);
        }
    }

    #[test]
    fn no_port_is_given_twice() {
        let mut ports = Ports::new(HERE);
        let given: HashSet<SocketAddr> = (0..200).map(|_| ports.take().unwrap()).collect();
        assert_eq!(given.len(), 200);
        // None that an outgoing connection could take before the backend listens.
        assert!(given.iter().all(|address| PREFERRED.contains(&address.port())));
    }

    /// A proxy that is cut off from the controllers still leads to the first backend.
    #[test]
    fn a_released_port_is_not_given_while_a_proxy_may_lead_to_it() {
        let mut ports = Ports { preferred: 30_000..31_000, ..Ports::new(HERE) };
        let released: HashSet<SocketAddr> = (0..100).map(|_| ports.take().unwrap()).collect();
        released.iter().for_each(|address| ports.release(*address, None));
        assert!((0..100).all(|_| !released.contains(&ports.take().unwrap())));
        // Unless there is no other.
        let mut one = Ports { preferred: 31_000..31_001, ..Ports::new(HERE) };
        let only = one.take().unwrap();
        one.release(only, None);
        assert_eq!(one.take().unwrap(), only);
    }

    #[test]
    fn two_drones_of_one_machine_never_choose_the_same_port() {
        let few = || Ports { preferred: FEW, reuse_after: Duration::ZERO, ..Ports::new(HERE) };
        let mut one = few();
        let mut other = few();
        for _ in 0..5 {
            let taken = one.take().unwrap();
            for _ in 0..20 {
                let others = other.take().unwrap();
                assert_ne!(others, taken);
                other.release(others, None);
            }
        }
        let taken = one.take().unwrap();
        one.release(taken, None);
        // A drone that adopts a backend keeps its port from the others too.
        other.keep(taken);
        assert!((0..20).all(|_| one.take().unwrap() != taken));
    }

    #[test]
    fn a_backend_can_listen_at_once_while_other_children_are_started() {
        let over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    while !over.load(Ordering::Relaxed) {
                        let mut command = Command::new("true");
                        command.stdin(Stdio::null());
                        let child = with_port_lock(|| command.spawn());
                        assert!(child.unwrap().wait().unwrap().success());
                    }
                });
            }
            let mut ports = Ports::new(HERE);
            let refused: Vec<io::Error> = (0..3_000)
                .filter_map(|_| {
                    let address = ports.take().unwrap();
                    let listening = TcpListener::bind(address);
                    ports.release(address, None);
                    listening.err()
                })
                .collect();
            over.store(true, Ordering::Relaxed);
            assert!(refused.is_empty(), "{} of 3000: {:?}", refused.len(), refused[0]);
        });
    }
}
