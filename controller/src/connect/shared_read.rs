//! One linearizable read for all connects of a batch.

use crate::app::{App, Consistency};
use crate::error::Failure;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use holdfast_raft_store::ReadPoint;
use std::sync::OnceLock;

/// A state read that a batch of connects shares. It is linearizable, since it starts after all have arrived.
#[derive(Default)]
pub struct SharedRead(OnceLock<Shared<BoxFuture<'static, Result<ReadPoint, Failure>>>>);

impl SharedRead {
    pub(super) fn has_begun(&self) -> bool {
        self.0.get().is_some()
    }
}

pub(super) async fn read(app: &App, shared: Option<&SharedRead>) -> Result<ReadPoint, Failure> {
    let Some(SharedRead(shared)) = shared else { return app.read(Consistency::Linearizable).await };
    let begin = || {
        let app = app.clone();
        async move { app.read(Consistency::Linearizable).await }.boxed().shared()
    };
    shared.get_or_init(begin).clone().await
}
