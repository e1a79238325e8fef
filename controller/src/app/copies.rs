//! Connects the built-in store for files to this controller's replica.

use crate::proposals::Proposer;
use async_trait::async_trait;
use futures::FutureExt;
use holdfast_api::time::{ClusterTime, WallTime};
use holdfast_copies::{BuiltInStore, Channel, RaftNode, ReplicaSettings};
use holdfast_raft_store::{StateHandle, Store};
use holdfast_state::entry::Outcome;
use holdfast_state::log::Command;
use holdfast_tables::{ReadState, Row, StateError, Table};
use holdfast_tls::Stream;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

/// Timeout of proposals and linearizable reads.
const DEADLINE: Duration = Duration::from_secs(5);

struct LocalNode {
    store: Store,
    state: StateHandle,
    proposer: Proposer,
}

impl ReadState for LocalNode {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        self.state.get(table, key)
    }

    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        self.state.scan(table, start, end, limit)
    }
}

#[async_trait]
impl RaftNode for LocalNode {
    fn id(&self) -> u64 {
        self.store.id()
    }

    fn applied(&self) -> u64 {
        self.store.local().applied
    }

    fn cluster_time_ms(&self) -> u64 {
        self.store.local().now_ms
    }

    fn voters(&self) -> Result<Vec<Vec<u64>>, StateError> {
        self.store.applied_voters()
    }

    fn wall_ms(&self) -> u64 {
        let point = self.store.local();
        let leaders =
            point.view.wall_clock().ok().and_then(|it| it.leaders_time(ClusterTime::from_ms(point.now_ms)));
        WallTime::now().wall_ms().min(leaders.map_or(u64::MAX, |time| time.wall_ms()))
    }

    async fn catch_up(&self) -> Result<(), String> {
        self.store.linearizable(DEADLINE).await.map(drop).map_err(|error| error.to_string())
    }

    async fn propose(&self, command: Command) -> Result<Outcome, String> {
        let answer =
            self.proposer.propose(command, None, DEADLINE).await.map_err(|error| error.to_string())?;
        self.store.wait_applied(answer.index, DEADLINE).await.map_err(|error| error.to_string())?;
        Ok(answer.outcome)
    }

    async fn connect(&self, member: u64) -> Result<Box<dyn Channel>, String> {
        Ok(Box::new(self.store.open_channel(member).await?))
    }
}

/// Re-registers the socket of `channel` with `runtime`, so that its traffic does not wake the Raft thread,
/// which accepted it. The channel still works if this fails.
fn move_to_runtime(channel: &mut Stream<TcpStream>, runtime: &Handle) -> io::Result<()> {
    let socket = match channel {
        Stream::Plain(socket) => socket,
        Stream::Tls(stream) => stream.get_mut().0,
    };
    let _entered = runtime.enter();
    *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
    Ok(())
}

pub fn start(
    store: &Store,
    proposer: Proposer,
    settings: Option<ReplicaSettings>,
    stopping: CancellationToken,
) -> io::Result<Arc<BuiltInStore>> {
    let replica = LocalNode { store: store.clone(), state: store.local().view.0, proposer };
    let copies = Arc::new(BuiltInStore::start(Arc::new(replica), settings, stopping)?);
    let serving = Arc::downgrade(&copies);
    store.serve_channels(move |mut channel| {
        let served = serving.upgrade().map(|copies| {
            if let Err(error) = move_to_runtime(&mut channel, copies.runtime()) {
                tracing::debug!(%error, "failed to move a replica connection off the Raft thread");
            }
            copies.serve(Box::new(channel))
        });
        futures::future::OptionFuture::from(served).map(drop).boxed()
    });
    let guarding = Arc::downgrade(&copies);
    store.guard_voters(move |member, next| match guarding.upgrade() {
        Some(copies) => copies.objection(member, next),
        None => Some("the leader is stopping".to_owned()),
    });
    Ok(copies)
}
