//! A blocked standard error blocks no thread that logs. This is the only test of its program, since it replaces the standard
//! error of the process.

#![allow(clippy::unwrap_used, reason = "a panic is a failed test")]

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::time::{Duration, Instant};

/// More lines than the terminal and the buffer can hold.
const LINES: usize = 100_000;

/// A terminal: the end that the user reads, and the end that programs write to.
fn terminal() -> (OwnedFd, OwnedFd) {
    let (mut shows, mut writes) = (-1, -1);
    let none = std::ptr::null_mut();
    // SAFETY: two integers to write to; no name, no settings, no size.
    let rc = unsafe { libc::openpty(&raw mut shows, &raw mut writes, none, none.cast(), none.cast()) };
    assert_eq!(rc, 0);
    // SAFETY: both are new, and no one else owns them.
    unsafe { (OwnedFd::from_raw_fd(shows), OwnedFd::from_raw_fd(writes)) }
}

#[test]
fn a_stopped_terminal_blocks_no_thread_and_dropped_lines_are_counted() {
    let (shows, writes) = terminal();
    // SAFETY: plain descriptor numbers of this process.
    let own_stderr = unsafe {
        let own_stderr = libc::dup(libc::STDERR_FILENO);
        libc::dup2(writes.as_raw_fd(), libc::STDERR_FILENO);
        own_stderr
    };
    holdfast_logging::allow_thread();
    let start = Instant::now();
    for n in 0..LINES {
        holdfast_logging::line(&format!("line {n} of a log that no one reads"));
    }
    let logged_in = start.elapsed();
    holdfast_logging::flush();
    let flushed_in = start.elapsed() - logged_in;
    // The terminal continues.
    let mut terminal = BufReader::new(File::from(shows)).lines();
    let (mut next, mut notes, mut misplaced) = (0, 0, None);
    // There are two notes if the buffer was full before the writer first took it.
    while next < LINES {
        let line = terminal.next().unwrap().unwrap();
        let dropped = line.strip_prefix('(').and_then(|note| note.split_once(" log lines were dropped"));
        if let Some((count, _)) = dropped {
            next += count.parse::<usize>().unwrap();
            notes += 1;
        } else if line.starts_with(&format!("line {next} ")) {
            next += 1;
        } else {
            misplaced = Some(line);
            break;
        }
    }
    // SAFETY: as above.
    unsafe { libc::dup2(own_stderr, libc::STDERR_FILENO) };
    assert!(logged_in < Duration::from_secs(5), "{logged_in:?}");
    assert!(flushed_in < Duration::from_secs(5), "{flushed_in:?}");
    assert_eq!((next, misplaced), (LINES, None));
    assert!(notes > 0);
}
