//! The master side of a command's pseudo-terminal.

use holdfast_api::exec::TerminalSize;
use holdfast_guard::processes;
use nix::fcntl::{FcntlArg, fcntl};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::{fs, io};

/// The keys that erase input: both codes of Backspace, Ctrl-U and Ctrl-W.
pub(super) const ERASE_KEYS: [u8; 4] = [0x7f, 0x08, 0x15, 0x17];
/// The field of `/proc/PID/stat` with the device number of the controlling terminal.
const TERMINAL_DEVICE: usize = 7;

pub(super) fn resize(terminal: &OwnedFd, TerminalSize { columns, rows }: TerminalSize) {
    let size = libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: the descriptor is open, and `size` is the struct that this request reads.
    unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) };
}

/// Sets `IUTF8` if the terminal is in canonical mode, so that erasing removes whole UTF-8 characters.
pub(super) fn erase_whole_characters(terminal: &impl AsRawFd) {
    // SAFETY: the descriptor is open, and `modes` is a struct of integers that the first call fills.
    unsafe {
        let mut modes: libc::termios = std::mem::zeroed();
        if libc::tcgetattr(terminal.as_raw_fd(), &raw mut modes) == 0
            && modes.c_lflag & libc::ICANON != 0
            && modes.c_iflag & libc::IUTF8 == 0
        {
            modes.c_iflag |= libc::IUTF8;
            libc::tcsetattr(terminal.as_raw_fd(), libc::TCSANOW, &raw const modes);
        }
    }
}

/// Duplicates the non-blocking terminal master of a container's command from its parent, the engine's shim.
/// Needs Linux 5.6 and `CAP_SYS_PTRACE`.
pub(super) fn master_of(pid: i32) -> io::Result<OwnedFd> {
    let missing = || io::Error::other("the command has exited, or its parent does not hold its terminal");
    let stat = processes::read(pid, "stat")?.ok_or_else(missing)?;
    let device = processes::stat_field(&stat, TERMINAL_DEVICE).and_then(|number| number.parse().ok());
    let wanted = format!("tty-index:\t{}", libc::minor(device.filter(|it| *it != 0).ok_or_else(missing)?));
    let shim = processes::one(pid)?.ok_or_else(missing)?.parent;
    let handle = processes::handle(shim)?.ok_or_else(missing)?;
    let is_wanted =
        |path: String| fs::read_to_string(path).is_ok_and(|it| it.lines().any(|line| line == wanted));
    let masters: Vec<RawFd> = fs::read_dir(format!("/proc/{shim}/fdinfo"))?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|fd| is_wanted(format!("/proc/{shim}/fdinfo/{fd}")))
        .collect();
    // Require a unique match: containers number their terminals separately, and may share a shim.
    let [theirs] = masters[..] else { return Err(missing()) };
    // SAFETY: the call takes integers, and returns a new descriptor, which no one else owns, or -1.
    let master = unsafe {
        match libc::syscall(libc::SYS_pidfd_getfd, handle.as_raw_fd(), theirs, 0_u32) {
            ..0 => return Err(io::Error::last_os_error()),
            fd => OwnedFd::from_raw_fd(fd as RawFd),
        }
    };
    let is_usable = is_wanted(format!("/proc/self/fdinfo/{}", master.as_raw_fd()))
        && fcntl(&master, FcntlArg::F_GETFL)? & libc::O_NONBLOCK != 0;
    if is_usable { Ok(master) } else { Err(missing()) }
}
