//! The retention policy: which earlier saves a save keeps, and until when. No IO.
//!
//! Each manifest lists the earlier saves that it keeps, newest first. A save's time is its id's sequence, and it was *superseded*
//! at the time of the save before it in that list. A save is kept while any of these holds:
//!
//! 1. It is among the last 10, and was superseded less than a day ago.
//! 2. It was the key's latest save at a midnight (UTC) less than `keep_ms` ago. So a key that has been idle
//!    for a month still has its old state after the next save.
//! 3. One of the last 20 restores, imports or resumes displaced it less than `keep_ms` ago. The displacing
//!    save is kept as long, since nothing else in the list records the displacement.
//! 4. It was the last save of its hour, which ended less than a day ago.
//! 5. It was made less than a day ago, and is the last save under one of the last 10 fencing tokens. Rule 1
//!    is not enough for these, since a running backend makes 10 saves quickly.
//! 6. It was the last save of its minute, which ended less than an hour ago.
//!
//! Dropping expired saves from a list never extends the life of others, so an expired save stays expired.

use crate::format::manifest::NewSave;
use holdfast_types::files::{Save, SaveId, SaveKind};

const MINUTE_MS: u64 = 60 * 1000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// How long to keep each day's last save, and saves that a restore, import or resume has replaced.
pub const KEEP_MS_DEFAULT: u64 = 7 * DAY_MS;
const RECENT_MAX: usize = 10;
const DISPLACED_MAX: usize = 20;
/// The most earlier saves that a manifest lists, enough for a year of daily saves. The oldest go first.
const EARLIER_MAX: usize = 366 + 25 + 61 + 2 * RECENT_MAX + 2 * DISPLACED_MAX;

fn displaces(kind: SaveKind) -> bool {
    matches!(kind, SaveKind::Restore | SaveKind::Import | SaveKind::Resume)
}

/// Pairs each earlier save in `list`, from the manifest of `head`, with the time at which it expires.
fn expiries(head: SaveId, head_kind: SaveKind, list: &[Save], keep_ms: u64) -> Vec<(Save, u64)> {
    if head_kind == SaveKind::Delete {
        return Vec::new();
    }
    let (mut next, mut next_kind, mut displaced, mut tokens) = (head, head_kind, 0, 0);
    let mut expiries = Vec::new();
    for (index, save) in list.iter().enumerate() {
        let made_ms = save.id.sequence;
        // A save is never superseded before it was made, even if the next save's machine has a slow clock.
        let superseded_ms = next.sequence.max(made_ms);
        let midnight_ms = superseded_ms - superseded_ms % DAY_MS;
        let hour_ms = superseded_ms - superseded_ms % HOUR_MS;
        let minute_ms = superseded_ms - superseded_ms % MINUTE_MS;
        let is_last_of_token = save.id.generation != next.generation;
        tokens += usize::from(is_last_of_token);
        displaced += usize::from(displaces(next_kind));
        let rules = [
            (index < RECENT_MAX, superseded_ms, DAY_MS),
            (midnight_ms > made_ms, midnight_ms, keep_ms),
            (displaces(next_kind) && displaced <= DISPLACED_MAX, superseded_ms, keep_ms),
            (displaces(save.kind) && displaced < DISPLACED_MAX, made_ms, keep_ms),
            (hour_ms > made_ms, made_ms - made_ms % HOUR_MS + HOUR_MS, DAY_MS),
            (is_last_of_token && tokens <= RECENT_MAX, made_ms, DAY_MS),
            (minute_ms > made_ms, (made_ms - made_ms % MINUTE_MS).saturating_add(MINUTE_MS), HOUR_MS),
        ];
        let ends =
            rules.iter().filter(|(applies, ..)| *applies).map(|(_, from, ms)| from.saturating_add(*ms));
        expiries.push((*save, ends.max().unwrap_or(0)));
        (next, next_kind) = (save.id, save.kind);
    }
    expiries
}

/// Returns the saves in `list` that `head` keeps at `now_ms`, newest first, with their expiry times.
pub(crate) fn kept(head: &Save, list: &[Save], now_ms: u64, keep_ms: u64) -> Vec<(Save, u64)> {
    let mut kept = expiries(head.id, head.kind, list, keep_ms);
    kept.retain(|(_, until_ms)| *until_ms > now_ms);
    kept
}

/// Builds a new manifest's list of earlier saves. `lineage` is the parent, then the parent's list.
pub(crate) fn earlier(lineage: &[Save], new: &NewSave) -> Vec<Save> {
    let expiries = expiries(new.id, new.kind, lineage, new.keep_ms).into_iter();
    let kept = expiries.filter(|(save, until_ms)| Some(save) == lineage.first() || *until_ms > new.now_ms);
    kept.map(|(save, _)| save).take(EARLIER_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::files::Generation;
    use proptest::prelude::*;

    /// Makes saves at these times, and returns each with its list.
    fn chain(saves: impl IntoIterator<Item = (u64, SaveKind)>, keep_ms: u64) -> Vec<(Save, Vec<Save>)> {
        let mut chain: Vec<(Save, Vec<Save>)> = Vec::new();
        let mut token = 0;
        for (now_ms, kind) in saves {
            token += u64::from(
                chain.last().is_none_or(|(last, _)| last.kind != SaveKind::Running || displaces(kind)),
            );
            let id = SaveId { generation: Generation { epoch: 1, token }, sequence: now_ms };
            let new = NewSave {
                id,
                kind,
                parent: None,
                donor: None,
                logged_head: None,
                reuses: true,
                format: Default::default(),
                now_ms,
                keep_ms,
            };
            let lineage = chain.last().map(|(save, list)| [&[*save], &list[..]].concat());
            let list = earlier(&lineage.unwrap_or_default(), &new);
            chain.push((Save { id, kind, as_of_ms: now_ms, bytes: 0, files: 0 }, list));
        }
        chain
    }

    #[test]
    fn the_list_is_bounded_whatever_the_time_to_keep() {
        let kinds = [SaveKind::End, SaveKind::Restore, SaveKind::End].into_iter().cycle();
        let chain = chain((0..1800).map(|n| n * 8 * HOUR_MS).zip(kinds), u64::MAX);
        assert_eq!(chain.iter().map(|(_, list)| list.len()).max(), Some(EARLIER_MAX));
    }

    #[test]
    fn many_restores_do_not_push_out_the_daily_saves() {
        let restores = (0..1000).map(|n| (DAY_MS + n, SaveKind::Restore));
        let chain = chain([(HOUR_MS, SaveKind::End)].into_iter().chain(restores), KEEP_MS_DEFAULT);
        let list = &chain[1000].1;
        assert_eq!((list.len(), list.last()), (DISPLACED_MAX + 1, Some(&chain[0].0)));
    }

    #[test]
    fn a_busy_backend_leaves_its_predecessors_last_save_and_one_for_each_hour_and_recent_minute() {
        let busy = (1..=180).map(|minute| (HOUR_MS + minute * 60_000 - 1, SaveKind::Running));
        let chain = chain([(HOUR_MS + 1, SaveKind::End)].into_iter().chain(busy), KEEP_MS_DEFAULT);
        let older: Vec<u64> = chain[180].1.iter().skip(RECENT_MAX).map(|save| save.as_of_ms).collect();
        let minutes = (121..170).rev().map(|minute| HOUR_MS + minute * MINUTE_MS - 1);
        let expected: Vec<u64> = minutes.chain([3 * HOUR_MS - 1, 2 * HOUR_MS - 1, HOUR_MS + 1]).collect();
        assert_eq!(older, expected);
    }

    #[test]
    fn a_burst_of_writes_leaves_the_last_save_of_the_previous_minute_for_an_hour() {
        let burst = (0..30).map(|n| 2 * MINUTE_MS + n);
        let times = [1_000, 2_000].into_iter().chain(burst);
        let chain = chain(times.map(|now_ms| (now_ms, SaveKind::Running)), KEEP_MS_DEFAULT);
        let (head, list) = &chain[31];
        let older = |now_ms| -> Vec<u64> {
            let kept = kept(head, list, now_ms, KEEP_MS_DEFAULT);
            kept.iter().skip(RECENT_MAX).map(|(save, _)| save.as_of_ms).collect()
        };
        assert_eq!(older(HOUR_MS + MINUTE_MS - 1), [2_000]);
        assert_eq!(older(HOUR_MS + MINUTE_MS), [0u64; 0]);
    }

    proptest! {
        /// A collection goes by an older save than `history` does, and must not delete what `history` offers.
        #[test]
        fn a_later_save_keeps_nothing_longer_than_an_earlier_one_did(
            steps in prop::collection::vec((prop_oneof![1..60_000u64, 1..HOUR_MS, 1..3 * DAY_MS], 0..6usize), 1..120),
            keep_ms in 0..10 * DAY_MS,
        ) {
            let saves = steps.iter().scan(0, |now_ms, (pause_ms, kind)| {
                *now_ms += pause_ms;
                Some((*now_ms, [SaveKind::Restore, SaveKind::End].get(*kind).copied().unwrap_or(SaveKind::Running)))
            });
            for pair in chain(saves, keep_ms).windows(2) {
                let [(parent, parents_list), (head, list)] = pair else { unreachable!() };
                prop_assert_eq!(list.first(), Some(parent));
                let before = kept(parent, parents_list, 0, keep_ms);
                for (save, until_ms) in kept(head, list, head.id.sequence, keep_ms).into_iter().skip(1) {
                    prop_assert!(before.iter().any(|(it, was_ms)| *it == save && *was_ms >= until_ms));
                }
            }
        }
    }
}
