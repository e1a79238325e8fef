//! Inspects and signals the machine's processes through `/proc` and pidfds.
//!
//! A failed scan (no free descriptor, no memory, no permission) is an error, never an empty result. Only a
//! process that has ended is omitted. An exiting process, which a hung disk can delay for long, hides its
//! command line and environment, so reading those fails too.

use crate::clock::boot_ms;
use nix::sys::signal::{SigSet, Signal};
use std::collections::{BTreeMap, HashSet};
use std::ffi::CStr;
use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

/// The length of the clock ticks in `/proc`.
const TICK_MS: u64 = 10;
const ASK_LOOKS_MAX: u32 = 5;
/// The kernel's process flag `PF_KTHREAD`.
const KERNEL_THREAD: u64 = 0x0020_0000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process {
    pub pid: i32,
    /// The parent's PID, or 0 if the parent is not visible.
    pub parent: i32,
    /// True if the process has ended with all of its threads, and waits to be reaped.
    pub zombie: bool,
    pub kernel: bool,
    /// The start time, in kernel ticks since the boot. Together with the pid it is unique.
    pub started: u64,
}

/// Lists all PIDs. This is not a snapshot: processes come and go during the listing.
pub fn pids() -> io::Result<Vec<i32>> {
    let mut pids = Vec::new();
    for entry in fs::read_dir("/proc")? {
        pids.extend(entry?.file_name().to_str().and_then(|name| name.parse::<i32>().ok()));
    }
    Ok(pids)
}

pub fn all() -> io::Result<Vec<Process>> {
    let mut all = Vec::new();
    for pid in pids()? {
        all.extend(one(pid)?);
    }
    Ok(all)
}

/// Lists all processes, including those that `hidepid` hides: other users', and non-dumpable ones such as
/// `ssh-agent`. A hidden process is found only if its parent is visible, and has only its PID and parent set.
/// Its own hidden children are found once it is killed and a subreaper has adopted them.
pub fn lineage() -> io::Result<Vec<Process>> {
    let visible = |pid| match one(pid) {
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied => Ok(None),
        found => found,
    };
    let mut found = Vec::new();
    for pid in pids()? {
        found.extend(visible(pid)?);
    }
    let mounts = fs::read("/proc/self/mounts")?;
    if !mounts.windows(b"hidepid=".len()).any(|option| option == b"hidepid=") {
        return Ok(found);
    }
    let known: HashSet<i32> = found.iter().map(|process| process.pid).collect();
    for &parent in &known {
        for pid in children(parent).into_iter().filter(|pid| !known.contains(pid)) {
            let hidden = Process { pid, parent, zombie: false, kernel: false, started: 0 };
            found.push(visible(pid)?.unwrap_or(hidden));
        }
    }
    Ok(found)
}

/// Returns the children of `pid`, or nothing if it has ended or is hidden.
fn children(pid: i32) -> Vec<i32> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let lists: Vec<_> =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
    lists.iter().flat_map(|list| list.split_ascii_whitespace()).filter_map(|pid| pid.parse().ok()).collect()
}

/// Returns the descendants of `root`, parents first, without scanning all of `/proc`.
///
/// The kernel's list of children can skip one while another is reaped. So this fails if a listed process or
/// thread is gone or hidden, and also on a kernel without such lists.
pub(crate) fn walk_descendants(root: i32) -> io::Result<Vec<i32>> {
    let mut found = Vec::new();
    let mut seen = HashSet::from([root]);
    let mut parents = vec![root];
    while let Some(parent) = parents.pop() {
        for thread in fs::read_dir(format!("/proc/{parent}/task"))? {
            let list = read_text(&thread?.path().join("children"))?;
            for child in list.split_ascii_whitespace().flat_map(str::parse::<i32>) {
                if seen.insert(child) {
                    found.push(child);
                    parents.push(child);
                }
            }
        }
    }
    Ok(found)
}

/// Returns the descendants of `root`, parents first. Scans all of `/proc` only if the fast walk fails.
pub fn below(root: i32) -> io::Result<Vec<Process>> {
    let walk = || {
        let pids = walk_descendants(root).ok()?;
        let found = pids.iter().map(|pid| one(*pid).ok()?).collect::<Option<Vec<_>>>()?;
        // Require a second walk to agree: the first can miss children that were reparented while it ran.
        (walk_descendants(root).ok()? == pids).then_some(found)
    };
    walk().map_or_else(|| Ok(descendants(&lineage()?, root)), Ok)
}

/// Returns true if `pid` is visible, all its threads sleep, and no child was started within `recent`.
pub fn is_idle(pid: i32, recent: Duration) -> bool {
    let is_asleep = || {
        let sleeps = |thread: io::Result<fs::DirEntry>| {
            let stat = thread.and_then(|thread| fs::read(thread.path().join("stat")));
            stat.is_ok_and(|stat| stat_field(&stat, 3) == Some("S"))
        };
        fs::read_dir(format!("/proc/{pid}/task")).is_ok_and(|mut threads| threads.all(sleeps))
    };
    let since = u64::try_from(boot_ms()).unwrap_or(0).saturating_sub(recent.as_millis() as u64) / TICK_MS;
    let is_old = |child| matches!(one(child), Ok(Some(child)) if child.started < since);
    // Check the threads again after the children, since a child that exits meanwhile wakes its parent.
    is_asleep() && children(pid).into_iter().all(is_old) && is_asleep()
}

/// Reads a `/proc` file with a large buffer. `fs::read` would make many tiny reads, as it has no size.
pub(crate) fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::with_capacity(16 << 10);
    fs::File::open(path)?.take(u64::MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Reads the state of `pid`, or returns `None` if it has been reaped.
pub fn one(pid: i32) -> io::Result<Option<Process>> {
    let Some(stat) = read(pid, "stat")? else { return Ok(None) };
    parse_stat(pid, &stat).map(Some).ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidData, format!("/proc/{pid}/stat is not understood"))
    })
}

/// Parses `/proc/PID/stat`. The name in it may contain any bytes, including parentheses.
fn parse_stat(pid: i32, stat: &[u8]) -> Option<Process> {
    let number = |field: usize| stat_field(stat, field)?.parse::<u64>().ok();
    // A process whose main thread has exited also shows as a zombie, so count its threads too.
    let is_zombie = matches!(stat_field(stat, 3)?, "Z" | "X");
    let threads = number(20)?;
    Some(Process {
        pid,
        parent: stat_field(stat, 4)?.parse().ok()?,
        zombie: is_zombie && threads <= 1,
        kernel: number(9)? & KERNEL_THREAD != 0,
        started: number(22)?,
    })
}

/// Returns a field of `/proc/PID/stat` after the name, numbered as in proc(5), where the state is 3.
pub fn stat_field(stat: &[u8], field: usize) -> Option<&str> {
    let name_end = stat.iter().rposition(|byte| *byte == b')')?;
    std::str::from_utf8(stat.get(name_end + 1..)?).ok()?.split_ascii_whitespace().nth(field - 3)
}

/// Reads a file of `/proc/PID`, or returns `None` if the process has been reaped.
pub fn read(pid: i32, file: &str) -> io::Result<Option<Vec<u8>>> {
    if_there(fs::read(format!("/proc/{pid}/{file}")))
}

/// Returns true if the process's `comm` is `name`. A zombie keeps its name.
pub fn has_name(pid: i32, name: &CStr) -> io::Result<bool> {
    Ok(read(pid, "comm")?.is_some_and(|found| found.trim_ascii_end() == name.to_bytes()))
}

/// Converts `ENOENT` and `ESRCH`, as for a reaped process, to `None`.
pub fn if_there<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(e) if e.kind() == io::ErrorKind::NotFound || e.raw_os_error() == Some(libc::ESRCH) => Ok(None),
        Err(e) => Err(e),
    }
}

/// Returns the variable `name` from a process's environment, or `None` if it is unset or the process ended.
///
/// An unreadable environment gives `None` if the drone cannot have started the process. Otherwise, as for a
/// setuid program, it is an error.
pub fn variable(pid: i32, name: &str) -> io::Result<Option<Vec<u8>>> {
    let mut environment = match read(pid, "environ") {
        Err(e) if e.kind() == io::ErrorKind::PermissionDenied && is_foreign(pid)? => return Ok(None),
        environment => environment?.unwrap_or_default(),
    };
    if environment.is_empty() {
        environment = match check_environ_readable(pid) {
            // Read again, since the process may have been in an exec that has finished by now.
            Ok(()) => read(pid, "environ")?.unwrap_or_default(),
            Err(hidden) => environ_via_threads(pid)?.ok_or(hidden)?,
        };
    }
    let value = |variable: &[u8]| Some(variable.strip_prefix(name.as_bytes())?.strip_prefix(b"=")?.to_vec());
    Ok(environment.split(|byte| *byte == 0).find_map(value))
}

/// Fails if `pid` is in an exec or an exit, which hides its environment, and the drone may have started it.
fn check_environ_readable(pid: i32) -> io::Result<()> {
    // The `startcode` field of `stat` is 0 until an exec has set up the environment, and during exit.
    const START_CODE: usize = 26;
    if read(pid, "stat")?.is_some_and(|stat| stat_field(&stat, START_CODE) == Some("0"))
        && one(pid)?.is_some_and(|process| !process.zombie && !process.kernel)
        && !is_foreign(pid)?
    {
        return Err(io::Error::other(format!("process {pid} is ending, and does not show whose it is")));
    }
    Ok(())
}

/// Reads the environment through any live thread, since an exited main thread shows none.
fn environ_via_threads(pid: i32) -> io::Result<Option<Vec<u8>>> {
    let Some(threads) = if_there(fs::read_dir(format!("/proc/{pid}/task")))? else { return Ok(None) };
    for thread in threads {
        let file = format!("task/{}/environ", thread?.file_name().display());
        let environment = read(pid, &file)?.filter(|environment| !environment.is_empty());
        if environment.is_some() {
            return Ok(environment);
        }
    }
    Ok(None)
}

/// Returns true if `pid` cannot descend from this process: none of its user ids is ours, or it has a
/// capability outside our bounding set.
pub fn is_foreign(pid: i32) -> io::Result<bool> {
    let Some(status) = read(pid, "status")? else { return Ok(true) };
    let own_status = fs::read("/proc/self/status")?;
    let ids = status_line(&status, "Uid:")?;
    let own_id = nix::unistd::geteuid().to_string();
    let beyond = capabilities(&status, "CapPrm:")? & !capabilities(&own_status, "CapBnd:")?;
    Ok(ids.split_ascii_whitespace().all(|id| id != own_id) || beyond != 0)
}

pub fn may_signal_all() -> io::Result<bool> {
    Ok(capabilities(&fs::read("/proc/self/status")?, "CapEff:")? & (1 << libc::CAP_KILL) != 0)
}

/// Returns true if this process may run a backend as another user, and chown its directory.
pub fn may_change_user() -> io::Result<bool> {
    let needed: u64 = (1 << libc::CAP_CHOWN) | (1 << libc::CAP_SETGID) | (1 << libc::CAP_SETUID);
    Ok(capabilities(&fs::read("/proc/self/status")?, "CapEff:")? & needed == needed)
}

#[cfg(target_arch = "x86_64")]
pub(crate) fn has_handler(pid: i32, signal: i32) -> io::Result<bool> {
    Ok(capabilities(&fs::read(format!("/proc/{pid}/status"))?, "SigCgt:")? & (1 << (signal - 1)) != 0)
}

/// Returns the signals that are pending for `pid` because it blocks them.
pub fn pending_signals(pid: i32) -> io::Result<SigSet> {
    let mask = capabilities(&fs::read(format!("/proc/{pid}/status"))?, "ShdPnd:")?;
    Ok(Signal::iterator().filter(|signal| mask & (1 << (*signal as i32 - 1)) != 0).collect())
}

/// Replaces the command line that `/proc` shows for this process, which must not read its arguments again.
pub(crate) fn retitle(title: &[u8]) -> io::Result<()> {
    let stat = fs::read("/proc/self/stat")?;
    let [Some(start), Some(end)] = [48, 49].map(|field| stat_field(&stat, field)?.parse::<usize>().ok())
    else {
        return Err(io::Error::other("/proc/self/stat does not show the arguments"));
    };
    for (at, address) in (start..end).enumerate() {
        let byte = if address + 1 < end { title.get(at).copied().unwrap_or(0) } else { 0 };
        // SAFETY: the kernel has put the arguments there, on the stack, and no Rust object borrows them.
        unsafe { std::ptr::with_exposed_provenance_mut::<u8>(address).write_volatile(byte) };
    }
    Ok(())
}

/// Parses a capability or signal mask from `/proc/PID/status`.
fn capabilities(status: &[u8], set: &str) -> io::Result<u64> {
    u64::from_str_radix(status_line(status, set)?.trim(), 16).map_err(io::Error::other)
}

fn status_line(status: &[u8], name: &str) -> io::Result<String> {
    let status = String::from_utf8_lossy(status);
    let line = status.lines().find_map(|line| line.strip_prefix(name)).map(str::to_owned);
    line.ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidData, format!("a process has no {name} in its status"))
    })
}

/// Opens a pidfd, which is immune to PID reuse. Returns `None` if there is no such process.
pub fn handle(pid: i32) -> io::Result<Option<OwnedFd>> {
    // SAFETY: pidfd_open takes two integers and returns a new descriptor (close-on-exec) or -1.
    let fd = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0u32) };
    match i32::try_from(fd) {
        // SAFETY: the descriptor is new and owned by no one else.
        Ok(fd) if fd >= 0 => Ok(Some(unsafe { OwnedFd::from_raw_fd(fd) })),
        _ => {
            let error = io::Error::last_os_error();
            if error.raw_os_error() == Some(libc::ESRCH) { Ok(None) } else { Err(error) }
        }
    }
}

pub fn signal(handle: &OwnedFd, signal: i32) -> io::Result<()> {
    let none = std::ptr::null::<libc::siginfo_t>();
    // SAFETY: the pidfd is open, and a null `siginfo` makes the call act like kill(2).
    let rc = unsafe { libc::syscall(libc::SYS_pidfd_send_signal, handle.as_raw_fd(), signal, none, 0u32) };
    if rc == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns true if a read would not block. For a [`handle`], this means that its process has ended.
pub fn is_readable(fd: RawFd) -> bool {
    let mut poll = libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
    // SAFETY: `poll` is one valid `pollfd`.
    unsafe { libc::poll(&raw mut poll, 1, 0) > 0 }
}

/// Reaps the child `pid`, or any child, if it has exited. Fails with `ECHILD` if there is no such child.
///
/// nix's `waitpid` would reap a child that died of a real-time signal and then return an error.
pub fn reap(pid: Option<i32>) -> io::Result<Option<(i32, ExitStatus)>> {
    let mut status = 0;
    // SAFETY: `status` is valid for writes. The call does not block, so no signal interrupts it.
    match unsafe { libc::waitpid(pid.unwrap_or(-1), &raw mut status, libc::WNOHANG) } {
        ..0 => Err(io::Error::last_os_error()),
        0 => Ok(None),
        pid => Ok(Some((pid, ExitStatus::from_raw(status)))),
    }
}

/// Calls `ask` once for each process that the scan `look` returns, and rescans until none is new. Skips
/// processes started after the first scan: `ask` sends signals, so these may be helpers started to clean up.
pub fn visit_each(
    look: impl Fn() -> io::Result<Vec<Process>>,
    mut ask: impl FnMut(&Process) -> io::Result<()>,
) -> io::Result<()> {
    let mut asked = HashSet::new();
    let mut began = u64::MAX;
    for _ in 0..ASK_LOOKS_MAX {
        let mut new = look()?;
        new.retain(|process| process.started < began && asked.insert(process.pid));
        if new.is_empty() {
            break;
        }
        began = began.min(u64::try_from(boot_ms()).unwrap_or(0) / TICK_MS);
        for process in &new {
            ask(process)?;
        }
    }
    Ok(())
}

pub fn descendants(all: &[Process], root: i32) -> Vec<Process> {
    let mut children: BTreeMap<i32, Vec<Process>> = BTreeMap::new();
    for process in all {
        children.entry(process.parent).or_default().push(*process);
    }
    let mut found = Vec::new();
    let mut ancestors = vec![root];
    while let Some(ancestor) = ancestors.pop() {
        // Remove each visited list, so that PIDs reused during the scan cannot form a cycle.
        for child in children.remove(&ancestor).unwrap_or_default() {
            found.push(child);
            ancestors.push(child.pid);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_childs_parent_is_this_process_and_it_is_a_descendant() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        let own = i32::try_from(std::process::id()).unwrap();
        let seen = one(pid).unwrap();
        let below = below(own).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(seen.is_some_and(|p| (p.pid, p.parent, p.zombie, p.kernel) == (pid, own, false, false)));
        assert!(below.iter().any(|p| p.pid == pid) && below.iter().all(|p| p.pid != own));
    }

    #[test]
    fn a_process_is_idle_only_while_it_sleeps_without_a_new_child() {
        let mut shell = std::process::Command::new("sh");
        let mut shell = shell.args(["-c", "cat; :"]).stdin(std::process::Stdio::piped()).spawn().unwrap();
        let pid = shell.id().cast_signed();
        while children(pid).is_empty() || !is_idle(pid, Duration::ZERO) {
            std::thread::sleep(Duration::from_millis(5));
        }
        assert!(!is_idle(pid, Duration::from_hours(1)));
        shell.wait().unwrap();
        assert!(!is_idle(pid, Duration::ZERO) && !is_idle(0, Duration::ZERO));
        assert!(!is_idle(std::process::id().cast_signed(), Duration::ZERO));
    }

    #[test]
    fn a_name_that_is_no_text_hides_no_process() {
        let stat = b"7 (a) b\xff\xfe) S 5 7 7 0 -1 4194304 0 0 0 0 1 2 3 4 20 0 1 0 4321 0 0";
        let process = Process { pid: 7, parent: 5, zombie: false, kernel: false, started: 4_321 };
        assert_eq!(parse_stat(7, stat), Some(process));
        assert_eq!(parse_stat(7, b"7 (a"), None);
    }

    #[test]
    fn a_process_has_ended_once_its_last_thread_has() {
        let zombie = |threads: u32| {
            let stat = format!("7 (a) Z 5 7 7 0 -1 4194304 0 0 0 0 1 2 3 4 20 0 {threads} 0 4321 0 0");
            parse_stat(7, stat.as_bytes()).unwrap().zombie
        };
        assert!(zombie(1) && !zombie(2));
    }

    #[test]
    fn a_child_is_not_foreign_and_no_process_here_makes_a_look_fail() {
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let foreign = is_foreign(i32::try_from(child.id()).unwrap());
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!foreign.unwrap());
        for pid in pids().unwrap() {
            // A process that is ending cannot be read, and other tests keep some in that state for a while.
            let began = std::time::Instant::now();
            let value = loop {
                match variable(pid, "HOLDFAST_TEST_NOTHING") {
                    Ok(value) => break value,
                    Err(error) => assert!(began.elapsed().as_secs() < 180, "{pid}: {error}"),
                }
                std::thread::sleep(std::time::Duration::from_millis(20));
            };
            assert_eq!(value, None, "{pid}");
        }
    }

    extern "C" fn pause(_: *mut libc::c_void) -> libc::c_int {
        loop {
            // SAFETY: it only waits.
            unsafe { libc::pause() };
        }
    }

    /// Its other threads run on, so a hunt that could not look at it would never end.
    #[test]
    fn a_process_whose_first_thread_has_ended_shows_its_environment() {
        let mut stack = vec![0u8; 64 * 1024];
        let stack_end = stack.as_mut_ptr_range().end.cast();
        let flags = libc::CLONE_VM
            | libc::CLONE_FS
            | libc::CLONE_FILES
            | libc::CLONE_SIGHAND
            | libc::CLONE_THREAD
            | libc::CLONE_SYSVSEM;
        // SAFETY: the child makes only system calls. Its thread has its own stack, in the child's memory.
        let pid = unsafe {
            let pid = libc::fork();
            if pid == 0 {
                libc::clone(pause, stack_end, flags, std::ptr::null_mut());
                libc::syscall(libc::SYS_exit, 0);
            }
            pid
        };
        while read(pid, "environ").unwrap().is_some_and(|environment| !environment.is_empty()) {
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        let seen = one(pid).unwrap();
        let path = variable(pid, "PATH");
        // SAFETY: the child's number, which no one else waits for.
        unsafe {
            libc::kill(pid, libc::SIGKILL);
            libc::waitpid(pid, std::ptr::null_mut(), 0);
        }
        assert!(seen.is_some_and(|process| !process.zombie));
        assert!(path.as_ref().is_ok_and(Option::is_some), "{path:?}");
    }

    #[test]
    fn a_process_that_has_ended_is_missing_and_an_unreadable_one_an_error() {
        assert_eq!(one(i32::MAX).unwrap(), None);
        assert_eq!(variable(i32::MAX, "A").unwrap(), None);
        for code in [libc::EMFILE, libc::ENFILE, libc::ENOMEM, libc::EACCES, libc::EPERM] {
            assert!(if_there::<()>(Err(io::Error::from_raw_os_error(code))).is_err(), "{code}");
        }
    }

    #[test]
    fn each_process_is_asked_once_and_none_that_was_started_for_the_end() {
        let now = u64::try_from(boot_ms()).unwrap() / TICK_MS;
        let process = |pid, started| Process { pid, parent: 1, zombie: false, kernel: false, started };
        // The second look shows one that was missed, and one that was started since.
        let looks = std::cell::Cell::new(0);
        let look = || {
            looks.set(looks.get() + 1);
            let all = [process(2, now - 50), process(3, now), process(4, now - 20), process(5, now + 5_000)];
            Ok(all[..if looks.get() == 1 { 2 } else { 4 }].to_vec())
        };
        let mut asked = Vec::new();
        visit_each(look, |process| {
            asked.push(process.pid);
            Ok(())
        })
        .unwrap();
        assert_eq!((asked, looks.get()), (vec![2, 3, 4], 3));
        // The ticks are the kernel's.
        let mut child = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let started = one(i32::try_from(child.id()).unwrap()).unwrap().unwrap().started;
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(started >= now && started <= u64::try_from(boot_ms()).unwrap() / TICK_MS);
    }

    #[test]
    fn descendants_are_found_over_generations_and_circles_end() {
        let process = |pid, parent| Process { pid, parent, zombie: false, kernel: false, started: 0 };
        let all = [process(2, 1), process(3, 2), process(4, 3), process(5, 9), process(7, 8), process(8, 7)];
        let pids = |root| descendants(&all, root).iter().map(|p| p.pid).collect::<Vec<_>>();
        assert_eq!(pids(1), [2, 3, 4]);
        assert_eq!(pids(7), [8, 7]);
        assert_eq!(pids(4), [0i32; 0]);
    }
}
