//! The handle through which a running replica proposes and reads. Operators' commands are in `orders`.

use crate::api::{Answer, LeaderInfo, ProposeError, ReadError, ReadPoint};
use crate::forwarding::{self, LeaderSearch};
use crate::in_flight::InFlight;
use crate::machine::AppliedTo;
use crate::membership::hand_over::hand_over;
use crate::next_claim::NextClaim;
use crate::raft::lanes::Lane;
use crate::read_groups::ReadQueue;
use crate::replica::{Channel, Replica};
use crate::state::wakeups::{RenewalsWanted, Wakeups};
use crate::system::background::Background;
use crate::system::raft_thread::RaftThread;
use crate::transport::client::connect;
use crate::transport::wire::{Mode, ProposeRefusal, Reply, Request};
use futures::future::BoxFuture;
use holdfast_state::entry::{Refusal, Wakeup};
use holdfast_state::log::{Command, Proposal};
use holdfast_tables::codec::FORMAT_LEVEL_MIN;
use holdfast_tables::{StateError, View};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};

pub const PROPOSAL_BYTES_MAX: usize = 4 << 20;

/// A cheaply cloned handle of a replica. Dropping the last clone without [`Store::stop`] acts like a crash.
#[derive(Clone)]
pub struct Store {
    pub(crate) replica: Arc<Replica>,
    pub(crate) in_flight: Arc<InFlight>,
    pub(crate) reads: ReadQueue,
    pub(crate) wakeups: Arc<Wakeups>,
    pub(crate) backups: Arc<Semaphore>,
    /// The raft thread. It is kept out of `Replica`, which the thread's own tasks hold.
    pub(crate) thread: Arc<Mutex<Option<RaftThread>>>,
    /// The threads that periodically check the disk and the databases.
    pub(crate) background: Arc<Mutex<Vec<Background>>>,
}

impl Store {
    /// Proposes a command through the leader, and waits until the leader has applied it. Retries until
    /// `deadline`, but only while the command was certainly not applied.
    pub async fn propose(&self, proposal: Proposal, deadline: Duration) -> Result<Answer, ProposeError> {
        let bytes = self.replica.encode(&proposal);
        if bytes.len() > PROPOSAL_BYTES_MAX {
            return Err(ProposeError::TooLarge(bytes.len(), PROPOSAL_BYTES_MAX));
        }
        let replica = &*self.replica;
        let level = proposal.command.level();
        if level > replica.endpoint.membership.format_level().max(FORMAT_LEVEL_MIN) {
            // The command needs a higher format level than this replica has applied. Catch up with the leader
            // before refusing it, since the level may have just been raised.
            let point = Box::pin(self.linearizable(deadline)).await.map_err(|_| ProposeError::NoLeader)?;
            if !point.view.format_level().is_ok_and(|in_force| level <= in_force) {
                return Ok(forwarding::refused(replica, Refusal::LevelTooLow));
            }
        }
        // Reserve memory now, so that proposals that wait for a leader are bounded too.
        let admitted =
            self.in_flight.enter(Lane::of(&proposal.command), bytes.len()).ok_or(ProposeError::Overloaded)?;
        let mut search = LeaderSearch::new(replica, deadline);
        loop {
            if let Some(why) = replica.stopped() {
                return Err(ProposeError::Stopped(why));
            }
            if let Some(refused) = forwarding::early_refusal(replica, &proposal.command) {
                return Ok(refused);
            }
            let left = search.left();
            if let Some(why) = forwarding::unfit_disk_error(replica, left) {
                return Err(ProposeError::Unfit(why));
            }
            let old_level = replica.old_level_error();
            if left.is_zero() {
                return Err(old_level.map_or(ProposeError::NoLeader, ProposeError::Unfit));
            }
            let proposed = match search.known().filter(|_| old_level.is_none()) {
                Some(leader) => {
                    forwarding::propose_at(replica, leader, &proposal.command, &bytes, &admitted, left).await
                }
                None => Err(ProposeRefusal::NotLeader),
            };
            match proposed {
                Ok(answer) => return Ok(answer),
                Err(ProposeRefusal::Overloaded) => return Err(ProposeError::Overloaded),
                Err(ProposeRefusal::Unknown(why)) => return Err(ProposeError::OutcomeUnknown(why)),
                Err(ProposeRefusal::NotLeader) => search.changed().await,
            }
        }
    }

    /// Runs `work`. All proposals that it makes in one poll of its future are committed together. The caller
    /// must throttle `work` with a [`Pace`](crate::Pace), and `work` must not propose to another store.
    pub async fn in_one_group<T>(&self, work: impl Future<Output = T>) -> T {
        // Disable Tokio's cooperative budget, which would end a poll after a few dozen proposals.
        let mut work = std::pin::pin!(tokio::task::coop::unconstrained(work));
        std::future::poll_fn(|context| self.replica.proposals.gather(|| work.as_mut().poll(context))).await
    }

    /// Waits until this replica has applied everything that was acknowledged before the call.
    pub async fn linearizable(&self, deadline: Duration) -> Result<ReadPoint, ReadError> {
        let replica = &*self.replica;
        let mut search = LeaderSearch::new(replica, deadline);
        loop {
            if let Some(why) = replica.stopped() {
                return Err(ReadError::Stopped(why));
            }
            let left = search.left();
            if left.is_zero() {
                return Err(replica.old_level_error().map_or(ReadError::NoLeader, ReadError::OldLevel));
            }
            let Ok(Some(at)) = tokio::time::timeout(left, self.reads.confirmed()).await else {
                search.changed().await;
                continue;
            };
            self.wait_applied(at.index, search.left()).await?;
            if replica.old_level_error().is_some() {
                search.changed().await;
                continue;
            }
            return Ok(ReadPoint {
                view: View(replica.storage.state.clone()),
                now_ms: at.now_ms.max(replica.applied.borrow().cluster_time_ms),
                term: at.term,
                applied: at.index,
            });
        }
    }

    /// Returns this replica's state without asking the leader, so it may be stale.
    pub fn local(&self) -> ReadPoint {
        let replica = &self.replica;
        let applied = *replica.applied.borrow();
        let term = replica.raft.metrics().borrow_watched().current_term;
        ReadPoint {
            view: View(replica.storage.state.clone()),
            now_ms: replica.stamper.now_ms(term).unwrap_or(0).max(applied.cluster_time_ms),
            term,
            applied: applied.index,
        }
    }

    pub fn applied(&self) -> AppliedTo {
        *self.replica.applied.borrow()
    }

    /// Waits until this replica has applied `index`, so that a follower can read its own write.
    pub async fn wait_applied(&self, index: u64, deadline: Duration) -> Result<(), ReadError> {
        if self.replica.applied.borrow().index >= index {
            return Ok(());
        }
        let mut applied = self.replica.applied.clone();
        let reached = applied.wait_for(|to| to.index >= index);
        tokio::select! {
            reached = tokio::time::timeout(deadline, reached) => match reached {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(_)) => Err(ReadError::Stopped("the state machine has ended".into())),
                Err(_) => Err(ReadError::NoLeader),
            },
            () = self.replica.life.cancel.cancelled() => Err(ReadError::Stopped("stopping".into())),
        }
    }

    /// Sets the listener for entries' effects. The state thread calls it in order, so it must not block.
    ///
    /// # Panics
    ///
    /// If there is a listener already.
    pub fn listen(&self, listener: impl Fn(&[Wakeup]) + Send + Sync + 'static) {
        self.wakeups.listen(listener);
    }

    /// Sends a message to another member's handler, outside the log, and returns the response. Returns `None`
    /// on failure or timeout, in which case the handler may still have received the message.
    pub async fn relay(&self, member: u64, message: Vec<u8>, deadline: Duration) -> Option<Vec<u8>> {
        let client = self.replica.relay_client(member)?;
        match client.request(&Request::Relay(message), deadline).await {
            Ok(Reply::Relayed(response)) => response,
            _ => None,
        }
    }

    /// Sets the handler for messages that other members [relay](Self::relay). It must have its own timeouts,
    /// and must not hold this store, which would be a reference cycle. Only the first call has an effect.
    pub fn serve_relayed(
        &self,
        handler: impl Fn(Vec<u8>) -> BoxFuture<'static, Vec<u8>> + Send + Sync + 'static,
    ) {
        self.replica.relay_handler.get_or_init(|| Box::new(handler));
    }

    /// Sets a callback that the leader calls before it appends each command. If the command releases a lock,
    /// `next` may return a waiting client's request for it, and both are committed together. `next` must not
    /// block or hold this store.
    pub fn hand_over_locks(&self, next: impl Fn(&Command) -> Option<NextClaim> + Send + Sync + 'static) {
        self.replica.next_claims.get_or_init(|| Box::new(next));
    }

    /// Opens a dedicated connection to a peer's [handler](Self::serve_channels).
    pub async fn open_channel(&self, member: u64) -> Result<Channel, String> {
        let endpoint = &self.replica.endpoint;
        let node = endpoint.membership.member(member).ok_or("it is no member")?;
        Ok(connect(endpoint, member, &node, Mode::Channel).await?.frames.into_inner())
    }

    /// Sets the handler for [channels](Self::open_channel), like [`Self::serve_relayed`]. Its future runs on
    /// the Raft thread, so it must offload its work, and is dropped when the peer is removed or replaced.
    pub fn serve_channels(
        &self,
        handler: impl Fn(Channel) -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) {
        self.replica.channel_handler.get_or_init(|| Box::new(handler));
    }

    /// Sets a check that the leader runs before it promotes or removes a voter. `guard` gets that member and
    /// the sorted new voters, and returns any reason to wait. It may block, but not hold this store.
    pub fn guard_voters(&self, guard: impl Fn(u64, &[u64]) -> Option<String> + Send + Sync + 'static) {
        self.replica.voter_guard.get_or_init(|| Arc::new(guard));
    }

    /// Returns the voter sets as of the last applied entry. A joint membership has two.
    pub fn applied_voters(&self) -> Result<Vec<Vec<u64>>, StateError> {
        let (_, stored) = self.replica.storage.state.applied()?;
        Ok(stored.membership().get_joint_config().iter().map(|set| set.iter().copied().collect()).collect())
    }

    /// Notifies the listener of every key renewal while the returned guard exists. This is off by default,
    /// because a million held keys are renewed 30,000 times a second.
    pub fn want_renewals(&self) -> RenewalsWanted {
        self.wakeups.want_renewals()
    }

    pub fn leader(&self) -> watch::Receiver<Option<LeaderInfo>> {
        self.replica.leader.subscribe()
    }

    /// Hands leadership to member `to`, or to the most advanced follower, and waits up to `deadline`. Returns
    /// true if this replica does not lead afterwards.
    pub async fn transfer_leadership(&self, to: Option<u64>, deadline: Duration) -> bool {
        hand_over(&self.replica, to, deadline).await
    }

    /// Waits for a fatal error, such as a disk failure or corruption. The process should then exit.
    pub async fn failed(&self) -> String {
        self.replica.life.failed().await
    }

    pub async fn stop(&self) {
        let background = std::mem::take(&mut *self.background.lock());
        let ended =
            tokio::task::spawn_blocking(move || background.into_iter().for_each(Background::end)).await;
        if let Err(error) = ended {
            tracing::warn!(%error, "waiting for the background threads failed");
        }
        self.replica.stop().await;
        let thread = self.thread.lock().take();
        if let Some(thread) = thread
            && let Err(error) = tokio::task::spawn_blocking(move || thread.end()).await
        {
            tracing::warn!(%error, "waiting for the raft thread failed");
        }
    }
}
