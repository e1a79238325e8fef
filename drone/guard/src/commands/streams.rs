//! Helpers for polling and draining the pipes and sockets that a supervisor shares with other processes.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

/// The capacity of a pipe.
const CHUNK_BYTES: usize = 64 * 1024;
/// Throttles the discarding of output, since the backend's CPU limit does not cover the guard's work.
const DISCARD_PAUSE: Duration = Duration::from_millis(5);
/// An empty event mask. [`poll`] then waits only for the other end to close.
pub(super) const CLOSED: libc::c_short = 0;

/// Waits for an event on any of the descriptors, and returns whether there was one.
pub(super) fn poll(
    descriptors: impl IntoIterator<Item = RawFd>,
    events: libc::c_short,
    timeout: Option<Duration>,
) -> bool {
    let mut polled: Vec<_> =
        descriptors.into_iter().map(|fd| libc::pollfd { fd, events, revents: 0 }).collect();
    let timeout_ms = timeout.map_or(-1, |timeout| i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX));
    loop {
        // SAFETY: `polled` is valid for the length that is passed.
        match unsafe { libc::poll(polled.as_mut_ptr(), polled.len() as _, timeout_ms) } {
            ..0 => sleep(DISCARD_PAUSE),
            ready => return ready > 0,
        }
    }
}

/// Waits for output on non-blocking streams, discards a chunk of each, and removes those that have ended.
pub(super) fn discard(outputs: &mut Vec<File>, timeout: Option<Duration>) {
    if poll(outputs.iter().map(AsRawFd::as_raw_fd), libc::POLLIN, timeout) {
        let mut chunk = vec![0; CHUNK_BYTES];
        outputs.retain_mut(|output| match output.read(&mut chunk) {
            Ok(read) => read > 0,
            Err(e) => e.kind() == ErrorKind::WouldBlock,
        });
        sleep(DISCARD_PAUSE);
    }
}

pub(super) fn discard_to_end(mut outputs: Vec<File>) {
    while !outputs.is_empty() {
        discard(&mut outputs, None);
    }
}

/// Opens a link of `/proc/PID/fd` as a non-blocking stream, if it leads to an unnamed pipe.
pub(super) fn open_pipe(link: &Path, options: &mut fs::OpenOptions) -> io::Result<File> {
    // Pin the target first, since the process could replace its descriptor after the check.
    let pinned = File::options().read(true).custom_flags(libc::O_PATH).open(link)?;
    let path = format!("/proc/self/fd/{}", pinned.as_raw_fd());
    if !fs::read_link(&path)?.to_string_lossy().starts_with("pipe:") {
        return Err(ErrorKind::InvalidInput.into());
    }
    options.custom_flags(libc::O_NONBLOCK).open(path)
}
