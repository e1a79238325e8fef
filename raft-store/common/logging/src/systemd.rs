//! Notifications for a unit of `Type=notify`, and the unit's file descriptor store.

use nix::sys::socket::{ControlMessage, MsgFlags, UnixAddr, sendmsg};
use sd_notify::NotifyState;
use std::io::{self, IoSlice};
use std::net::TcpListener;
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::net::UnixDatagram;
use std::path::Path;

const LISTENER: &str = "holdfast-listener";

/// Notifies systemd that the service is ready, and sets the line that `systemctl status` shows. May be called
/// again to update the status. Does nothing without systemd.
pub fn notify_started(status: &str) {
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready, NotifyState::Status(status)]) {
        crate::line(&format!("systemd can't be notified at $NOTIFY_SOCKET: {error}"));
    }
}

/// Passes `listener` to systemd, which keeps it open for the unit's next process.
pub fn store_listener(notify_socket: &Path, listener: &TcpListener) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    let text = format!("FDSTORE=1\nFDNAME={LISTENER}\n");
    let descriptors = [listener.as_raw_fd()];
    let control = [ControlMessage::ScmRights(&descriptors)];
    let to = UnixAddr::new(notify_socket)?;
    sendmsg(socket.as_raw_fd(), &[IoSlice::new(text.as_bytes())], &control, MsgFlags::empty(), Some(&to))?;
    Ok(())
}

/// Takes the listener saved by [`store_listener`], and removes systemd's copy so that the port refuses
/// connections if this process fails.
///
/// # Safety
///
/// A process may call this only once.
pub unsafe fn take_stored_listener() -> io::Result<Option<TcpListener>> {
    let Some((descriptor, _)) = sd_notify::listen_fds_with_names()?.find(|(_, name)| name == LISTENER) else {
        return Ok(None);
    };
    // SAFETY: systemd has passed the descriptor to this process, and nothing else owns it.
    let listener = unsafe { TcpListener::from_raw_fd(descriptor) };
    sd_notify::notify(&[NotifyState::Custom(&format!("FDSTOREREMOVE=1\nFDNAME={LISTENER}"))])?;
    Ok(Some(listener))
}
