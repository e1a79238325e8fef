//! Monitors a replica's disk. A replica whose disk is full, slow or broken must not lead.
//!
//! ```text
//!  "disk-watch" thread: free space ─────────────────────────┐
//!  log writer, state flusher: write in flight since … ──────┼─▶ Judge ─▶ Unfit? ─▶ give way
//!                      task on the runtime, every POLL_EVERY ┘
//! ```
//!
//! The task that decides must never block on the disk. Querying free space can hang, so a separate thread
//! does that, and the task uses its last result. Neither reads or writes the replica's files.
//!
//! An unfit replica does not stand for election, and refuses proposals as certainly not done. If it leads, it
//! steps down as soon as a peer reports being fit ([`crate::election`]), which needs no local write. It still
//! votes and stores the leader's entries, using the disk reserve. Keys are unaffected, because expiry and
//! renewal are decided when entries are applied.

use crate::replica::Replica;
use crate::system::background::Background;
use crate::system::boot_clock::boot_ms;
use crate::system::disk_fitness::{DiskSample, Judge, Waits};
use crate::system::disk_space::{BACKGROUND_FAILURE, free_bytes};
use std::io;
use std::sync::Arc;
use std::time::Duration;

const SPACE_EVERY: Duration = Duration::from_millis(250);
const POLL_EVERY: Duration = Duration::from_millis(50);

/// Starts the thread that queries free space and the task that judges the disk. Both end with the replica.
pub fn start(replica: &Arc<Replica>) -> io::Result<Background> {
    let weak = Arc::downgrade(replica);
    let fitness = replica.disk.clone();
    let dir = replica.config.data_dir.clone();
    let thread = Background::start("disk-watch", move |ended| {
        let mut was_known = true;
        loop {
            let asked = free_bytes(&dir).map(|free| fitness.set_free_bytes(free));
            if was_known && let Err(error) = &asked {
                tracing::warn!(%error, dir = %dir.display(), "failed to read the free disk space");
            }
            was_known = asked.is_ok();
            let Some(replica) = weak.upgrade() else { return };
            if let Some(why) = background_errors(&replica) {
                // RocksDB stops accepting writes after a background error, so treat it as a failed write.
                return replica.life.fail(why);
            }
            drop(replica);
            if !ended.pause(SPACE_EVERY) {
                return;
            }
        }
    })?;
    replica.life.tasks.spawn(run(replica.clone()));
    Ok(thread)
}

/// Returns an error message if either database has had background errors. May block on the disk.
fn background_errors(replica: &Replica) -> Option<String> {
    let storage = &replica.storage;
    let log = storage.log.background_errors();
    let state = storage.state.background_errors();
    if log == 0 && state == 0 {
        return None;
    }
    Some(format!(
        "{BACKGROUND_FAILURE}: {log} errors of the log, {state} of the state; its LOG files in {} say more",
        replica.config.data_dir.display()
    ))
}

async fn run(replica: Arc<Replica>) {
    let mut judge = Judge::new(replica.config.disk_reserve_bytes, replica.config.election_timeout_ms);
    loop {
        let log = replica.storage.log.timer();
        let state = replica.storage.state.timer();
        let waits = Waits { log_ms: log.in_flight_ms(), state_ms: state.in_flight_ms() };
        let free = replica.disk.free_bytes();
        replica.disk.set(judge.judge(DiskSample { now_ms: boot_ms(), free, waits }));
        tokio::select! {
            () = tokio::time::sleep(POLL_EVERY) => {}
            () = replica.life.cancel.cancelled() => return,
        }
    }
}
