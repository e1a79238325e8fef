//! Builds the messages that explain to an operator why a member has no leader.

use super::decide::Voters;
use super::failure_detector::Links;
use super::pulse::Role;
use super::timing::NEAR;
use crate::api::NoLeader;
use std::collections::BTreeSet;

/// Returns advice for a link from member `me` that passes only small messages ([narrow](super::probe)).
pub fn narrow_link(me: u64) -> String {
    format!(
        "it responds to member {me}, but large messages do not get through between them: check the MTU, the bandwidth and the \
         packet loss of that link"
    )
}

pub fn no_leader(me: u64, voters: &Voters, links: &Links) -> NoLeader {
    let [no_majority, slow_majority, electing] = NoLeader::CAUSES;
    let usable = voters.usable(me, links.clone());
    let is_followed = usable.values().any(|link| link.pulse.role == Role::Following);
    let (cause, what) = match voters.round_trip(me, &usable) {
        None => (no_majority, "cannot reach a majority of the voters"),
        Some(quorum) if quorum > NEAR => (slow_majority, "reaches a majority of the voters only slowly"),
        Some(_) if is_followed => (electing, "cannot reach the leader that others follow"),
        Some(_) => (electing, "reaches a majority of the voters, and an election is due"),
    };
    let others: BTreeSet<u64> = voters.0.iter().flatten().copied().filter(|id| *id != me).collect();
    let each = others.into_iter().map(|id| match links.get(&id) {
        Some(link) if link.is_narrow => {
            format!("member {id} responds, but large messages do not get through")
        }
        Some(link) => format!("member {id} responds in {:.1} ms", link.round_trip.as_secs_f64() * 1e3),
        None => format!("member {id} does not respond"),
    });
    let parts: Vec<String> = std::iter::once(format!("member {me} {what}")).chain(each).collect();
    NoLeader { cause, detail: parts.join("; ") }
}
