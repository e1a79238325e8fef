//! Detects whether a process may have a direct write in flight. Such a write continues while the process is
//! stopped, for any length of time, and changes its file's times only when it begins.

use crate::processes::{self, if_there};
use std::collections::HashSet;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;

const RING: &str = "anon_inode:[io_uring]";

/// Checks one process. `task` is a thread's directory below `/proc/PID`, and `maps` is its mappings.
pub(crate) fn may_write_directly(pid: i32, task: &str, maps: &str) -> io::Result<bool> {
    // Assume a direct write if an AIO context is mapped, since the write may outlive its descriptor.
    if maps.contains(" /[aio]") {
        return Ok(true);
    }
    // Find io_urings by their mappings too, since a ring can stay in use after its descriptor is closed.
    let mapped_rings = maps.lines().filter(|line| line.ends_with(RING));
    let mut unseen_rings: HashSet<&str> =
        mapped_rings.filter_map(|line| line.split_ascii_whitespace().nth(4)).collect();
    for entry in if_there(fs::read_dir(format!("/proc/{pid}/{task}/fd")))?.into_iter().flatten() {
        let Some(entry) = if_there(entry)? else { continue };
        let Some(target) = if_there(fs::read_link(entry.path()))? else { continue };
        let is_ring = target.as_os_str().as_bytes() == RING.as_bytes();
        if !is_ring && !target.is_absolute() {
            continue;
        }
        let Some(info) = processes::read(pid, &format!("{task}/fdinfo/{}", entry.file_name().display()))?
        else {
            continue;
        };
        let info = String::from_utf8_lossy(&info);
        if if is_ring { !is_idle_ring(&info) } else { is_direct_writer(&info) } {
            return Ok(true);
        }
        if is_ring {
            unseen_rings.retain(|inode| Some(*inode) != field(&info, "ino"));
        }
    }
    Ok(!unseen_rings.is_empty())
}

fn field<'a>(fdinfo: &'a str, name: &str) -> Option<&'a str> {
    fdinfo.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim()))
}

fn is_direct_writer(fdinfo: &str) -> bool {
    let flags = field(fdinfo, "flags").and_then(|flags| i32::from_str_radix(flags, 8).ok());
    flags.is_none_or(|flags| flags & libc::O_DIRECT != 0 && flags & libc::O_ACCMODE != libc::O_RDONLY)
}

/// Returns true if an io_uring has no pending requests and no registered files, as is usual with libuv.
fn is_idle_ring(fdinfo: &str) -> bool {
    let submitted = field(fdinfo, "SqHead");
    // Equal counts of submissions and completions prove nothing if the ring has poll requests: a multishot
    // poll completes many times, which could hide a pending write.
    let has_polls = fdinfo.contains("PollList:\n ");
    !has_polls
        && submitted.is_some()
        && submitted == field(fdinfo, "CqTail")
        && field(fdinfo, "UserFiles") == Some("0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_direct_descriptor_for_writing_counts() {
        let is_writer = |flags: i32| is_direct_writer(&format!("pos:\t0\nflags:\t0{flags:o}\nmnt_id:\t29\n"));
        assert!(is_writer(libc::O_DIRECT | libc::O_RDWR) && is_writer(libc::O_DIRECT | libc::O_WRONLY));
        assert!(!is_writer(libc::O_DIRECT) && !is_writer(libc::O_RDWR));
    }

    #[test]
    fn a_ring_is_idle_only_if_the_kernel_says_so() {
        let ring =
            |completed, files| format!("SqHead:\t7\nSqTail:\t7\nCqTail:\t{completed}\nUserFiles:\t{files}\n");
        assert!(is_idle_ring(&(ring(7, 0) + "PollList:\nCqOverflowList:\n")));
        assert!(!is_idle_ring(&(ring(7, 0) + "PollList:\n  op=6, task_works=0\n")));
        assert!(!is_idle_ring(&ring(6, 0)) && !is_idle_ring(&ring(7, 1)) && !is_idle_ring("UserFiles:\t0\n"));
    }
}
