//! Throttles the state's compactions as long as they have no backlog.
//!
//! All replicas compact at the same time, which at full speed delays requests for seconds. RocksDB's rate
//! limiter waits on the wall clock, and an idle-priority thread can starve while it holds the database's
//! mutex. So the throttle is a compaction filter, which runs without that mutex, keeps every row, and sleeps.

use parking_lot::Mutex;
use rocksdb::properties::{ESTIMATE_PENDING_COMPACTION_BYTES, num_files_at_level};
use rocksdb::{ColumnFamily, CompactionDecision, DB, Options};
use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a compaction works between pauses.
const WORK: Duration = Duration::from_millis(1);
const PAUSE: Duration = Duration::from_millis(4);
/// The level 0 backlog above which throttling stops. RocksDB compacts at 4 files, and slows writes at 20.
const LEVEL_0_FILES_MAX: u64 = 7;
/// The pending compaction bytes above which throttling stops. RocksDB slows writes at 64 GiB.
const PENDING_BYTES_MAX: u64 = 1 << 30;
/// How long compactions stay throttled after a write found the backlog small. Only writes check the backlog,
/// so this expiry ends the throttling if RocksDB stalls them.
const BACKLOG_CHECK_TTL: Duration = Duration::from_secs(3);

thread_local! {
    static WORKS_SINCE: Cell<Instant> = Cell::new(Instant::now());
}

/// The time until which one database's compactions are throttled.
#[derive(Clone, Default)]
pub struct CompactionPace(Arc<Mutex<Option<Instant>>>);

impl CompactionPace {
    pub fn install(&self, table: &mut Options) {
        // Disable periodic compaction. A compaction filter turns it on, and it rewrites files after 30 days.
        table.set_periodic_compaction_seconds(0);
        let pace = self.clone();
        table.set_compaction_filter("pace", move |_: u32, _: &[u8], _: &[u8]| {
            if WORKS_SINCE.get().elapsed() >= WORK {
                if pace.may_pause(Instant::now()) {
                    std::thread::sleep(PAUSE);
                }
                WORKS_SINCE.set(Instant::now());
            }
            CompactionDecision::Keep
        });
    }

    /// Checks the backlog, and throttles compactions if it is small. Call it after each write.
    pub fn poll<'a>(&self, db: &DB, tables: impl IntoIterator<Item = &'a ColumnFamily>) {
        let level_0_files = num_files_at_level(0);
        let limits =
            [(&*level_0_files, LEVEL_0_FILES_MAX), (ESTIMATE_PENDING_COMPACTION_BYTES, PENDING_BYTES_MAX)];
        let keeps_up = tables.into_iter().all(|table| {
            limits.iter().all(
                |&(name, max)| matches!(db.property_int_value_cf(table, name), Ok(Some(now)) if now <= max),
            )
        });
        *self.0.lock() = keeps_up.then(|| Instant::now() + BACKLOG_CHECK_TTL);
    }

    fn may_pause(&self, now: Instant) -> bool {
        self.0.lock().is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compactions_pause_only_while_the_backlog_is_known_to_be_small_and_keep_all_rows() {
        let (dir, pace, mut options) =
            (tempfile::tempdir().unwrap(), CompactionPace::default(), Options::default());
        options.set_disable_auto_compactions(true);
        pace.install(&mut options);
        let mut db = DB::open_default(dir.path()).unwrap();
        db.create_cf("t", &options).unwrap();
        let table = db.cf_handle("t").unwrap();
        let pauses = || {
            let now = Instant::now();
            pace.poll(&db, [table]);
            pace.may_pause(now)
        };
        for files in 1..=LEVEL_0_FILES_MAX + 1 {
            db.put_cf(table, "k", files.to_string()).unwrap();
            db.flush_cf(table).unwrap();
            assert_eq!(pauses(), files <= LEVEL_0_FILES_MAX);
        }
        db.compact_range_cf(table, None::<&[u8]>, None::<&[u8]>);
        assert_eq!(db.get_cf(table, "k").unwrap().unwrap(), b"8");
        assert!(pauses());
        assert!(!pace.may_pause(Instant::now() + BACKLOG_CHECK_TTL));
    }
}
