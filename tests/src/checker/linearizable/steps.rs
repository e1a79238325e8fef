//! From the operations of a key to the steps that the search puts in order.

use crate::checker::history::{Action, Holder, Operation};
use std::collections::BTreeMap;

/// What a step does or saw. Backends are numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The backend got the key.
    Acquire {
        backend: usize,
        token: u64,
    },
    /// A connect found the key held.
    Found {
        backend: usize,
    },
    Renew {
        backend: usize,
    },
    RenewRefused {
        backend: usize,
    },
    Release {
        backend: usize,
    },
    ReadFree,
    ReadHeld {
        backend: usize,
    },
    ReadExpired {
        backend: usize,
    },
}

/// Something that happened at one moment from `call_us` to `return_us`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TimedStep {
    pub(super) call_us: u64,
    /// `u64::MAX` if it may not have happened at all.
    pub(super) return_us: u64,
    pub(super) kind: Kind,
    /// The place of its operation in the history.
    pub(super) operation: usize,
}

/// What the history says of a backend.
#[derive(Debug, Clone, Copy)]
struct BackendFacts {
    number: usize,
    token: u64,
    /// By then it had got the key.
    acquired_by_us: u64,
}

/// Who is named, and by when that backend had got the key.
fn named(operation: &Operation) -> Option<(&Holder, u64)> {
    // A message takes longer than a microsecond, so what made the sender know of it came before.
    let before = operation.began_us.saturating_sub(1);
    match &operation.action {
        Action::Connect { holder, .. } | Action::Read { holder, .. } => {
            Some((holder.as_ref()?, operation.ended_us?))
        }
        Action::Renew { holder, .. } | Action::Release { holder } | Action::Spawn { holder } => {
            Some((holder, before))
        }
    }
}

fn known_backends(operations: &[Operation]) -> Result<BTreeMap<&str, BackendFacts>, String> {
    let mut known: BTreeMap<&str, BackendFacts> = BTreeMap::new();
    let mut owners: BTreeMap<u64, &str> = BTreeMap::new();
    for operation in operations {
        let Some((Holder { backend, token }, by_us)) = named(operation) else { continue };
        let number = known.len();
        let entry =
            known.entry(backend).or_insert(BackendFacts { number, token: *token, acquired_by_us: by_us });
        if entry.token != *token {
            return Err(format!("{backend} has the tokens {} and {token}: {operation:?}", entry.token));
        }
        entry.acquired_by_us = entry.acquired_by_us.min(by_us);
        let owner = owners.entry(*token).or_insert(backend);
        if *owner != backend.as_str() {
            return Err(format!("{owner} and {backend} have one token: {operation:?}"));
        }
    }
    Ok(known)
}

/// The steps in the order of their beginnings; an error is a history that no order can explain.
pub(super) fn steps_of(operations: &[Operation]) -> Result<Vec<TimedStep>, String> {
    let known = known_backends(operations)?;
    let number = |holder: &Holder| known[holder.backend.as_str()].number;
    let mut steps = Vec::new();
    let mut acquired = vec![false; known.len()];
    for (at, operation) in operations.iter().enumerate() {
        let call_us = operation.began_us;
        let answered_us = operation.ended_us;
        let mut add = |return_us, kind| steps.push(TimedStep { call_us, return_us, kind, operation: at });
        match (&operation.action, answered_us) {
            (Action::Connect { offered, holder }, _) => {
                let found_other = holder.as_ref().filter(|holder| holder.backend != *offered);
                if let (Some(other), Some(return_us)) = (found_other, answered_us) {
                    add(return_us, Kind::Found { backend: number(other) });
                }
                let is_refused = answered_us.is_some() && holder.is_none();
                match known.get(offered.as_str()) {
                    Some(_) if is_refused || found_other.is_some() => {
                        return Err(format!(
                            "{offered} got the key, but its connect was answered otherwise: {operation:?}"
                        ));
                    }
                    Some(seen) if seen.acquired_by_us < call_us => {
                        return Err(format!("{offered} got the key before it was asked for: {operation:?}"));
                    }
                    Some(seen) => {
                        acquired[seen.number] = true;
                        let return_us = seen.acquired_by_us.min(answered_us.unwrap_or(u64::MAX));
                        add(return_us, Kind::Acquire { backend: seen.number, token: seen.token });
                    }
                    // A holder that no one saw explains no answer: the key was free or over before it, and is after it.
                    None => {}
                }
            }
            (Action::Release { holder }, _) => {
                add(answered_us.unwrap_or(u64::MAX), Kind::Release { backend: number(holder) });
            }
            // A renewal without an answer can only lengthen a lease, which never makes a history possible.
            (Action::Renew { .. } | Action::Read { .. }, None) | (Action::Spawn { .. }, _) => {}
            (Action::Renew { holder, is_renewed }, Some(return_us)) => {
                let backend = number(holder);
                add(
                    return_us,
                    if *is_renewed { Kind::Renew { backend } } else { Kind::RenewRefused { backend } },
                );
            }
            (Action::Read { holder: None, .. }, Some(return_us)) => add(return_us, Kind::ReadFree),
            (Action::Read { holder: Some(holder), is_expired }, Some(return_us)) => {
                let backend = number(holder);
                add(
                    return_us,
                    if *is_expired { Kind::ReadExpired { backend } } else { Kind::ReadHeld { backend } },
                );
            }
        }
    }
    if let Some((backend, _)) = known.iter().find(|(_, seen)| !acquired[seen.number]) {
        return Err(format!("{backend} got the key, but no connect offered it"));
    }
    steps.sort_by_key(|step| step.call_us);
    Ok(steps)
}
