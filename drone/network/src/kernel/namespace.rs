//! Network namespaces. Only short-lived threads enter one, so no other code runs there by mistake.

use super::errors::IoResultExt;
use nix::fcntl::{Flock, FlockArg};
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};
use std::{io, thread};

const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub fn current() -> io::Result<OwnedFd> {
    Ok(File::open("/proc/thread-self/ns/net").cannot("open the network namespace")?.into())
}

pub fn run_in<T: Send>(namespace: &OwnedFd, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    on_new_thread(|| {
        setns(namespace, CloneFlags::CLONE_NEWNET).cannot("enter a network namespace")?;
        work()
    })
}

pub fn run_in_new<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    on_new_thread(|| {
        unshare(CloneFlags::CLONE_NEWNET).cannot("create a network namespace, which takes CAP_SYS_ADMIN")?;
        work()
    })
}

fn on_new_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, work).cannot("start a thread")?;
        thread.join().map_err(|_| io::Error::other("a thread of the network has panicked"))?
    })
}

/// Takes the lock that serialises the drones' network setup and removal. Any local user could hold the lock
/// forever, so after a timeout this returns `None` and the caller proceeds without it.
pub fn lock() -> io::Result<Option<Flock<OwnedFd>>> {
    let began = Instant::now();
    while began.elapsed() < LOCK_TIMEOUT {
        if let Ok(lock) = Flock::lock(current()?, FlockArg::LockExclusiveNonblock) {
            return Ok(Some(lock));
        }
        thread::sleep(LOCK_POLL_INTERVAL);
    }
    Ok(None)
}
