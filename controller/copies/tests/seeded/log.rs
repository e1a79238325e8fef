//! Stands in for Raft: one list of entries, applied by the real state machine. Each node reads the state
//! at an index of its own.

use holdfast_state::cluster::FormCluster;
use holdfast_state::entry::Outcome;
use holdfast_state::files::{CopyReads, FileReads};
use holdfast_state::log::{Command, Proposal, apply, apply_membership};
use holdfast_tables::clock::Stamp;
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_tables::{MemState, Position, Table, Txn, View};
use holdfast_types::KeyConfig;
use holdfast_types::files::{CLUSTER_STORE, Save, SaveId};
use std::sync::Arc;

#[derive(Clone, Default)]
pub struct Snapshot {
    pub index: u64,
    pub state: MemState,
    /// Includes the learners.
    pub members: Vec<u64>,
    /// A joint membership has two sets.
    pub voters: Vec<Vec<u64>>,
}

impl Snapshot {
    pub fn view(&self) -> View<&MemState> {
        View(&self.state)
    }

    pub fn epoch(&self) -> Option<u64> {
        self.view().owned_files_store(CLUSTER_STORE).unwrap().map(|store| store.epoch)
    }

    pub fn head(&self, key: &KeyConfig) -> Option<Save> {
        self.view().required_save(key).unwrap()?.save
    }

    pub fn named(&self, key: &KeyConfig) -> Vec<SaveId> {
        self.view().files(key).unwrap().unwrap_or_default().checkpoints.ids()
    }
}

/// A restored cluster continues the list, so its indexes are larger, as those of a real one are.
#[derive(Default)]
pub struct Log {
    snapshots: Vec<Arc<Snapshot>>,
    /// The index at which the present cluster was formed.
    pub first_index: u64,
}

impl Log {
    /// Forms a cluster that has the records of files in `backup`.
    pub fn form(&mut self, backup: &MemState, members: &[u64], now_ms: u64) {
        let index = self.snapshots.len() as u64;
        let mut state = MemState::default();
        let kept = backup.rows().filter(|((table, _), _)| matches!(table, Table::Files | Table::FilesStores));
        state.commit(kept.map(|(place, value)| (place.clone(), Some(value.clone()))).collect());
        self.snapshots.push(Arc::new(Snapshot { index, state, ..Snapshot::default() }));
        self.set_members(members.to_vec(), vec![members.to_vec()]);
        let form = FormCluster {
            cluster_id: format!("cluster-{index}"),
            token_secret: [0; 32],
            lease: Default::default(),
            terminated_keep_ms: 1,
            key_events_kept: 1,
            format_level: FORMAT_LEVEL_MAX,
            admin_digest: None,
            max_ttl_ms: None,
        };
        assert_eq!(self.commit(Command::FormCluster(form), now_ms), Outcome::Formed(true));
        self.first_index = self.last().index;
    }

    pub fn at(&self, index: u64) -> Arc<Snapshot> {
        self.snapshots[index as usize].clone()
    }

    pub fn last(&self) -> Arc<Snapshot> {
        self.snapshots.last().unwrap().clone()
    }

    /// The heads that a key has had from this index on, the oldest first.
    pub fn heads_since(&self, index: u64, key: &KeyConfig) -> Vec<Save> {
        let mut heads: Vec<_> =
            self.snapshots[index as usize..].iter().filter_map(|it| it.head(key)).collect();
        heads.dedup();
        heads
    }

    pub fn commit(&mut self, command: Command, now_ms: u64) -> Outcome {
        let stamp = Stamp { cluster_time_ms: now_ms, own_term_only: false };
        let proposal = Proposal { command, idempotency: None };
        self.append(Snapshot::clone(&self.last()), |txn, at| {
            apply(txn, at, stamp, &proposal).unwrap().outcome
        })
    }

    pub fn set_members(&mut self, members: Vec<u64>, voters: Vec<Vec<u64>>) {
        let next =
            Snapshot { members: members.clone(), voters: voters.clone(), ..Snapshot::clone(&self.last()) };
        self.append(next, |txn, at| apply_membership(txn, at, members, voters).unwrap());
    }

    fn append<T>(&mut self, mut next: Snapshot, entry: impl FnOnce(&mut Txn, Position) -> T) -> T {
        next.index += 1;
        let mut txn = Txn::new(&next.state);
        let outcome = entry(&mut txn, Position { term: 1, index: next.index });
        let writes = txn.into_writes();
        next.state.commit(writes);
        self.snapshots.push(Arc::new(next));
        outcome
    }
}
