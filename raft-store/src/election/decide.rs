//! Decides a member's role, and when it stands for election or hands over. No IO; times count from boot.

use super::failure_detector::{Link, Links};
use super::pulse::{Pulse, Role};
use super::timing::{NEAR, Timing};
use crate::raft::encoding::WireLogId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A member that reaches a quorum within this time never counts as slow.
const SLOW: Duration = Duration::from_millis(50);
/// A member counts as slow if it needs this many times as long as another to reach a quorum.
const SLOW_FACTOR: u32 = 4;
/// The longest round trip at which a leader counts a peer as reachable. Other members use the shorter
/// [`NEAR`]; the margin keeps leadership from flapping.
const NEAR_FOR_LEADER: Duration = Duration::from_secs(1);
/// How long an ex-leader that was slow only under load is not chosen as a faster replacement for the leader.
const SLOW_LEADER_COOLDOWN: Duration = Duration::from_secs(3_600);
/// Failed elections lengthen the wait for the next result, to allow for slow disks. This caps the factor.
const TIMEOUT_FACTOR_MAX: u32 = 4;
/// The cooldown after a failed hand-over, in multiples of [`Timing::steady`]. Each attempt pauses writes.
const HAND_OVER_COOLDOWN: u32 = 10;

/// The voter sets, each of which must have a majority in a quorum. A joint membership has two.
#[derive(Debug, Clone, Default)]
pub struct Voters(pub Vec<BTreeSet<u64>>);

impl Voters {
    pub fn contains(&self, id: u64) -> bool {
        self.0.iter().any(|set| set.contains(&id))
    }

    pub fn is_quorum(&self, counts: impl Fn(u64) -> bool) -> bool {
        let is_majority = |set: &BTreeSet<u64>| 2 * set.iter().filter(|id| counts(**id)).count() > set.len();
        !self.0.is_empty() && self.0.iter().all(is_majority)
    }

    /// Returns the round-trip time within which member `me` reaches a quorum, if it does.
    pub fn round_trip(&self, me: u64, links: &Links) -> Option<Duration> {
        self.round_trip_over(me, links, |_| true)
    }

    fn round_trip_over(&self, me: u64, links: &Links, counts: fn(&Link) -> bool) -> Option<Duration> {
        let suffices = |limit: &Duration| {
            let is_within = |link: &Link| counts(link) && link.round_trip <= *limit;
            self.is_quorum(|id| id == me || links.get(&id).is_some_and(is_within))
        };
        links.values().map(|link| link.round_trip).chain([Duration::ZERO]).filter(suffices).min()
    }

    /// Like [`Self::round_trip`], but ignores narrow links, which pass only small messages.
    fn wide_round_trip(&self, me: u64, links: &Links) -> Option<Duration> {
        self.round_trip_over(me, links, |link| !link.is_narrow)
    }

    /// Returns `links` without the narrow ones, which pass only small messages. Keeps all links if no voter
    /// has a fast connection to a quorum without narrow links.
    pub fn usable(&self, me: u64, mut links: Links) -> Links {
        let others = links.iter().map(|(id, link)| (*id, link.pulse.quorum));
        let mut quorums = others.chain([(me, self.wide_round_trip(me, &links))]);
        if quorums.any(|(id, quorum)| self.contains(id) && quorum.is_some_and(|quorum| quorum <= NEAR)) {
            links.retain(|_, link| !link.is_narrow);
        }
        links
    }
}

/// A member's own Raft state, as input to a decision.
#[derive(Debug, Clone, Default)]
pub struct Own {
    pub id: u64,
    pub term: u64,
    /// Whether Raft has elected this member in this term.
    pub is_elected: bool,
    /// On a leader, the time since it sent the newest append that a quorum has acknowledged, if any.
    pub acknowledged: Option<Duration>,
    /// On a leader, the index up to which each member's log matches.
    pub matched: BTreeMap<u64, u64>,
    pub last_log: Option<WireLogId>,
    pub committed: u64,
    /// The index up to which the log is purged. A member whose log ends earlier needs a snapshot.
    pub purged: u64,
    pub voters: Voters,
    /// Whether this member is a voter in the effective or the committed membership.
    pub is_voter: bool,
    /// Whether this member's disk and state are healthy enough to lead.
    pub is_fit: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Send a heartbeat each interval. A leader that is stepping down sends none.
    Heartbeat,
    Stand,
    HandOver {
        to: u64,
        is_faster: bool,
    },
}

#[derive(Debug)]
pub struct Decision {
    /// The status message for the peers. The caller fills in `number`, `stable_index` and `hears`.
    pub pulse: Pulse,
    pub leader: Option<u64>,
    pub action: Option<Action>,
}

pub struct Decider {
    timing: Timing,
    /// The term, and when it was first seen.
    term: Option<(u64, Duration)>,
    /// How many terms have begun since this member last knew a leader.
    elections: u32,
    electing_until: Duration,
    /// This member does not stand for election before this time, after a lost election or a process pause.
    cooldown_until: Duration,
    /// A value that changes whenever the commit index advances or a follower catches up towards it, and when
    /// it last changed. `None` unless this leader is waiting for entries to commit.
    progress: Option<(u64, Duration)>,
    /// When this member became able to win an election, or `None` if it cannot win one.
    electable: Option<Duration>,
    /// The time since which another voter would be a better leader, and the last log index at that time.
    outranked: Option<(Duration, u64)>,
    /// The term and the start time of this member's last hand-over.
    handed_over: Option<(u64, Duration)>,
    /// When this member handed over leadership because it was slow, and its round trip to a quorum then.
    /// Cleared if it stays slow as a follower, since the load of leading was then not the cause.
    was_slow: Option<(Duration, Duration)>,
}

/// Returns whether a member that reaches a quorum in time `one` is far faster than one that needs `other`.
fn is_far_faster(one: Option<Duration>, other: Option<Duration>) -> bool {
    let (Some(one), Some(other)) = (one, other) else { return one.is_some() };
    other >= SLOW && (other >= one.saturating_mul(SLOW_FACTOR) || (one <= NEAR && other > NEAR_FOR_LEADER))
}

/// Counts the voters, this one included, that are at most `near` away and have a fast link to a quorum.
fn reach(own: &Own, quorum: Option<Duration>, links: &Links, near: Duration) -> usize {
    let serves = |link: &Link| link.round_trip <= near && link.pulse.quorum.is_some_and(|its| its <= NEAR);
    let others = links.iter().filter(|(id, link)| own.voters.contains(**id) && serves(link)).count();
    others + usize::from(quorum.is_some_and(|quorum| quorum <= near))
}

/// Returns the reachable voters that could lead.
fn candidates<'a>(own: &'a Own, links: &'a Links) -> impl Iterator<Item = (u64, &'a Link)> {
    let could_lead = |link: &Link| link.pulse.may_lead && link.pulse.quorum.is_some();
    links
        .iter()
        .map(|(id, link)| (*id, link))
        .filter(move |(id, link)| own.voters.contains(*id) && could_lead(link))
}

impl Decider {
    pub fn new(timing: Timing) -> Self {
        Self {
            timing,
            term: None,
            elections: 0,
            electing_until: Duration::ZERO,
            cooldown_until: Duration::ZERO,
            progress: None,
            electable: None,
            outranked: None,
            handed_over: None,
            was_slow: None,
        }
    }

    /// Delays standing for election after this process was paused, since peers' queued messages may be stale.
    pub fn stalled(&mut self, now: Duration) {
        self.cooldown_until = self.cooldown_until.max(now + self.timing.interval() * 2);
    }

    /// Decides this member's role and next action. `links` must be the [usable](Voters::usable) ones.
    pub fn decide(&mut self, now: Duration, own: &Own, links: &Links) -> Decision {
        let term_began = self.note_term(now, own, links);
        let round_trip = own.voters.round_trip(own.id, links);
        let quorum =
            own.voters.wide_round_trip(own.id, links).or(round_trip.and(Some(self.timing.response())));
        let leading =
            links.iter().filter(|(_, link)| link.pulse.role == Role::Leading && link.pulse.term >= own.term);
        let other_leader = leading.max_by_key(|(_, link)| link.pulse.term).map(|(id, _)| *id);
        let is_replaceable = !own.is_fit && candidates(own, links).next().is_some();
        let tries_to_lead = own.is_elected && other_leader.is_none() && quorum.is_some() && !is_replaceable;
        // Choose the round trip to a quorum on which the timeout for stalled commits is based. A slow
        // leader's queued entries inflate its own, so use another voter's round trip if that is far shorter.
        let rivals = candidates(own, links).filter(|(_, link)| !link.pulse.was_slow);
        let fastest = rivals.filter_map(|(_, link)| link.pulse.quorum).min();
        let expected = if is_far_faster(fastest, round_trip) { fastest } else { round_trip };
        let commits = self.commit_wait(now, own, links) <= self.timing.transfer(expected.unwrap_or_default());
        let is_followed = commits && own.acknowledged.unwrap_or(now - term_began) <= self.timing.lease();
        let (role, leader) = match other_leader {
            Some(_) => (Role::Following, other_leader),
            None if tries_to_lead && is_followed => (Role::Leading, Some(own.id)),
            None if now < self.electing_until => (Role::Electing, None),
            None => (Role::Free, None),
        };
        if leader.is_some() {
            (self.elections, self.electing_until) = (0, Duration::ZERO);
            self.cooldown_until = self.cooldown_until.min(now + self.timing.interval() * 2);
        }
        let mut pulse = Pulse {
            term: own.term,
            role,
            may_lead: own.is_fit
                && own.is_voter
                && !own.is_elected
                && (role != Role::Free || now >= self.cooldown_until),
            was_slow: self.was_slow(now, quorum),
            last_log: own.last_log,
            quorum,
            reach: reach(own, quorum, links, NEAR),
            ..Pulse::default()
        };
        let mut action =
            self.hand_over(now, own, &pulse, links).or(tries_to_lead.then_some(Action::Heartbeat));
        if self.stands(now, own, &pulse, links) {
            self.electing_until = now + self.result_timeout(own, links);
            self.cooldown_until = self.electing_until + self.result_timeout(own, links);
            (pulse.role, action) = (Role::Electing, Some(Action::Stand));
        }
        Decision { pulse, leader, action }
    }

    /// Tracks the Raft term, and returns when this member first saw the current one. If the term is new or
    /// the process has just started, delays standing for election, so that a leader has time to appear.
    fn note_term(&mut self, now: Duration, own: &Own, links: &Links) -> Duration {
        match self.term {
            Some((term, began)) if term == own.term => return began,
            _ if own.voters.is_quorum(|id| id == own.id) => {}
            Some(_) => {
                self.elections += 1;
                self.electing_until = now + self.result_timeout(own, links);
            }
            None => self.electing_until = now + self.timing.silence(),
        }
        self.term = Some((own.term, now));
        now
    }

    /// Returns how long this leader's commits have stalled, for example because a link drops large packets.
    /// Returns zero while a quorum needs a snapshot, because a new leader would only restart the transfer.
    fn commit_wait(&mut self, now: Duration, own: &Own, links: &Links) -> Duration {
        let end = |log: Option<WireLogId>| log.map_or(0, |id| id.index);
        let can_append =
            |id| id == own.id || links.get(&id).is_some_and(|link| end(link.pulse.last_log) >= own.purged);
        if !own.is_elected || end(own.last_log) <= own.committed || !own.voters.is_quorum(can_append) {
            self.progress = None;
            return Duration::ZERO;
        }
        let reached =
            own.matched.values().fold(own.committed, |sum, at| sum.wrapping_add(own.committed.min(*at)));
        self.progress.take_if(|(earlier, _)| *earlier != reached);
        now - self.progress.get_or_insert((reached, now)).1
    }

    fn result_timeout(&self, own: &Own, links: &Links) -> Duration {
        let trips = links.iter().filter(|(id, _)| own.voters.contains(**id)).map(|(_, link)| link.latest);
        (trips.max().unwrap_or_default() + self.timing.0) * self.elections.clamp(1, TIMEOUT_FACTOR_MAX)
    }

    /// Returns true if this member should stand now: it would win, and better candidates have had their turn.
    fn stands(&mut self, now: Duration, own: &Own, mine: &Pulse, links: &Links) -> bool {
        let would_vote = |link: &Link| link.pulse.role == Role::Free && link.pulse.log() <= mine.log();
        let would_win = own.voters.is_quorum(|id| id == own.id || links.get(&id).is_some_and(would_vote));
        if mine.role != Role::Free || !mine.may_lead || !would_win {
            self.electable = None;
            return false;
        }
        let claim = |id: u64, pulse: &Pulse| (pulse.log(), pulse.term, Reverse(id));
        let turn = |(id, link): (u64, &Link)| {
            let (its, interval) = (&link.pulse, self.timing.interval());
            let outranks = is_far_faster(its.quorum, mine.quorum) || claim(id, its) > claim(own.id, mine);
            match its.role {
                _ if is_far_faster(mine.quorum, its.quorum) => Duration::ZERO,
                Role::Free if !outranks => Duration::ZERO,
                // Give a peer that still sees a leader time to lose it too: its log may be the longer one.
                Role::Following | Role::Leading => link.latest / 2 + interval,
                Role::Free | Role::Electing => link.latest + interval * 2,
            }
        };
        let wait: Duration = candidates(own, links).map(turn).sum();
        now >= *self.electable.get_or_insert(now) + wait
    }

    /// Picks a better leader, if any. To keep a lasting fault from rotating leadership, the candidate must
    /// reach more voters than this member, or reach as many and be far faster.
    fn hand_over(&mut self, now: Duration, own: &Own, mine: &Pulse, links: &Links) -> Option<Action> {
        let own_reach = reach(own, mine.quorum, links, NEAR_FOR_LEADER);
        let is_better = |its: &Pulse| {
            let is_faster =
                its.reach >= mine.reach && !its.was_slow && is_far_faster(its.quorum, mine.quorum);
            mine.role == Role::Leading && its.role == Role::Following && (its.reach > own_reach || is_faster)
        };
        let better: Vec<_> = candidates(own, links).filter(|(_, link)| is_better(&link.pulse)).collect();
        if better.is_empty() {
            self.outranked = None;
            return None;
        }
        let steady = self.timing.steady();
        let (since, index) = *self.outranked.get_or_insert((now, own.last_log.map_or(0, |id| id.index)));
        let has_just_tried = self
            .handed_over
            .is_some_and(|(term, at)| term == own.term && now < at + steady * HAND_OVER_COOLDOWN);
        if now < since + steady || has_just_tried {
            return None;
        }
        self.outranked = None;
        let keeping_up =
            better.into_iter().filter(|(id, _)| own.matched.get(id).is_some_and(|at| *at >= index));
        let (to, link) = keeping_up.max_by_key(|(_, link)| (link.pulse.reach, Reverse(link.pulse.quorum)))?;
        let is_faster = link.pulse.reach <= own_reach;
        self.handed_over = Some((own.term, now));
        if is_faster {
            self.was_slow = mine.quorum.map(|quorum| (now, quorum));
        }
        Some(Action::HandOver { to, is_faster })
    }

    /// Returns whether this member gave up leading for being slow, but is fast as a follower. Its speed then
    /// does not win it leadership back, because load slows any leader, and leadership would rotate forever.
    fn was_slow(&mut self, now: Duration, quorum: Option<Duration>) -> bool {
        let steady = self.timing.steady();
        self.was_slow.take_if(|(at, slow)| {
            let stayed_slow = quorum.is_none_or(|quorum| quorum > *slow / 2);
            now > *at + SLOW_LEADER_COOLDOWN
                || ((*at + steady..*at + steady * 2).contains(&now) && stayed_slow)
        });
        self.was_slow.is_some()
    }
}
