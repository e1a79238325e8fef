use std::time::{Duration, Instant};

/// A thread that waits for a stuck disk does not stop until the disk answers, and does nothing else either.
const STOP_WAIT_MAX: Duration = Duration::from_secs(2);

/// Waits until SIGSTOP has stopped every thread of a process.
///
/// The kernel gives the signal to one thread. The others work on until that one gets a processor, which on a
/// busy machine is long enough to answer a request.
pub fn wait_until_stopped(pid: u32) {
    let deadline = Instant::now() + STOP_WAIT_MAX;
    while has_running_thread(pid) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn has_running_thread(pid: u32) -> bool {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    threads.flatten().any(|thread| {
        let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_, state)| !state.starts_with(['T', 't', 'Z', 'X']))
    })
}
