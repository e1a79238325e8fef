//! Chooses drones for a new backend, at random among those that may take one. The choice is only a proposal: `apply`
//! checks the candidates again at its own cluster time and takes the one with the fewest backends.

use holdfast_api::{Labels, Offer};
use holdfast_core::kv::{ReadState, StateError};
use holdfast_core::limits::CANDIDATES_MAX;
use holdfast_core::records::DroneRecord;
use holdfast_core::view::{Demand, View, is_eligible};
use parking_lot::RwLock;
use rand::Rng;
use rand::seq::IndexedRandom;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

/// How long a list of drones is used before it is read again. Far below the age of a heartbeat at which a
/// silent drone gets no more backends.
const LIST_VALID: Duration = Duration::from_millis(100);
/// A long list is used for so long for each of its drones, so that reading it takes a constant share of a core.
const LIST_VALID_PER_DRONE: Duration = Duration::from_millis(1);
/// But no longer than this, so that a new drone soon gets backends.
const LIST_VALID_MAX: Duration = Duration::from_secs(2);
/// Drones that a pick draws at random. It walks the list only if too few of them are good.
const SAMPLE_DRONES: usize = 16;

/// The drones that could take a backend at some moment, or may soon, by (cluster, pool).
#[derive(Debug, Clone, Default)]
pub struct DroneList {
    pools: HashMap<(String, String), Pool>,
    /// What a key with the cluster's timeline demands; `None` before the cluster is formed.
    demand: Option<Demand>,
}

#[derive(Debug, Clone, Default)]
struct Pool {
    drones: Vec<Arc<ListedDrone>>,
    /// The same drones, by name and value of each of their labels.
    by_label: HashMap<(String, String), Vec<Arc<ListedDrone>>>,
}

#[derive(Debug)]
struct ListedDrone {
    offer: Offer,
    own_leases: bool,
    /// Missing if it may only soon take a backend.
    fit: Option<Fit>,
}

/// The drones of a list that suit one request.
#[derive(Debug)]
pub struct SuitableDrones<'a> {
    list: &'a DroneList,
    labels: &'a Labels,
    own_ttl_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Fit {
    drone_id: i32,
    /// Term in which its last heartbeat was recorded.
    heartbeat_term: u64,
    /// Its age when the list was read.
    heartbeat_age_ms: u64,
    /// When its second heartbeat in a row is missing, in cluster time. That time, the list and the record of a heartbeat all
    /// lag, so the drone is passed over before it has missed the third.
    silent_at_ms: u64,
}

impl DroneList {
    /// Adds a drone if it is eligible at `now_ms` (cluster time), or may be soon.
    fn add(&mut self, drone_id: i32, drone: DroneRecord, now_ms: u64, demand: &Demand) {
        let fit = is_eligible(&drone, now_ms, demand, None).map(|heartbeat| Fit {
            drone_id,
            heartbeat_term: heartbeat.term,
            heartbeat_age_ms: now_ms.saturating_sub(heartbeat.at_ms),
            silent_at_ms: heartbeat.at_ms.saturating_add(2 * demand.heartbeat_ms()),
        });
        if fit.is_some() || may_soon(&drone, now_ms, demand) {
            let DroneRecord { cluster, pool, offer, own_leases, .. } = drone;
            let pool = self.pools.entry((cluster, pool)).or_default();
            let drone = Arc::new(ListedDrone { offer, own_leases, fit });
            for label in drone.offer.labels.clone() {
                pool.by_label.entry(label).or_default().push(Arc::clone(&drone));
            }
            pool.drones.push(drone);
        }
    }

    /// How long it is used while its drones take backends. A refusal has a newer one read.
    fn valid_for(&self) -> Duration {
        let drones: usize = self.pools.values().map(|pool| pool.drones.len()).sum();
        let drones = u32::try_from(drones).unwrap_or(u32::MAX);
        LIST_VALID_PER_DRONE.saturating_mul(drones).clamp(LIST_VALID, LIST_VALID_MAX)
    }

    /// The drones that have all of these labels, and can take a key with this ttl of its own.
    pub fn having<'a>(&'a self, labels: &'a Labels, own_ttl_ms: Option<u64>) -> SuitableDrones<'a> {
        SuitableDrones { list: self, labels, own_ttl_ms }
    }

    /// Reads only the drones that were heard of lately, so dead drones cost nothing. None is eligible before the
    /// cluster is formed.
    pub fn read<R: ReadState>(view: &View<R>, now_ms: u64) -> Result<Self, StateError> {
        let mut list = Self { demand: view.demand()?, ..Self::default() };
        if let Some(demand) = list.demand {
            let since_ms = now_ms.saturating_sub(demand.any_heartbeat_age_ms_max());
            view.each_drone_heard(since_ms, |id, drone| list.add(id, drone, now_ms, &demand))?;
        }
        Ok(list)
    }
}

impl SuitableDrones<'_> {
    /// The shortest list that has all of them in this cluster and pool.
    fn among(&self, cluster: &str, pool: &str) -> &[Arc<ListedDrone>] {
        let Some(pool) = self.list.pools.get(&(cluster.to_owned(), pool.to_owned())) else { return &[] };
        let with = |(name, value): (&String, &String)| {
            pool.by_label.get(&(name.clone(), value.clone())).map_or(&[][..], Vec::as_slice)
        };
        self.labels.iter().map(with).min_by_key(|drones| drones.len()).unwrap_or(&pool.drones)
    }

    fn suits(&self, drone: &ListedDrone) -> bool {
        drone.offer.has(self.labels) && (drone.own_leases || self.own_ttl_ms.is_none())
    }

    /// Picks up to [`CANDIDATES_MAX`] different drones of a cluster and pool. With `own_term` it picks only those whose last
    /// heartbeat was recorded since that term began: after a long time without a leader `apply` accepts no others.
    pub fn pick(&self, cluster: &str, pool: &str, own_term: Option<u64>, rng: &mut impl Rng) -> Vec<i32> {
        self.pick_present(cluster, pool, own_term, (0, |_| false), rng)
    }

    /// The same, but drones that are silent at `now_ms` (cluster time) or have closed their sockets are picked only if there
    /// are no others: they may be back in a moment.
    pub fn pick_present(
        &self,
        cluster: &str,
        pool: &str,
        own_term: Option<u64>,
        (now_ms, has_closed): (u64, impl Fn(i32) -> bool),
        rng: &mut impl Rng,
    ) -> Vec<i32> {
        let demand = self.list.demand.map(|demand| demand.with_own_ttl(self.own_ttl_ms));
        let age_ms_max = demand.map_or(u64::MAX, |demand| demand.any_heartbeat_age_ms_max());
        let usable = |drone: &Arc<ListedDrone>| {
            let is_of_term = |fit: &Fit| own_term.is_none_or(|term| fit.heartbeat_term >= term);
            drone.fit.filter(|fit| self.suits(drone) && fit.heartbeat_age_ms <= age_ms_max && is_of_term(fit))
        };
        let is_present = |drone: &Fit| now_ms <= drone.silent_at_ms && !has_closed(drone.drone_id);
        let all = self.among(cluster, pool);
        let sample = all.choose_multiple(rng, SAMPLE_DRONES);
        let mut picked: Vec<Fit> =
            sample.filter_map(usable).filter(is_present).take(CANDIDATES_MAX).collect();
        if picked.len() < CANDIDATES_MAX {
            let (present, away): (Vec<_>, Vec<_>) = all.iter().filter_map(usable).partition(is_present);
            let from = if present.is_empty() { away } else { present };
            picked = from.choose_multiple(rng, CANDIDATES_MAX).copied().collect();
        }
        picked.iter().map(|drone| drone.drone_id).collect()
    }

    /// Whether it is worth waiting for a drone of that cluster and pool if none can be picked.
    pub fn expects(&self, cluster: &str, pool: &str) -> bool {
        self.among(cluster, pool).iter().any(|drone| self.suits(drone))
    }
}

/// Whether a drone that can take no backend now may do so in a moment. It was heard of lately, and is connecting: its list of
/// backends or its first heartbeat is still missing. After a change of leader that can be so for all drones at once.
fn may_soon(drone: &DroneRecord, now_ms: u64, demand: &Demand) -> bool {
    let heard_lately = now_ms.saturating_sub(drone.heard_at_ms()) <= demand.heartbeat_age_ms_max(drone);
    heard_lately && !drone.draining && !drone.stopping && drone.offer.has_room(drone.backend_count)
}

#[derive(Debug, Clone)]
struct Known {
    /// When the read began.
    at: Instant,
    valid_for: Duration,
    list: Arc<DroneList>,
}

/// The last list that was read. It is read on demand, at most once in each [`LIST_VALID`], and not on the threads that
/// serve requests.
#[derive(Debug, Default)]
pub struct DroneCache {
    known: RwLock<Option<Known>>,
    /// Held while a new list is read. Requests use the older one meanwhile.
    reading: Arc<Mutex<()>>,
}

impl DroneCache {
    fn known(&self) -> Option<Known> {
        self.known.read().clone()
    }

    /// A list that is [still valid](DroneList::valid_for), or an older one while another request reads a new one. `state`
    /// returns a state and its cluster time in milliseconds.
    ///
    /// A long list is read ahead in the last quarter of that time. Otherwise one connect would wait for each read, which takes
    /// milliseconds with a thousand drones.
    pub async fn get<R: ReadState + Send + 'static>(
        self: &Arc<Self>,
        state: impl FnOnce() -> (View<R>, u64),
    ) -> Result<Arc<DroneList>, StateError> {
        let valid = |known: &Known| known.at.elapsed() <= known.valid_for;
        let reading = match self.known() {
            Some(known) if known.at.elapsed() <= (known.valid_for * 3 / 4).max(LIST_VALID) => {
                return Ok(known.list);
            }
            Some(known) => match self.reading.clone().try_lock_owned() {
                Ok(reading) if valid(&known) => {
                    let (cache, state) = (self.clone(), state());
                    // After an error the list expires, and the request that reads then gets the error.
                    tokio::spawn(async move { cache.read(&reading, state).await });
                    return Ok(known.list);
                }
                Ok(reading) => reading,
                Err(_) => return Ok(known.list),
            },
            None => self.reading.clone().lock_owned().await,
        };
        match self.known() {
            // Another request has just read it.
            Some(known) if valid(&known) => Ok(known.list),
            _ => self.read(&reading, state()).await,
        }
    }

    /// A list that was read after `asked`: by another request, or from `state` (with its cluster time in milliseconds).
    /// It waits until a list may be read again, so that requests for which there is no drone don't read one each.
    pub async fn newer_than<R: ReadState + Send + 'static>(
        &self,
        asked: Instant,
        state: (View<R>, u64),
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
        (view, now_ms): (View<R>, u64),
    ) -> Result<Arc<DroneList>, StateError> {
        let at = Instant::now();
        let read = tokio::task::spawn_blocking(move || DroneList::read(&view, now_ms));
        let list =
            read.await.unwrap_or_else(|error| Err(StateError::Read(format!("the drones: {error}"))))?;
        let list = Arc::new(list);
        *self.known.write() = Some(Known { at, valid_for: list.valid_for(), list: Arc::clone(&list) });
        Ok(list)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_records::{self, heartbeat};
    use futures::FutureExt;
    use holdfast_core::codec::encode;
    use holdfast_core::kv::{MemState, Row, Table, Writes, keys};
    use std::collections::BTreeSet;
    use std::sync::atomic::{AtomicU32, Ordering};

    static NO_LABELS: Labels = Labels::new();

    impl DroneList {
        fn any(&self) -> SuitableDrones<'_> {
            self.having(&NO_LABELS, None)
        }
    }

    fn drone(pool: &str, heartbeat_at_ms: Option<u64>, draining: bool) -> DroneRecord {
        DroneRecord {
            pool: pool.into(),
            draining,
            heartbeat: heartbeat_at_ms.map(|at_ms| heartbeat(at_ms, at_ms / 10)),
            ..test_records::drone()
        }
    }

    /// A formed cluster with the drones 1 to `count`, all fit at 100 ms.
    fn state(count: i32) -> MemState {
        let cluster = test_records::cluster();
        let mut writes = Writes::new();
        writes.insert((Table::Meta, keys::CLUSTER.to_vec()), Some(encode(&cluster)));
        for id in 1..=count {
            writes.insert((Table::Drones, keys::drone(id)), Some(encode(&drone("", Some(90), false))));
            writes.insert((Table::DronesHeard, keys::timed(90, &keys::drone(id))), Some(Vec::new()));
        }
        let mut state = MemState::default();
        state.commit(writes);
        state
    }

    /// Counts the lists that are read from it.
    #[derive(Clone)]
    struct Counted(Arc<(MemState, AtomicU32)>);

    impl ReadState for Counted {
        fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
            if table == Table::Meta && key == keys::CLUSTER {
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

    /// 25,000 drones died, long ago or a moment ago; the last one lives.
    #[test]
    fn dead_drones_hide_no_other_and_soon_cost_nothing() {
        const SILENT: i32 = 25_000;
        for (silent_for_ms, read) in [(20_000, SILENT + 1), (3_600_000, 1)] {
            let now_ms = 90 + silent_for_ms;
            let view = with_a_live_one(SILENT, now_ms);
            let mut seen = 0;
            view.each_drone_heard(now_ms - 15_000, |_, _| seen += 1).unwrap();
            assert_eq!(seen, read);
            let list = DroneList::read(&view, now_ms).unwrap();
            for _ in 0..100 {
                assert_eq!(list.any().pick("c:1", "", None, &mut rand::rng()), [SILENT + 1]);
            }
        }
        let early = DroneList::read(&View(MemState::default()), 100).unwrap();
        assert!(early.pools.is_empty(), "the cluster is not formed");
    }

    /// Drones 1 to `silent`, last heard of at 90 ms, and one that was heard of a second before `now_ms`.
    fn with_a_live_one(silent: i32, now_ms: u64) -> View<MemState> {
        let mut state = state(silent);
        let mut writes = Writes::new();
        let live = encode(&drone("", Some(now_ms - 1000), false));
        writes.insert((Table::Drones, keys::drone(silent + 1)), Some(live));
        let heard = keys::timed(now_ms - 1000, &keys::drone(silent + 1));
        writes.insert((Table::DronesHeard, heard), Some(Vec::new()));
        state.commit(writes);
        View(state)
    }

    fn collected(drones: impl IntoIterator<Item = (i32, DroneRecord)>) -> DroneList {
        let mut list = DroneList::default();
        let demand = Demand::new(holdfast_api::LeaseConfig { renew_ms: 100, ..Default::default() }, 1);
        drones.into_iter().for_each(|(id, drone)| list.add(id, drone, 100, &demand));
        list
    }

    #[tokio::test]
    async fn many_requests_share_one_read_of_the_drones() {
        let counted = Counted(Arc::new((state(3), AtomicU32::new(0))));
        let cache = Arc::new(DroneCache::default());
        let start = Instant::now();
        let most = || 1 + u32::try_from(start.elapsed().as_millis() / LIST_VALID.as_millis()).unwrap();
        let reads = || counted.0.1.load(Ordering::SeqCst);
        futures::future::join_all((0..50).map(|_| cache.get(|| (View(counted.clone()), 100)))).await;
        assert!((1..=most()).contains(&reads()), "{}", reads());
        for _ in 0..2 {
            let before = reads();
            let ask = || cache.newer_than(Instant::now(), (View(counted.clone()), 100));
            let lists = futures::future::join_all((0..50).map(|_| ask())).await;
            assert!(lists.iter().all(|list| {
                !list.as_ref().unwrap().any().pick("c:1", "", None, &mut rand::rng()).is_empty()
            }));
            assert!(reads() > before, "a list that is older than the request is read again");
            assert!(reads() <= most(), "{}", reads());
        }
    }

    #[test]
    fn only_fresh_and_undrained_drones_of_the_pool_are_picked() {
        let mut unlisted = drone("", Some(90), false);
        unlisted.session.is_listed = false;
        let drones = [
            (1, drone("", Some(90), false)),
            (2, drone("", Some(90), true)),
            (3, drone("", None, false)),
            (4, drone("gpu", Some(90), false)),
            (5, drone("", Some(10), false)),
            (6, DroneRecord { stopping: true, ..drone("", Some(90), false) }),
            (7, unlisted),
        ];
        let list = collected(drones);
        let mut rng = rand::rng();
        assert_eq!(list.any().pick("c:1", "", None, &mut rng), vec![1]);
        assert_eq!(list.any().pick("c:1", "gpu", None, &mut rng), vec![4]);
        assert!(list.any().pick("c:1", "other", None, &mut rng).is_empty());
        assert!(list.any().pick("c:2", "", None, &mut rng).is_empty());
    }

    #[test]
    fn a_drone_that_is_silent_or_has_closed_its_socket_is_the_last_choice() {
        // Heartbeats are 16 ms apart.
        let list =
            collected([(1, 60), (2, 90), (3, 90)].map(|(id, at_ms)| (id, drone("", Some(at_ms), false))));
        let pick = |closed: &[i32]| {
            let picked = || {
                list.any().pick_present("c:1", "", None, (100, |id| closed.contains(&id)), &mut rand::rng())
            };
            BTreeSet::from_iter(std::iter::repeat_with(picked).take(100).flatten())
        };
        assert_eq!([pick(&[]), pick(&[2]), pick(&[2, 3])], [[2, 3].into(), [3].into(), [1, 2, 3].into()]);
    }

    #[test]
    fn labels_and_room_decide_too() {
        let labels = |zone: &str| Labels::from([("zone".to_owned(), zone.to_owned())]);
        let offer = |zone, max_backends| Offer { labels: labels(zone), max_backends };
        let of = |offer| DroneRecord { offer, backend_count: 2, ..drone("", Some(90), false) };
        let list = collected([
            (1, of(Offer::default())),
            (2, of(offer("a", None))),
            (3, of(offer("a", Some(2)))),
            (4, of(offer("b", Some(2)))),
        ]);
        let pick = |labels: &Labels| list.having(labels, None).pick("c:1", "", None, &mut rand::rng());
        assert_eq!(pick(&labels("a")), [2]);
        assert!(pick(&labels("b")).is_empty() && !list.having(&labels("b"), None).expects("c:1", ""));
        assert_eq!(BTreeSet::from_iter(pick(&Labels::new())), BTreeSet::from([1, 2]));
    }

    #[test]
    fn a_key_with_its_own_ttl_needs_a_drone_that_knows_it_and_was_just_heard_of() {
        let demand = Demand::new(Default::default(), 2);
        let mut list = DroneList { demand: Some(demand), ..DroneList::default() };
        for (id, pool, own_leases, at_ms) in
            [(1, "", false, 10_000), (2, "", true, 7_999), (3, "", true, 8_000), (4, "old", false, 10_000)]
        {
            list.add(id, DroneRecord { own_leases, ..drone(pool, Some(at_ms), false) }, 10_000, &demand);
        }
        let short = list.having(&NO_LABELS, Some(6_000));
        assert_eq!(short.pick("c:1", "", None, &mut rand::rng()), [3]);
        assert!(short.expects("c:1", "") && !short.expects("c:1", "old"));
    }

    #[test]
    fn a_pick_looks_at_few_drones_however_many_there_are() {
        let labels = |zone: i32| Labels::from([("zone".to_owned(), zone.to_string())]);
        let list = collected((1..=2_000).map(|id| {
            let offer = Offer { labels: labels(id / 10), max_backends: None };
            (id, DroneRecord { offer, own_leases: true, ..drone("", Some(90), false) })
        }));
        assert_eq!(list.having(&labels(7), None).among("c:1", "").len(), 10);
        let asked = AtomicU32::new(0);
        // The first three that are drawn have closed their sockets.
        let has_closed = |_| asked.fetch_add(1, Ordering::SeqCst) < 3;
        let drones = list.having(&NO_LABELS, Some(6_000));
        assert_eq!(drones.pick_present("c:1", "", None, (100, has_closed), &mut rand::rng()).len(), 2);
        assert_eq!(asked.into_inner(), 5);
    }

    #[test]
    fn two_different_drones_are_picked_at_random() {
        let list = collected((1..=5).map(|id| (id, drone("", Some(90), false))));
        let mut seen = BTreeSet::new();
        for _ in 0..200 {
            let picked = list.any().pick("c:1", "", None, &mut rand::rng());
            assert_eq!(picked.len(), 2);
            assert_ne!(picked[0], picked[1]);
            seen.extend(picked);
        }
        assert_eq!(seen, BTreeSet::from([1, 2, 3, 4, 5]));
    }

    #[test]
    fn only_drones_heard_of_in_the_own_term_are_picked_if_it_is_given() {
        let drones = [(1, drone("", Some(80), false)), (2, drone("", Some(90), false))];
        let list = collected(drones);
        assert_eq!(list.any().pick("c:1", "", Some(9), &mut rand::rng()), vec![2]);
        assert!(list.any().pick("c:1", "", Some(77), &mut rand::rng()).is_empty());
        assert!(list.any().expects("c:1", ""), "their next heartbeats will be of the present term");
    }

    #[test]
    fn a_drone_is_expected_while_it_connects() {
        let listed = |at_ms| DroneRecord { registered_at_ms: at_ms, ..drone("", None, false) };
        let connecting = |at_ms| {
            let mut drone = listed(at_ms);
            drone.session.is_listed = false;
            drone
        };
        for (expected, drone) in [
            (true, connecting(90)),
            (true, listed(90)),
            (false, connecting(10)),
            (false, DroneRecord { draining: true, ..connecting(90) }),
            (false, DroneRecord { stopping: true, ..connecting(90) }),
        ] {
            let list = collected([(1, drone.clone())]);
            assert!(list.any().pick("c:1", "", None, &mut rand::rng()).is_empty(), "{drone:?}");
            assert_eq!(list.any().expects("c:1", ""), expected, "{drone:?}");
            assert!(!list.any().expects("c:1", "gpu"));
        }
    }

    #[tokio::test]
    async fn no_request_waits_for_a_list_that_is_read_ahead() {
        let cache = Arc::new(DroneCache::default());
        let drones = |list: &DroneList| list.pools.values().flat_map(|pool| &pool.drones).count();
        cache.get(|| (View(state(1)), 100)).await.unwrap();
        let mut aged = cache.known().unwrap();
        (aged.at, aged.valid_for) = (Instant::now() - Duration::from_secs(40), Duration::from_secs(52));
        *cache.known.write() = Some(aged);
        let list = cache.get(|| (View(state(2)), 100)).now_or_never().unwrap().unwrap();
        assert_eq!(drones(&list), 1);
        drop(cache.reading.lock().await);
        assert_eq!(drones(&cache.known().unwrap().list), 2);
    }

    #[tokio::test]
    async fn a_long_list_is_read_less_often() {
        for (drones, age, reads) in
            [(3, 2 * LIST_VALID, 1), (2_500, 2 * LIST_VALID, 0), (2_500, LIST_VALID_MAX, 1)]
        {
            let (cache, read_again) = (Arc::new(DroneCache::default()), AtomicU32::new(0));
            cache.get(|| (View(state(drones)), 100)).await.unwrap();
            cache.known.write().as_mut().unwrap().at = Instant::now() - age - Duration::from_millis(1);
            let again = || {
                read_again.fetch_add(1, Ordering::SeqCst);
                (View(state(drones)), 100)
            };
            cache.get(again).await.unwrap();
            assert_eq!(read_again.into_inner(), reads, "{drones} drones after {age:?}");
        }
    }
}
