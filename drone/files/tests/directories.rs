//! `hand_over` and `remove_tree`.

use crate::common::*;
use holdfast_files::{hand_over, remove_tree};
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
