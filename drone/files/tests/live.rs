//! Saves of a directory that is in use.

use crate::common::{BLOCK, Bench, MIB, noise, snapshot};
use holdfast_files::{FilesError, LiveFiles, NewSave, Progress, StoppedWork, Writers};
use holdfast_types::files::{Save, SaveKind};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

type AfterStop = Box<dyn FnMut(usize) -> io::Result<()> + Send>;

/// The test is the only writer, so it need not stop anything.
struct Writer {
    stops: Mutex<usize>,
    mapped: Mutex<BTreeSet<u64>>,
    writes_directly: Mutex<bool>,
    limit: Duration,
    /// Gets the number of the stop.
    after_stop: Mutex<AfterStop>,
}

impl Writers for Writer {
    fn while_stopped(&self, work: StoppedWork<'_>) -> io::Result<()> {
        *self.stops.lock() += 1;
        work(Instant::now() + self.limit, Some(&self.mapped.lock()));
        self.after_stop.lock()(*self.stops.lock())
    }

    fn may_write_directly(&self) -> bool {
        *self.writes_directly.lock()
    }
}

fn writer(limit: Duration, after_stop: impl FnMut(usize) -> io::Result<()> + Send + 'static) -> Arc<Writer> {
    let (stops, mapped, writes_directly) = Default::default();
    Arc::new(Writer { stops, mapped, writes_directly, limit, after_stop: Mutex::new(Box::new(after_stop)) })
}

const LONG: Duration = Duration::from_secs(600);

struct Live {
    bench: Bench,
    files: Option<LiveFiles>,
    head: Option<Save>,
    writer: Arc<Writer>,
    ahead_ms: u64,
}

impl Live {
    async fn new() -> Self {
        Self {
            bench: Bench::new().await,
            files: None,
            head: None,
            writer: writer(LONG, |_| Ok(())),
            ahead_ms: 0,
        }
    }

    async fn try_save(&mut self) -> Result<Option<Save>, FilesError> {
        let files = self.files.take().unwrap_or_else(|| LiveFiles::unsaved(&self.bench.dir));
        let next = self.bench.next(self.head);
        let new = NewSave { kind: SaveKind::Running, now_ms: next.now_ms + self.ahead_ms, ..next };
        let (save, files) =
            files.save(&self.bench.key, new, self.writer.clone(), &Progress::default()).await?;
        (self.files, self.head) = (Some(files), save.or(self.head));
        Ok(save)
    }

    async fn save_and_compare(&mut self) {
        let save = self.try_save().await.unwrap().expect("something has changed");
        self.bench.assert_restores(save).await;
    }

    fn may_have_changed(&mut self) -> bool {
        self.files.as_mut().unwrap().may_have_changed(false, &*self.writer)
    }
}

/// Elsewhere every file is read during every stop.
fn is_on_ext4_or_xfs(dir: &Path) -> bool {
    [0xEF53, 0x5846_5342].contains(&rustix::fs::statfs(dir).unwrap().f_type)
}

#[tokio::test]
async fn every_kind_of_change_is_noticed_and_saved_at_once() {
    let mut live = Live::new().await;
    let dir = live.bench.dir.clone();
    live.bench.write("db", noise(1, 5 * BLOCK));
    live.save_and_compare().await;
    let changes: [&dyn Fn(&Bench); 9] = [
        &|bench| bench.write_at("db", BLOCK, b"same size"),
        &|bench| bench.write_at("db", BLOCK, b"same tick"),
        &|bench| bench.write_at("db", 0, &[0; BLOCK]),
        &|_| fs::create_dir(dir.join("sub")).unwrap(),
        &|_| fs::rename(dir.join("db"), dir.join("sub/db")).unwrap(),
        &|_| fs::hard_link(dir.join("sub/db"), dir.join("link")).unwrap(),
        &|_| crate::common::set_mode(dir.join("link"), 0o600),
        &|bench| bench.write("link", ""),
        &|_| fs::remove_dir_all(dir.join("sub")).unwrap(),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        assert!(!live.may_have_changed(), "before change {number}");
        change(&live.bench);
        assert!(live.may_have_changed(), "change {number}");
        live.save_and_compare().await;
    }
}

#[tokio::test]
async fn a_small_change_takes_one_request_and_none_takes_none() {
    let mut live = Live::new().await;
    live.bench.write("db", noise(1, 10 * MIB));
    live.save_and_compare().await;
    let before = live.bench.store.stats();
    assert_eq!(live.try_save().await, Ok(None));
    live.bench.write_at("db", MIB, b"row");
    assert!(live.try_save().await.unwrap().is_some());
    let after = live.bench.store.stats();
    assert_eq!(after.requests - before.requests, 1);
    assert!(after.uploaded_bytes - before.uploaded_bytes < 2 * BLOCK as u64);
}

#[tokio::test]
async fn a_log_that_grows_takes_one_request_for_each_save_and_few_for_a_download() {
    let mut live = Live::new().await;
    let before = live.bench.store.stats();
    for number in 0..200 {
        live.bench.write_at("log", number * BLOCK / 2, &noise(number as u64, BLOCK / 2));
        live.bench.write("index", noise(1_000 + number as u64, BLOCK));
        live.try_save().await.unwrap();
    }
    let saved = live.bench.store.stats();
    assert_eq!((saved.requests - before.requests, saved.downloaded_bytes), (200, before.downloaded_bytes));
    assert!(saved.uploaded_bytes < 200 * 3 * BLOCK as u64, "{saved:?}");
    live.bench.assert_restores(live.head.unwrap()).await;
    assert!(live.bench.store.stats().requests - saved.requests <= 40);
}

#[tokio::test]
async fn writes_through_a_mapping_are_saved_even_after_it_is_gone() {
    let mut live = Live::new().await;
    live.bench.write("map", noise(1, BLOCK));
    let file = File::options().read(true).write(true).open(live.bench.dir.join("map")).unwrap();
    let (rights, none) = (libc::PROT_READ | libc::PROT_WRITE, std::ptr::null_mut());
    // SAFETY: a new mapping of a file that has this length.
    let map = unsafe { libc::mmap(none, BLOCK, rights, libc::MAP_SHARED, file.as_raw_fd(), 0) };
    // SAFETY: it is mapped whenever this is called.
    let write = |byte: u8| unsafe { map.cast::<u8>().write_volatile(byte) };
    live.writer.mapped.lock().insert(file.metadata().unwrap().ino());
    write(1);
    // A file that has changed more recently is read again anyway.
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    live.save_and_compare().await;
    assert!(!live.may_have_changed() && live.files.as_mut().unwrap().may_have_changed(true, &*live.writer));
    write(2);
    // SAFETY: it is not used again.
    unsafe { libc::munmap(map, BLOCK) };
    live.writer.mapped.lock().clear();
    assert!(live.may_have_changed());
    live.save_and_compare().await;
}

#[tokio::test]
async fn a_direct_write_is_saved_however_long_after_its_stamp_it_arrives() {
    let mut live = Live::new().await;
    *live.writer.writes_directly.lock() = true;
    live.bench.write("log", noise(1, BLOCK));
    let file = File::options().read(true).write(true).open(live.bench.dir.join("log")).unwrap();
    let rights = libc::PROT_READ | libc::PROT_WRITE;
    // A mapping that the writers do not report stands for the write in flight: it keeps the file open, and moves its times only once.
    // SAFETY: a new mapping of a file that has this length.
    let map =
        unsafe { libc::mmap(std::ptr::null_mut(), BLOCK, rights, libc::MAP_SHARED, file.as_raw_fd(), 0) };
    // SAFETY: it stays mapped.
    let write = |byte: u8| unsafe { map.cast::<u8>().write_volatile(byte) };
    drop(file);
    write(1);
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    live.save_and_compare().await;
    assert!(!live.may_have_changed());
    write(2);
    assert!(live.may_have_changed());
    live.save_and_compare().await;
}

#[tokio::test]
async fn a_large_file_that_changes_after_the_stop_takes_a_second_one() {
    let mut live = Live::new().await;
    live.bench.write("large", noise(1, 20 * MIB));
    live.bench.write("small", "1");
    let (dir, before) = (live.bench.dir.clone(), snapshot(&live.bench.dir));
    live.writer = writer(LONG, move |stop| match stop {
        1 => fs::write(dir.join("small"), "2")
            .and_then(|()| File::options().write(true).open(dir.join("large"))?.write_all_at(b"2", 0)),
        _ => Ok(()),
    });
    let save = live.try_save().await.unwrap().unwrap();
    let expected =
        if is_on_ext4_or_xfs(&live.bench.dir) { (2, snapshot(&live.bench.dir)) } else { (1, before) };
    let saved = snapshot(&live.bench.download(save.id).await.unwrap());
    assert_eq!((*live.writer.stops.lock(), saved), expected);
}

#[tokio::test]
async fn most_of_many_small_files_are_read_after_the_stop() {
    let mut live = Live::new().await;
    (0..3_000).for_each(|number| live.bench.write(&number.to_string(), number.to_string()));
    let (dir, is_trusted) = (live.bench.dir.clone(), is_on_ext4_or_xfs(&live.bench.dir));
    // The largest file comes last. A capture notices a write after the stop only in a file that it has still to read.
    live.bench.write("last", "12345");
    live.writer =
        writer(LONG, move |stop| if stop == 1 { fs::write(dir.join("last"), "54321") } else { Ok(()) });
    live.try_save().await.unwrap();
    assert_eq!(*live.writer.stops.lock(), if is_trusted { 2 } else { 1 });
}

#[tokio::test]
async fn a_capture_that_the_stop_does_not_outlast_is_not_uploaded() {
    let mut live = Live::new().await;
    live.bench.write("db", "1");
    for writer in [writer(LONG, |_| Err(io::Error::other("it ended"))), writer(Duration::ZERO, |_| Ok(()))] {
        live.writer = writer;
        assert!(matches!(live.try_save().await, Err(FilesError::Disk(_))));
    }
    assert_eq!(live.bench.store.key("space", "key").largest().await, Ok(None));
}

#[tokio::test]
async fn a_downloaded_directory_is_unchanged_until_its_first_write() {
    let bench = Bench::new().await;
    bench.write("db", "1");
    File::open(bench.dir.join("db")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    let dir = bench.download(bench.save(None).await.id).await.unwrap();
    let mut files = LiveFiles::saved(&dir);
    let writer = writer(LONG, |_| Ok(()));
    assert!(!files.may_have_changed(true, &*writer) || !is_on_ext4_or_xfs(&dir));
    fs::write(dir.join("db"), "2").unwrap();
    assert!(files.may_have_changed(false, &*writer));
}

#[tokio::test]
async fn the_first_save_of_a_backend_replaces_an_object_that_the_store_has_lost() {
    let mut live = Live::new().await;
    live.bench.write("db", noise(1, 6 * MIB));
    live.head = Some(live.bench.save(None).await);
    fs::remove_file(live.bench.objects().last().unwrap()).unwrap();
    live.save_and_compare().await;
}

#[tokio::test]
async fn a_later_save_replaces_a_lost_object_after_a_minute() {
    let mut live = Live::new().await;
    live.bench.write("db", noise(1, 6 * MIB));
    live.save_and_compare().await;
    fs::remove_file(live.bench.objects().last().unwrap()).unwrap();
    live.bench.write("other", "1");
    live.ahead_ms = 60_000;
    live.save_and_compare().await;
}

#[tokio::test]
async fn a_collection_after_many_saves_reads_few_and_leaves_the_head_whole() {
    let mut live = Live::new().await;
    let mut saves = Vec::new();
    for number in 0..100 {
        live.bench.write_at("log", number * BLOCK / 2, &noise(number as u64, BLOCK / 2));
        saves.extend(live.try_save().await.unwrap());
    }
    let (requests, objects) = (live.bench.store.stats().requests, live.bench.objects().len());
    live.bench.key.collect(saves[40].id, "cluster", 1, u64::MAX / 2, 0).await.unwrap();
    let deleted = objects - live.bench.objects().len();
    assert!(deleted >= 10 && live.bench.store.stats().requests - requests < deleted as u64 + 10, "{deleted}");
    live.bench.assert_restores(saves[99]).await;
    live.bench.download(saves[70].id).await.unwrap();
}

#[tokio::test]
async fn a_directory_equals_its_save_only_if_nothing_differs() {
    let bench = Bench::new().await;
    bench.write("db", noise(1, 3 * BLOCK));
    bench.write("other", "1");
    fs::create_dir(bench.dir.join("sub")).unwrap();
    fs::hard_link(bench.dir.join("other"), bench.dir.join("sub/link")).unwrap();
    let id = bench.save(None).await.id;
    let write = |dir: &Path, data: &[u8]| {
        File::options().write(true).open(dir.join("db")).unwrap().write_all_at(data, BLOCK as u64).unwrap()
    };
    let changes: [&dyn Fn(&Path); 8] = [
        &|_| {},
        &|dir| write(dir, b"torn"),
        &|dir| write(dir, &[0; BLOCK]),
        &|dir| fs::write(dir.join("db"), "").unwrap(),
        &|dir| fs::write(dir.join("new"), "").unwrap(),
        &|dir| fs::rename(dir.join("other"), dir.join("renamed")).unwrap(),
        &|dir| crate::common::set_mode(dir.join("other"), 0o400),
        &|dir| {
            fs::remove_file(dir.join("other")).unwrap();
            fs::copy(dir.join("sub/link"), dir.join("other")).unwrap();
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let dir = bench.download(id).await.unwrap();
        let paths = ["db", "other", "."].map(|name| dir.join(name));
        let times = paths.clone().map(|path| path.metadata().unwrap().modified().unwrap());
        change(&dir);
        // A power loss can leave the times as they were.
        for (path, time) in paths.iter().zip(times).filter(|(path, _)| path.exists()) {
            File::open(path).unwrap().set_modified(time).unwrap();
        }
        assert_eq!(
            bench.key.equals(id, &dir, &Progress::default()).await,
            Ok(number == 0),
            "change {number}"
        );
    }
}

#[tokio::test]
async fn a_save_reuses_the_blocks_of_an_uncommitted_one_which_stays_out_of_the_history() {
    let bench = Bench::new().await;
    let parent = bench.save(None).await;
    bench.write("large", noise(1, 10 * MIB));
    let donor = bench.save(Some(parent)).await;
    bench.write("row", "1");
    let before = bench.store.stats().uploaded_bytes;
    let new = NewSave { donor: Some(donor.id), ..bench.next(Some(parent)) };
    let save = bench.key.save(&bench.dir, new, &Progress::default()).await.unwrap();
    assert!(bench.store.stats().uploaded_bytes - before < BLOCK as u64);
    assert_eq!(bench.key.history(save.id, None, new.now_ms, new.keep_ms).await.unwrap(), [save, parent]);
    bench.key.collect(save.id, "cluster", 1, u64::MAX / 2, 0).await.unwrap();
    bench.assert_restores(save).await;
}

#[tokio::test]
async fn a_file_that_is_still_open_for_writing_is_found() {
    let bench = Bench::new().await;
    fs::create_dir(bench.dir.join("sub")).unwrap();
    bench.write("sub/log", "1");
    let writer = File::options().write(true).open(bench.dir.join("sub/log")).unwrap();
    assert!(holdfast_files::has_writers(&bench.dir));
    drop(writer);
    let _reader = File::open(bench.dir.join("sub/log")).unwrap();
    assert!(!holdfast_files::has_writers(&bench.dir));
}
