//! The state machine for openraft: applies entries in batches, and builds and installs snapshots.
//!
//! A dedicated thread applies entries and responds to proposers, because the database may stall or read the
//! disk, and the Raft thread must never wait for that.

use crate::cluster_view::membership::AppliedMembers;
use crate::raft::stamper::Stamper;
use crate::raft::types::{LogId, Response, SnapshotMeta, StoredMembership, TypeConfig};
use crate::snapshot::build::{SnapshotBuilder, SnapshotOf};
use crate::snapshot::install::install;
use crate::snapshot::store::{SnapshotData, Snapshots};
use crate::state::entry::apply_entry;
use crate::state::handle::StateHandle;
use crate::state::wakeups::Wakeups;
use crate::system::files::io_error;
use crate::system::raft_thread::run_blocking;
use futures::{Stream, StreamExt};
use holdfast_state::entry::Wakeup;
use holdfast_tables::{Head, Txn};
use openraft::OptionalSend;
use openraft::entry::EntryPayload;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine, Snapshot};
use parking_lot::Mutex;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::Instant;
use tokio::sync::{oneshot, watch};

const APPLY_BATCH_MAX: usize = 512;

pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AppliedTo {
    pub index: u64,
    pub cluster_time_ms: u64,
    /// The total length of all gaps of at least [`PAUSE_MS_MIN`] between the timestamps of applied entries.
    pub gaps_ms: u64,
}

/// The shortest gap between entries that counts as a pause. An idle leader writes every second.
pub const PAUSE_MS_MIN: u64 = 3_000;

struct Job {
    batch: Vec<EntryResponder<TypeConfig>>,
    done: oneshot::Sender<io::Result<()>>,
}

pub struct StateMachine {
    applier: Arc<Applier>,
    jobs: mpsc::Sender<Job>,
}

/// Applies entries on the state thread.
struct Applier {
    state: StateHandle,
    snapshots: Arc<Snapshots>,
    stamper: Arc<Stamper>,
    applied: watch::Sender<AppliedTo>,
    members: watch::Sender<AppliedMembers>,
    wakeups: Arc<Wakeups>,
    /// The decoded cluster-wide records, cached between batches.
    head: Mutex<Option<Head>>,
}

impl StateMachine {
    /// Creates the state machine and starts its thread, which ends when the state machine is dropped.
    pub fn new(
        state: StateHandle,
        snapshots: Arc<Snapshots>,
        stamper: Arc<Stamper>,
        applied: watch::Sender<AppliedTo>,
        members: watch::Sender<AppliedMembers>,
        wakeups: Arc<Wakeups>,
    ) -> io::Result<Self> {
        let head = Mutex::default();
        let applier = Arc::new(Applier { state, snapshots, stamper, applied, members, wakeups, head });
        applier.publish_progress()?;
        let (jobs, queue) = mpsc::channel::<Job>();
        let works = applier.clone();
        std::thread::Builder::new().name("state".into()).spawn(move || {
            while let Ok(job) = queue.recv() {
                // The receiver is gone if the replica is stopping.
                let _ = job.done.send(works.apply_batch(job.batch));
            }
        })?;
        Ok(Self { applier, jobs })
    }
}

impl Applier {
    fn publish_progress(&self) -> io::Result<()> {
        let (applied, membership) = self.state.applied().map_err(io_error)?;
        self.publish_members(&membership)?;
        let progress = holdfast_tables::View(&self.state).progress().map_err(io_error)?;
        let gaps_ms = self.applied.borrow().gaps_ms;
        self.publish(AppliedTo {
            index: applied.map_or(0, |id: LogId| id.index),
            cluster_time_ms: progress.cluster_time_ms,
            gaps_ms,
        });
        Ok(())
    }

    /// Publishes `membership` with the used member ids. Must not run concurrently with applying entries: a
    /// member added meanwhile would have a used id but be missing from `membership`, and so appear removed.
    fn publish_members(&self, membership: &StoredMembership) -> io::Result<()> {
        let view = holdfast_tables::View(&self.state);
        let used = view.member_ids().map_err(io_error)?;
        let format_level = view.format_level().map_err(io_error)?;
        let members = membership.membership().nodes().map(|(id, node)| (*id, node.identity)).collect();
        self.members.send_replace(AppliedMembers { used, members, format_level });
        Ok(())
    }

    fn publish(&self, to: AppliedTo) {
        self.stamper.last_applied_ms.store(to.cluster_time_ms, Ordering::Release);
        self.applied.send_replace(to);
    }

    fn apply_batch(&self, batch: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let began = Instant::now();
        let mut head = self.head.lock();
        let mut txn = Txn::after(&self.state, head.take());
        if self.wakeups.tells_renewals() {
            txn.emit_renewals();
        }
        let mut answers: Vec<(ApplyResponder<TypeConfig>, Response)> = Vec::new();
        let mut effects = Vec::new();
        let mut membership = None;
        let mut last = None;
        let mut cluster_time_ms = self.stamper.last_applied_ms.load(Ordering::Acquire);
        let mut gaps_ms = self.applied.borrow().gaps_ms;
        for (entry, responder) in batch {
            last = Some(entry.log_id);
            let (response, wakeups) = apply_entry(&mut txn, &entry)?;
            effects.extend(wakeups);
            if let Some(applied) = &response.0 {
                let step_ms = applied.cluster_time_ms.saturating_sub(cluster_time_ms);
                gaps_ms += if step_ms >= PAUSE_MS_MIN { step_ms } else { 0 };
                cluster_time_ms = applied.cluster_time_ms;
            }
            if let EntryPayload::Membership(m) = &entry.payload {
                membership = Some(StoredMembership::new(Some(entry.log_id), m.clone()));
            }
            if let Some(responder) = responder {
                if let Some(applied) = &response.0 {
                    self.state.activity().count(applied.tally);
                }
                answers.push((responder, response));
            }
        }
        let Some(last) = last else { return Ok(()) };
        *head = txn.head();
        let level = head.as_ref().map(|head| head.format_level);
        let writes = txn.into_writes();
        let members_changed = membership.is_some();
        self.state.commit(writes, last, membership)?;
        if members_changed || level.is_some_and(|level| level != self.members.borrow().format_level) {
            self.publish_members(&self.state.applied().map_err(io_error)?.1)?;
        }
        self.publish(AppliedTo { index: last.index, cluster_time_ms, gaps_ms });
        self.state.activity().batches.observe(began.elapsed().as_secs_f64());
        for (responder, response) in answers {
            responder.send(response);
        }
        self.wakeups.tell(&effects);
        Ok(())
    }
}

fn thread_ended() -> io::Error {
    io::Error::other("the state thread has ended")
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.applier.state.applied().map_err(io_error)
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut batches = entries.ready_chunks(APPLY_BATCH_MAX);
        while let Some(batch) = batches.next().await {
            let batch = batch.into_iter().collect::<io::Result<Vec<_>>>()?;
            let (done, applied) = oneshot::channel();
            self.jobs.send(Job { batch, done }).map_err(|_| thread_ended())?;
            applied.await.map_err(|_| thread_ended())??;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { state: self.applier.state.clone(), snapshots: self.applier.snapshots.clone() }
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        let snapshots = &self.applier.snapshots;
        if snapshots.is_closed() || (!force && (snapshots.transfers.hold() || snapshots.is_paused())) {
            return None;
        }
        let builder = self.get_snapshot_builder().await;
        (force || builder.fits().await).then_some(builder)
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let applier = self.applier.clone();
        let meta = meta.clone();
        let work = move || {
            let (applied, _) = applier.state.applied().map_err(io_error)?;
            if applied >= meta.last_log_id {
                return Ok(false);
            }
            *applier.head.lock() = None;
            install(&applier.state, &applier.snapshots, &snapshot, &meta)?;
            applier.publish_progress()?;
            Ok(true)
        };
        let installed = run_blocking(work).await?;
        if !installed {
            return Ok(());
        }
        // The effects of the entries that the snapshot skips are unknown, so wake every waiter to recheck.
        self.applier.wakeups.tell(&[Wakeup::Everything]);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf>> {
        Ok(self.applier.snapshots.current().map(|(meta, snapshot)| Snapshot { meta, snapshot }))
    }
}
