//! Reaps the processes that the drone inherits: as a child subreaper those of killed guards, and as PID 1 of a container every
//! orphan in it, such as those of `docker exec`.
//!
//! The drone waits only for the exit status of guards, and of the firewall's programs, which count as guards.

use holdfast_guard::processes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::time::Duration;

/// How often orphans are reaped.
const INTERVAL: Duration = Duration::from_secs(1);

/// See [`guards`].
pub static GUARDS: Mutex<BTreeSet<i32>> = Mutex::new(BTreeSet::new());

/// The guards that this process has started and not reaped yet. The lock is held while children are started, and while some are
/// killed and reaped, so that no process id changes its meaning meanwhile. Tokio's threads wait for it, so nothing slow may be
/// done under it.
pub fn guards() -> MutexGuard<'static, BTreeSet<i32>> {
    GUARDS.lock()
}

/// Reaps orphans for as long as the drone runs.
pub async fn reap_forever() {
    loop {
        tokio::time::sleep(INTERVAL).await;
        while reap_one() {
            tokio::task::yield_now().await;
        }
    }
}

/// Reaps the first exited child, unless it is a guard, which hides the rest until its own task reaps it.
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
