//! Detects that a backend reuses the address of another drone's older backend, whose key has not expired.
//!
//! A starting drone [asks which ports are still routed](crate::drones::routed_ports), and avoids them. This
//! check covers the other cases, such as a drone at the same IP address that dies later. Each proxy session
//! tracks the backends that it has seen.

use holdfast_api::BackendStatus;
use holdfast_state::backends::BackendRecord;
use holdfast_types::{DroneId, FencingToken};
use std::collections::HashMap;
use std::net::SocketAddr;

/// Maximum addresses that a session remembers, about 2 MiB. Beyond that, it forgets them all.
const ADDRESSES_MAX: usize = 16_384;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Occupant {
    pub backend: String,
    pub drone_id: DroneId,
    token: FencingToken,
}

/// The newest known backend at each address.
#[derive(Debug, Default)]
pub struct Addresses(HashMap<SocketAddr, Occupant>);

impl Addresses {
    /// Records a backend's address. If another drone's backend has it too, returns the older backend.
    pub fn record(&mut self, id: &str, backend: &BackendRecord) -> Option<Occupant> {
        let address = backend.last_address()?;
        if backend.state().status() == BackendStatus::Terminated {
            if self.0.get(&address).is_some_and(|known| known.backend == id) {
                self.0.remove(&address);
            }
            return None;
        }
        let this = Occupant { backend: id.to_owned(), drone_id: backend.drone.id, token: backend.token };
        let older = match self.0.get(&address) {
            Some(known) if known.token > this.token && known.drone_id != this.drone_id => return Some(this),
            Some(known) if known.token >= this.token => return None,
            _ => {
                if self.0.len() >= ADDRESSES_MAX {
                    self.0.clear();
                }
                self.0.insert(address, this)
            }
        };
        older.filter(|older| older.drone_id != backend.drone.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_records;
    use holdfast_api::BackendState;

    fn ready(drone_id: DroneId, token: FencingToken, port: u16) -> BackendRecord {
        let address = SocketAddr::from(([10, 0, 0, 1], port));
        let history = vec![(1, BackendState::Ready { address })];
        let mut backend = BackendRecord { token, history, ..test_records::backend() };
        backend.drone.id = drone_id;
        backend
    }

    #[test]
    fn the_older_backend_of_another_drone_loses_the_address_in_either_order() {
        let mut addresses = Addresses::default();
        let mut loser = |id, backend| addresses.record(id, &backend).map(|older| older.backend);
        assert_eq!(loser("old", ready(DroneId(1), FencingToken(5), 80)), None);
        assert_eq!(loser("beside", ready(DroneId(2), FencingToken(6), 81)), None);
        assert_eq!(loser("new", ready(DroneId(2), FencingToken(7), 80)).as_deref(), Some("old"));
        assert_eq!(loser("old", ready(DroneId(1), FencingToken(5), 80)).as_deref(), Some("old"));
        assert_eq!(loser("new", ready(DroneId(2), FencingToken(7), 80)), None);
        assert_eq!(
            loser("next", ready(DroneId(2), FencingToken(8), 80)),
            None,
            "a drone knows its own ports"
        );
    }

    #[test]
    fn addresses_are_bounded_and_freed_by_their_own_backends_only() {
        let ended = |mut backend: BackendRecord| {
            backend.history.push((2, BackendState::lost(BackendStatus::Ready)));
            backend
        };
        let mut addresses = Addresses::default();
        addresses.record("new", &ready(DroneId(2), FencingToken(7), 80));
        addresses.record("old", &ended(ready(DroneId(1), FencingToken(5), 80)));
        assert_eq!(addresses.0.len(), 1);
        addresses.record("new", &ended(ready(DroneId(2), FencingToken(7), 80)));
        assert!(addresses.0.is_empty());
        for port in 0..20_000 {
            addresses.record("any", &ready(DroneId(1), FencingToken(5), port));
        }
        assert!(addresses.0.len() <= ADDRESSES_MAX);
    }
}
