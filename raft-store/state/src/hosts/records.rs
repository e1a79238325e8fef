//! The record of a host name.

use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use holdfast_types::KeyConfig;

impl OneVersion for HostRecord {}

/// `hosts/{host name}`: requests for this name go to a key, and start it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct HostRecord {
    pub key: KeyConfig,
    pub template: String,
    /// Requests need no token.
    pub is_public: bool,
}
