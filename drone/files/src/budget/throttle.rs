//! Throttles a namespace that would saturate the CPUs, disk or link that another namespace is using.
//!
//! Fair queues are not enough, since the queues that matter are the kernel's and the network's. So while
//! another namespace is *active* (someone has recently waited for one of its starts or saves), a namespace
//! uploads one pack at a time. If the machine is busy too, it runs only a few starts and downloads at a time,
//! with cooldowns between them. A namespace that is alone is never throttled.
//!
//! Each namespace has its own permits, so it never waits for another namespace's.

use crate::budget::machine_load::MachineLoad;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};

/// A namespace stays active for this long after a client has waited for it.
const ACTIVE_FOR: Duration = Duration::from_secs(3);
/// A namespace's burst of transfers runs unthrottled for this long, which is enough for most briefly active
/// keys. A pause of the same length ends the burst.
const FULL_SPEED_FOR: Duration = Duration::from_secs(2);
/// The longest that a backend's start or a download holds a throttle permit. Work that takes longer is
/// waiting for something other than this machine's CPUs and disk.
const HOLD_MAX: Duration = Duration::from_millis(250);
/// After work that had to queue, its permit stays taken for this multiple of the work's duration.
const COOLDOWN_FACTOR: u32 = 2;
/// The longest that throttled work yields to another namespace's [`Awaited`] work.
const YIELD_MAX: Duration = Duration::from_millis(50);
const YIELD_POLL: Duration = Duration::from_millis(2);

static DRONE: LazyLock<Throttle> = LazyLock::new(|| {
    let load = Mutex::new(MachineLoad::default());
    Throttle::new(std::thread::available_parallelism().map_or(1, usize::from), move || load.lock().is_busy())
});

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Load {
    Start,
    PackDownload,
    PackUpload,
}

#[derive(Default)]
pub struct ThrottlePermit {
    _holds: Option<oneshot::Sender<()>>,
    _awaited: Option<Awaited>,
}

impl ThrottlePermit {
    pub async fn take(namespace: &str, load: Load) -> Self {
        DRONE.take(namespace, load).await
    }
}

/// A guard that marks a client as waiting for a namespace's start or small save.
pub struct Awaited {
    _count: Arc<()>,
    throttle: Throttle,
    namespace: String,
}

impl Awaited {
    pub fn begin(namespace: &str) -> Self {
        DRONE.awaited(namespace)
    }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        self.throttle.awaited_now(&self.namespace);
    }
}

#[derive(Clone)]
struct Throttle {
    cpus: usize,
    is_busy: Arc<dyn Fn() -> bool + Send + Sync>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// For each namespace, when a client last waited for it, and an `Arc` that each [`Awaited`] guard clones.
    active: HashMap<String, (Instant, Arc<()>)>,
    loads: HashMap<String, NamespaceLoad>,
}

struct NamespaceLoad {
    /// Permits for starts and downloads, which cost CPU and disk.
    local: Arc<Semaphore>,
    uploads: Arc<Semaphore>,
    /// When the first and the latest pack transfer of the namespace's current burst began.
    packs: Option<(Instant, Instant)>,
}

impl NamespaceLoad {
    fn is_throttled(&self) -> bool {
        Arc::strong_count(&self.local) > 1 || Arc::strong_count(&self.uploads) > 1
    }
}

impl State {
    fn forget_idle(&mut self, now: Instant) {
        self.active.retain(|_, (at, _)| now - *at < ACTIVE_FOR);
        self.loads.retain(|_, load| {
            load.is_throttled() || load.packs.is_some_and(|(_, latest)| now - latest < FULL_SPEED_FOR)
        });
    }
}

impl Throttle {
    fn new(cpus: usize, is_busy: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { cpus, is_busy: Arc::new(is_busy), state: Arc::default() }
    }

    fn awaited_now(&self, namespace: &str) -> Arc<()> {
        let now = Instant::now();
        let state = &mut *self.state.lock();
        if !state.active.contains_key(namespace) {
            state.forget_idle(now);
        }
        let (at, count) = state.active.entry(namespace.to_owned()).or_insert((now, Arc::default()));
        *at = now;
        Arc::clone(count)
    }

    fn awaited(&self, namespace: &str) -> Awaited {
        Awaited {
            _count: self.awaited_now(namespace),
            throttle: self.clone(),
            namespace: namespace.to_owned(),
        }
    }

    /// Returns true if another namespace is active and has at least `waiters_min` [`Awaited`] guards.
    fn has_neighbour(&self, namespace: &str, waiters_min: usize) -> bool {
        self.state.lock().active.iter().any(|(other, (at, count))| {
            other != namespace && at.elapsed() < ACTIVE_FOR && Arc::strong_count(count) > waiters_min
        })
    }

    fn must_throttle(&self, namespace: &str, load: Load) -> bool {
        self.has_neighbour(namespace, 0) && (load == Load::PackUpload || (self.is_busy)())
    }

    /// Returns the semaphore that limits the namespace's `load`. Returns `None` during the first
    /// `FULL_SPEED_FOR` of a series of uploads or downloads, which is not limited.
    fn permits(&self, namespace: &str, load: Load) -> Option<Arc<Semaphore>> {
        let now = Instant::now();
        let state = &mut *self.state.lock();
        if !state.loads.contains_key(namespace) {
            state.forget_idle(now);
        }
        let own = state.loads.entry(namespace.to_owned()).or_insert_with(|| NamespaceLoad {
            local: Arc::new(Semaphore::new((self.cpus / 2).max(1))),
            uploads: Arc::new(Semaphore::new(1)),
            packs: None,
        });
        if load != Load::Start {
            let series = own.packs.filter(|(_, latest)| own.is_throttled() || now - *latest < FULL_SPEED_FOR);
            let (began, _) = *own.packs.insert((series.map_or(now, |(began, _)| began), now));
            if now - began < FULL_SPEED_FOR {
                return None;
            }
        }
        Some(Arc::clone(if load == Load::PackUpload { &own.uploads } else { &own.local }))
    }

    async fn take(&self, namespace: &str, load: Load) -> ThrottlePermit {
        let awaited = || (load == Load::Start).then(|| self.awaited(namespace));
        let permits = match self.permits(namespace, load) {
            Some(permits) if self.must_throttle(namespace, load) => permits,
            _ => return ThrottlePermit { _holds: None, _awaited: awaited() },
        };
        if load == Load::Start
            && let Ok(permit) = Arc::clone(&permits).try_acquire_owned()
        {
            return ThrottlePermit { _holds: Some(hold(permit, load, 0)), _awaited: awaited() };
        }
        let released = async {
            while self.must_throttle(namespace, load) {
                sleep(HOLD_MAX).await;
            }
        };
        let permit = tokio::select! {
            Ok(permit) = permits.acquire_owned() => permit,
            () = released => return ThrottlePermit::default(),
        };
        let neighbours_idle = async {
            while load != Load::PackUpload && self.has_neighbour(namespace, 1) {
                sleep(YIELD_POLL).await;
            }
        };
        let _ = timeout(YIELD_MAX, neighbours_idle).await;
        ThrottlePermit { _holds: Some(hold(permit, load, COOLDOWN_FACTOR)), _awaited: None }
    }
}

/// Holds `permit` until the returned sender is dropped, and then for `cooldown_factor` times that long.
/// Uploads get no extra time. Other work that exceeds `HOLD_MAX` gives up the permit at that point.
fn hold(permit: OwnedSemaphorePermit, load: Load, cooldown_factor: u32) -> oneshot::Sender<()> {
    let (holds, ended) = oneshot::channel();
    let began = Instant::now();
    tokio::spawn(async move {
        if load == Load::PackUpload {
            let _ = ended.await;
        } else if timeout(HOLD_MAX, ended).await.is_ok() {
            sleep(began.elapsed() * cooldown_factor).await;
        }
        drop(permit);
    });
    holds
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    /// The permits that a namespace gets without waiting, of ten.
    fn at_once(throttle: &Throttle, namespace: &str, load: Load) -> Vec<ThrottlePermit> {
        (0..10).filter_map(|_| throttle.take(namespace, load).now_or_never()).collect()
    }

    fn with_neighbour(is_busy: bool) -> Throttle {
        let throttle = Throttle::new(4, move || is_busy);
        drop(throttle.awaited("quiet"));
        throttle
    }

    #[tokio::test]
    async fn starts_are_paced_only_beside_a_neighbour_on_a_busy_machine() {
        assert_eq!(at_once(&Throttle::new(4, || true), "greedy", Load::Start).len(), 10);
        assert_eq!(at_once(&with_neighbour(false), "greedy", Load::Start).len(), 10);
        let throttle = with_neighbour(true);
        let greedy = at_once(&throttle, "greedy", Load::Start);
        assert_eq!((greedy.len(), at_once(&throttle, "quiet", Load::Start).len()), (2, 2));
    }

    #[tokio::test]
    async fn starts_that_hang_let_the_next_one_begin() {
        let throttle = with_neighbour(true);
        let _hanging = at_once(&throttle, "greedy", Load::Start);
        assert!(throttle.take("greedy", Load::Start).await._holds.is_some(), "it has got no permit");
    }

    #[tokio::test]
    async fn a_long_upload_sends_one_pack_at_a_time_until_the_neighbour_is_idle() {
        let throttle = with_neighbour(false);
        assert_eq!(at_once(&throttle, "greedy", Load::PackUpload).len(), 10);
        let now = Instant::now();
        throttle.state.lock().loads.get_mut("greedy").unwrap().packs = Some((now - FULL_SPEED_FOR, now));
        let sending = at_once(&throttle, "greedy", Load::PackUpload);
        assert_eq!(sending.len(), 1);
        assert_eq!(at_once(&throttle, "greedy", Load::PackDownload).len(), 10);
        throttle.state.lock().active.clear();
        assert_eq!(at_once(&throttle, "greedy", Load::PackUpload).len(), 10);
    }
}
