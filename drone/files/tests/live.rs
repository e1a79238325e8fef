//! Saves of a directory that is in use.

use crate::common::{BLOCK, Bench, MIB, noise};
use holdfast_files::{Accuracy, Exclude, FilesError, LiveFiles, NewSave, Progress, WatchPool, Writers};
use holdfast_types::files::{Save, SaveFormat, SaveKind};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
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
    fn while_stopped(&self, work: &mut dyn FnMut(Instant)) -> io::Result<()> {
        *self.stops.lock() += 1;
        work(Instant::now() + self.limit);
        self.after_stop.lock()(*self.stops.lock())
    }

    fn may_write_directly(&self) -> bool {
        *self.writes_directly.lock()
    }

    fn mapped(&self) -> Option<BTreeSet<u64>> {
        Some(self.mapped.lock().clone())
    }
}

fn writer(limit: Duration, after_stop: impl FnMut(usize) -> io::Result<()> + Send + 'static) -> Arc<Writer> {
    let (stops, mapped, writes_directly) = Default::default();
    Arc::new(Writer { stops, mapped, writes_directly, limit, after_stop: Mutex::new(Box::new(after_stop)) })
}

const LONG: Duration = Duration::from_secs(600);

fn pool() -> WatchPool {
    WatchPool::new(2, 20_000)
}

struct Live {
    bench: Bench,
    files: LiveFiles,
    format: SaveFormat,
    head: Option<Save>,
    writer: Arc<Writer>,
    ahead_ms: u64,
}

impl Live {
    async fn new() -> Self {
        let bench = Bench::new().await;
        Self {
            files: LiveFiles::unsaved(&bench.dir, Exclude::default(), &pool()),
            bench,
            format: SaveFormat::V2,
            head: None,
            writer: writer(LONG, |_| Ok(())),
            ahead_ms: 0,
        }
    }

    async fn try_save(&mut self) -> Result<Option<Save>, FilesError> {
        let next = self.bench.next(self.head);
        let now_ms = next.now_ms + self.ahead_ms;
        let new = NewSave { kind: SaveKind::Running, now_ms, format: self.format, ..next };
        let save = self.files.save(&self.bench.key, new, self.writer.clone(), &Progress::default()).await?;
        self.head = save.or(self.head);
        Ok(save)
    }

    async fn save_and_compare(&mut self) {
        let save = self.try_save().await.unwrap().expect("something has changed");
        self.bench.assert_restores(save).await;
    }

    fn may_have_changed(&self) -> bool {
        self.files.may_have_changed(Accuracy::Inexact, &*self.writer)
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
    assert!(
        !live.files.may_have_changed(Accuracy::Exact, &*live.writer) || !is_on_ext4_or_xfs(&live.bench.dir)
    );
    write(2);
    // SAFETY: it is not used again.
    unsafe { libc::munmap(map, BLOCK) };
    live.writer.mapped.lock().clear();
    assert!(live.may_have_changed());
    live.save_and_compare().await;
}

#[tokio::test]
async fn a_large_file_is_read_before_the_stop_even_if_it_is_mapped_from_a_writable_descriptor() {
    let mut live = Live::new().await;
    live.bench.write("large", noise(1, 20 * MIB));
    let file = File::options().read(true).write(true).open(live.bench.dir.join("large")).unwrap();
    live.writer.mapped.lock().insert(file.metadata().unwrap().ino());
    live.save_and_compare().await;
    let first_stops = *live.writer.stops.lock();
    live.bench.write("small", "1");
    let progress = Progress::default();
    let new = NewSave { kind: SaveKind::Running, ..live.bench.next(live.head) };
    live.files.save(&live.bench.key, new, live.writer.clone(), &progress).await.unwrap().unwrap();
    if is_on_ext4_or_xfs(&live.bench.dir) {
        // The first stop only shows that no fault is in progress.
        assert_eq!((first_stops, progress.done()), (2, 1));
    }
}

#[tokio::test]
async fn one_write_beside_many_files_reads_and_uploads_little_also_after_a_download() {
    let mut live = Live::new().await;
    fs::create_dir(live.bench.dir.join("many")).unwrap();
    (0..3_000).for_each(|number| live.bench.write(&format!("many/{number}"), noise(number, 200)));
    live.head = Some(live.bench.save(None).await);
    live.bench.dir = live.bench.download(live.head.unwrap().id).await.unwrap();
    live.files = LiveFiles::saved(&live.bench.dir, Exclude::default(), &pool());
    for name in ["note", "many/1500", "many/new"] {
        live.bench.write(name, "1");
        let progress = Progress::default();
        let before = live.bench.store.stats().uploaded_bytes;
        let new = NewSave { kind: SaveKind::Running, ..live.bench.next(live.head) };
        live.head = live.files.save(&live.bench.key, new, live.writer.clone(), &progress).await.unwrap();
        let uploaded = live.bench.store.stats().uploaded_bytes - before;
        assert!(uploaded < 10_000, "{name}: {uploaded}");
        assert!(progress.done() < 10 || !is_on_ext4_or_xfs(&live.bench.dir), "{name}: {}", progress.done());
    }
    live.bench.assert_restores(live.head.unwrap()).await;
}

#[tokio::test]
async fn a_scan_fails_no_open_of_a_watched_file_that_must_not_block() {
    let mut live = Live::new().await;
    (0..300).for_each(|number| live.bench.write(&number.to_string(), "1"));
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    live.save_and_compare().await;
    let path = live.bench.dir.join("7");
    let open = move |_| File::options().write(true).custom_flags(libc::O_NONBLOCK).open(&path).map(drop);
    let opener = std::thread::spawn(move || (0..200_000).try_for_each(open));
    while !opener.is_finished() {
        live.may_have_changed();
    }
    opener.join().unwrap().unwrap();
}

#[tokio::test]
async fn a_second_change_to_a_block_uploads_a_piece_and_text_is_compressed() {
    let mut live = Live::new().await;
    live.bench.write("db", noise(1, 10 * BLOCK));
    live.bench.write("text", (0..100_000).map(|number| format!("line {number}\n")).collect::<String>());
    let mut uploads = Vec::new();
    for row in [1, 2, 3] {
        live.bench.write_at("db", BLOCK + 5_000, &[row]);
        let before = live.bench.store.stats().uploaded_bytes as usize;
        live.save_and_compare().await;
        uploads.push(live.bench.store.stats().uploaded_bytes as usize - before);
    }
    assert!(uploads[0] < 14 * BLOCK && uploads[2] < 7_000, "{uploads:?}");
}

#[tokio::test]
async fn saves_of_format_1_are_written_on_request_and_format_2_goes_on_from_them() {
    let mut live = Live::new().await;
    let version = |live: &Live| fs::read(live.bench.objects().last().unwrap()).unwrap()[40];
    live.bench.write("db", noise(1, 3 * MIB));
    let formats = [(SaveFormat::V1, 1), (SaveFormat::V1, 1), (SaveFormat::V2, 2), (SaveFormat::V1, 2)];
    for (row, (format, expected)) in (1..).zip(formats) {
        live.format = format;
        live.bench.write_at("db", MIB, &[row]);
        live.save_and_compare().await;
        assert_eq!(version(&live), expected);
    }
    assert!(live.bench.store.stats().uploaded_bytes < 4 * MIB as u64);
}

#[tokio::test]
async fn neither_an_excluded_file_nor_the_time_of_a_directory_causes_a_save() {
    let mut live = Live::new().await;
    let exclude = Exclude::new(&["*.log".into()]).unwrap();
    live.files = LiveFiles::unsaved(&live.bench.dir, exclude.clone(), &pool());
    live.bench.write("db", "1");
    live.save_and_compare().await;
    live.bench.write("a.log", "1");
    assert!(!live.may_have_changed());
    assert_eq!(live.try_save().await, Ok(None));
    let id = live.head.unwrap().id;
    assert_eq!(live.bench.key.equals(id, &live.bench.dir, &exclude, &Progress::default()).await, Ok(true));
    fs::rename(live.bench.dir.join("a.log"), live.bench.dir.join("a.txt")).unwrap();
    assert!(live.may_have_changed());
    live.save_and_compare().await;
}

#[tokio::test]
async fn a_capture_that_the_stop_does_not_outlast_is_not_uploaded() {
    let mut live = Live::new().await;
    live.bench.write("db", "1");
    for writer in [writer(LONG, |_| Err(io::Error::other("it ended"))), writer(Duration::ZERO, |_| Ok(()))] {
        writer.mapped.lock().insert(live.bench.dir.join("db").metadata().unwrap().ino());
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
    let files = LiveFiles::saved(&dir, Exclude::default(), &pool());
    let writer = writer(LONG, |_| Ok(()));
    assert!(!files.may_have_changed(Accuracy::Exact, &*writer) || !is_on_ext4_or_xfs(&dir));
    fs::write(dir.join("db"), "2").unwrap();
    assert!(files.may_have_changed(Accuracy::Inexact, &*writer));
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
    live.bench.key.collect(saves[40].id, &[], "cluster", 1, u64::MAX / 2, 0).await.unwrap();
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
            bench.key.equals(id, &dir, &Default::default(), &Progress::default()).await,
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
    let save = bench.save_as(new).await.unwrap();
    assert!(bench.store.stats().uploaded_bytes - before < BLOCK as u64);
    assert_eq!(bench.key.history(save.id, None, new.now_ms, new.keep_ms).await.unwrap(), [save, parent]);
    bench.key.collect(save.id, &[], "cluster", 1, u64::MAX / 2, 0).await.unwrap();
    bench.assert_restores(save).await;
}

#[tokio::test]
async fn a_file_that_is_still_open_for_writing_is_found() {
    let bench = Bench::new().await;
    fs::create_dir(bench.dir.join("sub")).unwrap();
    bench.write("sub/log", "1");
    let writer = File::options().write(true).open(bench.dir.join("sub/log")).unwrap();
    assert!(holdfast_files::has_writers(&bench.dir, &Default::default()));
    drop(writer);
    let _reader = File::open(bench.dir.join("sub/log")).unwrap();
    assert!(!holdfast_files::has_writers(&bench.dir, &Default::default()));
}

const SQLITE_HEADER: &[u8] = b"SQLite format 3\0";

#[tokio::test]
async fn an_index_is_left_out_only_beside_a_sqlite_database() {
    let mut live = Live::new().await;
    live.bench.write("db", SQLITE_HEADER);
    live.bench.write("notes", "text that is longer than that header");
    let names = ["db-shm", "notes-shm", "lonely-shm"];
    for name in names {
        live.bench.write(name, "content");
    }
    let running = live.try_save().await.unwrap().unwrap();
    live.bench.write("db-shm", "other content");
    assert_eq!(live.try_save().await, Ok(None));
    for save in [running, live.bench.save(Some(running)).await] {
        let dir = live.bench.download(save.id).await.unwrap();
        assert_eq!(names.map(|name| dir.join(name).exists()), [false, true, true], "{:?}", save.kind);
    }
}

#[tokio::test]
async fn the_log_of_a_sqlite_database_causes_no_running_save_while_it_is_empty() {
    let mut live = Live::new().await;
    let log = live.bench.dir.join("db-wal");
    live.bench.write("db", SQLITE_HEADER);
    live.save_and_compare().await;
    live.bench.write("db-wal", "");
    assert_eq!(live.try_save().await, Ok(None));
    fs::remove_file(&log).unwrap();
    assert_eq!(live.try_save().await, Ok(None));
    live.bench.write("db-wal", "");
    assert_eq!(live.try_save().await, Ok(None));

    // A log that has grown is saved, and so is its truncation: the old frames must not come back.
    for content in ["frame", "", "frame"] {
        live.bench.write("db-wal", content);
        live.save_and_compare().await;
    }
    fs::remove_file(&log).unwrap();
    live.save_and_compare().await;
    live.bench.write("other-wal", "");
    live.save_and_compare().await;
    fs::remove_file(live.bench.dir.join("other-wal")).unwrap();
    live.save_and_compare().await;
}

#[tokio::test]
async fn the_log_of_a_sqlite_database_causes_no_final_save_while_it_is_empty() {
    for (name, content, is_removed, needs_save) in [
        ("db-wal", "", false, false),
        ("db-wal", "", true, false),
        ("db-wal", "frame", false, true),
        ("other-wal", "", false, true),
    ] {
        let mut live = Live::new().await;
        live.bench.write("db", SQLITE_HEADER);
        live.save_and_compare().await;
        live.bench.write(name, content);
        if is_removed {
            assert_eq!(live.try_save().await, Ok(None));
            fs::remove_file(live.bench.dir.join(name)).unwrap();
        }
        let Live { bench, files, head, .. } = live;
        let exclude = Exclude::default();
        let progress = Progress::default();
        let save =
            bench.key.save_unless_equal(&bench.dir, &exclude, Some(files), bench.next(head), true, &progress);
        assert_eq!(
            save.await.unwrap().is_some(),
            needs_save,
            "{name} with {content:?}, removed: {is_removed}"
        );
    }
}
