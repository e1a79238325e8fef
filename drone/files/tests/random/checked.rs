//! A directory that is saved as a drone would save it, with every result compared with a full scan.

use super::disk::Disk;
use super::scan::{PATTERNS, Scan, Scanner};
use crate::common::Bench;
use holdfast_files::{Accuracy, Exclude, LiveFiles, NewSave, Progress, WatchPool, Writers};
use holdfast_types::files::{Save, SaveFormat, SaveId, SaveKind};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Longer than any stop or audit of these tests.
pub const LONG: Duration = Duration::from_secs(600);
/// The directory of [`add_ballast`].
pub const BALLAST: &str = "ballast";
pub const BALLAST_FILES: usize = 210;

/// Adds so many empty files that `dir` is watched.
pub fn add_ballast(dir: &Path) {
    add_empty_files(&dir.join(BALLAST), BALLAST_FILES);
}

pub fn add_empty_files(dir: &Path, count: usize) {
    fs::create_dir(dir).unwrap();
    (0..count).for_each(|number| drop(File::create(dir.join(number.to_string())).unwrap()));
}

pub fn large_pool() -> WatchPool {
    WatchPool::new(8, 100_000)
}

/// The inode numbers of the files below `dir` that this process has mapped.
fn own_mappings(dir: &Path) -> BTreeSet<u64> {
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    let lines = maps.lines().filter(|line| line.contains(dir.to_str().unwrap()));
    lines.map(|line| line.split_ascii_whitespace().nth(4).unwrap().parse().unwrap()).collect()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// A capture has read the stamps, and the backend has listed its mappings.
    AskedForMappings,
    BeforeStop,
    AfterStop,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    StopRefused,
    /// The stop ends before the work does.
    StopEndsEarly,
    /// The time for the work is over when it begins.
    NoTime,
    CommitFails,
}

/// The test is the only writer, so a stop only has to leave the directory alone.
pub struct Backend {
    pub scanner: Arc<Mutex<Scanner>>,
    pub around_stops: Mutex<Box<dyn FnMut(Moment) + Send>>,
    pub writes_directly: Arc<AtomicBool>,
    /// Without this, a capture that reads any file needs a stop.
    pub shows_mappings: AtomicBool,
    /// As if each of them were moved while they are listed.
    pub misses_mappings: AtomicBool,
    pub stops: AtomicUsize,
    /// Has all files that the backend opens.
    home: PathBuf,
    fault: Mutex<Option<Fault>>,
    last_stop: Mutex<Option<Scan>>,
}

impl Writers for Backend {
    fn while_stopped(&self, work: &mut dyn FnMut(Instant)) -> io::Result<()> {
        let fault = *self.fault.lock();
        self.stops.fetch_add(1, Relaxed);
        self.around_stops.lock()(Moment::BeforeStop);
        if fault == Some(Fault::StopRefused) {
            return Err(io::Error::other("the stop was refused"));
        }
        work(Instant::now() + if fault == Some(Fault::NoTime) { Duration::ZERO } else { LONG });
        // The scan comes second, so that its events cannot help the capture.
        *self.last_stop.lock() = Some(self.scanner.lock().scan());
        self.around_stops.lock()(Moment::AfterStop);
        if fault == Some(Fault::StopEndsEarly) { Err(io::Error::other("the stop has ended")) } else { Ok(()) }
    }

    fn may_write_directly(&self) -> bool {
        self.writes_directly.load(Relaxed)
    }

    fn mapped(&self) -> Option<BTreeSet<u64>> {
        let mapped = self.shows_mappings.load(Relaxed).then(|| own_mappings(&self.home))?;
        self.around_stops.lock()(Moment::AskedForMappings);
        Some(if self.misses_mappings.load(Relaxed) { BTreeSet::new() } else { mapped })
    }
}

pub struct Checked {
    pub dir: PathBuf,
    /// A directory on the same file system that is not saved.
    pub outside: PathBuf,
    pub live: LiveFiles,
    pub pool: WatchPool,
    pub backend: Arc<Backend>,
    pub format: SaveFormat,
    bench: Bench,
    exclude: Exclude,
    has_patterns: bool,
    /// The last committed save, and what its download has held.
    head: Option<(Save, Scan)>,
    uncommitted: Option<SaveId>,
}

impl Checked {
    /// `fill` makes the first entries. With `has_patterns`, [`PATTERNS`] are excluded.
    pub async fn new(disk: &Disk, has_patterns: bool, pool: WatchPool, fill: impl FnOnce(&Path)) -> Self {
        let home = disk.new_dir();
        let dir = home.join("dir");
        let outside = home.join("outside");
        fs::create_dir(&dir).unwrap();
        fs::create_dir(&outside).unwrap();
        fill(&dir);
        let exclude = if has_patterns {
            Exclude::new(&PATTERNS.map(String::from)).unwrap()
        } else {
            Exclude::default()
        };
        let backend = Backend {
            scanner: Arc::new(Mutex::new(Scanner::new(&dir, has_patterns))),
            around_stops: Mutex::new(Box::new(|_: Moment| ())),
            writes_directly: Arc::default(),
            shows_mappings: AtomicBool::default(),
            misses_mappings: AtomicBool::default(),
            stops: AtomicUsize::default(),
            home: home.canonicalize().unwrap(),
            fault: Mutex::default(),
            last_stop: Mutex::default(),
        };
        Self {
            bench: Bench::new().await,
            live: LiveFiles::unsaved(&dir, exclude.clone(), &pool),
            backend: Arc::new(backend),
            format: SaveFormat::V2,
            head: None,
            uncommitted: None,
            dir,
            outside,
            pool,
            exclude,
            has_patterns,
        }
    }

    fn scan(&self) -> Scan {
        self.backend.scanner.lock().scan()
    }

    fn assert_head_has(&self, scan: Scan, context: &str) {
        let (_, saved) = self.head.as_ref().unwrap_or_else(|| panic!("{context}, but there is no save"));
        scan.without_directory_times().assert_is_saved_as(&saved.clone().without_directory_times(), context);
    }

    /// Asks whether the directory may have changed, and checks a "no".
    pub fn may_have_changed(&self) -> bool {
        let may = self.live.may_have_changed(Accuracy::Exact, &*self.backend);
        if !may {
            self.assert_head_has(self.scan(), "the directory is called unchanged");
        }
        may
    }

    fn next(&self, kind: SaveKind) -> NewSave {
        let parent = self.head.as_ref().map(|(save, _)| *save);
        NewSave { kind, donor: self.uncommitted, format: self.format, ..self.bench.next(parent) }
    }

    async fn download(&self, save: Save) -> Scan {
        let copy = self.dir.with_file_name("download");
        self.bench.key.download(save.id, &copy, &Progress::default()).await.unwrap();
        let scan = Scanner::new(&copy, false).scan();
        fs::remove_dir_all(copy).unwrap();
        scan
    }

    /// Returns whether a save was written.
    pub async fn save(&mut self) -> bool {
        self.save_with(None).await
    }

    pub async fn save_with(&mut self, fault: Option<Fault>) -> bool {
        *self.backend.fault.lock() = fault;
        let new = self.next(SaveKind::Running);
        let result = self.live.save(&self.bench.key, new, self.backend.clone(), &Progress::default()).await;
        let last_stop = self.backend.last_stop.lock().take();
        println!("save with {fault:?}: {result:?}");
        match (result, fault) {
            (Err(_), Some(Fault::StopRefused | Fault::StopEndsEarly | Fault::NoTime)) => false,
            (Err(error), _) => panic!("the save has failed: {error}"),
            (Ok(None), _) => {
                assert_eq!(self.uncommitted, None, "a save was required");
                self.assert_head_has(last_stop.unwrap_or_else(|| self.scan()), "no save was written");
                false
            }
            (Ok(Some(save)), _) => {
                let has_ended_early = last_stop.is_some() && fault == Some(Fault::StopEndsEarly);
                assert!(!has_ended_early, "a capture that has outlasted its stop was saved");
                let saved = self.download(save).await;
                // Without a stop, the backend's last chance to act precedes the capture's instant.
                last_stop.unwrap_or_else(|| self.scan()).assert_is_saved_as(&saved, "the save differs");
                if fault == Some(Fault::CommitFails) {
                    self.uncommitted = Some(save.id);
                    self.live.require_save();
                } else {
                    self.uncommitted = None;
                    self.head = Some((save, saved));
                }
                true
            }
        }
    }

    /// Saves until the times of all files are old enough to be trusted, and all events so far have been
    /// handled.
    pub async fn settle(&mut self) {
        self.save().await;
        tokio::time::sleep(Duration::from_millis(1_100)).await;
        for _ in 0..3 {
            // A file to read makes the save stop, and a stop tries to watch all files.
            File::create(self.dir.join("settling")).unwrap();
            self.save().await;
            self.may_have_changed();
        }
    }

    /// Checks that the change since the last save is noticed and saved.
    pub async fn assert_change_is_saved(&mut self) {
        assert!(self.may_have_changed(), "the test has changed nothing");
        assert!(self.save().await, "the test has changed nothing");
    }

    /// Forgets everything about the directory, as a reload of the drone does.
    pub fn reload(&mut self) {
        self.release_watches();
        self.live = LiveFiles::unsaved(&self.dir, self.exclude.clone(), &self.pool);
        if self.uncommitted.is_some() {
            self.live.require_save();
        }
    }

    /// Replaces the directory with a download of the head, if there is one. No file in it may be open for
    /// writing.
    pub async fn wake(&mut self) {
        let Some(id) = self.head.as_ref().map(|(save, _)| save.id) else { return };
        self.release_watches();
        *self.backend.scanner.lock() = Scanner::new(&self.dir, self.has_patterns);
        fs::remove_dir_all(&self.dir).unwrap();
        self.bench.key.download(id, &self.dir, &Progress::default()).await.unwrap();
        self.live = LiveFiles::saved(&self.dir, self.exclude.clone(), &self.pool);
        self.uncommitted = None;
    }

    /// Drops `live` before its successor exists, which may need its share of the pool.
    fn release_watches(&mut self) {
        self.live = LiveFiles::unsaved(&self.dir, Exclude::default(), &WatchPool::new(0, 0));
    }

    /// Makes the save at a backend's end. Returns how many changes were missed since the start.
    pub async fn finish(self) -> u64 {
        let new = self.next(SaveKind::End);
        let key = &self.bench.key;
        let progress = Progress::default();
        let save = key.save(&self.dir, &self.exclude, Some(self.live.clone()), new, &progress).await.unwrap();
        let saved = self.download(save).await;
        self.scan().assert_is_saved_as(&saved, "the final save differs");
        assert_eq!(key.equals(save.id, &self.dir, &self.exclude, &progress).await, Ok(true));
        self.pool.missed_changes()
    }
}
