//! Fetches the objects of a save that this replica lacks, for a commit or to catch up, and keeps garbage
//! collection from deleting them meanwhile.

use crate::error::{ReplicaError, Result};
use crate::fetcher::{FetchContext, Fetcher};
use crate::key_state::{Admission, Completion, SaveRole};
use crate::key_work::{KeyPermit, KeyStep, KeyWork};
use crate::own::{DeletionGuard, ReplicaDirectory, needs_no_room};
use crate::own_objects::{OwnObjects, Purpose};
use crate::raft::{RaftNode, folder_of, key_of};
use crate::save_groups::{SaveGroups, SmallSave};
use crate::search::MissingOn;
use crate::wire::SMALL_BYTES_MAX;
use crate::wire::SizeClass::Small;
use bytes::Bytes;
use holdfast_files::{Completed, Folder, KeyStore, ObjectName, Source, Store, unless_damaged};
use holdfast_types::KeyConfig;
use holdfast_types::files::{DirectoryId, Save, SaveId};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long a request to confirm a save waits. After that the work continues, and the requester retries.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a key's state is cached after its last use.
const REMEMBERED_FOR: Duration = Duration::from_secs(30);

pub(crate) struct Completer {
    pub own: Arc<ReplicaDirectory>,
    pub raft: Arc<dyn RaftNode>,
    pub fetching: Arc<FetchContext>,
    /// This replica as a [`Store`] for clients' uploads. `catching_up` is the same replica for storing saves
    /// fetched from other members, and `summaries` for reading the summaries in manifests.
    pub store: Store,
    catching_up: Store,
    summaries: Store,
    save_groups: Arc<SaveGroups>,
    pub keep_ms: u64,
    keys: Mutex<HashMap<KeyConfig, (Arc<KeyWork>, Instant)>>,
}

/// A garbage collection in progress. It allows deleting the key's objects, except those a new save needs.
pub(crate) struct CollectionGuard {
    /// The superseded saves that the garbage collection must spare, because they are being read.
    pub being_read: Vec<SaveId>,
    deleting: DeletionGuard,
    _permit: KeyPermit,
}

impl CollectionGuard {
    /// Fails if a reader has since opened a save that this collection could delete. Deletions then fail too.
    pub fn check_not_stopped(&self) -> Result<()> {
        if self.deleting.was_stopped() {
            return Err(ReplicaError::Busy("one of its saves is being read".into()));
        }
        Ok(())
    }
}

struct CompletionGuard {
    work: Arc<KeyWork>,
    save: SaveId,
    completion: Completion,
    _permit: KeyPermit,
}

impl CompletionGuard {
    async fn begin(work: &Arc<KeyWork>, save: SaveId, role: SaveRole) -> Self {
        let completion = work.wait_for(|state| state.begin_completion(save, role)).await;
        Self { work: work.clone(), save, completion, _permit: work.permit(KeyStep::Completion(completion)) }
    }
}

impl Completer {
    pub fn new(fetching: FetchContext, keep_ms: u64) -> Self {
        let own = fetching.own.clone();
        let store = |purpose| Store::of("", Arc::new(OwnObjects(own.clone(), purpose)));
        Self {
            store: store(Purpose::Upload),
            catching_up: store(Purpose::CatchUp),
            summaries: store(Purpose::Summaries),
            save_groups: SaveGroups::new(own.clone()),
            own,
            raft: fetching.peers.raft.clone(),
            fetching: Arc::new(fetching),
            keep_ms,
            keys: Mutex::default(),
        }
    }

    /// Returns the key's saves in this replica, for listing and collecting them.
    pub fn key_store(&self, key: &KeyConfig) -> KeyStore {
        self.summaries.key(&key.namespace, &key.name)
    }

    pub fn others(&self, missing_on: MissingOn) -> Fetcher {
        Fetcher::new(self.fetching.clone(), missing_on)
    }

    pub fn work(&self, key: &KeyConfig) -> Arc<KeyWork> {
        let mut keys = self.keys.lock();
        let (work, used_at) = keys.entry(key.clone()).or_insert_with(|| (Arc::default(), Instant::now()));
        *used_at = Instant::now();
        work.clone()
    }

    pub fn forget_idle_keys(&self) {
        let mut keys = self.keys.lock();
        keys.retain(|_, (work, used_at)| {
            Arc::strong_count(work) > 1
                || used_at.elapsed() < REMEMBERED_FOR
                || work.state.lock().saves_being_read(Instant::now()).next().is_some()
        });
        keys.shrink_to_fit();
    }

    /// Invalidates the cache of complete saves, for `key` or with `None` for all keys.
    pub fn forget(&self, key: Option<&KeyConfig>) {
        match key {
            Some(key) => self.work(key).state.lock().forget(),
            None => self.keys.lock().values().for_each(|(work, _)| work.state.lock().forget()),
        }
    }

    /// Protects the saves that this read may belong to from garbage collection, for the duration `hold`.
    pub fn note_read(&self, folder: &Folder, name: &str, offset: u64, hold: Duration) {
        let Some((key, object)) = key_of(folder).zip(ObjectName::parse(name)) else { return };
        let must_stop = self.work(&key).state.lock().note_read(object, offset, Instant::now(), hold);
        if must_stop {
            self.own.stop_deleting(folder);
        }
    }

    /// Returns the save's summary if this replica has all of its objects, judged by size. Fetches nothing.
    pub async fn find_complete(&self, key: &KeyConfig, save: SaveId) -> Result<Option<Completed>> {
        let itself = Source { store: &self.summaries, is_verified: false, objects_at_once: 1 };
        Ok(unless_damaged(self.key_store(key).complete(save, None, itself).await)?)
    }

    /// Fetches the save's objects that this replica lacks. Does not sync the names of those it already has.
    async fn gather(
        &self,
        key: &KeyConfig,
        completing: &CompletionGuard,
        given: Option<Bytes>,
        others: Fetcher,
    ) -> Result<Completed> {
        let CompletionGuard { ref work, save, completion, .. } = *completing;
        // Fast path: almost every upload is a small manifest whose other objects are already here.
        if let Some(manifest) = given.clone().filter(|manifest| manifest.len() <= SMALL_BYTES_MAX) {
            let (completed, needed) = self.key_store(key).needs_of(save, &manifest).await?;
            let now = Instant::now();
            let needed = work.state.lock().uncached_objects(needed, now);
            let small = SmallSave { folder: folder_of(key), id: save, manifest, needed: needed.clone() };
            if self.save_groups.write_if_complete(small).await? {
                work.state.lock().note_found(completion, needed, now);
                return Ok(completed);
            }
        }
        let source = Source { store: &others.into_store(), is_verified: false, objects_at_once: 1 };
        let target = if given.is_some() { &self.store } else { &self.catching_up };
        // Box this large future, so that small saves, which return above, do not pay for its size.
        Ok(Box::pin(target.key(&key.namespace, &key.name).complete(save, given, source)).await?)
    }

    async fn sync_folder(&self, key: &KeyConfig) -> Result<()> {
        let path = folder_of(key).path();
        self.own.on_disk(Small, move |_, disk| disk.sync_folder(&path)).await
    }

    async fn complete(
        &self,
        key: &KeyConfig,
        completing: CompletionGuard,
        given: Option<Bytes>,
        others: Fetcher,
    ) -> Result<Completed> {
        let CompletionGuard { work, save, completion, .. } = &completing;
        let opened = self.own.opened.subscribe();
        let is_synced = {
            let state = work.state.lock();
            if let Some(completed) = state.summary(*save) {
                return Ok(completed);
            }
            // Skip the folder's sync if this save is cached as complete, or if another is and the client sent
            // the manifest, since writing it syncs the folder. One found after a crash may be unsynced.
            state.is_whole(*save) || (given.is_some() && state.has_whole_save())
        };
        let completed = self.gather(key, &completing, given, others).await?;
        if !is_synced {
            self.sync_folder(key).await?;
        }
        self.own.check_not_replaced(&opened)?;
        let mut state = work.state.lock();
        state.cache_complete(*completion);
        state.note_summary(completed.clone());
        Ok(completed)
    }

    /// Fetches a save's missing objects. Returns this replica's directory id once it has the whole save.
    pub async fn confirm(
        self: &Arc<Self>,
        key: KeyConfig,
        id: SaveId,
        given: Option<Bytes>,
    ) -> Result<DirectoryId> {
        let directory = self.own.directory()?;
        self.own.check_announced()?;
        self.fetching.note_live_save();
        let work = self.work(&key);
        if self.own.has_damage(&folder_of(&key)) {
            work.state.lock().forget();
        }
        let busy = || ReplicaError::Busy("its copy is still catching up with this key".into());
        let admission = work.state.lock().admit_proposer(id, Instant::now());
        let _slot = match admission {
            Admission::AlreadyWhole => return Ok(directory),
            Admission::TooMany => return Err(busy()),
            Admission::Admitted => work.permit(KeyStep::Proposal),
        };
        let this = self.clone();
        let confirm = async move {
            let completing = CompletionGuard::begin(&work, id, SaveRole::Head).await;
            let others = this.others(MissingOn::All).for_head_of(work);
            let task = tokio::spawn(async move { this.complete(&key, completing, given, others).await });
            task.await.unwrap_or_else(|error| Err(ReplicaError::Failed(error.to_string())))
        };
        timeout(CONFIRM_TIMEOUT, confirm).await.map_err(|_| busy())?.map(|_| directory)
    }

    /// Fetches the committed save `head`, and then the key's older retained saves from other replicas. If one
    /// of these marks a deletion of the key's files that this replica has not carried out yet, returns it.
    pub async fn catch_up(&self, key: &KeyConfig, head: Save) -> Result<Option<Save>> {
        let work = self.work(key);
        let opened = self.own.opened.subscribe();
        let is_whole = |id| work.state.lock().is_whole(id);
        let role = if is_whole(head.id) { SaveRole::Earlier } else { SaveRole::Head };
        let mut others = self.others(MissingOn::All).for_head_of(work.clone());
        if needs_no_room(head.kind) {
            others = others.even_when_full();
        }
        let completed =
            self.complete(key, CompletionGuard::begin(&work, head.id, role).await, None, others).await?;
        let protected = self.raft.protected_saves(key)?;
        let kept = [protected.clone(), completed.history(self.raft.wall_ms(), self.keep_ms)].concat();
        let deletion = completed.deletion().filter(|it| kept.contains(&it.id) && !is_whole(it.id));
        let mut found_deletion = None;
        let mut gathered = Vec::new();
        for &id in &kept {
            let deletion = deletion.filter(|it| it.id == id);
            let is_optional = !protected.contains(&id) && deletion.is_none();
            if is_whole(id) || (is_optional && work.state.lock().is_dropped(id)) {
                continue;
            }
            let completing = CompletionGuard::begin(&work, id, SaveRole::Earlier).await;
            let missing_on =
                if protected.contains(&id) { self.protected_missing_on(id) } else { MissingOn::Majority };
            match self.gather(key, &completing, None, self.others(missing_on)).await {
                Ok(_) => {
                    gathered.push(completing.completion);
                    found_deletion = found_deletion.or(deletion);
                }
                Err(ReplicaError::Missing(_)) => {}
                Err(error) => return Err(error),
            }
        }
        if !gathered.is_empty() {
            // One sync serves the whole history, which may have hundreds of saves.
            self.sync_folder(key).await?;
            self.own.check_not_replaced(&opened)?;
            gathered.into_iter().for_each(|completion| work.state.lock().cache_complete(completion));
        }
        work.state.lock().forget_superseded(head.id, &kept);
        let Some(deletion) = found_deletion else { return Ok(None) };
        let objects = self.own.list(folder_of(key).path()).await?;
        let mut objects = objects.iter().filter_map(|(name, _)| ObjectName::parse(name));
        Ok(objects.any(|object| object.save < deletion.id).then_some(deletion))
    }

    /// Returns how many replicas must lack a checkpoint or rollback save before it counts as missing: usually
    /// all, since a single one may have it. Once this replica has caught up, a majority suffices for a save
    /// made under an earlier owner of the store, since a cluster restored from a backup can list lost saves.
    fn protected_missing_on(&self, save: SaveId) -> MissingOn {
        match &self.own.state.lock().marker.voters {
            Some(voters) if voters.was_complete && save.generation.epoch < voters.epoch => {
                MissingOn::Majority
            }
            _ => MissingOn::All,
        }
    }

    /// Begins a garbage collection of the saves before `anchor`. Waits up to `wait` for the key's saves in
    /// progress, and blocks new ones meanwhile. If `anchor` is `None`, saves being read are not protected.
    pub async fn begin_collection(
        &self,
        key: &KeyConfig,
        anchor: Option<SaveId>,
        wait: Duration,
    ) -> Result<CollectionGuard> {
        let work = self.work(key);
        let begin = async {
            work.wait_for(|state| state.request_collection().then_some(())).await;
            let _permit = work.permit(KeyStep::Collection);
            let being_read = work.wait_for(|state| state.begin_collection(anchor, Instant::now())).await;
            // All tasks share one thread, so no save can begin between the wait above and this line.
            Some(CollectionGuard { being_read, deleting: self.own.begin_deleting(folder_of(key))?, _permit })
        };
        let begun = timeout(wait, begin).await.ok().flatten();
        begun.ok_or_else(|| ReplicaError::Busy("its saves are being fetched or collected".into()))
    }
}
