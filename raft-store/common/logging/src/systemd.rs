//! Notifications for a unit of `Type=notify`.

use sd_notify::NotifyState;

/// Ends the wait of `systemctl start`, and sets the line that `systemctl status` shows. It can be called again with another
/// status. Without systemd it does nothing.
pub fn notify_started(status: &str) {
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready, NotifyState::Status(status)]) {
        crate::line(&format!("systemd can't be notified at $NOTIFY_SOCKET: {error}"));
    }
}
