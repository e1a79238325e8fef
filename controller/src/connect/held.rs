//! A connect to a held key, the most frequent request. It reads the key and its backend once.

use super::Plan;
use crate::app::{App, Consistency};
use crate::error::Failure;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use holdfast_keys::KeyReads;
use holdfast_raft_store::ReadPoint;
use holdfast_state::backends::{BackendReads, BackendRecord};
use std::sync::OnceLock;

pub(super) struct FoundBackend {
    pub(super) backend_id: String,
    pub(super) backend: BackendRecord,
}

/// A state read that a batch of connects shares. It is linearizable, since it starts after all have arrived.
#[derive(Default)]
pub struct SharedRead(OnceLock<Shared<BoxFuture<'static, Result<ReadPoint, Failure>>>>);

impl SharedRead {
    fn has_begun(&self) -> bool {
        self.0.get().is_some()
    }
}

/// Reads the state linearizably, sharing the read with the other connects of a batch.
pub(super) async fn read(app: &App, shared: Option<&SharedRead>) -> Result<ReadPoint, Failure> {
    let Some(SharedRead(shared)) = shared else { return app.read(Consistency::Linearizable).await };
    let begin = || {
        let app = app.clone();
        async move { app.read(Consistency::Linearizable).await }.boxed().shared()
    };
    shared.get_or_init(begin).clone().await
}

/// Reads linearizably, or returns `None` if the key looks free locally and the caller should just acquire it.
pub(super) async fn read_unless_free(
    app: &App,
    plan: &Plan,
    shared: Option<&SharedRead>,
) -> Result<Option<ReadPoint>, Failure> {
    let local = app.store.local();
    let is_free = plan.spawn.is_some()
        // Skip the local lookup if this connect's batch has begun a linearizable read: sharing it is cheaper.
        && !shared.is_some_and(SharedRead::has_begun)
        && !local.view.has_key_row(plan.key.as_name())?
        // If the key is backing off after failed starts, only read, so that retries add no log entries.
        && local.view.backoff_refusal(&plan.key, local.now_ms)?.is_none();
    if is_free { Ok(None) } else { read(app, shared).await.map(Some) }
}

/// Returns the key's backend, or `None` if the key is free. Fails if the holder does not match the request.
pub(super) fn find(plan: &Plan, point: &ReadPoint) -> Result<Option<FoundBackend>, Failure> {
    let template = plan.template.as_ref().map(|template| template.name.as_str());
    let found = point.view.backend_for(&plan.key, template, point.now_ms)?;
    Ok(found.map(|(backend_id, backend)| FoundBackend { backend_id, backend }))
}
