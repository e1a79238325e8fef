use super::{DroneList, LIST_VALID};
use holdfast_raft_store::{ReadPoint, StateHandle};
use holdfast_tables::{ReadState, StateError, View};
use parking_lot::RwLock;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

#[derive(Debug, Clone)]
struct CachedList {
    at: Instant,
    valid_for: Duration,
    list: Arc<DroneList>,
}

pub struct TimedView<R: ReadState> {
    view: View<R>,
    now_ms: u64,
}

impl TimedView<StateHandle> {
    pub fn of(point: ReadPoint) -> Self {
        Self { view: point.view, now_ms: point.now_ms }
    }
}

/// Caches the drone list. It is refreshed on demand, on a blocking thread, at most once per [`LIST_VALID`].
#[derive(Debug, Default)]
pub struct DroneCache {
    known: RwLock<Option<CachedList>>,
    /// Held while a new list is read. Requests use the older one meanwhile.
    reading: Arc<Mutex<()>>,
}

impl DroneCache {
    fn known(&self) -> Option<CachedList> {
        self.known.read().clone()
    }

    /// Returns a list of drones that is [still valid](DroneList::valid_for), or a stale one during a refresh.
    ///
    /// A long list is refreshed in the background shortly before it expires, so that no connect waits for it.
    pub async fn get<R: ReadState + Send + 'static>(
        self: &Arc<Self>,
        state: impl FnOnce() -> TimedView<R>,
    ) -> Result<Arc<DroneList>, StateError> {
        let valid = |known: &CachedList| known.at.elapsed() <= known.valid_for;
        let reading = match self.known() {
            Some(known) if known.at.elapsed() <= (known.valid_for * 3 / 4).max(LIST_VALID) => {
                return Ok(known.list);
            }
            Some(known) => match self.reading.clone().try_lock_owned() {
                Ok(reading) if valid(&known) => {
                    let cache = self.clone();
                    let state = state();
                    // If this refresh fails, the drone list expires and the next request gets the error.
                    tokio::spawn(async move { cache.read(&reading, state).await });
                    return Ok(known.list);
                }
                Ok(reading) => reading,
                Err(_) => return Ok(known.list),
            },
            None => self.reading.clone().lock_owned().await,
        };
        match self.known() {
            // Another request refreshed the list while this one waited for the lock.
            Some(known) if valid(&known) => Ok(known.list),
            _ => self.read(&reading, state()).await,
        }
    }

    /// Returns a list read after `asked`. Refreshes are rate-limited, so concurrent callers share one.
    pub async fn newer_than<R: ReadState + Send + 'static>(
        &self,
        asked: Instant,
        state: TimedView<R>,
    ) -> Result<Arc<DroneList>, StateError> {
        let reading = self.reading.clone().lock_owned().await;
        let known = self.known();
        if let Some(known) = &known {
            if known.at >= asked {
                return Ok(Arc::clone(&known.list));
            }
            tokio::time::sleep_until(known.at + LIST_VALID).await;
        }
        self.read(&reading, state).await
    }

    async fn read<R: ReadState + Send + 'static>(
        &self,
        _reading: &OwnedMutexGuard<()>,
        TimedView { view, now_ms }: TimedView<R>,
    ) -> Result<Arc<DroneList>, StateError> {
        let at = Instant::now();
        let read = tokio::task::spawn_blocking(move || DroneList::read(&view, now_ms));
        let list =
            read.await.unwrap_or_else(|error| Err(StateError::Read(format!("the drones: {error}"))))?;
        let list = Arc::new(list);
        *self.known.write() = Some(CachedList { at, valid_for: list.valid_for(), list: Arc::clone(&list) });
        Ok(list)
    }
}

#[cfg(test)]
mod tests {
    use super::super::LIST_VALID_MAX;
    use super::super::tests::state;
    use super::*;
    use futures::FutureExt;
    use holdfast_tables::{MemState, Row, Table, row_keys};
    use std::sync::atomic::{AtomicU32, Ordering};

    fn at_100_ms<R: ReadState>(state: R) -> TimedView<R> {
        TimedView { view: View(state), now_ms: 100 }
    }

    /// Counts the lists that are read from it.
    #[derive(Clone)]
    struct Counted(Arc<(MemState, AtomicU32)>);

    impl ReadState for Counted {
        fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
            if table == Table::Meta && key == row_keys::CLUSTER {
                self.0.1.fetch_add(1, Ordering::SeqCst);
            }
            self.0.0.get(table, key)
        }

        fn scan(
            &self,
            table: Table,
            start: &[u8],
            end: Option<&[u8]>,
            limit: usize,
        ) -> Result<Vec<Row>, StateError> {
            self.0.0.scan(table, start, end, limit)
        }
    }

    #[tokio::test]
    async fn many_requests_share_one_read_of_the_drones() {
        let counted = Counted(Arc::new((state(3), AtomicU32::new(0))));
        let cache = Arc::new(DroneCache::default());
        let start = Instant::now();
        let most = || 1 + u32::try_from(start.elapsed().as_millis() / LIST_VALID.as_millis()).unwrap();
        let reads = || counted.0.1.load(Ordering::SeqCst);
        futures::future::join_all((0..50).map(|_| cache.get(|| at_100_ms(counted.clone())))).await;
        assert!((1..=most()).contains(&reads()), "{}", reads());
        for _ in 0..2 {
            let before = reads();
            let ask = || cache.newer_than(Instant::now(), at_100_ms(counted.clone()));
            let lists = futures::future::join_all((0..50).map(|_| ask())).await;
            assert!(lists.iter().all(|list| {
                !list.as_ref().unwrap().any().pick("c:1", "", None, &mut rand::rng()).is_empty()
            }));
            assert!(reads() > before, "a list that is older than the request is read again");
            assert!(reads() <= most(), "{}", reads());
        }
    }

    #[tokio::test]
    async fn no_request_waits_for_a_list_that_is_read_ahead() {
        let cache = Arc::new(DroneCache::default());
        let drones = |list: &DroneList| list.pools.values().flat_map(|pool| &pool.drones).count();
        cache.get(|| at_100_ms(state(1))).await.unwrap();
        let mut aged = cache.known().unwrap();
        (aged.at, aged.valid_for) = (Instant::now() - Duration::from_secs(40), Duration::from_secs(52));
        *cache.known.write() = Some(aged);
        let list = cache.get(|| at_100_ms(state(2))).now_or_never().unwrap().unwrap();
        assert_eq!(drones(&list), 1);
        drop(cache.reading.lock().await);
        assert_eq!(drones(&cache.known().unwrap().list), 2);
    }

    #[tokio::test]
    async fn a_long_list_is_read_less_often() {
        for (drones, age, reads) in
            [(3, 2 * LIST_VALID, 1), (2_500, 2 * LIST_VALID, 0), (2_500, LIST_VALID_MAX, 1)]
        {
            let cache = Arc::new(DroneCache::default());
            let read_again = AtomicU32::new(0);
            cache.get(|| at_100_ms(state(drones))).await.unwrap();
            cache.known.write().as_mut().unwrap().at = Instant::now() - age - Duration::from_millis(1);
            let again = || {
                read_again.fetch_add(1, Ordering::SeqCst);
                at_100_ms(state(drones))
            };
            cache.get(again).await.unwrap();
            assert_eq!(read_again.into_inner(), reads, "{drones} drones after {age:?}");
        }
    }
}
