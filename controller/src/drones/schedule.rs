//! Chooses candidate drones for a new backend, at random among those with the best [`Rank`]. The state
//! machine rechecks them at its own cluster time, and takes the best one with the fewest backends.

mod cache;
mod spread;

pub use cache::{DroneCache, TimedView};

use super::clock_census::ClockCensus;
use super::kept_files::KeptFiles;
use super::launch_needs::LaunchNeeds;
use super::reserved::Reserved;
use super::shortage::Shortage;
use holdfast_api::{KeyConfig, Labels};
use holdfast_state::backends::{Demand, DroneReads, DroneRecord, DroneRows, Launch, is_eligible};
use holdfast_state::entry::Refusal;
use holdfast_state::files::CodeReads;
use holdfast_state::kept::{KeptReads, StartQueue};
use holdfast_state::starts::{CANDIDATES_MAX, Need, Rank, StartFilesReads, Wanted};
use holdfast_state::templates::TemplateReads;
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::DroneId;
use rand::RngExt;
use rand::seq::IndexedRandom;
use spread::Mobility;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// Minimum time for which the drone list is cached. Far below the heartbeat timeout.
const LIST_VALID: Duration = Duration::from_millis(100);
/// The drone list is cached this long per listed drone, so that rereading takes a constant share of a core.
const LIST_VALID_PER_DRONE: Duration = Duration::from_millis(1);
/// Maximum time for which the drone list is cached, so that a new drone soon gets backends.
const LIST_VALID_MAX: Duration = Duration::from_secs(2);
/// Number of drones sampled at random for a placement. All are scanned only if too few of these suit.
const SAMPLE_DRONES: usize = 16;
/// Maximum kept-running keys per template that get capacity reserved. Bounds the cost of listing drones.
const RESERVED_PER_TEMPLATE_MAX: usize = 4096;

/// The drones with a recent heartbeat, by (cluster, pool).
#[derive(Debug, Clone, Default)]
pub struct DroneList {
    pools: HashMap<(String, String), Pool>,
    /// What a drone must satisfy to take a key with the default ttl. `None` before the cluster is formed.
    demand: Option<Demand>,
    /// Cluster time at which the list was read.
    now_ms: u64,
    clocks: ClockCensus,
}

#[derive(Debug, Clone, Default)]
struct Pool {
    /// Drones that can take a backend, or are still connecting.
    drones: Vec<Arc<ListedDrone>>,
    /// An index of `drones` by label name and value.
    by_label: HashMap<(String, String), Vec<Arc<ListedDrone>>>,
    /// Drones that are full, draining or stopping, or have a wrong clock.
    closed: Vec<DroneRecord>,
    /// Capacity reserved, by drone id, for keys that an operator keeps running but that have no backend now.
    reserved: HashMap<DroneId, Reserved>,
}

#[derive(Debug)]
struct ListedDrone {
    id: DroneId,
    record: DroneRecord,
    /// `None` while the drone is still connecting.
    fit: Option<Fit>,
}

#[derive(Debug)]
pub struct SuitableDrones<'a> {
    list: &'a DroneList,
    labels: &'a Labels,
    launch: LaunchNeeds,
    own_ttl_ms: Option<u64>,
    need: Option<&'a Need>,
    is_kept: bool,
    /// The drone that last had the key's files, freshly read from the state to replace its cached entry.
    home: Option<ListedDrone>,
}

/// Tells which drones are silent or disconnected right now, which the cached drone list may not show.
pub struct DronePresence<F> {
    pub now_ms: u64,
    /// Returns whether the drone with this id has closed its socket.
    pub has_closed: F,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Fit {
    heartbeat_term: u64,
    /// Age of the last heartbeat when the list was read.
    heartbeat_age_ms: u64,
    /// Cluster time at which the drone will have missed two heartbeats, and placement starts to skip it.
    silent_at_ms: u64,
}

impl Fit {
    fn of(record: &DroneRecord, now_ms: u64, demand: &Demand) -> Option<Self> {
        is_eligible(record, now_ms, demand, None).map(|heartbeat| Self {
            heartbeat_term: heartbeat.term,
            heartbeat_age_ms: now_ms.saturating_sub(heartbeat.at_ms),
            silent_at_ms: heartbeat.at_ms.saturating_add(2 * demand.heartbeat_ms()),
        })
    }
}

/// The requirements of one backend start on its drone.
pub struct WantedStart<'a> {
    pub key: &'a KeyConfig,
    pub cluster: &'a str,
    pub pool: &'a str,
    pub labels: &'a Labels,
    pub launch: &'a Launch,
    pub own_ttl_ms: Option<u64>,
    pub is_kept: bool,
    /// Whether the start may wait briefly for a save of the key's files, which lets the key move off a drone
    /// that has far too many backends.
    pub may_wait: bool,
}

impl DroneList {
    /// Returns the drones to propose for a start, taking the key's files into account.
    pub fn candidates<R: ReadState>(
        &self,
        view: &View<R>,
        WantedStart { key, cluster, pool, labels, launch, own_ttl_ms, is_kept, may_wait }: WantedStart<'_>,
        mut need: Need,
        own_term: Option<u64>,
        presence: &DronePresence<impl Fn(DroneId) -> bool>,
        rng: &mut impl RngExt,
    ) -> Result<Result<Vec<DroneId>, Shortage>, StateError> {
        if view.has_foreign_files(key, need.start.workload.template(), launch)? {
            return Ok(Err(Shortage::ForeignFiles));
        }
        let mut home = None;
        if let Some(demand) = &self.demand.map(|demand| demand.with_own_ttl(own_ttl_ms)) {
            let wanted = Wanted { cluster, pool, labels, files: launch.options().files.as_ref(), demand };
            match view.add_files_need(key, &mut need, wanted, presence.now_ms)? {
                Some(Refusal::FilesUnavailable { cause, is_brief }) => {
                    return Ok(Err(Shortage::Files { cause, is_brief }));
                }
                Some(Refusal::FilesNotAsked) => return Ok(Err(Shortage::FilesNotAsked)),
                _ => {}
            }
            if let Some(id) = need.files.as_ref().and_then(|files| files.home)
                && let Some(record) = view.drone(id)?.filter(|it| it.cluster == cluster && it.pool == pool)
            {
                if self.clocks.fault_ppm(&record).is_none() {
                    home = Some(ListedDrone { id, fit: Fit::of(&record, presence.now_ms, demand), record });
                } else if need.files.as_ref().is_some_and(|files| files.is_only_at_home) {
                    let cause = format!(
                        "they are on drone {}, which has not saved them yet, and gets no key because its clock is wrong",
                        record.name
                    );
                    return Ok(Err(Shortage::Files { cause, is_brief: true }));
                }
            }
        }
        let launch = LaunchNeeds::of(launch);
        let suitable =
            SuitableDrones { home, launch, ..self.having(labels, own_ttl_ms).needing(&need, is_kept) };
        let picked = suitable.pick_present(cluster, pool, own_term, presence, rng);
        if let Some(home) = suitable.home.as_ref().filter(|home| picked == [home.id])
            && let emptier = suitable.emptier_than(home, own_term, presence, rng)
            && !emptier.is_empty()
        {
            match Mobility::read(view, key, presence.now_ms)? {
                Mobility::Leaves => return Ok(Ok(emptier)),
                Mobility::AwaitsSave if may_wait => {
                    let cause =
                        format!("drone {} is saving them, so that the key can move", home.record.name);
                    return Ok(Err(Shortage::Files { cause, is_brief: true }));
                }
                Mobility::AwaitsSave | Mobility::Stays => {}
            }
        }
        Ok(if picked.is_empty() { Err(suitable.shortage(cluster, pool)) } else { Ok(picked) })
    }

    fn add_all(&mut self, drones: DroneRows, now_ms: u64, demand: &Demand) {
        self.clocks = ClockCensus::of(drones.iter().map(|(_, drone)| drone), now_ms, demand);
        for (id, drone) in drones {
            self.add(id, drone, now_ms, demand);
        }
    }

    /// Adds a drone unless it is silent at `now_ms` (cluster time).
    fn add(&mut self, id: DroneId, record: DroneRecord, now_ms: u64, demand: &Demand) {
        let fit = Fit::of(&record, now_ms, demand);
        if fit.is_none() && demand.is_silent(&record, now_ms) {
            return;
        }
        let has_wrong_clock = self.clocks.fault_ppm(&record).is_some();
        let pool = self.pools.entry((record.cluster.clone(), record.pool.clone())).or_default();
        if has_wrong_clock
            || record.draining
            || record.stopping
            || !record.offer.has_room(record.backend_count)
        {
            return pool.closed.push(record);
        }
        // A drone without a `fit` is connecting: its backend list or first heartbeat is missing. After a
        // change of leader, this can apply to all drones at once.
        let drone = Arc::new(ListedDrone { id, record, fit });
        for label in drone.record.offer.labels.clone() {
            pool.by_label.entry(label).or_default().push(Arc::clone(&drone));
        }
        pool.drones.push(drone);
    }

    pub(crate) fn clocks(&self) -> &ClockCensus {
        &self.clocks
    }

    /// Returns how long this list may be cached. A refused start forces an earlier refresh.
    fn valid_for(&self) -> Duration {
        let drones: usize = self.pools.values().map(|pool| pool.drones.len()).sum();
        let drones = u32::try_from(drones).unwrap_or(u32::MAX);
        LIST_VALID_PER_DRONE.saturating_mul(drones).clamp(LIST_VALID, LIST_VALID_MAX)
    }

    /// Selects the drones that have all `labels` and support `own_ttl_ms`.
    pub fn having<'a>(&'a self, labels: &'a Labels, own_ttl_ms: Option<u64>) -> SuitableDrones<'a> {
        let launch = LaunchNeeds::default();
        SuitableDrones { list: self, labels, launch, own_ttl_ms, need: None, is_kept: false, home: None }
    }

    /// Reads the list from the state. Visits only drones with a recent heartbeat, so dead ones cost nothing.
    pub fn read<R: ReadState>(view: &View<R>, now_ms: u64) -> Result<Self, StateError> {
        let mut list = Self { demand: view.demand()?, now_ms, ..Self::default() };
        if let Some(demand) = list.demand {
            let since_ms = now_ms.saturating_sub(demand.any_heartbeat_age_ms_max());
            let mut drones = Vec::new();
            view.each_recent_drone(since_ms, |id, drone| drones.push((id, drone)))?;
            list.add_all(drones, now_ms, &demand);
            list.reserve_for_kept_keys(view)?;
        }
        Ok(list)
    }

    /// Reserves room on drones for keys that an operator keeps running but that have no backend, so that no
    /// other key takes the room. This includes keys that are backing off after failed starts.
    fn reserve_for_kept_keys<R: ReadState>(&mut self, view: &View<R>) -> Result<(), StateError> {
        let is_limited = |drone: &Arc<ListedDrone>| Reserved::is_limited(&drone.record);
        if !self.pools.values().flat_map(|pool| &pool.drones).any(is_limited) {
            return Ok(());
        }
        for name in view.queued_templates(StartQueue::Kept)? {
            let Some(template) = view.template(&name)?.map(|record| record.template) else { continue };
            let bytes = template.launch.memory_bytes();
            let files = KeptFiles::of(view, &name, &template, self.now_ms)?;
            let Some(pool) = self.pools.get_mut(&(template.cluster, template.pool)) else { continue };
            let drones = pool.drones.iter().filter(|drone| drone.record.offer.has(&template.labels));
            let needs = LaunchNeeds::of(&template.launch);
            let drones = drones.filter(|drone| needs.lack(&drone.record).is_none());
            let drones =
                drones.filter(|drone| !template.launch.needs_isolation() || drone.record.isolates_backends());
            let code_store = view.code_store(&template.launch)?;
            let drones = drones.filter(|drone| drone.record.can_fetch_code(code_store.as_deref()));
            // Reserve nothing on a drone that reports a problem, since placement avoids such drones.
            let drones = drones.filter(|drone| drone.record.scheduling().condition.problem.is_none());
            let drones =
                drones.filter(|drone| files.is_none() || drone.record.scheduling().condition.files.is_some());
            if !drones.clone().all(is_limited) {
                continue;
            }
            let is_offered = |store: &str| {
                drones.clone().any(|drone| drone.record.scheduling().condition.files_store() == Some(store))
            };
            let mut waiting = match &files {
                Some(files) => files.count_awaiting_room(is_offered)?,
                None => view.count_queued_keys(&name, RESERVED_PER_TEMPLATE_MAX)?,
            };
            for drone in drones {
                waiting -= pool.reserved.entry(drone.id).or_default().add(&drone.record, bytes, waiting);
            }
        }
        Ok(())
    }
}

impl<'a> SuitableDrones<'a> {
    /// Ranks the drones by `need`. Only a kept-running key (`is_kept`) may use the reserved capacity.
    #[must_use]
    pub fn needing(self, need: &'a Need, is_kept: bool) -> Self {
        Self { need: Some(need), is_kept, ..self }
    }

    fn pool(&self, cluster: &str, pool: &str) -> Option<&'a Pool> {
        self.list.pools.get(&(cluster.to_owned(), pool.to_owned()))
    }

    /// Narrows the drones of `cluster` and `pool` to those that have the rarest of the required labels.
    fn among(&self, cluster: &str, pool: &str) -> &'a [Arc<ListedDrone>] {
        let Some(pool) = self.pool(cluster, pool) else { return &[] };
        let with = |(name, value): (&String, &String)| {
            pool.by_label.get(&(name.clone(), value.clone())).map_or(&[][..], Vec::as_slice)
        };
        self.labels.iter().map(with).min_by_key(|drones| drones.len()).unwrap_or(&pool.drones)
    }

    /// Returns a required feature that the drone lacks, regardless of its free capacity.
    fn lack(&self, record: &DroneRecord) -> Option<Shortage> {
        if !record.offer.has(self.labels) {
            return Some(Shortage::Labels);
        }
        if let Some(lack) = self.launch.lack(record) {
            return Some(lack);
        }
        if self.need?.needs_isolation && !record.isolates_backends() {
            return Some(Shortage::Isolation);
        }
        if !record.can_fetch_code(self.need?.code_store.as_deref()) {
            return Some(Shortage::Code);
        }
        let needed = self.need?.files.as_ref()?;
        let Some(offered) = &record.scheduling().condition.files else { return Some(Shortage::NoStore) };
        match &needed.store {
            Some(url) if *url != offered.store => Some(Shortage::OtherStore(url.clone())),
            _ => (needed.format > offered.format).then_some(Shortage::SaveFormat),
        }
    }

    fn rank(
        &self,
        pool: Option<&Pool>,
        ListedDrone { id, record, .. }: &ListedDrone,
    ) -> Result<Rank, Shortage> {
        if let Some(lack) = self.lack(record) {
            return Err(lack);
        }
        if self.own_ttl_ms.is_some() && !record.own_leases {
            return Err(Shortage::OwnLeases);
        }
        let rank = self.need.map_or(Some(Rank::default()), |need| need.rank(*id, record, self.list.now_ms));
        let rank = rank.ok_or(Shortage::Memory)?;
        let bytes = self.need.map_or(0, |need| need.start.memory_bytes);
        match pool.and_then(|pool| pool.reserved.get(id)) {
            Some(reserved) if !self.is_kept && !reserved.leaves_room(record, bytes) => {
                Err(Shortage::Reserved)
            }
            _ => Ok(rank),
        }
    }

    /// Returns the drone's sort key, (is silent or disconnected, penalties), or `None` if it is unsuitable.
    fn order(
        &self,
        pool: Option<&Pool>,
        drone: &ListedDrone,
        own_term: Option<u64>,
        presence: &DronePresence<impl Fn(DroneId) -> bool>,
    ) -> Option<(bool, Rank)> {
        let demand = self.list.demand.map(|demand| demand.with_own_ttl(self.own_ttl_ms));
        let age_ms_max = demand.map_or(u64::MAX, |demand| demand.any_heartbeat_age_ms_max());
        let is_of_term = |fit: &Fit| own_term.is_none_or(|term| fit.heartbeat_term >= term);
        let fit = drone.fit.filter(|fit| fit.heartbeat_age_ms <= age_ms_max && is_of_term(fit))?;
        let rank = self.rank(pool, drone).ok()?;
        Some((presence.now_ms > fit.silent_at_ms || (presence.has_closed)(drone.id), rank))
    }

    /// Picks up to [`CANDIDATES_MAX`] of the most suitable drones. With `term`, a drone needs a heartbeat
    /// from that Raft term or later, as the state machine requires after a long time without a leader.
    pub fn pick(&self, cluster: &str, pool: &str, term: Option<u64>, rng: &mut impl RngExt) -> Vec<DroneId> {
        self.pick_present(cluster, pool, term, &DronePresence { now_ms: 0, has_closed: |_| false }, rng)
    }

    /// Like [`Self::pick`], but uses silent or disconnected drones only as a last resort.
    pub fn pick_present(
        &self,
        cluster: &str,
        pool: &str,
        own_term: Option<u64>,
        presence: &DronePresence<impl Fn(DroneId) -> bool>,
        rng: &mut impl RngExt,
    ) -> Vec<DroneId> {
        let all = self.among(cluster, pool);
        let pool = self.pool(cluster, pool);
        let ordered = |drone: &ListedDrone| Some((self.order(pool, drone, own_term, presence)?, drone.id));
        let at_home = self.home.as_ref().and_then(ordered);
        if let Some((_, id)) = at_home.filter(|(order, _)| *order == (false, Rank::default())) {
            return vec![id];
        }
        let home_id = self.home.as_ref().map(|home| home.id);
        let listed = |drone: &Arc<ListedDrone>| ordered(drone).filter(|(_, id)| Some(*id) != home_id);
        let sample = all.sample(rng, SAMPLE_DRONES).filter_map(listed);
        let ideal = sample.filter(|(order, _)| *order == (false, Rank::default()));
        let picked: Vec<DroneId> = ideal.map(|(_, id)| id).take(CANDIDATES_MAX).collect();
        if picked.len() == CANDIDATES_MAX {
            return picked;
        }
        let mut usable: Vec<_> = all.iter().filter_map(listed).chain(at_home).collect();
        let best = usable.iter().map(|(order, _)| *order).min();
        usable.retain(|(order, _)| Some(*order) == best);
        usable.sample(rng, CANDIDATES_MAX).map(|(_, id)| *id).collect()
    }

    /// Returns why no drone can be picked, judged by the drone that comes closest to fitting.
    pub fn shortage(&self, cluster: &str, pool: &str) -> Shortage {
        let Some(pool) = self.pool(cluster, pool) else { return Shortage::NoDrone };
        let open =
            pool.drones.iter().map(Arc::as_ref).chain(self.home.iter().filter(|home| home.fit.is_some()));
        let open = open.map(|drone| self.rank(Some(pool), drone).err().unwrap_or(Shortage::Connecting));
        let closed = pool.closed.iter().map(|drone| match self.lack(drone) {
            Some(lack) => lack,
            None if drone.draining || drone.stopping => Shortage::Draining,
            None if self.list.clocks.fault_ppm(drone).is_some() => Shortage::Clock,
            None => Shortage::Full,
        });
        open.chain(closed).max().unwrap_or(Shortage::NoDrone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_records::{self, heartbeat};
    use holdfast_api::{DroneCondition, KeyConfig, Offer};
    use holdfast_state::backends::{Demotion, Workload};
    use holdfast_state::starts::NeedReads;
    use holdfast_state::templates::{Template, TemplateRecord};
    use holdfast_tables::codec::encode;
    use holdfast_tables::{MemState, Table, Writes, row_keys};
    use std::collections::BTreeSet;
    use std::sync::atomic::{AtomicU32, Ordering};

    static NO_LABELS: Labels = Labels::new();

    impl DroneList {
        pub(super) fn any(&self) -> SuitableDrones<'_> {
            self.having(&NO_LABELS, None)
        }
    }

    impl SuitableDrones<'_> {
        fn expects(&self, cluster: &str, pool: &str) -> bool {
            self.shortage(cluster, pool) == Shortage::Connecting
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
    pub(super) fn state(count: i32) -> MemState {
        let cluster = test_records::cluster();
        let mut writes = Writes::new();
        writes.insert((Table::Meta, row_keys::CLUSTER.to_vec()), Some(encode(&cluster)));
        for id in 1..=count {
            writes.insert(
                (Table::Drones, row_keys::drone(DroneId(id))),
                Some(encode(&drone("", Some(90), false))),
            );
            writes.insert(
                (Table::DronesHeard, row_keys::timed(90, &row_keys::drone(DroneId(id)))),
                Some(Vec::new()),
            );
        }
        let mut state = MemState::default();
        state.commit(writes);
        state
    }

    /// 25,000 drones died, long ago or a moment ago; the last one lives.
    #[test]
    fn dead_drones_hide_no_other_and_soon_cost_nothing() {
        const SILENT: i32 = 25_000;
        for (silent_for_ms, read) in [(20_000, SILENT + 1), (3_600_000, 1)] {
            let now_ms = 90 + silent_for_ms;
            let view = with_a_live_one(SILENT, now_ms);
            let mut seen = 0;
            view.each_recent_drone(now_ms - 15_000, |_, _| seen += 1).unwrap();
            assert_eq!(seen, read);
            let list = DroneList::read(&view, now_ms).unwrap();
            for _ in 0..100 {
                assert_eq!(list.any().pick("c:1", "", None, &mut rand::rng()), [DroneId(SILENT + 1)]);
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
        writes.insert((Table::Drones, row_keys::drone(DroneId(silent + 1))), Some(live));
        let heard = row_keys::timed(now_ms - 1000, &row_keys::drone(DroneId(silent + 1)));
        writes.insert((Table::DronesHeard, heard), Some(Vec::new()));
        state.commit(writes);
        View(state)
    }

    fn collected(drones: impl IntoIterator<Item = (i32, DroneRecord)>) -> DroneList {
        let drones = drones.into_iter().map(|(id, drone)| (DroneId(id), drone));
        let mut list = DroneList::default();
        let demand = Demand::new(holdfast_api::LeaseConfig { renew_ms: 100, ..Default::default() }, 1);
        list.add_all(drones.collect(), 100, &demand);
        list
    }

    #[test]
    fn a_drone_with_a_wrong_clock_is_not_picked_unless_most_of_its_controller_seem_wrong() {
        let measured = |percent| test_records::measured_drone(1, percent, 90);
        let picked =
            |list: &DroneList| BTreeSet::from_iter(list.any().pick("c:1", "", None, &mut rand::rng()));
        assert_eq!(picked(&collected([(1, measured(20)), (2, measured(0))])), [DroneId(2)].into());
        assert_eq!(picked(&collected([(1, measured(20)), (2, measured(20))])), [1, 2].map(DroneId).into());
        let alone = collected([(1, measured(20)), (2, DroneRecord { pool: "gpu".into(), ..measured(0) })]);
        assert!(picked(&alone).is_empty());
        assert_eq!(alone.any().shortage("c:1", ""), Shortage::Clock);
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
        assert_eq!(list.any().pick("c:1", "", None, &mut rng), vec![DroneId(1)]);
        assert_eq!(list.any().pick("c:1", "gpu", None, &mut rng), vec![DroneId(4)]);
        assert!(list.any().pick("c:1", "other", None, &mut rng).is_empty());
        assert!(list.any().pick("c:2", "", None, &mut rng).is_empty());
    }

    #[test]
    fn a_drone_that_is_silent_or_has_closed_its_socket_is_the_last_choice() {
        // Heartbeats are 16 ms apart.
        let list =
            collected([(1, 60), (2, 90), (3, 90)].map(|(id, at_ms)| (id, drone("", Some(at_ms), false))));
        let pick = |closed: &[i32]| {
            let presence = DronePresence { now_ms: 100, has_closed: |id: DroneId| closed.contains(&id.0) };
            let picked = || list.any().pick_present("c:1", "", None, &presence, &mut rand::rng());
            BTreeSet::from_iter(std::iter::repeat_with(picked).take(100).flatten().map(|id| id.0))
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
        assert_eq!(pick(&labels("a")), [DroneId(2)]);
        assert!(pick(&labels("b")).is_empty() && !list.having(&labels("b"), None).expects("c:1", ""));
        assert_eq!(BTreeSet::from_iter(pick(&Labels::new())), BTreeSet::from([1, 2].map(DroneId)));
    }

    #[test]
    fn a_key_with_its_own_ttl_needs_a_drone_that_knows_it_and_was_just_heard_of() {
        let demand = Demand::new(Default::default(), 2);
        let mut list = DroneList { demand: Some(demand), ..DroneList::default() };
        for (id, pool, own_leases, at_ms) in
            [(1, "", false, 10_000), (2, "", true, 7_999), (3, "", true, 8_000), (4, "old", false, 10_000)]
        {
            list.add(
                DroneId(id),
                DroneRecord { own_leases, ..drone(pool, Some(at_ms), false) },
                10_000,
                &demand,
            );
        }
        let short = list.having(&NO_LABELS, Some(6_000));
        assert_eq!(short.pick("c:1", "", None, &mut rand::rng()), [DroneId(3)]);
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
        let presence =
            DronePresence { now_ms: 100, has_closed: |_| asked.fetch_add(1, Ordering::SeqCst) < 3 };
        let drones = list.having(&NO_LABELS, Some(6_000));
        assert_eq!(drones.pick_present("c:1", "", None, &presence, &mut rand::rng()).len(), 2);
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
        assert_eq!(seen, BTreeSet::from([1, 2, 3, 4, 5].map(DroneId)));
    }

    #[test]
    fn only_drones_heard_of_in_the_own_term_are_picked_if_it_is_given() {
        let drones = [(1, drone("", Some(80), false)), (2, drone("", Some(90), false))];
        let list = collected(drones);
        assert_eq!(list.any().pick("c:1", "", Some(9), &mut rand::rng()), vec![DroneId(2)]);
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

    fn fit() -> DroneRecord {
        drone("", Some(90), false)
    }

    fn with_slots(slots: u32, labels: &Labels) -> DroneRecord {
        DroneRecord { offer: Offer { labels: labels.clone(), max_backends: Some(slots) }, ..fit() }
    }

    fn with_condition(condition: DroneCondition) -> DroneRecord {
        let mut drone = fit();
        drone.change_scheduling(|scheduling| scheduling.condition = condition);
        drone
    }

    fn with_memory(bytes: u64, limits_memory: bool) -> DroneRecord {
        with_condition(DroneCondition {
            memory_bytes: Some(bytes),
            limits_memory,
            ..DroneCondition::default()
        })
    }

    fn with_problem() -> DroneRecord {
        with_condition(DroneCondition { problem: Some("full".into()), ..DroneCondition::default() })
    }

    fn demoted(namespace: &str, probe_at_ms: u64) -> DroneRecord {
        let workload = Workload::Template("t".into());
        let demotion =
            Demotion { namespace: namespace.into(), workload, since_ms: 0, probes: 0, probe_at_ms };
        let mut drone = fit();
        drone.change_scheduling(|scheduling| scheduling.demotions.push(demotion));
        drone
    }

    /// That of a new key of the template `t`, without a namespace.
    fn need_of(memory_bytes: u64) -> Need {
        let workload = Workload::Template("t".into());
        View(MemState::default()).need(&KeyConfig::default(), workload, None, memory_bytes).unwrap()
    }

    /// Drones numbered from 1, while so many kept keys of a template with these labels and this memory limit are free.
    fn read_with(drones: &[DroneRecord], free_keys: u8, labels: &Labels, memory_bytes: u64) -> DroneList {
        let mut writes = Writes::new();
        for (id, drone) in (1..).zip(drones) {
            writes.insert((Table::Drones, row_keys::drone(DroneId(id))), Some(encode(drone)));
            writes.insert(
                (Table::DronesHeard, row_keys::timed(90, &row_keys::drone(DroneId(id)))),
                Some(Vec::new()),
            );
        }
        let executable = serde_json::json!({ "resource_limits": { "memory_limit_bytes": memory_bytes } });
        let template = Template {
            cluster: "c:1".into(),
            labels: labels.clone(),
            launch: holdfast_state::backends::Launch::from_json(executable.to_string()),
            ..Template::default()
        };
        let record = TemplateRecord { template, version: 1, first_version: 1, kept_keys: free_keys.into() };
        writes.insert((Table::Templates, b"t".to_vec()), Some(encode(&record)));
        for number in 0..free_keys {
            // They are backing off.
            let entry = row_keys::due_start("t", 1, 60_000, &row_keys::pair("", &number.to_string()));
            writes.insert((Table::DueStarts, entry), Some(Vec::new()));
        }
        let mut state = state(0);
        state.commit(writes);
        DroneList::read(&View(state), 100).unwrap()
    }

    /// All drones that are picked at times, or why there is none.
    fn picked(suitable: &SuitableDrones<'_>) -> Result<Vec<i32>, Shortage> {
        let picks = (0..100).flat_map(|_| suitable.pick("c:1", "", None, &mut rand::rng()));
        let drones = Vec::from_iter(BTreeSet::from_iter(picks.map(|id| id.0)));
        if drones.is_empty() { Err(suitable.shortage("c:1", "")) } else { Ok(drones) }
    }

    #[test]
    fn only_drones_of_the_best_rank_are_picked() {
        let pressed =
            with_condition(DroneCondition { is_short_of_memory: true, ..DroneCondition::default() });
        let worst_first = [with_problem(), fit(), demoted("", 101), pressed, with_memory(9, false), fit()];
        let mut need = need_of(10);
        need.start.failed_on = vec![DroneId(2)];
        for count in 1..=worst_first.len() {
            let list = read_with(&worst_first[..count], 0, &NO_LABELS, 0);
            assert_eq!(picked(&list.any().needing(&need, false)), Ok(vec![i32::try_from(count).unwrap()]));
        }
    }

    #[test]
    fn a_demoted_drone_is_picked_for_other_namespaces_and_for_its_probe() {
        let list = read_with(&[demoted("", 101), demoted("other", 101), demoted("", 100)], 0, &NO_LABELS, 0);
        let mut need = need_of(0);
        assert_eq!(picked(&list.any().needing(&need, false)), Ok(vec![2, 3]));
        need.start.failed_on = vec![DroneId(9)];
        assert_eq!(
            picked(&list.any().needing(&need, false)),
            Ok(vec![2]),
            "a key that has just failed is no probe"
        );
    }

    #[test]
    fn one_healthy_drone_is_found_among_many_broken_ones() {
        let mut drones = vec![with_problem(); 4 * SAMPLE_DRONES];
        drones[6] = fit();
        let list = read_with(&drones, 0, &NO_LABELS, 0);
        assert_eq!(picked(&list.any().needing(&need_of(0), false)), Ok(vec![7]));
    }

    #[test]
    fn visitors_leave_the_slots_that_free_kept_keys_need() {
        let drones = [with_slots(2, &NO_LABELS), with_slots(1, &NO_LABELS)];
        let need = need_of(0);
        for (free_keys, visitor) in [(1, Ok(vec![1, 2])), (2, Ok(vec![2])), (3, Err(Shortage::Reserved))] {
            let list = read_with(&drones, free_keys, &NO_LABELS, 0);
            assert_eq!(picked(&list.any().needing(&need, false)), visitor);
            assert_eq!(picked(&list.any().needing(&need, true)), Ok(vec![1, 2]));
        }
    }

    #[test]
    fn visitors_leave_the_memory_that_free_kept_keys_need() {
        for (kept_bytes, visitor_bytes, visitor) in
            [(60, 40, Ok(vec![1])), (60, 41, Err(Shortage::Reserved)), (101, 100, Ok(vec![1]))]
        {
            let list = read_with(&[with_memory(100, true)], 1, &NO_LABELS, kept_bytes);
            assert_eq!(picked(&list.any().needing(&need_of(visitor_bytes), false)), visitor);
        }
    }

    #[test]
    fn room_is_reserved_only_where_the_kept_keys_must_go() {
        let gpu = Labels::from([("gpu".to_owned(), String::new())]);
        let need = need_of(0);
        for (other, labels, visitor) in [
            (with_slots(1, &NO_LABELS), &gpu, Ok(vec![2])),
            (fit(), &gpu, Ok(vec![2])),
            (fit(), &NO_LABELS, Ok(vec![1, 2])),
            // The visitor gets the broken drone, and the kept key the healthy one.
            (with_problem(), &NO_LABELS, Ok(vec![2])),
        ] {
            let list = read_with(&[with_slots(1, &gpu), other], 2, labels, 0);
            assert_eq!(picked(&list.any().needing(&need, false)), visitor);
        }
    }

    #[test]
    fn a_shortage_is_that_of_the_drone_that_comes_closest() {
        let gpu = Labels::from([("gpu".to_owned(), String::new())]);
        let need = need_of(10);
        let able = |drone: DroneRecord| DroneRecord {
            offer: Offer { labels: gpu.clone(), max_backends: drone.offer.max_backends },
            own_leases: true,
            ..drone
        };
        let mut drones = Vec::new();
        for (closer, shortage) in [
            (able(drone("other", Some(90), false)), Shortage::NoDrone),
            (fit(), Shortage::Labels),
            (DroneRecord { own_leases: false, ..able(fit()) }, Shortage::OwnLeases),
            (able(drone("", Some(90), true)), Shortage::Draining),
            (DroneRecord { backend_count: 1, ..able(with_slots(1, &gpu)) }, Shortage::Full),
            (able(with_memory(9, true)), Shortage::Memory),
            (able(drone("", None, false)), Shortage::Connecting),
        ] {
            drones.push(closer);
            let list = read_with(&drones, 0, &NO_LABELS, 0);
            assert_eq!(picked(&list.having(&gpu, Some(6_000)).needing(&need, false)), Err(shortage));
        }
    }
}
