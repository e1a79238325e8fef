//! A purge deletes whole files. The rows that it leaves behind are not entries.

use super::group_commit_test::{append, entry, flushed, id, open};
use super::store::LogStore;
use super::tables::{CF_LOG, CF_META, KEY_PURGED};
use super::writer::Op;
use crate::raft::types::{CommittedLeader, LogEntry, LogId, TypeConfig};
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use rocksdb::WaitForCompactOptions;
use std::ops::Range;
use tempfile::TempDir;

fn of_term(term: u64, index: u64) -> LogId {
    LogId { leader_id: CommittedLeader::new(term), index }
}

async fn append_all(log: &mut LogStore, term: u64, indexes: Range<u64>) {
    let entries = indexes.map(|index| LogEntry { log_id: of_term(term, index), ..entry(index, 10) });
    let (tx, rx) = TypeConfig::oneshot();
    log.append(entries, IOFlushed::signal(tx)).await.unwrap();
    flushed(rx).await.unwrap();
}

/// Writes the rows in memory to a file. Returns the names of all files of entries, oldest first, once RocksDB is done with them.
fn end_file(log: &LogStore) -> Vec<String> {
    let db = &log.shared.db;
    db.flush_cf(db.cf_handle(CF_LOG).unwrap()).unwrap();
    db.wait_for_compact(&WaitForCompactOptions::default()).unwrap();
    let files = db.live_files().unwrap().into_iter().filter(|file| file.column_family_name == CF_LOG);
    let mut names: Vec<_> = files.map(|file| file.name).collect();
    names.sort();
    names
}

async fn purge_and_wait(log: &mut LogStore, upto: LogId) {
    log.purge(upto).await.unwrap();
    log.shared.purger.lock().take().unwrap().join().unwrap();
}

fn reopen(dir: &TempDir, log: LogStore) -> LogStore {
    log.stop();
    drop(log);
    open(dir, || Ok(()))
}

async fn ids(log: &mut LogStore) -> Vec<LogId> {
    log.try_get_log_entries(..).await.unwrap().iter().map(|entry| entry.log_id).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_deletes_whole_files_and_writes_none_again() {
    // The last row of the second file, the one before, and the one after.
    for (upto, files_gone) in [(18, 1), (19, 2), (20, 2)] {
        let dir = TempDir::new().unwrap();
        let mut log = open(&dir, || Ok(()));
        let mut before = Vec::new();
        for first in [0, 10, 20] {
            append_all(&mut log, 1, first..first + 10).await;
            before = end_file(&log);
        }
        purge_and_wait(&mut log, id(upto)).await;
        append_all(&mut log, 1, 30..40).await;
        assert_eq!(end_file(&log).split_last().unwrap().1, &before[files_gone..], "up to {upto}");
        assert_eq!(ids(&mut reopen(&dir, log)).await, (upto + 1..40).map(id).collect::<Vec<_>>());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_file_is_deleted_unless_the_purge_point_is_written() {
    let dir = TempDir::new().unwrap();
    let mut log = open(&dir, || Ok(()));
    append_all(&mut log, 1, 0..10).await;
    let before = end_file(&log);
    log.shared.queue.send(Op::Failed { why: "the disk is gone".to_owned() }).unwrap();
    purge_and_wait(&mut log, id(9)).await;
    let db = &log.shared.db;
    assert_eq!(db.get_cf(db.cf_handle(CF_META).unwrap(), KEY_PURGED).unwrap(), None);
    assert_eq!(end_file(&log), before);
}

/// A later leader can commit entries of an earlier term, so the rows that a snapshot replaces may have the greater log id.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_replaces_entries_of_a_later_term() {
    let dir = TempDir::new().unwrap();
    let mut log = open(&dir, || Ok(()));
    append_all(&mut log, 5, 0..4).await;
    let snapshot = of_term(2, 20);
    log.purge(snapshot).await.unwrap();
    assert_eq!(log.ends().1, Some(snapshot));
    assert_eq!(log.shared.stamper.last_in_log_ms(), 0);

    let mut log = reopen(&dir, log);
    assert_eq!((log.ends().1, ids(&mut log).await), (Some(snapshot), vec![]));
    append_all(&mut log, 6, 21..22).await;
    assert_eq!(ids(&mut reopen(&dir, log)).await, [of_term(6, 21)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_that_a_purge_overtakes_returns_no_purged_row() {
    let dir = TempDir::new().unwrap();
    let mut log = open(&dir, || Ok(()));
    for index in 0..10 {
        flushed(append(&mut log, index, 10).await).await.unwrap();
    }
    purge_and_wait(&mut log, id(7)).await;
    // With the range that it had before the purge.
    let (entries, _) = log.read_disk(0, 10, usize::MAX).unwrap();
    assert_eq!(entries.iter().map(|entry| entry.log_id).collect::<Vec<_>>(), [id(8), id(9)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_for_replication_is_never_empty_and_never_skips_an_entry() {
    let dir = TempDir::new().unwrap();
    let mut log = open(&dir, || Ok(()));
    append_all(&mut log, 1, 0..10).await;
    purge_and_wait(&mut log, id(7)).await;
    for (start, end) in [(0, 5), (7, 10), (10, 12)] {
        let error = log.limited_get_log_entries(start, end).await.unwrap_err();
        assert!(error.to_string().contains(&format!("lacks entry {start}")), "{error}");
    }
    assert_eq!(log.limited_get_log_entries(8, 10).await.unwrap().len(), 2);
}

#[test]
fn a_truncation_does_not_overtake_a_read_from_disk() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().max_blocking_threads(1).build();
    runtime.unwrap().block_on(async {
        let dir = TempDir::new().unwrap();
        let mut log = open(&dir, || Ok(()));
        append_all(&mut log, 1, 0..10).await;
        let mut log = reopen(&dir, log);
        let mut reader = log.clone();
        // The read waits for the only blocking thread until the truncation has had time to finish.
        tokio::task::spawn_blocking(|| std::thread::sleep(std::time::Duration::from_millis(200)));
        let (read, truncated) =
            tokio::join!(biased; reader.limited_get_log_entries(5, 10), log.truncate_after(Some(id(4))));
        truncated.unwrap();
        assert_eq!(read.unwrap().len(), 5);
        assert_eq!(ids(&mut log).await.len(), 5);
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn an_install_that_a_crash_interrupted_is_finished() {
    let dir = TempDir::new().unwrap();
    let mut log = open(&dir, || Ok(()));
    append_all(&mut log, 5, 0..4).await;
    let mut log = reopen(&dir, log);
    log.finish_install(of_term(5, 2)).await.unwrap();
    assert_eq!(ids(&mut log).await.len(), 4, "the log continues this snapshot");
    log.finish_install(of_term(2, 20)).await.unwrap();
    append_all(&mut log, 6, 21..22).await;
    assert_eq!(ids(&mut reopen(&dir, log)).await, [of_term(6, 21)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_brings_back_no_truncated_entry() {
    for (upto, is_compacted) in (0..16).flat_map(|upto| [(upto, false), (upto, true)]) {
        let dir = TempDir::new().unwrap();
        let mut log = open(&dir, || Ok(()));
        for first in [0, 10] {
            append_all(&mut log, 1, first..first + 10).await;
            end_file(&log);
        }
        log.truncate_after(Some(id(12))).await.unwrap();
        append_all(&mut log, 2, 13..16).await;
        if is_compacted {
            end_file(&log);
        }
        let all: Vec<_> = (0..13).map(id).chain((13..16).map(|index| of_term(2, index))).collect();
        purge_and_wait(&mut log, all[upto]).await;
        let mut log = reopen(&dir, log);
        assert_eq!((log.ends().1, &ids(&mut log).await[..]), (all.last().copied(), &all[upto + 1..]));
    }
}
