//! A key's own variables and host names, which outlast its backends.

use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use std::collections::{BTreeMap, BTreeSet};

/// What each row counts as besides its text. The row of a host name has the key and a template.
const ROW_BYTES: usize = 256;

impl OneVersion for KeySettings {}

/// `key_settings/{namespace}\0{name}`. The default has no row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct KeySettings {
    pub env: BTreeMap<String, String>,
    /// Its rows in `hosts`.
    pub hosts: BTreeSet<String>,
}

impl KeySettings {
    /// Of all names and values.
    pub fn env_bytes(&self) -> usize {
        self.env.iter().map(|(name, value)| name.len() + value.len()).sum()
    }

    /// What it counts as in `settings_bytes`, for a key whose namespace and name are so long.
    pub fn quota_bytes(&self, key_bytes: usize) -> u64 {
        let rows = usize::from(*self != Self::default()) + self.hosts.len();
        (rows * (ROW_BYTES + key_bytes) + self.env_bytes()) as u64
    }
}
