//! Caches the health verdict on drones, templates and keys, which can take a second to compute.

use holdfast_api::health::Health;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A verdict is cached for this multiple of its computing time, so that judging takes little CPU.
const REUSE_FACTOR: u32 = 20;
/// Longest time that a verdict is fresh. During a refresh, it may be shown until it is twice this old.
const REUSE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub struct HealthCache<T = Health> {
    /// The cached verdict and its expiry time.
    known: Arc<parking_lot::Mutex<Option<(Instant, T)>>>,
    /// Held while a verdict is computed, so that only one thread waits for a stuck disk.
    judging: Arc<tokio::sync::Mutex<()>>,
}

impl<T> Default for HealthCache<T> {
    fn default() -> Self {
        Self { known: Arc::default(), judging: Arc::default() }
    }
}

impl<T: Clone + Send + 'static> HealthCache<T> {
    /// Returns the cached verdict, refreshing it with `judge` on a blocking thread if it has expired. After
    /// `wait`, returns the previous verdict if it is recent, while the refresh continues.
    pub async fn get(&self, wait: Duration, judge: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let refresh = async {
            let (judging, known) = (self.judging.clone().lock_owned().await, self.known.clone());
            if self.unexpired(Duration::ZERO).is_none() {
                let judged = tokio::task::spawn_blocking(move || {
                    let (_judging, began) = (judging, Instant::now());
                    let health = judge();
                    *known.lock() =
                        Some((Instant::now() + REUSE_MAX.min(began.elapsed() * REUSE_FACTOR), health));
                });
                judged.await.ok();
            }
        };
        tokio::time::timeout(wait, refresh).await.ok();
        self.unexpired(REUSE_MAX)
    }

    fn unexpired(&self, grace: Duration) -> Option<T> {
        self.known
            .lock()
            .clone()
            .filter(|(until, _)| Instant::now() < *until + grace)
            .map(|(_, health)| health)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_slow_verdict_delays_no_caller_and_is_reused() {
        let (cache, healthy) = (HealthCache::<Health>::default(), Health::new(Vec::new(), Vec::new()));
        let (release, released) = std::sync::mpsc::channel();
        let slow = move || {
            std::thread::sleep(Duration::from_secs(1));
            released.recv().unwrap()
        };
        assert_eq!(cache.get(Duration::from_millis(1), slow).await, None);
        release.send(healthy.clone()).unwrap();
        let other = || Health::new(Vec::new(), vec![holdfast_api::health::Finding::new("again", "")]);
        assert_eq!(cache.get(Duration::from_secs(60), other).await, Some(healthy));
    }
}
