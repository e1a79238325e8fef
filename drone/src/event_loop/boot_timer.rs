//! An async wrapper around [`BootTimer`].

use holdfast_guard::BootTimer;
use std::io;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

#[derive(Debug)]
pub struct AsyncBootTimer {
    timer: AsyncFd<BootTimer>,
}

impl AsyncBootTimer {
    /// Creates an unarmed timer. Must be called in a tokio runtime.
    pub fn new() -> io::Result<Self> {
        // SAFETY: a `BootTimer` owns its descriptor and keeps it unchanged until it is dropped.
        let timer = unsafe { AsyncFd::register_with_interest(BootTimer::new()?, Interest::READABLE) }?;
        Ok(Self { timer })
    }

    pub fn arm(&self, at_boot_ms: Option<i64>) -> io::Result<()> {
        self.timer.get_ref().arm(at_boot_ms)
    }

    /// Waits until the timer fires, which is forever while it is unarmed.
    pub async fn fired(&self) -> io::Result<()> {
        let mut ready = self.timer.readable().await?;
        ready.get_inner().clear()?;
        ready.clear_ready();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_guard::boot_ms;

    #[tokio::test]
    async fn a_timer_that_is_armed_anew_until_the_moment_has_come_is_on_time() {
        let timer = AsyncBootTimer::new().unwrap();
        let at_ms = boot_ms() + 350;
        let mut wakes = 0;
        while boot_ms() < at_ms {
            timer.arm(Some(at_ms)).unwrap();
            timer.fired().await.unwrap();
            wakes += 1;
        }
        assert!(wakes >= 2, "it sleeps for half the time at first");
        assert!(boot_ms() - at_ms < 200);
    }

    #[tokio::test]
    async fn a_moment_that_has_passed_fires_at_once() {
        let timer = AsyncBootTimer::new().unwrap();
        timer.arm(Some(boot_ms() - 1_000)).unwrap();
        tokio::time::timeout(std::time::Duration::from_secs(5), timer.fired()).await.unwrap().unwrap();
    }
}
