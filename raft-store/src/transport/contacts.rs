//! Tracks whether each peer is reachable, and which entries it has acknowledged to this leader.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// The process at the member's address has a new disk.
    #[error("lost disk: remove this member, then add the new one")]
    LostDisk,
    /// The member's disk has no record of a start that peers have seen, so it is a copy or was rolled back.
    #[error(
        "its data directory is a copy or was rolled back: remove this member, empty its directory, then add it"
    )]
    SetBack,
    #[error(
        "it lacks entries that it had acknowledged: remove this member, empty its directory, then add it"
    )]
    LostAcknowledged,
    /// The member is running, but new connections to it fail.
    #[error(
        "member {from} cannot open a new connection to it ({why}), so a restart would cut them off: check the \
         firewall, the address and its limit of open files"
    )]
    NoNewConnection { from: u64, why: String },
    /// Another process listens at the member's address, or the member refuses this node.
    #[error("{0}")]
    Refuses(String),
}

/// The sequence number of a connection attempt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Dial(u64);

#[derive(Default)]
struct Contact {
    /// The sequence number of the newest connection attempt whose result is recorded.
    newest: Dial,
    problem: Option<Problem>,
}

impl Contact {
    fn set(&mut self, member: u64, problem: Option<Problem>) {
        if self.problem != problem
            && let Some(problem) = problem.as_ref()
        {
            tracing::error!(member, %problem, "can't talk to a member");
        }
        self.problem = problem;
    }
}

/// The results of dialling other members and replicating to them.
#[derive(Default)]
pub struct Contacts {
    contacts: Mutex<BTreeMap<u64, Contact>>,
    dials: AtomicU64,
    /// For each member that refuses this leader's snapshots, the reason.
    snapshot_refusals: Mutex<BTreeMap<u64, String>>,
    /// For each follower, the term and the highest index that it last acknowledged to this leader.
    acknowledged: Mutex<BTreeMap<u64, (u64, u64)>>,
}

impl Contacts {
    /// Returns a new dial's sequence number, by which a late result can be told from a newer one.
    pub fn begin_dial(&self) -> Dial {
        Dial(self.dials.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Records a dial's result; `None` means that the member was reached. Ignores a result older than the
    /// last recorded one, since it may come from a process that has ended.
    pub fn dialled(&self, id: u64, dial: Dial, problem: Option<Problem>) {
        let mut contacts = self.contacts.lock();
        let contact = contacts.entry(id).or_default();
        if dial < contact.newest {
            return;
        }
        contact.newest = dial;
        // A successful dial does not clear `LostAcknowledged`: the entries are still missing.
        if problem.is_some() || contact.problem != Some(Problem::LostAcknowledged) {
            contact.set(id, problem);
        }
    }

    /// Clears the replication problems found while this member led. They do not carry over to the next term.
    pub fn forget_losses(&self) {
        self.snapshot_refusals.lock().clear();
        for contact in self.contacts.lock().values_mut() {
            contact.problem.take_if(|problem| *problem == Problem::LostAcknowledged);
        }
    }

    pub fn set_snapshot_refusal(&self, id: u64, why: Option<String>) {
        let mut refusals = self.snapshot_refusals.lock();
        let Some(why) = why else {
            refusals.remove(&id);
            return;
        };
        // Log only the first refusal, because the numbers in its text keep changing.
        if refusals.insert(id, format!("it does not accept a snapshot: {why:.1024}")).is_none() {
            tracing::error!(member = id, %why, "a member refuses the leader's snapshot");
        }
    }

    pub fn snapshot_refusal(&self, id: u64) -> Option<String> {
        self.snapshot_refusals.lock().get(&id).cloned()
    }

    pub fn problem(&self, id: u64) -> Option<Problem> {
        self.contacts.lock().get(&id)?.problem.clone()
    }

    /// Records that follower `id` has acknowledged all entries up to `index` in this leader's `term`.
    pub fn acknowledged(&self, id: u64, term: u64, index: u64) {
        let mut acknowledged = self.acknowledged.lock();
        let known = acknowledged.entry(id).or_insert((term, index));
        if term > known.0 {
            *known = (term, index);
            drop(acknowledged);
            if let Some(contact) = self.contacts.lock().get_mut(&id) {
                contact.problem.take_if(|problem| *problem == Problem::LostAcknowledged);
            }
        } else if term == known.0 {
            known.1 = known.1.max(index);
        }
    }

    pub fn has_acknowledged(&self, id: u64, term: u64, index: u64) -> bool {
        self.acknowledged.lock().get(&id).is_some_and(|(in_term, upto)| *in_term == term && *upto >= index)
    }

    /// Checks whether a follower that lacks `index` had acknowledged it in this `term`. No other leader can
    /// have truncated it, so the follower has lost data, and is flagged until the next term.
    pub fn has_lost(&self, id: u64, term: u64, index: u64) -> bool {
        let lost = self.has_acknowledged(id, term, index);
        if lost {
            self.contacts.lock().entry(id).or_default().set(id, Some(Problem::LostAcknowledged));
        }
        lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_acknowledged_in_this_term_can_be_lost() {
        let contacts = Contacts::default();
        contacts.acknowledged(2, 3, 10);
        contacts.acknowledged(2, 3, 7);
        assert!(!contacts.has_lost(2, 3, 11) && contacts.problem(2).is_none());
        assert!(!contacts.has_lost(2, 4, 10), "another leader may have had it removed in between");
        assert!(contacts.has_lost(2, 3, 10));
        assert_eq!(contacts.problem(2), Some(Problem::LostAcknowledged));
        contacts.acknowledged(3, 3, 10);
        contacts.acknowledged(3, 5, 4);
        assert!(!contacts.has_lost(3, 5, 10) && contacts.has_lost(3, 5, 4));
    }

    #[test]
    fn the_newest_dial_says_whether_a_member_can_be_reached() {
        let contacts = Contacts::default();
        let (to_ended_process, to_new_process) = (contacts.begin_dial(), contacts.begin_dial());
        contacts.dialled(2, to_new_process, None);
        contacts.dialled(2, to_ended_process, Some(Problem::SetBack));
        assert_eq!(contacts.problem(2), None, "an answer that was handled late");
        contacts.dialled(2, contacts.begin_dial(), Some(Problem::SetBack));
        assert_eq!(contacts.problem(2), Some(Problem::SetBack));
        contacts.dialled(2, contacts.begin_dial(), None);
        assert_eq!(contacts.problem(2), None);
    }
}
