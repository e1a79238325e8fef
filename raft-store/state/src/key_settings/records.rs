use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use std::collections::{BTreeMap, BTreeSet};

/// The fixed quota charge per stored row, which covers the key and template names in a host name's row.
const ROW_BYTES: usize = 256;

impl OneVersion for KeySettings {}

/// `key_settings/{namespace}\0{name}`: settings that outlast a key's backends. The default has no row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct KeySettings {
    pub env: BTreeMap<String, String>,
    /// The key's host names, each of which has a row in `hosts`.
    pub hosts: BTreeSet<String>,
}

impl KeySettings {
    pub fn env_bytes(&self) -> usize {
        self.env.iter().map(|(name, value)| name.len() + value.len()).sum()
    }

    /// Returns the bytes charged to `settings_bytes`. `key_bytes` is the length of the key's row key.
    pub fn quota_bytes(&self, key_bytes: usize) -> u64 {
        let rows = usize::from(*self != Self::default()) + self.hosts.len();
        (rows * (ROW_BYTES + key_bytes) + self.env_bytes()) as u64
    }
}
