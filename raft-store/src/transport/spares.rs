//! One idle append connection per voter. A new leader can't afford up to three round trips to open one.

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
    /// Without the connections that the peer has closed: it sends nothing unless it is asked.
    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, (Member, Frames)>> {
        let mut spares = self.0.lock();
        spares.retain(|_, (_, frames)| frames.next().now_or_never().is_none());
        spares
    }

    /// The idle connection to that member, or else a new one.
    pub async fn take(&self, endpoint: &Endpoint, target: u64, node: &Member) -> Result<Frames, String> {
        let spare = self.open().remove(&target).filter(|(to, _)| to == node);
        match spare {
            Some((_, frames)) => Ok(frames),
            None => Ok(connect(endpoint, target, node, Mode::Append).await?.frames),
        }
    }

    /// Keeps a connection on which every request has succeeded.
    pub fn put(&self, target: u64, node: Member, frames: Frames) {
        self.open().insert(target, (node, frames));
    }

    /// Keeps one for each of these members, and no others.
    pub async fn keep(&self, endpoint: &Endpoint, members: BTreeMap<u64, Member>) {
        self.open().retain(|id, (node, _)| members.get(id) == Some(node));
        let lacking = members.into_iter().filter(|(id, _)| !self.open().contains_key(id));
        let dials = lacking.map(|(id, node)| async move {
            // The pulses show what keeps a member from being reached.
            if let Ok(connection) = connect(endpoint, id, &node, Mode::Append).await {
                self.put(id, node, connection.frames);
            }
        });
        futures::future::join_all(dials).await;
    }
}
