//! What a cluster is formed with, and the ttls that its clients choose.

use super::SECOND;
use crate::dice::Dice;
use holdfast_api::LeaseConfig;
use holdfast_api::lease::BACKEND_TTL_MS_MIN;
use holdfast_tables::codec::{FORMAT_LEVEL_FIRST, FORMAT_LEVEL_MAX, FORMAT_LEVEL_MIN};
use std::ops::RangeInclusive;

/// How far a ceiling is above the formed expiry. A quarantine must end well within the time to heal.
pub(super) const CEILING_ABOVE_MS: u64 = 25_000;
/// A ttl that is lowered to any ceiling.
const TTL_MS_TOO_LONG: u64 = 600_000;
/// When a cluster of an old format level is upgraded: after the first faults have begun, and before they end.
const UPGRADE_NS: RangeInclusive<u64> = 12 * SECOND..=40 * SECOND;

/// See the module.
#[derive(Debug, Clone, Copy)]
pub struct Formation {
    pub lease: LeaseConfig,
    pub max_ttl_ms: Option<u64>,
    pub format_level: u32,
    /// The real time from which a leader raises an old format level. Until then the cluster is idle.
    pub upgrade_ns: u64,
}

impl Formation {
    /// That of runs with a lasting fault: the default lease, with room for longer ones.
    pub(super) fn usual() -> Self {
        let lease = LeaseConfig::default();
        let max_ttl_ms = Some(lease.expiry_ms + CEILING_ABOVE_MS);
        Self { lease, max_ttl_ms, format_level: FORMAT_LEVEL_MAX, upgrade_ns: 0 }
    }

    /// The formation of a run's first cluster. Every fourth seed takes the next of the format levels that do not serve.
    pub(super) fn first(dice: &mut Dice, seed: u64) -> Self {
        if seed % 4 != 3 {
            return Self::draw(dice, FORMAT_LEVEL_MAX);
        }
        let level = FORMAT_LEVEL_FIRST + (seed / 4 % u64::from(FORMAT_LEVEL_MIN - FORMAT_LEVEL_FIRST)) as u32;
        Self { upgrade_ns: dice.within(UPGRADE_NS), ..Self::draw(dice, level) }
    }

    /// A long lease or a short one. Half of them have the least margin that the check of a lease accepts.
    pub(super) fn draw(dice: &mut Dice, format_level: u32) -> Self {
        let short = LeaseConfig {
            renew_ms: 10_000,
            soft_terminate_ms: 14_000,
            hard_terminate_ms: 18_000,
            expiry_ms: 22_000,
        };
        let long = if dice.chance(500) { LeaseConfig::OMITTED } else { LeaseConfig::default() };
        let lease = if dice.chance(600) { short } else { long };
        let latest_ms = if dice.chance(500) { lease.expiry_ms } else { lease.hard_terminate_ms };
        let mut leases =
            (0..=latest_ms).rev().map(|hard_terminate_ms| LeaseConfig { hard_terminate_ms, ..lease });
        let lease = leases.find(|lease| lease.check().is_ok()).expect("all are safe as they are");
        let has_ceiling = format_level > FORMAT_LEVEL_FIRST && dice.chance(700);
        let max_ttl_ms = has_ceiling.then_some(lease.expiry_ms + CEILING_ABOVE_MS);
        Self { lease, max_ttl_ms, format_level, upgrade_ns: 0 }
    }

    /// What a client asks for: nothing, the shortest ttl of a backend, the formed expiry, more than the ceiling, or any other.
    pub fn draw_ttl_ms(&self, dice: &mut Dice) -> Option<u64> {
        match dice.below(10) {
            0..4 => None,
            4 | 5 => Some(BACKEND_TTL_MS_MIN),
            6 => Some(if dice.chance(500) {
                self.lease.expiry_ms
            } else {
                dice.within(BACKEND_TTL_MS_MIN..=13_000)
            }),
            7 => Some(dice.within(BACKEND_TTL_MS_MIN..=self.lease.expiry_ms + CEILING_ABOVE_MS)),
            _ => Some(TTL_MS_TOO_LONG),
        }
    }
}
