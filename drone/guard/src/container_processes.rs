//! Finds and kills a container's processes without its engine. With every engine and cgroup driver, their
//! cgroup path contains the container's id, which is too long and random to match another process.
//!
//! Each process is opened as a pidfd before its cgroup is checked, so PID reuse does no harm.

use crate::processes;
use std::collections::HashSet;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

/// PID 1 of a container's PID namespace, whose exit ends all its other processes.
#[derive(Debug)]
pub struct Init {
    /// The PID in this process's namespace.
    pub pid: i32,
    /// A pidfd, readable once the init and thus its whole namespace have ended.
    pub handle: OwnedFd,
}

impl Init {
    /// Opens `pid`, or returns `None` if it has ended or does not belong to the container.
    pub fn open(container: &str, pid: i32) -> io::Result<Option<Self>> {
        let Some(handle) = processes::handle(pid)? else { return Ok(None) };
        Ok(belongs(container, pid)?.then_some(Self { pid, handle }))
    }

    /// Finds the container's init by scanning all processes. Returns `None` if there are several candidates,
    /// as with gVisor, since the wrong one's exit would be mistaken for the container's.
    pub fn find(container: &str) -> io::Result<Option<Self>> {
        match roots(container)?[..] {
            [pid] if is_first_in_namespace(pid)? => Self::open(container, pid),
            _ => Ok(None),
        }
    }

    pub fn has_ended(&self) -> bool {
        processes::is_readable(self.handle.as_raw_fd())
    }

    /// Sends a signal, which a paused container gets later. Fails with `EPERM` without permission.
    pub fn signal(&self, signal: i32) -> io::Result<()> {
        processes::signal(&self.handle, signal)
    }
}

/// Kills every process of the container, and returns how many it found. The next call finds any that were
/// being forked. Fails if any process on the machine cannot be inspected.
pub fn kill_all(container: &str) -> io::Result<usize> {
    let mut found = 0;
    for pid in members(container)? {
        let Some(handle) = processes::handle(pid)? else { continue };
        if belongs(container, pid)? {
            found += 1;
            // Ignore `EPERM`: the process still counts as found, and the caller asks the engine to kill it.
            let _ = processes::signal(&handle, libc::SIGKILL);
        }
    }
    Ok(found)
}

/// Sends SIGTERM once to each process of the container except init, as far as permissions allow.
///
/// Does nothing under gVisor. There, `init` is gVisor's sandbox, which forwards signals itself. Signalling
/// its file server (the init of another PID namespace) would get the sandbox killed.
pub fn term_all_but(init: &Init, container: &str) -> io::Result<()> {
    for pid in roots(container)? {
        if pid != init.pid && is_first_in_namespace(pid)? {
            return Ok(());
        }
    }
    let look = || {
        let mut others = Vec::new();
        for pid in members(container)?.into_iter().filter(|pid| *pid != init.pid) {
            others.extend(processes::one(pid)?);
        }
        Ok(others)
    };
    processes::visit_each(look, |process| {
        if let Some(handle) = processes::handle(process.pid)?
            && belongs(container, process.pid)?
        {
            let _ = processes::signal(&handle, libc::SIGTERM);
        }
        Ok(())
    })
}

/// Returns the PIDs of the live processes in the container's cgroup.
pub fn members(container: &str) -> io::Result<Vec<i32>> {
    let mut members = Vec::new();
    for pid in processes::pids()? {
        if belongs(container, pid)? {
            members.push(pid);
        }
    }
    Ok(members)
}

/// Returns the processes that the runtime started in the container: those whose parents are outside it.
fn roots(container: &str) -> io::Result<Vec<i32>> {
    let members: HashSet<i32> = members(container)?.into_iter().collect();
    let mut roots = Vec::new();
    for pid in &members {
        let root = processes::one(*pid)?.filter(|process| !members.contains(&process.parent));
        roots.extend(root.map(|process| process.pid));
    }
    Ok(roots)
}

/// Returns true if `pid` is alive and in the container's cgroup, or below it.
pub fn belongs(container: &str, pid: i32) -> io::Result<bool> {
    let Some(groups) = processes::read(pid, "cgroup")? else { return Ok(false) };
    Ok(names(&String::from_utf8_lossy(&groups), container) && processes::one(pid)?.is_some_and(|p| !p.zombie))
}

/// Returns true if `/proc/PID/cgroup` names the container, as in `docker/ID` or `docker-ID.scope`.
fn names(groups: &str, container: &str) -> bool {
    let is_it = |part: &str| {
        let part = part.strip_suffix(".scope").unwrap_or(part);
        part == container || part.rsplit_once('-').is_some_and(|(_, id)| id == container)
    };
    !container.is_empty() && groups.lines().any(|line| line.split('/').any(is_it))
}

fn is_first_in_namespace(pid: i32) -> io::Result<bool> {
    let status = processes::read(pid, "status")?;
    Ok(status.is_some_and(|status| is_nested_init(&String::from_utf8_lossy(&status))))
}

/// Returns true if `NSpid` in a process's status shows it as PID 1 of a nested namespace.
fn is_nested_init(status: &str) -> bool {
    let numbers = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
    let numbers: Vec<&str> = numbers.map(|line| line.split_ascii_whitespace().collect()).unwrap_or_default();
    numbers.len() > 1 && numbers.last() == Some(&"1")
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "9ec397f5a2c45418b39b2461873f3c2705c5896aec1cc1cfc59c84422ed512a0";

    #[test]
    fn a_group_names_its_container_whatever_made_it() {
        for group in [
            format!("9:pids:/docker/{ID}\n0::/\n"),
            format!("0::/system.slice/docker-{ID}.scope\n"),
            format!("0::/machine.slice/libpod-{ID}.scope/container\n"),
            format!("1:cpu:/\n0::/../{ID}"),
        ] {
            assert!(names(&group, ID), "{group}");
        }
        let longer = format!("0::/docker/a{ID}\n");
        let shorter = format!("0::/docker/{}\n", &ID[1..]);
        for group in [longer.as_str(), shorter.as_str(), "0::/docker\n", "0::/user.slice\n", ""] {
            assert!(!names(group, ID), "{group}");
        }
        assert!(!names("0::/\n", ""), "no id names no container");
    }

    #[test]
    fn the_first_of_an_inner_namespace_is_an_init() {
        assert!(is_nested_init("Name:\tx\nNSpid:\t14486\t1\n"));
        assert!(is_nested_init("NSpid:\t14486\t200\t1\n"));
        assert!(!is_nested_init("NSpid:\t14486\t12\n"));
        assert!(!is_nested_init("NSpid:\t1\n"), "the machine's own");
        assert!(!is_nested_init("Name:\tx\n"));
    }

    #[test]
    fn a_process_of_another_group_is_no_init_of_the_container() {
        let own = i32::try_from(std::process::id()).unwrap();
        assert!(Init::open(ID, own).unwrap().is_none());
        assert_eq!(members(ID).unwrap(), [0i32; 0]);
        assert_eq!(kill_all(ID).unwrap(), 0);
        assert!(Init::find(ID).unwrap().is_none());
    }

    #[test]
    fn a_zombie_has_ended_and_a_living_process_has_not() {
        let mut child = std::process::Command::new("sleep").arg("300").spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        let is_zombie = || processes::one(pid).unwrap().unwrap().zombie;
        assert!(!is_zombie());
        let init = Init { pid, handle: processes::handle(pid).unwrap().unwrap() };
        assert!(!init.has_ended());
        init.signal(libc::SIGKILL).unwrap();
        let mut poll = libc::pollfd { fd: init.handle.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: one valid pollfd.
        assert_eq!(unsafe { libc::poll(&raw mut poll, 1, 20_000) }, 1);
        assert!(init.has_ended() && is_zombie(), "it is not reaped yet");
        child.wait().unwrap();
        assert!(processes::handle(pid).unwrap().is_none());
    }
}
