//! A controller's process: a member with the real openraft, state machine and decisions. Requests, proposals and reads take
//! the way that they take in `raft-store` and `controller`; only what carries them is simulated.

mod connect;
mod copies;
mod duties;
mod files;
mod follower;
mod leader;
mod starts;
mod waits;

pub use connect::{Connect, Connected, connect};
pub use copies::{Transfer, commit_upload, copies_allow, follow_saves, transfer};
pub use duties::{TERMINATED_KEEP_MS, lead, watch};
pub use files::{
    ALARM_FILES_KEY, BUCKET_URL, STORE_EPOCH, are_writes_saved, files_command, files_key, respond_to_query,
    settle_alarms,
};
pub use leader::{confirm_reads, propose, read, submit};
pub use starts::{run_start_loop, start_if_free};
pub use waits::wait_for_key;

use crate::raft::{Answer, Ask, LogStore, Owner, Raft, SharedState, Snapshot};
use crate::runtime::SimRuntime;
use crate::world::SharedCopy;
use bytes::Bytes;
use holdfast_controller::simulated::Turns;
use holdfast_raft_store::Answer as StoreAnswer;
use holdfast_raft_store::simulated::{
    DiskJudge, Election, Endpoint, LeaderLink, Leadership, LogId, Member, Moment, ProposeRefusal, Proposed,
    ReadIndexReply, ReadQueue, Stamper, Vote, answer_to, contradicts, due_raise, snapshot_contradicts,
    until_acknowledged, vote_despite_lease,
};
use holdfast_state::backends::Launch;
use holdfast_state::log::Command;
use holdfast_types::files::FilesConfig;
use holdfast_types::run_options::RunOptions;
use openraft::ReadPolicy;
use openraft::async_runtime::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// What the tasks of a process share.
pub struct Controller {
    pub owner: Owner,
    pub raft: Raft,
    pub log: LogStore,
    pub state: SharedState,
    pub endpoint: Arc<Endpoint>,
    pub leader_link: LeaderLink,
    /// The leader whose host has refused a connection, until that leader connects again.
    pub refused_by: Mutex<Option<Leadership>>,
    pub reads: ReadQueue,
    pub stamper: Arc<Stamper>,
    pub election: Arc<Election>,
    pub disk: Mutex<DiskJudge>,
    /// The store of the keys with files.
    pub store_url: &'static str,
    pub copy: SharedCopy,
    pub wanted_indexes: Mutex<copies::WantedIndexes>,
    pub turns: Turns<waits::OfferedClaim>,
}

impl Controller {
    /// The leader that this member follows, or is.
    pub fn leader(&self) -> Option<u64> {
        if self.endpoint.membership.dismissed() { None } else { self.election.leader() }
    }

    /// Whether this member leads and can do so.
    pub fn leads(&self) -> bool {
        self.leader() == Some(self.owner.member)
    }

    /// Why this member serves no one any more, if so.
    pub fn stopped(&self) -> Option<String> {
        if self.endpoint.membership.dismissed() {
            return Some("it was removed".to_owned());
        }
        self.raft.metrics().borrow_watched().running_state.as_ref().err().map(ToString::to_string)
    }

    /// Address and disk of a member of the membership in force.
    pub fn node(&self, member: u64) -> Option<Member> {
        let metrics = self.raft.metrics();
        let now = metrics.borrow_watched();
        now.membership_config.membership().get_node(&member).cloned()
    }

    /// The format level in force, as this member knows it.
    pub fn format_level(&self) -> u32 {
        self.state.read(|view| view.format_level().expect("the state can be read"))
    }

    /// The entry that raises the format level, while this member's state is formed and too old to serve.
    pub fn due_raise(&self) -> Option<Command> {
        self.state.read(|view| due_raise(view).expect("the state can be read"))
    }

    /// Whether this member has applied the entry that forms the cluster, and any raise that it needs.
    pub fn serves(&self) -> bool {
        self.state.is_formed() && self.due_raise().is_none()
    }

    /// Cluster time, as this member knows it.
    pub fn now_ms(&self) -> u64 {
        let term = self.raft.metrics().borrow_watched().current_term;
        self.stamper.now_ms(term).unwrap_or(0).max(self.state.cluster_time_ms())
    }

    /// Proposes here, and waits until the entry is applied.
    pub async fn write(
        &self,
        proposal: Bytes,
        anchor_ms: Option<u64>,
        within: Duration,
    ) -> Result<StoreAnswer, ProposeRefusal> {
        if self.election.is_handing_over() {
            return Err(ProposeRefusal::NotLeader);
        }
        let proposed = Proposed::new(proposal, self.stamper.clone(), anchor_ms);
        match SimRuntime::timeout(within, self.raft.client_write(proposed)).await {
            Err(_) => Err(ProposeRefusal::Unknown("it was not applied in time".to_owned())),
            Ok(written) => answer_to(written),
        }
    }

    async fn propose_here(&self, proposal: Bytes, within: Duration) -> Result<StoreAnswer, ProposeRefusal> {
        if !self.serves() || !self.leads() {
            return Err(ProposeRefusal::NotLeader);
        }
        until_acknowledged(self, within).await;
        waits::write_with_next_claim(self, proposal, within).await
    }

    async fn read_index_here(&self) -> Option<ReadIndexReply> {
        if !self.leads() {
            return None;
        }
        let confirmations = &self.endpoint.confirmations;
        let number = confirmations.next_number();
        let linearizer = self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await.ok()?;
        let log_id = *linearizer.read_log_id().log_id();
        let index = log_id.index;
        let term = log_id.leader_id.term;
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();
        let quorum =
            confirmations.quorum(self.owner.member, Moment { term, number }, membership.get_joint_config());
        SimRuntime::timeout(self.election.timing.response(), quorum).await.ok()?;
        Some(ReadIndexReply { index, term, now_ms: self.now_ms() })
    }

    /// Handles what another controller asks.
    pub async fn handle(&self, ask: Ask) -> Answer {
        match ask {
            Ask::Append(request, turn) => {
                if let Some(turn) = turn
                    && !turn.comes().await
                {
                    return Answer::Failed("the connection broke".to_owned());
                }
                self.leader_link.heard(Leadership {
                    term: request.vote.leader_id.term,
                    id: request.vote.leader_id.voted_for,
                });
                let ids = request.prev_log_id.into_iter().chain(request.entries.iter().map(|e| e.log_id));
                if let Some(why) = self.contradiction(request.vote, contradicts(self.log.committed(), ids)) {
                    return Answer::Failed(why);
                }
                match self.raft.append_entries(request).await {
                    Ok(response) => {
                        if response.is_ok() {
                            self.stamper.heard_of_leader();
                        }
                        Answer::Append(response)
                    }
                    Err(error) => Answer::Failed(error.to_string()),
                }
            }
            Ask::Vote(request) => match vote_despite_lease(&self.raft, request).await {
                Ok(response) => {
                    if response.vote_granted {
                        self.log.has_given(response.vote);
                    }
                    Answer::Vote(response)
                }
                Err(error) => Answer::Failed(error.to_string()),
            },
            Ask::PreVote(request) => match self.raft.pre_vote(request).await {
                Ok(response) => Answer::Vote(response),
                Err(error) => Answer::Failed(error.to_string()),
            },
            Ask::Transfer(request) => {
                Answer::Transferred(matches!(self.raft.handle_transfer_leader(request).await, Ok(Ok(()))))
            }
            Ask::Snapshot(vote, snapshot) => self.install(vote, Snapshot::clone(&snapshot)).await,
            Ask::Propose(proposal, within) => Answer::Proposed(self.propose_here(proposal, within).await),
            Ask::Connect => Answer::Connected,
            Ask::Probe(_) => Answer::Probe,
            Ask::Pulse(from, pulse) => Answer::Pulse(self.election.respond(from, pulse)),
            Ask::ReadIndex => Answer::ReadIndex(self.read_index_here().await),
        }
    }

    async fn install(&self, vote: Vote, snapshot: Snapshot) -> Answer {
        let known = self.raft.metrics().borrow_watched().vote;
        if known > vote {
            return Answer::Installed(known);
        }
        let contradicts = snapshot_contradicts(self.log.committed(), snapshot.meta.last_log_id);
        if let Some(why) = self.contradiction(vote, contradicts) {
            return Answer::Failed(why);
        }
        self.stamper.heard_of_leader();
        match self.raft.install_full_snapshot(vote, snapshot).await {
            Ok(response) => Answer::Installed(response.vote),
            Err(error) => Answer::Failed(error.to_string()),
        }
    }

    /// A leader that has another log than this member up to what is committed here stops this member for good.
    fn contradiction(&self, vote: Vote, contradicts: bool) -> Option<String> {
        if !contradicts || vote < self.raft.metrics().borrow_watched().vote {
            return None;
        }
        let owner = self.owner;
        let committed = self.log.committed();
        let why = format!("the leader of {vote} has another log than this member up to {committed:?}");
        let what = why.clone();
        crate::world::later(move |world| world.contradicted(owner, &what));
        Some(why)
    }
}

/// What all backends run.
pub fn launch(files: Option<FilesConfig>) -> Launch {
    Launch::new(serde_json::json!({"command": ["backend"]}), RunOptions { files, ..RunOptions::default() })
}

/// Index of a log id; 0 for none.
pub fn index_of(at: Option<LogId>) -> u64 {
    at.map_or(0, |at| at.index)
}
