//! The invariants of the index of access tokens by name.

use holdfast_state::access::AccessTokenRecord;
use holdfast_tables::codec::decode;
use holdfast_tables::old_levels::FORMAT_LEVEL_TOKEN_NAMES;
use holdfast_tables::{MemState, ReadState, Table, View, row_keys};

/// The stored number of access tokens; `None` until they are indexed.
pub fn count(state: &MemState) -> Option<u64> {
    let row = state.get(Table::Meta, row_keys::ACCESS_TOKEN_COUNT).unwrap()?;
    Some(u64::from_be_bytes(row.try_into().unwrap()))
}

pub fn tables_agree(state: &MemState) {
    let rows = |table| state.scan(table, &[], None, usize::MAX).unwrap();
    let mut names = Vec::new();
    if let Some(count) = count(state) {
        assert!(View(state).format_level().unwrap() >= FORMAT_LEVEL_TOKEN_NAMES);
        for (digest, bytes) in rows(Table::AccessTokens) {
            names.push((decode::<AccessTokenRecord>(&bytes).unwrap().name.into_bytes(), digest));
        }
        names.sort_unstable();
        assert_eq!(count, names.len() as u64);
    }
    assert_eq!(rows(Table::AccessTokenNames), names);
}
