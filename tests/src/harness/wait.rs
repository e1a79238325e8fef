//! Waiting for a condition by polling it.

use std::fmt::Debug;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Long enough for anything that takes an election or a lease, however busy the machine is. Only a test that fails waits as
/// long.
pub const LONG: Duration = Duration::from_secs(60);
/// Long enough for anything that happens at once, and shorter than [`NO_EXPIRY`](super::NO_EXPIRY) and the time for which a
/// connect waits: what happens within it did not wait for either.
pub const SHORT: Duration = Duration::from_secs(20);

/// Time between two polls.
pub(super) const POLL: Duration = Duration::from_millis(20);
/// Time between two polls of [`wait_slowly`].
const SLOW_POLL: Duration = Duration::from_millis(150);

/// Calls `poll` until it returns `Ok`. Panics after `timeout` and shows what was seen last.
pub async fn wait_until<T, E: Debug>(
    what: &str,
    timeout: Duration,
    poll: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    poll_every(POLL, what, timeout, poll).await
}

/// As [`wait_until`], for a condition that takes seconds, stays true, and is not timed. Polling the controllers at the full rate
/// would take the CPU from the tests that run in parallel.
pub async fn wait_slowly<T, E: Debug>(
    what: &str,
    timeout: Duration,
    poll: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    poll_every(SLOW_POLL, what, timeout, poll).await
}

async fn poll_every<T, E: Debug>(
    pause: Duration,
    what: &str,
    timeout: Duration,
    mut poll: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let begin = Instant::now();
    let end = begin + timeout;
    let mut last: Option<E> = None;
    loop {
        match timeout_at(end, poll()).await {
            Ok(Ok(value)) => return value,
            Ok(Err(seen)) => last = Some(seen),
            Err(_) => panic!("{what}: not within {timeout:?}; a poll did not end; seen before: {last:#?}"),
        }
        assert!(Instant::now() < end, "{what}: not within {timeout:?}; last seen: {last:#?}");
        sleep(pause).await;
    }
}

/// `CLOCK_BOOTTIME` in milliseconds, the clock of journals.
pub fn boot_ms() -> u64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).expect("CLOCK_BOOTTIME");
    u64::try_from(now.tv_sec() * 1000 + now.tv_nsec() / 1_000_000).expect("a positive time")
}
