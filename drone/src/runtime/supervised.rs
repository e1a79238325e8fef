//! Wraps a runtime so that a backend whose task panics is killed instead of being renewed forever.

use super::command::{CommandStreams, RunningCommand};
use super::watcher::tell;
use super::{BackendSpec, Runtime};
use crate::inherited::adopt::Link;
use crate::logs::output_reader::Output;
use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_agent::{Desired, Left, Observation};
use holdfast_api::exec::ExecRequest;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tracing::error;

/// Pause between attempts to kill the backend of a panicked task.
const KILL_RETRY_PAUSE: Duration = Duration::from_secs(1);

pub struct Supervised {
    inner: Arc<dyn Runtime>,
}

impl Supervised {
    pub fn new(inner: Arc<dyn Runtime>) -> Self {
        Self { inner }
    }

    /// Runs a backend's task. If it panics, kills the backend with [`Runtime::kill_leftovers`] and reports that.
    fn supervise(
        &self,
        id: String,
        observations: mpsc::Sender<Observation>,
        task: impl FnOnce(&dyn Runtime) -> BoxFuture<'static, ()> + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        let inner = Arc::clone(&self.inner);
        Box::pin(async move {
            if survives(async { task(inner.as_ref()).await }).await.is_some() {
                return;
            }
            error!(backend = id, "the supervisor task panicked: killing the backend");
            let left = loop {
                match survives(async { inner.kill_leftovers(id.clone()).await }).await {
                    Some(left) => break left,
                    None => sleep(KILL_RETRY_PAUSE).await,
                }
            };
            tell(
                &observations,
                Observation::Failed("the drone's task that watched it has failed".to_owned()),
            )
            .await;
            tell(&observations, left.into()).await;
        })
    }
}

/// Returns the future's output, or `None` if it panics. Its state is then dropped and never reused.
async fn survives<T>(future: impl Future<Output = T>) -> Option<T> {
    AssertUnwindSafe(future).catch_unwind().await.ok()
}

impl Runtime for Supervised {
    fn run(
        &self,
        spec: BackendSpec,
        desired: watch::Receiver<Desired>,
        observations: mpsc::Sender<Observation>,
    ) -> BoxFuture<'static, ()> {
        let id = spec.id.clone();
        let of_task = observations.clone();
        self.supervise(id, observations, move |runtime| runtime.run(spec, desired, of_task))
    }

    fn adopt(
        &self,
        id: String,
        link: Link,
        desired: watch::Receiver<Desired>,
        observations: mpsc::Sender<Observation>,
    ) -> BoxFuture<'static, ()> {
        let of_task = observations.clone();
        self.supervise(id.clone(), observations, move |runtime| runtime.adopt(id, link, desired, of_task))
    }

    fn contains(&self) -> bool {
        self.inner.contains()
    }

    fn ping(&self) -> BoxFuture<'static, std::io::Result<()>> {
        self.inner.ping()
    }

    fn output(&self, backend: &str, lines: usize, follow: bool) -> Output {
        self.inner.output(backend, lines, follow)
    }

    fn exec(
        &self,
        backend: &str,
        request: ExecRequest,
        streams: CommandStreams,
    ) -> BoxFuture<'static, std::io::Result<RunningCommand>> {
        self.inner.exec(backend, request, streams)
    }

    fn kill_leftovers(&self, id: String) -> BoxFuture<'static, Left> {
        self.inner.kill_leftovers(id)
    }
}
