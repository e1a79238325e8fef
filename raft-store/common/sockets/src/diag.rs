//! Reads from `sock_diag(7)` which user owns one end of a TCP connection, and how much that end has sent.

use nix::sched::{CloneFlags, setns};
use socket2::{Socket, Type};
use std::fs::File;
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};
use std::thread;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The attribute that holds a `tcp_info`.
const INET_DIAG_INFO: u8 = 2;
/// Size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 16 + 56;
/// Size of `nlmsghdr` and `inet_diag_msg`, which the attributes follow.
const RESPONSE_HEAD_BYTES: usize = 16 + 72;
const RESPONSE_BYTES_MAX: usize = 4096;
const ATTRIBUTE_HEAD_BYTES: usize = 4;
/// Offset of `tcpi_bytes_acked` in `tcp_info`.
const BYTES_ACKED_AT: usize = 120;
/// Offsets of `idiag_state`, `idiag_uid` and `idiag_inode` in a response.
const STATE_AT: usize = 16 + 1;
const UID_AT: usize = 16 + 64;
const INODE_AT: usize = 16 + 68;
/// The kernel's numbers for `TCP_ESTABLISHED`, `TCP_FIN_WAIT1` and `TCP_FIN_WAIT2`.
const CONNECTED_STATES: [u8; 3] = [1, 4, 5];

/// A netlink socket in one network namespace.
pub struct SocketDiag(Socket);

impl SocketDiag {
    /// Uses this process's network namespace, or that of `pid` given `CAP_SYS_ADMIN` and `CAP_SYS_PTRACE`.
    pub fn open(pid: Option<i32>) -> io::Result<Self> {
        let open = || {
            let socket =
                Socket::new(libc::AF_NETLINK.into(), Type::DGRAM, Some(libc::NETLINK_SOCK_DIAG.into()))?;
            // A read never needs to block, because the kernel responds before `send` returns.
            socket.set_nonblocking(true)?;
            Ok(Self(socket))
        };
        let Some(pid) = pid else { return open() };
        let namespace = File::open(format!("/proc/{pid}/ns/net"))?;
        // Enter the namespace on a throwaway thread, so that nothing else ever runs in it.
        let opening = thread::Builder::new().spawn(move || {
            setns(namespace, CloneFlags::CLONE_NEWNET)?;
            open()
        })?;
        opening.join().map_err(|_| io::Error::other("the thread has panicked"))?
    }

    /// Returns the bytes that `peer` has acknowledged to `local`, if the kernel reports the connection.
    pub fn bytes_acked(&self, local: SocketAddr, peer: SocketAddr) -> Option<u64> {
        let response = self.look_up(local, peer)?;
        Some(u64::from_ne_bytes(*tcp_info(&response)?.get(BYTES_ACKED_AT..)?.first_chunk()?))
    }

    /// Returns the uid that created the socket at `local`, if it is connected to `peer` and still open.
    pub(crate) fn owner(&self, local: SocketAddr, peer: SocketAddr) -> Option<u32> {
        let response = self.look_up(local, peer)?;
        let u32_at = |at: usize| Some(u32::from_ne_bytes(*response.get(at..)?.first_chunk()?));
        // Require a connected state, since the kernel falls back to describing a listener at `local`. Require
        // an inode, since a closed socket has none and may be reported as root's.
        let is_open = CONNECTED_STATES.contains(response.get(STATE_AT)?) && u32_at(INODE_AT)? != 0;
        u32_at(UID_AT).filter(|_| is_open)
    }

    /// Queries the kernel about one connection. Returns `None` on an error response.
    fn look_up(&self, local: SocketAddr, peer: SocketAddr) -> Option<Vec<u8>> {
        self.0.send(&request(local, peer)).ok()?;
        let mut response = vec![0; RESPONSE_BYTES_MAX];
        let length = (&self.0).read(&mut response).ok()?;
        response.truncate(length);
        (*response.get(4..6)? == SOCK_DIAG_BY_FAMILY.to_ne_bytes()).then_some(response)
    }
}

/// Builds a request for exactly one connection, so that the kernel need not scan its table.
fn request(local: SocketAddr, peer: SocketAddr) -> Vec<u8> {
    let family = if local.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let padded = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    };
    let (sequence_and_port, all_states, any_interface, no_cookie) = ([0; 8], [0xff; 4], [0; 4], [0xff; 8]);
    [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &sequence_and_port,
        &[family as u8, libc::IPPROTO_TCP as u8, 1 << (INET_DIAG_INFO - 1), 0],
        &all_states,
        &local.port().to_be_bytes(),
        &peer.port().to_be_bytes(),
        &padded(local),
        &padded(peer),
        &any_interface,
        &no_cookie,
    ]
    .concat()
}

fn tcp_info(response: &[u8]) -> Option<&[u8]> {
    let u16_at = |at: usize| Some(u16::from_ne_bytes(*response.get(at..)?.first_chunk()?));
    let mut at = RESPONSE_HEAD_BYTES;
    loop {
        let (length, kind) = (usize::from(u16_at(at)?), u16_at(at + 2)?);
        let value = response.get(at + ATTRIBUTE_HEAD_BYTES..at + length)?;
        if kind == u16::from(INET_DIAG_INFO) {
            return Some(value);
        }
        at += length.next_multiple_of(4);
    }
}
