//! Shares a drone's disk between keys: evicts caches, admits downloads, and measures and stops keys.
//!
//! ```text
//!   free:  ──── plenty ────┬── short: caches are evicted ──┬── critical: the key that grows most is stopped ──▶ full
//!                       reserve                     3/4 of the reserve
//! ```
//!
//! Measuring a directory is slow, but reading the disk's free space is fast. A key cannot have grown by more
//! than free space has shrunk, so it is measured only once that could have used up its allowance.

use holdfast_types::files::Usage;
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

/// Upper bound of the free space that is kept in reserve, which is otherwise a tenth of the disk.
const RESERVE_MAX: Usage = Usage { bytes: 1 << 30, files: 100_000 };
/// Caps the reserve of free space on a disk that a controller may share. Below the cap, a fifth is reserved.
const SHARED_RESERVE_MAX: Usage = Usage { bytes: 6 << 30, files: 150_000 };
/// Free space above this is enough for any save, so the drone reports no exact amount to the controllers.
const AMPLE: Usage = Usage { bytes: 17 << 30, files: 200_000 };
/// How long a key that starts above its size limit may use twice that limit, to run `VACUUM` or `git gc`.
const CLEAN_UP_TIME: Duration = Duration::from_secs(600);
/// How far a key above its size limit may grow beyond its smallest measured size, after [`CLEAN_UP_TIME`].
const CLEAN_UP_SLACK: Usage = Usage { bytes: 4 << 20, files: 64 };
/// The pause after measuring a directory's size, as a multiple of the time that the measurement took.
const COOLDOWN_FACTOR: u32 = 4;
/// The shortest interval between periodic measurements of a key that has size limits. They are needed because
/// deletions elsewhere on the disk can hide the key's growth.
const INTERVAL_MIN: Duration = Duration::from_secs(30);
const INTERVAL_FACTOR: u32 = 1_000;
const AMOUNTS: [fn(Usage) -> u64; 2] = [|usage| usage.bytes, |usage| usage.files];

#[derive(Debug, Clone, Copy)]
pub struct DiskSpace {
    pub free: Usage,
    reserve: Usage,
}

impl DiskSpace {
    /// Computes how much space to keep free. A file system that reports 0 inodes has no inode limit.
    pub fn new(size: Usage, mut free: Usage, may_be_shared: bool) -> Self {
        let (divisor, most) = if may_be_shared { (5, SHARED_RESERVE_MAX) } else { (10, RESERVE_MAX) };
        if size.files == 0 {
            free.files = u32::MAX.into();
        }
        Self { free, reserve: size.map(|all| all / divisor).zip(most, u64::min) }
    }

    fn critical(&self) -> Usage {
        self.reserve.map(|reserve| reserve / 4 * 3)
    }

    /// Returns true if caches must be evicted before the disk can take `more`.
    pub fn is_short(&self, more: Usage) -> bool {
        self.reserve.plus(more).exceeds(self.free)
    }

    pub fn is_critical(&self) -> bool {
        self.critical().exceeds(self.free)
    }

    /// Returns two flags: whether free bytes are critically low, and whether free inodes are.
    fn criticals(&self) -> [bool; 2] {
        AMOUNTS.map(|amount| amount(self.free) < amount(self.critical()))
    }

    /// Returns how far free space may drop on a nearly full disk before all keys' sizes are measured again.
    /// No backend is stopped unless free space has dropped by more than this since the baseline.
    fn step(&self) -> Usage {
        self.reserve.map(|reserve| reserve / 32)
    }

    /// Returns the space that downloads may use once `cached` is evicted: all but a quarter of the reserve,
    /// and at least a quarter of what is free. So a key that filled the disk can restart and clean up.
    pub fn download_room(&self, cached: Usage) -> Usage {
        self.free
            .plus(cached)
            .zip(self.reserve, |free, reserve| free.saturating_sub(reserve / 4).max(free / 4))
    }

    /// Returns the free space to report to the controllers, or `u64::MAX` if it is ample. Each change costs a
    /// Raft log entry, so the value is rounded down to a power of two, with hysteresis.
    pub fn announced_room(&self, cached: Usage, last: Usage) -> Usage {
        let room = self.free.plus(cached).minus(self.critical());
        let step = |room: Usage| {
            room.zip(AMPLE, |room, ample| match room.checked_ilog2() {
                _ if room >= ample => u64::MAX,
                Some(power) => 1 << power,
                None => 0,
            })
        };
        last.zip(step(room.map(|room| room / 5 * 4)), u64::max).zip(step(room), u64::min)
    }
}

/// Tracks the disk's free space, to stop the backend that is filling it. In each *round*, the growth of all
/// running keys since a *baseline* round is measured.
///
/// Only growth since free space became critically low counts against a backend. Earlier growth counts too if
/// the disk is about to be full, provided that rounds are frequent enough for that growth to be recent.
#[derive(Debug, Default)]
pub struct DiskTrend {
    free: Usage,
    /// The sum of all decreases in free space.
    pub consumed: Usage,
    /// The value of `consumed` at which all running keys are next measured.
    next_round: Usage,
    free_at_baseline: Usage,
    /// Whether free bytes, and free inodes, have stayed critically low since the baseline measurement.
    criticals: [bool; 2],
}

#[derive(Debug, PartialEq, Eq)]
pub struct RoundResult {
    /// The index of the key whose backend must be stopped for filling the disk.
    pub culprit: Option<usize>,
    pub is_baseline: bool,
}

impl DiskTrend {
    pub fn take(&mut self, space: DiskSpace) {
        self.consumed = self.consumed.plus(self.free.minus(space.free));
        self.free = space.free;
        if !space.is_critical() {
            self.free_at_baseline = self.free_at_baseline.zip(space.free, u64::max);
        }
        let recovered = space.free.minus(self.free_at_baseline);
        for (at, amount) in AMOUNTS.into_iter().enumerate() {
            self.criticals[at] &= space.criticals()[at] && amount(recovered) <= amount(space.step());
        }
    }

    /// Returns true if all keys' sizes are due to be measured. If so, call [`Self::end_round`] with `space`.
    pub fn begin_round(&mut self, space: DiskSpace) -> bool {
        let is_first = self.next_round == Usage::default();
        let is_due =
            is_first || self.consumed.exceeds(self.next_round) || space.criticals() != self.criticals;
        if is_due {
            let [bytes, files] = [0, 1].map(|at| match space.criticals()[at] {
                true => AMOUNTS[at](space.step()),
                false => AMOUNTS[at](space.free) / 5,
            });
            self.next_round = self.consumed.plus(Usage { bytes, files });
        }
        is_due
    }

    /// Picks the fastest-growing key to stop, if the disk is critically full and the keys' `growths` add up
    /// to more than half of the drop in free space.
    pub fn end_round(&mut self, space: DiskSpace, growths: &[Usage]) -> RoundResult {
        let lost = self.free_at_baseline.minus(space.free);
        let culprit = AMOUNTS.into_iter().zip(self.criticals).find_map(|(amount, was_critical)| {
            let all = growths.iter().map(|growth| amount(*growth)).fold(0, u64::saturating_add);
            let is_urgent = was_critical || amount(space.free) < amount(space.critical()) / 2;
            let is_cause = amount(lost) > amount(space.step()) && all > amount(lost) / 2;
            let fastest = (0..growths.len()).max_by_key(|at| amount(growths[*at]))?;
            (is_urgent && is_cause).then_some(fastest)
        });
        let is_baseline = culprit.is_some() || !space.is_critical() || space.criticals() != self.criticals;
        if is_baseline {
            self.free_at_baseline = space.free;
            self.criticals = space.criticals();
        }
        RoundResult { culprit, is_baseline }
    }
}

/// A backend's `max_bytes` and `max_files`. A tuple is compact, so the stored metadata fits one disk sector.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyLimits(pub Option<u64>, pub Option<u64>);

impl KeyLimits {
    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }

    pub fn usage(self) -> Usage {
        Usage { bytes: self.0.unwrap_or(u64::MAX), files: self.1.unwrap_or(u64::MAX) }
    }
}

#[derive(Debug)]
pub struct KeyUsage {
    limits: KeyLimits,
    /// The size that the directory may reach: its limits, or more if it began above them. `None` if unknown.
    allowed: Option<Usage>,
    used: Option<Usage>,
    /// The doubled limit of a directory that started oversized, and when that allowance ends.
    clean_up: Option<(Usage, Instant)>,
    /// An earlier size of the directory. Only growth beyond it counts when picking a key to stop.
    at_baseline: Option<Usage>,
    /// The value of [`DiskTrend::consumed`] before this directory was last measured.
    consumed_then: Usage,
    /// The next measurement happens between `not_before` and `due`.
    not_before: Instant,
    due: Instant,
}

impl KeyUsage {
    /// Starts tracking a key's disk usage. Unless its directory `is_within` the limits, the size that it may
    /// reach is derived from its first measurement.
    pub fn new(limits: KeyLimits, is_within: bool, now: Instant) -> Self {
        Self {
            limits,
            allowed: is_within.then(|| limits.usage()),
            used: None,
            clean_up: None,
            at_baseline: None,
            consumed_then: Usage::default(),
            not_before: now,
            due: now,
        }
    }

    fn for_now(&self, allowed: Usage, now: Instant) -> Usage {
        self.clean_up
            .filter(|(_, until)| now < *until)
            .map_or(allowed, |(more, _)| allowed.zip(more, u64::max))
    }

    pub fn is_due(&self, consumed: Usage, now: Instant) -> bool {
        let Some((allowed, used)) = self.allowed.zip(self.used) else { return true };
        let may_exceed = consumed.minus(self.consumed_then).exceeds(self.for_now(allowed, now).minus(used));
        !self.limits.is_unlimited() && now >= self.not_before && (may_exceed || now >= self.due)
    }

    /// Records the size `used` from a measurement that started at `began`, when [`DiskTrend::consumed`] was
    /// `consumed`. Returns the reason to stop the backend if it exceeds its limits.
    pub fn take(&mut self, used: Usage, consumed: Usage, began: Instant, now: Instant) -> Option<String> {
        self.used = Some(used);
        self.at_baseline.get_or_insert(used);
        self.consumed_then = consumed;
        self.not_before = now + (now - began) * COOLDOWN_FACTOR;
        self.due = now + INTERVAL_MIN.max((now - began) * INTERVAL_FACTOR);
        let limits = self.limits.usage();
        let with_slack = used.plus(CLEAN_UP_SLACK).zip(limits, u64::max);
        let first = Usage {
            bytes: if used.bytes > limits.bytes { with_slack.bytes } else { limits.bytes },
            files: if used.files > limits.files { with_slack.files } else { limits.files },
        };
        if self.allowed.is_none() {
            let twice =
                used.zip(limits, |used, limit| if used > limit { limit.saturating_mul(2) } else { 0 });
            self.clean_up = Some((twice, now + CLEAN_UP_TIME));
        }
        let allowed = *self.allowed.insert(self.allowed.unwrap_or(first).zip(with_slack, u64::min));
        let allowed = self.for_now(allowed, now);
        let (used, unit, name, limit) = match () {
            () if used.bytes > allowed.bytes => (used.bytes, "bytes", "max_bytes", limits.bytes),
            () if used.files > allowed.files => (used.files, "entries", "max_files", limits.files),
            () => return None,
        };
        Some(format!("its directory has grown to {used} {unit}, and files.{name} is {limit}"))
    }

    pub fn growth(&self) -> Usage {
        self.used.zip(self.at_baseline).map(|(used, before)| used.minus(before)).unwrap_or_default()
    }

    pub fn set_baseline(&mut self) {
        self.at_baseline = self.used;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const DISK: Usage = Usage { bytes: 1_000 * MIB, files: 10_000 };

    fn mib(mib: u64) -> Usage {
        Usage { bytes: mib * MIB, files: 0 }
    }

    fn files(files: u64) -> Usage {
        Usage { bytes: 0, files }
    }

    fn space(free_mib: u64, free_files: u64) -> DiskSpace {
        DiskSpace::new(DISK, Usage { bytes: free_mib * MIB, files: free_files }, false)
    }

    #[test]
    fn either_bytes_or_inodes_make_a_disk_short() {
        let is_short = |space: DiskSpace| space.is_short(Usage::default());
        assert_eq!([space(101, 1_001), space(99, 9_000), space(900, 999)].map(is_short), [false, true, true]);
        assert!(!is_short(DiskSpace::new(mib(1_000), mib(500), false)), "it has no fixed number of inodes");
    }

    #[test]
    fn a_download_may_evict_caches_and_leaves_a_quarter_of_the_reserve() {
        let room = |free, cached| space(free, 9_000).download_room(mib(cached)).bytes / MIB;
        assert_eq!([room(200, 0), room(200, 300), room(40, 0)], [175, 475, 15]);
    }

    #[test]
    fn the_announced_room_falls_at_once_and_ignores_a_small_rise() {
        let mut last = Usage::default().map(|_| u64::MAX);
        let announced = [900, 75 + 256, 75 + 255, 75 + 260, 75 + 330, 70].map(|free| {
            last = space(free, 9_000).announced_room(Usage::default(), last);
            last.bytes / MIB
        });
        assert_eq!(announced, [512, 256, 128, 128, 256, 0]);
    }

    /// Replays readings of the disk and of the keys' sizes. Returns the reading and the key of each stop.
    fn stopped(readings: &[(DiskSpace, [Usage; 2])]) -> Vec<(usize, usize)> {
        let mut trend = DiskTrend::default();
        let mut baseline = readings[0].1;
        let mut stopped = Vec::new();
        for (number, &(space, sizes)) in readings.iter().enumerate() {
            trend.take(space);
            if trend.begin_round(space) {
                let result = trend.end_round(space, &[0, 1].map(|at| sizes[at].minus(baseline[at])));
                stopped.extend(result.culprit.map(|key| (number, key)));
                baseline = if result.is_baseline { sizes } else { baseline };
            }
        }
        stopped
    }

    /// The same for free MiB, and the MiB of each key.
    fn stopped_by_bytes(readings: &[(u64, u64, u64)]) -> Vec<(usize, usize)> {
        stopped(&Vec::from_iter(readings.iter().map(|&(free, a, b)| (space(free, 9_000), [mib(a), mib(b)]))))
    }

    #[test]
    fn the_key_that_grows_most_on_a_critical_disk_is_stopped() {
        assert_eq!(stopped_by_bytes(&[(900, 0, 0), (80, 820, 0), (74, 826, 0), (70, 827, 3)]), [(3, 1)]);
        assert_eq!(
            stopped_by_bytes(&[(900, 0, 0), (0, 1, 899)]),
            [(1, 1)],
            "it is too fast for a second round"
        );
        let by_inodes = [(9_000, 0), (700, 8_300), (600, 8_400)];
        assert_eq!(
            stopped(&by_inodes.map(|(free, used)| (space(900, free), [mib(1), files(used)]))),
            [(2, 1)]
        );
    }

    #[test]
    fn what_a_key_has_added_while_caches_were_evicted_is_not_held_against_it() {
        let evicting = [(105, 0, 0), (80, 25, 0), (105, 25, 0), (80, 50, 0), (105, 50, 0), (80, 75, 0)];
        assert_eq!(stopped_by_bytes(&[&evicting[..], &[(30, 75, 50)]].concat()), [(6, 1)]);
    }

    #[test]
    fn no_key_is_stopped_for_what_others_take() {
        assert_eq!(stopped_by_bytes(&[(900, 0, 0), (70, 5, 0), (60, 8, 0), (0, 25, 0)]), []);
        assert_eq!(stopped_by_bytes(&[(900, 0, 0), (2, 0, 898), (1, 1, 898)]), [(1, 1)], "only the first");
    }

    #[test]
    fn temporary_files_do_not_hide_a_key_that_grows_slowly() {
        assert_eq!(
            stopped_by_bytes(&[(70, 0, 0), (60, 1, 0), (68, 2, 0), (58, 3, 0), (66, 4, 0), (62, 8, 0)]),
            [(5, 0)]
        );
    }

    #[test]
    fn a_key_is_measured_once_the_disk_has_lost_what_the_key_had_left() {
        let now = Instant::now();
        let mut key = KeyUsage::new(KeyLimits(Some(100 * MIB), Some(50)), true, now);
        assert!(key.is_due(mib(7), now));
        assert_eq!(key.take(mib(90), mib(7), now, now), None);
        assert_eq!([mib(17), mib(18), files(51)].map(|it| key.is_due(it, now)), [false, true, true]);
        assert!(key.is_due(mib(7), now + INTERVAL_MIN));
        assert!(key.take(mib(101), mib(18), now, now).unwrap().contains("files.max_bytes is 104857600"));
        assert!(
            key.take(files(51), mib(18), now, now).unwrap().contains("51 entries, and files.max_files is 50")
        );
    }

    #[test]
    fn a_key_that_starts_beyond_its_limit_may_clean_up_but_not_grow_again() {
        let began = Instant::now();
        // The sizes after the first are measured so much later.
        let is_stopped = |sizes: &[u64], later: Duration| {
            let mut key = KeyUsage::new(KeyLimits(Some(100 * MIB), None), false, began);
            sizes.iter().enumerate().any(|(number, size)| {
                let now = began + later * u32::from(number > 0);
                key.take(mib(*size), mib(0), now, now).is_some()
            })
        };
        let (soon, late) = (CLEAN_UP_TIME / 2, CLEAN_UP_TIME);
        assert!(!is_stopped(&[101, 60, 200, 50], soon) && !is_stopped(&[300, 303, 200, 50, 100], late));
        assert!(
            is_stopped(&[101, 201], soon) && is_stopped(&[300, 305], soon) && is_stopped(&[99, 101], soon)
        );
        assert!(is_stopped(&[101, 110], late) && is_stopped(&[300, 200, 250], late));
        assert!(is_stopped(&[300, 50, 101], late));
    }
}
