//! Plans the commands that renew the keys in a drone's or a lock client's renewal request.
//!
//! A drone names every key that it wants renewed. Its controller compares the names with the members of the
//! drone's [rounds](Round) and proposes only the difference, so an unchanged set costs a few bytes of log.
//!
//! The plan keeps no state between requests, so a key that the drone stops naming leaves its renewal round.
//! The plan may read stale state. `apply` then refuses the round, and its keys are renewed by name.
//!
//! The locks of a [`LockClient`] are renewed in the same way as a drone's keys.

use super::command::Command;
use crate::drones::{FromDrone, Renew};
use crate::entry::{Outcome, Stale, UnexpectedOutcome};
use holdfast_keys::{
    KeyReads, LeasePage, LockClient, PAGES_PER_DRONE, RenewKey, RenewOutcome, RenewRound, RenewStep,
    Renewable, Renewer, Round, page_number,
};
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::DroneId;

/// Maximum number of keys in one renewal command, so that one drone's log entry does not delay other drones.
const KEYS_PER_COMMAND_MAX: usize = 1024;

/// A renewal in progress. Keys are identified by position, so every method must get the same `keys`.
#[derive(Debug, Clone)]
pub struct RenewalPlan<Owner = DroneId> {
    /// A drone's id, or a [`LockClient`].
    owner: Owner,
    joins: bool,
    /// The commands to propose. Those that renew a whole group of keys (a round) come first: renewing a
    /// single key can add it to a group, and a command for a group that has changed is refused.
    parts: Vec<Part>,
    outcomes: Vec<RenewOutcome>,
}

#[derive(Debug, Clone)]
struct Part {
    /// The renewal round, whose keys are renewed as a group, or `None` to renew the keys by name.
    round: Option<RenewRound>,
    positions: Vec<usize>,
}

/// A stored page of leases, with a flag for each lease that the renewal request names.
#[derive(Default)]
struct NamedPage {
    page: LeasePage,
    is_named: Vec<bool>,
}

impl RenewalPlan {
    /// Plans to renew every key individually, for a drone that sends one request per key.
    pub fn by_name(drone_id: DroneId, keys: &[&RenewKey]) -> Self {
        let mut plan = Self { joins: false, ..Self::empty(drone_id, keys) };
        plan.name(keys, (0..keys.len()).collect());
        plan
    }

    pub fn new<R: ReadState>(view: &View<R>, id: DroneId, keys: &[&RenewKey]) -> Result<Self, StateError> {
        Self::empty(id, keys).in_rounds(view, id.into(), keys)
    }

    /// Returns the commands to propose next, in order. Each is safe to apply twice.
    pub fn commands(&self, keys: &[&RenewKey]) -> Vec<FromDrone> {
        let drone_id = self.owner;
        let command = |step| match step {
            RenewStep::Round(round) => FromDrone::RenewRound { drone_id, round },
            RenewStep::ByName(keys) if self.joins => FromDrone::RenewAndJoin(Renew { drone_id, keys }),
            RenewStep::ByName(keys) => FromDrone::Renew(Renew { drone_id, keys }),
        };
        self.steps(keys).map(command).collect()
    }
}

impl RenewalPlan<LockClient> {
    /// Plans the renewal of a client's locks. The caller individually renews any whose outcome is `Unknown`.
    pub fn of_locks<R: ReadState>(
        view: &View<R>,
        client: &LockClient,
        keys: &[&RenewKey],
    ) -> Result<Self, StateError> {
        Self::empty(client.clone(), keys).in_rounds(view, client.into(), keys)
    }

    /// Returns the command to propose next, which is safe to apply twice.
    pub fn command(&self, keys: &[&RenewKey]) -> Command {
        Command::RenewLocks { client: self.owner.clone(), steps: self.steps(keys).collect() }
    }
}

impl<Owner> RenewalPlan<Owner> {
    /// Plans to renew in bulk each renewal round of which at least half is in `keys`, and other keys by name.
    fn in_rounds<R: ReadState>(
        mut self,
        view: &View<R>,
        renewer: Renewer,
        keys: &[&RenewKey],
    ) -> Result<Self, StateError> {
        // Read the renewal rounds before the pages that list their keys. If a round's `serial` is unchanged
        // when the command is applied, the pages are then known to be current too.
        let rounds = view.rounds(renewer)?.rounds;
        let mut pages: [NamedPage; PAGES_PER_DRONE as usize] = Default::default();
        for (row_key, page) in view.lease_pages(renewer)? {
            if let Some(named) = row_key.last().and_then(|number| pages.get_mut(usize::from(*number))) {
                *named = NamedPage { is_named: vec![false; page.leases.len()], page };
            }
        }
        let mut of_rounds = vec![Vec::new(); rounds.len()];
        let mut others = Vec::new();
        for (position, key) in keys.iter().enumerate() {
            let page = &mut pages[usize::from(page_number(&key.id))];
            page.mark(key, &rounds).map_or(&mut others, |round| &mut of_rounds[round]).push(position);
        }
        for (round, positions) in rounds.iter().zip(of_rounds) {
            match renew_round(round, &pages) {
                Some(round) => self.parts.push(Part { round: Some(round), positions }),
                None => others.extend(positions),
            }
        }
        self.name(keys, others);
        Ok(self)
    }

    fn empty(owner: Owner, keys: &[&RenewKey]) -> Self {
        Self { owner, joins: true, parts: Vec::new(), outcomes: vec![RenewOutcome::Unknown; keys.len()] }
    }

    /// Adds commands that renew keys individually, grouped by lease page so that each rewrites few rows.
    fn name(&mut self, keys: &[&RenewKey], mut positions: Vec<usize>) {
        positions.sort_by_cached_key(|at| page_number(&keys[*at].id));
        let pieces = positions.chunks(KEYS_PER_COMMAND_MAX);
        self.parts.extend(pieces.map(|piece| Part { round: None, positions: piece.to_vec() }));
    }

    fn steps(&self, keys: &[&RenewKey]) -> impl Iterator<Item = RenewStep> {
        self.parts.iter().map(|Part { round, positions }| match round {
            Some(round) => RenewStep::Round(round.clone()),
            None => RenewStep::ByName(positions.iter().map(|at| keys[*at].clone()).collect()),
        })
    }

    /// Records the outcomes of the proposed commands. Fails with any outcome that does not fit its command.
    pub fn record(&mut self, keys: &[&RenewKey], outcomes: Vec<Outcome>) -> Result<(), UnexpectedOutcome> {
        if outcomes.len() != self.parts.len() {
            return Err(UnexpectedOutcome(Box::new(outcomes.into())));
        }
        let mut refused = Vec::new();
        for (Part { round, positions }, outcome) in std::mem::take(&mut self.parts).into_iter().zip(outcomes)
        {
            match (round, outcome.reply::<Result<Vec<RenewOutcome>, Stale>>()?) {
                (Some(_), Err(Stale)) => refused.extend(positions),
                (Some(_), Ok(all)) if all.len() == 1 => {
                    positions.into_iter().for_each(|at| self.outcomes[at] = all[0]);
                }
                (None, Ok(each)) if each.len() == positions.len() => {
                    positions.into_iter().zip(each).for_each(|(at, outcome)| self.outcomes[at] = outcome);
                }
                (_, other) => return Err(UnexpectedOutcome(Box::new(other.into()))),
            }
        }
        self.name(keys, refused);
        Ok(())
    }

    /// Returns each key's outcome once nothing is left to propose, which takes at most two round trips.
    pub fn outcomes(&self) -> Option<&[RenewOutcome]> {
        self.parts.is_empty().then_some(&self.outcomes)
    }
}

impl NamedPage {
    /// Marks `key` as requested, and returns the index of its renewal round, if its token is in one.
    fn mark(&mut self, key: &RenewKey, rounds: &[Round]) -> Option<usize> {
        let at = self.page.find(&key.id).ok()?;
        let lease = Some(&self.page.leases[at]).filter(|lease| key.token == Some(lease.token))?;
        let round =
            rounds.iter().position(|round| lease.renewable == Renewable::InRound(round.own_ttl_ms))?;
        self.is_named[at] = true;
        Some(round)
    }
}

/// Builds the command that renews a group of keys (a round) at once. Returns `None` if under half of them are
/// requested, as in a retry or a request for new keys: the rest would needlessly leave the round and rejoin.
fn renew_round(round: &Round, pages: &[NamedPage]) -> Option<RenewRound> {
    let &Round { own_ttl_ms, serial, .. } = round;
    let leases = pages.iter().flat_map(|named| named.page.leases.iter().zip(&named.is_named));
    let all = leases.filter(|(lease, _)| lease.renewable == Renewable::InRound(own_ttl_ms));
    let members = u32::try_from(all.clone().filter(|(_, is_named)| **is_named).count()).ok()?;
    if members == 0 || members < round.members.div_ceil(2) {
        return None;
    }
    let leave = all.filter(|(_, is_named)| !**is_named).map(|(lease, _)| lease.id.as_str().to_owned());
    Some(RenewRound { own_ttl_ms, serial, leave: leave.collect(), members })
}
