//! Fetches the objects that this replica lacks from the other members' replicas.

use crate::error::{FilesResult, ReplicaError, Result};
use crate::key_work::KeyWork;
use crate::own::ReplicaDirectory;
use crate::peers::Peers;
use crate::search::{Found, MissingOn, search};
use crate::wire::{Integrity, Reply, Request, SMALL_BYTES_MAX, SizeClass};
use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::join_all;
use holdfast_files::{FilesError, Folder, Objects, Store};
use holdfast_state::files::CopyReads;
use holdfast_types::files::ReplicaId;
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Maximum number of saves fetched at a time. Each holds its manifest and one more object in memory.
const FETCHES_MAX: usize = 8;
/// The pause after a large fetch, as a multiple of its duration. It is longer while clients upload saves.
const COOLDOWN_FACTOR: u32 = 1;
const LIVE_COOLDOWN_FACTOR: u32 = 4;
const REST_MAX: Duration = Duration::from_millis(500);
/// For this long after a client uploads a save, pauses between fetches are longer, as more saves are likely.
const LIVE_WINDOW: Duration = Duration::from_secs(1);

pub(crate) struct FetchContext {
    pub own: Arc<ReplicaDirectory>,
    pub peers: Arc<Peers>,
    permits: Arc<Semaphore>,
    last_live_save: Mutex<Option<Instant>>,
}

impl FetchContext {
    pub fn new(own: Arc<ReplicaDirectory>, peers: Arc<Peers>) -> Self {
        Self { own, peers, permits: Arc::new(Semaphore::new(FETCHES_MAX)), last_live_save: Mutex::default() }
    }

    pub fn note_live_save(&self) {
        *self.last_live_save.lock() = Some(Instant::now());
    }

    /// Searches the other replicas for an object. Never returns a damaged object.
    pub async fn find(
        &self,
        folder: &Folder,
        name: &str,
        range: Option<Range<u64>>,
        missing_on: MissingOn,
    ) -> Result<Option<Found>> {
        let class = SizeClass::of_read(range.as_ref());
        let request = Request::Get { folder: folder.clone(), name: name.to_owned(), range };
        let voters = &self.peers.raft.view().copies()?.voters;
        let send = |member| {
            let reply =
                self.peers.request(member, request.clone(), Bytes::new()).map(move |reply| match reply {
                    // Distrust "not found" from a member whose directory was replaced. The old directory may
                    // have had the object, and passed it to a replica that this search has already asked.
                    Ok((Reply::Lacks(directory), _)) if !voters.knows(ReplicaId { member, directory }) => {
                        Err(ReplicaError::Busy("its --files-dir is not on record yet".into()))
                    }
                    reply => reply,
                });
            (member, reply.boxed())
        };
        let found =
            search(self.peers.sources()?.into_iter().map(send).collect(), 1, missing_on, class).await?;
        Ok(found
            .filter(|it| it.integrity != Integrity::Damaged)
            .inspect(|it| self.peers.note_source(it.member)))
    }
}

/// A read-only store over the other replicas, from which one save is fetched.
pub(crate) struct Fetcher {
    fetching: Arc<FetchContext>,
    missing_on: MissingOn,
    needs_room: bool,
    /// The key's state if its newest save is being fetched, to skip throttling while a commit waits for it.
    head_of: Option<Arc<KeyWork>>,
    /// The permit that limits concurrent fetches. It is taken at the first read, as most saves need none.
    permit: OnceCell<Option<OwnedSemaphorePermit>>,
    /// When the last read returned, so that the next throttling pause also counts that object's write time.
    returned_at: Mutex<Option<Instant>>,
}

impl Fetcher {
    pub fn new(fetching: Arc<FetchContext>, missing_on: MissingOn) -> Self {
        Self {
            fetching,
            missing_on,
            needs_room: true,
            head_of: None,
            permit: OnceCell::new(),
            returned_at: Mutex::default(),
        }
    }

    pub fn for_head_of(self, key: Arc<KeyWork>) -> Self {
        Self { head_of: Some(key), ..self }
    }

    pub fn even_when_full(self) -> Self {
        Self { needs_room: false, ..self }
    }

    pub fn into_store(self) -> Store {
        Store::of("", Arc::new(self))
    }
}

#[async_trait]
impl Objects for Fetcher {
    async fn get(
        &self,
        folder: &Folder,
        name: &str,
        range: Option<Range<u64>>,
    ) -> FilesResult<Option<Bytes>> {
        let fetching = &*self.fetching;
        match fetching.own.check_writable() {
            Err(ReplicaError::Full(_)) if !self.needs_room => {}
            Err(ReplicaError::Full(_)) => return Err(fetching.own.refuse(1).into()),
            writable => writable?,
        }
        self.permit.get_or_init(|| fetching.permits.clone().acquire_owned().map(Result::ok)).await;
        let began = self.returned_at.lock().unwrap_or_else(Instant::now);
        let Some(Found { bytes, .. }) = fetching.find(folder, name, range, self.missing_on).await? else {
            return Ok(None);
        };
        {
            let mut state = fetching.own.state.lock();
            state.fetched_objects += 1;
            state.fetched_bytes += bytes.len() as u64;
        }
        let is_urgent = self.head_of.as_ref().is_some_and(|key| key.state.lock().is_urgent());
        if bytes.len() > SMALL_BYTES_MAX && !is_urgent {
            let is_live = fetching.last_live_save.lock().is_some_and(|at| at.elapsed() < LIVE_WINDOW);
            let rest = began.elapsed() * if is_live { LIVE_COOLDOWN_FACTOR } else { COOLDOWN_FACTOR };
            tokio::time::sleep(rest.min(REST_MAX)).await;
        }
        *self.returned_at.lock() = Some(Instant::now());
        Ok(Some(bytes))
    }

    async fn size(&self, folder: &Folder, name: &str) -> FilesResult<Option<u64>> {
        Ok(self.fetching.find(folder, name, Some(0..0), self.missing_on).await?.map(|found| found.size))
    }

    /// Lists the objects of all peers that respond.
    async fn list(&self, folder: &Folder) -> FilesResult<Vec<(String, u64)>> {
        let peers = &self.fetching.peers;
        let send = |member| peers.request(member, Request::List { folder: folder.clone() }, Bytes::new());
        let mut all = Vec::new();
        for reply in join_all(peers.sources()?.into_iter().map(send)).await {
            if let Ok((Reply::Listing { objects, .. }, _)) = reply {
                all.extend(objects);
            }
        }
        Ok(all)
    }

    async fn put(&self, _: &Folder, _: &str, _: Vec<Bytes>) -> FilesResult<()> {
        Err(FilesError::Invalid("the other copies are only read from here".into()))
    }
}
