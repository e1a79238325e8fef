//! The leader's periodic duties: forming a new cluster, advancing cluster time, sweeping, and time limits.

use crate::migration::{due_raise, old_level};
use crate::replica::{Replica, leads_with_quorum};
use crate::system::boot_clock::{boot_ms, wall_ms};
use crate::transport::wire::ProposeRefusal;
use holdfast_keys::KEY_EVENTS_KEPT_DEFAULT;
use holdfast_state::backends::{BackendReads, TERMINATED_KEEP_MS_DEFAULT};
use holdfast_state::cluster::FormCluster;
use holdfast_state::log::{Command, SweepReads};
use holdfast_tables::codec::{FORMAT_LEVEL_FIRST, FORMAT_LEVEL_MIN};
use holdfast_tables::{CHECKSUM_EVERY, ReadState, StateError, View};
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const POLL_EVERY: Duration = Duration::from_millis(200);
/// The idle time after which a leader proposes an empty entry, so that a longer gap in the log means an
/// outage. `QUIET_MS_MAX` in `holdfast_tables`, which is subtracted from such a gap, must exceed this.
pub const TICK_AFTER_MS: u64 = 1_000;
/// The idle time after which a leader appends empty entries up to the next index at which replicas compare
/// checksums, so that the last writes are compared too.
const COMPARE_AFTER_MS: u64 = 10_000;
/// Maximum bytes appended to the log between two snapshots. The log grows to twice this size, plus files that
/// the last purge left. While a snapshot is sent, the bound is three times this plus `HELD_LOG_BYTES_MAX`.
const LOG_BYTES_PER_SNAPSHOT: u64 = 256 << 20;
/// Most consecutive sweep or time-limit entries before the other duties are checked again.
const IN_A_ROW_MAX: usize = 64;
/// After this many election timeouts without a leader, a replica stands for election even with an unhealthy
/// disk. It may have the newest log, so that no other can win. It replicates that log and then steps down.
const UNFIT_STANDS_TIMEOUTS: u64 = 10;
/// How long to wait before asking openraft for a snapshot again, if it built none (e.g. checksums differ).
const SNAPSHOT_AGAIN_MS: u64 = 60_000;
/// The timeout of each proposal. A command that is still due is proposed again at the next poll.
const PROPOSE_DEADLINE: Duration = Duration::from_secs(2);

pub async fn run(replica: Arc<Replica>) {
    let began_boot_ms = boot_ms();
    let mut applied = replica.applied.clone();
    let mut last_applied = (0, boot_ms());
    let mut snapshot = (0, 0);
    let mut asked_boot_ms = None;
    loop {
        replica.raft.runtime_config().elect(may_stand(&replica, began_boot_ms));
        bound_log(&replica, &mut snapshot).await;
        let mut result = purge_old_level_log(&replica, &mut asked_boot_ms).await;
        if result.is_ok() {
            result = poll(&replica, &mut last_applied).await;
        }
        if let Err(error) = result {
            replica.life.fail(error.to_string());
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_EVERY) => {}
            // Until the cluster is formed at a supported format level, also wake on every applied entry.
            changed = applied.changed(), if !replica.formed.load(Ordering::Acquire) => {
                if changed.is_err() { return }
            }
            () = replica.life.cancel.cancelled() => return,
        }
    }
}

/// Returns whether this replica may stand for election when openraft's own, fallback election timer fires.
fn may_stand(replica: &Replica, began_boot_ms: u64) -> bool {
    let heard_boot_ms = replica.stamper.leader_heard_boot_ms.load(Ordering::Acquire).max(began_boot_ms);
    let timeout_ms = replica.config.election_timeout_ms * UNFIT_STANDS_TIMEOUTS;
    let is_needed = || boot_ms().saturating_sub(heard_boot_ms) > timeout_ms;
    let is_sound = !replica.checksums.is_stopped() && replica.removed().is_none();
    is_sound && (replica.disk.may_lead() || is_needed())
}

async fn poll(replica: &Arc<Replica>, last_applied: &mut (u64, u64)) -> Result<(), StateError> {
    let view = View(replica.storage.state.clone());
    if !replica.formed.load(Ordering::Acquire)
        && let Some(cluster) = view.cluster()?
    {
        if cluster.cluster_id != replica.naming.cluster_id {
            let (named, formed) = (&replica.naming.cluster_id, cluster.cluster_id);
            replica
                .life
                .fail(format!("this disk belongs to cluster {named}, but its log formed cluster {formed}"));
            return Ok(());
        }
        replica.formed.store(old_level(&view)?.is_none(), Ordering::Release);
    }
    let applied = replica.applied.borrow().index;
    if applied != last_applied.0 {
        *last_applied = (applied, boot_ms());
    }
    let (leads, term) = {
        let metrics = replica.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.current_leader == Some(replica.id()) && metrics.state.is_leader(), metrics.current_term)
    };
    if !leads || !replica.disk.may_lead() {
        return Ok(());
    }
    if !replica.formed.load(Ordering::Acquire) {
        match due_raise(&view)? {
            Some(raise) => {
                tracing::warn!(level = FORMAT_LEVEL_MIN, "raising the format level of an older cluster");
                propose(replica, raise, None).await
            }
            None => propose(replica, form(replica), Some(wall_ms())).await,
        };
        return Ok(());
    }
    // Propose nothing without a quorum. Outages are detected as gaps between the log's timestamps, and if the
    // next leader committed entries proposed now, they would hide this outage.
    if !leads_with_quorum(&replica.metrics(), &replica.election) {
        return Ok(());
    }
    // Propose an empty entry when idle, so that idle time is not mistaken for an outage after a restart.
    if boot_ms().saturating_sub(last_applied.1) >= TICK_AFTER_MS {
        propose(replica, Command::Tick, None).await;
    }
    let quiet = boot_ms().saturating_sub(last_applied.1) >= COMPARE_AFTER_MS;
    let awaited = replica.checksums.awaits_checksum_after(applied - applied % CHECKSUM_EVERY);
    if !applied.is_multiple_of(CHECKSUM_EVERY) && (quiet || awaited) {
        for _ in applied..applied.next_multiple_of(CHECKSUM_EVERY) {
            if !propose(replica, Command::Tick, None).await {
                break;
            }
        }
    }
    // Read the time only once, so that work that becomes due during this loop is batched at the next poll.
    let now_ms = replica.now_ms(term);
    for due in [View::due_sweep, due_time_limits] {
        for _ in 0..IN_A_ROW_MAX {
            let Some(command) = due(&view, now_ms)? else { break };
            if replica.life.cancel.is_cancelled() || !propose(replica, command, None).await {
                break;
            }
        }
    }
    Ok(())
}

/// Triggers a snapshot every [`LOG_BYTES_PER_SNAPSHOT`], since openraft counts only entries. `last` holds the
/// last snapshot's index, and the log's count of appended bytes when a snapshot was last seen or requested.
async fn bound_log(replica: &Replica, last: &mut (u64, u64)) {
    let index = replica.storage.snapshots.index();
    let appended = replica.storage.log.appended_bytes();
    replica.storage.snapshots.transfers.set_appended_bytes(appended);
    if index != last.0 {
        // Purge the log up to the previous snapshot, since openraft's own limit counts entries, not bytes.
        if last.0 > 0 {
            let _ = replica.raft.trigger().purge_log(last.0).await;
        }
        *last = (index, appended);
    }
    replica.storage.snapshots.transfers.set_purged(replica.metrics().purged.map_or(0, |at| at.index));
    if appended - last.1 >= LOG_BYTES_PER_SNAPSHOT {
        last.1 = appended;
        // The trigger fails only if the replica is stopping.
        let _ = replica.raft.trigger().snapshot().await;
    }
}

/// Snapshots and purges the log up to the last raise of the format level, so that new members never apply
/// entries of an earlier level.
async fn purge_old_level_log(replica: &Replica, asked_boot_ms: &mut Option<u64>) -> Result<(), StateError> {
    let since = View(replica.storage.state.clone()).format_since()?;
    let purged = replica.raft.metrics().borrow_watched().purged.map_or(0, |at| at.index);
    if purged >= since {
        return Ok(());
    }
    // The triggers below fail only if the replica is stopping.
    if replica.storage.snapshots.index() >= since {
        let _ = replica.raft.trigger().purge_log(since).await;
    } else if asked_boot_ms.is_none_or(|asked| boot_ms().saturating_sub(asked) >= SNAPSHOT_AGAIN_MS) {
        *asked_boot_ms = Some(boot_ms());
        let _ = replica.raft.trigger().snapshot().await;
    }
    Ok(())
}

/// Returns the command that enforces time limits and drain deadlines, if any is due. The affected backends
/// are chosen when the entry is applied.
pub fn due_time_limits<R: ReadState>(view: &View<R>, now_ms: u64) -> Result<Option<Command>, StateError> {
    Ok(view.has_time_limits_due(now_ms)?.then_some(Command::EnforceTimeLimits))
}

/// Builds the command that forms the cluster from the arguments of `cluster init`. A member restored from a
/// backup has none, so the lease, retention and format level then come from the restore's record.
fn form(replica: &Replica) -> Command {
    let founding = replica.naming.founding.as_ref();
    Command::FormCluster(FormCluster {
        cluster_id: replica.naming.cluster_id.clone(),
        token_secret: rand::random(),
        lease: founding.map_or_else(Default::default, |founding| founding.lease),
        terminated_keep_ms: founding
            .map_or(TERMINATED_KEEP_MS_DEFAULT, |founding| founding.terminated_keep_ms),
        key_events_kept: founding.map_or(KEY_EVENTS_KEPT_DEFAULT, |founding| founding.key_events_kept),
        format_level: founding.map_or(FORMAT_LEVEL_FIRST, |founding| founding.format_level),
        admin_digest: founding.and_then(|founding| founding.admin_digest.clone()),
        max_ttl_ms: founding.and_then(|founding| founding.max_ttl_ms()),
    })
}

async fn propose(replica: &Arc<Replica>, command: Command, anchor_ms: Option<u64>) -> bool {
    match replica.write_entry(command, anchor_ms, PROPOSE_DEADLINE).await {
        Ok(_) => true,
        Err(ProposeRefusal::NotLeader) => false,
        Err(refusal) => {
            tracing::debug!(
                ?refusal,
                "a periodic proposal of the leader failed; retrying if it is still due"
            );
            false
        }
    }
}
