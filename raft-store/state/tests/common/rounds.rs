//! The invariants of the tables of rounds.

use holdfast_keys::{KeyHolder, KeyReads, LeasePage, ROUNDS_PER_DRONE_MAX, Renewable, Renewer, Rounds};
use holdfast_state::backends::{BackendReads, Presence};
use holdfast_tables::codec::decode;
use holdfast_tables::old_levels::FORMAT_LEVEL_ROUNDS;
use holdfast_tables::{MemState, ReadState, Table, View, row_keys};
use holdfast_types::KeyName;
use std::collections::{BTreeMap, BTreeSet};

pub fn tables_agree(state: &MemState) {
    let view = View(state);
    let rows = |table| state.scan(table, &[], None, usize::MAX).unwrap();

    // A round is renewed without reading its members, so each of them must be allowed to renew with that ttl.
    let mut members: BTreeMap<(Vec<u8>, Option<u64>), u32> = BTreeMap::new();
    for (row_key, bytes) in rows(Table::LeasePages) {
        let renewer = Renewer::of_page(&row_key).unwrap();
        let page: LeasePage = decode(&bytes).unwrap();
        for lease in &page.leases {
            let Renewable::InRound(own_ttl_ms) = lease.renewable else { continue };
            match renewer {
                Renewer::Drone(drone_id) => {
                    let backend = view.backend(lease.id.as_str()).unwrap().unwrap();
                    let key = view.key(backend.key.as_name()).unwrap().unwrap();
                    assert!(key.allow_renew && backend.drone.presence != Presence::Leaving, "{lease:?}");
                    assert_eq!((backend.drone.id, backend.ttl_ms), (drone_id, own_ttl_ms), "{lease:?}");
                }
                Renewer::Client { namespace, .. } => {
                    let key = view.key(KeyName { namespace, name: lease.id.as_str() }).unwrap().unwrap();
                    let KeyHolder::Program { expiry_ms, .. } = key.holder else { panic!("{key:?}") };
                    assert!(key.allow_renew, "{lease:?}");
                    assert_eq!(view.cluster().unwrap().unwrap().own_ttl_ms(Some(expiry_ms)), own_ttl_ms);
                }
            }
            assert!(
                page.indexed_at_ms.is_some(),
                "the page could not be indexed earlier when {lease:?} leaves"
            );
            *members.entry((renewer.row(), own_ttl_ms)).or_default() += 1;
        }
    }

    // Each round counts its members, and each row has one entry in the index, which is never late.
    let mut indexed = BTreeSet::new();
    for (row, bytes) in rows(Table::Rounds) {
        assert!(view.format_level().unwrap() >= FORMAT_LEVEL_ROUNDS);
        let Rounds { rounds, indexed_at_ms } = decode(&bytes).unwrap();
        assert!((1..=ROUNDS_PER_DRONE_MAX).contains(&rounds.len()), "{rounds:?}");
        let indexed_at_ms = indexed_at_ms.unwrap();
        for round in rounds {
            assert_eq!(members.remove(&(row.clone(), round.own_ttl_ms)), Some(round.members), "{round:?}");
            assert!(indexed_at_ms <= round.expires_at_ms, "{round:?} is indexed under {indexed_at_ms}");
        }
        indexed.insert(row_keys::timed(indexed_at_ms, &row));
    }
    assert_eq!(members, BTreeMap::new(), "members without a round");
    assert_eq!(BTreeSet::from_iter(rows(Table::RoundExpiry).into_iter().map(|(entry, _)| entry)), indexed);
}
