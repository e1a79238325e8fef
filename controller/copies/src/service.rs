//! The handle through which a controller uses the store. All work runs on the store's own thread.

use crate::error::{ReplicaError, Result};
use crate::local::{LocalReplica, ReplicaSettings, serve};
use crate::maintenance::keep_registered;
use crate::peers::Peers;
use crate::quorum::Quorum;
use crate::raft::{Channel, RaftNode, folder_of};
use crate::search::Found;
use crate::survey::Survey;
use crate::take_over::{TakeOver, TakeOverError};
use bytes::Bytes;
use futures::future::OptionFuture;
use holdfast_api::files_copies::{FilesStatus, TakeOverPlan};
use holdfast_files::{Folder, NewSave, Owner, Store};
use holdfast_types::KeyConfig;
use holdfast_types::files::{ReplicaId, Save, SaveId};
use parking_lot::Mutex;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use tokio::runtime::{Builder, Handle};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

#[derive(Clone)]
pub struct BuiltInStore {
    quorum: Arc<Quorum>,
    survey: Arc<Survey>,
    thread: Handle,
}

/// The metrics of this controller's replica, read without waiting for the disk.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaMetrics {
    pub is_usable: bool,
    pub bytes: u64,
    pub room_bytes: u64,
    pub lacking_keys: u64,
    pub lost_keys: u64,
    pub damaged_objects: u64,
    pub fetched_objects: u64,
    pub fetched_bytes: u64,
    pub repaired_objects: u64,
}

impl BuiltInStore {
    /// Starts the store's thread, which runs until `stopping` is cancelled. Without `settings`, this
    /// controller keeps no replica, and uses only those of the other members.
    pub fn start(
        raft: Arc<dyn RaftNode>,
        settings: Option<ReplicaSettings>,
        stopping: CancellationToken,
    ) -> io::Result<Self> {
        let (started, store) = std::sync::mpsc::channel();
        std::thread::Builder::new().name("copies".to_owned()).spawn(move || {
            let runtime = Builder::new_current_thread().enable_all().thread_name("copies-disk").build();
            let runtime = match runtime {
                Ok(runtime) => runtime,
                Err(error) => return drop(started.send(Err(error))),
            };
            let store = Self::new(raft, settings, runtime.handle().clone());
            drop(started.send(Ok(store.clone())));
            runtime.block_on(stopping.run_until_cancelled(store.run_tasks()));
            // Do not wait for disk threads: a hung disk must not keep the controller from stopping.
            runtime.shutdown_background();
        })?;
        store.recv().map_err(io::Error::other)?
    }

    /// As [`Self::start`], on the caller's single-threaded runtime, which must run [`Self::run_tasks`].
    pub fn new(raft: Arc<dyn RaftNode>, settings: Option<ReplicaSettings>, thread: Handle) -> Self {
        let peers = Arc::new(Peers::new(raft));
        let local = settings.map(|settings| Arc::new(LocalReplica::new(settings, peers.clone())));
        let quorum = Arc::new(Quorum::new(peers, local));
        Self { survey: Arc::new(Survey::new(quorum.clone())), quorum, thread }
    }

    pub async fn run_tasks(&self) {
        let local = self.quorum.local.as_deref();
        let registration = keep_registered(&*self.quorum.peers.raft, local.map(|local| &*local.own));
        tokio::join!(OptionFuture::from(local.map(LocalReplica::run)), registration, self.survey.run());
    }

    /// Runs `work` on the store's thread, with a clone of `self`. Dropping the returned future cancels it.
    fn run<T, E, W, F>(&self, work: W) -> impl Future<Output = Result<T, E>> + Send + use<T, E, W, F>
    where
        T: Send + 'static,
        E: From<ReplicaError> + Send + 'static,
        W: FnOnce(Self) -> F,
        F: Future<Output = Result<T, E>> + Send + 'static,
    {
        let task = AbortOnDropHandle::new(self.thread.spawn(work(self.clone())));
        async {
            task.await
                .unwrap_or_else(|_| Err(ReplicaError::Failed("this controller is stopping".into()).into()))
        }
    }

    /// Returns the runtime on which [`Self::serve`] polls its connection.
    pub fn runtime(&self) -> &Handle {
        &self.thread
    }

    pub fn serve(&self, channel: Box<dyn Channel>) -> impl Future<Output = Result<()>> + Send + use<> {
        self.run(async move |this| {
            serve(this.quorum.local.as_deref(), channel).await;
            Ok(())
        })
    }

    /// Stores an object, and succeeds once a majority has it durably.
    pub async fn put(&self, folder: Folder, name: String, bytes: Bytes) -> Result<()> {
        self.run(async move |this| this.quorum.put(folder, name, bytes).await).await
    }

    /// Like [`Self::put`], for a save's manifest, which a replica accepts only once it has the other objects.
    pub async fn put_save(&self, folder: Folder, save: SaveId, manifest: Bytes) -> Result<()> {
        self.run(async move |this| this.quorum.put_save(folder, save, manifest).await).await
    }

    /// Confirms that a majority of the voters' replicas each have the whole save, and returns those replicas.
    pub async fn confirm(&self, key: &KeyConfig, save: SaveId) -> Result<Vec<ReplicaId>> {
        let folder = folder_of(key);
        self.run(async move |this| this.quorum.confirm(folder, save).await).await
    }

    /// Combines [`Self::put_save`] and [`Self::confirm`] in one round of requests.
    pub async fn complete(&self, key: &KeyConfig, save: SaveId, manifest: Bytes) -> Result<Vec<ReplicaId>> {
        let folder = folder_of(key);
        self.run(async move |this| this.quorum.complete(folder, save, manifest).await).await
    }

    /// As [`holdfast_files::KeyStore::fork`], by hard links. The returned save is complete on a majority.
    pub async fn fork(
        &self,
        (from, save): (&KeyConfig, SaveId),
        to: &KeyConfig,
        new: NewSave,
        is_checked: bool,
    ) -> Result<Option<Save>> {
        let store = Store::of("", self.quorum.clone());
        let source = store.key(&from.namespace, &from.name);
        let target = store.key(&to.namespace, &to.name);
        self.run(async move |_| Ok(target.fork(&source, save, new, is_checked).await?)).await
    }

    /// Reads an object from any replica. An empty `range` asks only for the size.
    pub async fn get(
        &self,
        folder: Folder,
        name: String,
        range: Option<Range<u64>>,
    ) -> Result<Option<Found>> {
        self.run(async move |this| this.quorum.get(folder, name, range).await).await
    }

    /// Returns a JSON map from the name of each object in `folder` to its size. The store's thread encodes
    /// it, so that a long listing does not occupy the API's threads.
    pub async fn list(&self, folder: Folder) -> Result<Vec<u8>> {
        self.run(async move |this| {
            Ok(serde_json::to_vec(&this.quorum.list_adopted(folder).await?).unwrap_or_default())
        })
        .await
    }

    /// Returns which cluster owns the store, according to the owner records on a majority of the replicas.
    pub async fn owner(&self) -> Result<Owner> {
        self.run(async move |this| Ok(Store::of("", this.quorum).owner().await?)).await
    }

    /// Starts a scrub of every member's replica. [`Self::exact_status`] shows when they are done.
    pub async fn scrub_now(&self) -> Result<()> {
        self.run(async move |this| this.survey.scrub_now().await).await
    }

    /// Polls all members for the status. A complete replica must have every save in this node's Raft state.
    pub async fn exact_status(&self) -> Result<FilesStatus> {
        self.run(async move |this| this.survey.exact_status().await).await
    }

    /// Polls all members for the status. A replica that is a few seconds behind still counts as complete.
    /// Returns `None` if polling fails, or if the cluster keeps no saves in the built-in store.
    pub async fn status(&self) -> Option<FilesStatus> {
        self.survey.record().ok()??;
        let reports = self.run(async move |this| this.survey.poll_reports().await).await.ok()?;
        self.survey.recent_status(Some(reports))
    }

    /// Like [`Self::status`], but from the last background poll, which is up to a second old.
    pub fn polled_status(&self) -> Option<FilesStatus> {
        self.survey.recent_status(None)
    }

    /// Returns why promoting or removing `member` must wait, if it must. `next` is the resulting voter set.
    pub fn objection(&self, member: u64, next: &[u64]) -> Option<String> {
        self.survey.objection(member, next).unwrap_or_else(|error| Some(error.to_string()))
    }

    /// Makes this cluster the owner of the saves that an earlier cluster left in the files directories.
    /// Returns the new ownership epoch, which the caller must record in the Raft log.
    pub async fn take_over(
        &self,
        accepts_loss: bool,
        progress: Arc<Mutex<String>>,
    ) -> Result<u64, TakeOverError> {
        let take_over = TakeOver { quorum: self.quorum.clone(), survey: self.survey.clone(), progress };
        self.run(async move |_| take_over.run(accepts_loss).await).await
    }

    /// Returns the findings of a dry run of [`Self::take_over`].
    pub async fn plan_take_over(&self, progress: Arc<Mutex<String>>) -> Result<TakeOverPlan, TakeOverError> {
        let take_over = TakeOver { quorum: self.quorum.clone(), survey: self.survey.clone(), progress };
        self.run(async move |_| take_over.plan().await).await
    }

    /// Returns this replica's metrics, or `None` if the controller has no directory.
    pub fn metrics(&self) -> Option<ReplicaMetrics> {
        let own = &self.quorum.local.as_ref()?.own;
        let is_usable = own.report().problem.is_none();
        let state = own.state.lock();
        Some(ReplicaMetrics {
            is_usable,
            bytes: state.marker.bytes,
            room_bytes: state.space.bulk_room_bytes,
            lacking_keys: state.progress.lacking_keys,
            lost_keys: state.progress.lost_keys,
            damaged_objects: state.damaged.len() as u64,
            fetched_objects: state.fetched_objects,
            fetched_bytes: state.fetched_bytes,
            repaired_objects: state.repaired_objects,
        })
    }
}
