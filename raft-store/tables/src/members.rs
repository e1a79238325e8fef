//! The ids of the cluster's members.

use crate::codec::OneVersion;
use crate::kv::{ReadState, Table};
use crate::row_keys;
use crate::state_error::StateError;
use crate::view::View;
use bincode::{Decode, Encode};

impl OneVersion for MemberIdsRecord {}

/// `meta/member_ids`: the members, and every member id that was ever used, those of removed members included. An id belongs
/// to one disk forever, so none is given out twice.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct MemberIdsRecord {
    /// Ranges, both ends included, in ascending order with a gap between them.
    ranges: Vec<(u64, u64)>,
    /// The members as of the last membership entry, learners included, in ascending order.
    members: Vec<u64>,
}

impl MemberIdsRecord {
    /// Whether the id was ever used.
    pub fn contains(&self, id: u64) -> bool {
        self.ranges.iter().any(|(first, last)| (*first..=*last).contains(&id))
    }

    /// The members as of the last membership entry.
    pub fn members(&self) -> &[u64] {
        &self.members
    }

    /// Sets the members. Their ids can never be given out again.
    pub fn set_members(&mut self, ids: impl IntoIterator<Item = u64>) {
        self.members = ids.into_iter().collect();
        self.members.sort_unstable();
        for at in 0..self.members.len() {
            self.insert(self.members[at]);
        }
    }

    /// Adds an id.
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

    /// The largest id that was ever used; 0 if none was.
    pub fn largest(&self) -> u64 {
        self.ranges.last().map_or(0, |(_, last)| *last)
    }

    /// How many ranges there are; at most [`crate::MEMBER_ID_RANGES_MAX`], which the leader keeps.
    pub fn ranges(&self) -> &[(u64, u64)] {
        &self.ranges
    }
}

impl<R: ReadState> View<R> {
    pub fn member_ids(&self) -> Result<MemberIdsRecord, StateError> {
        Ok(self.read(Table::Meta, row_keys::MEMBER_IDS)?.unwrap_or_default())
    }
}
