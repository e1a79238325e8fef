//! An S3 server for tests, behind a front that injects faults.
//!
//! The server is `s3s-fs` in a temporary directory. If `HOLDFAST_TEST_S3` names an endpoint, it is that server instead, with
//! `HOLDFAST_TEST_S3_BUCKET`, `_KEY`, `_SECRET` and `_REGION`; `make test-stores` sets them. Each [`S3`] has a prefix of its own.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod front;
mod upstream;

pub use front::{Fault, Requests};

use front::Front;
use futures::TryStreamExt;
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use tokio::runtime::Handle;
use upstream::Upstream;

/// Runs on its own thread until it is dropped, so a test may block.
pub struct S3 {
    front: Arc<Front>,
    address: SocketAddr,
    prefix: String,
    /// Bypasses the front.
    direct: AmazonS3,
    runtime: Handle,
    /// Dropping the sender ends the thread.
    server: Option<(front::Commands, JoinHandle<()>)>,
}

impl S3 {
    /// Starts on a free port of 127.0.0.1.
    pub async fn start() -> Self {
        Self::start_at(([127, 0, 0, 1], 0).into()).await
    }

    pub async fn start_at(address: SocketAddr) -> Self {
        let front = Arc::new(Front::new(Upstream::from_environment()));
        let port = front::bind(address);
        let address = port.local_addr().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (commands, received) = tokio::sync::mpsc::unbounded_channel();
        let (handle, served) = (runtime.handle().clone(), front.clone().serve(port, received));
        let s3 = Self {
            direct: Upstream::client(&front.upstream),
            front,
            address,
            prefix: format!("{:08x}", rand::random::<u32>()),
            runtime: handle,
            server: Some((commands, std::thread::spawn(move || runtime.block_on(served)))),
        };
        s3.set_fault(None);
        s3
    }

    /// `s3://BUCKET/PREFIX`.
    pub fn url(&self) -> String {
        format!("s3://{}/{}", self.front.upstream.bucket, self.prefix)
    }

    /// The `AWS_*` variables that lead a client to the front.
    pub fn variables(&self) -> Vec<(String, String)> {
        let upstream = &self.front.upstream;
        let variables = [
            ("AWS_ENDPOINT", format!("http://{}", self.address)),
            ("AWS_ALLOW_HTTP", "true".to_owned()),
            ("AWS_REGION", upstream.region.clone()),
            ("AWS_ACCESS_KEY_ID", upstream.key.clone()),
            ("AWS_SECRET_ACCESS_KEY", upstream.secret.clone()),
        ];
        variables.map(|(name, value)| (name.to_owned(), value)).into()
    }

    /// The fault is in force when this returns.
    pub fn set_fault(&self, fault: Option<Fault>) {
        let (done, is_done) = mpsc::channel();
        self.server.as_ref().unwrap().0.send((fault, done)).unwrap();
        is_done.recv().expect("the test's S3 server has panicked");
    }

    /// The requests that a fault holds. A released one counts until the server has handled it.
    pub fn held(&self) -> usize {
        self.front.held.load(Ordering::SeqCst)
    }

    /// The requests that have reached the front.
    pub fn requests(&self) -> u64 {
        self.front.requests.load(Ordering::SeqCst)
    }

    /// The same by kind, since the last call.
    pub fn take_requests(&self) -> Requests {
        std::mem::take(&mut self.front.counts.lock().unwrap())
    }

    /// The size of those requests' bodies together.
    pub fn uploaded_bytes(&self) -> u64 {
        self.front.uploaded_bytes.load(Ordering::SeqCst)
    }

    /// The names and sizes of all objects below the prefix, sorted. This and the following methods bypass faults and counters.
    pub async fn objects(&self) -> Vec<(String, u64)> {
        let listing = self.directly("", |s3, path| s3.list(Some(&path)).try_collect::<Vec<_>>()).await;
        let name = |path: &Path| path.as_ref()[self.prefix.len() + 1..].to_owned();
        let mut objects: Vec<_> =
            listing.iter().map(|object| (name(&object.location), object.size)).collect();
        objects.sort();
        objects
    }

    pub async fn get(&self, name: impl AsRef<str>) -> Vec<u8> {
        self.directly(name.as_ref(), |s3, path| async move { s3.get(&path).await?.bytes().await })
            .await
            .into()
    }

    pub async fn put(&self, name: impl AsRef<str>, bytes: Vec<u8>) {
        self.directly(name.as_ref(), |s3, path| async move { s3.put(&path, bytes.into()).await }).await;
    }

    pub async fn delete(&self, name: impl AsRef<str>) {
        self.directly(name.as_ref(), |s3, path| async move { s3.delete(&path).await }).await;
    }

    /// Runs on the server's runtime, because pooled connections belong to the runtime that opened them.
    async fn directly<T, F>(&self, name: &str, request: impl FnOnce(AmazonS3, Path) -> F) -> T
    where
        T: Send + 'static,
        F: Future<Output = object_store::Result<T>> + Send + 'static,
    {
        let path = Path::parse(format!("{}/{name}", self.prefix)).unwrap();
        self.runtime.spawn(request(self.direct.clone(), path)).await.unwrap().unwrap()
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        if let Some((commands, thread)) = self.server.take() {
            drop(commands);
            // A panic of the thread has been printed, and has failed the test's requests.
            let _ = thread.join();
        }
    }
}
