//! What a run is asked to be.

use crate::controller::{BUCKET_URL, TERMINATED_KEEP_MS};
use crate::dice::Dice;
use crate::world::{Breakage, Fault, Lasting};
use holdfast_types::files::CLUSTER_STORE;

/// Settings of a run. Everything else follows from the seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    pub seed: u64,
    /// Simulated minutes.
    pub minutes: u64,
    /// A disk that was lost loses its member id too. Without this check a member that has forgotten its votes votes again.
    pub checks_identity: bool,
    /// Disks say that entries are durable before they are.
    pub disks_lie: bool,
    /// Templates, kept keys and key URLs are used. Half of the seeds do.
    pub has_templates: bool,
    /// Drones have a store, and clients write to keys with files. One seed in five does, unless it has a lasting fault or a broken
    /// drone. The controllers of such a run are never restored.
    pub has_files: bool,
    /// If the run has files, the controllers keep them in place of a bucket. They do in a fifth of the seeds
    /// with files.
    pub has_built_in_store: bool,
    /// The records of ended backends are swept after a second, sooner than most duties that concern them are done.
    pub has_short_retention: bool,
    /// Two more keys have alarms, unless the run has a lasting fault or a broken drone. The controllers of such a run are never
    /// restored.
    pub has_alarms: bool,
    /// Machines join and are removed, unless the run has a lasting fault or a broken drone.
    pub has_joins: bool,
    /// If the run has files, an operator changes keys' variables, host names and checkpoints, and deletes
    /// keys.
    pub has_key_settings: bool,
    /// Keys join rounds, and requests sometimes leave one out.
    pub has_rounds: bool,
    /// Two programs hold several locks each, unless the run has a lasting fault or a broken drone.
    pub has_lock_rounds: bool,
    /// The response to a write waits for a save.
    pub responses_wait: bool,
    /// A save also releases the responses that began to wait after its capture.
    pub saves_begin_too_early: bool,
    /// Leaders start kept keys.
    pub starts_kept_keys: bool,
    /// Connects prefer drones by their ranks.
    pub ranks_drones: bool,
    /// Controllers measure the clocks of two drones as 20 % fast, except while everything heals. The clocks' rates do not change.
    pub measures_wrong_clocks: bool,
    /// One drone is broken in this way, another has a memory limit, and the operator deploys versions.
    pub broken_drone: Option<Breakage>,
    /// The kinds of faults. If it is empty, the seed draws them for each phase.
    pub faults: Vec<Fault>,
    /// A fault that lasts, in place of the phases of random faults.
    pub lasting: Option<Lasting>,
    /// The election timeout while it does.
    pub lasting_election_timeout_ms: u64,
    /// Continue after other invariants are broken, to see whether a key gets two running backends.
    pub only_exclusion: bool,
    /// Keep the event log.
    pub logs: bool,
    /// Keep what clients asked and were answered.
    pub keeps_history: bool,
    /// End after this step of the event log.
    pub until_step: Option<u64>,
}

/// Simulated minutes of a run.
pub const MINUTES_DEFAULT: u64 = 10;

/// The default of `--election-timeout`.
const ELECTION_TIMEOUT_MS_DEFAULT: u64 = 200;

impl Options {
    /// A run of this seed, with all checks.
    pub fn new(seed: u64) -> Self {
        Self {
            seed,
            minutes: MINUTES_DEFAULT,
            checks_identity: true,
            disks_lie: false,
            has_templates: Dice::new(seed).chance(500),
            has_files: seed % 5 == 1,
            has_built_in_store: seed % 25 == 21,
            has_short_retention: false,
            has_alarms: false,
            has_joins: false,
            has_key_settings: false,
            has_rounds: true,
            has_lock_rounds: false,
            responses_wait: true,
            saves_begin_too_early: false,
            starts_kept_keys: true,
            ranks_drones: true,
            measures_wrong_clocks: false,
            broken_drone: None,
            faults: Vec::new(),
            lasting: None,
            lasting_election_timeout_ms: ELECTION_TIMEOUT_MS_DEFAULT,
            only_exclusion: false,
            logs: false,
            keeps_history: false,
            until_step: None,
        }
    }

    pub(crate) fn terminated_keep_ms(&self) -> u64 {
        if self.has_short_retention { 1_000 } else { TERMINATED_KEEP_MS }
    }

    pub(crate) fn store_url(&self) -> &'static str {
        if self.has_built_in_store { CLUSTER_STORE } else { BUCKET_URL }
    }
}
