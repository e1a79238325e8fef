//! For each rule of finding changes, a change that only this rule finds. `make test-planted` breaks the
//! rules one by one.

use super::checked::{BALLAST, Checked, Moment, add_ballast, add_empty_files, large_pool};
use super::disk::{Disk, FileSystem};
use super::kernel::{self, Mapping};
use crate::common::{BLOCK, noise};
use holdfast_files::WatchPool;
use holdfast_test_support::skip;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

/// A watched directory with patterns, and a file in it.
pub async fn watched(disk: &Disk, pool: WatchPool) -> (Checked, PathBuf) {
    let mut checked = Checked::new(disk, true, pool, |dir| {
        add_ballast(dir);
        fs::write(dir.join("file"), noise(1, BLOCK)).unwrap();
    })
    .await;
    checked.save().await;
    assert!(checked.live.is_watched());
    let path = checked.dir.join("file");
    (checked, path)
}

/// A small file that is open for writing is read at every save anyway.
fn enlarge(path: &Path) {
    kernel::open(path).write_all_at(&noise(2, 8 * BLOCK), 0).unwrap();
}

#[tokio::test]
async fn a_write_through_a_new_mapping_is_found_by_its_open() {
    let Some(disk) = Disk::any_ext4() else { return };
    let (mut checked, path) = watched(&disk, large_pool()).await;
    checked.settle().await;
    let mapping = Mapping::writable(&kernel::open(&path));
    mapping.flip(0);
    checked.assert_change_is_saved().await;
}

#[tokio::test]
async fn a_file_stays_a_candidate_while_it_is_open_for_writing() {
    let Some(disk) = Disk::any_ext4() else { return };
    let (mut checked, path) = watched(&disk, large_pool()).await;
    let mapping = Mapping::read_only(&kernel::open(&path));
    checked.settle().await;
    mapping.unprotect_and_flip(0);
    checked.assert_change_is_saved().await;
}

#[tokio::test]
async fn a_second_write_to_a_mapped_page_is_saved() {
    let Some(disk) = Disk::any_ext4() else { return };
    let (mut checked, path) = watched(&disk, large_pool()).await;
    enlarge(&path);
    let mapping = Mapping::writable(&kernel::open(&path));
    mapping.flip(0);
    checked.settle().await;
    mapping.flip(1);
    checked.assert_change_is_saved().await;
}

#[tokio::test]
async fn a_second_write_within_one_tick_is_saved() {
    let Some(disk) = Disk::new(FileSystem::Ext4WithWholeSeconds) else { return };
    let (mut checked, path) = watched(&disk, large_pool()).await;
    let write = |content: String| {
        kernel::open(&path).write_all_at(content.as_bytes(), 0).unwrap();
        fs::metadata(&path).unwrap().ctime()
    };
    for attempt in 0..100 {
        let first = write(format!("first {attempt}"));
        checked.assert_change_is_saved().await;
        let second = write(format!("second {attempt}"));
        checked.assert_change_is_saved().await;
        if first == second {
            return;
        }
    }
    skip("no save fitted between two writes in the same second");
}

#[tokio::test]
async fn a_write_whose_modification_time_is_set_back_is_saved() {
    let Some(disk) = Disk::any_ext4() else { return };
    let (mut checked, path) = watched(&disk, large_pool()).await;
    checked.settle().await;
    let file = kernel::open(&path);
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"changed", 0).unwrap();
    file.set_modified(modified).unwrap();
    drop(file);
    checked.assert_change_is_saved().await;
}

#[tokio::test]
async fn changes_whose_events_a_full_queue_has_dropped_are_saved() {
    let Some(disk) = Disk::any_ext4() else { return };
    let count = kernel::queued_events_max();
    if count > 1 << 16 {
        return skip(format!("it would take too many files to fill a queue of {count} events"));
    }
    let mut checked = Checked::new(&disk, false, large_pool(), |dir| {
        add_empty_files(&dir.join("many"), count);
        fs::create_dir(dir.join("quiet")).unwrap();
        fs::write(dir.join("quiet/file"), "old").unwrap();
    })
    .await;
    checked.settle().await;
    assert!(checked.live.is_watched());
    // Events of names and of inodes may have separate queues.
    kernel::flood_with_renames(&checked.dir);
    for number in 0..count {
        File::open(checked.dir.join(format!("many/{number}"))).unwrap();
    }
    fs::write(checked.dir.join("quiet/file"), "new").unwrap();
    fs::write(checked.dir.join("quiet/other"), "new").unwrap();
    checked.assert_change_is_saved().await;
}

#[tokio::test]
async fn a_write_to_a_file_for_which_no_watch_is_left_is_saved() {
    let Some(disk) = Disk::any_ext4() else { return };
    let (mut checked, _) = watched(&disk, WatchPool::new(2, 250)).await;
    // The files are written by their names outside, which no watch on a directory sees.
    let names: Vec<_> = (0..60).map(|number| checked.outside.join(number.to_string())).collect();
    for name in &names {
        fs::write(name, "old").unwrap();
        fs::hard_link(name, checked.dir.join(name.file_name().unwrap())).unwrap();
    }
    checked.settle().await;
    assert!(checked.pool.is_short());
    names.iter().for_each(|name| fs::write(name, "new").unwrap());
    checked.assert_change_is_saved().await;
}

#[tokio::test]
async fn changes_just_before_the_stop_are_in_its_save() {
    let Some(disk) = Disk::any_ext4() else { return };
    let (mut checked, path) = watched(&disk, large_pool()).await;
    checked.settle().await;
    fs::write(checked.dir.join("early"), "the reason for the save").unwrap();
    *checked.backend.around_stops.lock() = Box::new(move |moment: Moment| {
        if moment == Moment::BeforeStop {
            fs::write(&path, "late").unwrap();
            fs::write(path.with_file_name(BALLAST).join("late"), "late").unwrap();
        }
    });
    checked.assert_change_is_saved().await;
}

#[tokio::test]
async fn anchored_patterns_apply_anew_below_a_renamed_directory() {
    let Some(disk) = Disk::any_ext4() else { return };
    let (mut checked, _) = watched(&disk, large_pool()).await;
    let dir = checked.dir.clone();
    // `a/b` and `c/*/d` are excluded.
    for name in ["a/b", "a/e/d"] {
        fs::create_dir_all(dir.join(name)).unwrap();
        fs::write(dir.join(name).join("file"), name).unwrap();
    }
    checked.settle().await;
    for (from, to) in [("a", "e"), ("e", "c"), ("c", "a")] {
        fs::rename(dir.join(from), dir.join(to)).unwrap();
        checked.assert_change_is_saved().await;
    }
}
