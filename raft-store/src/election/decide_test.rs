use super::decide::{Action, Decider, Own, Voters};
use super::explain::no_leader;
use super::failure_detector::{Link, Links};
use super::pulse::{Pulse, Role};
use super::timing::Timing;
use crate::raft::encoding::WireLogId;
use std::time::Duration;

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn log(index: u64) -> Option<WireLogId> {
    Some(WireLogId { term: 1, index })
}

/// Member 2 in term 1, whose log ends at 9.
struct Member {
    decider: Decider,
    own: Own,
    links: Links,
    now: Duration,
}

impl Member {
    /// A second after its start, without links.
    fn of(voters: &[&[u64]]) -> Self {
        let voters = Voters(voters.iter().map(|set| set.iter().copied().collect()).collect());
        let own = Own {
            id: 2,
            term: 1,
            last_log: log(9),
            committed: 9,
            voters,
            is_voter: true,
            is_fit: true,
            ..Own::default()
        };
        let mut decider = Decider::new(Timing(ms(200)));
        decider.decide(ms(0), &own, &Links::new());
        Self { decider, own, links: Links::new(), now: ms(1_000) }
    }

    /// The leader of three, so far from two followers that are a millisecond apart.
    fn leading(round_trip: u64) -> Self {
        let mut member = Self::of(&[&[1, 2, 3]]);
        (member.own.is_elected, member.own.acknowledged) = (true, Some(ms(1)));
        member.own.matched = [(1, 9), (3, 9)].into();
        member.link(1, Role::Following, round_trip);
        member.link(3, Role::Following, round_trip);
        member
    }

    fn link(&mut self, id: u64, role: Role, round_trip: u64) -> &mut Pulse {
        let (last_log, quorum) = (log(9), Some(ms(1)));
        let pulse = Pulse { term: 1, role, may_lead: true, last_log, quorum, reach: 3, ..Pulse::default() };
        let link = Link { pulse, round_trip: ms(round_trip), latest: ms(round_trip), is_narrow: false };
        &mut self.links.entry(id).insert_entry(link).into_mut().pulse
    }

    fn narrow(&mut self, ids: &[u64]) {
        self.links.iter_mut().for_each(|(id, link)| link.is_narrow = ids.contains(id));
    }

    fn usable(&self) -> Links {
        self.own.voters.usable(self.own.id, self.links.clone())
    }

    fn pulse(&mut self) -> Pulse {
        self.decider.decide(self.now, &self.own, &self.usable()).pulse
    }

    /// What it does first within a minute, beyond heartbeats, and after how many milliseconds.
    fn acts(&mut self) -> Option<(Action, u64)> {
        (0..60_000).step_by(10).find_map(|after| {
            let action = self.decider.decide(self.now, &self.own, &self.usable()).action;
            self.now += ms(10);
            Some((action.filter(|action| *action != Action::Heartbeat)?, after))
        })
    }
}

#[test]
fn a_member_stands_once_a_majority_of_each_set_is_free() {
    let mut member = Member::of(&[&[1, 2, 3], &[2, 3, 4, 5]]);
    member.link(3, Role::Free, 1);
    member.link(4, Role::Following, 1);
    member.link(6, Role::Free, 1);
    assert_eq!(member.acts(), None);
    member.link(4, Role::Free, 1).last_log = log(10);
    assert_eq!(member.acts(), None, "4 would refuse");
    member.link(4, Role::Free, 1);
    assert_eq!(member.acts(), Some((Action::Stand, 0)));
}

#[test]
fn a_better_claim_delays_a_member_but_not_forever() {
    let mut member = Member::of(&[&[1, 2, 3]]);
    member.link(1, Role::Free, 10);
    assert_eq!(member.acts(), Some((Action::Stand, 110)));
    let mut member = Member::of(&[&[1, 2, 3]]);
    member.link(1, Role::Free, 10).may_lead = false;
    assert_eq!(member.acts(), Some((Action::Stand, 0)));
}

#[test]
fn a_candidate_that_has_failed_lets_others_stand() {
    let mut member = Member::of(&[&[1, 2, 3]]);
    member.link(3, Role::Free, 500).quorum = Some(ms(500));
    assert_eq!(member.acts(), Some((Action::Stand, 0)));
    assert!(member.pulse().may_lead, "its rivals must wait for it");
    member.now += ms(700);
    let pulse = member.pulse();
    assert_eq!((pulse.role, pulse.may_lead), (Role::Free, false));
    assert_eq!(member.acts(), Some((Action::Stand, 690)));
}

#[test]
fn a_leader_gives_way_without_a_quorum_and_resumes_with_one() {
    let mut leader = Member::leading(1);
    leader.own.acknowledged = Some(ms(2_001));
    assert_eq!(leader.pulse().role, Role::Free, "linked, but nothing is acknowledged");
    leader.own.acknowledged = Some(ms(1));
    leader.links.clear();
    let decision = leader.decider.decide(leader.now, &leader.own, &leader.links);
    assert_eq!((decision.pulse.role, decision.leader, decision.action), (Role::Free, None, None));
    leader.link(1, Role::Free, 1);
    assert_eq!(leader.pulse().role, Role::Leading);
}

#[test]
fn a_leader_that_commits_nothing_gives_way_unless_a_voter_catches_up() {
    let mut leader = Member::leading(1);
    leader.own.last_log = log(10);
    let mut role_after = |change: fn(&mut Own)| {
        change(&mut leader.own);
        leader.pulse();
        leader.now += ms(2_011);
        leader.pulse().role
    };
    assert_eq!(role_after(|_| ()), Role::Free);
    assert_eq!(role_after(|own| own.purged = 10), Role::Leading);
    assert_eq!(role_after(|own| (own.purged, own.committed) = (0, 10)), Role::Leading);
}

#[test]
fn long_round_trips_buy_a_leader_time_for_a_commit_only_if_no_voter_is_far_faster() {
    for (their_quorum, role) in [(1, Role::Free), (400, Role::Leading)] {
        let mut leader = Member::leading(400);
        leader.links.values_mut().for_each(|link| link.pulse.quorum = Some(ms(their_quorum)));
        leader.own.last_log = log(10);
        leader.pulse();
        leader.now += ms(2_011);
        assert_eq!(leader.pulse().role, role);
    }
}

#[test]
fn a_leader_behind_narrow_links_gives_way_unless_all_voters_need_them() {
    let mut leader = Member::leading(1);
    leader.narrow(&[1, 3]);
    assert_eq!(leader.pulse().role, Role::Free);
    let over_narrow = Some(Timing(ms(200)).response());
    leader.links.values_mut().for_each(|link| (link.pulse.quorum, link.pulse.reach) = (over_narrow, 0));
    // A learner that reaches all voters well cannot lead.
    leader.link(4, Role::Following, 1);
    let pulse = leader.pulse();
    assert_eq!((pulse.role, pulse.quorum, leader.acts()), (Role::Leading, over_narrow, None));
}

#[test]
fn a_member_behind_narrow_links_neither_follows_nor_stands() {
    let mut member = Member::of(&[&[1, 2, 3]]);
    member.link(1, Role::Leading, 1);
    member.link(3, Role::Free, 1);
    member.narrow(&[1, 3]);
    assert_eq!((member.acts(), member.pulse().role), (None, Role::Free));
    let why = no_leader(2, &member.own.voters, &member.links);
    assert_eq!(why.cause, "no_majority");
    assert!(why.detail.ends_with("member 3 responds, but large messages do not get through"));
}

#[test]
fn a_leader_that_is_starved_of_cpu_hands_over() {
    let mut leader = Member::leading(150);
    let hands_over = (0..20).any(|_| {
        leader.now += ms(300);
        leader.decider.stalled(leader.now);
        leader.decider.decide(leader.now, &leader.own, &leader.links).action != Some(Action::Heartbeat)
    });
    assert!(hands_over);
}

#[test]
fn an_unfit_leader_gives_way_only_to_a_fit_voter() {
    let mut leader = Member::leading(1);
    leader.own.is_fit = false;
    assert_eq!(leader.pulse().role, Role::Free);
    leader.links.values_mut().for_each(|link| link.pulse.may_lead = false);
    assert_eq!(leader.pulse().role, Role::Leading);
}

#[test]
fn a_far_slower_leader_hands_over_to_a_voter_that_keeps_up() {
    assert_eq!(Member::leading(40).acts(), None);
    let mut all_far = Member::leading(500);
    all_far.links.values_mut().for_each(|link| link.pulse.quorum = Some(ms(400)));
    assert_eq!(all_far.acts(), None);
    let mut slow = Member::leading(70);
    slow.own.matched.insert(3, 8);
    let hand_over = Action::HandOver { to: 1, is_faster: true };
    assert_eq!(slow.acts(), Some((hand_over, 3_000)));
    assert_eq!(slow.acts(), Some((hand_over, 29_990)), "it was not taken up");
}

#[test]
fn a_leader_hands_over_to_the_bridge() {
    let mut leader = Member::leading(1);
    leader.links.remove(&3);
    assert_eq!(leader.acts(), Some((Action::HandOver { to: 1, is_faster: false }, 3_000)));
}

#[test]
fn slowness_that_follows_the_leadership_does_not_pass_it_around() {
    for (as_follower, was_slow) in [(1, true), (70, false)] {
        let mut member = Member::leading(70);
        member.acts();
        member.own.is_elected = false;
        member.link(1, Role::Leading, as_follower);
        assert_eq!((member.acts(), member.pulse().was_slow), (None, was_slow));
    }
    let mut next = Member::leading(70);
    next.links.values_mut().for_each(|link| link.pulse.was_slow = true);
    assert_eq!(next.acts(), None);
}

#[test]
fn the_cause_of_no_leader_names_who_responds_and_how_fast() {
    let mut member = Member::of(&[&[1, 2, 3]]);
    let why = |member: &Member| no_leader(2, &member.own.voters, &member.links);
    assert_eq!(why(&member).cause, "no_majority");
    member.link(3, Role::Free, 900);
    assert_eq!(why(&member).cause, "slow_majority");
    assert!(why(&member).detail.ends_with("member 1 does not respond; member 3 responds in 900.0 ms"));
    member.link(3, Role::Following, 1);
    assert!(why(&member).detail.contains("cannot reach the leader that others follow"));
}
