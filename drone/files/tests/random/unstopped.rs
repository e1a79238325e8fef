//! Captures without a stop: when one is possible, and that it has the directory of one instant.

use super::checked::{Checked, LONG, Moment, add_ballast, large_pool};
use super::disk::{Disk, FileSystem};
use super::kernel::{self, Mapping};
use super::rules::watched;
use crate::common::{BLOCK, Bench};
use holdfast_files::{Exclude, LiveFiles, NewSave, Progress, Writers};
use holdfast_types::files::SaveKind;
use parking_lot::Mutex;
use rand::seq::IndexedRandom;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// A saved directory with `first` and `second`, whose backend has never been stopped.
async fn two_files(disk: &Disk) -> Checked {
    let fill = |dir: &Path| write_both(dir, 0);
    let mut checked = Checked::new(disk, false, large_pool(), fill).await;
    checked.backend.shows_mappings.store(true, Relaxed);
    checked.save().await;
    checked
}

fn write_both(dir: &Path, number: usize) {
    for name in ["first", "second"] {
        fs::write(dir.join(name), number.to_string()).unwrap();
    }
}

/// Has the backend act at the next so many of these moments.
fn act_at(checked: &Checked, wanted: Moment, times: usize, act: fn(&Path, usize)) {
    let dir = checked.dir.clone();
    let mut numbers = 1..=times;
    *checked.backend.around_stops.lock() = Box::new(move |moment: Moment| {
        if moment == wanted
            && let Some(number) = numbers.next()
        {
            act(&dir, number);
        }
    });
}

fn stops(checked: &Checked) -> usize {
    checked.backend.stops.load(Relaxed)
}

#[tokio::test]
async fn a_backend_that_writes_only_between_saves_is_never_stopped() {
    let Some(disk) = Disk::any_ext4() else { return };
    let mut checked = two_files(&disk).await;
    let mut log = File::create(checked.dir.join("log")).unwrap();
    for number in 0..20 {
        if number == 10 {
            add_ballast(&checked.dir);
        }
        writeln!(log, "line {number}").unwrap();
        fs::write(checked.dir.join("new"), number.to_string()).unwrap();
        fs::rename(checked.dir.join("new"), checked.dir.join("first")).unwrap();
        checked.assert_change_is_saved().await;
    }
    assert!(checked.live.is_watched());
    assert_eq!(stops(&checked), 0);
}

#[tokio::test]
async fn one_conflict_causes_another_attempt_and_only_repeated_ones_a_stop() {
    let Some(disk) = Disk::any_ext4() else { return };
    let mut checked = two_files(&disk).await;
    for (conflicts, expected_stops) in [(1, 0), (usize::MAX, 1)] {
        fs::write(checked.dir.join("second"), "the reason for the save").unwrap();
        act_at(&checked, Moment::AskedForMappings, conflicts, write_both);
        checked.assert_change_is_saved().await;
        assert_eq!(stops(&checked), expected_stops);
    }
}

#[tokio::test]
async fn a_change_to_a_file_that_the_capture_does_not_read_is_a_conflict() {
    let Some(disk) = Disk::any_ext4() else { return };
    let (mut checked, _) = watched(&disk, large_pool()).await;
    checked.settle().await;
    checked.backend.shows_mappings.store(true, Relaxed);
    fs::write(checked.dir.join("early"), "the reason for the save").unwrap();
    act_at(&checked, Moment::AskedForMappings, 1, |dir, _| {
        Mapping::writable(&kernel::open(&dir.join("file"))).flip(0);
    });
    checked.assert_change_is_saved().await;
}

#[tokio::test]
async fn a_changed_file_that_is_mapped_needs_a_stop() {
    let Some(disk) = Disk::any_ext4() else { return };
    let mut checked = two_files(&disk).await;
    let mapping = Mapping::writable(&kernel::open(&checked.dir.join("first")));
    mapping.flip(0);
    checked.assert_change_is_saved().await;
    assert_eq!(stops(&checked), 1);
}

#[tokio::test]
async fn a_write_through_a_mapping_that_was_not_listed_is_saved() {
    let Some(disk) = Disk::any_ext4() else { return };
    let mut checked = two_files(&disk).await;
    checked.backend.misses_mappings.store(true, Relaxed);
    let mapping = Mapping::writable(&kernel::open(&checked.dir.join("first")));
    mapping.flip(0);
    // A capture trusts its reads only if there are several, and their stamps are not fresh.
    for number in 0..10 {
        fs::write(checked.dir.join(number.to_string()), "other").unwrap();
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    checked.assert_change_is_saved().await;
    assert_eq!(stops(&checked), 0);
    mapping.flip(0);
    checked.assert_change_is_saved().await;
}

/// A thread that writes a number to `first`, moves `token` to the other folder, and writes it to `second`.
#[derive(Default)]
struct Counter {
    /// Held for each of its system calls, and for a stop.
    running: Mutex<()>,
    completed: AtomicU64,
    stops: AtomicU64,
}

impl Writers for Counter {
    fn while_stopped(&self, work: &mut dyn FnMut(Instant)) -> io::Result<()> {
        let _stopped = self.running.lock();
        self.stops.fetch_add(1, Relaxed);
        work(Instant::now() + LONG);
        Ok(())
    }

    fn may_write_directly(&self) -> bool {
        false
    }

    fn mapped(&self) -> Option<BTreeSet<u64>> {
        Some(BTreeSet::new())
    }
}

fn content(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(3 * BLOCK / 8)
}

fn token(number: u64) -> String {
    format!("{}/token", number % 2)
}

/// Runs until the counter is dropped.
fn count(counter: &Weak<Counter>, dir: &Path) {
    const PAUSES_US: [u64; 8] = [0, 0, 0, 50, 200, 1_000, 3_000, 10_000];
    let [first, second] = ["first", "second"].map(|name| kernel::open(&dir.join(name)));
    while let Some(counter) = counter.upgrade() {
        let call = |call: &dyn Fn() -> io::Result<()>| {
            std::thread::sleep(Duration::from_micros(*PAUSES_US.choose(&mut rand::rng()).unwrap()));
            let _running = counter.running.lock();
            call().unwrap();
        };
        let number = counter.completed.load(SeqCst) + 1;
        call(&|| first.write_all_at(&content(number), 0));
        call(&|| fs::rename(dir.join(token(number - 1)), dir.join(token(number))));
        call(&|| second.write_all_at(&content(number), 0));
        counter.completed.store(number, SeqCst);
    }
}

fn assert_is_one_instant(dir: &Path, completed: u64) {
    let [first, second] = ["first", "second"].map(|name| {
        let data = fs::read(dir.join(name)).unwrap();
        let number = u64::from_le_bytes(*data.first_chunk().unwrap());
        assert!(data == content(number), "{name} has a part of a write");
        number
    });
    assert!(second >= completed && [second, second + 1].contains(&first), "{first}, {second}, {completed}");
    let [has_stayed, has_moved] = [second, second + 1].map(|number| dir.join(token(number)).exists());
    assert_ne!(has_stayed, has_moved, "half of a rename");
    assert!(has_stayed || first > second, "a rename without the write before it");
}

/// `fill` adds other entries.
async fn save_beside_a_counter(disk: &Disk, saves: usize, fill: fn(&Path)) {
    let bench = Bench::new().await;
    let dir = disk.new_dir();
    fill(&dir);
    for (folder, file) in [("0", "first"), ("1", "second")] {
        fs::create_dir(dir.join(folder)).unwrap();
        fs::write(dir.join(file), content(0)).unwrap();
    }
    fs::write(dir.join(token(0)), "token").unwrap();
    let live = LiveFiles::unsaved(&dir, Exclude::default(), &large_pool());
    let counter = Arc::new(Counter::default());
    let weak = Arc::downgrade(&counter);
    let thread = std::thread::spawn(move || count(&weak, &dir));
    let mut head = None;
    for _ in 0..saves {
        let completed = counter.completed.load(SeqCst);
        let new = NewSave { kind: SaveKind::Running, ..bench.next(head) };
        head = live.save(&bench.key, new, counter.clone(), &Progress::default()).await.unwrap().or(head);
        let saved = bench.download(head.unwrap().id).await.unwrap();
        assert_is_one_instant(&saved, completed);
        fs::remove_dir_all(saved).unwrap();
    }
    println!("{} stops in {saves} saves", counter.stops.load(Relaxed));
    drop(counter);
    thread.join().unwrap();
}

async fn save_beside_counters(saves: usize) {
    for file_system in
        [FileSystem::Ext4, FileSystem::Ext4WithWholeSeconds, FileSystem::Xfs, FileSystem::Btrfs]
    {
        let Some(disk) = Disk::new(file_system) else { continue };
        println!("{file_system:?}");
        save_beside_a_counter(&disk, saves, |_| ()).await;
        save_beside_a_counter(&disk, saves / 4, add_ballast).await;
    }
}

#[tokio::test]
async fn every_save_beside_a_running_writer_is_of_one_instant() {
    save_beside_counters(40).await;
}

#[tokio::test]
#[ignore = "takes a few minutes"]
async fn every_save_beside_a_running_writer_is_of_one_instant_in_long_runs() {
    save_beside_counters(1_500).await;
}
