//! Tracks a follower's connections from its leader, for [`super::early_election`].

use std::collections::BTreeMap;
use tokio::sync::watch;

/// A leader and its term, ordered by term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, bincode::Encode, bincode::Decode)]
pub struct Leadership {
    pub term: u64,
    pub id: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Link {
    /// A connection from the leader is open, or was opened since the last one was closed.
    Open,
    /// The last connection from the leader was closed.
    Closed,
    /// The last connection was closed, and the leader's host has since refused a new one.
    Refused,
}

#[derive(Default)]
struct PeerConnections {
    /// The number of open connections from each member that has any.
    open: BTreeMap<u64, usize>,
    /// The newest leader that has sent a message, and the state of its connection.
    leader: Option<(Leadership, Link)>,
}

impl PeerConnections {
    /// Sets the connection's state if member `id` is the leader. Returns whether that changed anything.
    fn set(&mut self, id: u64, to: Link) -> bool {
        match &mut self.leader {
            Some((leader, link)) if leader.id == id => std::mem::replace(link, to) != to,
            _ => false,
        }
    }
}

/// Tracks the newest leader, and whether it is connected to this member.
#[derive(Default)]
pub struct LeaderLink(watch::Sender<PeerConnections>);

/// An accepted connection from a member. It counts as open until this is dropped.
pub struct Incoming {
    from: u64,
    known: watch::Sender<PeerConnections>,
}

impl Drop for Incoming {
    fn drop(&mut self) {
        self.known.send_if_modified(|known| match known.open.get_mut(&self.from) {
            Some(count) if *count > 1 => {
                *count -= 1;
                false
            }
            _ => {
                known.open.remove(&self.from);
                known.set(self.from, Link::Closed)
            }
        });
    }
}

impl LeaderLink {
    /// Records a new connection from member `from`, which clears any evidence that it has died.
    pub fn opened(&self, from: u64) -> Incoming {
        self.0.send_if_modified(|known| {
            *known.open.entry(from).or_default() += 1;
            known.set(from, Link::Open)
        });
        Incoming { from, known: self.0.clone() }
    }

    pub fn heard(&self, leader: Leadership) {
        self.0.send_if_modified(|known| {
            let is_newer = known.leader.is_none_or(|(newest, _)| newest < leader);
            if is_newer {
                known.leader = Some((leader, Link::Open));
            }
            is_newer
        });
    }

    /// Records that the leader's host refused a connection. Counts only while none from the leader is open.
    pub fn refused(&self, leader: Leadership) {
        self.0.send_if_modified(|known| {
            if known.leader == Some((leader, Link::Closed)) {
                known.set(leader.id, Link::Refused);
            }
            // Do not notify: the only task that waits for changes is the caller.
            false
        });
    }

    pub fn newest(&self) -> Option<Leadership> {
        self.0.borrow().leader.map(|(leader, _)| leader)
    }

    /// Returns whether this member has observed that the process of `leader` has ended.
    pub fn is_gone(&self, leader: Leadership) -> bool {
        self.0.borrow().leader == Some((leader, Link::Refused))
    }

    /// Returns the newest leader if it is disconnected, and a future that resolves when that may change.
    pub fn disconnected(&self) -> (Option<Leadership>, impl Future<Output = ()> + use<'_>) {
        let mut known = self.0.subscribe();
        let leader = known.borrow_and_update().leader.filter(|(_, link)| *link != Link::Open);
        // `changed` can't fail while `self` is borrowed.
        (leader.map(|(leader, _)| leader), async move { known.changed().await.unwrap_or_default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    const LEADER: Leadership = Leadership { term: 4, id: 2 };

    fn gone() -> LeaderLink {
        let link = LeaderLink::default();
        let heartbeats = link.opened(2);
        let appends = link.opened(2);
        let _other = link.opened(3);
        link.heard(LEADER);
        drop(heartbeats);
        link.refused(LEADER);
        assert_eq!(link.disconnected().0, None);
        drop(appends);
        assert_eq!(link.disconnected().0, Some(LEADER));
        assert!(!link.is_gone(LEADER), "the refusal came while a connection was open");
        link.refused(LEADER);
        assert!(link.is_gone(LEADER));
        link
    }

    #[test]
    fn a_connection_from_the_leader_voids_the_evidence() {
        let link = gone();
        let (_, changed) = link.disconnected();
        drop(link.opened(2));
        assert!(!link.is_gone(LEADER));
        assert!(changed.now_or_never().is_some());
    }

    #[test]
    fn evidence_counts_for_one_term() {
        let link = gone();
        let next = Leadership { term: 5, ..LEADER };
        assert!(!link.is_gone(next));
        link.heard(Leadership { term: 3, id: 3 });
        assert!(link.is_gone(LEADER), "a deposed leader changes nothing");
        link.heard(next);
        assert!(!link.is_gone(LEADER) && !link.is_gone(next));
    }
}
