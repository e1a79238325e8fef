//! Replicas check themselves (invariant 6): each one exchanges published checksums with all others, compares
//! ([`holdfast_state::cluster::checksums`], which is pure) and acts on what follows.
//!
//! ```text
//!   state ──own values──▶ exchange with every member ──▶ compare ─┬─ Agrees ───▶ snapshots may be sent up to here
//!                                                                ├─ Minority ─▶ mark on disk, hand over, stop for good
//!                                                                ├─ Undecided ▶ acquire nothing here; after a while: Split
//!                                                                └─ Split ────▶ acquire nothing: note on disk here, and
//!                                                                               the leader records it for all
//! ```
//!
//! *Undecided* lasts [`UNDECIDED_MAX`] at most: a member whose value is missing for longer is not waited for. The refusal
//! begins at once, in memory; only what lasts is recorded, so that a follower that publishes a moment later than another
//! leaves nothing behind.
//!
//! A snapshot makes its receiver agree with its sender, so a wrong state must not spread by one. A replica sends no
//! snapshot before a majority has confirmed the state that it holds, unless too few answer
//! ([`crate::cluster_view::checksums`]); none while values differ; and none at all once it is in the minority.

use crate::api::{ChecksumState, ChecksumStatus};
use crate::cluster_view::checksum_notes::{self, Note};
use crate::cluster_view::checksums::KnownChecksums;
use crate::membership::hand_over::hand_over;
use crate::replica::Replica;
use crate::state::handle::StateHandle;
use crate::transport::wire::{Reply, Request};
use futures::future::join_all;
use holdfast_state::cluster::checksums::{
    ChecksumReports, Comparison, Published, Verdict, compare, show_value, show_values,
};
use holdfast_state::log::{Command, Proposal};
use holdfast_tables::{ChecksumSplit, ChecksumsRecord, StateError, View};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// How often a replica looks whether it has published a checksum since it last asked.
const POLL_EVERY: Duration = Duration::from_millis(250);
/// How often it asks although it has published none.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// How long one member may take to answer.
const ASK_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for missing values while the others differ without a majority, before giving them up.
const UNDECIDED_MAX: Duration = Duration::from_secs(10);
/// How long a leader that is about to stop may take to hand over.
const HAND_OVER_DEADLINE: Duration = Duration::from_secs(2);
/// How long a replica that stops for good waits for its mark to be durable. After that it stops without it.
const MARK_DEADLINE: Duration = Duration::from_secs(5);
/// How long the record of a split may take to be committed; the leader tries again afterwards.
const RECORD_DEADLINE: Duration = Duration::from_secs(2);

/// What the state says.
pub(super) struct State {
    own: Published,
    pub(super) record: ChecksumsRecord,
    voters: Vec<BTreeSet<u64>>,
    members: BTreeSet<u64>,
}

pub(super) fn read_state(state: &StateHandle) -> Result<State, StateError> {
    let view = View(state);
    let (_, membership) = state.applied()?;
    let membership = membership.membership();
    Ok(State {
        own: view.progress()?.published.into_iter().collect(),
        record: view.checksums()?,
        voters: membership.get_joint_config().clone(),
        members: membership.nodes().map(|(id, _)| *id).collect(),
    })
}

impl State {
    pub(super) fn compare(&self, me: u64, seen: &KnownChecksums) -> Comparison {
        compare(&ChecksumReports { me, voters: &self.voters, own: &self.own, others: &seen.others })
    }

    /// The voters' values at one index, as far as they are known.
    pub(super) fn values_at(&self, me: u64, seen: &KnownChecksums, index: u64) -> Vec<(u64, u64)> {
        let voters: BTreeSet<u64> = self.voters.iter().flatten().copied().collect();
        let value_of =
            |id: &u64| if *id == me { self.own.get(&index) } else { seen.others.get(id)?.get(&index) };
        voters.iter().filter_map(|id| Some((*id, *value_of(id)?))).collect()
    }

    /// Why an operator's decision makes this replica stop.
    fn rejected(&self) -> Option<String> {
        let accepted = self.record.accepted?;
        let own = *self.own.get(&accepted.index)?;
        (own != accepted.value).then(|| {
            format!(
                "its checksum at log index {} is {}, and an operator accepted {}",
                accepted.index,
                show_value(own),
                show_value(accepted.value)
            )
        })
    }
}

/// What the task keeps from one look to the next.
#[derive(Default)]
struct Watch {
    /// When the members were asked last, and the newest own index then.
    asked: Option<(Instant, u64)>,
    undecided_since: Option<Instant>,
    /// The note in memory was not written to disk yet.
    note_unwritten: bool,
    said: Option<ChecksumState>,
}

/// This replica must stop for good.
struct Stop {
    why: String,
    /// Voters that have the right state: one of them should lead next.
    successors: Vec<u64>,
}

/// Compares and acts until the replica stops.
pub async fn run(replica: Arc<Replica>) {
    let mut watch = Watch::default();
    loop {
        match poll(&replica, &mut watch).await {
            Ok(None) => {}
            Ok(Some(stop)) => return stop_for_good(&replica, stop).await,
            Err(error) => return replica.life.fail(error.to_string()),
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_EVERY) => {}
            () = replica.life.cancel.cancelled() => return,
        }
    }
}

async fn poll(replica: &Replica, watch: &mut Watch) -> Result<Option<Stop>, StateError> {
    let checksums = &replica.checksums;
    let me = replica.id();
    let state = read_state(&replica.storage.state)?;
    let newest = state.own.keys().next_back().copied().unwrap_or(0);
    checksums.seen().own.clone_from(&state.own);
    let now = Instant::now();
    if watch.asked.is_none_or(|(at, index)| index != newest || now.duration_since(at) >= ASK_EVERY) {
        watch.asked = Some((now, newest));
        ask_all(replica, &state).await;
    }
    // The answers are newer than the state that was read, which does no harm: published values never change.
    let (comparison, note) = {
        let mut seen = checksums.seen();
        seen.others.retain(|member, _| state.members.contains(member));
        (state.compare(me, &seen), seen.note.clone())
    };
    if let Verdict::Minority { index, own, majority } = comparison.verdict {
        let mut seen = checksums.seen();
        seen.status = status_of(&comparison, None);
        let right = state.values_at(me, &seen, index).into_iter().filter(|(_, value)| *value == majority);
        let successors = right.map(|(member, _)| member).collect();
        let why = format!(
            "its checksum at log index {index} is {}, and a majority of the voters has {}",
            show_value(own),
            show_value(majority)
        );
        return Ok(Some(Stop { why, successors }));
    }
    if let Some(why) = state.rejected() {
        return Ok(Some(Stop { why, successors: Vec::new() }));
    }
    let doubt = state.record.split.is_some() || note.is_some();
    if doubt && let Some(removed) = replica.removed() {
        let why = format!("{removed} while the replicas' checksums differed");
        return Ok(Some(Stop { why, successors: Vec::new() }));
    }
    let overdue = match &comparison.verdict {
        Verdict::Undecided { .. } => {
            now.duration_since(*watch.undecided_since.get_or_insert(now)) >= UNDECIDED_MAX
        }
        _ => {
            watch.undecided_since = None;
            false
        }
    };
    let found = match &comparison.verdict {
        Verdict::Split { index, values } => Some(ChecksumSplit { index: *index, values: values.clone() }),
        Verdict::Undecided { index, values, .. } if overdue => {
            Some(ChecksumSplit { index: *index, values: values.clone() })
        }
        _ => None,
    };
    let note = keep_note(
        replica,
        note,
        &state.record,
        &comparison.verdict,
        found.as_ref(),
        &mut watch.note_unwritten,
    )
    .await;
    let contested = match &comparison.verdict {
        Verdict::Undecided { index, .. } => Some(*index),
        _ => None,
    };
    {
        let mut seen = checksums.seen();
        let recorded = state.record.split.as_ref().map(|split| split.index);
        seen.split = recorded.or(note.as_ref().map(|note| note.index)).or(contested);
        seen.recorded = recorded.is_some();
        seen.status = status_of(&comparison, state.record.split.as_ref().or(note.as_ref()));
        seen.note = note;
        say(watch, &seen.status);
    }
    replica.storage.snapshots.set_paused(checksums.is_contested());
    if let Some(index) = comparison.agreed {
        checksums.agreed.send_if_modified(|agreed| std::mem::replace(agreed, index.max(*agreed)) < index);
    }
    if found.is_some() || state.record.split.is_some() {
        record(replica).await?;
    }
    Ok(None)
}

async fn ask_all(replica: &Replica, state: &State) {
    let me = replica.id();
    let published: Vec<(u64, u64)> = state.own.iter().map(|(index, value)| (*index, *value)).collect();
    let request = Request::Checksums { from: me, published };
    let asked = state.members.iter().filter(|member| **member != me).map(|member| {
        let request = &request;
        async move {
            let client = replica.client(*member)?;
            match client.request(request, ASK_TIMEOUT + replica.election.round_trip(*member)).await {
                Ok(Reply::Checksums(published)) => Some((*member, published)),
                _ => None,
            }
        }
    });
    for (member, published) in join_all(asked).await.into_iter().flatten() {
        replica.checksums.answered(member, published);
    }
}

/// The note of a split in this replica's data directory, as it has to be now. It holds for a replica that learned of the
/// split and has no leader's record of it, over restarts.
async fn keep_note(
    replica: &Replica,
    note: Option<Note>,
    record: &ChecksumsRecord,
    verdict: &Verdict,
    found: Option<&ChecksumSplit>,
    unwritten: &mut bool,
) -> Option<Note> {
    let settled = |note: &Note| {
        // While the record stands, only an operator ends the split.
        record.split.is_none()
            && (record.accepted.is_some_and(|accepted| accepted.index >= note.index)
                || matches!(verdict, Verdict::Agrees { index } if *index >= note.index))
    };
    let wanted = match note.clone() {
        Some(note) if settled(&note) => None,
        Some(note) => Some(note),
        None if record.split.is_some() => None,
        None => found.cloned(),
    };
    if wanted != note {
        *unwritten = true;
    }
    if *unwritten {
        let dir = replica.config.data_dir.clone();
        let to_write = wanted.clone();
        let written =
            tokio::task::spawn_blocking(move || checksum_notes::write_note(&dir, to_write.as_ref())).await;
        match written.map_err(std::io::Error::other).and_then(|written| written) {
            Ok(()) => *unwritten = false,
            Err(error) if wanted != note => tracing::error!(%error, "failed to persist the checksum state"),
            // The note stays in memory, and each later look tries again without another log line.
            Err(_) => {}
        }
    }
    wanted
}

/// If this replica leads, has the split recorded in the replicated state, with all values that are known.
async fn record(replica: &Replica) -> Result<(), StateError> {
    // Not while an operator's decision is being carried out, and not based on what was read before it.
    let Ok(_alone) = replica.changing.try_lock() else { return Ok(()) };
    if !replica.leads(&replica.metrics()) || !replica.formed.load(Ordering::Acquire) {
        return Ok(());
    }
    let state = read_state(&replica.storage.state)?;
    let command = {
        let seen = replica.checksums.seen();
        let me = replica.id();
        let index = match (&state.record.split, &seen.note, state.compare(me, &seen).verdict) {
            (Some(split), ..) => split.index,
            (None, _, Verdict::Split { index, .. }) | (None, Some(_), Verdict::Undecided { index, .. }) => {
                index
            }
            _ => return Ok(()),
        };
        let values = state.values_at(me, &seen, index);
        let known = state.record.split.map(|split| split.values).unwrap_or_default();
        if values.iter().all(|(member, _)| known.iter().any(|(named, _)| named == member)) {
            return Ok(());
        }
        Command::ChecksumSplit { index, values }
    };
    let bytes = replica.encode(&Proposal { command, idempotency: None });
    if let Err(refusal) = replica.write_entry(bytes, None, RECORD_DEADLINE).await {
        tracing::debug!(?refusal, "the split was not recorded; the next look tries again");
    }
    Ok(())
}

fn status_of(comparison: &Comparison, split: Option<&ChecksumSplit>) -> ChecksumStatus {
    let (state, index, values) = match (&comparison.verdict, split) {
        (Verdict::Minority { index, .. }, _) => (ChecksumState::Minority, *index, Vec::new()),
        (_, Some(split)) => (ChecksumState::Split, split.index, split.values.clone()),
        (Verdict::Split { index, values }, None) => (ChecksumState::Split, *index, values.clone()),
        (Verdict::Undecided { index, values, .. }, None) => {
            (ChecksumState::Undecided, *index, values.clone())
        }
        (Verdict::Agrees { index }, None) => (ChecksumState::Agrees, *index, Vec::new()),
        (Verdict::Waiting, None) => (ChecksumState::Waiting, 0, Vec::new()),
    };
    ChecksumStatus { state, index, values, differing: comparison.differing.iter().copied().collect() }
}

/// Logs what has changed since the last look.
fn say(watch: &mut Watch, status: &ChecksumStatus) {
    if watch.said == Some(status.state) {
        return;
    }
    let index = status.index;
    let values = show_values(&status.values);
    match status.state {
        ChecksumState::Split => tracing::error!(
            index,
            %values,
            "the replicas' checksums differ and none is that of a majority: no key is acquired until an operator decides \
             (holdfast cluster accept-checksum)"
        ),
        ChecksumState::Undecided => tracing::warn!(
            index,
            %values,
            "the replicas' checksums differ: no key is acquired here until enough of them are known"
        ),
        ChecksumState::Agrees if watch.said.is_some() => {
            tracing::info!(index, "this replica's checksum is that of a majority");
        }
        _ => {}
    }
    watch.said = Some(status.state);
}

/// This replica's state is wrong: it hands over, and never serves again.
async fn stop_for_good(replica: &Replica, Stop { why, successors }: Stop) {
    let why = format!(
        "{why}. The state of this replica (member {}) is wrong, so it has stopped permanently. Remove the member (holdfast \
         cluster remove {}), empty {}, start the controller again and add it (holdfast cluster add)",
        replica.id(),
        replica.id(),
        replica.config.data_dir.display()
    );
    tracing::error!(%why, "this replica's checksum differs from the others'");
    replica.checksums.stopped.store(true, Ordering::Release);
    replica.storage.snapshots.close();
    replica.raft.runtime_config().elect(false);
    let dir = replica.config.data_dir.clone();
    let text = why.clone();
    let mark = async {
        let marked = tokio::task::spawn_blocking(move || checksum_notes::mark_stopped(&dir, &text));
        let marked = tokio::time::timeout(MARK_DEADLINE, marked).await.map_err(std::io::Error::other);
        let marked = marked.and_then(|done| done.map_err(std::io::Error::other)?);
        if let Err(error) = marked {
            tracing::error!(%error, "the mark that keeps this replica stopped can't be written");
        }
    };
    let lead_away = async {
        for successor in successors {
            if hand_over(replica, Some(successor), HAND_OVER_DEADLINE / 4).await {
                return;
            }
        }
        if !hand_over(replica, None, HAND_OVER_DEADLINE).await {
            tracing::warn!("leadership was not handed over in time; the others elect a leader");
        }
    };
    // A slow disk must not delay the hand-over.
    tokio::join!(mark, lead_away);
    replica.life.fail(why);
    // From here on it neither votes nor stores anything, although the process may run a little longer.
    replica.life.cancel.cancel();
    if let Err(error) = replica.raft.shutdown().await {
        tracing::warn!(%error, "the replica did not stop cleanly");
    }
}
