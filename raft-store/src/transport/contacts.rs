//! The condition of each peer: whether it is reachable, and what it has acknowledged to this leader.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

/// Why this node can't reach a member.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// What answers at the member's address has a new disk.
    #[error("lost disk: remove this member, then add the new one")]
    LostDisk,
    /// A newer process of it was seen.
    #[error(
        "its data directory is a copy or was rolled back: remove this member, empty its directory, then add it"
    )]
    SetBack,
    /// The member lacks what it had acknowledged to this leader.
    #[error(
        "it lacks entries that it had acknowledged: remove this member, empty its directory, then add it"
    )]
    LostAcknowledged,
    /// The member is running, and the network fails new connections to it.
    #[error(
        "member {from} cannot open a new connection to it ({why}), so a restart would cut them off: check the \
         firewall, the address and its limit of open files"
    )]
    NoNewConnection { from: u64, why: String },
    /// Something else answers there, or it refuses us.
    #[error("{0}")]
    Refuses(String),
}

/// One dial to a member: a later one is larger.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Dial(u64);

#[derive(Default)]
struct Contact {
    /// The newest dial that was answered.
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

/// What this node has found out by dialling other members and replicating to them.
#[derive(Default)]
pub struct Contacts {
    /// How the newest answered dial to each member ended.
    contacts: Mutex<BTreeMap<u64, Contact>>,
    /// Dials that this node has begun.
    dials: AtomicU64,
    /// Why members take no snapshot of this leader.
    snapshot_refusals: Mutex<BTreeMap<u64, String>>,
    /// For each member that this node appends to: the last term led by this node in which it acknowledged entries,
    /// and up to which index.
    acknowledged: Mutex<BTreeMap<u64, (u64, u64)>>,
}

impl Contacts {
    /// Begins a dial to a member. Dials overlap, and their responses can be handled out of order.
    pub fn begin_dial(&self) -> Dial {
        Dial(self.dials.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// How a dial to a member ended: `None` if the member was reached. An answer that comes after that of a newer dial is
    /// ignored: it can be that of a process that has ended since.
    pub fn dialled(&self, id: u64, dial: Dial, problem: Option<Problem>) {
        let mut contacts = self.contacts.lock();
        let contact = contacts.entry(id).or_default();
        if dial < contact.newest {
            return;
        }
        contact.newest = dial;
        // A member that is reached still lacks what it has lost.
        if problem.is_some() || contact.problem != Some(Problem::LostAcknowledged) {
            contact.set(id, problem);
        }
    }

    /// Called while this node does not lead: what it found as a leader does not hold in the next term.
    pub fn forget_losses(&self) {
        self.snapshot_refusals.lock().clear();
        for contact in self.contacts.lock().values_mut() {
            contact.problem.take_if(|problem| *problem == Problem::LostAcknowledged);
        }
    }

    /// Records why a member refuses a snapshot; `None` once it accepts one.
    pub fn set_snapshot_refusal(&self, id: u64, why: Option<String>) {
        let mut refusals = self.snapshot_refusals.lock();
        let Some(why) = why else {
            refusals.remove(&id);
            return;
        };
        // Logged once: the numbers in it change all the time.
        if refusals.insert(id, format!("it does not accept a snapshot: {why:.1024}")).is_none() {
            tracing::error!(member = id, %why, "a member takes no snapshot");
        }
    }

    pub fn snapshot_refusal(&self, id: u64) -> Option<String> {
        self.snapshot_refusals.lock().get(&id).cloned()
    }

    /// What keeps this node from talking to a member, as far as it knows.
    pub fn problem(&self, id: u64) -> Option<Problem> {
        self.contacts.lock().get(&id)?.problem.clone()
    }

    /// A follower has acknowledged everything up to `index` while this node led `term`.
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

    /// Whether a follower has acknowledged `index` while this node led `term`.
    pub fn has_acknowledged(&self, id: u64, term: u64, index: u64) -> bool {
        self.acknowledged.lock().get(&id).is_some_and(|(in_term, upto)| *in_term == term && *upto >= index)
    }

    /// Whether a follower that lacks `index` has acknowledged it in this same term. No other leader can have had it
    /// removed in between, so the follower has lost it and does not count in this term. The next leader starts afresh
    /// with it.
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
