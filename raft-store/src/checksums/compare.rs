//! Detects diverged replicas (invariant 6). Each replica exchanges published checksums with all others,
//! compares them ([`holdfast_state::cluster::checksums`]) and acts on the verdict.
//!
//! ```text
//!   state ──own values──▶ exchange with every member ──▶ compare ─┬─ Agrees ───▶ snapshots may be sent up to here
//!                                                                ├─ Minority ─▶ mark on disk, hand over, stop for good
//!                                                                ├─ Undecided ▶ acquire nothing here; after a while: Split
//!                                                                └─ Split ────▶ acquire nothing: note on disk here, and
//!                                                                               the leader records it for all
//! ```
//!
//! *Undecided* lasts at most [`UNDECIDED_MAX`], after which missing checksums are given up. Acquisitions are
//! refused at once, but only a lasting difference is persisted, since a follower may just lag.
//!
//! A snapshot would spread a wrong state to its receiver. A replica therefore sends one only after a majority
//! has confirmed its state, unless too few respond ([`crate::cluster_view::checksums`]). It sends none while
//! checksums differ, or once it is in the minority.

use crate::api::{ChecksumState, ChecksumStatus};
use crate::cluster_view::checksum_notes::{self, Note};
use crate::cluster_view::checksums::KnownChecksums;
use crate::membership::hand_over::hand_over;
use crate::replica::Replica;
use crate::state::handle::StateHandle;
use crate::system::raft_thread::run_blocking;
use crate::transport::wire::{Reply, Request};
use futures::future::join_all;
use holdfast_state::cluster::checksums::{
    ChecksumReports, Comparison, Published, Verdict, compare, show_value, show_values,
};
use holdfast_state::log::Command;
use holdfast_tables::{ChecksumSplit, ChecksumsRecord, StateError, View};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// How often a replica checks whether it has published a new checksum.
const POLL_EVERY: Duration = Duration::from_millis(250);
/// How often a replica exchanges checksums with its peers when it has published no new one.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
const ASK_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for missing checksums before a disagreement without a majority counts as a split.
const UNDECIDED_MAX: Duration = Duration::from_secs(10);
const HAND_OVER_DEADLINE: Duration = Duration::from_secs(2);
/// How long a diverged replica waits for its stop marker to become durable before it stops anyway.
const MARK_DEADLINE: Duration = Duration::from_secs(5);
/// The timeout for committing the record that checksums differ. The leader retries at its next poll.
const RECORD_DEADLINE: Duration = Duration::from_secs(2);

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

    /// Returns the voters' known checksums at `index`.
    pub(super) fn values_at(&self, me: u64, seen: &KnownChecksums, index: u64) -> Vec<(u64, u64)> {
        let voters: BTreeSet<u64> = self.voters.iter().flatten().copied().collect();
        let value_of =
            |id: &u64| if *id == me { self.own.get(&index) } else { seen.others.get(id)?.get(&index) };
        voters.iter().filter_map(|id| Some((*id, *value_of(id)?))).collect()
    }

    /// Returns a reason to stop if an operator has accepted a checksum that differs from this replica's.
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

#[derive(Default)]
struct Watch {
    /// The time of the last exchange, and this replica's newest checksum index at that time.
    asked: Option<(Instant, u64)>,
    undecided_since: Option<Instant>,
    /// True if the local note that checksums differ has changed in memory, and is not on disk yet.
    note_unwritten: bool,
    said: Option<ChecksumState>,
}

struct Stop {
    why: String,
    /// Voters with the correct state, to which leadership should be handed.
    successors: Vec<u64>,
}

/// Compares checksums periodically and acts on the verdict, until the replica stops.
pub async fn run(replica: Arc<Replica>) {
    let mut watch = Watch::default();
    loop {
        match poll(&replica, &mut watch).await {
            Ok(None) => {}
            Ok(Some(stop)) => return stop_diverged(&replica, stop).await,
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
    if watch.asked.is_none_or(|(at, index)| index != newest || now.duration_since(at) >= EXCHANGE_INTERVAL) {
        watch.asked = Some((now, newest));
        ask_all(replica, &state).await;
    }
    // Peers' checksums may be newer than `state`, which is harmless: a published checksum never changes.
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
    let note = persist_split(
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

/// Updates, persists and returns this replica's record that checksums differ and none has a majority. The
/// record makes it refuse acquisitions even after a restart, and even if no leader has put that in the log.
async fn persist_split(
    replica: &Replica,
    note: Option<Note>,
    record: &ChecksumsRecord,
    verdict: &Verdict,
    found: Option<&ChecksumSplit>,
    unwritten: &mut bool,
) -> Option<Note> {
    let settled = |note: &Note| {
        // Clear the local note of differing checksums only if the replicated state records no disagreement,
        // since only an operator can end a recorded one.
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
        match run_blocking(move || checksum_notes::write_note(&dir, to_write.as_ref())).await {
            Ok(()) => *unwritten = false,
            Err(error) if wanted != note => tracing::error!(%error, "failed to persist the checksum state"),
            // Keep the note in memory. Later polls retry the write without logging again.
            Err(_) => {}
        }
    }
    wanted
}

/// If this replica leads, proposes an entry that records the members' differing checksums.
async fn record(replica: &Replica) -> Result<(), StateError> {
    // Take the lock before reading the state, so as not to race with an operator's decision.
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
    if let Err(refusal) = replica.write_entry(command, None, RECORD_DEADLINE).await {
        tracing::debug!(?refusal, "failed to record the checksum split; retrying at the next poll");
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

/// Logs the checksum status if it has changed since the last poll.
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

/// Stops a diverged replica permanently: writes the stop marker, hands over leadership and shuts down.
async fn stop_diverged(replica: &Replica, Stop { why, successors }: Stop) {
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
        let marked = run_blocking(move || checksum_notes::mark_stopped(&dir, &text));
        let marked = tokio::time::timeout(MARK_DEADLINE, marked).await.map_err(std::io::Error::other);
        if let Err(error) = marked.flatten() {
            tracing::error!(%error, "failed to write the stop marker of this diverged replica");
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
    // Write the stop marker and hand over leadership concurrently, so that a slow disk delays no hand-over.
    tokio::join!(mark, lead_away);
    replica.life.fail(why);
    // Shut Raft down at once, so that the replica neither votes nor stores while the process exits.
    replica.life.cancel.cancel();
    if let Err(error) = replica.raft.shutdown().await {
        tracing::warn!(%error, "the replica did not stop cleanly");
    }
}
