//! The link to one store: queues and monitors transfers, following the policy in [`crate::store::traffic`].

use crate::store::traffic::{Payload, Stall, Traffic, Wait};
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// How often progress is sampled. A request that ends sooner is never sampled.
const TICK: Duration = Duration::from_millis(100);
/// Progress below this many bytes is ignored, so that the headers of a hedged (resent) request do not count.
const STEP_BYTES_MIN: u64 = 4 << 10;

#[derive(Debug, Default)]
pub(crate) struct Link {
    traffic: Mutex<Traffic>,
    admitted: Notify,
}

impl Link {
    pub async fn turn(self: &Arc<Self>, payload: Payload) -> Turn {
        let id = self.traffic.lock().add(payload, Instant::now());
        let turn = Turn { link: self.clone(), id };
        loop {
            let admitted = self.admitted.notified();
            self.admit();
            if !self.traffic.lock().is_waiting(id) {
                return turn;
            }
            // Poll as well, since nothing notifies waiters when a transfer becomes idle.
            let _ = timeout(TICK, admitted).await;
        }
    }

    fn admit(&self) {
        let is_any = self.traffic.lock().admit(Instant::now());
        if is_any {
            self.admitted.notify_waiters();
        }
    }

    pub fn is_congested(&self) -> bool {
        self.traffic.lock().is_congested(Instant::now())
    }
}

/// The kernel's TCP statistics for a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Delivery {
    /// The bytes acknowledged or received since the connection was opened.
    pub bytes: u64,
    /// True if the socket has unsent or unacknowledged bytes.
    pub has_backlog: bool,
}

/// Samples the progress of one attempt's connection.
pub(crate) struct Meter {
    read: Box<dyn Fn() -> Option<Delivery> + Send + Sync>,
    /// The byte count up to which progress has been recorded.
    noted: Option<u64>,
    due: Instant,
}

impl Meter {
    /// Creates a meter. `read` returns `None` while there is no connection.
    pub fn new(read: impl Fn() -> Option<Delivery> + Send + Sync + 'static) -> Self {
        Self { read: Box::new(read), noted: None, due: Instant::now() + TICK }
    }
}

/// A request's permission to use the network link to the store, shared by all its attempts.
#[derive(Debug)]
pub(crate) struct Turn {
    link: Arc<Link>,
    id: u64,
}

impl Turn {
    /// Awaits `work`, and fails if the transfer stalls.
    pub async fn watch<T>(
        &self,
        meter: &mut Meter,
        wait: Wait,
        work: impl Future<Output = T>,
    ) -> Result<T, Stall> {
        let mut work = pin!(work);
        loop {
            let stall = if Instant::now() >= meter.due { self.examine(meter, wait) } else { None };
            // Give `work` one more tick before failing, since this process may have been paused.
            if let Ok(output) = timeout_at(meter.due, &mut work).await {
                return Ok(output);
            }
            if let Some(stall) = stall {
                return Err(stall);
            }
        }
    }

    fn examine(&self, meter: &mut Meter, wait: Wait) -> Option<Stall> {
        let now = Instant::now();
        let delivery = (meter.read)();
        meter.due = now + TICK;
        let mut traffic = self.link.traffic.lock();
        if let Some(Delivery { bytes, .. }) = delivery {
            // The first reading is only a baseline, since the connection may have carried other requests.
            let noted = meter.noted.map_or(bytes, |noted| noted.min(bytes));
            let is_step = bytes - noted >= STEP_BYTES_MIN;
            if is_step {
                traffic.note_progress(self.id, bytes - noted, now);
            }
            meter.noted = Some(if is_step { bytes } else { noted });
        }
        traffic.stall(self.id, wait, delivery.is_some_and(|it| it.has_backlog), now)
    }

    pub fn note_success(&self, bytes: usize) {
        self.link.traffic.lock().note_success(self.id, bytes as u64, Instant::now());
    }

    pub fn quiet_since(&self) -> Instant {
        self.link.traffic.lock().quiet_since(self.id).unwrap_or_else(Instant::now)
    }

    pub fn is_advancing(&self) -> bool {
        self.link.traffic.lock().is_advancing(self.id, Instant::now())
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.link.traffic.lock().remove(self.id);
        self.link.admit();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::hedge::Hedges;
    use futures::future::join_all;
    use std::cell::{Cell, RefCell};
    use std::future::pending;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
    use tokio::time::sleep;

    const PACK: u64 = 4 << 20;
    const STEP: Duration = Duration::from_millis(20);

    /// A link whose rate is shared equally by the attempts that are sending.
    #[derive(Default)]
    struct SimulatedLink {
        link: Arc<Link>,
        hedges: Hedges,
        bytes_per_second: Cell<u64>,
        /// Each attempt holds a clone while it sends.
        sending: Arc<()>,
        sent: Cell<u64>,
        /// When each attempt began, and how many were sending then, itself included.
        attempts: RefCell<Vec<(Instant, usize)>>,
    }

    impl SimulatedLink {
        fn new(bytes_per_second: u64) -> Self {
            Self { bytes_per_second: bytes_per_second.into(), ..Self::default() }
        }

        fn senders(&self) -> usize {
            Arc::strong_count(&self.sending) - 1
        }

        /// The server reads `accepted` bytes, and responds if that is all.
        async fn attempt(&self, turn: &Turn, bytes: u64, accepted: u64) -> Result<(), Stall> {
            let acknowledged = Arc::new(AtomicU64::new(0));
            let seen = acknowledged.clone();
            let mut meter = Meter::new(move || {
                Some(Delivery { bytes: seen.load(Relaxed), has_backlog: seen.load(Relaxed) < bytes })
            });
            let send = async {
                let sending = self.sending.clone();
                self.attempts.borrow_mut().push((Instant::now(), self.senders()));
                while acknowledged.load(Relaxed) < accepted {
                    sleep(STEP).await;
                    let share = self.bytes_per_second.get() / 50 / self.senders() as u64;
                    let step = share.min(accepted - acknowledged.load(Relaxed));
                    acknowledged.fetch_add(step, Relaxed);
                    self.sent.set(self.sent.get() + step);
                }
                drop(sending);
                if accepted < bytes {
                    pending::<()>().await;
                }
            };
            let wait = Wait { since: Instant::now(), timeout: STALL_TIMEOUT, upload_bytes: bytes };
            turn.watch(&mut meter, wait, send).await
        }

        async fn upload(&self, bytes: u64, accepted: u64) -> Result<(), Stall> {
            let turn = self.link.turn(Payload::Upload(bytes)).await;
            let attempt = || self.attempt(&turn, bytes, accepted);
            self.hedges.send(bytes, || turn.quiet_since(), attempt, Result::is_ok).await?;
            turn.note_success(bytes as usize);
            Ok(())
        }

        /// Returns the time taken, as a multiple of the link's.
        async fn upload_all(&self, count: u64, bytes: u64) -> f64 {
            let began = Instant::now();
            let results = join_all((0..count).map(|_| self.upload(bytes, bytes))).await;
            assert!(results.iter().all(Result::is_ok), "{results:?}");
            began.elapsed().as_secs_f64() * self.bytes_per_second.get() as f64 / (count * bytes) as f64
        }

        fn senders_at_last_attempt(&self) -> usize {
            self.attempts.borrow().last().unwrap().1
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_link_carries_each_upload_once_and_is_kept_busy() {
        for (rate, count, bytes) in [
            (200_000, 3, PACK),
            (200_000, 32, PACK),
            (1_000_000, 32, PACK),
            (200_000, 32, 300_000),
            (5_000, 1, PACK),
        ] {
            let simulated = SimulatedLink::new(rate);
            let time = simulated.upload_all(count, bytes).await;
            assert_eq!(simulated.sent.get(), count * bytes, "{count} of {bytes} at {rate}");
            assert!(time < 1.05, "{count} of {bytes} at {rate}: {time}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrency_follows_the_link() {
        let simulated = SimulatedLink::new(200_000);
        simulated.upload_all(14, PACK).await;
        assert!((2..=3).contains(&simulated.senders_at_last_attempt()));
        simulated.bytes_per_second.set(100_000_000);
        assert!(simulated.upload_all(32, PACK).await < 1.1);
        assert!(simulated.senders_at_last_attempt() > 24);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_upload_is_duplicated_and_given_up() {
        for (bytes, duplicated_s, given_up_s, stall) in
            [(100, 2, 15, Stall::Silent(STALL_TIMEOUT)), (PACK, 10, 30, Stall::Undelivered)]
        {
            let simulated = SimulatedLink::new(100_000_000);
            let began = Instant::now();
            assert_eq!(simulated.upload(bytes, bytes / 2).await, Err(stall));
            assert_eq!((simulated.attempts.borrow()[1].0 - began).as_secs(), duplicated_s);
            assert_eq!(began.elapsed().as_secs(), given_up_s);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_that_stalls_on_a_slow_link_is_duplicated_10_s_after_its_last_progress() {
        let simulated = SimulatedLink::new(200_000);
        let began = Instant::now();
        assert!(timeout(Duration::from_secs(30), simulated.upload(PACK, 3_000_000)).await.is_err());
        assert_eq!((simulated.attempts.borrow()[1].0 - began).as_secs(), 15 + 10);
    }
}
