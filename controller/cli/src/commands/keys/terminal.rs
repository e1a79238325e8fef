//! Size and raw mode of the local terminal, for `holdfast keys exec`.

use holdfast_api::exec::TerminalSize;
use nix::libc;
use std::mem::MaybeUninit;

const SIZE_DEFAULT: TerminalSize = TerminalSize { columns: 80, rows: 24 };

pub(super) fn size() -> TerminalSize {
    let of = |fd: libc::c_int| {
        let mut size = libc::winsize { ws_row: 0, ws_col: 0, ws_xpixel: 0, ws_ypixel: 0 };
        // SAFETY: `TIOCGWINSZ` writes one `winsize`, and `size` is a valid one.
        unsafe { libc::ioctl(fd, libc::TIOCGWINSZ, &raw mut size) };
        (size.ws_col > 0).then_some(TerminalSize { columns: size.ws_col, rows: size.ws_row })
    };
    [libc::STDOUT_FILENO, libc::STDIN_FILENO].into_iter().find_map(of).unwrap_or(SIZE_DEFAULT)
}

/// Keeps the terminal in raw mode until dropped, so that all keystrokes, even Ctrl-C, reach the command.
pub(super) struct RawMode(libc::termios);

impl RawMode {
    /// Switches standard input to raw mode. Returns `None` if it is not a terminal.
    pub(super) fn enter() -> Option<Self> {
        let mut before = MaybeUninit::uninit();
        // SAFETY: `tcgetattr` initializes `before` on success, and the later calls get a copy of it.
        unsafe {
            if libc::tcgetattr(libc::STDIN_FILENO, before.as_mut_ptr()) != 0 {
                return None;
            }
            let before = before.assume_init();
            let mut changed = before;
            libc::cfmakeraw(&raw mut changed);
            libc::tcsetattr(libc::STDIN_FILENO, libc::TCSANOW, &raw const changed);
            Some(Self(before))
        }
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // SAFETY: `self.0` is the valid `termios` that `tcgetattr` returned.
        unsafe { libc::tcsetattr(libc::STDIN_FILENO, libc::TCSANOW, &raw const self.0) };
    }
}
