//! A pool of one idle replication connection per voter, so that a new leader saves up to three round trips.

use super::client::connect;
use super::endpoint::Endpoint;
use super::frames::Frames;
use super::wire::Mode;
use crate::raft::types::Member;
use futures::{FutureExt, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct Spares(Mutex<BTreeMap<u64, (Member, Frames)>>);

impl Spares {
    /// Locks the pool, and drops closed connections. An idle connection is readable only once it is closed.
    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, (Member, Frames)>> {
        let mut spares = self.0.lock();
        spares.retain(|_, (_, frames)| frames.next().now_or_never().is_none());
        spares
    }

    /// Takes the idle connection to `target`, or opens a new one.
    pub async fn take(&self, endpoint: &Endpoint, target: u64, node: &Member) -> Result<Frames, String> {
        let spare = self.open().remove(&target).filter(|(to, _)| to == node);
        match spare {
            Some((_, frames)) => Ok(frames),
            None => Ok(connect(endpoint, target, node, Mode::Append).await?.frames),
        }
    }

    /// Returns a connection to the pool. Every request on it must have succeeded.
    pub fn put(&self, target: u64, node: Member, frames: Frames) {
        self.open().insert(target, (node, frames));
    }

    /// Reconciles the pool, so that it has one connection to each of `members` and no others.
    pub async fn keep(&self, endpoint: &Endpoint, members: BTreeMap<u64, Member>) {
        self.open().retain(|id, (node, _)| members.get(id) == Some(node));
        let lacking = members.into_iter().filter(|(id, _)| !self.open().contains_key(id));
        let dials = lacking.map(|(id, node)| async move {
            // Ignore failures, which the failure detector reports anyway.
            if let Ok(connection) = connect(endpoint, id, &node, Mode::Append).await {
                self.put(id, node, connection.frames);
            }
        });
        futures::future::join_all(dials).await;
    }
}
