//! Reaps the processes that the drone inherits: the children of killed guards (as a subreaper), and every
//! orphan in its container (as PID 1), such as those of `docker exec`.
//!
//! Guards are not reaped here, but by their own tasks. The firewall's programs count as guards for this.

use holdfast_guard::processes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(1);

pub static GUARDS: Mutex<BTreeSet<i32>> = Mutex::new(BTreeSet::new());

/// Locks the set of guards that this process has started and not yet reaped. Hold the lock while starting,
/// killing or reaping children, so that no pid is reused, but only briefly: it blocks tokio's threads.
pub fn guards() -> MutexGuard<'static, BTreeSet<i32>> {
    GUARDS.lock()
}

pub async fn reap_forever() {
    loop {
        tokio::time::sleep(INTERVAL).await;
        while reap_one() {
            tokio::task::yield_now().await;
        }
    }
}

/// Reaps one exited child that is not a guard, and returns whether it did. `waitid` shows only the first
/// exited child, so an exited guard hides the others until the guard's own task reaps it.
fn reap_one() -> bool {
    let guards = guards();
    // SAFETY: all zeros are a valid `siginfo_t`, whose pid stays 0 if no child has exited or the call fails.
    let pid = unsafe {
        let mut info: libc::siginfo_t = std::mem::zeroed();
        libc::waitid(libc::P_ALL, 0, &raw mut info, libc::WEXITED | libc::WNOHANG | libc::WNOWAIT);
        info.si_pid()
    };
    pid > 0 && !guards.contains(&pid) && matches!(processes::reap(Some(pid)), Ok(Some(_)))
}
