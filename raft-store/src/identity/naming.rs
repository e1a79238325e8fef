//! A member's identity. It is stored, not configured, because an id belongs to the disk with the votes.
//!
//! ```text
//!   new data directory ──first start──▶ waiting ──Bind, synced──▶ named ──▶ a member while the disk lives
//!                                      (identity)              (cluster id, member id)
//! ```
//!
//! `Bind` is the peer request that assigns the ids. The identity is in the log's database with the vote and
//! the entries, so all are lost together. A process that starts on an emptied disk waits for a new member id,
//! so the cluster does not expect it to have the vote and the entries that the old id acknowledged.

use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use holdfast_types::LeaseConfig;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;

impl OneVersion for DiskIdentity {}
impl OneVersion for Starts {}
impl OneVersion for Naming {}

/// Most members of a cluster, including learners.
pub const MEMBERS_MAX: usize = 15;
/// Most current and former members about which a replica keeps information.
pub const PEERS_KNOWN_MAX: usize = 1024;
const CLUSTER_ID_BYTES_MAX: usize = 64;
/// The maximum length of a secret's digest: SHA-256 in hexadecimal.
const DIGEST_BYTES_MAX: usize = 64;
/// The largest member id, chosen to be exact as a JSON number.
pub const MEMBER_ID_MAX: u64 = (1 << 53) - 1;
/// The ids that an operator may choose. The range leaves room for ids that the leader assigns later.
pub const CHOSEN_IDS: RangeInclusive<u64> = 1..=1 << 52;

/// Marks the element of [`Founding::members`] that is not a member, but the cluster's longest allowed ttl.
const MAX_TTL_ENTRY: &str = "max-ttl=";

/// Inserts `peer` unless `map` has [`PEERS_KNOWN_MAX`] others, so that made-up ids cannot exhaust memory.
pub fn insert_bounded<K: Ord, V>(map: &mut BTreeMap<K, V>, peer: K, value: V) {
    if map.len() < PEERS_KNOWN_MAX || map.contains_key(&peer) {
        map.insert(peer, value);
    }
}

/// A random id that is stored when the log's database is created, and lost only with that database.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct DiskIdentity(u128);

impl DiskIdentity {
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// Returns a fixed identity, so that a simulation is reproducible from its seed.
    pub const fn given(number: u128) -> Self {
        Self(number)
    }

    pub fn differs(self, other: Self) -> bool {
        self != other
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

/// How many recent process starts a disk remembers. Every handshake carries them (8 KiB). A peer that has
/// missed more starts than this cannot detect a copied disk.
pub const STARTS_KEPT: usize = 1024;

/// A disk's history of process starts, each with a random number. It detects a copied or rolled-back
/// directory, which lacks the other copy's later starts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Starts {
    count: u64,
    /// The random number drawn at each of the last [`STARTS_KEPT`] process starts, oldest first.
    recent: Vec<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Start {
    /// The sequence number of this process start on its disk, from 1.
    pub number: u64,
    pub random: u64,
}

impl Starts {
    pub fn begin(&mut self) {
        self.count = self.count.saturating_add(1);
        self.recent.push(rand::random());
        let excess = self.recent.len().saturating_sub(STARTS_KEPT);
        self.recent.drain(..excess);
    }

    pub fn last(&self) -> Start {
        Start { number: self.count, random: self.recent.last().copied().unwrap_or(0) }
    }

    pub fn are_plausible(&self) -> bool {
        let known = self.recent.len() as u64;
        (1..=STARTS_KEPT as u64).contains(&known) && known == self.count.min(STARTS_KEPT as u64)
    }

    /// Returns whether `start` is part of this history. A start too old to be remembered counts as included.
    pub fn include(&self, start: Start) -> bool {
        let Some(back) = self.count.checked_sub(start.number) else { return false };
        let position =
            usize::try_from(back).ok().and_then(|back| self.recent.len().checked_sub(back.checked_add(1)?));
        position.is_none_or(|position| self.recent[position] == start.random)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    pub identity: DiskIdentity,
    /// The history of process starts on this disk, ending with the current one.
    pub starts: Starts,
}

/// The cluster id and member id that are assigned to a disk. They never change. The only later update is that
/// the member that coordinates `cluster init` adds the members' disk identities to `founding`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Naming {
    pub cluster_id: String,
    pub member_id: u64,
    /// The arguments of `cluster init`, if this is a founding member.
    pub founding: Option<Founding>,
}

/// The arguments of `cluster init`. Every founding member stores them, so that any can be the first leader.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Founding {
    /// The initial members as `[ID=]HOST:PORT`, optionally followed by the longest ttl as `max-ttl=<N>ms`.
    pub members: Vec<String>,
    /// The id of the member that received `cluster init`. Only this member writes the initial membership.
    pub coordinator: u64,
    pub lease: LeaseConfig,
    /// How long terminated backends are kept, in milliseconds of cluster time.
    pub terminated_keep_ms: u64,
    pub key_events_kept: u32,
    pub format_level: u32,
    /// SHA-256 of the secret of the first access token, hexadecimal; `None` if the operator gave none.
    pub admin_digest: Option<String>,
    /// The disk identities in the order of `members`, once all have responded. Only the coordinator stores
    /// them, and it writes the initial membership from them.
    pub identities: Vec<DiskIdentity>,
}

impl Naming {
    /// Returns whether this disk coordinates a `cluster init` that some members have not responded to yet.
    pub fn is_unfinished_init(&self) -> bool {
        self.founding
            .as_ref()
            .is_some_and(|founding| founding.coordinator == self.member_id && founding.identities.is_empty())
    }

    /// Validates a cluster id and member id that another process has sent. Rejects them if they make this
    /// process the coordinator of `cluster init`, since only the process that received the command can be.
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

    pub fn is_same_member(&self, other: &Self) -> bool {
        self.cluster_id == other.cluster_id && self.member_id == other.member_id
    }
}

impl Founding {
    /// Returns the new cluster's longest allowed ttl, if one above the default ttl was given.
    pub fn max_ttl_ms(&self) -> Option<u64> {
        self.members.last()?.strip_prefix(MAX_TTL_ENTRY)?.strip_suffix("ms")?.parse().ok()
    }

    pub fn coordinator_addr(&self) -> &str {
        let coordinator = founders(&self.members).find(|(id, _)| *id == self.coordinator);
        coordinator.map_or("an unknown address", |(_, addr)| addr)
    }
}

/// Parses the founding members into ids and addresses. An entry is `HOST:PORT`, with its position from 1 as
/// the id, or `ID=HOST:PORT`. The id is part of the string because the peers' greeting cannot gain a field.
pub fn founders(members: &[String]) -> impl Iterator<Item = (u64, &str)> {
    (1..).zip(members).filter(|(_, entry)| !entry.starts_with(MAX_TTL_ENTRY)).map(|(position, member)| {
        let chosen = member.split_once('=').and_then(|(id, addr)| Some((id.parse().ok()?, addr)));
        chosen.unwrap_or((position, member))
    })
}

/// Returns `members` with the longest allowed ttl, if any, appended as `max-ttl=<N>ms`. The ttl travels in
/// this list because the handshake between peers cannot gain a field.
pub fn with_max_ttl(members: &[String], max_ttl_ms: Option<u64>) -> Vec<String> {
    members.iter().cloned().chain(max_ttl_ms.map(|ms| format!("{MAX_TTL_ENTRY}{ms}ms"))).collect()
}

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
