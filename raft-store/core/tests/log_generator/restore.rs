//! Turns a state into a restored one. The real restore is in a crate above this one, so this follows its rules.

use super::Generator;
use holdfast_core::codec::{decode, encode_at};
use holdfast_core::kv::{Table, Writes, keys};
use holdfast_core::limits::{NAME_HELD_MS, SUPPLIED_ID_KEEP_MS};
use holdfast_core::records::{
    BackendRecord, DroneRecord, Due, KeyRules, Presence, ProgressRecord, RestoredRecord, StartQueue,
    TemplateCounts, Trial,
};
use holdfast_types::{BackendState, BackendStatus, FilesCondition};

const KEPT: [Table; 25] = {
    use Table as T;
    [
        T::Templates,
        T::FilesStores,
        T::Terminated,
        T::SuppliedIds,
        T::SuppliedEnds,
        T::NamespaceBackends,
        T::TemplateVersions,
        T::Files,
        T::FilesHomes,
        T::FilesCollections,
        T::Alarms,
        T::AlarmTimes,
        T::AlarmCursors,
        T::NamespaceAlarms,
        T::UnsavedAlarms,
        T::KeySettings,
        T::Hosts,
        T::TlsNames,
        T::TlsPems,
        T::TlsDue,
        T::TlsOrders,
        T::SettingsBytes,
        T::DroneNames,
        T::Machines,
        T::LostDrones,
    ]
};
const KEPT_META: [&[u8]; 5] = [keys::FORMAT, keys::WALL_CLOCK, keys::ALARM_COUNTS, keys::TLS, keys::BACKUPS];

impl Generator {
    pub fn restored(&self) -> Self {
        let Self { level, now_ms, .. } = *self;
        let mut writes = Writes::new();
        let mut put = |table, key: &[u8], value| drop(writes.insert((table, key.to_vec()), Some(value)));
        let mut counts = TemplateCounts {
            templates: self.rows(Table::Templates).len() as u64,
            ..TemplateCounts::default()
        };
        for ((table, key), value) in self.state.rows() {
            let value = match table {
                Table::Meta if KEPT_META.contains(&key.as_slice()) => value.clone(),
                Table::Trials => encode_at(&Trial { backend_id: None, ..decode(value).unwrap() }, level),
                Table::KeyRules => {
                    let mut rules: KeyRules = decode(value).unwrap();
                    counts.key_rules += u64::from(rules.is_by_operator());
                    counts.kept_keys += u64::from(rules.operators_keep().is_some());
                    if let Some(keep) = &mut rules.keep {
                        keep.due = Some(Due::default());
                    }
                    if let Some((queue, entry)) = rules.due_entry(key) {
                        counts.due_starts += u64::from(queue == StartQueue::Kept);
                        put(queue.table(), &entry, Vec::new());
                    }
                    encode_at(&rules, level)
                }
                Table::Backends => {
                    let mut backend: BackendRecord = decode(value).unwrap();
                    let last_status = backend.state().status();
                    if last_status != BackendStatus::Terminated {
                        backend.history.push((now_ms, BackendState::lost(last_status)));
                        put(Table::Terminated, &keys::timed(now_ms, key), Vec::new());
                        if backend.id_supplied {
                            put(
                                Table::SuppliedEnds,
                                &keys::timed(now_ms + SUPPLIED_ID_KEEP_MS, key),
                                Vec::new(),
                            );
                        }
                    } else if backend.drone.presence == Presence::Leaving {
                        put(
                            Table::Terminated,
                            &keys::timed(backend.history.last().unwrap().0, key),
                            Vec::new(),
                        );
                    }
                    encode_at(
                        &BackendRecord { terminate_action: None, end_filed_at_ms: None, ..backend },
                        level,
                    )
                }
                Table::Drones => {
                    let mut drone: DroneRecord = decode(value).unwrap();
                    let store = drone.scheduling().condition.files_store().map(str::to_owned);
                    drone.scheduling = None;
                    if let Some(store) = store {
                        let files = FilesCondition { store, ..FilesCondition::default() };
                        drone.change_scheduling(|it| it.condition.files = Some(Box::new(files)));
                    }
                    drone.session.id.clear();
                    drone.session.is_listed = false;
                    put(Table::DronesHeard, &keys::timed(now_ms, key), Vec::new());
                    let drone = DroneRecord {
                        heartbeat: None,
                        backend_count: 0,
                        backends_digest: None,
                        drain_deadline_ms: None,
                        stopping: false,
                        registered_at_ms: now_ms - NAME_HELD_MS,
                        heard_filed_at_ms: Some(now_ms),
                        ..drone
                    };
                    encode_at(&drone, level)
                }
                _ if KEPT.contains(table) => value.clone(),
                _ => continue,
            };
            put(*table, key, value);
        }
        let cluster = self.view().cluster().unwrap().unwrap();
        let index = 1 << 32;
        let restored = RestoredRecord {
            from_cluster_id: cluster.cluster_id,
            from_index: self.index,
            index,
            lease: cluster.lease,
            terminated_keep_ms: cluster.terminated_keep_ms,
            key_events_kept: cluster.key_events_kept,
            quarantine_ms: 70_000,
            acquisitions_from_ms: None,
            max_ttl_ms: cluster.max_ttl_ms,
        };
        let progress = self.view().progress().unwrap();
        let last_drone_id = progress.last_drone_id + 1_000;
        let progress = ProgressRecord {
            keys_held: 0,
            key_events: 0,
            idempotency_records: 0,
            published: Vec::new(),
            last_drone_id,
            ..progress
        };
        put(Table::Meta, keys::RESTORED, encode_at(&restored, level));
        put(Table::Meta, keys::PROGRESS, encode_at(&progress, level));
        put(Table::Meta, keys::TEMPLATE_COUNTS, encode_at(&counts, level));
        let mut next = Self {
            index,
            now_ms,
            level,
            term: self.term + 1,
            store: self.store.clone(),
            ..Self::new(100 + u64::from(level), level)
        };
        next.state.commit(writes);
        next
    }
}
