//! Detects, through refused hellos, a cluster that a restore has left running beside this one.
//!
//! The old cluster keeps dialling a member's address that the restored cluster has taken over. Its hello (the
//! first message) reveals the old cluster, and the [`RestoreOrigin`] in the refusal reveals the restored one.
//! If the old cluster decides to keep serving, its next hellos tell the restored one to stop.

use super::wire::{Greeting, Hello};
use crate::api::OtherCluster;
use crate::identity::naming::MEMBERS_MAX;
use holdfast_tables::RestoreOrigin;
use holdfast_tables::codec::encode;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The number of the greeting extension that carries the [`RestoreOrigin`].
const RESTORE_ORIGIN: u16 = 3;
/// The number of the greeting extension that names a restored cluster that must stop serving.
const MUST_YIELD: u16 = 4;
/// How long another cluster is remembered. A live one redials every second, and a dial takes up to 2.5 s.
const FORGET_AFTER: Duration = Duration::from_secs(8);
/// Cluster ids and URLs from other clusters are ignored if they are longer than this.
const TEXT_BYTES_MAX: usize = 512;

/// A cluster restored from this one that has responded at a member's address.
#[derive(Clone)]
struct Responder {
    peer_addr: String,
    origin: RestoreOrigin,
    seen: Instant,
}

#[derive(Default)]
pub struct OtherClusters {
    /// If this cluster was restored from a backup: from which cluster, and when. Cached here because the raft
    /// thread must not read the state.
    own: Mutex<Option<RestoreOrigin>>,
    /// When each controller of another cluster has last connected, by its cluster's id and its URL.
    callers: Mutex<BTreeMap<(String, String), Instant>>,
    /// The clusters restored from this one, by the id of the member at whose address they responded.
    responders: Mutex<BTreeMap<u64, Responder>>,
    /// The restored copies of this cluster that must stop ([`holdfast_tables::SuccessorsRecord::outlasted`]).
    outlasted: Mutex<Vec<String>>,
    /// The cluster that has told this one to stop serving since the last [`Self::take_order_to_yield`].
    told_by: Mutex<Option<String>>,
}

impl OtherClusters {
    pub fn set_own(&self, origin: Option<RestoreOrigin>) {
        *self.own.lock() = origin;
    }

    pub fn set_outlasted(&self, cluster_ids: &[String]) {
        cluster_ids.clone_into(&mut self.outlasted.lock());
    }

    /// If a restored cluster that must stop serving is at `member`'s address, adds that order to `hello`.
    pub fn tell<T>(&self, member: u64, hello: &mut Greeting<T>) {
        let responder = self.responders.lock().get(&member).map(|it| it.origin.cluster_id.clone());
        if let Some(id) = responder.filter(|id| self.outlasted.lock().contains(id)) {
            hello.extensions.push((MUST_YIELD, id.into_bytes()));
        }
    }

    /// Takes the id of the cluster that has told this one to stop. It repeats that order at every dial.
    pub fn take_order_to_yield(&self) -> Option<String> {
        self.told_by.lock().take()
    }

    /// If this cluster was restored from a backup, says so in `refusal`, and records the sender of `hello`.
    pub fn refuse<T>(&self, hello: &Hello, extensions: &[(u16, Vec<u8>)], refusal: &mut Greeting<T>) {
        let Some(own) = self.own.lock().clone() else { return };
        refusal.extensions.push((RESTORE_ORIGIN, encode(&own)));
        if hello.cluster_id.len().max(hello.url.len()) > TEXT_BYTES_MAX {
            return;
        }
        if extensions.iter().any(|(number, id)| *number == MUST_YIELD && *id == own.cluster_id.as_bytes()) {
            *self.told_by.lock() = Some(hello.cluster_id.clone());
        }
        let caller = (hello.cluster_id.clone(), hello.url.clone());
        let mut callers = self.callers.lock();
        callers.retain(|_, seen| seen.elapsed() < FORGET_AFTER);
        if callers.len() < MEMBERS_MAX || callers.contains_key(&caller) {
            callers.insert(caller, Instant::now());
        }
    }

    /// Records whether `response`, from the address of `member`, came from a cluster that was restored from a
    /// backup to replace this cluster (`cluster_id`).
    pub fn learn<T>(&self, cluster_id: &str, member: u64, peer_addr: &str, response: &Greeting<T>) {
        let successor = response.extension::<RestoreOrigin>(RESTORE_ORIGIN).filter(|origin| {
            origin.cluster_id.len() <= TEXT_BYTES_MAX && origin.succeeds(cluster_id, self.own.lock().as_ref())
        });
        let mut responders = self.responders.lock();
        responders.retain(|id, responder| *id != member && responder.seen.elapsed() < FORGET_AFTER);
        if let Some(origin) = successor {
            let responder = Responder { peer_addr: peer_addr.to_owned(), origin, seen: Instant::now() };
            responders.insert(member, responder);
        }
    }

    /// Returns the restored copies of this cluster that have responded recently, with their ages updated.
    pub fn successors(&self) -> Vec<RestoreOrigin> {
        let aged = |Responder { mut origin, seen, .. }: Responder| {
            origin.ran_ms = origin.ran_ms.saturating_add(seen.elapsed().as_millis() as u64);
            origin
        };
        self.recent_responders().map(aged).collect()
    }

    /// Returns the controllers of other clusters that have connected or responded recently.
    pub fn recent(&self) -> Vec<OtherCluster> {
        let callers = self.callers.lock().clone();
        let callers = callers.into_iter().filter(|(_, seen)| seen.elapsed() < FORGET_AFTER);
        let callers = callers.map(|((cluster_id, address), _)| OtherCluster {
            cluster_id,
            address,
            is_successor: false,
        });
        let responders = self.recent_responders().map(|responder| OtherCluster {
            cluster_id: responder.origin.cluster_id,
            address: responder.peer_addr,
            is_successor: true,
        });
        callers.chain(responders).collect()
    }

    fn recent_responders(&self) -> impl Iterator<Item = Responder> {
        let responders = self.responders.lock().clone();
        responders.into_values().filter(|responder| responder.seen.elapsed() < FORGET_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::super::wire::Mode;
    use super::*;
    use crate::identity::naming::{DiskIdentity, Starts};

    fn restored(cluster_id: &str, from_cluster_id: &str, index: u64) -> OtherClusters {
        let others = OtherClusters::default();
        others.set_own(Some(RestoreOrigin {
            cluster_id: cluster_id.to_owned(),
            from_cluster_id: from_cluster_id.to_owned(),
            index,
            ran_ms: 0,
        }));
        others
    }

    /// A member of `cluster_id` dials its member 1, and is refused there.
    fn dial(caller: &OtherClusters, cluster_id: &str, responder: &OtherClusters) {
        let hello = Hello {
            cluster_id: cluster_id.to_owned(),
            from: 2,
            from_identity: DiskIdentity::random(),
            starts: Starts::default(),
            to: 1,
            to_identity: DiskIdentity::random(),
            url: "https://b".to_owned(),
            mode: Mode::Rpc,
        };
        let (mut greeting, mut refusal) = (Greeting::new(()), Greeting::new(()));
        caller.tell(1, &mut greeting);
        responder.refuse(&hello, &greeting.extensions, &mut refusal);
        caller.learn(cluster_id, 1, "a:1", &refusal);
    }

    #[test]
    fn two_clusters_name_each_other_until_the_dials_end() {
        let old = OtherClusters::default();
        let new = restored("new", "old", 7);
        dial(&old, "old", &new);
        let named = |cluster_id: &str, address: &str, is_successor| OtherCluster {
            cluster_id: cluster_id.to_owned(),
            address: address.to_owned(),
            is_successor,
        };
        assert_eq!(old.recent(), [named("new", "a:1", true)]);
        assert_eq!(new.recent(), [named("old", "https://b", false)]);
        old.responders.lock().values_mut().for_each(|responder| responder.seen -= FORGET_AFTER);
        new.callers.lock().values_mut().for_each(|seen| *seen -= FORGET_AFTER);
        assert!(old.recent().is_empty() && old.successors().is_empty() && new.recent().is_empty());
    }

    #[test]
    fn only_the_restore_that_was_judged_is_told_to_yield() {
        let old = OtherClusters::default();
        let (new, newer) = (restored("new", "old", 7), restored("newer", "old", 8));
        dial(&old, "old", &new);
        dial(&old, "old", &new);
        assert_eq!(new.take_order_to_yield(), None);
        old.set_outlasted(&["new".to_owned()]);
        dial(&old, "old", &new);
        assert_eq!([new.take_order_to_yield(), new.take_order_to_yield()], [Some("old".to_owned()), None]);
        // It has taken the address since the last dial.
        dial(&old, "old", &newer);
        assert_eq!(newer.take_order_to_yield(), None);
    }

    #[test]
    fn only_a_restore_of_this_cluster_or_a_later_one_of_its_ancestor_is_a_successor() {
        let here = restored("b", "a", 7);
        for (from, index, expected) in [("b", 8, 1), ("a", 6, 0), ("a", 8, 1), ("stranger", 8, 0)] {
            dial(&here, "b", &restored("c", from, index));
            assert_eq!(here.successors().len(), expected, "{from} at {index}");
        }
        let never_restored = OtherClusters::default();
        dial(&here, "b", &never_restored);
        assert!(here.recent().is_empty() && never_restored.recent().is_empty());
    }
}
