//! Keeps a [`Ledger`] in `HOLDFAST_FILES_DIR`, after reporting what it has found there.

use holdfast_tests::checker::durability::LedgerStart;
use holdfast_tests::checker::ledger::{Contents, Ledger, WriteStyle};
use holdfast_tests::harness::open_shared;
use parking_lot::Mutex;
use std::io::Write;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::thread::{sleep, spawn};
use std::time::Duration;

static LEDGER: OnceLock<Mutex<Ledger>> = OnceLock::new();

/// Without `round_every`, only writes change the files.
pub fn open(starts_file: &str, round_every: Option<Duration>) {
    let env = |name| std::env::var(name).expect(name);
    let dir = PathBuf::from(env("HOLDFAST_FILES_DIR"));
    let start = LedgerStart {
        key: env("SESSION_BACKEND_KEY"),
        token: env("SESSION_BACKEND_FENCING_TOKEN").parse().expect("a fencing token"),
        follows_loss: std::env::var_os("HOLDFAST_FILES_AS_OF").is_some(),
        found: Contents::of(&dir).expect("the key's directory"),
    };
    let line = serde_json::to_string(&start).expect("JSON") + "\n";
    let mut starts = open_shared(starts_file).expect("LEDGER");
    starts.write_all(line.as_bytes()).expect("reporting the start");
    let replaces = std::env::var_os("LEDGER_REPLACES").is_some();
    let style = if replaces { WriteStyle::Replace } else { WriteStyle::Append };
    let ledger = Ledger::open(&dir, start.token, &start.found, style).expect("opening the ledger");
    let ledger = LEDGER.get_or_init(|| Mutex::new(ledger));
    if let Some(every) = round_every {
        spawn(move || {
            // On a busy machine an ordinary thread would seldom run during a capture that failed to stop it. Only root may do this.
            // SAFETY: the parameter outlives the call, which affects only this thread.
            unsafe {
                libc::sched_setscheduler(0, libc::SCHED_FIFO, &libc::sched_param { sched_priority: 1 })
            };
            loop {
                sleep(every);
                ledger.lock().next_round().expect("rewriting the ledger");
            }
        });
    }
}

/// Returns the number of the write that this request has made, if it is one.
pub fn serve(request_line: &str) -> Option<u64> {
    let ledger = LEDGER.get().filter(|_| request_line.starts_with("POST "))?;
    Some(ledger.lock().write().expect("writing to the ledger"))
}

/// The number of this backend's writes so far, if it keeps a ledger.
pub fn own_writes() -> Option<u64> {
    Some(LEDGER.get()?.lock().own_writes())
}
