//! `CLOCK_BOOTTIME`, and a timer on it that a suspend of the machine cannot delay.

use nix::errno::Errno;
use nix::sys::time::{TimeSpec, TimeValLike};
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};

/// With less time than this left, a timer is armed for all of it. With more, it is armed for half.
const FINE_MS: i64 = 100;
/// If setting a timer takes longer than this, the machine was suspended in between.
const SET_MS_MAX: i64 = 5;
/// How often to retry setting a timer if the machine was suspended meanwhile.
const SET_ATTEMPTS_MAX: u32 = 10;

/// Returns `CLOCK_BOOTTIME` in milliseconds, signed like the deadlines that it is compared with.
pub fn boot_ms() -> i64 {
    holdfast_types::boot_clock::boot_ms().cast_signed()
}

/// A one-shot timer on `CLOCK_BOOTTIME`.
///
/// The timer may fire early, so the caller must read the clock and rearm it. Only scheduling can make it
/// late. It uses *relative* times, because libfaketime in tests shifts the clock but not the kernel's timers.
/// It is armed for half the remaining time, so that a clock that libfaketime speeds up makes it only
/// milliseconds late. It is armed again if the machine was suspended after the clock was read.
#[derive(Debug)]
pub struct BootTimer {
    fd: TimerFd,
}

impl BootTimer {
    pub fn new() -> io::Result<Self> {
        let flags = TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK;
        Ok(Self { fd: TimerFd::new(ClockId::CLOCK_BOOTTIME, flags)? })
    }

    /// Arms the timer for a time on `CLOCK_BOOTTIME`, or disarms it. A past time fires at once.
    pub fn arm(&self, at_boot_ms: Option<i64>) -> io::Result<()> {
        let Some(at_boot_ms) = at_boot_ms else {
            self.fd.unset()?;
            return Ok(());
        };
        for _ in 0..SET_ATTEMPTS_MAX {
            let before_ms = boot_ms();
            let remaining_ms = at_boot_ms.saturating_sub(before_ms);
            let sleep = match remaining_ms {
                // Use one nanosecond, since zero would disarm the timer.
                ..=0 => TimeSpec::nanoseconds(1),
                1..=FINE_MS => TimeSpec::milliseconds(remaining_ms),
                _ => TimeSpec::milliseconds((remaining_ms / 2).max(FINE_MS)),
            };
            self.fd.set(Expiration::OneShot(sleep), TimerSetTimeFlags::empty())?;
            if boot_ms() - before_ms <= SET_MS_MAX {
                break;
            }
        }
        Ok(())
    }

    /// Polls the timer and `fds` until an event, a signal or `timeout_ms` (-1: never), and returns which of
    /// `fds` are ready. Negative descriptors are ignored.
    pub(crate) fn wait<const N: usize>(
        &self,
        fds: [(RawFd, i16); N],
        timeout_ms: i32,
    ) -> io::Result<[bool; N]> {
        let own = (self.as_raw_fd(), libc::POLLIN);
        let polled = fds.into_iter().chain([own]).map(|(fd, events)| libc::pollfd { fd, events, revents: 0 });
        let mut polled: Vec<_> = polled.collect();
        // SAFETY: `polled` is a valid array of its length.
        let rc = unsafe { libc::poll(polled.as_mut_ptr(), polled.len() as libc::nfds_t, timeout_ms) };
        if rc < 0 && Errno::last() != Errno::EINTR {
            return Err(Errno::last().into());
        }
        self.clear()?;
        Ok(std::array::from_fn(|at| polled[at].revents != 0))
    }

    /// Consumes a pending expiry, without blocking.
    pub fn clear(&self) -> io::Result<()> {
        let mut count = [0u8; 8];
        match nix::unistd::read(self.fd.as_fd(), &mut count) {
            Ok(_) | Err(Errno::EAGAIN) => Ok(()),
            Err(e) => Err(e.into()),
        }
    }
}

impl AsRawFd for BootTimer {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_fd().as_raw_fd()
    }
}
