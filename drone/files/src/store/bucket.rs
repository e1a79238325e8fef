//! The store implementation for a prefix in an S3 bucket, or for a directory.
//!
//! Uses only plain PUT, GET, HEAD, DELETE and listings: S3 servers differ in conditional writes, multipart
//! uploads and bulk deletion.

use crate::store::error::{FilesError, Result};
use crate::store::http;
use crate::store::link::{Link, Turn};
use crate::store::objects::{Folder, KEYS, Objects, READ_BYTES_MAX};
use crate::store::traffic::Payload;
use async_trait::async_trait;
use bytes::Bytes;
use object_store::aws::AmazonS3;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{Extensions, GetOptions, ObjectStore, ObjectStoreExt, PutOptions, PutPayload};
use reqwest::Url;
use std::fs;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) struct Bucket {
    pub url: String,
    pub root: Option<PathBuf>,
    objects: Box<dyn ObjectStore>,
    /// The client that adds a checksum header to PUTs. Used only if the server demands it, as some reject it.
    checksummed: Option<AmazonS3>,
    requires_checksum: AtomicBool,
    prefix: Path,
    link: Arc<Link>,
}

impl Bucket {
    pub fn open(url: &str, variables: impl IntoIterator<Item = (String, String)>) -> Result<Self> {
        // The message does not repeat the URL, which may hold a password.
        let invalid = || {
            let forms = "cluster://, s3://BUCKET/PREFIX or file:///PATH, without credentials, port or query";
            FilesError::Invalid(format!("the URL of a files store must be {forms}"))
        };
        let parsed = Url::parse(url).map_err(|_| invalid())?;
        let (bucket, path) = (parsed.host_str().unwrap_or(""), parsed.path().trim_end_matches('/'));
        if parsed.authority() != bucket || url.contains(['?', '#']) {
            return Err(invalid());
        }
        let prefix = Path::from_url_path(path).map_err(|_| invalid())?;
        let link = Arc::new(Link::default());
        let (objects, checksummed, root): (Box<dyn ObjectStore>, _, _) =
            if parsed.scheme() == "s3" && !bucket.is_empty() {
                let (plain, checksummed) = http::s3_clients(bucket, variables, link.clone())?;
                (Box::new(plain), Some(checksummed), None)
            } else if url.starts_with("file:///") && !path.is_empty() {
                (Box::new(LocalFileSystem::new().with_fsync(true)), None, Some(format!("/{prefix}").into()))
            } else {
                return Err(invalid());
            };
        Ok(Self {
            url: format!("{}://{bucket}{path}", parsed.scheme()),
            root,
            objects,
            checksummed,
            requires_checksum: AtomicBool::new(false),
            prefix,
            link,
        })
    }

    /// Creates a `file://` store. Each folder gets mode 0700, since an existing root may be world-readable.
    pub async fn create(&self) -> Result<()> {
        let Some(root) = self.root.clone() else { return Ok(()) };
        blocking(move || {
            let parent = root.parent().unwrap_or(&root);
            fs::create_dir_all(parent)?;
            for folder in [KEYS, &Folder::Probes.path(), &Folder::Owners.path()] {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(root.join(folder))?;
            }
            fs::File::open(&root)?.sync_all()?;
            fs::File::open(parent)?.sync_all()
        })
        .await
    }

    /// Fails if a `file://` store has no `owners` folder, as when its file system is not mounted.
    pub async fn require_root(&self) -> Result<()> {
        let Some(owners) = self.root.as_ref().map(|root| root.join(Folder::Owners.path())) else {
            return Ok(());
        };
        if blocking(move || owners.try_exists()).await? {
            return Ok(());
        }
        Err(FilesError::Store("no such store (is its file system mounted?)".into()))
    }

    pub async fn key_folders(&self) -> Result<Vec<String>> {
        self.require_root().await?;
        let listing = self.objects.list_with_delimiter(Some(&self.path(KEYS)?)).await;
        let folders = listing.map_err(|error| failure(&error))?.common_prefixes;
        Ok(folders.iter().filter_map(|it| Some(format!("{KEYS}/{}", it.filename()?))).collect())
    }

    pub async fn read(&self, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        let path = self.path(name)?;
        let object = path.filename().unwrap_or_default();
        let (turn, extensions) = self.turn(Payload::of_read(object, range.as_ref())).await;
        let options = GetOptions::new().with_range(range.clone()).with_extensions(extensions);
        let error = match self.objects.get_opts(&path, options).await {
            Ok(found) if found.range.end - found.range.start > READ_BYTES_MAX => {
                return Err(FilesError::Damaged(format!("the object {name} is larger than any save's")));
            }
            Ok(found) => {
                let bytes = found.bytes().await.map_err(|error| failure(&error))?;
                turn.note_success(bytes.len());
                return Ok(Some(bytes));
            }
            Err(error) => error,
        };
        if http::is_missing_object(&error) {
            return self.require_root().await.map(|()| None);
        }
        // Stores truncate a range that ends past the object, but reject a range that starts past it.
        if let Some(range) = range
            && http::may_be_about_range(&error)
            && self
                .objects
                .head(&path)
                .await
                .is_ok_and(|object| object.size <= range.start || range.is_empty())
        {
            return Ok(Some(Bytes::new()));
        }
        Err(failure(&error))
    }

    /// Lists the names and sizes of the objects in `folder`. A missing directory counts as empty.
    pub async fn list_path(&self, folder: &str) -> Result<Vec<(String, u64)>> {
        if let Some(directory) = self.root.as_ref().map(|root| root.join(folder)) {
            return blocking(move || list_directory(&directory)).await;
        }
        let listing = self.objects.list_with_delimiter(Some(&self.path(folder)?)).await;
        let objects = listing.map_err(|error| failure(&error))?.objects;
        Ok(objects.iter().filter_map(|it| Some((it.location.filename()?.to_owned(), it.size))).collect())
    }

    /// Waits until the link to the store has capacity for a request, and returns the permit, a [`Turn`]. The
    /// returned request extensions carry the same permit to the HTTP transport.
    async fn turn(&self, payload: Payload) -> (Arc<Turn>, Extensions) {
        // Treat a `file://` store's transfers as small, so that they skip the queue. The limit on concurrent
        // transfers adapts to their progress, which these transfers do not report.
        let payload = if self.root.is_some() { Payload::Small } else { payload };
        let turn = Arc::new(self.link.turn(payload).await);
        let mut extensions = Extensions::new();
        extensions.insert(turn.clone());
        (turn, extensions)
    }

    fn path(&self, name: &str) -> Result<Path> {
        Path::parse(format!("{}/{name}", self.prefix)).map_err(|error| FilesError::Invalid(error.to_string()))
    }

    fn path_in(&self, folder: &Folder, name: &str) -> Result<Path> {
        self.path(&format!("{}/{name}", folder.path()))
    }
}

#[async_trait]
impl Objects for Bucket {
    async fn put(&self, folder: &Folder, name: &str, pieces: Vec<Bytes>) -> Result<()> {
        self.require_root().await?;
        let path = self.path_in(folder, name)?;
        let payload = PutPayload::from_iter(pieces);
        let bytes = payload.content_length();
        let (turn, extensions) = self.turn(Payload::Upload(bytes as u64)).await;
        let options = PutOptions { extensions, ..PutOptions::default() };
        let put = match &self.checksummed {
            None => self.objects.put_opts(&path, payload, options).await,
            Some(checksummed) if self.requires_checksum.load(Ordering::Relaxed) => {
                checksummed.put_opts(&path, payload, options).await
            }
            Some(checksummed) => match self.objects.put_opts(&path, payload.clone(), options.clone()).await {
                Err(error) if http::requires_checksum(&error) => {
                    let put = checksummed.put_opts(&path, payload, options).await;
                    put.inspect(|_| self.requires_checksum.store(true, Ordering::Relaxed))
                }
                put => put,
            },
        };
        put.map(|_| turn.note_success(bytes)).map_err(|error| failure(&error))
    }

    async fn get(&self, folder: &Folder, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        self.read(&format!("{}/{name}", folder.path()), range).await
    }

    async fn size(&self, folder: &Folder, name: &str) -> Result<Option<u64>> {
        let path = self.path_in(folder, name)?;
        // Use GET, not HEAD: only the error's body distinguishes a missing object from a missing bucket.
        match self.objects.get_opts(&path, GetOptions::new().with_range(Some(0..1))).await {
            Err(error) if http::is_missing_object(&error) => self.require_root().await.map(|()| None),
            Ok(found) => {
                let size = found.meta.size;
                // Drain the body, so that the connection can be reused.
                found.bytes().await.map(|_| Some(size)).map_err(|error| failure(&error))
            }
            Err(error) => match self.objects.head(&path).await {
                Ok(empty) if empty.size == 0 => Ok(Some(0)),
                _ => Err(failure(&error)),
            },
        }
    }

    async fn list(&self, folder: &Folder) -> Result<Vec<(String, u64)>> {
        let listing = self.list_path(&folder.path()).await?;
        // Fail if the store does not exist, except when listing its owners: a new store just has none.
        if *folder != Folder::Owners {
            self.require_root().await?;
        }
        Ok(listing)
    }

    async fn delete(&self, folder: &Folder, name: &str) -> Result<()> {
        match self.objects.delete(&self.path_in(folder, name)?).await {
            Err(error) if http::is_missing_object(&error) => self.require_root().await,
            result => result.map_err(|error| failure(&error)),
        }
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T> {
    let result = tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(error.into()));
    result.map_err(|error| failure(&error))
}

fn failure(error: &(dyn std::error::Error + 'static)) -> FilesError {
    let cause = http::cause(error);
    if http::is_transient(error) { FilesError::Transient(cause) } else { FilesError::Store(cause) }
}

/// Returns the names and sizes of the files in `directory`, or nothing if it is missing. Blocks.
/// `object_store` is unsuitable: it would hide IO errors by omitting files that it cannot stat.
pub fn list_directory(directory: &std::path::Path) -> io::Result<Vec<(String, u64)>> {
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
