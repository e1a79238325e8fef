//! Checks that a peer address reaches the process that it is meant for.
//!
//! An address that works from the leader may not work from other members: it may be a loopback address, or
//! behind a firewall. So before the leader records an address, it sends the same change to the followers. A
//! follower only tries the address, and responds with an objection or with [`MemberError::NotLeader`].

use crate::api::{MemberChange, MemberChanged, MemberError};
use crate::election::failure_detector::Links;
use crate::raft::types::Member;
use crate::replica::Replica;
use crate::system::boot_clock::since_ms;
use crate::transport::certificates;
use crate::transport::client::{ask, connect};
use crate::transport::contacts::{Dial, Problem};
use crate::transport::frames::HELLO_TIMEOUT;
use crate::transport::opening::{OpenError, open};
use crate::transport::wire::{Greeting, Mode, Opening, OpeningReply, Reply, Request};
use futures::future::join_all;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The extra time that the leader allows for a follower's objection, beyond the follower's own timeout.
const REPLY_MARGIN: Duration = Duration::from_millis(750);
/// How often a member without a leader tries its own peer address.
const OWN_CHECK_EVERY: Duration = Duration::from_secs(1);
/// A member checks its own address after this many election timeouts without a leader.
const LEADERLESS_TIMEOUTS: u64 = 2;
/// The phrase by which callers recognize that a member's problem concerns its own address.
pub const OWN_ADDRESS_PROBLEM: &str = "cannot reach itself at its recorded peer address";
const PEER_CHECK_EVERY: Duration = Duration::from_secs(2);
/// A network failure is reported after this many consecutive test connections get no response.
const FAILED_ROUNDS: usize = 3;

/// Checks that the address of `node` reaches the disk of member `id`, which may be this member.
pub async fn check_addr_reaches(replica: &Replica, id: u64, node: &Member) -> Result<(), OpenError> {
    let addr = node.peer_addr.as_str();
    let names = certificates::names(&replica.naming.cluster_id, id, [addr]);
    let question = Greeting::new(Opening::Identify);
    let opened = open(addr, replica.config.peer_tls.as_ref(), names, &question);
    let opened = tokio::time::timeout(HELLO_TIMEOUT, opened).await;
    Err(OpenError::Network(match opened.ok().transpose()?.map(|(_, greeting)| greeting.content) {
        Some(OpeningReply::Identified { identity, .. }) if identity == node.identity => return Ok(()),
        Some(OpeningReply::Refused(refusal)) => format!("{addr}: {refusal}"),
        Some(_) => format!("{addr} is not the address of member {id}"),
        None => format!("{addr} did not respond within {} ms", HELLO_TIMEOUT.as_millis()),
    }))
}

/// Handles a membership change on a follower: objects if its new address is unreachable from here.
pub async fn answer_as_follower(replica: &Replica, change: MemberChange) -> MemberError {
    let membership = replica.metrics().membership_config;
    let membership = membership.membership();
    let is_new = |addr: &str| membership.nodes().all(|(_, node)| node.peer_addr != addr);
    let checked = match change {
        MemberChange::Add { peer_addr } if is_new(&peer_addr) => {
            let answer = ask(&peer_addr, replica.config.peer_tls.as_ref(), Opening::Identify).await;
            answer.and_then(|answer| match answer.naming {
                None => Ok(()),
                Some(naming) => Err(format!("{peer_addr} is the address of member {}", naming.member_id)),
            })
        }
        MemberChange::Move { id, peer_addr } if is_new(&peer_addr) => match membership.get_node(&id) {
            Some(known) => {
                let node = Member { peer_addr, identity: known.identity };
                check_addr_reaches(replica, id, &node).await.map_err(|error| error.to_string())
            }
            None => Ok(()),
        },
        _ => Ok(()),
    };
    match checked {
        Ok(()) => MemberError::NotLeader,
        Err(why) => {
            MemberError::invalid("peer_addr", format!("is not usable from member {}: {why}", replica.id()))
        }
    }
}

/// Asks `members` to connect to the address in `change`, and fails if one cannot. While this member leads, a
/// silent one is ignored, so that a cluster with a dead member can be repaired. Returns `Some` if one of them
/// has meanwhile become the leader and made the change.
pub async fn ask_followers(
    replica: &Replica,
    members: Vec<u64>,
    change: MemberChange,
) -> Result<Option<MemberChanged>, MemberError> {
    let request = &Request::ChangeMembers(change);
    let asked = members.into_iter().filter(|id| *id != replica.id()).map(|id| async move {
        match replica.client(id)?.request(request, HELLO_TIMEOUT + REPLY_MARGIN).await {
            Ok(Reply::MembersChanged(result)) => Some(result),
            _ => None,
        }
    });
    let mut objection = None;
    let answers = join_all(asked).await;
    if answers.contains(&None) && replica.election.leader() != Some(replica.id()) {
        let why = "a member that may have become the leader was asked, and has not responded";
        return Err(MemberError::OutcomeUnknown(why.into()));
    }
    for answer in answers.into_iter().flatten() {
        match answer {
            Ok(changed) => return Ok(Some(changed)),
            Err(unknown @ MemberError::OutcomeUnknown(_)) => return Err(unknown),
            Err(invalid @ MemberError::Invalid { .. }) => objection = objection.or(Some(invalid)),
            Err(_) => {}
        }
    }
    objection.map_or(Ok(None), Err)
}

/// Reports a problem if this member has no leader and cannot reach itself at its recorded address, which
/// makes it appear down to others. Also passes that address to the certificate reloader. Runs until shutdown.
pub async fn watch_own_address(replica: Arc<Replica>) {
    let watch = async {
        loop {
            if let Some(tls) = &replica.endpoint.tls
                && let Some(own) = replica.endpoint.membership.member(replica.id())
            {
                let addr = own.peer_addr.as_str();
                tls.set_own_names(certificates::names(&replica.naming.cluster_id, replica.id(), [addr]));
            }
            tokio::time::sleep(OWN_CHECK_EVERY).await;
            let dial = replica.endpoint.contacts.begin_dial();
            replica.endpoint.contacts.dialled(
                replica.id(),
                dial,
                own_problem(&replica).await.map(Problem::Refuses),
            );
        }
    };
    replica.life.cancel.run_until_cancelled(watch).await;
}

async fn own_problem(replica: &Replica) -> Option<String> {
    let silent_ms = since_ms(replica.stamper.leader_heard_boot_ms.load(Ordering::Acquire));
    if silent_ms <= LEADERLESS_TIMEOUTS * replica.config.election_timeout_ms {
        return None;
    }
    let node = replica.endpoint.membership.member(replica.id())?;
    // Report only network errors. A refused certificate is not the address's fault, and peers report it.
    let Err(OpenError::Network(why)) = check_addr_reaches(replica, replica.id(), &node).await else {
        return None;
    };
    Some(format!("it listens on {}, and {OWN_ADDRESS_PROBLEM} ({why})", replica.config.peer_listen))
}

/// Periodically opens and closes a test connection to each peer. Existing connections outlive an expired
/// certificate or a new firewall rule, which would otherwise show only at the next restart.
pub async fn watch_peers(replica: Arc<Replica>) {
    let endpoint = &replica.endpoint;
    let mut rounds: VecDeque<(Dial, Links)> = VecDeque::new();
    let watch = async {
        loop {
            tokio::time::sleep(PEER_CHECK_EVERY).await;
            let links = replica.election.links();
            rounds.push_back((endpoint.contacts.begin_dial(), links.clone()));
            let membership = replica.metrics().membership_config;
            let peers = membership.membership().nodes().filter(|(id, _)| **id != replica.id());
            let dials = peers.map(|(id, node)| async move {
                Some((*id, connect(endpoint, *id, node, Mode::Rpc).await.err()?))
            });
            let failures = join_all(dials).await;
            if rounds.len() == FAILED_ROUNDS
                && let Some((first_dial, first_links)) = rounds.pop_front()
            {
                for (id, why) in failures.into_iter().flatten() {
                    // Skip silent members and links too poor for real traffic: both are reported elsewhere.
                    let is_running = first_links.get(&id).zip(links.get(&id)).is_some_and(|(first, last)| {
                        first.pulse.number != last.pulse.number && !last.is_narrow
                    });
                    let problem = is_running.then(|| Problem::NoNewConnection { from: replica.id(), why });
                    // `dialled` ignores this result if it has one for the member newer than `first_dial`.
                    endpoint.contacts.dialled(id, first_dial, problem);
                }
            }
        }
    };
    replica.life.cancel.run_until_cancelled(watch).await;
}
