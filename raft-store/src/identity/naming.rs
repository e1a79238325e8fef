//! Which member a process is. That is stored on its disk and is no setting, because an id belongs to the disk that
//! holds the votes.
//!
//! ```text
//!   new data directory ──first start──▶ waiting ──Bind, synced──▶ named ──▶ a member while the disk lives
//!                                      (identity)              (cluster id, member id)
//! ```
//!
//! All of it is in the database of the log, beside the vote and the entries, so a lost disk loses its name too. What
//! starts on the emptied disk is a new waiting process, and is not bound by anything that was acknowledged under the
//! old id.

use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use holdfast_types::LeaseConfig;
use holdfast_types::planted::{Bug, planted};
use std::fmt;
use std::ops::RangeInclusive;

impl OneVersion for DiskIdentity {}
impl OneVersion for Starts {}
impl OneVersion for Naming {}

/// Most members, learners among them. Each is replicated to.
pub const MEMBERS_MAX: usize = 15;
/// Members and former members of which a node remembers anything.
pub const PEERS_KNOWN_MAX: usize = 1024;
/// Longest id of a cluster, in bytes.
const CLUSTER_ID_BYTES_MAX: usize = 64;
/// Longest hash of a secret, in bytes: SHA-256 as hexadecimal text.
const DIGEST_BYTES_MAX: usize = 64;
/// Largest member id: it is a JSON number too.
pub const MEMBER_ID_MAX: u64 = (1 << 53) - 1;
/// The ids that an operator may choose. They leave room for those that the leader gives out afterwards.
pub const CHOSEN_IDS: RangeInclusive<u64> = 1..=1 << 52;

/// What the entry for the ceiling begins with, in [`Founding::members`].
const MAX_TTL_ENTRY: &str = "max-ttl=";

/// A random number that is stored when the database of the log is created, and lost only with it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct DiskIdentity(u128);

impl DiskIdentity {
    /// A new one.
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// One that is given, so that a simulation with the same seed has the same disks.
    pub const fn given(number: u128) -> Self {
        Self(number)
    }

    /// Whether these are two disks.
    pub fn differs(self, other: Self) -> bool {
        self != other && !planted(Bug::IdentityNotChecked)
    }
}

impl fmt::Display for DiskIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for DiskIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Starts of a disk that are remembered with it. A peer that has not seen a member for more starts than that can't
/// check the ones in between. They are part of every hello: 8 KiB.
pub const STARTS_KEPT: usize = 1024;

/// The starts of a disk. Each start stores a new random number. If a directory was copied or set back, each of the
/// two directories lacks the later starts of the other.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Starts {
    /// Number of all starts.
    count: u64,
    /// Their random numbers, the newest last; at most [`STARTS_KEPT`].
    recent: Vec<u64>,
}

/// One start of a disk, as others have seen it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Start {
    /// Its number, from 1.
    pub number: u64,
    pub random: u64,
}

impl Starts {
    /// Adds a start.
    pub fn begin(&mut self) {
        self.count = self.count.saturating_add(1);
        self.recent.push(rand::random());
        let excess = self.recent.len().saturating_sub(STARTS_KEPT);
        self.recent.drain(..excess);
    }

    pub fn last(&self) -> Start {
        Start { number: self.count, random: self.recent.last().copied().unwrap_or(0) }
    }

    /// Whether these can be the starts of a disk. They come from the network.
    pub fn are_plausible(&self) -> bool {
        let known = self.recent.len() as u64;
        (1..=STARTS_KEPT as u64).contains(&known) && known == self.count.min(STARTS_KEPT as u64)
    }

    /// Whether that start is one of this history, as far as it is remembered.
    pub fn include(&self, start: Start) -> bool {
        let Some(back) = self.count.checked_sub(start.number) else { return false };
        let position =
            usize::try_from(back).ok().and_then(|back| self.recent.len().checked_sub(back.checked_add(1)?));
        position.is_none_or(|position| self.recent[position] == start.random)
    }
}

/// Identity and history of a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// Never changes.
    pub identity: DiskIdentity,
    /// Its starts, this one the last.
    pub starts: Starts,
}

/// Which member of which cluster a disk is. It is set once; only the coordinator of an init later adds the identities
/// of the others.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Naming {
    pub cluster_id: String,
    pub member_id: u64,
    /// Of the members that `cluster init` named: what the cluster is formed with.
    pub founding: Option<Founding>,
}

/// The arguments of `cluster init`. Every founding member has them, so that any can be the first leader.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Founding {
    /// The founding members: see `founders`. The ceiling may follow them: see `with_max_ttl`.
    pub members: Vec<String>,
    /// Id of the one that the operator asked, and that alone writes the initial membership.
    pub coordinator: u64,
    /// Lease durations of the new cluster.
    pub lease: LeaseConfig,
    /// How long terminated backends are kept, in milliseconds of cluster time.
    pub terminated_keep_ms: u64,
    /// How many changes of holders are kept for those who watch keys.
    pub key_events_kept: u32,
    /// The format level that the cluster begins at.
    pub format_level: u32,
    /// SHA-256 of the secret of the first access token, hexadecimal; `None` if the operator gave none.
    pub admin_digest: Option<String>,
    /// Disk identities in the order of `members`, once all of them have answered. Only the coordinator has them, and
    /// with them it writes the initial membership.
    pub identities: Vec<DiskIdentity>,
}

impl Naming {
    /// Whether this disk began an init that some members have not answered yet.
    pub fn is_unfinished_init(&self) -> bool {
        self.founding
            .as_ref()
            .is_some_and(|founding| founding.coordinator == self.member_id && founding.identities.is_empty())
    }

    /// Whether another process can have sent this. A coordinator names itself, and never receives its name.
    pub fn is_plausible(&self) -> bool {
        let named = (1..=CLUSTER_ID_BYTES_MAX).contains(&self.cluster_id.len())
            && (1..=MEMBER_ID_MAX).contains(&self.member_id);
        named
            && self.founding.as_ref().is_none_or(|founding| {
                let ids: Vec<u64> = founders(&founding.members).map(|(id, _)| id).collect();
                founding.members.len() <= MEMBERS_MAX + usize::from(founding.max_ttl_ms().is_some())
                    && ids.contains(&self.member_id)
                    && ids.contains(&founding.coordinator)
                    && founding.coordinator != self.member_id
                    && founding.identities.is_empty()
                    && founding.lease.check().is_ok()
                    && founding.admin_digest.as_ref().is_none_or(|digest| digest.len() <= DIGEST_BYTES_MAX)
            })
    }

    /// Whether both name the same member of the same cluster.
    pub fn is_same_member(&self, other: &Self) -> bool {
        self.cluster_id == other.cluster_id && self.member_id == other.member_id
    }
}

impl Founding {
    /// The ceiling of the new cluster in milliseconds, if it is above the lease's expiry.
    pub fn max_ttl_ms(&self) -> Option<u64> {
        self.members.last()?.strip_prefix(MAX_TTL_ENTRY)?.strip_suffix("ms")?.parse().ok()
    }

    /// Address of the member that was asked.
    pub fn coordinator_addr(&self) -> &str {
        let coordinator = founders(&self.members).find(|(id, _)| *id == self.coordinator);
        coordinator.map_or("an unknown address", |(_, addr)| addr)
    }
}

/// Ids and peer addresses of founding members. Each is `HOST:PORT`, and its id is its position in the list,
/// from 1. It may also be `ID=HOST:PORT`: a new field would change the greeting of
/// peers, which must stay as it is.
pub fn founders(members: &[String]) -> impl Iterator<Item = (u64, &str)> {
    (1..).zip(members).filter(|(_, entry)| !entry.starts_with(MAX_TTL_ENTRY)).map(|(position, member)| {
        let chosen = member.split_once('=').and_then(|(id, addr)| Some((id.parse().ok()?, addr)));
        chosen.unwrap_or((position, member))
    })
}

/// [`Founding::members`] of a cluster with these members and this ceiling. It stands there for the same reason as chosen ids.
pub fn with_max_ttl(members: &[String], max_ttl_ms: Option<u64>) -> Vec<String> {
    members.iter().cloned().chain(max_ttl_ms.map(|ms| format!("{MAX_TTL_ENTRY}{ms}ms"))).collect()
}

/// A named process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Me {
    pub id: u64,
    pub cluster_id: String,
    pub disk: Disk,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What claims to have started so often and remembers one start.
    fn first_of(count: u64) -> Starts {
        Starts { count, recent: vec![7] }
    }

    #[test]
    fn a_history_lacks_what_its_copy_has_done() {
        let mut starts = Starts::default();
        starts.begin();
        let first = starts.last();
        let mut copy = starts.clone();
        assert!(copy.include(first));
        starts.begin();
        let second = starts.last();
        assert!(starts.include(first) && starts.include(second));
        assert!(!copy.include(second), "set back");
        copy.begin();
        assert!(!copy.include(second), "and started again");
        copy.begin();
        assert!(!copy.include(second) && !starts.include(copy.last()));
        for _ in 0..2 * STARTS_KEPT {
            starts.begin();
        }
        assert!(starts.include(second), "too long ago to tell");
        assert!(starts.recent.len() == STARTS_KEPT && starts.are_plausible() && first_of(1).are_plausible());
        assert!(!first_of(0).are_plausible() && !first_of(2).are_plausible());
        assert!(
            !first_of(u64::MAX).include(Start { number: 0, random: 0 })
                || !first_of(u64::MAX).are_plausible()
        );
    }

    #[test]
    fn an_init_is_unfinished_until_its_coordinator_has_all_identities() {
        let founding = |coordinator, identities: usize| Founding {
            members: vec!["a:1".into(), "b:2".into()],
            coordinator,
            lease: LeaseConfig::default(),
            terminated_keep_ms: 0,
            key_events_kept: 1,
            format_level: 1,
            admin_digest: None,
            identities: vec![DiskIdentity::random(); identities],
        };
        let named = |founding| Naming { cluster_id: "c".into(), member_id: 2, founding };
        assert!(named(Some(founding(2, 0))).is_unfinished_init());
        assert!(!named(Some(founding(2, 2))).is_unfinished_init());
        assert!(!named(Some(founding(1, 0))).is_unfinished_init());
        assert!(!named(None).is_unfinished_init());
        assert_eq!(founding(2, 0).coordinator_addr(), "b:2");
    }
}
