//! Polls backends' TCP connections in the kernel's tables. [`crate::probes::usage`] decides which count.
//!
//! A connection that opens and closes between polls is seen only in `TIME_WAIT`, if the backend closed first.
//!
//! For a container, the tables of its own network namespace (`/proc/{pid}/net`) are read, by its inner port,
//! since remote clients arrive by NAT and are not in the host's tables. Connections that a proxy inside the
//! container keeps open count too. An isolated process is polled the same way.
//!
//! To list one namespace's connections, the kernel walks a hash table that all namespaces share, which takes milliseconds even
//! if it is empty. So a container's tables are scanned only when its TCP counters, which take microseconds, show a change.

use crate::probes::usage::{ProbeLog, Socket, Usage};
use holdfast_agent::{PortActivity, ScanTarget};
use holdfast_sockets::SocketDiag;
use parking_lot::Mutex;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, BufRead, BufReader, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::debug;

pub const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time budget for reading TCP tables in one poll. Beyond it, recently used backends are assumed to be busy.
const SCANS_BUDGET: Duration = Duration::from_millis(50);
/// A draining backend counts as busy for this long after a connection closes. Otherwise a series of short
/// connections could look idle to a poll that falls between two of them.
const BETWEEN_POLLS_MS: u64 = 100;
/// Maximum number of rows read from one table. A scan of a larger table fails.
const ROWS_MAX: usize = 4_000_000;
/// How long the kernel lists a closed connection (`TCP_TIMEWAIT_LEN`).
const TIME_WAIT_MS: u64 = 60_000;
/// The length of a timer tick in the kernel's tables (`USER_HZ` is 100 everywhere).
const TICK_MS: u64 = 10;
/// With this much unread input the receive window may be full, and then a client's FIN never arrives.
const UNREAD_BYTES_STALLED: u64 = 16 * 1024;

const ESTABLISHED: u8 = 0x01;
const TIME_WAIT: u8 = 0x06;
const CLOSE_WAIT: u8 = 0x08;
const LISTEN: u8 = 0x0A;

/// Parses a row of `/proc/net/tcp` or `tcp6` (`sl local_address rem_address st tx:rx tr:when …`) into its
/// local port and socket. Returns `None` for the heading and for listening sockets.
fn row(line: &str) -> Option<(u16, Socket)> {
    let hex = |text| u64::from_str_radix(text, 16).ok();
    let mut fields = line.split_ascii_whitespace().skip(1);
    let port = u16::from_str_radix(fields.next()?.rsplit_once(':')?.1, 16).ok()?;
    let peer = fields.next()?;
    let state = u8::from_str_radix(fields.next()?, 16).ok()?;
    let (unsent, unread) = fields.next()?.split_once(':')?;
    let id = |unread: Option<&str>| BuildHasherDefault::<DefaultHasher>::new().hash_one((peer, unread));
    let socket = match state {
        ESTABLISHED | CLOSE_WAIT if hex(unsent)? > 0 => Socket::Open(id(None)),
        ESTABLISHED if hex(unread)? < UNREAD_BYTES_STALLED => Socket::Open(id(None)),
        ESTABLISHED | CLOSE_WAIT => Socket::Stalled(id(Some(unread))),
        TIME_WAIT => {
            // Skip a row whose `TIME_WAIT` timer is at 0. It may linger for seconds, so its age is unknown.
            let left = hex(fields.next()?.split_once(':')?.1).filter(|left| *left > 0)?;
            Socket::Closed { ago_ms: TIME_WAIT_MS.saturating_sub(left.saturating_mul(TICK_MS)) }
        }
        LISTEN => return None,
        _ => Socket::Changing,
    };
    Some((port, socket))
}

/// Returns the local address in a table row, if the socket listens on `port`.
fn listener(line: &str, port: u16) -> Option<IpAddr> {
    let mut fields = line.split_ascii_whitespace().skip(1);
    let local = socket_address(fields.next()?)?;
    let state = u8::from_str_radix(fields.nth(1)?, 16).ok()?;
    (local.port() == port && state == LISTEN).then_some(local.ip())
}

fn socket_address(field: &str) -> Option<SocketAddr> {
    let (address, port) = field.rsplit_once(':')?;
    Some(SocketAddr::new(ip_address(address)?, u16::from_str_radix(port, 16).ok()?))
}

fn ip_address(address: &str) -> Option<IpAddr> {
    // The address is printed as 32-bit words in native byte order.
    let word =
        |at: usize| u32::from_str_radix(address.get(8 * at..8 * at + 8)?, 16).ok().map(u32::to_ne_bytes);
    if address.len() == 8 {
        return word(0).map(IpAddr::from);
    }
    let words = [word(0)?, word(1)?, word(2)?, word(3)?];
    <[u8; 16]>::try_from(words.as_flattened()).ok().map(|bytes| IpAddr::from(bytes).to_canonical())
}

/// Returns the addresses that have a listener on the target's port. Reads the TCP tables, so it blocks.
pub fn listeners(target: ScanTarget) -> io::Result<Vec<IpAddr>> {
    let mut found = Vec::new();
    for table in tables(target.pid) {
        for line in table?.lines().take(ROWS_MAX) {
            found.extend(listener(&line?, target.port));
        }
    }
    Ok(found)
}

/// Lazily opens the IPv4 and IPv6 TCP tables of a network namespace.
fn tables(pid: Option<i32>) -> impl Iterator<Item = io::Result<BufReader<std::fs::File>>> {
    ["tcp", "tcp6"].into_iter().filter_map(move |table| match std::fs::File::open(net_of(pid).join(table)) {
        // The kernel has no IPv6.
        Err(error) if error.kind() == ErrorKind::NotFound && table == "tcp6" => None,
        opened => Some(opened.map(BufReader::new)),
    })
}

/// Returns the `/proc` network directory of process `pid`, or of this process.
fn net_of(pid: Option<i32>) -> PathBuf {
    pid.map_or_else(|| PathBuf::from("/proc/net"), |pid| format!("/proc/{pid}/net").into())
}

/// Adds the sockets in `table` to their port's entry in `sockets`, if it has one. `bytes_acked` returns how
/// many bytes the client has acknowledged, given the row of a stalled connection.
fn add(
    mut table: impl BufRead,
    sockets: &mut HashMap<u16, Vec<Socket>>,
    bytes_acked: impl Fn(&str) -> Option<u64>,
) -> io::Result<()> {
    let mut line = String::new();
    for _ in 0..ROWS_MAX {
        line.clear();
        if table.read_line(&mut line)? == 0 {
            return Ok(());
        }
        if let Some((port, socket)) = row(&line)
            && let Some(sockets) = sockets.get_mut(&port)
        {
            sockets.push(match socket {
                // Mix the acknowledged byte count into the socket's id, so that a write shows as a change. A
                // small write is acknowledged too quickly to appear in the send queue.
                Socket::Stalled(id) => Socket::Stalled(id.wrapping_add(bytes_acked(&line).unwrap_or(0))),
                other => other,
            });
        }
    }
    Err(io::Error::other(format!("more than {ROWS_MAX} connections")))
}

/// Reads both TCP tables of a network namespace once for all `ports`. Blocks for milliseconds.
fn scan(pid: Option<i32>, ports: impl Iterator<Item = u16>) -> io::Result<HashMap<u16, Vec<Socket>>> {
    let net = net_of(pid);
    let diag = LazyCell::new(|| {
        SocketDiag::open(pid)
            .inspect_err(|error| debug!("cannot open sock_diag in {}: {error}", net.display()))
            .ok()
    });
    let bytes_acked = |line: &str| {
        let mut addresses = line.split_ascii_whitespace().skip(1).map_while(socket_address);
        diag.as_ref()?.bytes_acked(addresses.next()?, addresses.next()?)
    };
    let mut sockets = ports.map(|port| (port, Vec::new())).collect();
    for table in tables(pid) {
        add(table?, &mut sockets, bytes_acked)?;
    }
    Ok(sockets)
}

/// A network namespace's TCP counters, for IPv4 and IPv6 together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Counters {
    /// Total incoming connections so far.
    accepted: u64,
    /// Connections that are established now, in either direction.
    established: u64,
}

impl Counters {
    /// Parses `net/snmp`, which has a line of names and a line of values for each protocol.
    fn parse(snmp: &str) -> Option<Self> {
        let mut lines = snmp.lines().filter_map(|line| line.strip_prefix("Tcp: "));
        let columns = lines.next()?.split(' ').zip(lines.next()?.split(' '));
        let value = |name| columns.clone().find(|(column, _)| *column == name)?.1.parse().ok();
        Some(Self { accepted: value("PassiveOpens")?, established: value("CurrEstab")? })
    }
}

#[derive(Debug)]
pub struct Polled {
    token: u64,
    target: ScanTarget,
    pub probes: ProbeLog,
    /// The TCP counters before the last scan of the tables, not counting probes, and that scan's result.
    last: Mutex<(Option<Counters>, Usage)>,
}

impl Polled {
    pub fn new(token: u64, target: ScanTarget) -> Self {
        Self { token, target, probes: ProbeLog::default(), last: Mutex::default() }
    }

    /// Returns the backend's activity if a scan can be skipped. `scans_took` is this poll's scan time so far.
    fn without_scan(&self, counters: Counters, scans_took: Duration) -> Option<PortActivity> {
        let (last, usage) = &*self.last.lock();
        let now = Instant::now();
        match usage.unchanged(now) {
            Some(seen) if *last == Some(counters) => Some(seen),
            _ if scans_took >= SCANS_BUDGET => usage.still_in_use(now),
            _ => None,
        }
    }
}

/// Polls `backends` for [`holdfast_agent::Input::Connections`], with one scan per namespace at most. Blocks.
pub fn poll(backends: &BTreeMap<String, Arc<Polled>>) -> Vec<(String, u64, Option<PortActivity>)> {
    let mut namespaces: BTreeMap<Option<i32>, Vec<(&String, &Polled)>> = BTreeMap::new();
    for (id, polled) in backends {
        namespaces.entry(polled.target.pid).or_default().push((id, polled));
    }
    let mut found = Vec::with_capacity(backends.len());
    let mut scans_took = Duration::ZERO;
    for (pid, backends) in namespaces {
        let net = net_of(pid);
        let mut counters = None;
        // Unchanged TCP counters make a scan needless, but only a private namespace's ever stay unchanged.
        if let (Some(_), [(id, polled)]) = (pid, backends.as_slice()) {
            let read = std::fs::read_to_string(net.join("snmp")).ok().and_then(|snmp| Counters::parse(&snmp));
            counters = read
                .map(|all| Counters { accepted: all.accepted.wrapping_sub(polled.probes.count()), ..all });
            if let Some(seen) = counters.and_then(|counters| polled.without_scan(counters, scans_took)) {
                found.push(((*id).clone(), polled.token, Some(seen)));
                continue;
            }
        }
        let begun = Instant::now();
        let scanned = scan(pid, backends.iter().map(|(_, polled)| polled.target.port))
            .inspect_err(|error| debug!("cannot scan the connections in {}: {error}", net.display()))
            .ok();
        let during = begun..Instant::now();
        scans_took += begun.elapsed();
        for (id, polled) in backends {
            let sockets = scanned.as_ref().and_then(|scanned| scanned.get(&polled.target.port));
            let (last, usage) = &mut *polled.last.lock();
            *last = sockets.and(counters);
            let seen = sockets.map(|sockets| usage.scanned(sockets, &during, &polled.probes.recent()));
            found.push((id.clone(), polled.token, seen));
        }
    }
    found
}

/// Returns the backends that certainly have no connection. A connection closed only by the backend still
/// counts, since its client may be reading the response. Blocks, like [`scan`].
pub fn quiet_backends(mut backends: Vec<(String, ScanTarget)>) -> BTreeSet<String> {
    let is_over = |socket: &Socket| matches!(socket, Socket::Closed { ago_ms: BETWEEN_POLLS_MS.. });
    let mut quiet = BTreeSet::new();
    backends.sort_by_key(|(_, target)| target.pid);
    for neighbours in backends.chunk_by(|(_, a), (_, b)| a.pid == b.pid) {
        let pid = neighbours.first().and_then(|(_, target)| target.pid);
        let scanned = scan(pid, neighbours.iter().map(|(_, target)| target.port))
            .inspect_err(|error| debug!("cannot scan the connections in {}: {error}", net_of(pid).display()))
            .unwrap_or_default();
        for (id, target) in neighbours {
            if scanned.get(&target.port).is_some_and(|sockets| sockets.iter().all(is_over)) {
                quiet.insert(id.clone());
            }
        }
    }
    quiet
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::{Shutdown, TcpListener, TcpStream};
    use std::sync::mpsc;

    const TABLE: &str = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000:4E20 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 634 1 00000000b7e72b32 100 0 0 10 0
   1: 0100007F:4E20 0100007F:D431 01 00000000:00000000 00:00000000 00000000     0        0 1549287 1 000000000bab5158 20 4 30 10 -1
   2: 0100007F:D431 0100007F:4E20 01 00000000:00000000 02:000A7214 00000000     0        0 1549288 2 0000000094e27226 20 4 0 10 -1
   3: 0100007F:4E20 0100007F:D432 08 00000000:00000001 00:00000000 00000000     0        0 1549806 1 00000000d1e553cc 20 4 30 10 -1
   4: 0100007F:4E21 0100007F:D433 06 00000000:00000000 03:00001388 00000000     0        0 0 3 0000000000000000
   5: 0100007F:4E21 0100007F:D434 06 00000000:00000000 03:00000BB8 00000000     0        0 0 3 0000000000000000
   6: 0100007F:4E22 0100007F:D435 04 00000000:00000001 01:00000014 00000000     0        0 0 3 0000000000000000
   7: 0100007F:4E22 0100007F:D436 03 00000000:00000000 01:00000014 00000000     0        0 0 3 0000000000000000
";
    const TABLE6: &str = "\
  sl  local_address                         remote_address                        st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0000000000000000FFFF00000100007F:4E23 0000000000000000FFFF00000100007F:D440 01 00000000:00000000 00:00000000 00000000     0        0 1 1 0000000000000000 20 4 30 10 -1
   1: 00000000000000000000000001000000:4E23 00000000000000000000000001000000:D441 01 00000000:00000000 00:00000000 00000000     0        0 1 1 0000000000000000 20 4 30 10 -1
";

    fn polled(targets: &[ScanTarget]) -> BTreeMap<String, Arc<Polled>> {
        targets
            .iter()
            .enumerate()
            .map(|(n, target)| (format!("ba-{n}"), Arc::new(Polled::new(1, *target))))
            .collect()
    }

    #[test]
    fn connections_are_found_by_the_backends_port_on_its_own_side() {
        let mut ports = (0x4E20..=0x4E24).map(|port| (port, Vec::new())).collect();
        for table in
            [TABLE, TABLE6, "", "garbage\n\u{0}\n 1: x:y 2 01\n 1: 0:4E20", " 1: 0:4E20 0:0 06 0:0 03:zz"]
        {
            add(table.as_bytes(), &mut ports, |_| None).unwrap();
        }
        assert!(matches!(ports[&0x4E20][..], [Socket::Open(_), Socket::Stalled(_)]));
        // 60 s less the 50 and 30 s that are left.
        assert_eq!(ports[&0x4E21], [10_000, 30_000].map(|ago_ms| Socket::Closed { ago_ms }));
        assert_eq!(ports[&0x4E22], [Socket::Changing; 2], "being closed by the backend, and being opened");
        assert!(matches!(ports[&0x4E23][..], [Socket::Open(v4), Socket::Open(v6)] if v4 != v6));
        assert_eq!(ports[&0x4E24], []);
        assert_eq!(ports.len(), 5, "only the ports that were asked for");
    }

    #[test]
    fn a_connection_is_stalled_if_the_backend_neither_reads_nor_answers() {
        let socket =
            |rest: &str| row(&format!("1: 0100007F:4E20 0100007F:D431 {rest}")).map(|(_, socket)| socket);
        for sends in ["08 00000100:00000000", "01 00000100:00010000", "01 00000000:00000100"] {
            assert_eq!(socket(sends), socket("01 00000000:00000000"), "{sends}");
        }
        let full = socket("01 00000000:00010000");
        let reading = socket("01 00000000:0000F000");
        assert!(matches!((full, reading), (Some(Socket::Stalled(a)), Some(Socket::Stalled(b))) if a != b));
        assert_eq!(socket("06 00000000:00000000 03:00000000"), None, "its age is not known");
    }

    /// Gives this thread a network namespace with a loopback interface, if it has the right to.
    fn enter_new_namespace() -> bool {
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() {
            holdfast_test_support::skip("no right to make a network namespace");
            return false;
        }
        let any = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
        // SAFETY: all zeros are a valid `ifreq`, and the descriptor is open.
        let loopback_up = unsafe {
            let mut request: libc::ifreq = std::mem::zeroed();
            request.ifr_name[..2].copy_from_slice(&b"lo".map(|byte| byte as libc::c_char));
            request.ifr_ifru.ifru_flags = libc::IFF_UP as libc::c_short;
            libc::ioctl(std::os::fd::AsRawFd::as_raw_fd(&any), libc::SIOCSIFFLAGS, &request)
        };
        assert_eq!(loopback_up, 0);
        true
    }

    /// [`Usage`] counts a stalled socket for a minute from the last change of its number.
    #[test]
    fn a_small_write_to_a_half_closed_client_is_progress_and_silence_is_not() {
        let check = |pid: Option<i32>, scan_there: &dyn Fn(Option<i32>, u16) -> Vec<Socket>| {
            for (listen, connect) in
                [("127.0.0.2", "127.0.0.2"), ("::1", "::1"), ("::ffff:127.0.0.2", "127.0.0.2")]
            {
                let Ok(listener) = TcpListener::bind((listen, 0)) else { continue };
                let port = listener.local_addr().unwrap().port();
                let mut client = TcpStream::connect((connect, port)).unwrap();
                let (mut server, _) = listener.accept().unwrap();
                client.shutdown(Shutdown::Write).unwrap();
                assert_eq!(server.read(&mut [0]).unwrap(), 0);
                let begun = Instant::now();
                let stalled = || loop {
                    let sockets = scan_there(pid, port);
                    if let Some(found) = sockets.iter().find(|socket| matches!(socket, Socket::Stalled(_))) {
                        break *found;
                    }
                    assert!(begun.elapsed() < Duration::from_secs(20), "{sockets:?}");
                };
                for _ in 0..3 {
                    let before = stalled();
                    assert_eq!(stalled(), before, "silence on {listen} of {pid:?}");
                    server.write_all(b"x").unwrap();
                    client.read_exact(&mut [0]).unwrap();
                    assert_ne!(stalled(), before, "a write on {listen} of {pid:?}");
                }
            }
        };
        let scan_port = |pid, port| scan(pid, [port].into_iter()).unwrap().remove(&port).unwrap();
        check(None, &scan_port);
        // As a drone does, this thread scans a container from outside its namespace.
        let (ask, asked) = mpsc::channel();
        let (respond, responses) = mpsc::channel();
        let container = std::thread::spawn(move || {
            if enter_new_namespace() {
                check(Some(nix::unistd::gettid().as_raw()), &|pid, port| {
                    ask.send((pid, port)).unwrap();
                    responses.recv().unwrap()
                });
            }
        });
        asked.iter().for_each(|(pid, port)| respond.send(scan_port(pid, port)).unwrap());
        container.join().unwrap();
    }

    /// In a network namespace of its own, where only this test changes the counters.
    #[test]
    fn a_container_is_scanned_only_after_someone_but_the_drone_has_connected() {
        let in_namespace = std::thread::spawn(|| {
            if !enter_new_namespace() {
                return;
            }
            let listener = TcpListener::bind("127.0.0.1:8080").unwrap();
            let backends = polled(&[ScanTarget { pid: Some(nix::unistd::gettid().as_raw()), port: 8080 }]);
            let backend = &backends["ba-0"];
            // What a poll finds, and whether it has scanned for that.
            let look = || {
                let before = backend.last.lock().1.scanned_at;
                let seen = poll(&backends)[0].2.unwrap();
                (seen.open, seen.closed_ago_ms.is_some(), backend.last.lock().1.scanned_at != before)
            };
            let connect = || (TcpStream::connect("127.0.0.1:8080").unwrap(), listener.accept().unwrap().0);
            let close = |(mut client, server): (TcpStream, TcpStream)| {
                drop(server);
                client.read_to_end(&mut Vec::new()).unwrap();
            };
            assert_eq!([look(), look()], [(0, false, true), (0, false, false)]);
            backend.probes.begin();
            close(connect());
            backend.probes.end(true);
            assert_eq!(look(), (0, false, false), "a probe");
            let user = connect();
            // At first it may be the probe, which has only just ended.
            while look().0 == 0 {
                assert!(backend.probes.recent()[0].begun.elapsed() < Duration::from_secs(20));
            }
            assert_eq!(look(), (1, false, false));
            close(user);
            assert_eq!([look(), look()], [(0, true, true), (0, false, false)]);
            close(connect());
            assert_eq!(look(), (0, true, true), "between two polls");
        });
        in_namespace.join().unwrap();
    }

    #[test]
    fn listening_sockets_are_found_by_their_port() {
        let found =
            |table: &str, port| table.lines().filter_map(|line| listener(line, port)).collect::<Vec<_>>();
        assert_eq!(found(TABLE, 0x4E20), ["0.0.0.0".parse::<IpAddr>().unwrap()]);
        assert_eq!(found(TABLE, 0x4E21), [] as [IpAddr; 0]);
        for own in ["127.0.0.3", "::1"] {
            let Ok(listener) = TcpListener::bind((own, 0)) else { continue };
            let target = ScanTarget { pid: None, port: listener.local_addr().unwrap().port() };
            assert_eq!(listeners(target).unwrap(), [own.parse::<IpAddr>().unwrap()]);
        }
    }

    #[test]
    fn what_is_no_text_is_an_error_and_no_panic() {
        let mut ports = HashMap::from([(1, Vec::new())]);
        assert!(add(&b"\xff\xfe\n"[..], &mut ports, |_| None).is_err());
    }

    /// On the machine's own tables.
    #[test]
    fn a_real_connection_is_seen_while_it_is_open_and_its_end_is_remembered() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let backends = polled(&[ScanTarget { pid: None, port }]);
        let look = || poll(&backends)[0].2.unwrap();
        // The kernel may still be busy with the last packets.
        let until = |what: &str, holds: &dyn Fn(PortActivity) -> bool| {
            let end = std::time::Instant::now() + Duration::from_secs(10);
            while !holds(look()) {
                assert!(std::time::Instant::now() < end, "{what}: {:?}", look());
                std::thread::sleep(Duration::from_millis(1));
            }
        };
        assert_eq!(look(), PortActivity::default());
        let mut client = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        until("opened", &|seen| seen.open == 1);
        // Half closed: the backend may still answer.
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(server.read(&mut [0]).unwrap(), 0);
        assert_eq!(look().open, 1);
        server.write_all(b"x").unwrap();
        drop(server);
        client.read_to_end(&mut Vec::new()).unwrap();
        drop(client);
        until("closed", &|seen| seen.open == 0);
        // Now the backend's side closes first.
        let mut client = TcpStream::connect(("127.0.0.1", port)).unwrap();
        drop(listener.accept().unwrap());
        client.read_to_end(&mut Vec::new()).unwrap();
        drop(client);
        until("remembered", &|seen| seen.open == 0 && seen.closed_ago_ms.is_some_and(|ms| ms < 15_000));
    }

    #[test]
    fn a_backend_is_quiet_only_once_its_client_has_closed_too() {
        let in_namespace = std::thread::spawn(|| {
            if !enter_new_namespace() {
                return;
            }
            let is_quiet = |pid| {
                quiet_backends(vec![("ba".into(), ScanTarget { pid: Some(pid), port: 8080 })]).contains("ba")
            };
            let here = nix::unistd::gettid().as_raw();
            let listener = TcpListener::bind("127.0.0.1:8080").unwrap();
            assert!(is_quiet(here));
            assert!(!is_quiet(i32::MAX), "a failed scan");
            let client = TcpStream::connect("127.0.0.1:8080").unwrap();
            assert!(!is_quiet(here), "not accepted yet");
            drop(listener.accept().unwrap());
            assert!(!is_quiet(here), "closed by the backend");
            drop(client);
            let begun = Instant::now();
            while !is_quiet(here) {
                assert!(begun.elapsed() < Duration::from_secs(20));
            }
        });
        in_namespace.join().unwrap();
    }

    #[test]
    fn a_namespace_that_is_gone_is_said_and_leaves_the_others() {
        let here = ScanTarget { pid: None, port: 1 };
        let gone = ScanTarget { pid: Some(i32::MAX), port: 1 };
        let found = poll(&polled(&[here, gone]));
        assert_eq!(found.iter().map(|(_, _, seen)| seen.is_some()).collect::<Vec<_>>(), [true, false]);
    }
}
