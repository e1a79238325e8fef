//! Lets bulk work yield the CPU to the requests and small saves of other keys.

use std::io;
use std::thread;
use tokio::runtime::Handle;

/// The nice value of threads that do bulk work. It still gives them a tenth of a contended core.
const BULK_NICENESS: i32 = 10;

/// Runs `work`, at a low priority if it `is_bulk`. It blocks, and fails if no thread can be started.
///
/// Bulk work gets its own thread, because an unprivileged thread cannot raise its priority again.
pub fn yielding<T: Send>(is_bulk: bool, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    if !is_bulk {
        return Ok(work());
    }
    let runtime = Handle::try_current().ok();
    thread::scope(|scope| {
        let lowered = || {
            let _runtime = runtime.as_ref().map(Handle::enter);
            // On Linux, `nice` affects only this thread. If it fails, the work runs at normal priority.
            let _ = rustix::process::nice(BULK_NICENESS);
            work()
        };
        let joined = thread::Builder::new().name("bulk".to_owned()).spawn_scoped(scope, lowered)?.join();
        Ok(joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bulk_work_gets_a_lower_priority() {
        let niceness = || rustix::process::getpriority_process(None).unwrap();
        let own = niceness();
        for (is_bulk, expected) in [(true, (own + BULK_NICENESS).min(19)), (false, own)] {
            assert_eq!(yielding(is_bulk, niceness).unwrap(), expected);
        }
    }
}
