//! `hand_over`, `hand_over_all` and `remove_tree`.

use crate::common::*;
use holdfast_files::{hand_over, hand_over_all, remove_tree};
use std::fs;
use std::os::unix::fs::{MetadataExt, lchown, symlink};

#[tokio::test]
async fn a_tree_of_any_depth_and_modes_is_removed_without_following_its_links() {
    let bench = Bench::new().await;
    let (outside, link) = (odd_tree(&bench), bench.unused_path());
    let before = snapshot(&outside);
    nest(&bench.dir, "deep", 1100);
    set_mode(bench.dir.join("deep"), 0);
    set_mode(&bench.dir, 0);
    symlink(&outside, &link).unwrap();
    for path in [&bench.dir, &bench.dir, &link] {
        remove_tree(path).unwrap();
        assert!(fs::symlink_metadata(path).is_err());
    }
    assert_eq!(snapshot(&outside), before);
}

#[tokio::test]
async fn a_hand_over_changes_only_what_the_previous_owner_had_inside() {
    if holdfast_test_support::lacks_root() {
        return;
    }
    let bench = Bench::new().await;
    let outside = odd_tree(&bench);
    lchown(&bench.dir, Some(0), None).unwrap();
    let (deepest, before) = (nest(&bench.dir, "deep", 300), snapshot(&outside));
    let owner =
        |name| fs::symlink_metadata(bench.dir.join(name)).map(|meta| (meta.uid(), meta.gid())).unwrap();

    hand_over(&bench.dir, 500, 501).unwrap();
    assert_eq!(["", "way out", "fifo", "read-only/below/twin"].map(owner), [(500, 501); 4]);
    assert_eq!(rustix::fs::fstat(deepest).unwrap().st_uid, 500);
    assert_eq!(owner("shared"), (5, 6));
    assert_eq!(snapshot(&outside), before);

    hand_over(&bench.dir, 0, 0).unwrap();
    assert_eq!(owner(""), (500, 501));
}

#[tokio::test]
async fn a_hand_over_of_all_takes_every_owners_entries_and_follows_no_link() {
    if holdfast_test_support::lacks_root() {
        return;
    }
    let bench = Bench::new().await;
    let outside = odd_tree(&bench);
    let before = snapshot(&outside);
    // The second user has the directory itself already.
    for uid in [500, 600] {
        hand_over_all(&bench.dir, uid, 501).unwrap();
        for (name, described) in snapshot(&bench.dir) {
            assert!(described.contains(&format!(" ({uid}, 501) ")), "{name}: {described}");
        }
        lchown(&bench.dir, Some(600), None).unwrap();
    }
    assert_eq!(snapshot(&outside), before);
}
