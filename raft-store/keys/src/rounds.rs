//! Rounds: one write renews all keys of a drone or a client that have one ttl.
//!
//! ```text
//!   renewable in its page ───JoinRounds───▶ member ◀──RenewRound──┐
//!            ▲                                │ └─────────────────┘
//!            └────────────────────────────────┘ left out of a renewal, invalidated, freed, or round expired
//! ```
//!
//! A key joins only when it has just been renewed, and leaves with its current expiry, so neither step
//! changes the expiry. Both raise the round's `serial`, a version number that a [`crate::RenewRound`] must
//! match. A granted one has therefore renewed exactly the keys that the proposing controller saw.
//!
//! The index `round_expiry` lists each row of `rounds` once, no later than its first expiry. An expiry sweep
//! moves that time forward, or dissolves an expired round, whose keys are then swept with their lease pages.

use crate::context::EntryContext;
use crate::limits::ROUNDS_PER_DRONE_MAX;
use crate::page_record::{PagedLease, Renewable};
use crate::platform::Platform;
use crate::renewer::Renewer;
use crate::round_record::{Round, Rounds};
use holdfast_tables::{StateError, Table, damaged};

/// Adds a just renewed key to the renewal round of its ttl, which it may create. Returns whether it joined.
pub(crate) fn join_round(
    cx: &EntryContext<impl Platform>,
    rounds: &mut Rounds,
    lease: &mut PagedLease,
) -> bool {
    let own_ttl_ms = match lease.renewable {
        Renewable::Yes => None,
        Renewable::For(ttl_ms) => Some(ttl_ms),
        Renewable::NeedsCheck | Renewable::InRound(_) => return false,
    };
    if rounds.get(own_ttl_ms).is_none() && rounds.rounds.len() < ROUNDS_PER_DRONE_MAX {
        rounds.rounds.push(Round { own_ttl_ms, expires_at_ms: lease.expires_at_ms, members: 0, serial: 0 });
    }
    // No key joins a round that has expired and is waiting to be swept.
    let Some(round) = rounds.get_mut(own_ttl_ms).filter(|round| round.expires_at_ms > cx.now_ms) else {
        return false;
    };
    (round.members, round.serial) = (round.members + 1, cx.at.index);
    lease.renewable = Renewable::InRound(own_ttl_ms);
    true
}

/// Takes a key out of its renewal round, if it is in one. The caller must store `rounds` and the key's page.
pub(crate) fn leave_round(
    cx: &EntryContext<impl Platform>,
    rounds: &mut Rounds,
    lease: &mut PagedLease,
) -> Result<(), StateError> {
    let Renewable::InRound(own_ttl_ms) = lease.renewable else { return Ok(()) };
    let no_round = || damaged(format!("the round of {:?} is missing", lease.id.as_str()));
    let round = rounds.get_mut(own_ttl_ms).filter(|round| round.members > 0).ok_or_else(no_round)?;
    (round.members, round.serial) = (round.members - 1, cx.at.index);
    lease.expires_at_ms = lease.expires_at_ms.max(round.expires_at_ms);
    lease.renewable = Renewable::granted(own_ttl_ms);
    Ok(())
}

/// Writes the renewal rounds that still have keys. Keeps their entry in the index `round_expiry` no later
/// than the earliest round's expiry.
pub(crate) fn store_rounds(cx: &mut EntryContext<impl Platform>, renewer: Renewer, mut rounds: Rounds) {
    rounds.rounds.retain(|round| round.members > 0);
    let row = renewer.row();
    let first_ms = rounds.rounds.iter().map(|round| round.expires_at_ms).min();
    let indexed_at_ms =
        first_ms.map(|first_ms| rounds.indexed_at_ms.map_or(first_ms, |at_ms| at_ms.min(first_ms)));
    cx.reindex(Table::RoundExpiry, &row, rounds.indexed_at_ms, indexed_at_ms);
    rounds.indexed_at_ms = indexed_at_ms;
    cx.put_or_delete(Table::Rounds, row, (!rounds.rounds.is_empty()).then_some(&rounds));
}
