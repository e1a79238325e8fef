//! The expiries of keys that a drone renews, many in one row.

use crate::codec::OneVersion;
use bincode::{Decode, Encode};

impl OneVersion for LeasePage {}

/// `lease_pages/{drone id}{page number}`: all that a renewal needs to know of some keys of one drone.
///
/// A drone renews all its keys at once. With a row for each key that would cost far more than everything else in a large cluster.
/// So the first renewal of a key moves its expiry here, if the page has room, and there it stays until the key is freed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct LeasePage {
    /// In the order of backend ids; at most [`crate::limits::LEASES_PER_PAGE_MAX`]. An empty page waits for its sweep.
    pub leases: Vec<PagedLease>,
}

/// A held key in a [`LeasePage`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct PagedLease {
    /// The holder.
    pub backend_id: String,
    pub token: u64,
    pub expires_at_ms: u64,
    /// The last renewal was granted, and nothing has happened since that forbids the next. Otherwise the records of backend and
    /// key decide.
    pub is_renewable: bool,
}

impl LeasePage {
    /// Where a backend's lease is, or where it belongs.
    pub fn find(&self, backend_id: &str) -> Result<usize, usize> {
        self.leases.binary_search_by(|lease| lease.backend_id.as_str().cmp(backend_id))
    }
}
