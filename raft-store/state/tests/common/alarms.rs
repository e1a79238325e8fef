//! Builders of the commands for alarms, and the invariants of their tables.

use super::key;
use holdfast_state::alarms::{AlarmCommand, AlarmReads, AlarmRecord};
use holdfast_state::kept::{KeptReads, KeyRules};
use holdfast_state::log::Command;
use holdfast_tables::codec::decode;
use holdfast_tables::old_levels::{FORMAT_LEVEL_ALARMS, FORMAT_LEVEL_LASTING_ALARMS};
use holdfast_tables::{MemState, ReadState, Table, View, row_keys};
use holdfast_types::{DroneId, FencingToken};
use std::collections::{BTreeMap, BTreeSet};

pub fn wake(name: &str, template: &str, at_ms: u64) -> Command {
    Command::Alarm(AlarmCommand::Wake { key: key(name, ""), template: template.to_owned(), at_ms })
}

/// With `only`, by a caller that may use only that template.
pub fn cancel(name: &str, only: Option<&str>) -> Command {
    let templates = only.map(|template| vec![template.to_owned()]);
    Command::Alarm(AlarmCommand::Cancel { namespace: String::new(), name: name.to_owned(), templates })
}

pub fn by_holder(drone_id: i32, backend_id: &str, token: u64, sequence: u64, at_ms: Option<u64>) -> Command {
    let backend_id = backend_id.to_owned();
    Command::Alarm(AlarmCommand::ByHolder {
        drone_id: DroneId(drone_id),
        backend_id,
        token: FencingToken(token),
        sequence,
        at_ms,
    })
}

pub fn ring(wall_ms: u64) -> Command {
    Command::Alarm(AlarmCommand::Ring { wall_ms })
}

pub fn mark_read(name: &str, index: u64) -> Command {
    Command::Alarm(AlarmCommand::MarkRead { namespace: String::new(), name: name.to_owned(), index })
}

pub fn settle(name: &str, saved_index: Option<u64>) -> Command {
    Command::Alarm(AlarmCommand::Settle { namespace: String::new(), name: name.to_owned(), saved_index })
}

/// Counts and index are those of the rows, the leader overlooks no alarm, and an alarm keeps its key only once it has rung.
pub(super) fn tables_agree(state: &MemState) {
    let view = View(state);
    let rows = |table| state.scan(table, &[], None, usize::MAX).unwrap();
    let counts = view.alarm_counts().unwrap();
    let (mut times, mut rung) = (BTreeSet::new(), BTreeMap::new());
    let mut namespaces: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
    for (row, bytes) in rows(Table::Alarms) {
        let alarm: AlarmRecord = decode(&bytes).unwrap();
        let key = row_keys::split_key(&row).unwrap();
        *namespaces.entry(row_keys::pair(key.namespace, "")).or_default() += 1;
        let indexed_at_ms = if alarm.rung_index.is_some() { 0 } else { alarm.at_ms.max(1) };
        let entry = row_keys::due_start(&alarm.template, alarm.template_id, indexed_at_ms, &row);
        let is_void = view.alarm(key).unwrap().is_none();
        if is_void || alarm.rung_index.is_none() {
            let of = row_keys::template_version(&alarm.template, alarm.template_id);
            let cursor = state.get(Table::AlarmCursors, &of).unwrap();
            assert!(cursor.is_some_and(|cursor| cursor <= entry), "the cursor has passed {alarm:?}");
        }
        times.insert(entry);
        if is_void {
            assert!(counts.should_ring(0), "the void {alarm:?} would stay: {counts:?}");
        }
        if alarm.rung_index.is_some() {
            assert!(view.key_rules(key).unwrap().keep.is_some(), "{alarm:?} keeps no key");
            rung.insert(row, alarm);
        } else {
            assert!(counts.should_ring(indexed_at_ms), "{alarm:?} would be late: {counts:?}");
        }
    }
    assert_eq!((counts.alarms, counts.rung), (times.len() as u64, rung.len() as u64));
    assert_eq!(BTreeSet::from_iter(rows(Table::AlarmTimes).into_iter().map(|(entry, _)| entry)), times);
    let namespaces = namespaces.into_iter().map(|(row, count)| (row, count.to_be_bytes().to_vec()));
    assert_eq!(rows(Table::NamespaceAlarms), Vec::from_iter(namespaces));

    for (row, bytes) in rows(Table::KeyRules) {
        let rules: KeyRules = decode(&bytes).unwrap();
        if rules.is_by_alarm {
            let (keep, alarm) = (rules.keep.unwrap(), &rung[&row]);
            assert_eq!((&keep.template, &keep.tag), (&alarm.template, &alarm.tag));
        }
    }
    assert_eq!(counts.unsaved, rows(Table::UnsavedAlarms).len() as u64);
    if view.format_level().unwrap() < FORMAT_LEVEL_LASTING_ALARMS {
        assert_eq!(counts.unsaved, 0);
        assert!(rows(Table::Alarms).iter().all(|(_, bytes)| bytes[0] == 1), "level 3 has one layout");
        assert!(rows(Table::Backends).iter().all(|(_, bytes)| bytes[0] <= 5), "level 3 has five");
    }
    if view.format_level().unwrap() < FORMAT_LEVEL_ALARMS {
        assert_eq!(state.get(Table::Meta, row_keys::ALARM_COUNTS).unwrap(), None, "levels 1 and 2 have none");
    }
}
