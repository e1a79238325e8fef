//! A signal that the kernel sends at a time on `CLOCK_BOOTTIME`, even if this process is stopped or blocked.

use crate::clock::boot_ms;
use nix::errno::Errno;
use nix::sys::signal::{SigEvent, SigevNotify, Signal};
use nix::sys::time::{TimeSpec, TimeValLike};
use std::{io, ptr};

/// If two readings of the clock are further apart than this, the process was paused between them.
const READ_MS_MAX: i64 = 2;

/// A POSIX timer, which children don't inherit.
///
/// The alarm time is absolute, so it fires on time even if the process is paused while setting it. Raw system
/// calls bypass libfaketime, which tests preload and which would take that time for wall-clock time.
#[derive(Debug)]
pub struct Alarm(libc::c_int);

impl Alarm {
    pub fn new(signal: Signal) -> io::Result<Self> {
        let event = SigEvent::new(SigevNotify::SigevSignal { signal, si_value: 0 }).sigevent();
        let mut id: libc::c_int = 0;
        // SAFETY: the kernel reads `event` and writes `id`, which are both valid.
        let rc = unsafe {
            libc::syscall(libc::SYS_timer_create, libc::CLOCK_BOOTTIME, &raw const event, &raw mut id)
        };
        Errno::result(rc)?;
        Ok(Self(id))
    }

    /// Sets the alarm to a [`boot_ms`] time, or clears it. A past time sends the signal at once.
    pub fn set(&self, at_boot_ms: Option<i64>) -> io::Result<()> {
        // Clamp the time: zero would clear the timer, and the kernel's nanoseconds must not overflow.
        let at_ms = at_boot_ms.map_or(0, |at| at.saturating_add(shift_ms()).clamp(1, i64::MAX / 1_000_000));
        let time = libc::itimerspec {
            it_interval: *TimeSpec::zero().as_ref(),
            it_value: *TimeSpec::milliseconds(at_ms).as_ref(),
        };
        let no_old = ptr::null_mut::<libc::itimerspec>();
        // SAFETY: the timer belongs to this process, and the kernel only reads `time`.
        let rc = unsafe {
            libc::syscall(libc::SYS_timer_settime, self.0, libc::TIMER_ABSTIME, &raw const time, no_old)
        };
        Ok(Errno::result(rc).map(drop)?)
    }
}

/// Returns how many milliseconds the kernel's `CLOCK_BOOTTIME` is ahead of [`boot_ms`], rounded down. They
/// differ only in tests, where libfaketime shifts `boot_ms`.
fn shift_ms() -> i64 {
    let kernel_ms = || {
        let mut at = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: `at` is valid for writes.
        unsafe { libc::syscall(libc::SYS_clock_gettime, libc::CLOCK_BOOTTIME, &raw mut at) };
        TimeSpec::from(at).num_milliseconds()
    };
    loop {
        let (before, own, after) = (kernel_ms(), boot_ms(), kernel_ms());
        if (before..=after).contains(&own) {
            return 0;
        }
        if after - before <= READ_MS_MAX {
            return before - own;
        }
    }
}
