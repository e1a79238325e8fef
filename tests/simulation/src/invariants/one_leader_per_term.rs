//! One leader per term: what Raft promises, and what a member that has forgotten its vote breaks first.

use std::collections::BTreeMap;

#[derive(Default)]
pub struct OneLeaderPerTerm {
    leaders: BTreeMap<u64, u64>,
}

impl OneLeaderPerTerm {
    pub fn leads(&mut self, term: u64, member: u64) -> Result<(), String> {
        match *self.leaders.entry(term).or_insert(member) {
            first if first == member => Ok(()),
            first => Err(format!("members {first} and {member} both lead term {term}")),
        }
    }

    /// The newest term that has a leader, and that leader.
    pub fn newest(&self) -> Option<(u64, u64)> {
        self.leaders.last_key_value().map(|(term, member)| (*term, *member))
    }

    /// How often another member has become the leader.
    pub fn changes(&self) -> u64 {
        let leaders = self.leaders.values();
        leaders.clone().zip(leaders.skip(1)).filter(|(before, after)| before != after).count() as u64
    }

    pub fn terms(&self) -> u64 {
        self.leaders.len() as u64
    }
}
