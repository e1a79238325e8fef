//! Tracks busy keys, which are saved too often to keep their superseded saves for an hour. No IO or clock.
//!
//! A busy key's garbage is collected up to a save that this replica has had for a minute. That is too short
//! for a slow reader, so a save that a client has opened is kept for an hour, even if the client pauses.

use holdfast_types::KeyConfig;
use holdfast_types::files::SaveId;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// The number of new saves that makes a key busy, and worth a garbage collection, which reads all kept saves.
pub(crate) const BUSY_SAVES: u64 = 500;
/// Delays a busy key's collection, so readers can open a superseded save, or reopen one after our restart.
pub(crate) const BUSY_DELAY: Duration = Duration::from_secs(60);
const OPENED_FOR: Duration = Duration::from_secs(3_600);
/// Limits the saves per key that are kept because a client has opened them. Each pins about 32 files.
const OPENED_MAX: usize = 128;

#[derive(Default)]
pub(crate) struct BusyKeys {
    /// For each often-saved key, the save before which garbage is collected, and when that was scheduled.
    anchors: BTreeMap<KeyConfig, (SaveId, Instant)>,
    /// The saves whose manifests clients have read, oldest first. Kept for all keys, as any may get busy.
    opened: BTreeMap<KeyConfig, VecDeque<(SaveId, Instant)>>,
}

impl BusyKeys {
    /// Schedules garbage collection up to the save `anchor`. Returns false if the key is already scheduled.
    pub fn schedule(&mut self, key: &KeyConfig, anchor: SaveId, now: Instant) -> bool {
        let is_new = !self.anchors.contains_key(key);
        if is_new {
            self.anchors.insert(key.clone(), (anchor, now));
        }
        is_new
    }

    /// Returns the keys to garbage-collect, each up to a save. A key stays due until [`Self::finish`].
    pub fn due(&self, now: Instant) -> Vec<(KeyConfig, SaveId)> {
        let due = self.anchors.iter().filter(|(_, (_, since))| now - *since >= BUSY_DELAY);
        due.map(|(key, (anchor, _))| (key.clone(), *anchor)).collect()
    }

    pub fn finish(&mut self, key: &KeyConfig) {
        self.anchors.remove(key);
    }

    pub fn note_opened(&mut self, key: KeyConfig, save: SaveId, now: Instant) {
        let saves = self.opened.entry(key).or_default();
        saves.retain(|(other, _)| *other != save);
        if saves.len() == OPENED_MAX {
            saves.pop_front();
        }
        saves.push_back((save, now));
    }

    pub fn opened(&self, key: &KeyConfig) -> Vec<SaveId> {
        self.opened.get(key).into_iter().flatten().map(|(save, _)| *save).collect()
    }

    pub fn expire_opened(&mut self, now: Instant) {
        self.opened.retain(|_, saves| {
            saves.retain(|(_, at)| now - *at < OPENED_FOR);
            !saves.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn save(sequence: usize) -> SaveId {
        format!("1-1-{sequence}").parse().unwrap()
    }

    #[test]
    fn later_saves_neither_delay_a_collection_nor_move_its_anchor() {
        let now = Instant::now();
        let key = KeyConfig::default();
        let mut busy = BusyKeys::default();
        assert!(busy.schedule(&key, save(1), now));
        assert!(!busy.schedule(&key, save(2), now + BUSY_DELAY / 2));
        assert!(busy.due(now + BUSY_DELAY / 2).is_empty());
        assert_eq!(busy.due(now + BUSY_DELAY), [(key.clone(), save(1))]);
        busy.finish(&key);
        assert!(busy.schedule(&key, save(3), now + BUSY_DELAY));
    }

    #[test]
    fn opened_saves_are_bounded_and_one_that_is_opened_again_outlasts_the_others() {
        let now = Instant::now();
        let key = KeyConfig::default();
        let mut busy = BusyKeys::default();
        for sequence in 2..3 * OPENED_MAX {
            busy.note_opened(key.clone(), save(sequence), now);
            busy.note_opened(key.clone(), save(1), now + BUSY_DELAY);
        }
        assert_eq!(busy.opened(&key).len(), OPENED_MAX);
        busy.expire_opened(now + OPENED_FOR);
        assert_eq!(busy.opened(&key), [save(1)]);
        busy.expire_opened(now + 2 * OPENED_FOR);
        assert!(busy.opened.is_empty());
    }
}
