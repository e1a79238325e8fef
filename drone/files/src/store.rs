//! The object store: its URL, the names of its objects, and single requests.
//!
//! The layout below the prefix is part of the stored format. Numbers have 20 digits, so that names sort as the numbers do.
//!
//! ```text
//! owners/EPOCH-CLUSTER                      a cluster's claim to the prefix
//! probes/DATA_ID                            written by a drone to show that it can write
//! keys/NAME-HASH/EPOCH-TOKEN-SEQUENCE       the manifest of a save
//! keys/NAME-HASH/EPOCH-TOKEN-SEQUENCE.PART  a pack of that save, counted from 1
//! ```
//!
//! `NAME` is the start of the key's name, for people. `HASH` identifies the key: it is the first 128 bits, in hex, of the BLAKE3
//! hash of the namespace's length (8 bytes, little-endian), the namespace and the name.
//!
//! Only plain PUT, GET, HEAD, DELETE and listings are used, since S3 servers differ in conditional writes, multipart uploads
//! and bulk deletion.

use crate::error::{FilesError, Result};
use crate::http;
use bytes::Bytes;
use holdfast_types::files::{Generation, SaveId};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore, ObjectStoreExt, PutPayload};
use parking_lot::Mutex;
use reqwest::Url;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, fs};
use tokio::sync::watch;

pub(crate) const OWNERS: &str = "owners";
pub(crate) const PROBES: &str = "probes";
const KEYS: &str = "keys";
/// The most that one read returns. No object that Holdfast writes is larger.
const READ_BYTES_MAX: u64 = 256 << 20;
/// The longest request to a `file://` store, whose file system may hang.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(60);
const READABLE_NAME_CHARS_MAX: usize = 24;
/// Messages go into the Raft log, which bounds their size.
const MESSAGE_BYTES_MAX: usize = 250;

/// What a [`Store`] and its clones have done since it was opened. A request's retries and pages are not counted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stats {
    pub requests: u64,
    pub failed_requests: u64,
    pub uploaded_bytes: u64,
    pub downloaded_bytes: u64,
}

/// A prefix in a bucket, or a directory, that holds the saves of many keys.
#[derive(Clone)]
pub struct Store {
    url: Arc<str>,
    objects: Arc<dyn ObjectStore>,
    prefix: Path,
    /// The directory of a `file://` store.
    root: Option<PathBuf>,
    stats: Arc<Mutex<Stats>>,
    /// Each request in flight holds a receiver.
    waiting: watch::Sender<()>,
}

/// Shows only the URL, because the S3 client holds credentials.
impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}

impl Store {
    /// Opens `s3://BUCKET/PREFIX` with the `AWS_*` variables of this process, or `file:///PATH`. It does not contact the store.
    pub fn open(url: &str) -> Result<Self> {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
        Self::open_with(url, variables)
    }

    /// Like [`Self::open`], with these variables in place of the environment.
    pub fn open_with(url: &str, variables: impl IntoIterator<Item = (String, String)>) -> Result<Self> {
        // The message does not repeat the URL, which may hold a password.
        let invalid = || {
            let forms = "s3://BUCKET/PREFIX or file:///PATH, without credentials, port or query";
            FilesError::Invalid(format!("the URL of a files store must be {forms}"))
        };
        let parsed = Url::parse(url).map_err(|_| invalid())?;
        let (bucket, path) = (parsed.host_str().unwrap_or(""), parsed.path().trim_end_matches('/'));
        if parsed.authority() != bucket || url.contains(['?', '#']) {
            return Err(invalid());
        }
        let prefix = Path::from_url_path(path).map_err(|_| invalid())?;
        let (objects, root): (Arc<dyn ObjectStore>, _) = if parsed.scheme() == "s3" && !bucket.is_empty() {
            (Arc::new(http::s3_client(bucket, variables)?), None)
        } else if url.starts_with("file:///") && !path.is_empty() {
            (Arc::new(LocalFileSystem::new().with_fsync(true)), Some(format!("/{prefix}").into()))
        } else {
            return Err(invalid());
        };
        let url = format!("{}://{bucket}{path}", parsed.scheme()).into();
        Ok(Self { url, objects, prefix, root, stats: Arc::default(), waiting: watch::Sender::new(()) })
    }

    /// The normalised URL, by which the cluster tells stores apart.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The directory of a `file://` store.
    pub fn directory(&self) -> Option<&std::path::Path> {
        self.root.as_deref()
    }

    pub fn stats(&self) -> Stats {
        *self.stats.lock()
    }

    /// Whether a request is in flight. Each ends by a timeout of its own, and shows no [`crate::Progress`] until then.
    pub fn is_busy(&self) -> bool {
        self.waiting.receiver_count() > 0
    }

    /// The part of the store that belongs to one key.
    pub fn key(&self, namespace: &str, name: &str) -> KeyStore {
        let length = (namespace.len() as u64).to_le_bytes();
        let hash = blake3::hash(&[&length, namespace.as_bytes(), name.as_bytes()].concat()).to_hex();
        let safe = name.chars().map(|c| if c.is_ascii_alphanumeric() || c == '-' { c } else { '_' });
        let readable: String = safe.take(READABLE_NAME_CHARS_MAX).collect();
        let folder = format!("{KEYS}/{readable}-{}", &hash[..32]);
        KeyStore { store: self.clone(), namespace: namespace.into(), name: name.into(), folder }
    }

    /// Creates the directory of a `file://` store. Its folders are private too, since the operator may have made the directory.
    pub(crate) async fn create(&self) -> Result<()> {
        let Some(root) = self.root.clone() else { return Ok(()) };
        self.blocking(move || {
            let parent = root.parent().unwrap_or(&root);
            fs::create_dir_all(parent)?;
            for folder in [KEYS, PROBES, OWNERS] {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(root.join(folder))?;
            }
            fs::File::open(&root)?.sync_all()?;
            fs::File::open(parent)?.sync_all()
        })
        .await
    }

    /// Fails if a `file://` store was never claimed. Its directory alone proves nothing: it may be an empty mount point.
    pub(crate) async fn require_root(&self) -> Result<()> {
        let Some(owners) = self.root.as_ref().map(|root| root.join(OWNERS)) else { return Ok(()) };
        if self.blocking(move || owners.try_exists()).await? {
            return Ok(());
        }
        Err(self.error("no such store (is its file system mounted?)"))
    }

    pub(crate) async fn write(&self, name: &str, payload: PutPayload) -> Result<()> {
        let bytes = payload.content_length() as u64;
        self.counted(async {
            self.require_root().await?;
            self.objects.put(&self.path(name)?, payload).await.map_err(|error| self.failure(&error))
        })
        .await?;
        self.stats.lock().uploaded_bytes += bytes;
        Ok(())
    }

    async fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes> {
        let path = self.path(name)?;
        let error = match self.objects.get_opts(&path, GetOptions::new().with_range(range.clone())).await {
            Ok(found) if found.range.end - found.range.start > READ_BYTES_MAX => {
                return Err(FilesError::Damaged(format!("the object {name} is larger than any save's")));
            }
            Ok(found) => return found.bytes().await.map_err(|error| self.failure(&error)),
            Err(error) => error,
        };
        if http::is_missing_object(&error) {
            self.require_root().await?;
            return Err(FilesError::Damaged(format!("the object {name} is missing")));
        }
        // Stores cut a range that ends past the object, but refuse one that also starts there.
        if let Some(range) = range.filter(|_| http::may_be_about_range(&error))
            && self
                .objects
                .head(&path)
                .await
                .is_ok_and(|object| object.size <= range.start || range.is_empty())
        {
            return Ok(Bytes::new());
        }
        Err(self.failure(&error))
    }

    /// The names and sizes of the objects directly in a folder. A missing directory counts as empty.
    pub(crate) async fn list(&self, folder: &str) -> Result<Vec<(String, u64)>> {
        self.counted(async {
            if let Some(directory) = self.root.as_ref().map(|root| root.join(folder)) {
                return self.blocking(move || list_directory(&directory)).await;
            }
            let listing = self.objects.list_with_delimiter(Some(&self.path(folder)?)).await;
            let objects = listing.map_err(|error| self.failure(&error))?.objects;
            Ok(objects.iter().filter_map(|it| Some((it.location.filename()?.to_owned(), it.size))).collect())
        })
        .await
    }

    fn path(&self, name: &str) -> Result<Path> {
        Path::parse(format!("{}/{name}", self.prefix)).map_err(|error| FilesError::Invalid(error.to_string()))
    }

    async fn counted<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.stats.lock().requests += 1;
        let _waiting = self.waiting.subscribe();
        // S3's client has its own timeouts, which allow for a slow link.
        let limit = if self.root.is_some() { DIRECTORY_TIMEOUT } else { Duration::MAX };
        let result = tokio::time::timeout(limit, request).await;
        let result = result.unwrap_or_else(|_| Err(self.error(&format!("no response for {limit:?}"))));
        result.inspect_err(|_| self.stats.lock().failed_requests += 1)
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let result = tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(error.into()));
        result.map_err(|error| self.failure(&error))
    }

    fn failure(&self, error: &(dyn std::error::Error + 'static)) -> FilesError {
        self.error(&http::cause(error))
    }

    fn error(&self, cause: &str) -> FilesError {
        let mut message = format!("{cause}, at {}", self.url).replace(char::is_control, " ");
        message.truncate(message.floor_char_boundary(MESSAGE_BYTES_MAX));
        FilesError::Store(message)
    }
}

/// `object_store` omits the files that it cannot stat, which would make an IO error look like a shorter listing.
fn list_directory(directory: &std::path::Path) -> io::Result<Vec<(String, u64)>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry?;
        match fs::metadata(entry.path()) {
            Ok(file) if file.is_file() => {
                files.push((entry.file_name().to_string_lossy().into(), file.len()))
            }
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(files)
}

/// One object of a key. Part 0 is the manifest, which may also hold blocks that later saves refer to. The others are packs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ObjectName {
    pub save: SaveId,
    pub part: u32,
}

impl ObjectName {
    /// Accepts only the spelling that Holdfast writes.
    fn parse(text: &str) -> Option<Self> {
        let (save, part) = text.split_once('.').unwrap_or((text, "0"));
        Some(Self { save: save.parse().ok()?, part: part.parse().ok()? }).filter(|it| it.to_string() == text)
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SaveId { generation: Generation { epoch, token }, sequence } = self.save;
        write!(f, "{epoch:020}-{token:020}-{sequence:020}")?;
        if self.part == 0 { Ok(()) } else { write!(f, ".{}", self.part) }
    }
}

/// The saves of one key. Dropping one of its futures cancels the operation, which then begins no further request.
#[derive(Debug, Clone)]
pub struct KeyStore {
    pub(crate) store: Store,
    namespace: String,
    name: String,
    folder: String,
}

impl KeyStore {
    /// The key's namespace and name.
    pub(crate) fn names(&self) -> (&str, &str) {
        (&self.namespace, &self.name)
    }

    pub(crate) async fn put(&self, object: ObjectName, pieces: Vec<Bytes>) -> Result<()> {
        self.store.write(&format!("{}/{object}", self.folder), PutPayload::from_iter(pieces)).await
    }

    /// Reads an object, or as much of the range as it has. A missing object is [`FilesError::Damaged`].
    pub(crate) async fn get(&self, object: ObjectName, range: Option<Range<u64>>) -> Result<Bytes> {
        let bytes = self.store.counted(self.store.read(&format!("{}/{object}", self.folder), range)).await?;
        self.store.stats.lock().downloaded_bytes += bytes.len() as u64;
        Ok(bytes)
    }

    /// The key's objects and their sizes, in ascending order. Names that Holdfast does not write are ignored.
    pub(crate) async fn list(&self) -> Result<Vec<(ObjectName, u64)>> {
        let names = self.store.list(&self.folder).await?;
        self.store.require_root().await?;
        let mut objects: Vec<_> =
            names.iter().filter_map(|(name, size)| Some((ObjectName::parse(name)?, *size))).collect();
        objects.sort_unstable();
        Ok(objects)
    }

    /// Returns `None` if the object is missing.
    pub(crate) async fn size(&self, object: ObjectName) -> Result<Option<u64>> {
        let (store, name) = (&self.store, format!("{}/{object}", self.folder));
        let request = async {
            // The response to a HEAD has no body, which alone tells a missing object from a missing bucket.
            match store.objects.get_opts(&store.path(&name)?, GetOptions::new().with_range(Some(0..1))).await
            {
                Err(error) if http::is_missing_object(&error) => store.require_root().await.map(|()| None),
                Ok(found) => {
                    let size = found.meta.size;
                    // Otherwise the connection could not be used again.
                    found.bytes().await.map(|_| Some(size)).map_err(|error| store.failure(&error))
                }
                Err(error) => match store.objects.head(&store.path(&name)?).await {
                    Ok(empty) if empty.size == 0 => Ok(Some(0)),
                    _ => Err(store.failure(&error)),
                },
            }
        };
        store.counted(request).await
    }

    /// Succeeds if the object is already gone.
    pub(crate) async fn delete(&self, object: ObjectName) -> Result<()> {
        let (store, name) = (&self.store, format!("{}/{object}", self.folder));
        let request = async {
            match store.objects.delete(&store.path(&name)?).await {
                Err(error) if http::is_missing_object(&error) => store.require_root().await,
                result => result.map_err(|error| store.failure(&error)),
            }
        };
        store.counted(request).await
    }
}
