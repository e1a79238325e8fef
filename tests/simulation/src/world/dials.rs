//! What it costs to open a connection between controllers that are far apart: one round trip for TCP and one for the hello,
//! within production's timeouts. As in `raft-store/src/transport`, each purpose has a connection of its own.

use super::World;
use crate::raft::{Ask, Owner};
use holdfast_raft_store::simulated::{CONNECT_TIMEOUT, HELLO_TIMEOUT};

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// Pulses, votes and heartbeats.
    Elections,
    /// It is kept ready, and opened again after each conflict.
    Entries,
    /// It carries one snapshot.
    Snapshot,
    /// The comparison of checksums, which is not simulated, keeps it open.
    Requests,
}

impl Purpose {
    /// `None` for what only asks the peer's kernel, and for probes, whose time does not include connecting.
    pub fn of(ask: &Ask) -> Option<Self> {
        Some(match ask {
            Ask::Connect | Ask::Probe(_) => return None,
            Ask::Pulse(..) | Ask::Vote(_) | Ask::PreVote(_) | Ask::Transfer(_) | Ask::Append(_, None) => {
                Self::Elections
            }
            Ask::Append(_, Some(_)) => Self::Entries,
            Ask::Snapshot(..) => Self::Snapshot,
            _ => Self::Requests,
        })
    }
}

/// The numbers of two processes, and what one has connected to the other for.
pub type Connection = (u64, u64, Purpose);

impl World {
    /// How long a request waits for its connection, or as an error how long until connecting has timed out.
    pub(super) fn dial(&mut self, from: Owner, to: usize, ask: &Ask) -> Result<u64, u64> {
        let (Some(purpose), Some(running)) = (Purpose::of(ask), &self.hosts[to].running) else {
            return Ok(0);
        };
        let (connection, now_ns) = ((from.start, running.start, purpose), self.now_ns());
        if !self.net.connects(from.host, to) {
            // The connection is given up. The network decides what becomes of the request, which may still arrive.
            self.dialled.remove(&connection);
            return Ok(0);
        }
        let round_trip_ns = self.net.round_trip_ns(from.host, to);
        if let Some(open_ns) = self.dialled.get(&connection).copied() {
            if purpose == Purpose::Elections
                && open_ns <= now_ns
                && u128::from(round_trip_ns) < CONNECT_TIMEOUT.as_nanos()
            {
                for kept in [Purpose::Entries, Purpose::Requests] {
                    self.dialled
                        .entry((connection.0, connection.1, kept))
                        .or_insert(now_ns + 2 * round_trip_ns);
                }
            }
            return Ok(open_ns.saturating_sub(now_ns));
        }
        for (takes_ns, timeout) in [(round_trip_ns, CONNECT_TIMEOUT), (2 * round_trip_ns, HELLO_TIMEOUT)] {
            if u128::from(takes_ns) >= timeout.as_nanos() {
                return Err(timeout.as_nanos() as u64);
            }
        }
        if purpose != Purpose::Snapshot {
            self.dialled.insert(connection, now_ns + 2 * round_trip_ns);
        }
        Ok(2 * round_trip_ns)
    }
}
