//! Finds which kept-running keys can access their saved files. Keys that cannot, for example because their
//! files are on a lost drone, must neither block other starts nor reserve capacity on drones.

use holdfast_api::KeyConfig;
use holdfast_api::files_record::{FilesConfig, OnLoss, StartScope};
use holdfast_state::files::FileReads;
use holdfast_state::kept::{KeptReads, StartQueue};
use holdfast_state::templates::Template;
use holdfast_tables::{ReadState, StateError, View, row_keys};

/// Maximum keys of one template examined per call.
const EXAMINED_MAX: usize = 1024;

pub struct KeptFiles<'a, R: ReadState> {
    view: &'a View<R>,
    name: &'a str,
    on_loss: OnLoss,
    ttl_ms: u64,
    now_ms: u64,
}

impl<'a, R: ReadState> KeptFiles<'a, R> {
    /// Prepares the checks for the keys of `template`. Returns `None` if the template has no files.
    pub fn of(
        view: &'a View<R>,
        name: &'a str,
        template: &Template,
        now_ms: u64,
    ) -> Result<Option<Self>, StateError> {
        let Some(FilesConfig { on_loss, .. }) = template.launch.options().files else {
            return Ok(None);
        };
        Ok(view.cluster()?.map(|cluster| {
            let ttl_ms = cluster.lease.or_ttl(cluster.own_ttl_ms(template.ttl_ms)).expiry_ms;
            Self { view, name, on_loss, ttl_ms, now_ms }
        }))
    }

    /// Returns true if the key has no files, or they are available and `is_offered` accepts their store's
    /// URL. This is only a cheap check before placement.
    fn may_start(&self, key: &KeyConfig, is_offered: impl Fn(&str) -> bool) -> Result<bool, StateError> {
        let Some(record) = self.view.files(key)?.filter(|record| !record.is_deleted()) else {
            return Ok(true);
        };
        let home = self.view.home_state(&record, self.ttl_ms, self.now_ms)?;
        let can_start = true;
        let has_failed = false;
        Ok(record.start_scope(self.on_loss, home, can_start, has_failed) != StartScope::Unavailable
            && is_offered(&record.store)
            && self.view.owned_files_store(&record.store)?.is_some())
    }

    /// Counts the keys that should be running but are not, and whose files would let them start. `is_offered`
    /// tells whether a suitable drone uses the store with a given URL.
    pub fn count_awaiting_room(&self, is_offered: impl Fn(&str) -> bool) -> Result<usize, StateError> {
        let free = self.view.due_keys(StartQueue::Kept, self.name, u64::MAX, u64::MAX, EXAMINED_MAX)?;
        free.iter().map(|key| self.may_start(key, &is_offered).map(usize::from)).sum()
    }

    /// Returns up to `limit` keys that are due to start, skipping those whose files are unavailable. Each
    /// call resumes at `cursor`, so that keys that cannot be placed do not starve the others.
    pub fn next_due(
        &self,
        queue: StartQueue,
        version: u64,
        cursor: &mut Vec<u8>,
        limit: usize,
    ) -> Result<Vec<KeyConfig>, StateError> {
        let start = std::mem::take(cursor).max(row_keys::pair(self.name, ""));
        let end = row_keys::due_start(self.name, version, self.now_ms.saturating_add(1), &[]);
        let mut found = Vec::new();
        if start >= end {
            return Ok(found);
        }
        let entries = self.view.0.scan(queue.table(), &start, Some(&end), EXAMINED_MAX + 1)?;
        for (examined, (entry, _)) in entries.into_iter().enumerate() {
            if examined == EXAMINED_MAX || found.len() == limit {
                *cursor = entry;
                break;
            }
            let Some((_, key)) = row_keys::split_due_start(&entry) else { continue };
            if self.may_start(&key.with_tag(""), |_| true)?
                && let Some(keep) = self.view.key_rules(key)?.keep
            {
                found.push(key.with_tag(keep.tag));
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::files_record::FilesRecord;
    use holdfast_state::kept::{Keep, KeyRules};
    use holdfast_tables::codec::encode;
    use holdfast_tables::{MemState, Table, Writes};

    #[test]
    fn every_due_key_gets_its_turn_however_many_wait_in_front_of_it() {
        let waiting = 2 * EXAMINED_MAX;
        let mut writes = Writes::new();
        for number in 0..waiting + 3 {
            let row = row_keys::pair("", &number.to_string());
            let rules = KeyRules { keep: Some(Keep::default()), ..KeyRules::default() };
            writes.insert(
                (Table::DueStarts, row_keys::due_start("t", 1, number as u64, &row)),
                Some(Vec::new()),
            );
            writes.insert((Table::KeyRules, row.clone()), Some(encode(&rules)));
            if number < waiting {
                writes.insert(
                    (Table::Files, row),
                    Some(encode(&FilesRecord { is_open: true, ..FilesRecord::default() })),
                );
            }
        }
        let mut state = MemState::default();
        state.commit(writes);
        let files =
            KeptFiles { view: &View(state), name: "t", on_loss: OnLoss::Wait, ttl_ms: 1, now_ms: 1 << 20 };
        let mut cursor = Vec::new();
        let found = [(); 5].map(|()| files.next_due(StartQueue::Kept, 1, &mut cursor, 2).unwrap().len());
        assert_eq!(found, [0, 0, 2, 1, 0]);
        assert_eq!(files.count_awaiting_room(|_| true).unwrap(), 0);
    }
}
