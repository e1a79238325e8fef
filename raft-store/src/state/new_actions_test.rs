//! The write buffer answers for new actions alone. Reads must find what they would find with the database asked too.

use crate::raft::encoding::WireLogId;
use crate::state::database::cf;
use crate::state::handle::StateHandle;
use crate::state::memory::StateMemory;
use holdfast_tables::{MemState, ReadState, Table, Writes, row_keys};
use holdfast_types::DroneId;
use proptest::prelude::*;

const DRONES: std::ops::Range<i32> = 1..3;

#[derive(Debug, Clone)]
enum Turn {
    /// An entry writes or deletes an action of a drone that was made so many entries ago.
    Entry { drone_id: i32, ago: u64, is_there: bool },
    /// Sets the buffer aside as the flusher does before it writes, or writes the one that was set aside.
    HalfFlush,
    /// Installs a snapshot of the state, which opens another database.
    Replace,
}

fn turn() -> impl Strategy<Value = Turn> {
    prop_oneof![
        12 => (DRONES, 0..4_u64, any::<bool>()).prop_map(|(drone_id, ago, is_there)| Turn::Entry { drone_id, ago, is_there }),
        6 => Just(Turn::HalfFlush),
        1 => Just(Turn::Replace),
    ]
}

fn commit(state: &StateHandle, index: u64, key: Vec<u8>, value: Option<Vec<u8>>) -> Writes {
    let writes = Writes::from([((Table::Actions, key), value)]);
    state.commit(writes.clone(), WireLogId { term: 1, index }.into(), None).unwrap();
    writes
}

fn assert_reads_alike(state: &StateHandle, model: &MemState, index: u64) {
    for (drone_id, index) in
        DRONES.flat_map(|id| (index.saturating_sub(6)..=index + 1).map(move |index| (id, index)))
    {
        let key = row_keys::action(DroneId(drone_id), index, 0);
        assert_eq!(state.get(Table::Actions, &key).unwrap(), model.get(Table::Actions, &key).unwrap());
        for end in [
            Some(row_keys::after_drone(DroneId(drone_id))),
            Some(row_keys::after_drone(DroneId(drone_id + 1))),
            None,
        ] {
            for (start, limit) in [(key.clone(), 9), (row_keys::after(key.clone()), 1)] {
                let scan = |state: &dyn ReadState| {
                    state.scan(Table::Actions, &start, end.as_deref(), limit).unwrap()
                };
                assert_eq!(scan(state), scan(model));
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn actions_read_alike_wherever_they_are(turns in prop::collection::vec(turn(), 1..60)) {
        let dir = tempfile::tempdir().unwrap();
        let state = StateHandle::open(&dir.path().join("state"), StateMemory::default()).unwrap();
        let (mut model, mut index) = (MemState::default(), 0_u64);
        for life in turns.split(|turn| matches!(turn, Turn::Replace)) {
            let db = state.current();
            // This test takes the place of the flusher.
            let flusher = db.flushing.lock();
            let mut aside = None;
            for turn in life {
                if let Turn::Entry { drone_id, ago, is_there } = *turn {
                    index += 1;
                    let key = row_keys::action(DroneId(drone_id), index.saturating_sub(ago), 0);
                    model.commit(commit(&state, index, key, is_there.then(|| index.to_string().into())));
                } else if let Some(layer) = aside.take() {
                    db.write(std::sync::Arc::as_ref(&layer)).unwrap();
                } else {
                    aside = db.layers_mut().set_aside();
                }
                assert_reads_alike(&state, &model, index);
            }
            if let Some(layer) = aside {
                db.write(&layer).unwrap();
            }
            drop(flusher);
            let copy = tempfile::tempdir_in(dir.path()).unwrap();
            state.checkpoint(&copy.path().join("db")).unwrap();
            state.replace(&copy.path().join("db")).unwrap();
        }
    }
}

#[test]
fn an_action_that_is_acknowledged_soon_never_reaches_the_database() {
    let dir = tempfile::tempdir().unwrap();
    let state = StateHandle::open(dir.path(), StateMemory::default()).unwrap();
    commit(&state, 1, row_keys::action(DroneId(1), 1, 0), Some(Vec::new()));
    state.make_durable().unwrap();
    let db = state.current();
    let flusher = db.flushing.lock();
    commit(&state, 2, row_keys::action(DroneId(1), 2, 0), Some(Vec::new()));
    commit(&state, 3, row_keys::action(DroneId(1), 2, 0), None);
    drop(flusher);
    state.make_durable().unwrap();
    let table = cf(&db.db, Table::Actions).unwrap();
    assert_eq!(db.db.property_int_value_cf(table, "rocksdb.num-entries-active-mem-table").unwrap(), Some(1));
}
