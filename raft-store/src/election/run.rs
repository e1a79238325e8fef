//! The election task: exchanges pulses and probes, and executes the decisions of [`super::decide`].

use super::decide::{Action, Decider, Decision, Own, Voters};
use super::explain::no_leader;
use super::failure_detector::Links;
use super::probe::{LARGE_BYTES, LARGE_TRIPS, Prober, SMALL_BYTES, SMALL_TRIPS};
use super::pulse::Pulse;
use super::shared::{Election, Outlook};
use crate::raft::role_changes::RoleChanges;
use crate::raft::types::{JointChange, LeaderId, LogId, Member, Membership, Vote};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::async_runtime::instant::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use openraft::storage::RaftStateMachine;
use openraft::type_config::TypeConfigExt;
use openraft::{Raft, RaftTypeConfig};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A round trip is logged again once it has doubled or halved, and changed by at least this much.
const LOGGED_CHANGE: Duration = Duration::from_millis(20);

/// The interface that elections need, implemented by a replica and by a simulated controller.
pub trait Elector: Sync {
    type Config: RaftTypeConfig<
            NodeId = u64,
            Node = Member,
            Term = u64,
            LeaderId = LeaderId,
            Vote = Vote,
            Membership = Membership,
            MembershipEdit = JointChange,
        >;
    type Machine: RaftStateMachine<Self::Config>;

    fn raft(&self) -> &Raft<Self::Config, Self::Machine>;

    fn election(&self) -> &Election;

    fn may_lead(&self) -> bool;

    fn exchange(&self, member: u64, pulse: Pulse) -> impl Future<Output = Option<Pulse>> + Send;

    /// Sends `member` a probe of at least `bytes`, without a timeout. Returns the response time, not counting
    /// the time to connect, or `None` if the connection fails.
    fn probe(&self, member: u64, bytes: usize) -> impl Future<Output = Option<Duration>> + Send;

    /// Asks the target of `request` to stand for election. Returns whether it has agreed.
    fn ask_to_lead(&self, request: TransferLeaderRequest<Self::Config>) -> impl Future<Output = bool> + Send;
}

/// Returns this member's Raft state and its peers' ids. Reads only metrics, as openraft may block on disk.
fn own(elector: &impl Elector) -> (Own, Vec<u64>) {
    let (id, is_fit) = (elector.election().me, elector.may_lead());
    let last_log = elector.raft().data_metrics().borrow_watched().last_log.map(Into::into);
    let metrics = elector.raft().metrics();
    let now = metrics.borrow_watched();
    let membership = now.membership_config.membership();
    let voters = Voters(membership.get_joint_config().clone());
    let is_alone = voters.is_quorum(|voter| voter == id);
    let acknowledged = now.last_quorum_acked.map(|at| at.into_inner().elapsed());
    let own = Own {
        id,
        term: now.current_term,
        is_elected: now.current_leader == Some(id) && now.state.is_leader(),
        acknowledged: if is_alone { Some(Duration::ZERO) } else { acknowledged },
        matched: now
            .replication
            .iter()
            .flatten()
            .filter_map(|(id, at)| Some((*id, at.as_ref()?.index)))
            .collect(),
        last_log,
        committed: now.local_committed.map_or(0, |id| id.index),
        purged: now.purged.map_or(0, |id| id.index),
        is_voter: voters.contains(id) || now.committed_membership_config.voter_ids().any(|voter| voter == id),
        voters,
        is_fit,
    };
    (own, membership.nodes().map(|(member, _)| *member).filter(|member| *member != id).collect())
}

/// Returns the highest index that is both committed and synced here, or 0 if the last committed entry and the
/// last synced entry are from different terms.
fn stable_index(elector: &impl Elector) -> u64 {
    let committed: Option<LogId> = elector.raft().data_metrics().borrow_watched().local_committed;
    let durable = elector.raft().watch_log_progress().get().and_then(|flushed| flushed.last_log_id);
    let both = committed.zip(durable).filter(|(committed, durable)| committed.leader_id == durable.leader_id);
    both.map_or(0, |(committed, durable)| committed.index.min(durable.index))
}

pub async fn run<E: Elector>(elector: &E) {
    let (election, raft) = (elector.election(), elector.raft());
    let (timing, mut role) = (election.timing, RoleChanges::of(raft));
    let (mut decider, mut log, mut in_flight) =
        (Decider::new(timing), Log::default(), FuturesUnordered::new());
    let (mut due, mut silent_due, mut known) = (election.now(), election.now(), Vec::new());
    let mut linked = Vec::new();
    loop {
        let (now, (own, others)) = (election.now(), own(elector));
        let stalled = Some(now.saturating_sub(due)).filter(|late| *late > timing.interval());
        if stalled.is_some() {
            decider.stalled(now);
        }
        election.peers().expire(now, stalled.unwrap_or_default());
        let links = election.links();
        let Decision { pulse, leader, action } =
            decider.decide(now, &own, &own.voters.usable(own.id, links.clone()));
        let heard = election.peers().pulses().map(|(id, _)| id).collect();
        let outlook = Outlook { role: pulse.role, leader, heard };
        let (pulse, is_news) = publish(elector, pulse, &outlook);
        log.note(&own, &links, leader);
        reset_backoffs(elector, &links, &mut linked);

        let (is_due, is_silent_due) = (now >= due, now >= silent_due);
        for member in others.iter().copied() {
            let is_heard = outlook.heard.contains(&member);
            let is_its_turn = if is_heard { is_due } else { is_silent_due };
            // Send a changed status at once even to silent members, which may still hear and follow this one.
            if is_news || is_its_turn || !known.contains(&member) {
                in_flight.push(exchange(elector, member, pulse.clone()).boxed());
            }
            if !known.contains(&member) {
                in_flight.push(keep_probing(elector, member).boxed());
            }
        }
        match action {
            Some(Action::Heartbeat) if is_due || is_news => {
                // The trigger fails only if openraft has stopped or its queue is full.
                let _ = raft.trigger().heartbeat().now_or_never();
            }
            Some(Action::Stand) => in_flight.push(stand(elector, own.term).boxed()),
            Some(Action::HandOver { to, is_faster }) => {
                let why =
                    if is_faster { "it reaches a majority far sooner" } else { "it reaches more voters" };
                let its = links.get(&to).and_then(|link| link.pulse.quorum);
                tracing::warn!(to, own_round_trip = ?pulse.quorum, its_round_trip = ?its, "handing leadership over: {why}");
                in_flight.push(hand_over(elector, to).map(drop).boxed());
            }
            Some(Action::Heartbeat) | None => {}
        }
        known = others;
        if is_due {
            due = now + timing.interval();
        }
        if is_silent_due {
            silent_due = now + timing.silent_interval();
        }
        let work = async {
            while in_flight.next().await.is_some() {}
            std::future::pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = work => {}
            () = election.news.notified() => {}
            Ok(()) = role.changed() => {}
            () = E::Config::sleep(due - now) => {}
        }
    }
}

/// Resets the replication backoff of each member that has just become reachable or has restarted. `linked`
/// holds the reachable members of the previous call, each with its count of process starts.
fn reset_backoffs(elector: &impl Elector, links: &Links, linked: &mut Vec<(u64, u64)>) {
    let now = links.iter().map(|(member, link)| (*member, link.pulse.number.0));
    let earlier = std::mem::replace(linked, now.collect());
    for (member, _) in linked.iter().filter(|link| !earlier.contains(link)) {
        // If openraft's queue is full, the reset is lost, and replication resumes when the backoff ends.
        let _ = elector.raft().trigger().reset_backoff([*member]).now_or_never();
    }
}

/// Stores this member's pulse and view of the election. Returns the pulse, and whether to send it at once.
fn publish(elector: &impl Elector, mut pulse: Pulse, outlook: &Outlook) -> (Pulse, bool) {
    let election = elector.election();
    let earlier = election.own().clone();
    pulse.number = (earlier.number.0, earlier.number.1 + 1);
    pulse.stable_index = earlier.stable_index.max(stable_index(elector));
    pulse.hears = election.peers().hears(election.now());
    *election.own() = pulse.clone();
    let has_changed =
        election.outlook.send_if_modified(|known| std::mem::replace(known, outlook.clone()) != *outlook);
    let is_news = has_changed || pulse.is_news(&earlier);
    (pulse, is_news)
}

async fn exchange<E: Elector>(elector: &E, member: u64, pulse: Pulse) {
    let (election, sent) = (elector.election(), E::Config::now());
    match elector.exchange(member, pulse).await {
        Some(response) => election.hear(member, response, Some(sent.elapsed())),
        None => election.peers().fail(member, election.now()),
    }
}

/// Probes the link to `member` until it leaves the cluster.
async fn keep_probing<E: Elector>(elector: &E, member: u64) {
    let (election, mut prober) = (elector.election(), Prober::default());
    let metrics = elector.raft().metrics();
    let is_member = || metrics.borrow_watched().membership_config.membership().get_node(&member).is_some();
    while is_member() {
        E::Config::sleep(election.timing.probe() / 2).await;
        let cause = probe(elector, member, &mut prober).await;
        if election.peers().set_narrow(member, prober.is_narrow) {
            election.news.notify_one();
            match cause {
                Some(cause) => tracing::warn!(member, "large messages do not reach a member: {cause}"),
                None => tracing::info!(member, "large messages reach a member again"),
            }
        }
    }
    election.peers().set_narrow(member, false);
}

/// Sends a small probe, and a large one if `prober` asks for it. Returns the likely cause if one is late.
async fn probe<E: Elector>(elector: &E, member: u64, prober: &mut Prober) -> Option<&'static str> {
    let (election, within) = (elector.election(), elector.election().timing.probe());
    let round_trip = election.links().get(&member)?.round_trip;
    let pulse_round_trip = || async move {
        let (pulse, sent) = (election.own().clone(), E::Config::now());
        elector.exchange(member, pulse).await.map(|_| sent.elapsed())
    };
    let is_overtaken = async {
        wait_running(elector, member, within + round_trip * SMALL_TRIPS).await
            && pulse_round_trip().await.is_some()
    };
    let took = tokio::select! {
        biased;
        took = elector.probe(member, SMALL_BYTES) => took?,
        is_overtaken = is_overtaken => {
            prober.is_narrow |= is_overtaken;
            return is_overtaken.then_some("its link seems to drop large packets; check the MTU");
        }
    };
    let needs_narrow = election.own().quorum == Some(election.timing.response());
    if !prober.small_arrived(election.now(), took, round_trip, needs_narrow) {
        return None;
    }
    // Measure a fresh round trip, since the stored median lags. Do it before the large probe loads the link.
    let round_trip = pulse_round_trip().await?;
    let is_in_time = tokio::select! {
        biased;
        took = elector.probe(member, LARGE_BYTES) => took.map(|_| true)?,
        // The probe is late even if the member became unreachable, since the probe may have clogged the link.
        _ = wait_running(elector, member, within + round_trip * LARGE_TRIPS) => false,
    };
    prober.large_ended(election.now(), is_in_time, round_trip);
    (!is_in_time).then_some("its link has too little bandwidth, or loses many packets")
}

/// Sleeps for `time` in short steps, so that time during which this process is suspended hardly counts.
/// Returns whether `member` stayed reachable throughout.
async fn wait_running<E: Elector>(elector: &E, member: u64, time: Duration) -> bool {
    let (election, mut was_linked) = (elector.election(), true);
    let step = election.timing.interval();
    for _ in 0..time.as_micros().div_ceil(step.as_micros()) {
        E::Config::sleep(step).await;
        was_linked &= election.links().contains_key(&member);
    }
    was_linked
}

/// Stands for election, unless this member has voted in a later term than `term` meanwhile.
async fn stand(elector: &impl Elector, term: u64) {
    let raft = elector.raft();
    if raft.with_raft_state(move |state| state.vote_ref().leader_id.term == term).await.unwrap_or(false) {
        tracing::info!(term, "a majority has no leader: standing for election");
        let _ = raft.trigger().elect(false).await;
    }
}

/// Pauses writes, and asks `to` to stand for election once it has the whole log. Returns whether a later term
/// has begun; if not, writes resume. openraft's own transfer is not used, because it cannot be cancelled.
pub async fn hand_over<E: Elector>(elector: &E, to: u64) -> bool {
    let (election, raft) = (elector.election(), elector.raft());
    let _pause = election.pause_writes();
    let attempt = async {
        let read = raft.with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().copied()));
        let (vote, last_log_id) = read.await.ok()?;
        if vote.leader_id.voted_for != election.me {
            return Some(());
        }
        elector.ask_to_lead(TransferLeaderRequest::new(vote, to, last_log_id)).await.then_some(())?;
        raft.server_metrics().wait_until(|now| now.current_leader != Some(election.me)).await.ok().map(drop)
    };
    matches!(E::Config::timeout(election.timing.response(), attempt).await, Ok(Some(())))
}

/// The election state that was last logged, so that only changes are logged.
#[derive(Default)]
struct Log {
    round_trips: BTreeMap<u64, Duration>,
    has_had_leader: bool,
    /// The reasons for having no leader that were already logged during the current outage.
    causes: BTreeSet<&'static str>,
}

impl Log {
    fn note(&mut self, own: &Own, links: &Links, leader: Option<u64>) {
        self.round_trips.retain(|member, _| {
            let is_linked = links.contains_key(member);
            if !is_linked {
                tracing::info!(member, "a member does not respond");
            }
            is_linked
        });
        for (member, link) in links {
            let now = link.round_trip;
            let is_alike = |was: &Duration| was.abs_diff(now) < now.min(*was).max(LOGGED_CHANGE);
            if !self.round_trips.get(member).is_some_and(is_alike) {
                tracing::info!(member, round_trip = ?now, "a member responds");
                self.round_trips.insert(*member, now);
            }
        }
        if leader.is_some() {
            self.has_had_leader = true;
            self.causes.clear();
        } else if own.is_voter {
            let why = no_leader(own.id, &own.voters, links);
            match self.causes.insert(why.cause) {
                true if self.has_had_leader => tracing::warn!(cause = why.cause, "no leader: {}", why.detail),
                true => tracing::info!(cause = why.cause, "no leader yet: {}", why.detail),
                false => {}
            }
        }
    }
}
