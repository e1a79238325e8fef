//! The state machine of a process: the real `apply` on a state in memory. As in production the state on the disk lags
//! behind, and the log makes up for it after a crash.

use super::Simulated;
use super::disk::SharedDisk;
use crate::invariants::{Committed, observe};
use crate::runtime::{SimRuntime, SimWatch, SimWatchSender, mix, now_ns};
use crate::world::later;
use futures::{Stream, StreamExt};
use holdfast_raft_store::simulated::{
    AppliedMembers, LogEntry, LogId, Response, SnapshotMeta, Stamper, StoredMembership, apply_entry,
};
use holdfast_state::entry::Wakeup;
use holdfast_state::log::Proposal;
use holdfast_tables::codec::decode;
use holdfast_tables::{Head, MemState, Txn, View};
use openraft::OptionalSend;
use openraft::async_runtime::AsyncRuntime;
use openraft::async_runtime::watch::{Watch, WatchReceiver, WatchSender};
use openraft::entry::EntryPayload;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often the state is made durable, in nanoseconds.
const DURABLE_EVERY_NS: u64 = 10_000_000_000;

/// A state with the entry that it is of.
#[derive(Debug, Default, Clone)]
pub struct Image {
    pub rows: MemState,
    pub last: Option<LogId>,
    pub membership: StoredMembership,
}

/// A copy of a state.
pub type Snapshot = openraft::type_config::alias::SnapshotOf<Simulated, Arc<Image>>;

/// Whose state it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    pub host: usize,
    /// Number of the process.
    pub start: u64,
    pub member: u64,
}

#[derive(Default)]
struct Current {
    image: Image,
    head: Option<Head>,
    durable_ns: u64,
}

struct Inner {
    owner: Owner,
    current: Mutex<Current>,
    disk: SharedDisk,
    stamper: Arc<Stamper>,
    members: tokio::sync::watch::Sender<AppliedMembers>,
    applied: SimWatchSender<u64>,
}

/// The state of a process, as its tasks share it.
#[derive(Clone)]
pub struct SharedState(Arc<Inner>);

impl SharedState {
    /// The state that is on the disk.
    pub fn open(
        owner: Owner,
        disk: &SharedDisk,
        stamper: Arc<Stamper>,
        members: tokio::sync::watch::Sender<AppliedMembers>,
    ) -> Self {
        let image = Image::clone(&disk.lock().state);
        let index = image.last.map_or(0, |last| last.index);
        let state = Self(Arc::new(Inner {
            owner,
            current: Mutex::new(Current { image, head: None, durable_ns: now_ns() }),
            disk: disk.clone(),
            stamper,
            members,
            applied: SimWatch::channel(index).0,
        }));
        state.publish(&state.0.current.lock());
        state
    }

    /// Looks at the state.
    pub fn read<T>(&self, look: impl FnOnce(&View<&MemState>) -> T) -> T {
        look(&View(&self.0.current.lock().image.rows))
    }

    pub fn applied(&self) -> Option<LogId> {
        self.0.current.lock().image.last
    }

    /// Cluster time of the last entry, in milliseconds.
    pub fn cluster_time_ms(&self) -> u64 {
        self.0.stamper.last_applied_ms.load(Ordering::Acquire)
    }

    pub fn is_formed(&self) -> bool {
        self.read(|view| matches!(view.cluster(), Ok(Some(_))))
    }

    /// A copy of everything.
    pub fn image(&self) -> Image {
        self.0.current.lock().image.clone()
    }

    /// Waits until an entry is applied here. Returns whether that was in time.
    pub async fn reaches(&self, index: u64, within: Duration) -> bool {
        let mut applied = self.0.applied.subscribe();
        let reached = applied.wait_until_ge(&index);
        matches!(SimRuntime::timeout(within, reached).await, Ok(Ok(_)))
    }

    /// Makes the state durable as it is.
    pub fn make_durable(&self) {
        let mut current = self.0.current.lock();
        current.durable_ns = now_ns();
        self.0.disk.lock().state = Arc::new(current.image.clone());
    }

    /// Says how far entries are applied, also while no one waits for it.
    fn applied_to(&self, index: u64) {
        self.0.applied.send_if_modified(|to| std::mem::replace(to, index) != index);
    }

    fn publish(&self, current: &Current) {
        let view = View(&current.image.rows);
        let nodes = current.image.membership.membership().nodes();
        let members = nodes.map(|(id, node)| (*id, node.identity)).collect();
        let used = view.member_ids().expect("the state can be read");
        let format_level = view.format_level().expect("the state can be read");
        self.0.members.send_replace(AppliedMembers { used, members, format_level });
        let time_ms = view.progress().expect("the state can be read").cluster_time_ms;
        self.0.stamper.last_applied_ms.store(time_ms, Ordering::Release);
        self.applied_to(current.image.last.map_or(0, |last| last.index));
    }

    fn apply(&self, entry: &LogEntry) -> io::Result<Response> {
        let mut current = self.0.current.lock();
        let Current { image, head, durable_ns } = &mut *current;
        let mut txn = Txn::after(&image.rows, head.take());
        let (response, wakeups) = apply_entry(&mut txn, entry)?;
        *head = txn.head();
        let writes = txn.into_writes();
        image.rows.commit(writes);
        image.last = Some(entry.log_id);
        let progress = View(&image.rows).progress().map_err(io::Error::other)?;
        let is_due = now_ns() - *durable_ns >= DURABLE_EVERY_NS;
        if let EntryPayload::Membership(membership) = &entry.payload {
            image.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
            self.publish(&current);
        } else {
            self.0.stamper.last_applied_ms.store(progress.cluster_time_ms, Ordering::Release);
            self.applied_to(entry.log_id.index);
        }
        drop(current);
        if is_due {
            self.make_durable();
        }
        self.observe(entry, &response, &wakeups, progress.checksum);
        self.wake(wakeups);
        Ok(response)
    }

    fn observe(&self, entry: &LogEntry, response: &Response, wakeups: &[Wakeup], checksum: u64) {
        mix(checksum);
        observe(|it| {
            if !it.applied(self.0.owner.member, entry.log_id, checksum) {
                return;
            }
            let proposal: Option<Proposal> = match &entry.payload {
                EntryPayload::Normal(proposed) => decode(&proposed.bytes).ok(),
                _ => None,
            };
            let answer = response.0.as_ref();
            let current = self.0.current.lock();
            it.committed(&Committed {
                entry,
                proposal: proposal.as_ref(),
                outcome: answer.map(|answer| &answer.outcome),
                is_replayed: answer.is_some_and(|answer| answer.replayed),
                wakeups,
                rows: &current.image.rows,
                cluster_time_ms: answer.map_or(0, |answer| answer.cluster_time_ms),
                appended_ns: it.acknowledged_is_durable.appended_ns(entry.log_id),
            });
        });
    }

    fn wake(&self, wakeups: Vec<Wakeup>) {
        if !wakeups.is_empty() {
            let owner = self.0.owner;
            later(move |world| world.woken(owner, &wakeups));
        }
    }
}

/// openraft's handle of the state.
pub struct StateMachine(pub SharedState);

/// Copies a state.
pub struct Copier(SharedState);

impl RaftSnapshotBuilder<Simulated> for Copier {
    type SnapshotData = Arc<Image>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let image = Arc::new(self.0.image());
        let meta = SnapshotMeta { last_log_id: image.last, last_membership: image.membership.clone() };
        self.0.0.disk.lock().snapshot = Some((meta.clone(), image.clone()));
        Ok(Snapshot { meta, snapshot: image })
    }
}

impl RaftStateMachine<Simulated> for StateMachine {
    type SnapshotData = Arc<Image>;
    type SnapshotBuilder = Copier;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let current = self.0.0.current.lock();
        Ok((current.image.last, current.image.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<Simulated>>> + Unpin + OptionalSend,
    {
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let response = self.0.apply(&entry)?;
            if let Some(responder) = responder {
                responder.send(response);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Copier {
        Copier(self.0.clone())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Arc<Image>) -> io::Result<()> {
        if self.0.applied() >= meta.last_log_id {
            return Ok(());
        }
        {
            let mut current = self.0.0.current.lock();
            *current = Current { image: Image::clone(&snapshot), head: None, durable_ns: now_ns() };
            let mut disk = self.0.0.disk.lock();
            disk.state = snapshot.clone();
            disk.snapshot = Some((meta.clone(), snapshot));
            drop(disk);
            self.0.publish(&current);
        }
        observe(|it| it.snapshots_installed += 1);
        self.0.wake(vec![Wakeup::Everything]);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let current = self.0.0.disk.lock().snapshot.clone();
        Ok(current.map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}
