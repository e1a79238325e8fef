use crate::codec::OneVersion;
use crate::kv::{ReadState, Table};
use crate::row_keys;
use crate::state_error::StateError;
use crate::view::View;
use bincode::{Decode, Encode};

impl OneVersion for MemberIdsRecord {}

/// `meta/member_ids`: the current members, and every id that was ever used, so that none is reused.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct MemberIdsRecord {
    /// The ids ever used, as inclusive ranges that are sorted and not adjacent.
    ranges: Vec<(u64, u64)>,
    /// The members as of the last membership entry, learners included, in ascending order.
    members: Vec<u64>,
}

impl MemberIdsRecord {
    pub fn contains(&self, id: u64) -> bool {
        self.ranges.iter().any(|(first, last)| (*first..=*last).contains(&id))
    }

    pub fn members(&self) -> &[u64] {
        &self.members
    }

    /// Sets the current members, and marks their ids as used.
    pub fn set_members(&mut self, ids: impl IntoIterator<Item = u64>) {
        self.members = ids.into_iter().collect();
        self.members.sort_unstable();
        for at in 0..self.members.len() {
            self.insert(self.members[at]);
        }
    }

    pub fn insert(&mut self, id: u64) {
        if self.contains(id) {
            return;
        }
        let at = self.ranges.partition_point(|(first, _)| *first < id);
        self.ranges.insert(at, (id, id));
        self.ranges.dedup_by(|next, before| {
            let touches = before.1.checked_add(1) == Some(next.0);
            if touches {
                before.1 = next.1;
            }
            touches
        });
    }

    pub fn largest(&self) -> u64 {
        self.ranges.last().map_or(0, |(_, last)| *last)
    }

    /// Returns the ranges of used ids. The leader allows at most [`crate::MEMBER_ID_RANGES_MAX`] ranges.
    pub fn ranges(&self) -> &[(u64, u64)] {
        &self.ranges
    }
}

impl<R: ReadState> View<R> {
    pub fn member_ids(&self) -> Result<MemberIdsRecord, StateError> {
        Ok(self.read(Table::Meta, row_keys::MEMBER_IDS)?.unwrap_or_default())
    }
}
