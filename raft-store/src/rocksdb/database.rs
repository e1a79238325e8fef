//! An open database that any thread may drop at any time.
//!
//! Several threads share a database, and the last one closes it. Closing uses RocksDB's global mutexes. C++
//! destroys those at process exit, and using them afterwards aborts the process. So exit waits for a close in
//! progress, and a database that is dropped later is left unclosed, as in a crash.

use rocksdb::DB;
use std::mem::ManuallyDrop;
use std::ops::Deref;
use std::sync::{Once, PoisonError, RwLock};

/// Set at process exit. Closing a database holds the read lock, so that the exit waits for it.
static IS_EXITING: RwLock<bool> = RwLock::new(false);

extern "C" fn begin_exit() {
    *IS_EXITING.write().unwrap_or_else(PoisonError::into_inner) = true;
}

/// A [`DB`] that is closed when it is dropped, unless the process is exiting.
pub struct Database(ManuallyDrop<DB>);

impl From<DB> for Database {
    fn from(db: DB) -> Self {
        static AT_EXIT: Once = Once::new();
        // Exit handlers run in reverse order, so this one runs before the destructors of RocksDB's globals.
        AT_EXIT.call_once(|| {
            // SAFETY: the function does not unwind. Registering fails only without memory.
            let _ = unsafe { libc::atexit(begin_exit) };
        });
        Self(ManuallyDrop::new(db))
    }
}

impl Deref for Database {
    type Target = DB;

    fn deref(&self) -> &DB {
        &self.0
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let is_exiting = IS_EXITING.read().unwrap_or_else(PoisonError::into_inner);
        if !*is_exiting {
            // SAFETY: the database is not used after this.
            unsafe { ManuallyDrop::drop(&mut self.0) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;

    static DROPPED_LAST: Mutex<Option<Database>> = Mutex::new(None);

    extern "C" fn drop_last() {
        drop(DROPPED_LAST.lock().unwrap().take());
    }

    /// Called after the destructors of C++.
    #[used]
    #[unsafe(link_section = ".fini_array")]
    static AT_THE_VERY_END: extern "C" fn() = drop_last;

    /// It fails by SIGABRT, after it has returned.
    #[test]
    fn a_database_that_is_dropped_during_the_exit_aborts_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let options = crate::rocksdb::options::db_options(rocksdb::DBRecoveryMode::PointInTime).unwrap();
        *DROPPED_LAST.lock().unwrap() = Some(DB::open(&options, dir.path()).unwrap().into());
    }

    #[test]
    fn a_dropped_database_can_be_opened_again() {
        let dir = tempfile::tempdir().unwrap();
        let first = Database::from(DB::open_default(dir.path()).unwrap());
        assert!(DB::open_default(dir.path()).is_err());
        drop(first);
        DB::open_default(dir.path()).unwrap();
    }
}
