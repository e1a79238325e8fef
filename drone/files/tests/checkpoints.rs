//! Saves that have names, and copies of a save in another key.

use crate::common::*;
use holdfast_files::{KeyStore, NewSave, Progress};
use holdfast_types::files::{SaveFormat, SaveId, SaveKind};

async fn keep_only(key: &KeyStore, head: SaveId, named: &[SaveId]) {
    let garbage = key.garbage(head, named, u64::MAX, 0).await.unwrap();
    key.delete_objects(garbage.objects).await.unwrap();
}

#[tokio::test]
async fn a_named_save_outlasts_its_history_until_it_is_forgotten() {
    let bench = Bench::new().await;
    bench.write("data", noise(1, 5 * MIB));
    let named = bench.save(None).await;
    let content = snapshot(&bench.dir);
    bench.write("data", noise(2, 100));
    let unnamed = bench.save(Some(named)).await;
    bench.write("data", noise(3, 100));
    let head = bench.save(Some(unnamed)).await;

    // The store has never had the second of these.
    keep_only(&bench.key, head.id, &[named.id, id(0)]).await;
    assert_eq!(bench.key.save_ids().await.unwrap(), [head.id, named.id]);
    assert_eq!(snapshot(&bench.download(named.id).await.unwrap()), content);
    keep_only(&bench.key, head.id, &[]).await;
    assert_eq!(bench.key.save_ids().await.unwrap(), [head.id]);
}

#[tokio::test]
async fn a_fork_of_either_format_stays_whole_without_its_source_and_can_be_saved_again() {
    for format in [SaveFormat::V1, SaveFormat::V2] {
        let mut bench = Bench::new().await;
        bench.write("large", noise(1, 5 * MIB));
        let first = bench.save_as(NewSave { format, ..bench.next(None) }).await.unwrap();
        bench.write("small", noise(2, 100));
        let second = bench.save_as(NewSave { format, ..bench.next(Some(first)) }).await.unwrap();

        let twin = bench.store.key("space", "twin");
        let new = NewSave { kind: SaveKind::Import, ..bench.next(None) };
        let forked = twin.fork(&bench.key, second.id, new, false).await.unwrap().unwrap();
        assert_eq!((forked.id, forked.as_of_ms, forked.bytes), (new.id, second.as_of_ms, second.bytes));
        assert_eq!(twin.save_ids().await.unwrap(), [forked.id]);
        let mut later = bench.next(None);
        later.id.generation.token += 1;
        assert_eq!(twin.fork(&bench.key, first.id, later, false).await, Ok(None));

        let deletion = NewSave { kind: SaveKind::Delete, ..bench.next(Some(second)) };
        bench.key.copy(None, deletion).await.unwrap();
        keep_only(&bench.key, deletion.id, &[]).await;
        assert_eq!(bench.key.save_ids().await.unwrap(), [deletion.id]);
        let dir = bench.unused_path();
        twin.download(forked.id, &dir, &Progress::default()).await.unwrap();
        assert_eq!(snapshot(&dir), snapshot(&bench.dir), "{format:?}");

        bench.key = twin;
        bench.write("small", noise(3, 100));
        let next = bench.save(Some(forked)).await;
        keep_only(&bench.key, next.id, &[]).await;
        bench.assert_restores(next).await;
    }
}

#[tokio::test]
async fn a_fork_counts_as_from_an_archive_only_if_its_source_does() {
    let bench = Bench::new().await;
    bench.write("data", noise(1, 100));
    for (name, kind, is_from_archive) in [("a", SaveKind::End, false), ("b", SaveKind::Import, true)] {
        let source = bench.save_as(NewSave { kind, ..bench.next(None) }).await.unwrap();
        let new = NewSave { kind: SaveKind::Import, ..bench.next(None) };
        let twin = bench.store.key("space", name);
        let forked = twin.fork(&bench.key, source.id, new, true).await.unwrap().unwrap();
        assert_eq!([source.is_from_archive(), forked.is_from_archive()], [is_from_archive; 2], "{kind:?}");
    }
}
