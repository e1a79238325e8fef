//! The status of a replica and its cluster, for `/metrics`, `/ctrl/ready` and `/ctrl/cluster`.

use crate::api::{ChecksumStatus, MemberStatus, OtherCluster, ReplicaStatus};
use crate::election::decide::Voters;
use crate::election::explain::{narrow_link, no_leader};
use crate::identity::naming::Naming;
use crate::in_flight::InFlightNow;
use crate::membership::changes::settled_voters;
use crate::membership::init::InitError;
use crate::state::activity::Activity;
use crate::store::Store;
use crate::system::boot_clock::boot_ms;
use crate::system::disk_fitness::Unfit;
use crate::transport::contacts::Problem;
use holdfast_tls::PeerTls;
use openraft::async_runtime::watch::WatchReceiver;
use prometheus_client::metrics::histogram::Histogram;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A replica's metrics. Reading them never waits for the disk or for other members.
#[derive(Debug, Clone)]
pub struct StoreMetrics {
    /// Whether this replica leads with a quorum.
    pub is_leader: bool,
    pub leader: Option<u64>,
    pub term: u64,
    pub last_log: u64,
    pub applied: u64,
    /// The log index of this replica's last snapshot.
    pub snapshot: u64,
    pub purged: u64,
    /// Free space on the data directory's file system, or `None` if it cannot be determined.
    pub disk_free_bytes: Option<u64>,
    pub disk_reserve_bytes: u64,
    /// Whether less than the reserve is free.
    pub disk_full: bool,
    /// Whether a write has been waiting for the disk for too long.
    pub disk_stuck: bool,
    /// Durations of log syncs, in seconds: one for each batch of votes, entries, truncations and purges.
    pub log_syncs: Histogram,
    /// The duration so far of the log sync in progress, if any.
    pub log_sync_under_way_ms: Option<u64>,
    /// Durations of commits to the state database, in seconds. Responses do not wait for them.
    pub state_commits: Histogram,
    /// How long it took to apply the entries of each batch, in seconds.
    pub applies: Histogram,
    /// Keys that expired instead of being released. Each is counted on at most one replica.
    pub expired_keys: u64,
    /// Key renewals by drones that arrived in the second half of the time between the renewal being due and
    /// the backend getting SIGTERM for lack of it. Only the leader counts them.
    pub late_renewals: u64,
    pub in_flight: InFlightNow,
    /// The format level in force, as far as this replica has applied the log.
    pub format_level: u32,
    pub checksums: ChecksumStatus,
    /// The reason, if any, why this replica must not lead.
    pub unfit: Option<&'static str>,
    pub failed: Option<String>,
}

impl Store {
    pub fn metrics(&self) -> StoreMetrics {
        let replica = &self.replica;
        let status = self.status();
        let unfit = replica.disk.unfit();
        let Activity { batches, expired_keys, late_renewals } = replica.storage.state.activity();
        let leader = status.leader.map(|leader| leader.id);
        StoreMetrics {
            is_leader: leader == Some(replica.id()),
            leader,
            term: status.term,
            last_log: status.last_log,
            applied: status.applied,
            snapshot: status.snapshot,
            purged: replica.raft.metrics().borrow_watched().purged.map_or(0, |at| at.index),
            disk_free_bytes: replica.disk.free_bytes(),
            disk_reserve_bytes: replica.config.disk_reserve_bytes,
            disk_full: matches!(unfit, Some(Unfit::Full { .. })),
            disk_stuck: matches!(unfit, Some(Unfit::Stuck { .. })),
            log_syncs: replica.storage.log.timer().times().clone(),
            log_sync_under_way_ms: replica.storage.log.timer().in_flight_ms(),
            state_commits: replica.storage.state.timer().times().clone(),
            applies: batches.clone(),
            expired_keys: expired_keys.get(),
            late_renewals: late_renewals.get(),
            in_flight: self.in_flight.now(),
            format_level: status.format_level,
            checksums: status.checksums,
            unfit: unfit.map(|why| why.cause()),
            failed: replica.life.failure(),
        }
    }

    /// Returns why this replica is not ready, without asking peers: it has failed, its disk is full or stuck,
    /// its format level is too old, or no leader has contacted it since it became a member.
    pub fn not_ready(&self) -> Option<String> {
        let failed = self.replica.life.failure();
        failed
            .or_else(|| self.replica.disk.unfit().map(|why| why.to_string()))
            .or_else(|| self.replica.old_level_error())
            .or_else(|| self.first_contact_advice())
    }

    /// Returns a warning if the disk is full or stuck, or has less than ten times its reserve free.
    pub fn disk_warning(&self) -> Option<String> {
        let disk = &self.replica.disk;
        let reserve = self.replica.config.disk_reserve_bytes;
        disk.unfit().map(|why| format!("{why}; this member must not lead")).or_else(|| {
            let free_mib = disk.free_bytes().filter(|free| *free < reserve.saturating_mul(10))? >> 20;
            Some(format!(
                "the disk has {free_mib} MiB free, and is full below its reserve of {} MiB",
                reserve >> 20
            ))
        })
    }

    /// Uses the errors from connecting to the voters to explain why no majority is reachable, and what to do.
    /// Call it when a linearizable read has failed, even if a leader is known: that leader may be gone.
    pub fn no_majority(&self) -> Option<String> {
        let voters: Vec<u64> = self.replica.metrics().membership_config.membership().voter_ids().collect();
        let problems: Vec<(u64, Problem)> = voters
            .iter()
            .filter_map(|id| Some((*id, self.replica.endpoint.contacts.problem(*id)?)))
            .collect();
        why_no_majority(voters.len(), &problems)
    }

    /// Returns the time since this replica last heard from a leader or led a quorum.
    pub fn leaderless_for(&self) -> Duration {
        let heard_boot_ms = self.replica.stamper.leader_heard_boot_ms.load(Ordering::Acquire);
        Duration::from_millis(boot_ms().saturating_sub(heard_boot_ms))
    }

    pub fn id(&self) -> u64 {
        self.replica.id()
    }

    pub fn cluster_id(&self) -> &str {
        &self.replica.naming.cluster_id
    }

    /// Returns the error for a request to form a cluster, which an existing member always refuses.
    pub fn refuse_init(&self) -> InitError {
        let Naming { cluster_id, member_id, founding } = &self.replica.naming;
        match founding {
            Some(founding) if self.waits_for_init() => InitError::Bound {
                addr: "(this one)".to_owned(),
                to: format!(
                    "the init of {} that began at {}",
                    founding.members.join(","),
                    founding.coordinator_addr()
                ),
            },
            _ => InitError::AlreadyInitialised { member: *member_id, cluster_id: cluster_id.clone() },
        }
    }

    /// Returns whether this member has been assigned its id, but no leader has contacted it yet.
    fn waits_for_init(&self) -> bool {
        let metrics = self.replica.raft.metrics();
        !self.replica.formed.load(Ordering::Acquire)
            && metrics.borrow_watched().membership_config.membership().nodes().next().is_none()
    }

    /// Returns advice for the operator if this new member still waits for its first contact from a leader.
    fn first_contact_advice(&self) -> Option<String> {
        if !self.waits_for_init() {
            return None;
        }
        let Naming { member_id, founding, .. } = &self.replica.naming;
        Some(match founding {
            Some(founding) => format!(
                "named member {member_id} by the init that began at {}; waiting for its leader. If \"holdfast cluster status\" \
                 there and at the other members says that no cluster was formed, repeat \"holdfast cluster init\" there. Only \
                 if none was ever formed and that disk is lost, empty the data directories of all members",
                founding.coordinator_addr()
            ),
            None => format!("named member {member_id} by \"holdfast cluster add\"; waiting for the leader"),
        })
    }

    pub fn status(&self) -> ReplicaStatus {
        let replica = &self.replica;
        let metrics = replica.metrics();
        let membership = metrics.membership_config.membership();
        let id = replica.id();
        let is_leader = metrics.current_leader == Some(id);
        let voters: Vec<u64> = membership.voter_ids().collect();
        let leader = replica.leader.borrow().clone();
        let links = replica.election.links();
        let sets = membership.get_joint_config();
        // If a leader is known, show a member as a voter only once its promotion is committed.
        let shown = match leader {
            Some(_) => settled_voters(membership, metrics.committed_membership_config.membership()),
            None => voters.iter().copied().collect(),
        };
        let problems: BTreeMap<u64, Problem> = membership
            .nodes()
            .filter_map(|(member, _)| Some((*member, replica.endpoint.contacts.problem(*member)?)))
            .collect();
        let of_voters = voters.iter().filter_map(|voter| problems.get(voter));
        let lost_majority = lost_majority(voters.len(), of_voters);
        let problem = |member: u64| {
            let Some(problem) = problems.get(&member) else {
                if member == id
                    && let Some(why) = replica.endpoint.tls.as_ref().and_then(PeerTls::refused_reload)
                {
                    return Some(format!(
                        "it keeps its old peer certificate, but a restart would read the new files: replace them ({why})"
                    ));
                }
                let refusal = replica.endpoint.contacts.snapshot_refusal(member);
                let narrow = links.get(&member).filter(|link| link.is_narrow).map(|_| narrow_link(id));
                return narrow.or(refusal).or_else(|| replica.endpoint.membership.awaits(member));
            };
            let lost = if *problem == Problem::LostDisk { lost_majority.clone() } else { None };
            Some(lost.unwrap_or_else(|| problem.to_string()))
        };
        let members = membership
            .nodes()
            .map(|(member, node)| (member, node, replica.endpoint.directory.versions_of(*member)))
            .map(|(member, node, versions)| MemberStatus {
                id: *member,
                peer_addr: node.peer_addr.clone(),
                identity: node.identity,
                problem: problem(*member),
                url: replica.endpoint.directory.url_of(*member),
                version: versions.as_ref().map(|versions| versions.program.clone()),
                format_level_max: versions.map(|versions| versions.format_level_max),
                voter: shown.contains(member),
                answers: is_leader.then(|| replica.is_in_touch(&metrics, *member)),
                round_trip: (*member == id)
                    .then_some(Duration::ZERO)
                    .or(links.get(member).map(|link| link.round_trip)),
                last_log: if *member == id {
                    metrics.last_log_index
                } else {
                    // Omit an unreachable member's log index, which is stale if its disk was lost.
                    let reached = !problems.contains_key(member);
                    let replicated = if reached { metrics.replication.as_ref() } else { None };
                    replicated.and_then(|r| r.get(member).copied().flatten()).map(|at| at.index)
                },
            })
            .collect();
        ReplicaStatus {
            id,
            term: metrics.current_term,
            no_leader: leader.is_none().then(|| no_leader(id, &Voters(sets.clone()), &links)),
            leader,
            is_leader,
            last_log: metrics.last_log_index.unwrap_or(0),
            applied: replica.applied.borrow().index,
            snapshot: replica.storage.snapshots.index(),
            members,
            checksums: replica.checksums.status(),
            format_level: replica.endpoint.membership.format_level(),
        }
    }

    /// Returns the recently seen controllers of clusters restored from this one and, if this one was itself
    /// restored, of any other cluster that has connected.
    pub fn other_clusters(&self) -> Vec<OtherCluster> {
        self.replica.endpoint.other_clusters.recent()
    }

    pub fn removed(&self) -> Option<String> {
        self.replica.removed()
    }

    /// Returns the log index of the current membership, which changes when a member joins, leaves or moves.
    pub fn membership_index(&self) -> u64 {
        self.replica.endpoint.membership.index()
    }

    /// Returns the first index that is still in this replica's log. Earlier entries are in its snapshot.
    pub fn log_begins_at(&self) -> u64 {
        let metrics = self.replica.raft.metrics();
        let purged = metrics.borrow_watched().purged;
        purged.map_or(0, |at| at.index + 1)
    }
}

/// Explains why no majority is reachable, or returns `None` if one is. `problems` must be only of voters.
fn why_no_majority(voters: usize, problems: &[(u64, Problem)]) -> Option<String> {
    if voters - problems.len() > voters / 2 {
        return None;
    }
    if let Some(lost) = lost_majority(voters, problems.iter().map(|(_, problem)| problem)) {
        return Some(lost);
    }
    let each: Vec<String> = problems.iter().map(|(id, problem)| format!("member {id}: {problem}")).collect();
    Some(format!("no majority of the {voters} voters is reachable ({})", each.join("; ")))
}

/// Returns recovery advice if so many voters have lost their disks that no majority remains.
fn lost_majority<'a>(voters: usize, problems: impl Iterator<Item = &'a Problem>) -> Option<String> {
    let lost = problems.filter(|problem| **problem == Problem::LostDisk).count();
    (lost > 0 && voters - lost <= voters / 2).then(|| {
        format!(
            "{lost} of {voters} voters have lost their disks, so committed entries may be lost: restore a backup into a \
             new cluster of one, and add the others with empty data directories"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_majority_says_to_restore_and_a_refused_member_says_why() {
        let lost = |id| (id, Problem::LostDisk);
        let refuses = |id| (id, Problem::Refuses("b:1 refused us: it belongs to cluster d".into()));
        assert_eq!(why_no_majority(3, &[lost(2)]), None);
        assert!(why_no_majority(3, &[lost(2), lost(3)]).is_some_and(|why| why.contains("restore a backup")));
        let both = why_no_majority(3, &[lost(2), refuses(3)]).unwrap();
        assert!(both.contains("member 2: lost disk") && both.contains("member 3: b:1 refused us"), "{both}");
        assert!(why_no_majority(5, &[lost(2), lost(3)]).is_none());
    }
}
