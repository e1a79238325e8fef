//! Makes the backend use up a resource, to the amount `N` and no further.
//!
//! | `HOG` | what it does until it is killed |
//! | --- | --- |
//! | `cpu:N` | keeps N threads busy |
//! | `processes:N` | forks until it has N sleeping children, and retries when the kernel refuses |
//! | `memory:N` | keeps writing to N MiB |
//! | `disk:N` | keeps writing and syncing a file of N MiB in its working directory, also when the disk is full |
//! | `output:N` | writes lines of N bytes to standard output |
//!
//! With `HOG_CLOCK`, the first eight bytes of that file are the latest time at which the hog ran, in milliseconds of
//! `CLOCK_BOOTTIME` and native byte order. They are written through a mapping, so no system call delays them.

use holdfast_tests::harness::boot_ms;
use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::RwLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{Builder, sleep, spawn};
use std::time::Duration;

const MIB: usize = 1 << 20;
const PAGE_BYTES: usize = 4_096;
const STACK_BYTES: usize = 64 * 1024;
const PAUSE: Duration = Duration::from_millis(1);

#[derive(Clone, Copy)]
struct Clock(&'static AtomicU64);

impl Clock {
    fn new() -> Self {
        let Ok(path) = std::env::var("HOG_CLOCK") else {
            return Self(Box::leak(Box::new(AtomicU64::new(0))));
        };
        let file = File::options().read(true).append(true).create(true).open(path).expect("HOG_CLOCK");
        file.set_len(8).expect("HOG_CLOCK");
        let rights = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a new mapping of an open file, which is aligned, never unmapped, and used only as this atomic.
        unsafe {
            let page = libc::mmap(std::ptr::null_mut(), 8, rights, libc::MAP_SHARED, file.as_raw_fd(), 0);
            assert_ne!(page, libc::MAP_FAILED);
            Self(AtomicU64::from_ptr(page.cast()))
        }
    }

    fn note(self) {
        self.0.fetch_max(boot_ms(), Ordering::Relaxed);
    }

    fn repeat(self, mut step: impl FnMut()) -> ! {
        loop {
            step();
            self.note();
        }
    }
}

/// Runs the hog that `HOG` names.
pub fn run(hog: &str) -> ! {
    let (resource, amount) = hog.split_once(':').expect("HOG is RESOURCE:N");
    let (amount, clock) = (amount.parse().expect("HOG is RESOURCE:N"), Clock::new());
    if resource != "cpu" {
        // The hog itself may be blocked in the kernel.
        spawn(move || clock.repeat(|| sleep(PAUSE)));
    }
    match resource {
        "cpu" => cpu(amount, clock),
        "processes" => processes(amount, clock),
        "memory" => {
            let mut memory = vec![0u8; amount * MIB];
            clock.repeat(|| memory.iter_mut().step_by(PAGE_BYTES).for_each(|byte| *byte ^= 1))
        }
        "disk" => {
            let (file, block) = (File::create("hog").expect("a file"), vec![1u8; MIB]);
            clock.repeat(|| {
                let written = (0..amount).try_for_each(|at| file.write_all_at(&block, (at * MIB) as u64));
                if written.and(file.sync_all()).is_err() {
                    sleep(PAUSE);
                }
            })
        }
        "output" => {
            let line = "x".repeat(amount) + "\n";
            clock.repeat(|| drop(std::io::stdout().write_all(line.as_bytes())))
        }
        _ => panic!("HOG names no resource: {hog}"),
    }
}

fn cpu(threads: usize, clock: Clock) -> ! {
    // They begin together, because busy threads would slow the start of the others.
    static GATE: RwLock<()> = RwLock::new(());
    let closed = GATE.write();
    for _ in 1..threads {
        let work = move || {
            drop(GATE.read());
            clock.repeat(|| {})
        };
        Builder::new().stack_size(STACK_BYTES).spawn(work).expect("a thread");
    }
    drop(closed);
    clock.repeat(|| {})
}

fn processes(mut missing: usize, clock: Clock) -> ! {
    clock.repeat(|| {
        // SAFETY: the child makes only system calls.
        match if missing > 0 { unsafe { libc::fork() } } else { -1 } {
            0 => loop {
                sleep(Duration::from_secs(3_600));
            },
            -1 => sleep(PAUSE),
            _ => missing -= 1,
        }
    })
}
