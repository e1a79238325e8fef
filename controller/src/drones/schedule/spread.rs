//! Lets a key leave its home drone, which has its files, if that drone has far too many of the backends.
//!
//! This only changes which drones are proposed. `apply` refuses any other drone than the home while the key
//! has unsaved files there, so a decision from a stale replica loses nothing.

use super::{DronePresence, ListedDrone, SAMPLE_DRONES, SuitableDrones};
use holdfast_api::KeyConfig;
use holdfast_api::files_record::FilesRecord;
use holdfast_state::backends::BackendReads;
use holdfast_state::files::FileReads;
use holdfast_state::starts::{CANDIDATES_MAX, Need};
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::DroneId;
use rand::RngExt;
use rand::seq::IndexedRandom;

/// A drone is crowded at 1.5 times the other drones' average backend count, plus this margin.
const CROWDED_MARGIN: u64 = 4;
/// A key with more bytes of files stays on its drone, since a download would delay its start too long.
const MOVED_BYTES_MAX: u64 = 1 << 30;
/// How long after a backend's end the key's next start waits for the final save of its files. A key that is
/// always restarted at once could otherwise never leave a crowded drone.
const SAVE_WAIT_MS: u64 = 3_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Mobility {
    Leaves,
    AwaitsSave,
    Stays,
}

impl Mobility {
    pub(super) fn read<R: ReadState>(
        view: &View<R>,
        key: &KeyConfig,
        now_ms: u64,
    ) -> Result<Self, StateError> {
        let ended_at_ms = view.last_backend(key)?.and_then(|(_, last)| last.history.last().map(|it| it.0));
        let ended_ago_ms = ended_at_ms.map_or(u64::MAX, |at_ms| now_ms.saturating_sub(at_ms));
        Ok(view.files(key)?.map_or(Self::Stays, |files| Self::of(&files, ended_ago_ms)))
    }

    fn of(files: &FilesRecord, ended_ago_ms: u64) -> Self {
        let needs_home = files.is_damaged || files.needs_marker || files.save_problem.is_some();
        if needs_home || files.head.is_some_and(|head| head.bytes > MOVED_BYTES_MAX) {
            Self::Stays
        } else if files.is_open {
            if ended_ago_ms < SAVE_WAIT_MS { Self::AwaitsSave } else { Self::Stays }
        } else {
            files.head.map_or(Self::Stays, |_| Self::Leaves)
        }
    }
}

/// Returns the placement requirements `need` as they will be once the key's files are saved. Returns `None`
/// if the key has no files or a move is risky: the store may have unrecorded saves, the template version is
/// unproven for this key, or the key's last backend failed.
fn need_once_saved(need: &Need) -> Option<Need> {
    let mut need = need.clone();
    let files = need.files.as_mut()?;
    files.is_only_at_home = false;
    let is_routine = !files.may_have_newer_saves && !need.is_trial && need.start.failed_on.is_empty();
    is_routine.then_some(need)
}

/// Returns the `others` (id, backend count) with at most average load, if the key's home drone is crowded.
fn targets_if_crowded(home_backends: u64, others: &[(DroneId, u64)]) -> Vec<DroneId> {
    let drones = others.len() as u64;
    let total: u64 = others.iter().map(|(_, backends)| backends).sum();
    if 2 * drones * home_backends < 3 * total + 2 * drones * CROWDED_MARGIN {
        return Vec::new();
    }
    let emptier = others.iter().filter(|(_, backends)| backends * drones <= total);
    emptier.map(|(id, _)| *id).take(CANDIDATES_MAX).collect()
}

impl SuitableDrones<'_> {
    /// Returns drones with far fewer backends than the key's `home` drone, and otherwise as suitable for it.
    pub(super) fn emptier_than(
        &self,
        home: &ListedDrone,
        own_term: Option<u64>,
        presence: &DronePresence<impl Fn(DroneId) -> bool>,
        rng: &mut impl RngExt,
    ) -> Vec<DroneId> {
        let record = &home.record;
        if record.backend_count < CROWDED_MARGIN {
            return Vec::new();
        }
        let Some(need) = self.need.and_then(need_once_saved) else { return Vec::new() };
        let suitable = SuitableDrones { need: Some(&need), home: None, ..*self };
        let pool = self.pool(&record.cluster, &record.pool);
        let Ok(home_rank) = suitable.rank(pool, home) else { return Vec::new() };
        let is_as_good = |drone: &ListedDrone| {
            let order = suitable.order(pool, drone, own_term, presence);
            order.is_some_and(|(is_away, rank)| !is_away && rank.is_worth_a_move_from(home_rank))
        };
        let sample = self.among(&record.cluster, &record.pool).sample(rng, SAMPLE_DRONES);
        let others = sample.filter(|drone| drone.id != home.id && is_as_good(drone));
        let others: Vec<_> = others.map(|drone| (drone.id, drone.record.backend_count)).collect();
        targets_if_crowded(record.backend_count, &others)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::files::{Save, SaveKind};

    #[test]
    fn only_a_home_with_far_more_than_its_share_is_left() {
        assert_eq!(targets_if_crowded(11, &[(DroneId(2), 0), (DroneId(3), 0)]), [2, 3].map(DroneId));
        assert_eq!(targets_if_crowded(154, &[(DroneId(2), 150), (DroneId(3), 50)]), [DroneId(3)]);
        assert!(targets_if_crowded(153, &[(DroneId(2), 150), (DroneId(3), 50)]).is_empty());
        assert!(targets_if_crowded(3, &[(DroneId(2), 0)]).is_empty());
        assert!(targets_if_crowded(100, &[]).is_empty());
    }

    #[test]
    fn a_key_leaves_only_with_a_sound_final_save_and_waits_briefly_for_one() {
        let head =
            Save { id: "1-5-1".parse().unwrap(), kind: SaveKind::End, as_of_ms: 1, bytes: 9, files: 1 };
        let saved = FilesRecord { head: Some(head), ..FilesRecord::default() };
        assert_eq!(Mobility::of(&saved, 0), Mobility::Leaves);
        let open = FilesRecord { is_open: true, ..saved.clone() };
        assert_eq!(Mobility::of(&open, SAVE_WAIT_MS - 1), Mobility::AwaitsSave);
        for files in [
            open,
            FilesRecord { is_damaged: true, ..saved.clone() },
            FilesRecord { needs_marker: true, ..saved.clone() },
            FilesRecord { head: None, ..saved.clone() },
            FilesRecord { head: Some(Save { bytes: MOVED_BYTES_MAX + 1, ..head }), ..saved },
        ] {
            assert_eq!(Mobility::of(&files, SAVE_WAIT_MS), Mobility::Stays, "{files:?}");
        }
    }
}
