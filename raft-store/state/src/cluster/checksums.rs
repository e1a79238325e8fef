//! Compares the replicas' checksums (invariant 6). `raft-store` collects them and acts on the verdict.
//!
//! Only values at equal log indexes are compared, so a lagging replica has no value rather than a wrong one.
//! Each checksum includes the previous one, so replicas that differ at one index differ at all later ones.
//! Therefore the later values of a member that differs from a majority are ignored, and agreement with a
//! majority settles every earlier index.

use std::collections::{BTreeMap, BTreeSet};

/// Published checksums of one replica: log index → value.
pub type Published = BTreeMap<u64, u64>;

/// The checksums that one replica has collected, and the membership to judge them by.
#[derive(Debug, Clone, Copy)]
pub struct ChecksumReports<'a> {
    pub me: u64,
    /// The applied voter set, or two sets during a joint membership, which both need a majority.
    pub voters: &'a [BTreeSet<u64>],
    pub own: &'a Published,
    /// The latest checksums of the other members, including learners.
    pub others: &'a BTreeMap<u64, Published>,
}

/// A replica's conclusion after comparing its state checksums with those of the other members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// Too few checksums are known for a verdict, and none of them conflict.
    Waiting,
    /// This replica agrees with a majority at `index`, the newest index that can be judged.
    Agrees { index: u64 },
    /// The voters' checksums differ and none has a majority, but the missing ones could still make one.
    Undecided {
        index: u64,
        /// Pairs of member id and checksum, sorted by id.
        values: Vec<(u64, u64)>,
        missing: Vec<u64>,
    },
    /// A majority of the voters has a different checksum than this replica.
    Minority { index: u64, own: u64, majority: u64 },
    /// The voters' checksums differ, and none can get a majority, whatever the missing ones are.
    Split {
        index: u64,
        /// Pairs of member id and checksum, sorted by id.
        values: Vec<(u64, u64)>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comparison {
    pub verdict: Verdict,
    /// Other members whose value differs from that of a majority.
    pub differing: BTreeSet<u64>,
    /// The newest index at which this replica agrees with a majority. Its state is correct up to there.
    pub agreed: Option<u64>,
}

fn is_majority(voters: &[BTreeSet<u64>], of: impl Fn(&u64) -> bool) -> bool {
    voters.iter().all(|set| set.iter().filter(|id| of(id)).count() * 2 > set.len())
}

/// Compares this replica's values with all others, from the oldest index to the newest.
pub fn compare(known: &ChecksumReports<'_>) -> Comparison {
    let mut differing = BTreeSet::new();
    if known.voters.is_empty() || known.voters.iter().any(BTreeSet::is_empty) {
        return Comparison { verdict: Verdict::Waiting, differing, agreed: None };
    }
    let mut agreed = None;
    let mut contested: Vec<Verdict> = Vec::new();
    for (&index, &own) in known.own {
        let value_of = |id: u64| match id {
            id if id == known.me => Some(own),
            id => known.others.get(&id).and_then(|published| published.get(&index).copied()),
        };
        let (mut holders, mut missing) = (BTreeMap::<u64, BTreeSet<u64>>::new(), BTreeSet::new());
        let all: BTreeSet<u64> = known.voters.iter().flatten().copied().collect();
        for id in all.difference(&differing) {
            match value_of(*id) {
                Some(value) => holders.entry(value).or_default().insert(*id),
                None => missing.insert(*id),
            };
        }
        let majority = holders.iter().find(|(_, ids)| is_majority(known.voters, |id| ids.contains(id)));
        match majority.map(|(value, _)| *value) {
            Some(majority) if majority != own => {
                return Comparison { verdict: Verdict::Minority { index, own, majority }, differing, agreed };
            }
            Some(majority) => {
                agreed = Some(index);
                contested.clear();
                let others = known.others.keys().copied().filter(|id| *id != known.me);
                differing.extend(others.filter(|id| value_of(*id).is_some_and(|value| value != majority)));
            }
            None if holders.len() > 1 => contested.push(judge(known.voters, index, &holders, &missing)),
            None => {}
        }
    }
    let verdict = match (contested.into_iter().max_by_key(weight), agreed) {
        (Some(contested), _) => contested,
        (None, Some(index)) => Verdict::Agrees { index },
        (None, None) => Verdict::Waiting,
    };
    Comparison { verdict, differing, agreed }
}

/// Judges a log index at which no checksum has a majority: `Undecided` if `missing` voters could form one.
fn judge(
    voters: &[BTreeSet<u64>],
    index: u64,
    holders: &BTreeMap<u64, BTreeSet<u64>>,
    missing: &BTreeSet<u64>,
) -> Verdict {
    let mut values: Vec<(u64, u64)> =
        holders.iter().flat_map(|(value, ids)| ids.iter().map(|id| (*id, *value))).collect();
    values.sort_unstable();
    let no_one = BTreeSet::new();
    let can_win = |ids: &BTreeSet<u64>| is_majority(voters, |id| ids.contains(id) || missing.contains(id));
    if holders.values().chain([&no_one]).any(can_win) {
        Verdict::Undecided { index, values, missing: missing.iter().copied().collect() }
    } else {
        Verdict::Split { index, values }
    }
}

/// Ranks the log indexes whose checksums differ; the operator is shown the highest. `Split` ranks above
/// `Undecided`. Ties go to the multiple of the higher power of two, as replicas keep its checksum longer.
fn weight(contested: &Verdict) -> (bool, u32, u64) {
    match contested {
        Verdict::Split { index, .. } => (true, index.trailing_zeros(), *index),
        Verdict::Undecided { index, .. } => (false, index.trailing_zeros(), *index),
        _ => (false, 0, 0),
    }
}

pub fn show_value(value: u64) -> String {
    format!("{value:016x}")
}

pub fn show_values(values: &[(u64, u64)]) -> String {
    let shown: Vec<String> =
        values.iter().map(|(member, value)| format!("member {member} has {}", show_value(*value))).collect();
    shown.join(", ")
}

#[cfg(test)]
mod tests;
