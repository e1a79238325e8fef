//! Reads outside `apply`, during which entries are applied.

use crate::common::key;
use crate::guards::{put, with_a_holder};
use holdfast_state::backends::{ActionReads, BackendReads, DroneReads};
use holdfast_state::certificates::{CertificateReads, TlsName, TlsPems};
use holdfast_state::entry::CommandError;
use holdfast_tables::codec::encode;
use holdfast_tables::{MemState, ReadState, Row, StateError, Table, View, row_keys};
use holdfast_types::DroneId;
use std::cell::Cell;

pub struct Changing<'a> {
    reads_left: Cell<u32>,
    before: &'a MemState,
    after: &'a MemState,
}

/// Returns a view that shows `before` to its first `reads` reads, and `after` to all later ones.
pub fn changing_after<'a>(reads: u32, before: &'a MemState, after: &'a MemState) -> View<Changing<'a>> {
    View(Changing { reads_left: Cell::new(reads), before, after })
}

impl Changing<'_> {
    fn version(&self) -> &MemState {
        let left = self.reads_left.replace(self.reads_left.get().saturating_sub(1));
        if left > 0 { self.before } else { self.after }
    }
}

impl ReadState for Changing<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        self.version().get(table, key)
    }

    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        self.version().scan(table, start, end, limit)
    }
}

#[test]
fn a_row_that_is_deleted_with_its_reference_between_two_reads_is_no_damage() {
    let mut replica = with_a_holder();
    let name = TlsName { revision: 1, ..TlsName::default() };
    put(&mut replica, Table::TlsNames, b"a.test".to_vec(), Some(encode(&name)));
    put(&mut replica, Table::TlsPems, 1_u64.to_be_bytes().to_vec(), Some(encode(&TlsPems::default())));
    let empty = MemState::default();
    let racing = |reads| changing_after(reads, &replica.state, &empty);

    assert_eq!(racing(1).drone_by_name("c", "d1").unwrap(), None);
    assert!(racing(2).drone_by_name("c", "d1").unwrap().is_some());
    assert_eq!(racing(1).backend_for(&key("k", ""), None, 0).unwrap(), None);
    assert!(racing(2).backend_for(&key("k", ""), None, 0).unwrap().is_some());
    assert_eq!(racing(1).tls_name_with_pems("a.test").unwrap(), None);
    assert!(racing(2).tls_name_with_pems("a.test").unwrap().is_some());
    // The first two reads are the drone and its actions.
    assert_eq!(racing(2).due_actions(DroneId(1), "s1", None, 0, 10).unwrap(), []);
}

#[test]
fn a_reference_that_stays_without_its_row_is_damage() {
    let mut replica = with_a_holder();
    put(&mut replica, Table::Backends, b"b1".to_vec(), None);
    let found = replica.view().backend_for(&key("k", ""), None, 0);
    assert!(matches!(found, Err(CommandError::State(StateError::Damaged(_)))));
    assert!(matches!(replica.view().due_actions(DroneId(1), "s1", None, 0, 10), Err(StateError::Damaged(_))));

    put(&mut replica, Table::Drones, row_keys::drone(DroneId(1)), None);
    assert!(matches!(replica.view().drone_by_name("c", "d1"), Err(StateError::Damaged(_))));
}
