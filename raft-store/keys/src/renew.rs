//! Renews many keys at once, from a list or as a whole [`crate::Round`], and forbids renewals.

use crate::commands::{RenewKey, RenewRound};
use crate::context::EntryContext;
use crate::index::{extend_key, put_key, tell_renewal};
use crate::outcome::{RenewOutcome, RenewedKey};
use crate::page_record::{LeasePage, PagedLease, Renewable};
use crate::pages::{invalidate_renewability, store_new_page, store_page, unindex_key};
use crate::platform::Platform;
use crate::reads::KeyReads;
use crate::record::{KeyHolder, KeyRecord};
use crate::renewer::{Renewer, page_number};
use crate::rounds::{join_round, leave_round, store_rounds};
use holdfast_tables::StateError;
use holdfast_types::{FencingToken, KeyName, LeaseConfig};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Whether individually listed keys also join a [`crate::Round`], so that one write can renew them next time.
#[derive(PartialEq)]
pub enum RenewMode {
    RenewOnly,
    JoinRounds,
}

/// Renews the listed keys. Reads and writes each lease page once at most.
pub fn renew_keys(
    cx: &mut EntryContext<impl Platform>,
    renewer: Renewer,
    items: &[RenewKey],
    mode: RenewMode,
) -> Result<Vec<RenewOutcome>, StateError> {
    let formed = cx.cluster()?.lease;
    let mut rounds = cx.view().rounds(renewer)?;
    let mut has_joined = false;
    let mut outcomes = vec![RenewOutcome::Unknown; items.len()];
    let mut by_page: Vec<_> = items.iter().map(|item| page_number(&item.id)).zip(0..).collect();
    by_page.sort_unstable();
    for of_page in by_page.chunk_by(|a, b| a.0 == b.0) {
        let row_key = renewer.numbered_page(of_page[0].0);
        let stored = cx.view().lease_page(&row_key)?;
        let is_new = stored.is_none();
        let mut page = stored.unwrap_or_default();
        // Keys may join a renewal round only if their page's time in the index `page_expiry` is known,
        // because that entry may have to move to an earlier time when a key leaves the round.
        let joins = mode == RenewMode::JoinRounds && (is_new || page.indexed_at_ms.is_some());
        for &(_, at) in of_page {
            let item = &items[at];
            outcomes[at] = match page.find(&item.id).map(|found| &mut page.leases[found]) {
                Ok(paged @ PagedLease { renewable: Renewable::Yes, .. }) => {
                    renew_paged(cx, renewer, paged, item, &formed, None)
                }
                Ok(paged @ &mut PagedLease { renewable: Renewable::For(ttl_ms), .. }) => {
                    renew_paged(cx, renewer, paged, item, &formed, Some(ttl_ms))
                }
                Ok(paged @ &mut PagedLease { renewable: Renewable::InRound(own_ttl_ms), .. }) => {
                    paged.expires_at_ms = rounds.expiry_of(paged);
                    renew_paged(cx, renewer, paged, item, &formed, own_ttl_ms)
                }
                _ => renew_by_records(cx, renewer, (&mut page, is_new), item, &formed)?,
            };
            if joins
                && outcomes[at].granted(&formed).is_some()
                && let Ok(found) = page.find(&item.id)
            {
                has_joined |= join_round(cx, &mut rounds, &mut page.leases[found]);
            }
        }
        if of_page.iter().any(|&(_, at)| outcomes[at].granted(&formed).is_some()) {
            if is_new { store_new_page(cx, row_key, page) } else { store_page(cx, row_key, page) }
        }
    }
    if has_joined {
        store_rounds(cx, renewer, rounds);
    }
    Ok(outcomes)
}

/// Renews all members of a round with one write. Returns `None`, and changes nothing, if the round has
/// expired or its members have changed since the proposer read them.
pub fn renew_round(
    cx: &mut EntryContext<impl Platform>,
    renewer: Renewer,
    request: &RenewRound,
) -> Result<Option<RenewOutcome>, StateError> {
    if cx.superseded_by.is_some() {
        // A restored cluster has replaced this one. The caller retries each key singly, and is refused again.
        return Ok(None);
    }
    let &RenewRound { own_ttl_ms, serial, ref leave, members } = request;
    let mut rounds = cx.view().rounds(renewer)?;
    let is_as_seen = rounds.get(own_ttl_ms).is_some_and(|round| round.serial == serial);
    let mut pages = BTreeMap::new();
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
    let Some(round) = rounds
        .get_mut(own_ttl_ms)
        .filter(|round| is_as_seen && round.members == members && round.expires_at_ms > cx.now_ms)
    else {
        return Ok(None);
    };
    for (row_key, page) in pages {
        store_page(cx, row_key, page);
    }
    let lease = cx.cluster()?.lease.or_ttl(own_ttl_ms);
    if is_late(cx, renewer, round.expires_at_ms, &lease) {
        // The round is late, but keys that were renewed individually since may not be, so check each key.
        for member in cx.view().members(renewer, own_ttl_ms)? {
            count_if_late(cx, renewer, member.expires_at_ms.max(round.expires_at_ms), &lease);
        }
    }
    round.expires_at_ms = round.expires_at_ms.max(cx.now_ms.saturating_add(lease.expiry_ms));
    tell_renewal(cx, || RenewedKey::OfRound { row: renewer.row(), own_ttl_ms }, round.expires_at_ms);
    store_rounds(cx, renewer, rounds);
    Ok(Some(renewed(own_ttl_ms)))
}

/// Allows or prevents renewals of a held key, and returns whether it changed. Ignores a stopped lock.
pub fn set_allow_renew(
    cx: &mut EntryContext<impl Platform>,
    name: KeyName,
    key: KeyRecord,
    allow: bool,
) -> Result<bool, StateError> {
    let is_change = key.allow_renew != allow && !key.is_stopped;
    if is_change {
        put_renewability(cx, name, &KeyRecord { allow_renew: allow, ..key })?;
    }
    Ok(is_change)
}

/// Writes a key whose `allow_renew` has changed, and clears the cached `renewable` flag in its page.
pub(crate) fn put_renewability(
    cx: &mut EntryContext<impl Platform>,
    name: KeyName,
    key: &KeyRecord,
) -> Result<(), StateError> {
    put_key(cx, name, key);
    key.paged(name).map_or(Ok(()), |(renewer, id)| invalidate_renewability(cx, renewer, id))
}

/// Renews a key after checking its record and its backend's, and moves it into `page` if there is room.
/// `page` is the caller's modified copy, which is newer than the stored row.
///
/// A terminating backend still renews its key, which it needs until its last process is gone. The platform
/// decides when renewal ends ([`crate::BackendLease::renewed_by`]).
fn renew_by_records<P: Platform>(
    cx: &mut EntryContext<P>,
    renewer: Renewer,
    (page, is_new): (&mut LeasePage, bool),
    item: &RenewKey,
    formed: &LeaseConfig,
) -> Result<RenewOutcome, StateError> {
    let id = item.id.as_str();
    let of_backend;
    let (name, client, backend_ttl_ms) = match renewer {
        Renewer::Drone(drone_id) => {
            let Some(backend) = P::backend_lease(cx, id)? else { return Ok(RenewOutcome::Unknown) };
            if backend.renewed_by != Some(drone_id) {
                return Ok(RenewOutcome::NotHolder);
            }
            of_backend = backend.key;
            (of_backend.as_name(), None, backend.own_ttl_ms)
        }
        Renewer::Client { namespace, id: client } => (KeyName { namespace, name: id }, Some(client), None),
    };
    let Some(mut key) = cx.view().key_row(name)? else { return Ok(RenewOutcome::NotHolder) };
    let own_ttl_ms = match (renewer, &key.holder) {
        (Renewer::Drone(_), _) if key.backend_id() == Some(id) => backend_ttl_ms,
        (Renewer::Client { .. }, KeyHolder::Program { expiry_ms, .. }) if item.token == Some(key.token) => {
            // Refuse a lock that another client renews. Moving it to this client's lease page would cost a
            // write, and readers rely on a lock staying in its page.
            if key.is_paged() && key.client != client {
                return Ok(RenewOutcome::Unknown);
            }
            cx.cluster()?.own_ttl_ms(Some(*expiry_ms))
        }
        _ => return Ok(RenewOutcome::NotHolder),
    };
    let found = page.find(id);
    let expires_at_ms = found.map_or(key.expires_at_ms, |at| page.leases[at].expires_at_ms);
    if !is_held_by(item, key.token, expires_at_ms, cx.now_ms) {
        return Ok(RenewOutcome::NotHolder);
    }
    if key.is_stopped {
        return Ok(RenewOutcome::Stopped);
    }
    if !key.allow_renew || cx.superseded_by.is_some() {
        return Ok(RenewOutcome::Prevented);
    }
    key.mark_received();
    let can_be_indexed = own_ttl_ms.is_none() || is_new || page.indexed_at_ms.is_some();
    let at = match found {
        Ok(at) => at,
        Err(_) if !page.has_room_for(id) || !can_be_indexed => {
            let lease = formed.or_ttl(own_ttl_ms);
            count_if_late(cx, renewer, expires_at_ms, &lease);
            extend_key(cx, name, key, lease.expiry_ms);
            return Ok(renewed(own_ttl_ms));
        }
        Err(at) => {
            let paged = PagedLease {
                id: id.into(),
                token: key.token,
                expires_at_ms,
                renewable: Renewable::NeedsCheck,
            };
            page.leases.insert(at, paged);
            unindex_key(cx, name, &key)?;
            put_key(cx, name, &KeyRecord { indexed_at_ms: KeyRecord::PAGED, client, ..key });
            at
        }
    };
    Ok(renew_paged(cx, renewer, &mut page.leases[at], item, formed, own_ttl_ms))
}

/// Renews a key's lease in its page. The key's and its backend's records must be known to allow renewal.
fn renew_paged(
    cx: &mut EntryContext<impl Platform>,
    renewer: Renewer,
    paged: &mut PagedLease,
    item: &RenewKey,
    formed: &LeaseConfig,
    own_ttl_ms: Option<u64>,
) -> RenewOutcome {
    let lease = &formed.or_ttl(own_ttl_ms);
    if !is_held_by(item, paged.token, paged.expires_at_ms, cx.now_ms) {
        return RenewOutcome::NotHolder;
    }
    if cx.superseded_by.is_some() {
        return RenewOutcome::Prevented;
    }
    count_if_late(cx, renewer, paged.expires_at_ms, lease);
    paged.expires_at_ms = paged.expires_at_ms.max(cx.now_ms.saturating_add(lease.expiry_ms));
    if !paged.is_in_round() {
        paged.renewable = Renewable::granted(own_ttl_ms);
    }
    let key = || match renewer {
        Renewer::Drone(_) => RenewedKey::OfBackend { id: item.id.clone(), token: paged.token },
        Renewer::Client { namespace, .. } => {
            RenewedKey::named(KeyName { namespace, name: &item.id }, paged.token)
        }
    };
    tell_renewal(cx, key, paged.expires_at_ms);
    renewed(own_ttl_ms)
}

/// Returns whether the key is unexpired and matches the renewal's fencing token, if it has one.
fn is_held_by(item: &RenewKey, token: FencingToken, expires_at_ms: u64, now_ms: u64) -> bool {
    item.token.is_none_or(|named| named == token) && expires_at_ms > now_ms
}

fn renewed(own_ttl_ms: Option<u64>) -> RenewOutcome {
    own_ttl_ms.map_or(RenewOutcome::Renewed, RenewOutcome::RenewedFor)
}

/// Returns whether a renewal counts as late. Clients choose when to renew, so only drones are counted.
fn is_late(
    cx: &EntryContext<impl Platform>,
    renewer: Renewer,
    expires_at_ms: u64,
    lease: &LeaseConfig,
) -> bool {
    let late_after_ms = lease.renew_ms.midpoint(lease.soft_terminate_ms);
    matches!(renewer, Renewer::Drone(_))
        && expires_at_ms.saturating_sub(cx.now_ms) < lease.expiry_ms.saturating_sub(late_after_ms)
}

fn count_if_late(
    cx: &mut EntryContext<impl Platform>,
    renewer: Renewer,
    expires_at_ms: u64,
    lease: &LeaseConfig,
) {
    cx.tally.late_renewals += u64::from(is_late(cx, renewer, expires_at_ms, lease));
}
