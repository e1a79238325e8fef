//! Assigns each lease of a client, for its lifetime, to a round: a set of locks that one request renews.

use super::renewer::Renewer;
use crate::background::{LeaseClass, LockRounds, RoundChange, RoundsOfClass, RunningRound};
use crate::client::Client;
use crate::lease_state::{Deadlines, LeaseId, LeaseSender};
use holdfast_api::limits::{BODY_BYTES_MAX, ROUND_LOCKS_MAX};
use holdfast_api::lock::HeldLock;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// Maximum renewal requests in flight for the locks of one ttl. A renewal that is running late may exceed it.
const SLOTS: usize = 6;
/// Each lock takes at least this many bytes of a renewal request's size budget, so that the budget also
/// limits the request to [`ROUND_LOCKS_MAX`] locks. 4 KiB of the body are reserved for the other fields.
const LOCK_BYTES_MIN: usize = (BODY_BYTES_MAX - 4096) / ROUND_LOCKS_MAX;
/// The size of a lock's JSON without its name.
const LOCK_FRAME_BYTES: usize = r#"{"name":"","token":18446744073709551615},"#.len();
/// How many groups of jointly renewed locks (rounds) a new lock tries to join before it starts a new one.
const SEARCHED_ROUNDS_MAX: usize = 8;

impl RunningRound {
    fn admit(&self, id: LeaseId, bytes: u32) -> Option<RoundMember> {
        let room = Arc::clone(&self.room).try_acquire_many_owned(bytes).ok()?;
        Some(RoundMember { id, changes: self.changes.upgrade()?, _room: Some(room) })
    }
}

/// A lease's membership in a group of locks that one request renews. Dropping it stops the renewals.
#[derive(Debug)]
pub(super) struct RoundMember {
    id: LeaseId,
    changes: mpsc::UnboundedSender<RoundChange>,
    _room: Option<OwnedSemaphorePermit>,
}

impl RoundMember {
    /// Stops renewing the lease. The returned sender keeps the renewal task alive for new leases to reuse.
    pub(super) fn leave(self) -> mpsc::UnboundedSender<RoundChange> {
        self.changes.clone()
    }
}

impl Drop for RoundMember {
    fn drop(&mut self) {
        // `send` fails only if the runtime has shut down.
        let _ = self.changes.send(RoundChange::Remove(self.id));
    }
}

pub(super) fn join(
    client: &Client,
    held: &HeldLock,
    ttl_ms: Option<u64>,
    deadlines: Deadlines,
    sender: LeaseSender,
) -> RoundMember {
    let window_ms = deadlines.soft_at_ms.saturating_sub(deadlines.renew_at_ms);
    let member = find_or_start(
        client,
        held,
        LeaseClass { cluster: client.cluster(), runtime: Handle::current().id(), ttl_ms, window_ms },
    );
    // Ignore a failed send: the runtime is then shutting down, and the lease is lost at its deadline.
    let _ = member.changes.send(RoundChange::Add { id: member.id, name: held.name.clone(), sender });
    member
}

fn find_or_start(client: &Client, held: &HeldLock, class: LeaseClass) -> RoundMember {
    let LockRounds { classes, next_serial } = &client.background.rounds;
    let id = LeaseId { token: held.token, serial: next_serial.fetch_add(1, Ordering::Relaxed) };
    let bytes = room_for(&held.name);
    let mut classes = classes.lock();
    let of_class = classes.entry(class.clone()).or_insert_with(|| RoundsOfClass {
        slots: Arc::new(Semaphore::new(SLOTS)),
        by_namespace: HashMap::new(),
    });
    let rounds = of_class.by_namespace.entry(held.namespace.clone()).or_default();
    for _ in 0..rounds.len().min(SEARCHED_ROUNDS_MAX) {
        if let Some(member) = rounds.front().and_then(|round| round.admit(id, bytes)) {
            return member;
        }
        rounds.rotate_left(1);
    }

    let (changes, receiver) = mpsc::unbounded_channel();
    let room = Arc::new(Semaphore::new(LOCK_BYTES_MIN * ROUND_LOCKS_MAX));
    rounds.push_front(RunningRound { changes: changes.downgrade(), room: Arc::clone(&room) });
    let member = RoundMember { id, changes, _room: Arc::clone(&room).try_acquire_many_owned(bytes).ok() };
    let renewer = Renewer::new(client, held.namespace.clone(), class.window_ms, Arc::clone(&of_class.slots));
    // Unlock `classes` before spawning, to avoid a deadlock: during a runtime shutdown, `spawn` drops the
    // task at once, and dropping its `ListedRound` locks `classes`.
    drop(classes);
    let listed = ListedRound { client: client.clone(), class, namespace: held.namespace.clone(), room };
    tokio::spawn(async move {
        renewer.run(receiver).await;
        drop(listed);
    });
    member
}

/// Returns the bytes that a lock takes in a renewal request. Names have no control characters, so JSON
/// escapes only quotes and backslashes.
fn room_for(name: &str) -> u32 {
    let bytes = LOCK_FRAME_BYTES + name.len() + name.matches(['"', '\\']).count();
    u32::try_from(bytes.max(LOCK_BYTES_MIN)).unwrap_or(u32::MAX)
}

/// Removes a renewal round from [`LockRounds`] when its task ends or is cancelled.
struct ListedRound {
    client: Client,
    class: LeaseClass,
    namespace: String,
    room: Arc<Semaphore>,
}

impl Drop for ListedRound {
    fn drop(&mut self) {
        let mut classes = self.client.background.rounds.classes.lock();
        let Some(RoundsOfClass { by_namespace, .. }) = classes.get_mut(&self.class) else { return };
        let Some(rounds) = by_namespace.get_mut(&self.namespace) else { return };
        rounds.retain(|round| !Arc::ptr_eq(&round.room, &self.room));
        if rounds.is_empty() {
            by_namespace.remove(&self.namespace);
        }
        if by_namespace.is_empty() {
            classes.remove(&self.class);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::lock::{NamedLock, RenewLocks};

    /// Joins locks that are never due, so the client sends nothing.
    fn join_many(client: &Client, name: &str, count: usize) -> Vec<RoundMember> {
        let held = HeldLock { name: name.to_owned(), namespace: String::new(), token: 1 };
        let never = Deadlines { renew_at_ms: u64::MAX, soft_at_ms: u64::MAX, hard_at_ms: u64::MAX };
        (0..count).map(|_| join(client, &held, None, never, LeaseSender::new(never))).collect()
    }

    fn sizes(members: &[RoundMember]) -> Vec<usize> {
        members.chunk_by(|a, b| a.changes.same_channel(&b.changes)).map(<[_]>::len).collect()
    }

    #[tokio::test]
    async fn rounds_are_bounded_reuse_their_room_and_end_with_their_last_lease() {
        let client = Client::new(vec![holdfast_fake_controller::closed_url().await]).unwrap();
        let mut members = join_many(&client, "k", ROUND_LOCKS_MAX);
        members.pop();
        members.extend(join_many(&client, "k", 2));
        assert_eq!(sizes(&members), [ROUND_LOCKS_MAX, 1]);
        members.clear();

        let name = "\"".repeat(1024);
        let fitting = sizes(&join_many(&client, &name, 600))[0];
        let keys = vec![NamedLock { name, token: u64::MAX }; fitting];
        let request = RenewLocks { round: "r".repeat(128), namespace: "\"".repeat(256), keys };
        let bytes = serde_json::to_vec(&request).unwrap().len();
        assert!((BODY_BYTES_MAX * 9 / 10..=BODY_BYTES_MAX).contains(&bytes), "{bytes}");

        while Handle::current().metrics().num_alive_tasks() > 0 {
            tokio::task::yield_now().await;
        }
        assert!(client.background.rounds.classes.lock().is_empty());
    }
}
