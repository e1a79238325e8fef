//! What a cluster is formed with, and the ttls that its clients choose.

use super::{MS, SECOND, World};
use crate::dice::Dice;
use holdfast_api::LeaseConfig;
use holdfast_api::lease::BACKEND_TTL_MS_MIN;
use holdfast_state::log::Command;
use holdfast_tables::codec::{FORMAT_LEVEL_FIRST, FORMAT_LEVEL_MAX};

/// How far a ceiling is above the formed expiry. A quarantine must end well within the time to heal.
pub(super) const CEILING_ABOVE_MS: u64 = 25_000;
/// A ttl that is lowered to any ceiling.
const TTL_MS_TOO_LONG: u64 = 600_000;
/// A cluster of an earlier format level stays there for at most this long. Some runs end sooner.
const RAISE_NS_MAX: u64 = 800 * SECOND;

/// See the module.
#[derive(Debug, Clone, Copy)]
pub struct Formation {
    pub lease: LeaseConfig,
    pub max_ttl_ms: Option<u64>,
    pub format_level: u32,
}

impl Formation {
    /// That of runs with a lasting fault: the default lease, with room for longer ones.
    pub(super) fn usual() -> Self {
        let lease = LeaseConfig::default();
        Self { lease, max_ttl_ms: Some(lease.expiry_ms + CEILING_ABOVE_MS), format_level: FORMAT_LEVEL_MAX }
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
        Self { lease, max_ttl_ms: has_ceiling.then_some(lease.expiry_ms + CEILING_ABOVE_MS), format_level }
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

impl World {
    /// The operator raises the format level at some time, while keys of the lower level are held.
    pub(super) fn plan_raise(&mut self) {
        let in_ns = self.dice.below(RAISE_NS_MAX / MS) * MS;
        self.after(in_ns, Self::raise_level);
    }

    fn raise_level(&mut self) {
        if let Some(leader) = self.leading_host()
            && let Some(controller) = self.hosts[leader].controller().filter(|it| it.state.is_formed())
        {
            if controller.format_level() == FORMAT_LEVEL_MAX {
                self.counts.levels_raised += 1;
                return;
            }
            let ids = controller.state.read(|view| view.member_ids().expect("the state can be read"));
            let members = ids.members().to_vec();
            self.propose_and_forget(leader, Command::RaiseFormatLevel { level: FORMAT_LEVEL_MAX, members });
        }
        self.after(5 * SECOND, Self::raise_level);
    }
}
