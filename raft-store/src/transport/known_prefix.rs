//! Spares a new leader the round trips in which openraft searches for the end of a follower's log.
//!
//! The search is binary and begins in the middle of the log, and nothing is committed before it ends. On a slow link that takes
//! seconds. But the leader knows most of the answers:
//!
//! - A follower's pulse says how far its log is committed and durable, and about where it ends.
//! - Its vote says where its log ends. The log is durable by then, and no earlier leader can change it any more.
//!
//! Only entries of earlier terms are taken as known. Raft commits none by counting who has them, so no commit rests on this.

use super::directory::Directory;
use crate::election::pulse::Pulse;
use crate::election::shared::Election;
use crate::raft::types::{LeaderId, LogEntry, LogId, Vote};
use openraft::RaftTypeConfig;
use openraft::raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult};

/// Removes the entries that `target` is known to have. Returns the response if that is known too, so that the request need not
/// be sent. Shared with the simulation.
pub fn skip_known<C>(
    request: &mut AppendEntriesRequest<C>,
    target: u64,
    election: &Election,
    directory: &Directory,
) -> Option<StreamAppendResult<C>>
where
    C: RaftTypeConfig<LeaderId = LeaderId, Vote = Vote, Entry = LogEntry>,
{
    let term = request.vote.leader_id.term;
    let Pulse { stable_index, last_log, .. } = election.pulse_of(target, term).unwrap_or_default();
    let end = directory.confirmations.log_of_voter(target, term);
    // The pulse may be out of date. A conflict that is none only makes the leader send entries again.
    if let (Some(prev), Some(end)) = (request.prev_log_id, end.or(last_log.map(Into::into)))
        && prev.index > end.index
        && !directory.has_acknowledged(target, term, prev.index)
    {
        return Some(Err(StreamAppendError::Conflict(prev)));
    }
    let is_known = |id: LogId| {
        let is_before_end = end.is_some_and(|end| id.leader_id == end.leader_id && id.index <= end.index);
        id.leader_id.term < term && (is_before_end || (1..=stable_index).contains(&id.index))
    };
    let known = request.entries.iter().rposition(|entry| is_known(entry.log_id))?;
    let last = request.entries.drain(..=known).next_back()?.log_id;
    request.prev_log_id = Some(last);
    // If it lacks them after all, it has lost them.
    directory.acknowledged(target, term, last.index);
    request.entries.is_empty().then_some(Ok(Some(last)))
}

#[cfg(test)]
mod tests {
    use super::super::empty_append_delay::tests::append;
    use super::*;
    use crate::election::timing::Timing;
    use crate::membership::naming::{Disk, DiskIdentity, Me, Starts};
    use crate::membership::standing::Standing;
    use crate::raft::encoding::WireLogId;

    struct Leader(Election, Directory);

    impl Leader {
        fn new() -> Self {
            let disk = Disk { identity: DiskIdentity::random(), starts: Starts::default() };
            let (me, standing) =
                (Me { id: 1, cluster_id: "c".into(), disk }, Standing::new(Default::default()));
            Self(Election::new(1, 1, Timing::from_ms(200), || 0), Directory::new(me, String::new(), standing))
        }

        /// The response to the entries of term 1 after `prev` up to `last`, sent in `term`, or else how many must be sent.
        fn probe(&self, term: u64, prev: u64, last: u64) -> Result<bool, usize> {
            let mut request = append(prev, last, 0);
            request.vote.leader_id.term = term;
            request.entries.iter_mut().for_each(|entry| entry.log_id.leader_id.term = 1);
            let response = skip_known(&mut request, 2, &self.0, &self.1);
            response.map(|response| response.is_ok()).ok_or(request.entries.len())
        }
    }

    #[test]
    fn a_pulse_speaks_only_for_earlier_terms_and_to_no_deposed_leader() {
        let leader = Leader::new();
        leader.0.respond(2, Pulse { term: 1, stable_index: 12, ..Pulse::default() });
        assert_eq!(
            [leader.probe(2, 0, 8), leader.probe(2, 8, 16), leader.probe(1, 0, 8)],
            [Ok(true), Err(4), Err(8)]
        );
        leader.0.respond(2, Pulse { term: 3, stable_index: 12, ..Pulse::default() });
        assert_eq!(leader.probe(2, 0, 8), Err(8));
    }

    #[test]
    fn a_probe_beyond_the_end_in_a_pulse_is_not_sent() {
        let leader = Leader::new();
        leader.0.respond(2, Pulse { last_log: Some(WireLogId { term: 1, index: 12 }), ..Pulse::default() });
        assert_eq!([leader.probe(2, 4, 12), leader.probe(2, 13, 21)], [Err(8), Ok(false)]);
    }

    #[test]
    fn a_vote_shows_the_end_of_a_log_until_more_is_acknowledged() {
        let leader = Leader::new();
        leader.1.confirmations.record_vote(2, 3, Some(WireLogId { term: 1, index: 12 }.into()));
        assert_eq!(
            [leader.probe(3, 4, 12), leader.probe(3, 12, 20), leader.probe(3, 13, 21)],
            [Ok(true), Err(8), Ok(false)]
        );
        assert_eq!(leader.probe(4, 4, 12), Err(8), "the vote was for another term");
        leader.1.acknowledged(2, 3, 13);
        assert_eq!(leader.probe(3, 13, 21), Err(8));
        leader.1.confirmations.record_vote(2, 5, Some(WireLogId { term: 2, index: 12 }.into()));
        assert_eq!(leader.probe(5, 4, 12), Err(8), "its log may differ");
    }
}
