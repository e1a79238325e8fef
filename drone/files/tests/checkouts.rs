//! A checkout equals its save whatever has happened to the earlier one, and downloads only what that lacks.

use crate::common::{BLOCK, Bench, noise, snapshot};
use holdfast_files::{CHECKOUT_TREE, Progress};
use holdfast_types::files::Save;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

/// Returns the checkout, and the bytes that were downloaded for it.
async fn check_out(bench: &Bench, save: Save, earlier: Option<&Path>) -> (PathBuf, u64) {
    let dir = bench.unused_path();
    fs::create_dir(&dir).unwrap();
    let before = bench.store.stats().downloaded_bytes;
    bench.key.check_out(save.id, &dir, earlier, &Progress::default()).await.unwrap();
    (dir, bench.store.stats().downloaded_bytes - before)
}

#[tokio::test]
async fn a_checkout_downloads_no_more_than_its_save_has_uploaded() {
    let bench = Bench::new().await;
    (0..2_000).for_each(|number| bench.write(&format!("file-{number}"), noise(number, 100)));
    bench.write("edited", noise(5_000, 10 * BLOCK));
    bench.write("moved", noise(5_001, 10 * BLOCK));
    let first = bench.save(None).await;
    let first_content = snapshot(&bench.dir);
    let (earlier, _) = check_out(&bench, first, None).await;

    bench.write_at("edited", 3 * BLOCK, b"a new line");
    fs::remove_file(bench.dir.join("file-1")).unwrap();
    fs::create_dir(bench.dir.join("file-1")).unwrap();
    fs::rename(bench.dir.join("moved"), bench.dir.join("file-1/moved")).unwrap();
    symlink("file-1/moved", bench.dir.join("moved")).unwrap();
    fs::set_permissions(bench.dir.join("file-2"), Permissions::from_mode(0o755)).unwrap();
    let before = bench.store.stats().uploaded_bytes;
    let second = bench.save(Some(first)).await;
    let uploaded = bench.store.stats().uploaded_bytes - before;
    let (later, downloaded) = check_out(&bench, second, Some(&earlier)).await;
    assert!(downloaded <= uploaded && uploaded < 100_000, "{downloaded} down, {uploaded} up");
    let inode = |dir: &Path| dir.join(CHECKOUT_TREE).join("file-3").metadata().unwrap().ino();
    assert_eq!(inode(&earlier), inode(&later));

    // A snapshot counts hard links, so each checkout is compared once the other is gone.
    fs::remove_dir_all(later).unwrap();
    assert_eq!(snapshot(&earlier.join(CHECKOUT_TREE)), first_content);
    let (later, _) = check_out(&bench, second, Some(&earlier)).await;
    fs::remove_dir_all(earlier).unwrap();
    assert_eq!(snapshot(&later.join(CHECKOUT_TREE)), snapshot(&bench.dir));
}

#[tokio::test]
async fn damage_to_an_earlier_checkout_is_not_inherited() {
    let bench = Bench::new().await;
    bench.write("a", "right");
    let file = fs::File::open(bench.dir.join("a")).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();
    let save = bench.save(None).await;
    let damages: [fn(&Path) -> std::io::Result<()>; 4] = [
        |dir| fs::write(dir.join("tree/a"), "wrong"),
        |dir| fs::remove_file(dir.join("tree/a")),
        |dir| fs::remove_dir_all(dir.join("tree")),
        |dir| fs::write(dir.join("listing"), noise(1, 100)),
    ];
    for damage in damages {
        let (earlier, _) = check_out(&bench, save, None).await;
        damage(&earlier).unwrap();
        let (later, _) = check_out(&bench, save, Some(&earlier)).await;
        assert_eq!(snapshot(&later.join(CHECKOUT_TREE)), snapshot(&bench.dir));
    }
}
