//! Makes saves complete in this copy, for a commit or to catch up, and keeps that apart from collections.

use crate::error::{CopyError, Result};
use crate::fetcher::{Fetcher, Fetching};
use crate::own::{OwnCopy, OwnObjects, needs_no_room};
use crate::replica::folder_of;
use crate::search::MissingOn;
use bytes::Bytes;
use holdfast_files::{Completed, KeyStore, ObjectName, Source, Store};
use holdfast_types::KeyConfig;
use holdfast_types::files::{DirectoryId, Save, SaveId};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::RwLock;
use tokio::time::timeout;

/// How long a request to confirm waits for a key. The work goes on, and the proposer asks again.
const CONFIRM_PATIENCE: Duration = Duration::from_secs(2);
/// Tasks that may wait for one key. A key that is far behind must not fill the window that all keys share.
const WAITERS_MAX: usize = 4;
/// How long a collection may hold up the saves of its key while it waits for one in progress.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(100);
/// How many saves of a key are remembered to be complete, and for how long after the key's last use.
const REMEMBERED_MAX: usize = 1_024;
const REMEMBERED_FOR: Duration = Duration::from_secs(30);

#[derive(Default)]
struct KeyWork {
    /// Held while its newest save is completed, so that nothing is fetched twice.
    head: Arc<tokio::sync::Mutex<()>>,
    /// Read-locked while any save is completed.
    completing: RwLock<()>,
    complete: Mutex<BTreeSet<SaveId>>,
    /// The last two that were completed, so that the follower need not read a busy key's head again.
    recent: Mutex<VecDeque<Completed>>,
    /// The last save that a proposer has asked for and not got at once, and when it first did.
    asked: Mutex<Option<(SaveId, Instant)>>,
    /// A proposer keeps asking, so it lacks a majority without this copy.
    is_urgent: Arc<AtomicBool>,
}

pub(crate) struct Completer {
    pub own: Arc<OwnCopy>,
    pub fetching: Arc<Fetching>,
    pub store: Store,
    pub keep_ms: u64,
    keys: Mutex<HashMap<KeyConfig, (Arc<KeyWork>, Instant)>>,
}

/// While it exists, what a save of the key comes to rely on is not deleted.
pub(crate) struct Collecting<'a>(&'a OwnCopy, Arc<KeyWork>);

impl Drop for Collecting<'_> {
    fn drop(&mut self) {
        self.1.complete.lock().clear();
        self.0.set_collection(None);
    }
}

impl Completer {
    pub fn new(fetching: Fetching, keep_ms: u64) -> Self {
        let own = fetching.own.clone();
        let store = Store::of("", Arc::new(OwnObjects(own.clone())));
        Self { own, fetching: Arc::new(fetching), store, keep_ms, keys: Mutex::default() }
    }

    pub fn key_store(&self, key: &KeyConfig) -> KeyStore {
        self.store.key(&key.namespace, &key.name)
    }

    pub fn others(&self, missing_on: MissingOn, needs_room: bool, is_urgent: Arc<AtomicBool>) -> Store {
        Store::of("", Arc::new(Fetcher::new(self.fetching.clone(), missing_on, needs_room, is_urgent)))
    }

    fn work(&self, key: &KeyConfig) -> Arc<KeyWork> {
        let mut keys = self.keys.lock();
        let (work, used_at) = keys.entry(key.clone()).or_insert_with(|| (Arc::default(), Instant::now()));
        *used_at = Instant::now();
        work.clone()
    }

    pub fn forget_idle_keys(&self) {
        let mut keys = self.keys.lock();
        keys.retain(|_, (work, used_at)| Arc::strong_count(work) > 1 || used_at.elapsed() < REMEMBERED_FOR);
        keys.shrink_to_fit();
    }

    /// Forgets which saves are complete, of one key or of all.
    pub fn forget(&self, key: Option<&KeyConfig>) {
        match key {
            Some(key) => self.work(key).complete.lock().clear(),
            // Work in progress goes on with what it has.
            None => self.keys.lock().values().for_each(|(work, _)| work.complete.lock().clear()),
        }
    }

    async fn complete(
        &self,
        key: &KeyConfig,
        work: &KeyWork,
        id: SaveId,
        given: Option<Bytes>,
        others: Store,
    ) -> Result<Completed> {
        let _completing = work.completing.read().await;
        let opened = self.own.opened.subscribe();
        // Writing a manifest syncs its folder. One that is found may have been left by a crash before that, as may the folder.
        let is_synced = {
            let complete = work.complete.lock();
            complete.contains(&id) || (given.is_some() && !complete.is_empty())
        };
        let source = Source { store: &others, is_verified: false, objects_at_once: 1 };
        let completed = self.key_store(key).complete(id, given, source).await?;
        if !is_synced {
            let path = folder_of(key).path();
            self.own.on_disk(false, move |_, disk| disk.sync_folder(&path)).await?;
        }
        if opened.has_changed().unwrap_or(true) {
            return Err(CopyError::Busy(self.own.named("it has been replaced")));
        }
        let mut recent = work.recent.lock();
        recent.push_front(completed.clone());
        recent.truncate(2);
        let mut complete = work.complete.lock();
        complete.insert(id);
        if complete.len() > REMEMBERED_MAX {
            complete.pop_first();
        }
        Ok(completed)
    }

    /// Returns the directory once that could restore the save alone.
    pub async fn confirm(
        self: &Arc<Self>,
        key: KeyConfig,
        id: SaveId,
        given: Option<Bytes>,
    ) -> Result<DirectoryId> {
        let directory = self.own.directory()?;
        self.fetching.note_live_save();
        let work = self.work(&key);
        let is_known = move |work: &KeyWork| work.complete.lock().contains(&id);
        if is_known(&work) {
            return Ok(directory);
        }
        {
            let mut asked = work.asked.lock();
            let since =
                asked.filter(|(earlier, _)| *earlier == id).map_or_else(Instant::now, |(_, since)| since);
            *asked = Some((id, since));
            work.is_urgent.store(since.elapsed() >= CONFIRM_PATIENCE / 2, Relaxed);
        }
        let busy = || CopyError::Busy("its copy is still catching up with this key".into());
        if Arc::strong_count(&work) > WAITERS_MAX + 1 {
            return Err(busy());
        }
        let this = self.clone();
        let confirm = async move {
            let head = work.head.clone().lock_owned().await;
            let task = tokio::spawn(async move {
                let _head = head;
                if !is_known(&work) {
                    this.complete(
                        &key,
                        &work,
                        id,
                        given,
                        this.others(MissingOn::All, true, work.is_urgent.clone()),
                    )
                    .await?;
                }
                Ok(directory)
            });
            task.await.unwrap_or_else(|error| Err(CopyError::Failed(error.to_string())))
        };
        timeout(CONFIRM_PATIENCE, confirm).await.unwrap_or_else(|_| Err(busy()))
    }

    /// Completes a committed save, and then the earlier ones that it keeps or that have names, if the other copies have them.
    /// Returns a deletion among them that this copy has not carried out, because the key was used again before it saw that.
    pub async fn catch_up(&self, key: &KeyConfig, head: Save) -> Result<Option<Save>> {
        let work = self.work(key);
        let is_known = |id| work.complete.lock().contains(&id);
        let turn = if is_known(head.id) { None } else { Some(work.head.lock().await) };
        let others = self.others(MissingOn::All, !needs_no_room(head.kind), work.is_urgent.clone());
        let recent = work.recent.lock().iter().find(|it| it.save.id == head.id).cloned();
        let completed = match recent.filter(|_| is_known(head.id)) {
            Some(completed) => completed,
            None => self.complete(key, &work, head.id, None, others).await?,
        };
        drop(turn);
        let mut history = completed.history(self.fetching.peers.replica.wall_ms(), self.keep_ms);
        history.extend(self.fetching.peers.replica.named_saves(key)?);
        let unchecked_deletion =
            completed.deletion().filter(|it| history.contains(&it.id) && !is_known(it.id));
        for &id in history.iter().filter(|id| !is_known(**id)) {
            match self
                .complete(key, &work, id, None, self.others(MissingOn::Majority, true, Arc::default()))
                .await
            {
                Ok(_) | Err(CopyError::Missing(_)) => {}
                Err(error) => return Err(error),
            }
        }
        work.complete.lock().retain(|id| *id >= head.id || history.contains(id));
        let Some(deletion) = unchecked_deletion.filter(|it| is_known(it.id)) else { return Ok(None) };
        let objects = self.own.list(folder_of(key).path()).await?;
        let mut objects = objects.iter().filter_map(|(name, _)| ObjectName::parse(name));
        Ok(objects.any(|object| object.save < deletion.id).then_some(deletion))
    }

    /// Returns `None` while a save of the key takes long to complete. Only one key is collected at a time.
    pub async fn begin_collection(&self, key: &KeyConfig) -> Option<Collecting<'_>> {
        let work = self.work(key);
        let barrier = timeout(BARRIER_TIMEOUT, work.completing.write()).await.ok()?;
        self.own.set_collection(Some(folder_of(key)));
        // A save that is confirmed from memory would pin nothing.
        work.complete.lock().clear();
        drop(barrier);
        Some(Collecting(&self.own, work))
    }
}
