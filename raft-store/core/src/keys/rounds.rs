//! Rounds: one write renews all keys of a drone or a client that have one ttl.
//!
//! ```text
//!   renewable in its page ──RenewAndJoin──▶ member ◀──RenewRound──┐
//!            ▲                                │ └─────────────────┘
//!            └────────────────────────────────┘ not named, invalidated, freed, or the round has expired
//! ```
//!
//! A key joins only when it has just been renewed, and leaves with the expiry that it has then, so neither changes its expiry.
//! Both raise the round's serial. A [`RenewRound`] that is granted has therefore renewed exactly the keys that its proposer saw.
//!
//! Each row of `rounds` has one entry in `round_expiry`, no later than its first expiry. The sweep moves that entry on, or
//! dissolves the round; its keys are then swept with their pages.

use super::commands::RenewRound;
use super::index::tell_renewal;
use super::limits::{ROUNDS_PER_DRONE_MAX, SWEEP_EXPIRED_ROUNDS_MAX, SWEEP_ROUNDS_MAX};
use super::outcome::RenewedKey;
use super::page_record::{PagedLease, Renewable};
use super::pages::store_page;
use super::reads::KeyReads;
use super::renew::{count_if_late, is_late, renewed};
use super::renewer::Renewer;
use super::round_record::{Round, Rounds};
use crate::entry::{Applier, Outcome};
use crate::tables::{PAGES_PER_DRONE, ReadState, StateError, Table, damaged, row_keys};
use holdfast_types::planted::{Bug, planted};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

pub(crate) fn renew_round(
    cx: &mut Applier,
    renewer: Renewer,
    request: &RenewRound,
) -> Result<Outcome, StateError> {
    if cx.superseded_by.is_some() {
        // The proposer then renews by name, which gives each key its own refusal.
        return Ok(Outcome::Updated(false));
    }
    let &RenewRound { own_ttl_ms, serial, ref leave, members } = request;
    let mut rounds = cx.view().rounds(renewer)?;
    let is_as_seen = rounds.get(own_ttl_ms).is_some_and(|round| round.serial == serial);
    let mut pages = BTreeMap::new();
    let leave = if planted(Bug::RoundKeepsUnnamedKeys) { &[] } else { leave.as_slice() };
    for id in leave {
        let page = match pages.entry(renewer.page(id)) {
            Entry::Occupied(read) => read.into_mut(),
            Entry::Vacant(unread) => match cx.view().lease_page(unread.key())? {
                Some(page) => unread.insert(page),
                None => continue,
            },
        };
        if let Ok(at) = page.find(id)
            && page.leases[at].renewable == Renewable::InRound(own_ttl_ms)
        {
            leave_round(cx, &mut rounds, &mut page.leases[at])?;
        }
    }
    let Some(round) = rounds.get_mut(own_ttl_ms).filter(|round| {
        let has_named_all = round.members == members || planted(Bug::RoundKeepsUnnamedKeys);
        ((is_as_seen && has_named_all) || planted(Bug::RoundIgnoresChangedMembers))
            && (round.expires_at_ms > cx.now_ms || planted(Bug::RenewalRevivesKeys))
    }) else {
        return Ok(Outcome::Updated(false));
    };
    for (row_key, page) in pages {
        store_page(cx, row_key, page);
    }
    let lease = cx.cluster()?.lease.or_ttl(own_ttl_ms);
    if is_late(cx, renewer, round.expires_at_ms, &lease) {
        // Members may have been renewed by name since.
        for member in cx.view().members(renewer, own_ttl_ms)? {
            count_if_late(cx, renewer, member.expires_at_ms.max(round.expires_at_ms), &lease);
        }
    }
    round.expires_at_ms = round.expires_at_ms.max(cx.now_ms.saturating_add(lease.expiry_ms));
    tell_renewal(cx, || RenewedKey::OfRound { row: renewer.row(), own_ttl_ms }, round.expires_at_ms);
    store_rounds(cx, renewer, rounds);
    Ok(Outcome::Renewed(vec![renewed(own_ttl_ms)]))
}

/// Adds a just renewed key to the round of its ttl, creating that if needed. Returns whether it joined.
pub(super) fn join_round(cx: &Applier, rounds: &mut Rounds, lease: &mut PagedLease) -> bool {
    let own_ttl_ms = match lease.renewable {
        Renewable::Yes => None,
        Renewable::For(ttl_ms) => Some(ttl_ms),
        Renewable::NeedsCheck | Renewable::InRound(_) => return false,
    };
    if rounds.get(own_ttl_ms).is_none() && rounds.rounds.len() < ROUNDS_PER_DRONE_MAX {
        rounds.rounds.push(Round { own_ttl_ms, expires_at_ms: lease.expires_at_ms, members: 0, serial: 0 });
    }
    // An expired round waits for its sweep.
    let Some(round) = rounds.get_mut(own_ttl_ms).filter(|round| round.expires_at_ms > cx.now_ms) else {
        return false;
    };
    (round.members, round.serial) = (round.members + 1, cx.at.index);
    lease.renewable = Renewable::InRound(own_ttl_ms);
    true
}

/// Takes a key out of its round, if it is in one. The caller writes the rounds and the page.
pub(super) fn leave_round(
    cx: &Applier,
    rounds: &mut Rounds,
    lease: &mut PagedLease,
) -> Result<(), StateError> {
    let Renewable::InRound(own_ttl_ms) = lease.renewable else { return Ok(()) };
    let no_round = || damaged(format!("the round of {:?} is missing", lease.id.as_str()));
    let round = rounds.get_mut(own_ttl_ms).filter(|round| round.members > 0).ok_or_else(no_round)?;
    (round.members, round.serial) = (round.members - 1, cx.at.index);
    if !planted(Bug::LeavingKeyLosesItsRenewals) {
        lease.expires_at_ms = lease.expires_at_ms.max(round.expires_at_ms);
    }
    lease.renewable = Renewable::granted(own_ttl_ms);
    Ok(())
}

/// Writes the non-empty rounds, and keeps their entry in `round_expiry` no later than the first expiry.
pub(super) fn store_rounds(cx: &mut Applier, renewer: Renewer, mut rounds: Rounds) {
    rounds.rounds.retain(|round| round.members > 0);
    let row = renewer.row();
    let first_ms = rounds.rounds.iter().map(|round| round.expires_at_ms).min();
    let indexed_at_ms =
        first_ms.map(|first_ms| rounds.indexed_at_ms.map_or(first_ms, |at_ms| at_ms.min(first_ms)));
    cx.reindex(Table::RoundExpiry, &row, rounds.indexed_at_ms, indexed_at_ms);
    rounds.indexed_at_ms = indexed_at_ms;
    if rounds.rounds.is_empty() {
        cx.txn.delete(Table::Rounds, row);
    } else {
        cx.txn.put(Table::Rounds, row, cx.encode(&rounds));
    }
}

/// Dissolves expired rounds, and indexes their renewers' remaining rounds by their next expiry.
pub(crate) fn sweep_rounds(cx: &mut Applier) -> Result<(), StateError> {
    let end = row_keys::after_time(cx.now_ms);
    let pages = usize::from(PAGES_PER_DRONE);
    let mut rewritten = 0;
    for (entry, _) in cx.txn.scan(Table::RoundExpiry, &[], Some(&end), SWEEP_ROUNDS_MAX)? {
        let renewer = row_keys::split_timed(&entry).and_then(|(_, row)| Renewer::of_row(row));
        let renewer = renewer.ok_or_else(|| damaged("an entry of round_expiry"))?;
        let mut rounds = Rounds { indexed_at_ms: None, ..cx.view().rounds(renewer)? };
        let members = rounds.rounds.iter().map(|round| round.members as usize).sum();
        let mut expired = Vec::new();
        for round in rounds.rounds.iter().filter(|round| round.expires_at_ms <= cx.now_ms) {
            expired.push(Renewable::InRound(round.own_ttl_ms));
            rewritten += match renewer {
                Renewer::Drone(_) => pages,
                // There can be far more clients than drones, each with a few locks.
                Renewer::Client { .. } => pages.min(members),
            };
        }
        if !expired.is_empty() {
            dissolve(cx, renewer, &mut rounds, &expired)?;
        }
        cx.txn.delete(Table::RoundExpiry, entry.clone());
        store_rounds(cx, renewer, rounds);
        if rewritten >= SWEEP_EXPIRED_ROUNDS_MAX * pages {
            break;
        }
    }
    Ok(())
}

fn dissolve(
    cx: &mut Applier,
    renewer: Renewer,
    rounds: &mut Rounds,
    expired: &[Renewable],
) -> Result<(), StateError> {
    for (row_key, mut page) in cx.view().lease_pages(renewer)? {
        if page.leases.iter().any(|lease| expired.contains(&lease.renewable)) {
            for lease in page.leases.iter_mut().filter(|lease| expired.contains(&lease.renewable)) {
                leave_round(cx, rounds, lease)?;
            }
            store_page(cx, row_key, page);
        }
    }
    Ok(())
}
