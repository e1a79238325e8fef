//! Slowly reads all data on disk, at startup and once a day, to find corruption before an entry or a snapshot
//! needs the row. Corruption stops the replica like a failed write; the other members still have the data.

use crate::replica::Replica;
use crate::state::read_only::scrub_dir;
use crate::system::background::{Background, Ended};
use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

const SCRUB_EVERY: Duration = Duration::from_secs(24 * 60 * 60);
/// The pause after each [`crate::rocksdb::health::PIECE_BYTES`], which limits the scan to 20 MB/s.
const PAUSE: Duration = Duration::from_millis(50);

pub fn start(replica: &Arc<Replica>) -> io::Result<Background> {
    let weak = Arc::downgrade(replica);
    Background::start(
        "scrub",
        move |ended| while scrub(&weak, ended).is_some() && ended.pause(SCRUB_EVERY) {},
    )
}

/// Verifies the checksums of the state, the log and the snapshot. Returns `None` if the replica has stopped.
fn scrub(weak: &Weak<Replica>, ended: &Ended) -> Option<()> {
    let replica = weak.upgrade()?;
    let storage = &replica.storage;
    let (state, log, snapshots) = (storage.state.clone(), storage.log.clone(), storage.snapshots.clone());
    drop(replica);
    let mut stopped = false;
    let mut pause = || {
        stopped = stopped || !ended.pause(PAUSE);
        !stopped
    };
    let began = Instant::now();
    let state = state.scrub(&mut pause).map_err(|e| format!("the state is damaged: {e}"));
    let found = state.and_then(|()| log.scrub(&mut pause).map_err(|e| format!("the log is damaged: {e}")));
    let found = found.and_then(|()| match snapshots.current() {
        Some((_, held)) => {
            scrub_dir(&held.path, &mut pause).map_err(|e| format!("the snapshot is damaged: {e}"))
        }
        None => Ok(()),
    });
    if stopped {
        return None;
    }
    let replica = weak.upgrade()?;
    match found {
        Ok(()) => tracing::info!(seconds = began.elapsed().as_secs(), "scrub finished: no corruption"),
        Err(why) => replica.life.fail(why),
    }
    Some(())
}
