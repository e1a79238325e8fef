//! Wraps a runtime so that a backend whose task panics is killed instead of being renewed forever.

use super::agent_link::AgentLink;
use super::{BackendSpec, Runner};
use crate::inherited::adopt::Link;
use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_agent::{Left, Observation};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tracing::error;

const KILL_RETRY_PAUSE: Duration = Duration::from_secs(1);

pub struct Supervised {
    inner: Arc<dyn Runner>,
}

impl Supervised {
    pub fn new(inner: Arc<dyn Runner>) -> Self {
        Self { inner }
    }

    /// Runs a backend's task. If it panics, kills the backend's processes and reports its end.
    fn supervise(
        &self,
        id: String,
        agent: AgentLink,
        task: impl FnOnce(&dyn Runner) -> BoxFuture<'static, ()> + Send + 'static,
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
            agent.tell(Observation::Failed("the drone's task that watched it has failed".to_owned())).await;
            agent.tell(left.into()).await;
        })
    }
}

/// Returns the future's output, or `None` if it panics. Its state is then dropped and never reused.
async fn survives<T>(future: impl Future<Output = T>) -> Option<T> {
    AssertUnwindSafe(future).catch_unwind().await.ok()
}

impl Runner for Supervised {
    fn run(&self, spec: BackendSpec, agent: AgentLink) -> BoxFuture<'static, ()> {
        self.supervise(spec.id.clone(), agent.clone(), move |runner| runner.run(spec, agent))
    }

    fn adopt(&self, id: String, link: Link, agent: AgentLink) -> BoxFuture<'static, ()> {
        self.supervise(id.clone(), agent.clone(), move |runner| runner.adopt(id, link, agent))
    }

    fn kill_leftovers(&self, id: String) -> BoxFuture<'static, Left> {
        self.inner.kill_leftovers(id)
    }
}
