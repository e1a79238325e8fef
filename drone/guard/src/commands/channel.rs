//! A command's connection, which carries lines and file descriptors.

use super::protocol::CommandReport;
use crate::drone_link::Lines;
use crate::line;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use std::io::{self, ErrorKind, IoSlice, Write};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;

/// One descriptor each for standard input, output and error.
const DESCRIPTORS_MAX: usize = 3;
const CHUNK_BYTES: usize = 2 * 1024;

/// A received control message of the type `SCM_RIGHTS`; see unix(7). nix's `recvmsg` is unsuitable: it would
/// leak the descriptors of a truncated message.
#[repr(C)]
struct Rights {
    header: libc::cmsghdr,
    descriptors: [RawFd; DESCRIPTORS_MAX],
}

fn rights_bytes(descriptors: usize) -> usize {
    size_of::<libc::cmsghdr>() + descriptors * size_of::<RawFd>()
}

/// Sends a line that fits into the socket's buffer, with up to three descriptors.
pub fn send_with_descriptors(to: &UnixStream, line: &[u8], descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let descriptors: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
    let rights = [ControlMessage::ScmRights(&descriptors)];
    let sent = sendmsg::<()>(to.as_raw_fd(), &[IoSlice::new(line)], &rights, MsgFlags::MSG_NOSIGNAL, None)?;
    if sent == line.len() { Ok(()) } else { Err(ErrorKind::WriteZero.into()) }
}

/// Sends a report without blocking: it is one short line, which fits the socket's buffer.
pub(super) fn report(mut drone: &UnixStream, report: &CommandReport) {
    let _ = line(report).and_then(|line| drone.write_all(&line));
}

/// The guard's end of a command's connection, with the lines and descriptors received so far.
pub(super) struct CommandChannel {
    pub stream: UnixStream,
    pub lines: Lines,
    pub descriptors: Vec<OwnedFd>,
}

impl CommandChannel {
    pub fn new(stream: UnixStream) -> Self {
        Self { stream, lines: Lines::default(), descriptors: Vec::new() }
    }

    /// Reads all available data without blocking. Returns false once the connection has ended.
    pub fn receive(&mut self) -> bool {
        loop {
            match self.receive_chunk() {
                Ok(0) => return false,
                Ok(_) => {}
                Err(e) => return e.kind() == ErrorKind::WouldBlock,
            }
        }
    }

    fn receive_chunk(&mut self) -> io::Result<usize> {
        let mut chunk = [0_u8; CHUNK_BYTES];
        let mut data = libc::iovec { iov_base: chunk.as_mut_ptr().cast(), iov_len: chunk.len() };
        // SAFETY: the struct consists of integers.
        let mut rights: Rights = unsafe { std::mem::zeroed() };
        // SAFETY: the struct consists of integers and raw pointers.
        let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
        message.msg_iov = &raw mut data;
        message.msg_iovlen = 1;
        message.msg_control = (&raw mut rights).cast();
        message.msg_controllen = rights_bytes(DESCRIPTORS_MAX) as _;
        let flags = libc::MSG_DONTWAIT | libc::MSG_CMSG_CLOEXEC;
        // SAFETY: `message` points to live buffers with correct lengths.
        let read = unsafe { libc::recvmsg(self.stream.as_raw_fd(), &raw mut message, flags) };
        let read = usize::try_from(read).map_err(|_| io::Error::last_os_error())?;
        for (index, descriptor) in rights.descriptors.into_iter().enumerate() {
            let filled: usize = rights.header.cmsg_len as _;
            if rights.header.cmsg_type == libc::SCM_RIGHTS && rights_bytes(index) < filled {
                // SAFETY: the kernel has just created the descriptor for this process.
                self.descriptors.push(unsafe { OwnedFd::from_raw_fd(descriptor) });
            }
        }
        if message.msg_flags & libc::MSG_CTRUNC != 0 {
            return Err(io::Error::other("the guard has no room for the command's descriptors"));
        }
        self.lines.add(&chunk[..read]).map(|()| read)
    }
}
