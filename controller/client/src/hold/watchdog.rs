//! Ends the process if the work of a [`hold`](crate::Client::hold) is still running at its hard deadline.
//!
//! One thread serves all holds of the process. It reads the leases and the clock itself, so it needs no runtime. Arming
//! and disarming only change a map.

use crate::lease_state::{LeaseState, Lost};
use holdfast_api::boot_clock::boot_ms;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::time::Duration;
use std::{io, process, thread};
use tokio::sync::watch;

const CHECK_EVERY_MS: u64 = 100;
/// If the watchdog notices a soft deadline at least this late, it assumes that the process was suspended.
const SLEPT_MS_MIN: u64 = 3 * CHECK_EVERY_MS;
const WRITE_TIMEOUT: Duration = Duration::from_millis(50);
const EXIT_STATUS: i32 = 1;

static BLOCKS: Mutex<OpenBlocks> = Mutex::new(OpenBlocks { pid: 0, next_id: 0, by_id: BTreeMap::new() });
static BLOCK_OPENED: Condvar = Condvar::new();

struct OpenBlocks {
    /// The id of the process that started the watchdog thread, or 0. A forked child must start its own.
    pid: u32,
    next_id: u64,
    by_id: BTreeMap<u64, OpenBlock>,
}

struct OpenBlock {
    key: String,
    state: watch::Receiver<LeaseState>,
    /// When to end the process; set once the lease is lost.
    end_at_ms: Option<u64>,
}

/// Keeps the watchdog armed for one lease until it is dropped.
pub(super) struct ArmedWatchdog(u64);

impl Drop for ArmedWatchdog {
    fn drop(&mut self) {
        BLOCKS.lock().by_id.remove(&self.0);
    }
}

/// Registers a lease with the watchdog. Fails if the watchdog's thread cannot be started.
pub(super) fn arm(key: &str, state: watch::Receiver<LeaseState>) -> io::Result<ArmedWatchdog> {
    let pid = process::id();
    let mut blocks = BLOCKS.lock();
    if blocks.pid != pid {
        blocks.by_id.clear();
        thread::Builder::new().name("lease-deadlines".to_owned()).spawn(run)?;
        blocks.pid = pid;
    }
    let id = blocks.next_id;
    blocks.next_id += 1;
    blocks.by_id.insert(id, OpenBlock { key: key.to_owned(), state, end_at_ms: None });
    BLOCK_OPENED.notify_one();
    Ok(ArmedWatchdog(id))
}

fn run() {
    loop {
        let mut blocks = BLOCKS.lock();
        if blocks.by_id.is_empty() {
            BLOCK_OPENED.wait(&mut blocks);
        }
        // Read the clock first, so that every renewal made by `now_ms` shows in the lease states read below.
        let now_ms = boot_ms();
        let mut sleep_ms = CHECK_EVERY_MS;
        for block in blocks.by_id.values_mut() {
            block.end_at_ms = block.end_at_ms.or_else(|| end_at_ms(*block.state.borrow(), now_ms));
            match block.end_at_ms {
                Some(end_at_ms) if end_at_ms <= now_ms => end_process(&block.key),
                Some(end_at_ms) => sleep_ms = sleep_ms.min(end_at_ms - now_ms),
                None => {}
            }
        }
        drop(blocks);
        thread::sleep(Duration::from_millis(sleep_ms));
    }
}

/// Returns when to exit the process, or `None` while the lease is held. The caller must keep the first
/// `Some`, since a later call would restart the grace period and so postpone the exit.
fn end_at_ms(state: LeaseState, now_ms: u64) -> Option<u64> {
    match state {
        LeaseState::Held(deadlines) if now_ms < deadlines.soft_at_ms => None,
        LeaseState::Held(deadlines) | LeaseState::Lost(Lost::Deadline, deadlines)
            if now_ms.saturating_sub(deadlines.soft_at_ms) < SLEPT_MS_MIN =>
        {
            Some(deadlines.hard_at_ms)
        }
        // The key was lost without warning, or the process was suspended past the soft deadline. Give the
        // work its full grace period (the time from the soft to the hard deadline), counted from now.
        LeaseState::Held(deadlines) | LeaseState::Lost(_, deadlines) => {
            Some(now_ms.saturating_add(deadlines.hard_at_ms.saturating_sub(deadlines.soft_at_ms)))
        }
    }
}

fn end_process(key: &str) -> ! {
    // A full pipe would block the write forever, so a second thread exits after a timeout.
    let backstop = thread::Builder::new().spawn(|| {
        thread::sleep(WRITE_TIMEOUT);
        exit_now()
    });
    if backstop.is_ok() {
        let line = format!(
            "holdfast: ending the process, because the key {key:?} is lost and its block has not ended\n"
        );
        // SAFETY: `line` is valid for its length. This bypasses the lock of `io::stderr`, which the work may hold.
        unsafe { libc::write(libc::STDERR_FILENO, line.as_ptr().cast(), line.len()) };
    }
    exit_now()
}

/// Exits with `_exit`, since exit handlers could block and PID 1 ignores signals that it sends to itself.
fn exit_now() -> ! {
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(EXIT_STATUS) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease_state::Deadlines;

    const DEADLINES: Deadlines = Deadlines { renew_at_ms: 10_000, soft_at_ms: 40_000, hard_at_ms: 50_000 };

    #[test]
    fn the_process_ends_at_the_hard_deadline_even_if_no_runtime_has_marked_the_lease_as_lost() {
        assert_eq!(end_at_ms(LeaseState::Held(DEADLINES), 39_999), None);
        for state in [LeaseState::Held(DEADLINES), LeaseState::Lost(Lost::Deadline, DEADLINES)] {
            assert_eq!(end_at_ms(state, 40_000 + CHECK_EVERY_MS), Some(50_000));
        }
    }

    #[test]
    fn the_grace_period_begins_at_the_notice_after_a_sleep_or_a_forced_release() {
        assert_eq!(end_at_ms(LeaseState::Held(DEADLINES), 90_000), Some(100_000));
        assert_eq!(end_at_ms(LeaseState::Lost(Lost::Deadline, DEADLINES), 49_000), Some(59_000));
        assert_eq!(end_at_ms(LeaseState::Lost(Lost::NotHolder, DEADLINES), 11_000), Some(21_000));
    }
}
