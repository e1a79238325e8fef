//! Replicas whose states differ (invariant 6): one row of a stopped replica's state is changed on its disk, and the next
//! entry that rewrites this row gives it another checksum. Replicas in one process, on real disks and sockets.

use crate::common;
use crate::common::replicas::{self, DEADLINE};
use holdfast_keys::{KeyReads, RenewKey, RenewOutcome};
use holdfast_raft_store::{ChecksumState, ChecksumStatus, MemberError, ProposeError, Store, inspect};
use holdfast_state::drones::{FromDrone, Renew};
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::log::{Command, Proposal};
use holdfast_tables::codec::encode;
use holdfast_tables::{CHECKSUM_EVERY, ChecksumSplit, Table, row_keys};
use holdfast_types::{DroneId, KeyName, LeaseConfig};
use std::ops::{Deref, DerefMut};
use std::time::Duration;

const SNAPSHOT_EVERY: u64 = 64;

/// A cluster with one key, "held", that a drone renews.
struct Cluster {
    replicas: replicas::Cluster,
    drone_id: DroneId,
}

impl Deref for Cluster {
    type Target = replicas::Cluster;

    fn deref(&self) -> &replicas::Cluster {
        &self.replicas
    }
}

impl DerefMut for Cluster {
    fn deref_mut(&mut self) -> &mut replicas::Cluster {
        &mut self.replicas
    }
}

impl Cluster {
    async fn start(members: u64) -> Self {
        let this = Self::start_without_keys(members).await;
        assert!(matches!(this.acquire(1, "held").await, Outcome::Acquired(_)));
        this
    }

    async fn start_without_keys(members: u64) -> Self {
        let mut replicas = replicas::Cluster::plan_members(members, SNAPSHOT_EVERY);
        replicas.election_timeout_ms = 500;
        // Nothing renews the key while a test writes hundreds of entries, which can outlast the default lease under load.
        replicas.lease = LeaseConfig {
            renew_ms: 100_000,
            soft_terminate_ms: 400_000,
            hard_terminate_ms: 500_000,
            expiry_ms: 600_000,
        };
        replicas.form().await;
        let mut this = Self { replicas, drone_id: DroneId(0) };
        let registered = this.propose(1, replicas::register("s1")).await;
        let Outcome::Registered { drone_id } = registered else { panic!("not registered: {registered:?}") };
        this.drone_id = drone_id;
        this
    }

    async fn open(&mut self, id: u64) -> Result<(), String> {
        let store = Store::open_member(self.config(id)).await.map_err(|error| error.to_string())?;
        self.stores.insert(id, store);
        Ok(())
    }

    /// Has the member lead, no matter which one leads now.
    async fn make_leader(&self, id: u64) {
        let asked = async {
            while !self.store(id).status().is_leader {
                for store in self.stores.values().filter(|store| store.status().is_leader) {
                    store.transfer_leadership(Some(id), Duration::from_secs(2)).await;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(DEADLINE, asked).await.unwrap();
    }

    async fn follower(&self) -> u64 {
        let leader = self.leader().await;
        *self.stores.keys().find(|id| **id != leader).unwrap()
    }

    async fn propose(&self, through: u64, command: Command) -> Outcome {
        let proposal = Proposal { command, idempotency: None };
        loop {
            match self.store(through).propose(proposal.clone(), DEADLINE).await {
                Ok(answer) => return answer.outcome,
                // The leader has just stopped; what is proposed here can be proposed twice.
                Err(ProposeError::OutcomeUnknown(_)) => {}
                Err(error) => panic!("{error}"),
            }
        }
    }

    async fn accept(&self, through: u64, index: u64, value: u64) -> Result<bool, MemberError> {
        replicas::retry_while_busy(|| self.store(through).accept_checksum(index, value, DEADLINE)).await
    }

    async fn acquire(&self, through: u64, name: &str) -> Outcome {
        self.propose(through, replicas::heartbeat(self.drone_id, "s1")).await;
        let command = replicas::acquire(name, &format!("ba-{name}"), self.drone_id, 10);
        self.propose(through, command).await
    }

    /// Renews the key, which rewrites its record, and continues to the next index at which checksums are published.
    async fn renew(&self, through: u64) {
        let keys = vec![RenewKey { id: "ba-held".into(), token: None }];
        let renew = FromDrone::Renew(Renew { drone_id: self.drone_id, keys });
        let renewed = self.propose(through, Command::Batch(vec![renew])).await;
        assert_eq!(renewed, Outcome::Batch(vec![Outcome::Renewed(vec![RenewOutcome::Renewed])]));
        self.tick(through, CHECKSUM_EVERY).await;
    }

    /// Stops one of three members and corrupts another. Returns the good, the corrupt and the stopped one.
    async fn diverge_with_one_away(&mut self) -> (u64, u64, u64) {
        self.settle().await;
        let away = self.follower().await;
        self.stop(away).await;
        let leader = self.leader().await;
        let bad = *self.stores.keys().find(|id| **id != leader).unwrap();
        self.corrupt(bad, "wrong").await;
        let good = *self.stores.keys().find(|id| **id != bad).unwrap();
        self.renew(good).await;
        (good, bad, away)
    }

    async fn tick(&self, through: u64, times: u64) {
        for _ in 0..times {
            self.propose(through, Command::Tick).await;
        }
    }

    /// Writes entries until the member has just built a snapshot, so that its next one is not due soon.
    async fn tick_until_fresh_snapshot(&self, id: u64) {
        let age = || {
            let status = self.store(id).status();
            status.last_log.saturating_sub(status.snapshot)
        };
        self.settle().await;
        while age() > SNAPSHOT_EVERY / 8 {
            // Once a snapshot is due, entries must not outrun its build.
            if age() >= SNAPSHOT_EVERY {
                common::eventually(age, |age| *age < SNAPSHOT_EVERY).await;
            } else {
                self.tick(id, 1).await;
                self.settle().await;
            }
        }
    }

    /// All members that run have applied what is committed.
    async fn settle(&self) {
        let index = self.store(self.leader().await).status().last_log;
        for store in self.stores.values() {
            store.wait_applied(index, DEADLINE).await.unwrap();
        }
    }

    /// Stops a member, changes the record of the key on its disk, and starts the member again.
    async fn corrupt(&mut self, id: u64, tag: &str) {
        self.settle().await;
        self.stop(id).await;
        {
            // A task of the stopped store may hold its database a little longer, and this is the same process.
            let deadline = tokio::time::Instant::now() + DEADLINE;
            let disk = loop {
                match inspect::open(&self.config(id).data_dir) {
                    Err(error) if error.to_string().contains("lock hold by current process") => {
                        assert!(tokio::time::Instant::now() < deadline, "{error}");
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                    opened => break opened.unwrap(),
                }
            };
            let mut record = disk.view().key(KeyName { namespace: "", name: "held" }).unwrap().unwrap();
            record.tag = tag.to_owned();
            disk.overwrite(Table::Keys, &row_keys::pair("", "held"), encode(&record)).unwrap();
        }
        self.open(id).await.unwrap();
        self.settle().await;
        assert_eq!(self.tag(id), tag);
    }

    fn tag(&self, id: u64) -> String {
        self.store(id).local().view.key(KeyName { namespace: "", name: "held" }).unwrap().unwrap().tag
    }

    fn checksums(&self, id: u64) -> ChecksumStatus {
        self.store(id).status().checksums
    }

    async fn until(&self, id: u64, what: impl Fn(&ChecksumStatus) -> bool) -> ChecksumStatus {
        let poll = async {
            loop {
                let status = self.checksums(id);
                if what(&status) {
                    return status;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let found = tokio::time::timeout(DEADLINE, poll).await;
        found.unwrap_or_else(|_| panic!("member {id} stays at {:?}", self.checksums(id)))
    }

    async fn until_state(&self, id: u64, state: ChecksumState) -> ChecksumStatus {
        self.until(id, |status| status.state == state).await
    }

    /// Waits until the split is in the replicated state.
    async fn recorded(&self, id: u64) -> ChecksumSplit {
        let record = || self.store(id).local().view.checksums().unwrap().split;
        self.until(id, |_| record().is_some()).await;
        record().unwrap()
    }

    /// The member stops for good, also over a restart. Says why.
    async fn stops_for_good(&mut self, id: u64) -> String {
        let why = tokio::time::timeout(DEADLINE, self.store(id).failed()).await.unwrap();
        let tick = Proposal { command: Command::Tick, idempotency: None };
        assert!(self.store(id).propose(tick, DEADLINE).await.is_err(), "it still takes proposals");
        self.stop(id).await;
        let refused = self.open(id).await.unwrap_err();
        assert!(refused.contains(&why), "{refused}");
        why
    }

    /// A key is acquired. A change of the leader in between can make the drone's heartbeat too old.
    async fn assert_acquires(&self, through: u64) {
        let acquired = async {
            loop {
                match self.acquire(through, "free").await {
                    Outcome::Acquired(_) | Outcome::Found(_) => return,
                    Outcome::Refused(Refusal::NoDrone) => {}
                    other => panic!("not acquired: {other:?}"),
                }
            }
        };
        tokio::time::timeout(DEADLINE, acquired).await.unwrap();
    }

    async fn assert_refused(&self, through: u64) {
        let refused = self.acquire(through, "free").await;
        assert!(matches!(refused, Outcome::Refused(Refusal::ChecksumsDiffer { .. })), "{refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_differs_stops_and_the_others_continue() {
    let mut cluster = Cluster::start(3).await;
    let bad = cluster.follower().await;
    cluster.corrupt(bad, "wrong").await;
    let leader = cluster.leader().await;
    cluster.renew(leader).await;
    let why = cluster.stops_for_good(bad).await;
    assert!(why.contains("a majority of the voters has") && why.contains(&format!("member {bad}")), "{why}");
    assert!(why.contains("cluster remove") && why.contains("cluster add"), "{why}");
    for id in cluster.stores.keys() {
        let status = cluster.until(*id, |status| status.differing == [bad]).await;
        assert_eq!(status.state, ChecksumState::Agrees);
    }
    cluster.assert_acquires(leader).await;
    cluster.stop_all().await;
}

/// Five members, of which one lags so far that it needs a snapshot. It must not get one of the leader whose state is
/// wrong.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_differs_hands_over_and_sends_no_snapshot() {
    let mut cluster = Cluster::start(5).await;
    let lagging = cluster.follower().await;
    cluster.settle().await;
    cluster.stop(lagging).await;
    let leader = cluster.leader().await;
    cluster.tick(leader, SNAPSHOT_EVERY * 6).await;
    let bad = *cluster.stores.keys().find(|id| **id != leader).unwrap();
    // No checksum covers the wrong row before the renewal, so a majority would confirm a snapshot that is built until then.
    cluster.tick_until_fresh_snapshot(bad).await;
    cluster.corrupt(bad, "wrong").await;
    cluster.make_leader(bad).await;
    common::purged(cluster.store(bad), SNAPSHOT_EVERY).await;
    let good = *cluster.stores.keys().find(|id| **id != bad).unwrap();
    cluster.renew(good).await;
    // From here on a snapshot of the leader's state would be a wrong one.
    cluster.open(lagging).await.unwrap();
    let why = cluster.stops_for_good(bad).await;
    assert!(why.contains("a majority of the voters has"), "{why}");
    assert_ne!(cluster.leader().await, bad);
    cluster.renew(good).await;
    cluster.settle().await;
    for id in cluster.stores.keys() {
        cluster.until_state(*id, ChecksumState::Agrees).await;
        assert_eq!(cluster.tag(*id), "", "member {id} got the wrong state");
    }
    cluster.assert_acquires(good).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_voters_that_differ_acquire_nothing_until_an_operator_decides() {
    let mut cluster = Cluster::start(2).await;
    cluster.corrupt(2, "wrong").await;
    cluster.renew(1).await;
    for id in [1, 2] {
        let status = cluster.until_state(id, ChecksumState::Split).await;
        assert_eq!(status.values.len(), 2, "{status:?}");
        cluster.assert_refused(id).await;
    }
    // Keys that are held stay held.
    cluster.renew(1).await;
    let ChecksumSplit { index, values } = cluster.recorded(1).await;
    let right = values[0].1;
    for (index, value, named) in [(index + 1, right, "index"), (index, right ^ 1, "value")] {
        let refused = cluster.accept(2, index, value).await.unwrap_err();
        let MemberError::Invalid { field, problem } = refused else { panic!("{refused:?}") };
        assert_eq!(field, named);
        assert!(problem.contains(&format!("member 1 has {right:016x}")), "{problem}");
    }
    assert_eq!(cluster.accept(1, index, right).await, Ok(true));
    let why = cluster.stops_for_good(2).await;
    assert!(why.contains("was removed from the cluster"), "{why}");
    cluster.until_state(1, ChecksumState::Agrees).await;
    cluster.assert_acquires(1).await;
    assert_eq!(cluster.accept(1, index, right).await, Ok(false), "the same again");
    let refused = cluster.accept(1, index, right ^ 1).await;
    assert!(matches!(refused, Err(MemberError::Unsafe(_))), "{refused:?}");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_different_states_stay_split_over_restarts_until_one_is_accepted() {
    let mut cluster = Cluster::start(3).await;
    cluster.corrupt(2, "wrong").await;
    cluster.corrupt(3, "wrong too").await;
    cluster.renew(1).await;
    for id in 1..=3 {
        cluster.until_state(id, ChecksumState::Split).await;
        cluster.assert_refused(id).await;
    }
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    for id in 1..=3 {
        cluster.open(id).await.unwrap();
    }
    cluster.leader().await;
    for id in 1..=3 {
        cluster.assert_refused(id).await;
    }
    assert_eq!(cluster.recorded(1).await.values.len(), 3);
    // Many entries later the values are still known, and a member that does not lead can be the right one.
    cluster.tick(1, 20 * CHECKSUM_EVERY).await;
    let chosen = cluster.follower().await;
    let ChecksumSplit { index, values } = cluster.recorded(chosen).await;
    let (_, right) = values[usize::try_from(chosen).unwrap() - 1];
    assert_eq!(cluster.accept(chosen, index, right).await, Ok(true));
    for id in (1..=3).filter(|id| *id != chosen) {
        cluster.stops_for_good(id).await;
    }
    cluster.assert_acquires(chosen).await;
    let voters: Vec<u64> = cluster.store(chosen).status().members.iter().map(|member| member.id).collect();
    assert_eq!(voters, [chosen]);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_value_changes_nothing() {
    let mut cluster = Cluster::start(3).await;
    let away = cluster.follower().await;
    cluster.settle().await;
    cluster.stop(away).await;
    let leader = cluster.leader().await;
    cluster.renew(leader).await;
    let published = cluster.store(leader).status().last_log / CHECKSUM_EVERY * CHECKSUM_EVERY;
    for id in cluster.stores.keys() {
        let status = cluster.until(*id, |status| status.index >= published).await;
        assert_eq!((status.state, status.differing), (ChecksumState::Agrees, vec![]));
    }
    cluster.assert_acquires(leader).await;
    cluster.open(away).await.unwrap();
    cluster.settle().await;
    cluster.until(away, |status| status.state == ChecksumState::Agrees && status.index >= published).await;
    cluster.stop_all().await;
}

/// While the third value is missing nothing is acquired; when it comes, a majority decides and no operator is needed.
#[tokio::test(flavor = "multi_thread")]
async fn a_doubt_ends_when_the_missing_value_comes() {
    let mut cluster = Cluster::start(3).await;
    let (good, bad, away) = cluster.diverge_with_one_away().await;
    for id in [good, bad] {
        cluster.until_state(id, ChecksumState::Undecided).await;
        cluster.assert_refused(id).await;
    }
    let status = cluster.checksums(good);
    let early = cluster.accept(good, status.index, status.values[0].1).await;
    assert!(matches!(early, Err(MemberError::Unsafe(_))), "{early:?}");
    cluster.open(away).await.unwrap();
    cluster.stops_for_good(bad).await;
    cluster.until_state(good, ChecksumState::Agrees).await;
    cluster.assert_acquires(good).await;
    assert_eq!(cluster.store(good).local().view.checksums().unwrap(), Default::default());
    cluster.stop_all().await;
}

/// A value that stays missing is not waited for: the split is recorded, and ends by the operator's decision alone.
#[tokio::test(flavor = "multi_thread")]
async fn a_doubt_that_lasts_becomes_a_split_for_the_operator() {
    let mut cluster = Cluster::start(3).await;
    let (good, bad, away) = cluster.diverge_with_one_away().await;
    cluster.until_state(good, ChecksumState::Split).await;
    cluster.until_state(bad, ChecksumState::Split).await;
    cluster.recorded(good).await;
    cluster.open(away).await.unwrap();
    cluster.stops_for_good(bad).await;
    // A majority agrees now, but the record stands until the operator has looked.
    cluster.settle().await;
    for id in [good, away] {
        cluster.assert_refused(id).await;
    }
    let status = cluster.until_state(good, ChecksumState::Split).await;
    let right = status.values.iter().find(|(member, _)| *member == good).unwrap().1;
    assert_eq!(cluster.accept(away, status.index, right).await, Ok(true));
    for id in [good, away] {
        cluster.until_state(id, ChecksumState::Agrees).await;
    }
    cluster.assert_acquires(away).await;
    cluster.stop_all().await;
}

/// What was written last is compared although nothing follows and no key is held.
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_cluster_compares_what_it_wrote_last() {
    let mut cluster = Cluster::start_without_keys(3).await;
    let last = cluster.store(cluster.leader().await).status().last_log;
    assert!(!last.is_multiple_of(CHECKSUM_EVERY));
    for id in 1..=3 {
        let status = cluster.until(id, |status| status.index > last).await;
        assert_eq!(status.state, ChecksumState::Agrees);
    }
    // It is quiet again once that is compared.
    let quiet = cluster.store(1).status().last_log;
    assert!(quiet.is_multiple_of(CHECKSUM_EVERY) && quiet - last < CHECKSUM_EVERY, "{last} {quiet}");
    cluster.stop_all().await;
}
