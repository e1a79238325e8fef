//! Spares a new leader the round trips in which openraft searches for the end of a follower's log.
//!
//! openraft streams no entries to a follower until a probe has found where their logs match. A failed probe
//! starts a binary search, which takes seconds on a slow link. But the leader can predict most responses:
//!
//! - A follower's pulse says how far its log is committed and durable, and roughly where it ends.
//! - A follower's vote says where its log ends. That log is durable, and no earlier leader can change it.
//!
//! Only entries of earlier terms are assumed to match, and Raft never commits those by counting replicas.
//! openraft takes these predicted responses as proof of leadership, so reads need [`super::confirmations`].

use super::endpoint::Endpoint;
use crate::election::pulse::Pulse;
use crate::election::shared::Election;
use crate::raft::types::{LeaderId, LogEntry, LogId, Vote};
use openraft::RaftTypeConfig;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, ConflictHint};

/// Predicts `target`'s response to all or part of an append, if possible, so that part need not be sent.
pub fn predicted_response<C>(
    request: &AppendEntriesRequest<C>,
    target: u64,
    election: &Election,
    endpoint: &Endpoint,
) -> Option<AppendResult<C>>
where
    C: RaftTypeConfig<LeaderId = LeaderId, Vote = Vote, Entry = LogEntry>,
{
    let term = request.vote.leader_id.term;
    let Pulse { stable_index, last_log, .. } = election.pulse_of(target, term).unwrap_or_default();
    let end = endpoint.confirmations.log_of_voter(target, term);
    let has_acknowledged = |index: u64| endpoint.contacts.has_acknowledged(target, term, index);
    let prev: Option<LogId> = request.prev_log_id.filter(|prev| !has_acknowledged(prev.index));
    // Predict a conflict if the append starts past the follower's log. A wrong guess only resends entries.
    if let Some(end) = end.or(last_log.map(Into::into))
        && let Some(log_id) = prev.filter(|prev| *prev > end || prev.index > end.index)
        && !has_acknowledged(end.index + 1)
    {
        return Some(Err(AppendError::Conflict { log_id, hint: Some(ConflictHint::new(vec![end])) }));
    }
    let is_known = |id: LogId| {
        let is_before_end = end.is_some_and(|end| id.leader_id == end.leader_id && id.index <= end.index);
        id.leader_id.term < term && (is_before_end || (1..=stable_index).contains(&id.index))
    };
    let last =
        prev.into_iter().chain(request.entries.iter().map(|entry| entry.log_id)).rfind(|id| is_known(*id))?;
    // The follower is known to have the entries up to `last`, so they are not sent. Record them as
    // acknowledged, so that it is reported as having lost data if it later lacks them.
    endpoint.contacts.acknowledged(target, term, last.index);
    Some(Ok(Some(last)))
}

#[cfg(test)]
mod tests {
    use super::super::empty_append_delay::tests::append;
    use super::*;
    use crate::cluster_view::membership::MembershipView;
    use crate::election::timing::Timing;
    use crate::identity::naming::{Disk, DiskIdentity, Me, Starts};
    use crate::raft::encoding::WireLogId;

    struct Leader(Election, Endpoint);

    impl Leader {
        fn new() -> Self {
            let disk = Disk { identity: DiskIdentity::random(), starts: Starts::default() };
            let me = Me { id: 1, cluster_id: "c".into(), disk };
            let membership = MembershipView::new(Default::default());
            Self(
                Election::new(1, 1, Timing::from_ms(200), || 0),
                Endpoint::new(me, String::new(), membership),
            )
        }

        /// What is known of the entries of term 1 after `prev` up to `last`, sent in `term`.
        fn probe(&self, term: u64, prev: u64, last: u64) -> ProbeResult {
            let mut request = append(prev, last, 0);
            request.vote.leader_id.term = term;
            request.prev_log_id = Some(WireLogId { term: 1, index: prev }.into());
            request.entries.iter_mut().for_each(|entry| entry.log_id.leader_id.term = 1);
            match predicted_response(&request, 2, &self.0, &self.1) {
                Some(Ok(Some(id))) => Has(id.index),
                Some(Err(AppendError::Conflict { hint: Some(hint), .. })) => EndsAt(hint.log_ids[0].index),
                _ => Nothing,
            }
        }
    }

    #[derive(Debug, PartialEq)]
    enum ProbeResult {
        Has(u64),
        EndsAt(u64),
        Nothing,
    }
    use ProbeResult::{EndsAt, Has, Nothing};

    #[test]
    fn a_pulse_speaks_only_for_earlier_terms_and_to_no_deposed_leader() {
        let leader = Leader::new();
        leader.0.respond(2, Pulse { term: 1, stable_index: 12, ..Pulse::default() });
        assert_eq!(
            [leader.probe(2, 0, 8), leader.probe(2, 8, 16), leader.probe(1, 0, 8)],
            [Has(8), Has(12), Nothing]
        );
        leader.0.respond(2, Pulse { term: 3, stable_index: 12, ..Pulse::default() });
        assert_eq!(leader.probe(2, 0, 8), Nothing);
    }

    #[test]
    fn a_probe_beyond_the_end_in_a_pulse_is_not_sent() {
        let leader = Leader::new();
        leader.0.respond(2, Pulse { last_log: Some(WireLogId { term: 1, index: 12 }), ..Pulse::default() });
        assert_eq!([leader.probe(2, 4, 12), leader.probe(2, 30, 38)], [Nothing, EndsAt(12)]);
    }

    #[test]
    fn a_vote_ends_the_search_without_a_round_trip() {
        let leader = Leader::new();
        leader.1.confirmations.record_vote(2, 3, Some(WireLogId { term: 1, index: 12 }.into()));
        assert_eq!(
            [leader.probe(3, 30, 31), leader.probe(3, 12, 20), leader.probe(3, 12, 90)],
            [EndsAt(12), Has(12), Nothing]
        );
        assert_eq!(leader.probe(4, 4, 12), Nothing, "the vote was for another term");
        leader.1.contacts.acknowledged(2, 3, 13);
        assert_eq!(leader.probe(3, 20, 28), Nothing, "its log has grown since");
        leader.1.confirmations.record_vote(2, 5, Some(WireLogId { term: 2, index: 12 }.into()));
        assert_eq!(
            [leader.probe(5, 20, 28), leader.probe(5, 4, 12)],
            [EndsAt(12), Nothing],
            "its log may differ"
        );
        leader.1.confirmations.record_vote(2, 6, Some(WireLogId { term: 0, index: 40 }.into()));
        assert_eq!(leader.probe(6, 20, 28), EndsAt(40), "its log is longer, but of an earlier term");
    }
}
