//! The caller's terminal, while `holdfast keys exec` lends it to a command.

use holdfast_api::exec::TerminalSize;
use nix::libc;
use std::mem::MaybeUninit;

/// For a caller without a terminal.
const SIZE_DEFAULT: TerminalSize = TerminalSize { columns: 80, rows: 24 };

pub(super) fn size() -> TerminalSize {
    let of = |fd: libc::c_int| {
        let mut size = libc::winsize { ws_row: 0, ws_col: 0, ws_xpixel: 0, ws_ypixel: 0 };
        // SAFETY: the struct that this request writes.
        unsafe { libc::ioctl(fd, libc::TIOCGWINSZ, &raw mut size) };
        (size.ws_col > 0).then_some(TerminalSize { columns: size.ws_col, rows: size.ws_row })
    };
    [libc::STDOUT_FILENO, libc::STDIN_FILENO].into_iter().find_map(of).unwrap_or(SIZE_DEFAULT)
}

/// Until it is dropped, every key goes to the command as it is, Ctrl-C too.
pub(super) struct RawMode(libc::termios);

impl RawMode {
    /// `None` if standard input is no terminal.
    pub(super) fn enter() -> Option<Self> {
        let mut before = MaybeUninit::uninit();
        // SAFETY: the first call fills the struct if it succeeds, and the others get a copy of that.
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
        // SAFETY: the settings that the terminal had.
        unsafe { libc::tcsetattr(libc::STDIN_FILENO, libc::TCSANOW, &raw const self.0) };
    }
}
