//! The common front end of all kinds of store, with retries, timeouts and request statistics.

pub(crate) mod bucket;
pub mod cluster;
pub(crate) mod connection;
pub(crate) mod error;
pub(crate) mod hedge;
pub(crate) mod held_manifest;
pub(crate) mod http;
pub(crate) mod link;
pub(crate) mod objects;
pub(crate) mod owner;
pub(crate) mod retry;
pub(crate) mod traffic;

use crate::store::bucket::Bucket;
use crate::store::cluster::{ClusterAccess, Controllers, FILES_PATH};
use crate::store::error::{FilesError, Result};
use crate::store::held_manifest::HeldManifest;
use crate::store::objects::{Folder, ObjectName, Objects};
use crate::store::retry::{RequestKind, RetryBudget, with_retries};
use bytes::Bytes;
use holdfast_types::files::{CLUSTER_STORE, is_cluster_store};
use parking_lot::Mutex;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The request timeout for a `file://` store, whose file system may hang.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(60);
/// The size limit of an error message, which is stored in the Raft log.
const MESSAGE_BYTES_MAX: usize = 480;
/// The size limit of the URL in an error message, which leaves room for the server's text.
const SHOWN_URL_BYTES_MAX: usize = 100;

/// The request counters of a [`Store`] and its clones. Retries and pages of listings are not counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    pub requests: u64,
    pub failed_requests: u64,
    pub uploaded_bytes: u64,
    pub downloaded_bytes: u64,
}

/// Holds the saves of many keys: a prefix in a bucket, a directory, or the controllers of a cluster.
#[derive(Clone)]
pub struct Store {
    url: Arc<str>,
    objects: Arc<dyn Objects>,
    /// The concrete type of `objects`, if the store is a bucket or a directory.
    pub(crate) bucket: Option<Arc<Bucket>>,
    stats: Arc<Mutex<Stats>>,
    retry_budget: Option<Arc<RetryBudget>>,
    /// Counts the requests in flight, each of which holds a receiver of this channel.
    waiting: watch::Sender<()>,
}

/// Shows only the URL, because the S3 client holds credentials.
impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl Store {
    /// Opens `s3://BUCKET/PREFIX` with this process's `AWS_*` variables, or `file:///PATH`. Sends no request.
    pub fn open(url: &str) -> Result<Self> {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        Self::open_with(url, variables)
    }

    pub fn open_with(url: &str, variables: impl IntoIterator<Item = (String, String)>) -> Result<Self> {
        if is_cluster_store(url) {
            return Err(FilesError::Invalid(format!(
                "{CLUSTER_STORE} cannot be used here; name another store"
            )));
        }
        let bucket = Arc::new(Bucket::open(url, variables)?);
        Ok(Self { bucket: Some(bucket.clone()), ..Self::of(&bucket.url, bucket.clone()) })
    }

    /// Opens `cluster://`, the store built into the controllers, without contacting them.
    pub fn of_cluster(access: ClusterAccess) -> Result<Self> {
        Ok(Self::of(CLUSTER_STORE, Arc::new(Controllers::new(access, FILES_PATH)?)))
    }

    /// Opens the store of a template's code, through the controllers. `template` must be a valid name.
    pub fn of_code(access: ClusterAccess, template: &str) -> Result<Self> {
        Ok(Self::of("", Arc::new(Controllers::new(access, &format!("/ctrl/templates/{template}/code"))?)))
    }

    /// Wraps `objects` as a store. Its errors include `url`, unless that is empty.
    pub fn of(url: &str, objects: Arc<dyn Objects>) -> Self {
        Self {
            url: url.into(),
            objects,
            bucket: None,
            stats: Arc::default(),
            retry_budget: None,
            waiting: watch::Sender::new(()),
        }
    }

    /// Enables retries during outages of a few seconds.
    #[must_use]
    pub fn with_retry_budget(self) -> Self {
        Self { retry_budget: Some(Arc::default()), ..self }
    }

    /// Returns the normalised URL, which identifies the store in the cluster.
    pub fn url(&self) -> &str {
        &self.url
    }

    pub fn directory(&self) -> Option<&std::path::Path> {
        self.bucket.as_ref()?.root.as_deref()
    }

    pub fn stats(&self) -> Stats {
        *self.stats.lock()
    }

    /// Returns true if a request is in flight. A caller that watches for stalls can count that as progress,
    /// since a request has its own timeout, and reports progress only when it ends.
    pub fn is_busy(&self) -> bool {
        self.waiting.receiver_count() > 0
    }

    pub fn key(&self, namespace: &str, name: &str) -> KeyStore {
        KeyStore {
            store: self.clone(),
            folder: Folder::Key { namespace: namespace.into(), name: name.into() },
            held: None,
        }
    }

    pub(crate) async fn create(&self) -> Result<()> {
        let Some(bucket) = &self.bucket else { return Ok(()) };
        bucket.create().await.map_err(|error| self.located(error))
    }

    pub(crate) async fn require_root(&self) -> Result<()> {
        let Some(bucket) = &self.bucket else { return Ok(()) };
        bucket.require_root().await.map_err(|error| self.located(error))
    }

    pub(crate) async fn write(&self, folder: &Folder, name: &str, pieces: Vec<Bytes>) -> Result<()> {
        self.uploading(pieces, |pieces| self.objects.put(folder, name, pieces)).await
    }

    /// Reads an object, or `range` of it up to its end. A missing object is [`FilesError::Damaged`].
    pub(crate) async fn read(&self, folder: &Folder, name: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        let missing = || FilesError::Damaged(format!("the object {}/{name} is missing", folder.path()));
        let get = || async { self.objects.get(folder, name, range.clone()).await?.ok_or_else(missing) };
        let bytes = self.retried(RequestKind::Read, get).await?;
        self.stats.lock().downloaded_bytes += bytes.len() as u64;
        Ok(bytes)
    }

    pub(crate) async fn list(&self, folder: &Folder) -> Result<Vec<(String, u64)>> {
        self.retried(RequestKind::Read, || self.objects.list(folder)).await
    }

    pub(crate) async fn delete(&self, folder: &Folder, name: &str) -> Result<()> {
        self.retried(RequestKind::Delete, || self.objects.delete(folder, name)).await
    }

    async fn uploading<F>(&self, pieces: Vec<Bytes>, put: impl Fn(Vec<Bytes>) -> F) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        let bytes: usize = pieces.iter().map(Bytes::len).sum();
        self.retried(RequestKind::Write, || put(pieces.clone())).await?;
        self.stats.lock().uploaded_bytes += bytes as u64;
        Ok(())
    }

    pub(crate) async fn retried<T, F>(&self, kind: RequestKind, attempt: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        self.counted(with_retries(self.retry_budget.as_deref(), kind, attempt)).await
    }

    pub(crate) async fn counted<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.stats.lock().requests += 1;
        let _waiting = self.waiting.subscribe();
        // Limit only directory stores. The others have their own timeouts, which allow for a slow link.
        let limit = if self.directory().is_some() { DIRECTORY_TIMEOUT } else { Duration::MAX };
        let result = tokio::time::timeout(limit, request).await;
        let result = result.unwrap_or_else(|_| Err(FilesError::Store(format!("no response for {limit:?}"))));
        result.inspect_err(|_| self.stats.lock().failed_requests += 1).map_err(|error| self.located(error))
    }

    fn located(&self, error: FilesError) -> FilesError {
        match error {
            FilesError::Store(cause) if !self.url.is_empty() => {
                let url = &self.url[..self.url.floor_char_boundary(SHOWN_URL_BYTES_MAX)];
                let mut message = format!("{cause}, at {url}").replace(char::is_control, " ");
                message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
                FilesError::Store(message)
            }
            other => other,
        }
    }
}

/// The saves of one key. Dropping one of its futures cancels the operation before its next request.
#[derive(Debug, Clone)]
pub struct KeyStore {
    pub(crate) store: Store,
    pub(crate) folder: Folder,
    held: Option<Arc<HeldManifest>>,
}

impl KeyStore {
    /// Makes the next save put a small manifest into `held` instead of uploading it. The caller must send it.
    #[must_use]
    pub fn holding(self, held: Arc<HeldManifest>) -> Self {
        Self { held: Some(held), ..self }
    }

    pub fn names(&self) -> (&str, &str) {
        match &self.folder {
            Folder::Key { namespace, name } => (namespace, name),
            _ => ("", ""),
        }
    }

    /// Writes an object, and returns once it is durable.
    pub async fn put(&self, object: ObjectName, pieces: Vec<Bytes>) -> Result<()> {
        if let Some(held) = &self.held {
            held.note_pack();
        }
        self.store.write(&self.folder, &object.to_string(), pieces).await
    }

    /// Writes the manifest that completes a save.
    pub async fn put_save(&self, manifest: ObjectName, pieces: Vec<Bytes>) -> Result<()> {
        if let Some(bytes) = self.held.as_ref().and_then(|held| held.offer(&pieces)) {
            let mut stats = self.store.stats.lock();
            stats.requests += 1;
            stats.uploaded_bytes += bytes as u64;
            return Ok(());
        }
        let name = manifest.to_string();
        self.store.uploading(pieces, |pieces| self.store.objects.put_save(&self.folder, &name, pieces)).await
    }

    pub(crate) async fn link(&self, source: &Self, names: Vec<(String, String)>) -> Result<bool> {
        self.store.counted(self.store.objects.link(&source.folder, &self.folder, names)).await
    }

    /// Reads an object, or `range` of it up to its end. A missing object is [`FilesError::Damaged`].
    pub async fn get(&self, object: ObjectName, range: Option<Range<u64>>) -> Result<Bytes> {
        self.store.read(&self.folder, &object.to_string(), range).await
    }

    /// Lists the key's objects and their sizes in ascending order, ignoring foreign names.
    pub async fn list(&self) -> Result<Vec<(ObjectName, u64)>> {
        let names = self.store.list(&self.folder).await?;
        let mut objects: Vec<_> =
            names.iter().filter_map(|(name, size)| Some((ObjectName::parse(name)?, *size))).collect();
        objects.sort_unstable();
        Ok(objects)
    }

    pub async fn size(&self, object: ObjectName) -> Result<Option<u64>> {
        let name = object.to_string();
        self.store.retried(RequestKind::Read, || self.store.objects.size(&self.folder, &name)).await
    }

    /// Returns the size of each object, or `None` if it is missing. Each object counts as a request.
    pub(crate) async fn sizes(&self, objects: impl Iterator<Item = ObjectName>) -> Result<Vec<Option<u64>>> {
        let names: Vec<String> = objects.map(|object| object.to_string()).collect();
        let Some(others) = names.len().checked_sub(1) else { return Ok(Vec::new()) };
        self.store.stats.lock().requests += others as u64;
        self.store.retried(RequestKind::Read, || self.store.objects.sizes(&self.folder, names.clone())).await
    }

    pub(crate) async fn delete(&self, object: ObjectName) -> Result<()> {
        self.store.delete(&self.folder, &object.to_string()).await
    }
}
