//! The hard deadline in a page of memory that the guard shares with the process that watches over it.

use std::io;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicI32, AtomicI64, Ordering};

/// The hard deadline, in milliseconds of `CLOCK_BOOTTIME`. Forked children see every change.
///
/// Unlike a pipe, a shared page delivers a change without the other process running, even if it is stopped.
#[derive(Debug)]
pub struct SharedDeadline {
    page: NonNull<Page>,
}

struct Page {
    hard_boot_ms: AtomicI64,
    /// 0 until it is known.
    container_init: AtomicI32,
}

impl SharedDeadline {
    /// With this deadline. The page is never unmapped: a guard and its children need it to their end.
    pub fn new(hard_boot_ms: i64) -> io::Result<Self> {
        // SAFETY: an anonymous mapping at an address of the kernel's choice touches nothing that exists.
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
        let Some(page) = NonNull::new(page.cast::<Page>()) else {
            return Err(io::Error::other("the shared page is at address 0"));
        };
        let shared = Self { page };
        shared.set(hard_boot_ms);
        Ok(shared)
    }

    /// Moves it.
    pub fn set(&self, hard_boot_ms: i64) {
        self.page().hard_boot_ms.store(hard_boot_ms, Ordering::SeqCst);
    }

    /// Where it stands.
    pub fn get(&self) -> i64 {
        self.page().hard_boot_ms.load(Ordering::SeqCst)
    }

    /// Records which process to kill first at the deadline.
    pub fn set_container_init(&self, pid: i32) {
        self.page().container_init.store(pid, Ordering::SeqCst);
    }

    /// The pid of the container's init, once the guard has found it. Another process may have that pid by now.
    pub fn container_init(&self) -> Option<i32> {
        Some(self.page().container_init.load(Ordering::SeqCst)).filter(|pid| *pid != 0)
    }

    fn page(&self) -> &Page {
        // SAFETY: the page is aligned, initially zero, only accessed as these atomics, and never unmapped.
        unsafe { self.page.as_ref() }
    }
}
