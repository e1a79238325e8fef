//! The index of a backup: its encoding, its clock, and which runs (*generations*) it keeps. No IO.

use super::kept::{KeptSaves, RunStamp};
use crate::format::chunk::ZSTD_LEVEL;
use crate::store::error::{FilesError, Result};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashSet};
use std::io::{self, BufReader, BufWriter};

const HOUR_MS: u64 = 60 * 60 * 1000;
pub(super) const DAY_MS: u64 = 24 * HOUR_MS;
const VERSION: u8 = 1;

/// The record of one run of `holdfast files backup`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupGeneration {
    /// The run's number, counted from 1.
    pub number: u64,
    /// When the run began, in milliseconds since 1970.
    pub made_at_ms: u64,
    /// The number of keys that have files in this generation.
    pub keys: u64,
    /// The total size of the keys' last saves.
    pub bytes: u64,
    /// The number of keys that were damaged or not copied. This run lists their saves from the run before.
    pub failed_keys: u64,
    /// The number that identifies the backup of the controllers' state made with this generation.
    pub controllers: Option<u64>,
    /// When the next backup run was made, by `GenerationIndex::clock_ms`. This run's age counts from then, so
    /// that a long gap between runs does not expire it.
    pub(super) superseded_ms: Option<u64>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct GenerationIndex {
    /// How long a superseded generation is kept, in milliseconds. With 0, only the last one is.
    pub keep_ms: u64,
    /// The backup's own clock: the sum of the cluster time that has passed between runs. The ages of
    /// generations are measured on it, since a wall clock may be wrong.
    pub clock_ms: u64,
    /// The cluster's id and time at the last backup run, from which the next run advances `clock_ms`.
    cluster: (String, u64),
    /// When the backups of the controllers were last checked, by `clock_ms`.
    pub controllers_checked_ms: u64,
    /// The retained generations, oldest first.
    pub generations: Vec<BackupGeneration>,
    /// Each key's saves, by namespace and name.
    pub keys: BTreeMap<String, BTreeMap<String, KeptSaves>>,
}

impl GenerationIndex {
    pub fn advance_clock(&mut self, cluster_id: &str, cluster_ms: u64) {
        let (last_id, last_ms) = std::mem::replace(&mut self.cluster, (cluster_id.to_owned(), cluster_ms));
        if last_id == cluster_id {
            self.clock_ms = self.clock_ms.saturating_add(cluster_ms.saturating_sub(last_ms));
        }
    }

    pub fn next_stamp(&self) -> RunStamp {
        let last = self.generations.last().map_or(0, |generation| generation.number);
        RunStamp { generation: last.saturating_add(1), clock_ms: self.clock_ms }
    }

    /// Records a new backup run, and drops the expired generations.
    pub fn push(&mut self, new: BackupGeneration) {
        if let Some(last) = self.generations.last_mut() {
            last.superseded_ms = Some(self.clock_ms);
        }
        self.generations.push(new);
        // Keep each hour's and day's last generation. If it has failed keys or lacks the controllers' state,
        // also keep the last one without that flaw.
        let mut covered = HashSet::new();
        self.generations.reverse();
        self.generations.retain(|it| {
            let is_whole = it.failed_keys == 0;
            let has_controllers = it.controllers.is_some();
            let mut is_last_of = |period_ms: u64| {
                let merits = [true, is_whole, has_controllers, is_whole && has_controllers];
                let before = covered.len();
                let held = (0..merits.len()).filter(|&merit| merits[merit]);
                covered.extend(held.map(|merit| (period_ms, it.made_at_ms / period_ms, merit)));
                covered.len() > before
            };
            let [is_hourly, is_daily] = [HOUR_MS, DAY_MS].map(&mut is_last_of);
            let Some(superseded_ms) = it.superseded_ms else { return true };
            // Also keep the newest flawless earlier generation, as this run may yet find the new one damaged.
            let is_last_good = is_last_of(u64::MAX);
            let age_ms = self.clock_ms.saturating_sub(superseded_ms);
            let is_scheduled = age_ms < HOUR_MS || (is_hourly && age_ms < DAY_MS) || is_daily;
            (is_scheduled && age_ms < self.keep_ms) || (is_last_good && self.keep_ms > 0)
        });
        self.generations.reverse();
    }

    pub fn encode(&self) -> Result<Bytes> {
        let encode = || -> io::Result<Vec<u8>> {
            let mut json = BufWriter::new(zstd::Encoder::new(vec![VERSION], ZSTD_LEVEL)?);
            serde_json::to_writer(&mut json, self)?;
            json.into_inner()?.finish()
        };
        let checked = encode()
            .map_err(|error| FilesError::Invalid(format!("cannot encode the backup's index: {error}")))?;
        Ok([&blake3::hash(&checked).as_bytes()[..], &checked].concat().into())
    }

    pub fn is_intact(bytes: &[u8]) -> bool {
        bytes
            .split_first_chunk::<{ blake3::OUT_LEN }>()
            .is_some_and(|(hash, rest)| blake3::hash(rest) == *hash)
    }

    /// Decodes an index that has passed [`Self::is_intact`].
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let frame = bytes.get(blake3::OUT_LEN..).and_then(|checked| checked.strip_prefix(&[VERSION]));
        let json = frame.and_then(|frame| zstd::Decoder::new(frame).ok());
        json.and_then(|json| serde_json::from_reader(BufReader::new(json)).ok()).ok_or_else(|| {
            FilesError::Invalid(
                "a later version has written the index of this backup; upgrade Holdfast here".into(),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn weekly() -> GenerationIndex {
        GenerationIndex { keep_ms: 7 * DAY_MS, ..GenerationIndex::default() }
    }

    fn run(index: &mut GenerationIndex, hour: u64, made_at_ms: u64, failed_keys: u64) {
        index.advance_clock("c", hour * HOUR_MS);
        index.push(BackupGeneration { number: hour, made_at_ms, failed_keys, ..BackupGeneration::default() });
    }

    fn hours(index: &GenerationIndex) -> Vec<u64> {
        index.generations.iter().map(|it| it.number).collect()
    }

    #[test]
    fn three_timers_leave_hourly_generations_for_a_day_and_daily_ones_for_a_week() {
        let mut index = weekly();
        for hour in (0..=300).flat_map(|hour| [hour; 3]) {
            run(&mut index, hour, hour * HOUR_MS, 0);
        }
        let expected = (143..276).step_by(24).chain(276..300).chain([300; 3]);
        assert_eq!(hours(&index), Vec::from_iter(expected));
    }

    #[test]
    fn the_last_good_generation_outlasts_a_month_of_failures() {
        let mut index = weekly();
        for hour in 0..720 {
            run(&mut index, hour, hour * HOUR_MS, u64::from(hour > 5));
        }
        assert_eq!(hours(&index)[..2], [5, 551]);
        for (hour, oldest) in [(720, 5), (721, 575)] {
            run(&mut index, hour, hour * HOUR_MS, 0);
            assert_eq!(hours(&index)[0], oldest);
        }
    }

    #[test]
    fn neither_a_wrong_clock_nor_a_pause_nor_another_cluster_expires_the_previous_generation() {
        let mut index = weekly();
        for (hour, made_at_ms) in [(1, 900 * DAY_MS), (2, 9_000 * DAY_MS), (3, 0)] {
            run(&mut index, hour, made_at_ms, 0);
        }
        assert_eq!(hours(&index), [1, 2, 3]);
        run(&mut index, 999, 950 * DAY_MS, 0);
        assert_eq!(hours(&index), [3, 999]);
        index.advance_clock("restored", u64::MAX);
        assert_eq!(index.clock_ms, 998 * HOUR_MS);
    }

    #[test]
    fn an_index_of_a_later_version_is_refused() {
        let mut bytes = weekly().encode().unwrap().to_vec();
        assert_eq!(GenerationIndex::decode(&bytes).unwrap().keep_ms, 7 * DAY_MS);
        bytes[blake3::OUT_LEN] += 1;
        assert!(matches!(GenerationIndex::decode(&bytes), Err(FilesError::Invalid(_))));
    }
}
