//! The last good addresses of each name, and the lookups that refresh them.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::timeout;

/// How long to wait for a lookup before using cached addresses. A healthy name server responds sooner, so no
/// connection goes to a stale address, which may belong to another machine.
const GRACE: Duration = Duration::from_millis(100);
/// A DNS lookup that takes longer than this is logged.
const SLOW: Duration = Duration::from_secs(1);
/// Maximum number of cached names, and therefore of lookup threads.
const NAMES_MAX: usize = 256;

pub(crate) static SYSTEM: LazyLock<Cache> =
    LazyLock::new(|| Cache::new(|name| Ok((name, 0).to_socket_addrs()?.collect())));

/// Returns the cached addresses of `name`, with port 0, without starting a lookup.
pub fn cached(name: &str) -> Vec<SocketAddr> {
    SYSTEM.inspect(name, |entry| entry.addresses.clone()).unwrap_or_default()
}

type LookUp = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// The DNS cache entry of one name. Its watchers are notified when a lookup ends.
#[derive(Debug)]
pub(crate) struct Entry {
    /// The addresses from the last successful lookup.
    pub(crate) addresses: Vec<SocketAddr>,
    /// Why the latest finished lookup failed.
    pub(crate) error: Option<String>,
    pub(crate) began: Instant,
    is_running: bool,
    /// Whether the latest finished lookup was slow or failed, so that only a change is logged.
    is_degraded: bool,
}

impl Entry {
    fn finish(&mut self, name: &str, result: io::Result<Vec<SocketAddr>>) {
        self.is_running = false;
        self.error = match result {
            Ok(addresses) if addresses.is_empty() => Some("it has no address".to_owned()),
            Ok(addresses) => {
                self.addresses = addresses;
                None
            }
            Err(error) => Some(error.to_string()),
        };
        let took = self.began.elapsed();
        let is_degraded = took > SLOW || self.error.is_some();
        if std::mem::replace(&mut self.is_degraded, is_degraded) != is_degraded {
            let using: Vec<_> = self.addresses.iter().map(SocketAddr::ip).collect();
            match &self.error {
                Some(error) => tracing::warn!(name, ?took, ?using, "a name cannot be resolved: {error}"),
                None if is_degraded => tracing::warn!(name, ?took, ?using, "a name resolves slowly"),
                None => tracing::info!(name, ?using, "a name resolves normally again"),
            }
        }
    }
}

pub(crate) struct Cache {
    look_up: Arc<LookUp>,
    entries: Mutex<HashMap<String, watch::Sender<Entry>>>,
}

impl Cache {
    fn new(look_up: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Self {
        Self { look_up: Arc::new(look_up), entries: Mutex::default() }
    }

    pub(crate) fn inspect<T>(&self, name: &str, read: impl FnOnce(&Entry) -> T) -> Option<T> {
        self.entries.lock().get(name).map(|entry| read(&entry.borrow()))
    }

    /// Resolves `name` to addresses with port 0. Waits for the whole lookup only if nothing is cached.
    pub(crate) async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let failed = |why: &str| io::Error::other(format!("the name {name} cannot be resolved: {why}"));
        let Some(mut entry) = self.refresh(name) else {
            return Err(failed(&format!("{NAMES_MAX} other lookups are running")));
        };
        let grace = Some(entry.borrow())
            .filter(|entry| !entry.addresses.is_empty())
            .map(|entry| GRACE.saturating_sub(entry.began.elapsed()));
        match grace {
            Some(grace) if grace.is_zero() => {}
            Some(grace) => drop(timeout(grace, entry.changed()).await),
            None => drop(entry.changed().await),
        }
        let entry = entry.borrow();
        match &entry.error {
            Some(why) if entry.addresses.is_empty() => Err(failed(why)),
            _ => Ok(entry.addresses.clone()),
        }
    }

    /// Starts a lookup unless one is running. Returns its receiver, or `None` if the cache is full.
    pub(crate) fn refresh(&self, name: &str) -> Option<watch::Receiver<Entry>> {
        let mut entries = self.entries.lock();
        if entries.len() >= NAMES_MAX && !entries.contains_key(name) {
            let idle = entries.iter().filter(|(_, entry)| !entry.borrow().is_running);
            let oldest = idle.min_by_key(|(_, entry)| entry.borrow().began)?.0.clone();
            entries.remove(&oldest);
        }
        let began = Instant::now();
        let new =
            || Entry { addresses: Vec::new(), error: None, began, is_running: false, is_degraded: false };
        let entry = entries.entry(name.to_owned()).or_insert_with(|| watch::Sender::new(new())).clone();
        let (receiver, mut is_idle) = (entry.subscribe(), false);
        entry.send_if_modified(|entry| {
            is_idle = !entry.is_running;
            if is_idle {
                (entry.is_running, entry.began) = (true, began);
            }
            false
        });
        drop(entries);
        if is_idle {
            let (look_up, own_name, own_entry) = (self.look_up.clone(), name.to_owned(), entry.clone());
            let started = std::thread::Builder::new().name("lookup".to_owned()).spawn(move || {
                let result = look_up(&own_name);
                own_entry.send_modify(|entry| entry.finish(&own_name, result));
            });
            if let Err(error) = started {
                entry.send_modify(|entry| entry.finish(name, Err(error)));
            }
        }
        Some(receiver)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// A cache whose lookups hang until the test gives them a result.
    struct Scripted {
        cache: Cache,
        results: mpsc::Sender<io::Result<Vec<SocketAddr>>>,
        lookups: Arc<AtomicUsize>,
    }

    impl Scripted {
        fn new() -> Self {
            let (results, next) = mpsc::channel();
            let (next, lookups) = (Mutex::new(next), Arc::new(AtomicUsize::new(0)));
            let count = lookups.clone();
            let cache = Cache::new(move |_| {
                count.fetch_add(1, Ordering::SeqCst);
                next.lock().recv().map_err(io::Error::other)?
            });
            Self { cache, results, lookups }
        }

        async fn finish(&self, name: &str, result: io::Result<Vec<SocketAddr>>) {
            let mut entry = self.cache.refresh(name).unwrap();
            self.results.send(result).unwrap();
            entry.changed().await.unwrap();
        }

        async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
            timeout(TIMEOUT, self.cache.resolve(name)).await.expect("it waits for a hanging lookup")
        }
    }

    fn at(last: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([127, 0, 0, last], 0))]
    }

    #[tokio::test]
    async fn a_lookup_outlives_its_callers_and_only_a_good_result_replaces_addresses() {
        let names = Scripted::new();
        for _ in 0..20 {
            assert!(timeout(Duration::from_millis(1), names.cache.resolve("a")).await.is_err());
        }
        names.finish("a", Ok(at(1))).await;
        assert_eq!(names.lookups.load(Ordering::SeqCst), 1);
        for (result, expected) in [(Err(io::Error::other("down")), 1), (Ok(Vec::new()), 1), (Ok(at(2)), 2)] {
            names.finish("a", result).await;
            assert_eq!(names.resolve("a").await.unwrap(), at(expected));
        }
    }

    #[tokio::test]
    async fn a_prompt_lookup_is_preferred_to_the_remembered_address() {
        let names = Scripted::new();
        names.finish("a", Ok(at(1))).await;
        // On a busy machine a thread may need longer than the grace period, so one success is enough.
        for last in 2..50 {
            let (resolved, ()) = tokio::join!(names.resolve("a"), names.finish("a", Ok(at(last))));
            if resolved.unwrap() == at(last) {
                return;
            }
        }
        panic!("the old address is used although the name server responds at once");
    }

    #[tokio::test]
    async fn an_error_gives_the_name_and_the_cause() {
        let cache = Cache::new(|_| Err(io::Error::other("no such host")));
        let error = cache.resolve("a").await.unwrap_err();
        assert_eq!(error.to_string(), "the name a cannot be resolved: no such host");
    }

    #[test]
    fn hanging_lookups_are_bounded_and_do_not_hold_up_the_runtime() {
        let names = Scripted::new();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .max_blocking_threads(1)
            .build()
            .unwrap();
        runtime.block_on(async {
            names.finish("idle", Ok(at(1))).await;
            (0..NAMES_MAX).for_each(|n| assert!(names.cache.refresh(&n.to_string()).is_some()));
            assert!(names.cache.inspect("idle", |_| ()).is_none(), "the idle name has made room");
            let error = names.resolve("one more").await.unwrap_err();
            assert!(error.to_string().contains("256 other lookups"), "{error}");
            timeout(TIMEOUT, tokio::task::spawn_blocking(|| ())).await.unwrap().unwrap();
        });
        // This would wait for lookups in the blocking pool.
        drop(runtime);
    }
}
