//! What a save restores, what it uploads, and what happens when its objects are damaged.

use crate::common::*;
use holdfast_files::{DEPTH_MAX, FilesError, NewSave, Progress};
use holdfast_types::files::SaveKind;
use proptest::prelude::*;
use rustix::fs::{self as at, FileType, Mode};
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, symlink};

#[tokio::test]
async fn an_odd_tree_is_restored_exactly_and_nothing_outside_it_is_touched() {
    let bench = Bench::new().await;
    let outside = odd_tree(&bench);
    let deepest = nest(&bench.dir, &"d".repeat(40), DEPTH_MAX - 1);
    at::linkat(at::CWD, bench.dir.join("large"), deepest, "hard", at::AtFlags::empty()).unwrap();
    let before = snapshot(&outside);

    let save = bench.save(None).await;
    let restored = bench.unused_path();
    let progress = Progress::default();
    bench.key.download(save.id, &restored, &progress).await.unwrap();

    assert_eq!(snapshot(&restored), snapshot(&bench.dir));
    assert_eq!(snapshot(&outside), before);
    assert_eq!(save.files as usize, snapshot(&bench.dir).len() - 1);
    assert_eq!((progress.done(), progress.total()), (save.bytes, save.bytes));
    let allocated = |name| fs::metadata(restored.join(name)).unwrap().blocks() * 512;
    assert!(allocated("sparse") < 8 * MIB as u64 && allocated("zeros") < BLOCK as u64);
}

#[tokio::test]
async fn sockets_devices_and_setuid_bits_are_not_restored() {
    let bench = Bench::new().await;
    at::mknodat(at::CWD, bench.dir.join("socket"), FileType::Socket, Mode::RWXU, 0).unwrap();
    // Only a privileged user can make it. It is /dev/null.
    let _ = at::mknodat(
        at::CWD,
        bench.dir.join("device"),
        FileType::CharacterDevice,
        Mode::RWXU,
        at::makedev(1, 3),
    );
    bench.write("program", "x");
    set_mode(bench.dir.join("program"), 0o6755);

    let restored = bench.download(bench.save(None).await.id).await.unwrap();
    assert_eq!(snapshot(&restored).into_keys().collect::<Vec<_>>(), [".", "./program"]);
    assert_eq!(fs::metadata(restored.join("program")).unwrap().mode() & 0o7777, 0o755);
}

#[tokio::test]
async fn neither_a_save_nor_a_download_follows_a_link_in_place_of_the_directory() {
    let bench = Bench::new().await;
    let save = bench.save(None).await;
    let link = bench.unused_path();
    symlink(&bench.dir, &link).unwrap();
    let progress = Progress::default();
    assert!(matches!(
        bench.key.save(&link, &Default::default(), None, bench.next(None), &progress).await,
        Err(FilesError::Disk(_))
    ));
    assert!(matches!(bench.key.download(save.id, &link, &progress).await, Err(FilesError::Disk(_))));
}

#[tokio::test]
async fn a_small_save_is_one_request_and_so_is_its_download() {
    let bench = Bench::new().await;
    bench.write("a", noise(1, MIB));
    let before = bench.store.stats().requests;
    bench.assert_restores(bench.save(None).await).await;
    assert_eq!(bench.store.stats().requests - before, 2);
}

#[tokio::test]
async fn only_new_blocks_are_uploaded() {
    let bench = Bench::new().await;
    let uploaded = || bench.store.stats().uploaded_bytes as usize;
    bench.write("database", noise(1, 20 * MIB));
    bench.write("twin", noise(1, 2 * MIB));
    let first = bench.save(None).await;
    assert!(uploaded() < 21 * MIB);

    // The size and the time of the file stay as they were.
    let time = fs::metadata(bench.dir.join("database")).unwrap();
    bench.write_at("database", 24, b"counter");
    bench.write_at("database", 9 * MIB, b"row");
    set_time(&bench.dir.join("database"), time.mtime(), time.mtime_nsec());
    fs::rename(bench.dir.join("twin"), bench.dir.join("renamed")).unwrap();
    let before = uploaded();
    let second = bench.save(Some(first)).await;
    assert!(uploaded() - before < 3 * BLOCK, "{}", uploaded() - before);
    bench.assert_restores(second).await;

    let before = uploaded();
    let all = NewSave { reuses: false, ..bench.next(Some(second)) };
    bench.save_as(all).await.unwrap();
    assert!(uploaded() - before > 20 * MIB);
}

#[tokio::test]
async fn a_download_needs_few_objects_after_many_small_saves() {
    let bench = Bench::new().await;
    let mut head = None;
    for number in 0..45 {
        bench.write(&number.to_string(), noise(number, 10_000));
        head = Some(bench.save(head).await);
    }
    let before = bench.store.stats().requests;
    bench.assert_restores(head.unwrap()).await;
    assert_eq!(bench.store.stats().requests - before, 32);
}

#[tokio::test]
async fn a_save_does_not_need_an_object_of_which_it_uses_little() {
    let bench = Bench::new().await;
    bench.write("a", noise(1, 2 * BLOCK));
    bench.write("twin", noise(1, 2 * BLOCK));
    bench.write("b", noise(2, 3 * BLOCK));
    let first = bench.save(None).await;
    fs::remove_file(bench.dir.join("b")).unwrap();
    let second = bench.save(Some(first)).await;
    fs::remove_file(&bench.objects()[0]).unwrap();
    bench.assert_restores(second).await;
    assert!(fs::metadata(&bench.objects()[0]).unwrap().len() < 3 * BLOCK as u64);
}

#[tokio::test]
async fn saves_of_a_directory_that_never_changes_do_not_grow() {
    let bench = Bench::new().await;
    bench.write("a", noise(1, BLOCK));
    let mut head = None;
    let mut lengths = Vec::new();
    for _ in 0..60 {
        head = Some(bench.save(head).await);
        // The summary begins with its uncompressed length.
        lengths.push(fs::read(bench.objects().last().unwrap()).unwrap()[48..52].to_vec());
    }
    assert_eq!(lengths[30], lengths[59]);
}

#[tokio::test]
async fn every_missing_cut_or_changed_object_is_reported_as_damage() {
    let bench = Bench::new().await;
    bench.write("a", noise(1, 4 * MIB + BLOCK));
    let first = bench.save(None).await;
    bench.write("b", "new");
    let second = bench.save(Some(first)).await;
    let assert_damaged = async |what: &str| {
        for result in [bench.download(second.id).await, bench.export(second.id).await] {
            assert!(matches!(result, Err(FilesError::Damaged(_))), "{what}: {result:?}");
        }
    };
    assert_eq!(bench.objects().len(), 3);
    for object in bench.objects() {
        let good = fs::read(&object).unwrap();
        // An object ends with pages, which a later save may not need.
        let (front, back) = good.split_at(good.len() / 2);
        for bad in [&[][..], front, &[front, &[!back[0]], &back[1..]].concat()] {
            fs::write(&object, bad).unwrap();
            assert_damaged(&format!("{object:?} with {} bytes", bad.len())).await;
        }
        fs::remove_file(&object).unwrap();
        assert_damaged(&format!("without {object:?}")).await;
        fs::write(&object, good).unwrap();
    }
    bench.assert_restores(second).await;
}

#[tokio::test]
async fn a_change_to_any_byte_of_a_manifest_is_reported_as_damage() {
    let bench = Bench::new().await;
    bench.write("a", "data");
    let save = bench.save(None).await;
    let object = &bench.objects()[0];
    let good = fs::read(&bench.objects()[0]).unwrap();
    let file = File::options().write(true).open(object).unwrap();
    let put = |at: usize, byte| std::os::unix::fs::FileExt::write_all_at(&file, &[byte], at as u64).unwrap();
    for (at, &byte) in good.iter().enumerate() {
        put(at, byte ^ 2);
        let result = bench.download(save.id).await;
        assert!(matches!(result, Err(FilesError::Damaged(_))), "byte {at}: {result:?}");
        put(at, byte);
    }
}

#[tokio::test]
async fn a_save_heals_a_parent_that_has_lost_an_object() {
    for lost in 0..2 {
        let bench = Bench::new().await;
        bench.write("a", noise(1, 4 * MIB + BLOCK));
        let first = bench.save(None).await;
        fs::remove_file(&bench.objects()[lost]).unwrap();
        bench.assert_restores(bench.save(Some(first)).await).await;
    }
}

#[tokio::test]
async fn a_save_heals_a_corrupt_block_that_it_has_to_move() {
    let bench = Bench::new().await;
    bench.write("a", noise(1, 4 * MIB + BLOCK));
    let first = bench.save(None).await;
    fs::write(&bench.objects()[1], vec![1; 4 * MIB]).unwrap();
    bench.write("a", noise(1, BLOCK));
    bench.write("b", noise(2, 5 * MIB));
    bench.assert_restores(bench.save(Some(first)).await).await;
}

#[tokio::test]
async fn a_copy_has_the_content_and_the_time_of_its_source() {
    let bench = Bench::new().await;
    bench.write("a", noise(1, 4 * MIB + BLOCK));
    let mut head = bench.save(None).await;
    let before = bench.store.stats().uploaded_bytes;
    for _ in 0..2 {
        let new = NewSave { kind: SaveKind::Restore, ..bench.next(Some(head)) };
        let copy = bench.key.copy(Some(head.id), new).await.unwrap();
        assert_eq!(copy, holdfast_types::files::Save { id: new.id, kind: new.kind, ..head });
        bench.assert_restores(copy).await;
        head = copy;
    }
    assert!(bench.store.stats().uploaded_bytes - before < BLOCK as u64);

    let copy = async |from| bench.key.copy(from, bench.next(Some(head))).await;
    assert!(matches!(copy(Some(id(999))).await, Err(FilesError::NoSuchSave(_))));
    fs::remove_file(&bench.objects()[1]).unwrap();
    assert!(matches!(copy(Some(head.id)).await, Err(FilesError::Damaged(_))));
    bench.objects().iter().for_each(|object| fs::write(object, "garbage").unwrap());
    let tombstone = copy(None).await.unwrap();
    assert_eq!((tombstone.bytes, tombstone.files), (0, 0));
    assert_eq!(snapshot(&bench.download(tombstone.id).await.unwrap()).len(), 1);
}

#[tokio::test]
async fn a_tree_that_is_too_deep_is_refused_and_leaves_no_manifest() {
    let bench = Bench::new().await;
    bench.write("a", noise(1, 5 * MIB));
    nest(&bench.dir, "d", DEPTH_MAX + 1);
    let result = bench.try_save(None).await;
    assert!(matches!(&result, Err(FilesError::TooLarge(why)) if why.contains("128 levels")), "{result:?}");
    assert_eq!(bench.key.largest().await, Ok(None));
}

/// Applies one random edit. Those that make no sense in the current tree fail, and change nothing.
fn edit(bench: &Bench, (what, a, b, size): (u8, usize, usize, usize)) -> std::io::Result<()> {
    let path = |number: usize| bench.dir.join(["a", "b", "c", "a/a", "a/b", "b/a"][number]);
    let open = || File::options().create(true).truncate(false).write(true).open(path(a));
    match what {
        0..4 => std::os::unix::fs::FileExt::write_all_at(
            &open()?,
            &noise(size as u64 % 3, size),
            (b * BLOCK / 2) as u64,
        ),
        4 => open()?.set_len(size as u64),
        5 => fs::create_dir(path(a)),
        6 => fs::rename(path(a), path(b)),
        7 => fs::hard_link(path(a), path(b)),
        8 => symlink("nowhere/at all", path(a)),
        _ => holdfast_files::remove_tree(&path(a)),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_save_restores_after_random_edits(
        batches in prop::collection::vec(prop::collection::vec((0..10u8, 0..6usize, 0..6usize, 0..4 * BLOCK), 0..8), 1..6),
    ) {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let bench = Bench::new().await;
            let mut saves = Vec::new();
            for batch in batches {
                batch.into_iter().for_each(|one| drop(edit(&bench, one)));
                let save = bench.save(saves.last().map(|(save, _)| *save)).await;
                saves.push((save, snapshot(&bench.dir)));
            }
            for (save, expected) in saves {
                assert_eq!(snapshot(&bench.download(save.id).await.unwrap()), expected);
            }
        });
    }
}
