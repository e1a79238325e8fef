//! Invariant 5. Acknowledged means durable: when an entry takes effect on any replica, a majority of the voters has it on its
//! disk. So it survives a power loss of all, and the loss of any minority of disks.

use holdfast_raft_store::simulated::{LogEntry, LogId};
use openraft::entry::RaftEntry;
use std::collections::{BTreeMap, BTreeSet};

/// Who has an entry.
#[derive(Debug, Clone, Copy, Default)]
struct Copies {
    /// A bit for each member that has it on its disk.
    durable: u64,
    /// When it was first appended, in real time.
    appended_ns: u64,
}

#[derive(Default)]
pub struct AcknowledgedIsDurable {
    /// A leader that is cut off may append another entry at an index, of a later term than the one that takes effect.
    copies: BTreeMap<LogId, Copies>,
    /// Voters of the last membership that took effect; of both if it is a joint one.
    configs: Vec<BTreeSet<u64>>,
    /// The same of the newest that a leader has appended, with its entry. From then on its majority decides, about earlier
    /// entries too. That loses nothing: a leader appends a membership only after the one before it was committed, so each
    /// later leader is elected by a majority of one of these two, and the two always overlap.
    in_force: (Option<LogId>, Vec<BTreeSet<u64>>),
}

impl AcknowledgedIsDurable {
    fn copies(&mut self, at: LogId, now_ns: u64) -> &mut Copies {
        self.copies.entry(at).or_insert(Copies { durable: 0, appended_ns: now_ns })
    }

    /// An entry was added to a log, which is not on a disk yet.
    pub fn appended(&mut self, entry: &LogEntry, now_ns: u64) {
        // A follower that catches up appends old ones again.
        if let Some(membership) = entry.get_membership()
            && Some(entry.log_id) > self.in_force.0
        {
            self.in_force = (Some(entry.log_id), membership.get_joint_config().clone());
        }
        self.copies(entry.log_id, now_ns);
    }

    /// A restored cluster begins after this entry, with one member.
    pub fn restored(&mut self, at: LogId, member: u64) {
        self.configs = vec![BTreeSet::from([member])];
        self.in_force = (Some(at), self.configs.clone());
    }

    /// A member has it on its disk.
    pub fn synced(&mut self, member: u64, at: LogId, now_ns: u64) {
        self.copies(at, now_ns).durable |= 1 << (member % 64);
    }

    pub fn appended_ns(&self, at: LogId) -> u64 {
        self.copies.get(&at).map_or(0, |copies| copies.appended_ns)
    }

    pub fn committed(&mut self, entry: &LogEntry) -> Result<(), String> {
        if let Some(membership) = entry.get_membership() {
            self.configs = membership.get_joint_config().clone();
        }
        let at = entry.log_id;
        let copies = self.copies.get(&at).copied().unwrap_or_default();
        let has = |member: &&u64| copies.durable & (1 << (**member % 64)) != 0;
        let is_durable = |configs: &[BTreeSet<u64>]| {
            configs.iter().all(|voters| voters.iter().filter(has).count() > voters.len() / 2)
        };
        if is_durable(&self.configs) || is_durable(&self.in_force.1) {
            return Ok(());
        }
        let durable: Vec<u64> = (0..64).filter(|member| has(&member)).collect();
        Err(format!("entry {at} took effect, and of the voters {:?} only {durable:?} have it", self.configs))
    }
}
