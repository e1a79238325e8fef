//! A replica's work in progress on one key, and its cache of the key's complete saves. No IO, clock or lock.
//!
//! ```text
//!            request_collection            begin_collection, once no save is being completed
//!   Open ───────────────────────▶ Draining ─────────────────────────────────────────────────▶ Collecting
//!    ▲                               │                                                            │
//!    └───────── end_collection ──────┴────────────────────────────────────────────────────────────┘
//! ```
//!
//! A save's missing objects can be fetched ("completion") in every phase but `Draining`. So a completion
//! either ends before a garbage collection lists the key's objects, or begins during `Collecting`, when the
//! objects that it needs are pinned against deletion.

use holdfast_files::{Completed, ObjectName};
use holdfast_types::files::SaveId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// Limit on commits waiting for one key, so that a lagging key cannot take all of a peer's request slots.
const PROPOSERS_MAX: usize = 4;
/// A commit that has retried this long needs this replica for a majority, so its save is fetched unthrottled.
const URGENT_AFTER: Duration = Duration::from_secs(1);
/// Maximum number of saves that are cached as complete, and of saves that are held for readers.
const SAVES_MAX: usize = 1_024;
/// How many recent save summaries are cached, so that catching up need not reread a key's newest save.
const RECENT_MAX: usize = 3;
/// Reading an object extends the protection from garbage collection of each opened save that may use it, but
/// only for this long after that save was opened. The newest opened save has no such limit.
const SHARED_HOLD_MAX: Duration = Duration::from_secs(3_600);
/// How long an object's presence on the disk is cached. Only another process can remove it meanwhile, and a
/// fresh check would not help, since that process could just as well remove it right after the check.
const PRESENCE_CACHE_TTL: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Open,
    /// A garbage collection is waiting for the saves being fetched or written. No further save may begin.
    Draining,
    /// Garbage collection may delete saves older than `anchor`, except those in `spared`, which are being
    /// read. `anchor` is `None` if the collection spares no reader, as when the key's files were deleted.
    Collecting { anchor: Option<SaveId>, spared: Vec<SaveId> },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SaveRole {
    /// The key's newest save. Only one such save is fetched at a time, so that no object is fetched twice.
    Head,
    Earlier,
}

/// A permit to complete one save. It must be returned to [`KeyState::end_completion`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Completion {
    save: SaveId,
    role: SaveRole,
    resets: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    AlreadyWhole,
    /// The request to confirm a save got one of the key's limited slots, and may wait for the save to be
    /// fetched. The caller must then free the slot with [`KeyState::release_proposer`].
    Admitted,
    TooMany,
}

/// Protects a save that is being read from garbage collection.
struct Hold {
    since: Instant,
    until: Instant,
}

/// A cache of the objects, with their sizes, that recent saves needed and found on the disk.
struct FoundObjects {
    since: Instant,
    objects: BTreeSet<(ObjectName, u64)>,
}

#[derive(Default)]
pub(crate) struct KeyState {
    phase: Phase,
    completions: usize,
    is_completing_head: bool,
    proposers: usize,
    /// The last save whose commit has had to wait for this replica, and since when.
    requested: Option<(SaveId, Instant)>,
    is_urgent: bool,
    whole: BTreeSet<SaveId>,
    found: Option<FoundObjects>,
    /// Counts the calls of [`Self::forget`], so that work in progress can detect cleared caches.
    resets: u64,
    recent: VecDeque<Completed>,
    holds: BTreeMap<SaveId, Hold>,
    /// The key's old saves up to this one were deleted to free disk space, and are not fetched again.
    dropped_up_to: Option<SaveId>,
}

impl KeyState {
    pub fn is_whole(&self, save: SaveId) -> bool {
        self.whole.contains(&save)
    }

    pub fn has_whole_save(&self) -> bool {
        !self.whole.is_empty()
    }

    /// Returns true if a commit is waiting for this replica, so that fetches must not be throttled.
    pub fn is_urgent(&self) -> bool {
        self.is_urgent
    }

    pub fn admit_proposer(&mut self, save: SaveId, now: Instant) -> Admission {
        if self.is_whole(save) {
            return Admission::AlreadyWhole;
        }
        let since = self.requested.filter(|(earlier, _)| *earlier == save).map_or(now, |(_, since)| since);
        self.requested = Some((save, since));
        self.is_urgent = now - since >= URGENT_AFTER;
        if self.proposers == PROPOSERS_MAX {
            return Admission::TooMany;
        }
        self.proposers += 1;
        Admission::Admitted
    }

    pub fn release_proposer(&mut self) {
        self.proposers -= 1;
    }

    /// Takes a permit to fetch the missing objects of `save`. Returns `None` if the caller must wait.
    pub fn begin_completion(&mut self, save: SaveId, role: SaveRole) -> Option<Completion> {
        if self.phase == Phase::Draining || (role == SaveRole::Head && self.is_completing_head) {
            return None;
        }
        self.completions += 1;
        self.is_completing_head |= role == SaveRole::Head;
        Some(Completion { save, role, resets: self.resets })
    }

    /// Caches a save as complete, unless the cache was invalidated during its completion.
    pub fn cache_complete(&mut self, completion: Completion) {
        if completion.resets == self.resets {
            self.whole.insert(completion.save);
        }
        if self.whole.len() > SAVES_MAX {
            self.whole.pop_first();
        }
    }

    /// Returns the `needed` objects that are not cached as present. A busy key's saves share most objects.
    pub fn uncached_objects(
        &mut self,
        mut needed: Vec<(ObjectName, u64)>,
        now: Instant,
    ) -> Vec<(ObjectName, u64)> {
        self.found.take_if(|found| now - found.since >= PRESENCE_CACHE_TTL);
        if let Some(found) = &self.found {
            needed.retain(|object| !found.objects.contains(object));
        }
        needed
    }

    /// Caches that `objects` were on disk at `since`, unless `forget` was called after `completion` began.
    pub fn note_found(&mut self, completion: Completion, objects: Vec<(ObjectName, u64)>, since: Instant) {
        if completion.resets == self.resets {
            self.found
                .get_or_insert(FoundObjects { since, objects: BTreeSet::new() })
                .objects
                .extend(objects);
        }
    }

    pub fn end_completion(&mut self, completion: Completion) {
        self.completions -= 1;
        self.is_completing_head &= completion.role != SaveRole::Head;
    }

    pub fn note_summary(&mut self, completed: Completed) {
        self.recent.push_front(completed);
        self.recent.truncate(RECENT_MAX);
    }

    pub fn summary(&self, save: SaveId) -> Option<Completed> {
        self.recent.iter().find(|it| it.save.id == save && self.is_whole(save)).cloned()
    }

    /// Invalidates the caches, so that every save is checked on the disk again.
    pub fn forget(&mut self) {
        self.whole.clear();
        self.found = None;
        self.resets += 1;
    }

    pub fn forget_superseded(&mut self, head: SaveId, kept: &[SaveId]) {
        self.whole.retain(|save| *save >= head || kept.contains(save));
    }

    pub fn drop_history_up_to(&mut self, save: SaveId) {
        self.dropped_up_to = self.dropped_up_to.max(Some(save));
    }

    pub fn is_dropped(&self, save: SaveId) -> bool {
        Some(save) <= self.dropped_up_to
    }

    /// Records a read. Reading the start of a manifest protects its save from garbage collection, and any
    /// read prolongs the protection of saves that may need the object. Returns true if the garbage collection
    /// in progress could delete the save, and so must stop.
    pub fn note_read(&mut self, object: ObjectName, offset: u64, now: Instant, hold: Duration) -> bool {
        let until = now + hold;
        self.holds.retain(|_, hold| hold.until > now);
        let newest = self.holds.last_key_value().map(|(save, _)| *save);
        for (save, hold) in self.holds.range_mut(object.save..) {
            if Some(*save) == newest || now - hold.since < SHARED_HOLD_MAX {
                hold.until = hold.until.max(until);
            }
        }
        if object.part != 0 || offset != 0 {
            return false;
        }
        let until = self.holds.remove(&object.save).map_or(until, |hold| hold.until.max(until));
        if self.holds.len() == SAVES_MAX {
            let next_to_end = self.holds.iter().min_by_key(|(_, hold)| hold.until).map(|(save, _)| *save);
            self.holds.retain(|save, _| Some(*save) != next_to_end);
        }
        self.holds.insert(object.save, Hold { since: now, until });
        matches!(&self.phase, Phase::Collecting { anchor, spared }
            if Some(object.save) < *anchor && !spared.contains(&object.save))
    }

    pub fn saves_being_read(&self, now: Instant) -> impl Iterator<Item = SaveId> {
        self.holds.iter().filter(move |(_, hold)| hold.until > now).map(|(save, _)| *save)
    }

    /// Blocks new saves so that a garbage collection can begin. Returns false if one is already under way.
    /// After a true result, the caller must call [`Self::end_collection`].
    pub fn request_collection(&mut self) -> bool {
        let is_free = self.phase == Phase::Open;
        if is_free {
            self.phase = Phase::Draining;
        }
        is_free
    }

    /// Begins a garbage collection of the saves older than `anchor`, and returns those that readers still
    /// need. Returns `None` while a save is being fetched or written; the caller then retries.
    pub fn begin_collection(&mut self, anchor: Option<SaveId>, now: Instant) -> Option<Vec<SaveId>> {
        if self.completions > 0 {
            return None;
        }
        let spared: Vec<SaveId> = self.saves_being_read(now).filter(|save| Some(*save) < anchor).collect();
        self.phase = Phase::Collecting { anchor, spared: spared.clone() };
        // Clear the caches, or a new save could be confirmed from them while its objects are being deleted.
        self.forget();
        Some(spared)
    }

    pub fn end_collection(&mut self) {
        if std::mem::take(&mut self.phase) != Phase::Draining {
            self.whole.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOLD: Duration = Duration::from_secs(60);

    fn save(sequence: u64) -> SaveId {
        format!("1-1-{sequence}").parse().unwrap()
    }

    fn read(state: &mut KeyState, sequence: u64, part: u32, now: Instant) -> bool {
        state.note_read(ObjectName { save: save(sequence), part }, 0, now, HOLD)
    }

    fn held(state: &KeyState, now: Instant) -> Vec<u64> {
        state.saves_being_read(now).map(|save| save.sequence).collect()
    }

    #[test]
    fn one_head_is_completed_at_a_time_and_history_does_not_hold_it_up() {
        let mut state = KeyState::default();
        let earlier = state.begin_completion(save(1), SaveRole::Earlier).unwrap();
        let head = state.begin_completion(save(2), SaveRole::Head).unwrap();
        state.end_completion(earlier);
        assert_eq!(state.begin_completion(save(3), SaveRole::Head), None);
        state.end_completion(head);
        assert!(!state.has_whole_save(), "both have failed");
        assert!(state.begin_completion(save(3), SaveRole::Head).is_some());
    }

    #[test]
    fn no_completion_spans_the_start_of_a_collection_and_none_is_remembered_across_it() {
        let now = Instant::now();
        let mut state = KeyState::default();
        let first = state.begin_completion(save(1), SaveRole::Head).unwrap();
        assert!(state.request_collection() && !state.request_collection());
        assert_eq!(state.begin_collection(None, now), None);
        assert_eq!(state.begin_completion(save(0), SaveRole::Earlier), None);
        state.cache_complete(first);
        state.end_completion(first);
        assert_eq!(state.admit_proposer(save(1), now), Admission::AlreadyWhole);
        assert_eq!(state.begin_collection(None, now), Some(vec![]));
        // The saves of a history are noted only after the last of them.
        state.cache_complete(first);
        assert_eq!(state.admit_proposer(save(1), now), Admission::Admitted);
        assert!(state.begin_completion(save(1), SaveRole::Head).is_some());
    }

    #[test]
    fn a_collection_that_gives_up_waiting_changes_nothing() {
        let mut state = KeyState::default();
        let slow = state.begin_completion(save(1), SaveRole::Earlier).unwrap();
        state.cache_complete(slow);
        assert!(state.request_collection());
        state.end_collection();
        assert!(state.is_whole(save(1)) && state.begin_completion(save(2), SaveRole::Head).is_some());
    }

    #[test]
    fn a_completion_from_before_a_doubt_is_not_remembered() {
        let mut state = KeyState::default();
        let completion = state.begin_completion(save(1), SaveRole::Head).unwrap();
        state.forget();
        state.cache_complete(completion);
        assert!(!state.is_whole(save(1)));
    }

    fn object(sequence: u64, size: u64) -> (ObjectName, u64) {
        (ObjectName { save: save(sequence), part: 0 }, size)
    }

    /// Completes a save that needs these objects. Returns those that it has looked for.
    fn complete(state: &mut KeyState, needed: &[(ObjectName, u64)], now: Instant) -> Vec<(ObjectName, u64)> {
        let completion = state.begin_completion(save(9), SaveRole::Head).unwrap();
        let looked_for = state.uncached_objects(needed.to_vec(), now);
        state.note_found(completion, looked_for.clone(), now);
        state.end_completion(completion);
        looked_for
    }

    #[test]
    fn a_busy_key_looks_only_for_new_objects_and_regularly_for_all() {
        let now = Instant::now();
        let mut state = KeyState::default();
        let needed = [object(1, 10), object(2, 20)];
        assert_eq!(complete(&mut state, &needed[..1], now), needed[..1]);
        assert_eq!(complete(&mut state, &needed, now + PRESENCE_CACHE_TTL / 2), needed[1..]);
        assert_eq!(complete(&mut state, &[object(1, 11)], now + PRESENCE_CACHE_TTL / 2), [object(1, 11)]);
        assert_eq!(complete(&mut state, &needed, now + PRESENCE_CACHE_TTL), needed);
    }

    #[test]
    fn objects_are_looked_for_again_once_a_collection_has_begun_and_after_a_doubt() {
        let now = Instant::now();
        let mut state = KeyState::default();
        let needed = [object(1, 10)];
        complete(&mut state, &needed, now);
        assert!(state.request_collection() && state.begin_collection(None, now).is_some());
        assert_eq!(complete(&mut state, &needed, now), needed);
        let overtaken = state.begin_completion(save(2), SaveRole::Earlier).unwrap();
        state.forget();
        state.note_found(overtaken, needed.to_vec(), now);
        assert_eq!(complete(&mut state, &needed, now), needed);
    }

    #[test]
    fn proposers_are_bounded_and_one_that_keeps_asking_is_urgent() {
        let now = Instant::now();
        let mut state = KeyState::default();
        for _ in 0..PROPOSERS_MAX {
            assert_eq!(state.admit_proposer(save(1), now), Admission::Admitted);
        }
        assert!(!state.is_urgent());
        assert_eq!(state.admit_proposer(save(1), now + URGENT_AFTER), Admission::TooMany);
        assert!(state.is_urgent());
        state.release_proposer();
        assert_eq!(state.admit_proposer(save(2), now + URGENT_AFTER), Admission::Admitted);
        assert!(!state.is_urgent());
    }

    #[test]
    fn a_save_is_held_while_objects_that_it_may_need_are_read() {
        let mut now = Instant::now();
        let mut state = KeyState::default();
        for sequence in [2, 5, 7] {
            read(&mut state, sequence, 0, now);
        }
        for (duration, expected) in [(2 * HOLD, vec![5, 7]), (SHARED_HOLD_MAX, vec![7])] {
            let end = now + duration;
            while now < end {
                now += HOLD / 2;
                read(&mut state, 3, 1, now);
            }
            assert_eq!(held(&state, now), expected);
        }
        assert!(held(&state, now + HOLD).is_empty());
    }

    #[test]
    fn a_collection_spares_its_readers_and_stops_for_a_new_one_unless_the_key_is_deleted() {
        let now = Instant::now();
        let mut state = KeyState::default();
        read(&mut state, 2, 0, now);
        assert!(state.request_collection());
        assert_eq!(state.begin_collection(Some(save(5)), now), Some(vec![save(2)]));
        assert_eq!([2, 5, 3].map(|sequence| read(&mut state, sequence, 0, now)), [false, false, true]);
        state.end_collection();
        assert!(state.request_collection());
        assert_eq!(state.begin_collection(None, now), Some(vec![]));
        assert!(!read(&mut state, 4, 0, now));
    }
}
