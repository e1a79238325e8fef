//! Compares the state with a registering drone's list of all backends that have data on its disk.
//!
//! ```text
//!   pages of a session ──page──▶ Listing ──finish──▶ entries: Listed, Listed, … Listed { last }
//!                                  ▲                 and backends that the drone must end
//!             state of a replica ──┘
//! ```
//!
//! The session's controller compares, and proposes only the differences, which `listed.rs` checks again.
//! Nothing is proposed until the last page arrives, so an interrupted list changes nothing.
//!
//! A drone *resumes* without a list if its incarnation has had a list applied, no other has registered since,
//! and its digest of backends matches the state's, apart from recent spawns that can still be sent. Then no
//! backend is lost or unknown, and the process still knows every order that it acknowledged. Messages that
//! were lost with the old session are resent as usual.

use super::commands::Listed;
use super::limits::LISTED_PER_ENTRY_MAX;
use crate::backends::{BackendReads, DroneReads, DroneRecord, Presence};
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::{BackendStatus, DroneId, FencingToken, ListedBackend};
use std::collections::BTreeMap;

/// Compares the state with the list of backends that a drone sends, page by page, after it registers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listing {
    drone_id: DroneId,
    session: String,
    data_id: Option<String>,
    /// Whether the drone may later reconnect without listing its backends. If so, orders to kill a backend
    /// must be stored in the state, because no later list would reveal that backend.
    may_resume: bool,
    /// The drone's recorded backends that it has not listed so far, with their fencing tokens.
    absent: BTreeMap<String, FencingToken>,
    ending: Vec<String>,
    received: Vec<String>,
    not_held: Vec<String>,
    count: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Differences {
    /// The commands to propose, in order. There is at least one, and only the last has `last` set.
    pub entries: Vec<Listed>,
    /// Backends on the drone that hold no key. The drone must kill them.
    pub not_held: Vec<String>,
}

impl Listing {
    /// Begins receiving the backend list of `drone`. `view` must include the session's registration.
    pub fn begin<R: ReadState>(
        view: &View<R>,
        drone_id: DroneId,
        drone: &DroneRecord,
    ) -> Result<Self, StateError> {
        let backends = view.drone_backends(drone_id, None, usize::MAX)?;
        Ok(Self {
            drone_id,
            session: drone.session.id.clone(),
            data_id: drone.data_id.clone(),
            may_resume: drone.own_leases,
            absent: backends
                .into_iter()
                .filter(|(_, token)| token.index() < drone.session.registered_index)
                .collect(),
            ..Self::default()
        })
    }

    pub fn count(&self) -> usize {
        self.count
    }

    pub fn page<R: ReadState>(&mut self, view: &View<R>, page: &[ListedBackend]) -> Result<(), StateError> {
        self.count += page.len();
        for item in page {
            let has_ended =
                item.state.as_ref().is_some_and(|state| state.status() == BackendStatus::Terminated);
            let known = view.backend(&item.backend)?.filter(|backend| {
                backend.drone.id == self.drone_id
                    && item.token.is_none_or(|token| token == backend.token.0)
                    // Treat a backend from another data directory as unknown, even if its files were copied.
                    && backend.drone.data_id == self.data_id
            });
            let Some(backend) = known else {
                if !has_ended {
                    self.not_held.push(item.backend.clone());
                }
                continue;
            };
            self.absent.remove(&item.backend);
            let must_end = backend.has_ended() || backend.drone.presence == Presence::Leaving;
            if must_end && !has_ended {
                if self.may_resume && backend.drone.presence == Presence::Leaving {
                    self.ending.push(item.backend.clone());
                }
                self.not_held.push(item.backend.clone());
                continue;
            }
            if backend.termination_asked.is_some() && !must_end {
                self.ending.push(item.backend.clone());
            }
            // A listed state proves that the drone has stored the spawn order, so count it as received.
            if item.state.is_some() && backend.state().status() == BackendStatus::Scheduled {
                self.received.push(item.backend.clone());
            }
        }
        Ok(())
    }

    /// Returns the differences between the drone's list and the state. Call this after the list's last page.
    pub fn finish(self) -> Differences {
        let part = || Listed { drone_id: self.drone_id, session: self.session.clone(), ..Listed::default() };
        let absent: Vec<_> = self.absent.into_iter().collect();
        let absent = absent.chunks(LISTED_PER_ENTRY_MAX).map(|ids| Listed { absent: ids.into(), ..part() });
        let ending =
            self.ending.chunks(LISTED_PER_ENTRY_MAX).map(|ids| Listed { ending: ids.into(), ..part() });
        let received =
            self.received.chunks(LISTED_PER_ENTRY_MAX).map(|ids| Listed { received: ids.into(), ..part() });
        let mut entries: Vec<Listed> = absent.chain(ending).chain(received).collect();
        let last = entries.pop().unwrap_or_else(part);
        entries.push(Listed { last: true, ..last });
        Differences { entries, not_held: self.not_held }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_tables::MemState;

    #[test]
    fn differences_are_cut_into_bounded_entries_and_the_last_takes_effect() {
        for (absent, ending, sizes) in [
            (0, 0, vec![0]),
            (1, 1, vec![1, 1]),
            (LISTED_PER_ENTRY_MAX, 0, vec![LISTED_PER_ENTRY_MAX]),
            (LISTED_PER_ENTRY_MAX + 1, 2, vec![LISTED_PER_ENTRY_MAX, 1, 2]),
        ] {
            let listing = Listing {
                drone_id: DroneId(1),
                absent: (0..absent).map(|at| (format!("a{at}"), FencingToken(at as u64))).collect(),
                ending: (0..ending).map(|at| format!("e{at}")).collect(),
                ..Listing::default()
            };
            let entries = listing.finish().entries;
            assert_eq!(entries.iter().map(Listed::items).collect::<Vec<_>>(), sizes);
            assert!(entries.iter().rev().skip(1).all(|entry| !entry.last) && entries.last().unwrap().last);
        }
    }

    #[test]
    fn what_the_state_does_not_know_is_to_end_unless_it_has_ended() {
        let view = View(MemState::default());
        let mut listing = Listing { drone_id: DroneId(1), ..Listing::default() };
        let item = |backend: &str, state| ListedBackend { backend: backend.into(), token: None, state };
        let ended = holdfast_types::BackendState::Terminated {
            last_status: BackendStatus::Ready,
            termination: None,
            reason: None,
            exit_code: None,
            signal: None,
            message: None,
        };
        listing.page(&view, &[item("unreadable", None), item("ended", Some(ended))]).unwrap();
        assert_eq!(listing.count(), 2);
        assert_eq!(listing.finish().not_held, ["unreadable"]);
    }
}
