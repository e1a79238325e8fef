//! Shares the hard deadline between the guard and its init or watchdog, through a page of memory.

use std::io;
use std::sync::atomic::{AtomicI32, AtomicI64, Ordering};

/// The hard deadline, in milliseconds of `CLOCK_BOOTTIME`. Forked children see every change.
///
/// Unlike a pipe, a shared page delivers a change even while the other process is stopped.
#[derive(Debug)]
pub struct SharedDeadline {
    page: &'static Page,
}

#[derive(Debug)]
struct Page {
    hard_boot_ms: AtomicI64,
    /// The PID of the container's init, or 0 until it is known.
    container_init: AtomicI32,
}

impl SharedDeadline {
    /// Maps the page. It is never unmapped, since the guard and its children use it until they exit.
    pub fn new(hard_boot_ms: i64) -> io::Result<Self> {
        // SAFETY: an anonymous mapping at an address that the kernel chooses affects no existing memory.
        let page = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                size_of::<Page>(),
                libc::PROT_READ | libc::PROT_WRITE,
                libc::MAP_SHARED | libc::MAP_ANONYMOUS,
                -1,
                0,
            )
        };
        if page == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the page is aligned, initially zero, only accessed as these atomics, and never unmapped.
        let page = unsafe { page.cast::<Page>().as_ref() };
        let shared = Self { page: page.ok_or_else(|| io::Error::other("the shared page is at address 0"))? };
        shared.set(hard_boot_ms);
        Ok(shared)
    }

    pub fn set(&self, hard_boot_ms: i64) {
        self.page.hard_boot_ms.store(hard_boot_ms, Ordering::SeqCst);
    }

    pub fn get(&self) -> i64 {
        self.page.hard_boot_ms.load(Ordering::SeqCst)
    }

    pub fn set_container_init(&self, pid: i32) {
        self.page.container_init.store(pid, Ordering::SeqCst);
    }

    /// Returns the PID of the container's init, if known. The PID may have been reused since.
    pub fn container_init(&self) -> Option<i32> {
        Some(self.page.container_init.load(Ordering::SeqCst)).filter(|pid| *pid != 0)
    }
}
