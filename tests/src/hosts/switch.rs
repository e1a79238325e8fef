//! The switch between hosts, as a thread of this process.
//!
//! Each host's `eth0` is a TAP device whose other end is held here. So every line can be cut, lose packets, delay them or be
//! slow, in each direction by itself, on any kernel: `netem`, which does the same, is a module that some kernels lack. The
//! devices disappear with this process, however it ends.

use super::line::{Line, Lines};
use crate::harness::Namespace;
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt;
use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The name of each host's device.
pub(super) const DEVICE: &str = "eth0";
/// Longest wait for a packet, after which the thread looks whether it must end.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Packets of one host that are read before the others have their turn.
const PACKETS_IN_TURN: usize = 64;
/// Longest frame: the kernel cuts segments to the device's MTU, which is at most 9,000 bytes.
const FRAME_BYTES_MAX: usize = 9_216;
/// Largest frame that overtakes on a fair line.
const SMALL_FRAME_BYTES_MAX: usize = 400;
/// Longest time that a packet waits before a slow line; what comes then is lost, as in a full queue.
const QUEUED_MAX: Duration = Duration::from_millis(400);
/// Bytes of all delayed packets. More than that are lost.
const DELAYED_BYTES_MAX: usize = 64 << 20;

const ETHERTYPE: usize = 12;
const ETHERNET_HEADER_BYTES: usize = 14;
const IPV4: [u8; 2] = [0x08, 0x00];
const ARP: [u8; 2] = [0x08, 0x06];

/// The kernel's `struct ifreq`, as `TUNSETIFF` takes it.
#[repr(C)]
struct InterfaceRequest {
    name: [u8; 16],
    flags: libc::c_short,
    rest: [u8; 22],
}

/// Makes the device of a host in its namespace, and opens our end of it.
pub(super) fn open_device(namespace: &Namespace) -> io::Result<File> {
    let namespace = namespace.clone();
    let open = move || {
        namespace.enter()?;
        let device =
            OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
        let mut request = InterfaceRequest { name: [0; 16], flags: 0, rest: [0; 22] };
        request.name[..DEVICE.len()].copy_from_slice(DEVICE.as_bytes());
        request.flags = libc::c_short::try_from(libc::IFF_TAP | libc::IFF_NO_PI).map_err(io::Error::other)?;
        // SAFETY: the kernel reads and writes one `ifreq`, which lives until the call returns.
        match unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } {
            0 => Ok(device),
            _ => Err(io::Error::last_os_error()),
        }
    };
    // The thread ends in the namespace, so it must not be the caller's.
    std::thread::spawn(open)
        .join()
        .map_err(|_| io::Error::other("the thread that opens a device panicked"))?
}

/// Hosts by the last byte of their address, which is all that the switch looks at.
pub(super) type HostIndexes = HashMap<u8, usize>;

/// A packet that waits for its time.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Delayed {
    due: Instant,
    number: u64,
    to: usize,
    frame: Vec<u8>,
}

/// The way of packets between devices. Ends when dropped.
#[derive(Debug)]
pub(super) struct Switch {
    lines: Arc<Mutex<Lines>>,
    stop: Arc<AtomicBool>,
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

impl Switch {
    /// Moves packets between these devices from now on.
    pub(super) fn start(devices: Vec<File>, indexes: HostIndexes) -> Self {
        let switch = Self { lines: Arc::default(), stop: Arc::default() };
        let lines = Arc::clone(&switch.lines);
        let stop = Arc::clone(&switch.stop);
        let mut work = Work {
            devices,
            indexes,
            delayed: BinaryHeap::new(),
            delayed_bytes: 0,
            next_number: 0,
            busy_until: HashMap::new(),
        };
        std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                work.turn(&lines);
            }
        });
        switch
    }

    /// The faulty lines, to be looked at or changed.
    pub(super) fn lines(&self) -> MutexGuard<'_, Lines> {
        self.lines.lock()
    }
}

struct Work {
    devices: Vec<File>,
    indexes: HostIndexes,
    delayed: BinaryHeap<Reverse<Delayed>>,
    delayed_bytes: usize,
    next_number: u64,
    /// Until when a slow line is busy with the packets before.
    busy_until: HashMap<(usize, usize), Instant>,
}

/// The last byte of the address that an IPv4 or ARP frame is for.
fn target(frame: &[u8]) -> Option<u8> {
    match frame.get(ETHERTYPE..ETHERTYPE + 2)? {
        kind if kind == IPV4 => frame.get(33).copied(),
        kind if kind == ARP => frame.get(41).copied(),
        // IPv6 only announces itself here.
        _ => None,
    }
}

impl Work {
    fn turn(&mut self, lines: &Mutex<Lines>) {
        let now = Instant::now();
        let next = self.delayed.peek().map(|Reverse(first)| first.due.saturating_duration_since(now));
        let wait_ms = next.unwrap_or(LOOK_EVERY).min(LOOK_EVERY).as_micros().div_ceil(1_000);
        let poll = |device: &File| libc::pollfd { fd: device.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        let mut polled: Vec<libc::pollfd> = self.devices.iter().map(poll).collect();
        let count = polled.len() as libc::nfds_t;
        let wait_ms = i32::try_from(wait_ms).unwrap_or(i32::MAX);
        // SAFETY: the kernel writes to the elements of `polled`, as many as there are. An error leaves none readable.
        unsafe { libc::poll(polled.as_mut_ptr(), count, wait_ms) };
        let readable = polled.iter().enumerate().filter(|(_, device)| device.revents & libc::POLLIN != 0);
        for from in readable.map(|(at, _)| at).collect::<Vec<_>>() {
            self.read(from, lines);
        }
        self.deliver_due();
    }

    fn read(&mut self, from: usize, lines: &Mutex<Lines>) {
        let mut frame = [0; FRAME_BYTES_MAX];
        for _ in 0..PACKETS_IN_TURN {
            let Ok(bytes) = (&self.devices[from]).read(&mut frame) else { return };
            let frame = &frame[..bytes];
            let Some(to) = target(frame).and_then(|address| self.indexes.get(&address)).copied() else {
                continue;
            };
            let line = lines.lock().get(&(from, to)).copied();
            match line {
                // Addresses are always found, so that a line works as soon as it is whole again.
                Some(line) if frame[ETHERTYPE..ETHERTYPE + 2] != ARP => self.pass(from, to, line, frame),
                _ => self.deliver(to, frame),
            }
        }
    }

    /// A host whose link is down takes nothing, and a full one loses packets, as a wire does.
    fn deliver(&self, to: usize, frame: &[u8]) {
        let _ = (&self.devices[to]).write(frame);
    }

    fn pass(&mut self, from: usize, to: usize, line: Line, frame: &[u8]) {
        let mut random = rand::rng();
        let is_too_large =
            line.packet_bytes_max.is_some_and(|max| frame.len() > ETHERNET_HEADER_BYTES + max as usize);
        if line.is_cut || is_too_large || random.random_bool(line.loss.clamp(0.0, 1.0)) {
            return;
        }
        let now = Instant::now();
        let mut due = now;
        let overtakes = line.is_fair && frame.len() <= SMALL_FRAME_BYTES_MAX;
        if let Some(bits_per_s) = line.bits_per_s.filter(|_| !overtakes) {
            let busy_until = self.busy_until.entry((from, to)).or_insert(now);
            let begin = now.max(*busy_until);
            if begin - now > QUEUED_MAX {
                return;
            }
            due = begin + Duration::from_secs(8 * frame.len() as u64) / bits_per_s.max(1);
            *busy_until = due;
        }
        let least_ms = line.delay_ms.saturating_sub(line.jitter_ms);
        let delay_ms = random.random_range(least_ms..=line.delay_ms + line.jitter_ms);
        due += Duration::from_millis(u64::from(delay_ms));
        if due == now {
            self.deliver(to, frame);
        } else if self.delayed_bytes < DELAYED_BYTES_MAX {
            self.next_number += 1;
            self.delayed_bytes += frame.len();
            self.delayed.push(Reverse(Delayed { due, number: self.next_number, to, frame: frame.to_vec() }));
        }
    }

    fn deliver_due(&mut self) {
        let now = Instant::now();
        while self.delayed.peek().is_some_and(|Reverse(first)| first.due <= now) {
            let Some(Reverse(first)) = self.delayed.pop() else { return };
            self.delayed_bytes -= first.frame.len();
            self.deliver(first.to, &first.frame);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_for_the_address_that_they_name() {
        let mut frame = [0_u8; 60];
        assert_eq!(target(&frame), None);
        frame[12..14].copy_from_slice(&IPV4);
        frame[33] = 7;
        assert_eq!(target(&frame), Some(7));
        frame[12..14].copy_from_slice(&ARP);
        frame[41] = 9;
        assert_eq!(target(&frame), Some(9));
        assert_eq!(target(&frame[..20]), None);
    }
}
