//! Random changes between saves, during their captures and around their stops, with faults and reloads.

use super::checked::{BALLAST, BALLAST_FILES, Checked, Fault, LONG, Moment, add_ballast, large_pool};
use super::disk::{Disk, FileSystem};
use super::kernel::{Ring, flood_with_renames};
use super::program::Program;
use holdfast_files::WatchPool;
use holdfast_test_support::skip;
use holdfast_types::files::SaveFormat;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::fs;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const SEED: &str = "HOLDFAST_SEED";
const FAULTS: [Fault; 5] =
    [Fault::StopRefused, Fault::StopEndsEarly, Fault::NoTime, Fault::CommitFails, Fault::CommitFails];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scenario {
    Small,
    Watched,
    /// Its queue of events overflows now and then.
    Flooded,
    /// The pool has about as many watches as the directory needs, so they run out as it grows.
    ShortOfWatches,
    /// It keeps crossing the size from which it is watched.
    Resized,
}

/// Each with whether it has patterns.
const SCENARIOS: [(Scenario, bool); 7] = [
    (Scenario::Small, false),
    (Scenario::Small, true),
    (Scenario::Watched, false),
    (Scenario::Watched, true),
    (Scenario::Flooded, true),
    (Scenario::ShortOfWatches, false),
    (Scenario::Resized, true),
];

struct Run {
    rng: StdRng,
    checked: Checked,
    program: Arc<Mutex<Program>>,
}

impl Run {
    async fn new(disk: &Disk, seed: u64, scenario: Scenario, has_patterns: bool, has_io_uring: bool) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let pool = match scenario {
            Scenario::ShortOfWatches => {
                WatchPool::new(2, rng.random_range(BALLAST_FILES + 20..BALLAST_FILES + 45))
            }
            _ => large_pool(),
        };
        let mut checked = Checked::new(disk, has_patterns, pool, |dir| {
            if scenario != Scenario::Small {
                add_ballast(dir);
            }
        })
        .await;
        checked.format = if rng.random() { SaveFormat::V1 } else { SaveFormat::V2 };
        let program = Arc::new(Mutex::new(Program::new(rng.random(), &checked, has_io_uring)));
        program.lock().populate();
        checked.save().await;
        match scenario {
            Scenario::Small => assert!(!checked.live.is_watched()),
            Scenario::ShortOfWatches => {}
            _ => assert!(checked.live.is_watched()),
        }
        Self { rng, checked, program }
    }

    async fn round(&mut self) {
        if self.rng.random_ratio(1, 3) {
            // Only times that are more than a tick old can be trusted.
            tokio::time::sleep(Duration::from_millis(25)).await;
            self.checked.may_have_changed();
        }
        match self.rng.random_range(0..30) {
            0 => {
                println!("reload");
                self.checked.reload();
            }
            1 => {
                println!("wake");
                self.program.lock().close_all();
                self.checked.wake().await;
            }
            2..6 => self.checked.format = SaveFormat::V2,
            _ => {}
        }
        // Most batches are short, because one obvious change hides that another one went unnoticed.
        let count = *[0, 1, 1, 1, 2, 3, 12].choose(&mut self.rng).unwrap();
        self.program.lock().act(count);
        if self.rng.random_ratio(1, 6) {
            println!("audit");
            self.checked.live.audit(if self.rng.random() { LONG } else { Duration::from_micros(300) });
        }
        if self.rng.random_ratio(3, 4) {
            println!("may have changed: {}", self.checked.may_have_changed());
        }
        if self.rng.random_ratio(5, 6) {
            self.save().await;
        }
        assert_eq!(self.checked.pool.missed_changes(), 0);
    }

    async fn save(&mut self) {
        let fault = FAULTS.choose(&mut self.rng).copied().filter(|_| self.rng.random_ratio(1, 6));
        self.checked.backend.shows_mappings.store(self.rng.random_ratio(3, 4), Relaxed);
        if self.rng.random() {
            let program = self.program.clone();
            *self.checked.backend.around_stops.lock() = Box::new(move |moment: Moment| {
                println!("{moment:?}");
                program.lock().act_perhaps();
            });
        }
        self.checked.save_with(fault).await;
        *self.checked.backend.around_stops.lock() = Box::new(|_: Moment| ());
    }

    fn move_ballast(&self) {
        let inside = self.checked.dir.join(BALLAST);
        let away = self.checked.dir.with_file_name(BALLAST);
        if inside.exists() {
            // A wake can bring back the ballast that was moved away.
            if away.exists() {
                fs::remove_dir_all(&away).unwrap();
            }
            fs::rename(inside, away).unwrap();
        } else if away.exists() {
            fs::rename(away, inside).unwrap();
        }
    }

    async fn finish(mut self) {
        println!("{} stops", self.checked.backend.stops.load(Relaxed));
        self.program.lock().close_all();
        // Without this, calling every directory changed would pass.
        for attempt in 0.. {
            self.checked.save().await;
            if !self.checked.may_have_changed() {
                break;
            }
            assert!(attempt < 200, "a directory that nothing has open is still called changed");
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
        // Changes that no running save has had the chance to find do not count as missed.
        self.program.lock().act(4);
        self.program.lock().close_all();
        assert_eq!(self.checked.finish().await, 0);
    }
}

async fn run(file_system: FileSystem, rounds: usize) {
    let Some(disk) = Disk::new(file_system) else { return };
    let given = std::env::var(SEED).ok().filter(|text| !text.is_empty());
    let seed: u64 = given.map_or_else(rand::random, |text| text.parse().expect(SEED));
    println!("{SEED}={seed}");
    let ring = Ring::new(tempfile::tempfile().unwrap());
    let has_io_uring = ring.inspect_err(|error| skip(format!("no writes by io_uring: {error}"))).is_ok();
    let mut seeds = StdRng::seed_from_u64(seed);
    for (scenario, has_patterns) in SCENARIOS {
        println!("{SEED}={seed} on {file_system:?}: {scenario:?}, patterns: {has_patterns}");
        let mut run = Run::new(&disk, seeds.random(), scenario, has_patterns, has_io_uring).await;
        for round in 0..rounds {
            println!("round {round}");
            match scenario {
                Scenario::Flooded if round % 20 == 10 => flood_with_renames(&run.checked.dir),
                Scenario::Resized if round % 5 == 2 => run.move_ballast(),
                _ => {}
            }
            run.round().await;
        }
        run.finish().await;
    }
}

const ROUNDS: usize = 25;

#[tokio::test]
async fn every_save_equals_a_full_scan_on_ext4() {
    run(FileSystem::Ext4, ROUNDS).await;
}

#[tokio::test]
async fn every_save_equals_a_full_scan_on_xfs() {
    run(FileSystem::Xfs, ROUNDS).await;
}

#[tokio::test]
async fn every_save_equals_a_full_scan_on_btrfs() {
    run(FileSystem::Btrfs, ROUNDS).await;
}

#[tokio::test]
#[ignore = "takes about ten minutes"]
async fn every_save_equals_a_full_scan_in_long_runs() {
    for file_system in
        [FileSystem::Ext4, FileSystem::Ext4WithWholeSeconds, FileSystem::Xfs, FileSystem::Btrfs]
    {
        run(file_system, 30 * ROUNDS).await;
    }
}
