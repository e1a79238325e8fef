//! Tracks a follower's connections from its leader, for [`super::early_election`].

use std::collections::BTreeMap;
use tokio::sync::watch;

/// A leader and its term, ordered by term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Leadership {
    pub term: u64,
    pub id: u64,
}

#[derive(Default)]
struct PeerConnections {
    open: BTreeMap<u64, usize>,
    /// The newest leader that has sent a message.
    leader: Option<Leadership>,
    /// True if the last connection from `leader` was closed, and none was opened since.
    is_closed: bool,
}

impl PeerConnections {
    /// Sets `is_closed` if member `id` is the leader. Returns whether that changed anything.
    fn set_closed(&mut self, id: u64, is_closed: bool) -> bool {
        self.leader.is_some_and(|leader| leader.id == id)
            && std::mem::replace(&mut self.is_closed, is_closed) != is_closed
    }
}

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
                known.set_closed(self.from, true)
            }
        });
    }
}

impl LeaderLink {
    /// Records a new connection from member `from`, which clears any evidence that it has died.
    pub fn opened(&self, from: u64) -> Incoming {
        self.0.send_if_modified(|known| {
            *known.open.entry(from).or_default() += 1;
            known.set_closed(from, false)
        });
        Incoming { from, known: self.0.clone() }
    }

    pub fn heard(&self, leader: Leadership) {
        self.0.send_if_modified(|known| {
            let is_newer = known.leader.is_none_or(|newest| newest < leader);
            if is_newer {
                known.leader = Some(leader);
                known.is_closed = false;
            }
            is_newer
        });
    }

    /// Returns the newest leader if it is disconnected, and a future that resolves when that may change.
    pub fn disconnected(&self) -> (Option<Leadership>, impl Future<Output = ()> + use<'_>) {
        let mut changes = self.0.subscribe();
        let PeerConnections { leader, is_closed, .. } = *changes.borrow_and_update();
        // `changed` can't fail while `self` is borrowed.
        (leader.filter(|_| is_closed), async move { changes.changed().await.unwrap_or_default() })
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
        assert_eq!(link.disconnected().0, None);
        drop(appends);
        assert_eq!(link.disconnected().0, Some(LEADER));
        link
    }

    #[test]
    fn a_connection_from_the_leader_voids_the_evidence() {
        let link = gone();
        let (_, changed) = link.disconnected();
        let _open = link.opened(2);
        assert_eq!(link.disconnected().0, None);
        assert!(changed.now_or_never().is_some());
    }

    #[test]
    fn evidence_counts_for_one_term() {
        let link = gone();
        let next = Leadership { term: 5, ..LEADER };
        link.heard(Leadership { term: 3, id: 3 });
        assert_eq!(link.disconnected().0, Some(LEADER), "a deposed leader changes nothing");
        link.heard(next);
        assert_eq!(link.disconnected().0, None);
    }
}
