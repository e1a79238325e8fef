//! A signal that the kernel sends at a time on `CLOCK_BOOTTIME`, even if this process is stopped or blocked.

use crate::clock::boot_ms;
use nix::errno::Errno;
use nix::sys::signal::{SigEvent, SigevNotify, Signal};
use nix::sys::time::{TimeSpec, TimeValLike};
use std::{io, ptr};

/// Two readings of the clock that are further apart had a pause between them, in milliseconds.
const READ_MS_MAX: i64 = 2;

/// A POSIX timer. Children don't inherit it.
///
/// The time is absolute, so a pause while it is being set cannot delay the alarm. The calls bypass the C
/// library, in which libfaketime would mistake it for a time of the wall clock.
#[derive(Debug)]
pub struct Alarm(libc::c_int);

impl Alarm {
    /// An alarm that is not set yet.
    pub fn new(signal: Signal) -> io::Result<Self> {
        let event = SigEvent::new(SigevNotify::SigevSignal { signal, si_value: 0 }).sigevent();
        let mut id: libc::c_int = 0;
        // SAFETY: an event to read and an id to write.
        let rc = unsafe {
            libc::syscall(libc::SYS_timer_create, libc::CLOCK_BOOTTIME, &raw const event, &raw mut id)
        };
        Errno::result(rc)?;
        Ok(Self(id))
    }

    /// Sets it to a moment of [`boot_ms`], or clears it. A moment that has passed sends the signal at once.
    pub fn set(&self, at_boot_ms: Option<i64>) -> io::Result<()> {
        // Zero clears it, and the kernel counts nanoseconds.
        let at_ms = at_boot_ms.map_or(0, |at| at.saturating_add(shift_ms()).clamp(1, i64::MAX / 1_000_000));
        let time = libc::itimerspec {
            it_interval: *TimeSpec::zero().as_ref(),
            it_value: *TimeSpec::milliseconds(at_ms).as_ref(),
        };
        let no_old = ptr::null_mut::<libc::itimerspec>();
        // SAFETY: a timer of this process and a time to read.
        let rc = unsafe {
            libc::syscall(libc::SYS_timer_settime, self.0, libc::TIMER_ABSTIME, &raw const time, no_old)
        };
        Ok(Errno::result(rc).map(drop)?)
    }
}

/// How far the kernel's clock is ahead of [`boot_ms`]: 0 unless a library fakes the time. Errs towards early.
fn shift_ms() -> i64 {
    let kernel_ms = || {
        let mut at = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: a time to write.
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
