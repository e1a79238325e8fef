//! The store as a whole: writes and listings need a majority of the voters' replicas, and reads need one.

use crate::error::{FULL, FilesResult, NO_INODES, ReplicaError, Result, reasons};
use crate::local::{LocalReplica, handle};
use crate::peers::{Peers, Replied, Window};
use crate::raft::key_of;
use crate::search::{Found, MissingOn, search};
use crate::wire::SizeClass::{self, Bulk, Small};
use crate::wire::{Reply, Request};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use holdfast_files::cluster::COPIES_TIMEOUT;
use holdfast_files::{FilesError, Folder, ObjectName, Objects};
use holdfast_state::files::CopyReads;
use holdfast_tables::codec::FORMAT_LEVEL_MIN;
use holdfast_types::files::{CLUSTER_STORE, ReplicaId, SaveId, Voters};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How long a listing waits for a majority of replicas that have caught up, once any majority has responded.
const LISTING_GRACE: Duration = Duration::from_secs(1);
/// How long a commit may reuse the replicas' confirmations from its save's upload, instead of asking again.
/// Even fresh confirmations can get this old while the commit's Raft proposal is in flight.
const CONFIRMATION_TTL: Duration = Duration::from_secs(1);
/// How long to try to tell another member that a client is reading a save, if its request slots are full.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

struct Confirmed {
    at: Instant,
    folder: Folder,
    save: SaveId,
    replicas: Vec<ReplicaId>,
}

pub(crate) struct Quorum {
    pub peers: Arc<Peers>,
    pub local: Option<Arc<LocalReplica>>,
    /// The limits on small and on large requests in flight to this controller's own replica.
    windows: [Window; 2],
    /// The confirmations of recently uploaded manifests, oldest first.
    confirmed: Mutex<VecDeque<Confirmed>>,
}

impl Quorum {
    pub fn new(peers: Arc<Peers>, local: Option<Arc<LocalReplica>>) -> Self {
        Self { peers, local, windows: [Small, Bulk].map(Window::new), confirmed: Mutex::default() }
    }

    /// Fails while this member's state is empty or at an old format level. Such a state may name no voters,
    /// so the member would mistake its own replica for the only one.
    pub fn check_formed(&self) -> Result<()> {
        if self.peers.raft.view().format_level()? >= FORMAT_LEVEL_MIN {
            return Ok(());
        }
        Err(ReplicaError::Failed(format!(
            "{CLUSTER_STORE} cannot be used until this controller has caught up"
        )))
    }

    pub async fn request(&self, member: u64, request: Request, payload: Bytes) -> Result<Replied> {
        if member != self.peers.raft.id() {
            return self.peers.request(member, request, payload).await;
        }
        let window = &self.windows[request.size_class(&payload) as usize];
        let local = self.local.clone();
        window.run(Box::pin(async move { handle(local.as_deref(), request, payload).await })).await
    }

    fn voters(&self) -> Result<Voters> {
        self.check_formed()?;
        let voters = self.peers.raft.view().copies()?.voters;
        if voters.directories.is_empty() {
            return Err(ReplicaError::Failed(format!(
                "{CLUSTER_STORE} needs a --files-dir on every controller, and none has one"
            )));
        }
        Ok(voters)
    }

    /// Sends `request` to all voters, and returns as soon as a majority has stored it, with those replicas.
    /// Requests that are still in flight run to completion.
    async fn store(&self, request: Request, payload: Bytes) -> Result<Vec<ReplicaId>> {
        let deadline = Instant::now() + COPIES_TIMEOUT;
        let mut voters = self.voters()?;
        let send = |member, pause: Duration| {
            let pending = self.request(member, request.clone(), payload.clone());
            async move {
                if !pause.is_zero() {
                    sleep(pause).await;
                }
                (member, pending.await)
            }
        };
        let mut errors: BTreeMap<u64, ReplicaError> =
            voters.sets.iter().flatten().map(|it| (*it, ReplicaError::silent())).collect();
        let mut pending: FuturesUnordered<_> =
            errors.keys().map(|member| send(*member, Duration::ZERO)).collect();
        let mut replicas = Vec::new();
        while let Ok(Some((member, reply))) = timeout_at(deadline, pending.next()).await {
            let error = match reply {
                Ok((Reply::Stored(directory), _)) => {
                    let replica = ReplicaId { member, directory };
                    // If the replica's directory id is unknown, reload the ids: it may have just registered.
                    if !voters.knows(replica) {
                        voters.directories = self.voters()?.directories;
                    }
                    replicas.push(replica);
                    if voters.are_enough(&replicas) {
                        return Ok(replicas);
                    }
                    if voters.knows(replica) {
                        errors.remove(&member);
                        continue;
                    }
                    ReplicaError::Busy("its --files-dir is not on record yet".into())
                }
                Ok(_) => ReplicaError::Failed("its reply is of another kind".into()),
                Err(error) => error,
            };
            if is_transient(&error) {
                pending.push(send(member, RETRY_PAUSE));
            }
            errors.insert(member, error);
            let has_failed = |member: &&u64| errors.get(*member).is_some_and(|error| !is_transient(error));
            if voters.sets.iter().any(|set| 2 * set.iter().filter(has_failed).count() >= set.len()) {
                break;
            }
        }
        Err(verdict(errors))
    }

    pub async fn put(&self, folder: Folder, name: String, bytes: Bytes) -> Result<()> {
        self.store(Request::Put { folder, name }, bytes).await.map(drop)
    }

    /// Stores a whole save on a majority. `manifest` is empty if the replicas have it or can fetch it.
    pub async fn complete(&self, folder: Folder, save: SaveId, manifest: Bytes) -> Result<Vec<ReplicaId>> {
        self.store(Request::Complete { folder, save }, manifest).await
    }

    pub async fn put_save(&self, folder: Folder, save: SaveId, manifest: Bytes) -> Result<()> {
        let at = Instant::now();
        let replicas = self.complete(folder.clone(), save, manifest).await?;
        let mut confirmed = self.confirmed.lock();
        while confirmed.pop_front_if(|it| it.at.elapsed() >= CONFIRMATION_TTL).is_some() {}
        confirmed.push_back(Confirmed { at, folder, save, replicas });
        Ok(())
    }

    /// Returns a majority of replicas that have `save`. The first call may reuse the replies to its upload.
    pub async fn confirm(&self, folder: Folder, save: SaveId) -> Result<Vec<ReplicaId>> {
        let recent = {
            let mut confirmed = self.confirmed.lock();
            let position = confirmed.iter().rposition(|it| it.save == save && it.folder == folder);
            position.and_then(|position| confirmed.remove(position))
        };
        match recent.filter(|it| it.at.elapsed() < CONFIRMATION_TTL) {
            Some(recent) if self.voters()?.are_enough(&recent.replicas) => Ok(recent.replicas),
            _ => self.complete(folder, save, Bytes::new()).await,
        }
    }

    pub async fn get(
        &self,
        folder: Folder,
        name: String,
        range: Option<Range<u64>>,
    ) -> Result<Option<Found>> {
        self.check_formed()?;
        let missing_on =
            if range.as_ref().is_some_and(Range::is_empty) { MissingOn::Majority } else { MissingOn::All };
        if missing_on == MissingOn::All {
            self.announce_read(&folder, &name, range.as_ref().map_or(0, |range| range.start))?;
        }
        let class = SizeClass::of_read(range.as_ref());
        let request = Request::Get { folder, name, range };
        let mut members = self.peers.sources()?;
        let is_slow = self.local.as_ref().is_none_or(|local| local.own.is_stalled());
        members.insert(if is_slow { members.len() } else { 0 }, self.peers.raft.id());
        let attempts = members
            .into_iter()
            .map(|member| (member, self.request(member, request.clone(), Bytes::new()).boxed()));
        let found =
            timeout_at(Instant::now() + COPIES_TIMEOUT, search(attempts.collect(), 0, missing_on, class))
                .await;
        let found =
            found.map_err(|_| ReplicaError::Failed("no copy that responds has the object".into()))??;
        Ok(found.inspect(|it| {
            if it.member != self.peers.raft.id() {
                self.peers.note_source(it.member);
            }
        }))
    }

    /// Makes every replica keep the save being read, since the next request may reach another controller.
    fn announce_read(&self, folder: &Folder, name: &str, offset: u64) -> Result<()> {
        if let Some(local) = &self.local {
            local.note_client_read(folder, name, offset);
        }
        for member in self.peers.sources()? {
            let peers = self.peers.clone();
            let notice = Request::Reading { folder: folder.clone(), name: name.to_owned(), offset };
            tokio::spawn(async move {
                timeout(NOTICE_TIMEOUT, peers.request(member, notice, Bytes::new())).await
            });
        }
        Ok(())
    }

    /// Like [`Self::list`], but hides the saves that were rejected when this cluster took over the store from
    /// an earlier one, so that no drone starts from them.
    pub async fn list_adopted(&self, folder: Folder) -> Result<BTreeMap<String, u64>> {
        let key = key_of(&folder);
        let mut listing = self.list(folder).await?;
        if let Some((key, epoch)) = key.zip(self.peers.raft.epoch()?) {
            let required = self.peers.raft.view().required_save(&key)?.and_then(|it| Some(it.save?.id));
            let is_passed_over =
                |it: ObjectName| it.save.generation.epoch < epoch && Some(it.save) > required;
            listing.retain(|name, _| !ObjectName::parse(name).is_some_and(is_passed_over));
        }
        Ok(listing)
    }

    /// Merges a folder's listings from a majority. If a majority has caught up, no committed save is missing.
    pub async fn list(&self, folder: Folder) -> Result<BTreeMap<String, u64>> {
        let voters = self.voters()?;
        let is_majority = |members: &[u64]| {
            voters.sets.iter().all(|set| 2 * set.iter().filter(|it| members.contains(it)).count() > set.len())
        };
        let mut errors: BTreeMap<u64, ReplicaError> =
            voters.sets.iter().flatten().map(|it| (*it, ReplicaError::silent())).collect();
        let request = Request::List { folder };
        let send = |&member: &u64| {
            self.request(member, request.clone(), Bytes::new()).map(move |reply| (member, reply))
        };
        let mut pending: FuturesUnordered<_> = errors.keys().map(send).collect();
        let mut deadline = Instant::now() + COPIES_TIMEOUT;
        let mut listing = BTreeMap::new();
        let mut responded = Vec::new();
        let mut caught_up = Vec::new();
        while !is_majority(&caught_up)
            && let Ok(Some((member, reply))) = timeout_at(deadline, pending.next()).await
        {
            match reply {
                Ok((Reply::Listing { objects, was_complete }, _)) => {
                    for (name, size) in objects {
                        // Keep the largest size, in case one replica's file is truncated.
                        let known = listing.entry(name).or_insert(size);
                        *known = size.max(*known);
                    }
                    errors.remove(&member);
                    responded.push(member);
                    caught_up.extend(was_complete.then_some(member));
                }
                Ok(_) => {}
                Err(error) => drop(errors.insert(member, error)),
            }
            if is_majority(&responded) {
                deadline = deadline.min(Instant::now() + LISTING_GRACE);
            }
        }
        if is_majority(&responded) { Ok(listing) } else { Err(verdict(errors)) }
    }
}

fn is_transient(error: &ReplicaError) -> bool {
    matches!(error, ReplicaError::Busy(_) | ReplicaError::Unreachable(_))
}

/// Combines the members' errors into one error that explains why there is no majority.
fn verdict(mut errors: BTreeMap<u64, ReplicaError>) -> ReplicaError {
    // If any replica is full or lacks data, drop transient errors, which may only mean a slower reply.
    if errors.values().any(|error| matches!(error, ReplicaError::Missing(_) | ReplicaError::Full(_))) {
        errors.retain(|_, error| !is_transient(error));
    }
    if let Some(missing) = errors.values().find(|error| matches!(error, ReplicaError::Missing(_))) {
        return missing.clone();
    }
    let full = errors.iter().filter(|(_, error)| matches!(error, ReplicaError::Full(_)));
    let lacks_inodes = full.clone().any(|(_, error)| error.to_string().ends_with(NO_INODES));
    let lacking = if lacks_inodes { "inodes" } else { "disk space" };
    let full: Vec<String> = full.map(|(member, _)| member.to_string()).collect();
    let text = format!("too few of the controllers' copies can be used ({})", reasons(&errors));
    match () {
        () if !full.is_empty() => ReplicaError::Full(format!(
            "{FULL} on controller {}; delete files or add {lacking}, and see `holdfast files status`",
            full.join(" and ")
        )),
        () if errors.values().any(|error| matches!(error, ReplicaError::Busy(_))) => ReplicaError::Busy(text),
        () => ReplicaError::Failed(text),
    }
}

#[async_trait]
impl Objects for Quorum {
    async fn put(&self, folder: &Folder, name: &str, pieces: Vec<Bytes>) -> FilesResult<()> {
        Ok(Self::put(self, folder.clone(), name.to_owned(), holdfast_files::joined(pieces)).await?)
    }

    async fn put_save(&self, folder: &Folder, name: &str, pieces: Vec<Bytes>) -> FilesResult<()> {
        let manifest = ObjectName::parse(name)
            .ok_or_else(|| FilesError::Invalid(format!("{name} is no name of a manifest")))?;
        Ok(Self::put_save(self, folder.clone(), manifest.save, holdfast_files::joined(pieces)).await?)
    }

    async fn link(&self, from: &Folder, to: &Folder, names: Vec<(String, String)>) -> FilesResult<bool> {
        self.store(Request::Link { from: from.clone(), to: to.clone(), names }, Bytes::new()).await?;
        Ok(true)
    }

    async fn get(
        &self,
        folder: &Folder,
        name: &str,
        range: Option<Range<u64>>,
    ) -> FilesResult<Option<Bytes>> {
        Ok(Self::get(self, folder.clone(), name.to_owned(), range).await?.map(|found| found.bytes))
    }

    async fn size(&self, folder: &Folder, name: &str) -> FilesResult<Option<u64>> {
        Ok(Self::get(self, folder.clone(), name.to_owned(), Some(0..0)).await?.map(|found| found.size))
    }

    async fn list(&self, folder: &Folder) -> FilesResult<Vec<(String, u64)>> {
        Ok(Self::list(self, folder.clone()).await?.into_iter().collect())
    }
}
