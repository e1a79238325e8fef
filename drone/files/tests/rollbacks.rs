//! Tells a directory that was rolled back from one that has gone on from a save.

use crate::common::*;
use holdfast_files::{Exclude, Progress, has_backdated_entry};
use std::fs;
use std::time::{Duration, UNIX_EPOCH};

#[tokio::test]
async fn a_save_is_newer_than_a_directory_that_differs_and_has_an_older_entry() {
    let cases = [
        ("a later write", Some("other"), (1_001, 1), false),
        ("an earlier version", Some("other"), (1_000, 4), true),
        ("a later write, archived in whole seconds", Some("other"), (1_000, 0), false),
        ("a later deletion", None, (1_001, 1), false),
        ("the directory before the file existed", None, (999, 1), true),
    ];
    for (case, content, (seconds, nanos), expected) in cases {
        let bench = Bench::new().await;
        let file = bench.dir.join("file");
        bench.write("file", "saved");
        set_time(&file, 1_000, 5);
        set_time(&bench.dir, 1_000, 5);
        let save = bench.save(None).await;
        match content {
            Some(content) => bench.write("file", content),
            None => fs::remove_file(&file).unwrap(),
        }
        set_time(if content.is_some() { &file } else { &bench.dir }, seconds, nanos);
        let is_newer =
            bench.key.is_newer_than(save.id, &bench.dir, &Exclude::default(), &Progress::default()).await;
        assert_eq!(is_newer, Ok(expected), "{case}");
    }
}

#[test]
fn an_entry_is_backdated_if_it_is_dated_before_a_moment_and_has_changed_after_it() {
    let dir = tempfile::tempdir().unwrap();
    let moment = UNIX_EPOCH + Duration::from_secs(2_000);
    fs::write(dir.path().join("file"), "").unwrap();
    assert!(!has_backdated_entry(dir.path(), Exclude::default(), moment));
    set_time(&dir.path().join("file"), 1_000, 0);
    assert!(has_backdated_entry(dir.path(), Exclude::default(), moment));
}
