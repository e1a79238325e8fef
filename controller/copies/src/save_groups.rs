//! Batches concurrent small saves into one disk job (group commit).
//!
//! A job writes all of its manifests before it syncs any, and renames all before it syncs a folder. The saves
//! therefore share the file system's metadata writes, and their replies share a write to the socket. Each
//! save still has its own syncs and its own result.

use crate::disk::Disk;
use crate::error::{ReplicaError, Result};
use crate::own::{ObjectSource, ReplicaDirectory};
use crate::wire::SizeClass::Small;
use bytes::Bytes;
use holdfast_files::{Folder, ObjectName};
use holdfast_types::files::SaveId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout};

/// With this many disk jobs running, further saves wait and form a group.
const JOBS_BEFORE_WAITING: usize = 2;
/// How long a group of saves waits for running disk jobs at most, so that a hung job cannot block it.
const WAIT_MAX: Duration = Duration::from_millis(4);
const GROUP_SAVES_MAX: usize = 8;
/// Saves are grouped only if a sync was this fast within the last [`FAST_FOR`]. A group's syncs run one after
/// another, which uses less CPU but takes longer on a slow disk.
const FAST_SYNC: Duration = Duration::from_millis(1);
const FAST_FOR: Duration = Duration::from_secs(1);

/// A client's manifest of at most [`crate::SMALL_BYTES_MAX`].
pub(crate) struct SmallSave {
    pub folder: Folder,
    pub id: SaveId,
    pub manifest: Bytes,
    /// The other objects that the replica must have, with their sizes.
    pub needed: Vec<(ObjectName, u64)>,
}

type WaitingSave = (SmallSave, oneshot::Sender<Result<bool>>);

pub(crate) struct SaveGroups {
    own: Arc<ReplicaDirectory>,
    /// The newest group of saves. Its channel is closed once its disk job has begun.
    open: Mutex<Option<mpsc::Sender<WaitingSave>>>,
    running: Semaphore,
    fast_sync_at: Mutex<Option<Instant>>,
}

impl SaveGroups {
    pub fn new(own: Arc<ReplicaDirectory>) -> Arc<Self> {
        let running = Semaphore::new(JOBS_BEFORE_WAITING);
        Arc::new(Self { own, open: Mutex::default(), running, fast_sync_at: Mutex::default() })
    }

    /// Durably writes the manifest. Returns false, and writes nothing, if a needed object is missing.
    pub async fn write_if_complete(self: &Arc<Self>, save: SmallSave) -> Result<bool> {
        let permit = self.running.try_acquire();
        let is_fast = self.fast_sync_at.lock().is_some_and(|at| at.elapsed() < FAST_FOR);
        // Do not batch a save whose folder is being garbage-collected, since it could block the whole batch.
        let shares = permit.is_err() && is_fast && !self.own.is_collecting(&save.folder);
        let (sender, written) = oneshot::channel();
        if shares {
            self.join_group((save, sender));
        } else {
            self.run_job(vec![(save, sender)]).await;
        }
        written.await.unwrap_or_else(|_| Err(ReplicaError::Failed(self.own.named("its thread has failed"))))
    }

    fn join_group(self: &Arc<Self>, save: WaitingSave) {
        let mut open = self.open.lock();
        if let Some(Ok(place)) = open.as_ref().map(mpsc::Sender::try_reserve) {
            return place.send(save);
        }
        let (sender, mut joined) = mpsc::channel(GROUP_SAVES_MAX - 1);
        *open = Some(sender);
        let this = self.clone();
        tokio::spawn(async move {
            let _permit = timeout(WAIT_MAX, this.running.acquire()).await;
            let mut group = vec![save];
            joined.close();
            joined.recv_many(&mut group, GROUP_SAVES_MAX).await;
            this.run_job(group).await;
        });
    }

    async fn run_job(&self, group: Vec<WaitingSave>) {
        let (saves, senders): (Vec<_>, Vec<_>) = group.into_iter().unzip();
        let job = move |own: &ReplicaDirectory, _: &Disk| Ok(write_group(own, saves));
        let Ok((results, fastest_sync)) = self.own.on_disk(Small, job).await else { return };
        if fastest_sync < FAST_SYNC {
            *self.fast_sync_at.lock() = Some(Instant::now());
        }
        for (sender, result) in senders.into_iter().zip(results) {
            // Ignore a failed send: the save may have been cancelled.
            let _ = sender.send(result);
        }
    }
}

/// Writes a group's manifests. Returns each save's result, and the duration of the fastest sync. Blocks.
fn write_group(own: &ReplicaDirectory, saves: Vec<SmallSave>) -> (Vec<Result<bool>>, Duration) {
    let begin = |SmallSave { folder, id, manifest, needed }| match own.has_objects(&folder, &needed) {
        Ok(true) => {
            let name = ObjectName { save: id, part: 0 }.to_string();
            (true, own.begin_write((folder, name), &manifest, ObjectSource::Client))
        }
        lacking => (false, lacking.map(|_| None).map_err(|error| own.failed(error))),
    };
    let (are_whole, mut writes): (Vec<_>, Vec<_>) = saves.into_iter().map(begin).unzip();
    let fastest_sync = own.finish_writes(&mut writes);
    let results = writes.into_iter().zip(are_whole).map(|(write, is_whole)| write.map(|_| is_whole));
    (results.collect(), fastest_sync)
}
