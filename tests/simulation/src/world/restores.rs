//! The operator stops all controllers and restores a backup, as in `raft-store/src/data_dir/restore.rs`. Drones and programs
//! are left as they are. Only what decides about keys is carried over, and the machines that have joined, with all their
//! access tokens (as with `--keep-admin-tokens`).

use super::formation::Formation;
use super::hosts::address;
use super::{MS, World};
use crate::invariants::observe;
use crate::raft::Image;
use holdfast_raft_store::simulated::{LeaderId, LogId, Member, Naming, SnapshotMeta, StoredMembership, Vote};
use holdfast_state::access::{AccessReads, AccessTokenRecord};
use holdfast_state::machines::{MachineReads, MachineRecord};
use holdfast_tables::codec::encode_at;
use holdfast_tables::{ClusterRecord, MemState, MemberIdsRecord, RestoredRecord, Table, row_keys};
use openraft::Membership;
use openraft::vote::RaftLeaderId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The first member of a restored cluster.
const MEMBER: u64 = 1;

/// What a restore needs of a backup.
#[derive(Debug, Clone)]
pub struct Backup {
    cluster: ClusterRecord,
    format_level: u32,
    /// What was left of a quarantine when it was made.
    wait_left_ms: u64,
    /// By their digests, as are their access tokens.
    machines: Vec<(String, MachineRecord)>,
    machine_tokens: Vec<(String, AccessTokenRecord)>,
}

impl Backup {
    /// `asked_ms` is `--quarantine`.
    fn quarantine_ms(&self, asked_ms: u64) -> u64 {
        self.cluster.ceiling_ms().max(self.wait_left_ms).max(asked_ms)
    }
}

impl World {
    fn back_up(&self, host: usize) -> Option<Backup> {
        let controller = self.hosts[host].controller()?;
        let (format_level, now_ms) = (controller.format_level(), controller.state.cluster_time_ms());
        controller.state.read(|view| {
            let wait_left_ms = view.quarantine_left_ms(now_ms).expect("the state can be read").unwrap_or(0);
            let mut machine_tokens = view.access_tokens().expect("the state can be read");
            machine_tokens.retain(|(_, token)| token.name.starts_with("machine/"));
            Some(Backup {
                cluster: view.cluster().expect("the state can be read")?,
                format_level,
                wait_left_ms,
                machines: view.machines().expect("the state can be read"),
                machine_tokens,
            })
        })
    }

    /// Restores the state of this host, which may lag behind, or an earlier cluster's backup. Returns whether that was possible.
    pub(super) fn restore(&mut self, host: usize) -> bool {
        let would_lose_records = self.options.has_files || self.options.has_alarms;
        let is_allowed =
            self.options.checks_identity && self.options.lasting.is_none() && !would_lose_records;
        let Some(newest) = self.back_up(host).filter(|_| is_allowed) else { return false };
        self.counts.restores += 1;
        self.counts.restores_in_quarantine += u64::from(newest.wait_left_ms > 0);
        let earlier = self.backup.replace(newest.clone()).filter(|_| self.dice.chance(300));
        // An earlier cluster's backup knows nothing of the stopped cluster, so the operator gives its quarantine.
        let asked_ms = earlier.as_ref().map_or(0, |_| newest.cluster.ceiling_ms().max(newest.wait_left_ms));
        // So does a backup from before the longest ttl was raised.
        let asked_ms = asked_ms.max(std::mem::take(&mut self.joins.raised_ttl_ms));
        let backup = earlier.unwrap_or(newest);
        let ClusterRecord { lease, max_ttl_ms, .. } = backup.cluster;
        self.formation = match self.dice.chance(700) {
            true => Formation::draw(&mut self.dice, backup.format_level),
            false => Formation { lease, max_ttl_ms, format_level: backup.format_level, upgrade_ns: 0 },
        };
        let (formation, quarantine_ms) = (self.formation, backup.quarantine_ms(asked_ms));
        self.note(|| {
            format!("{backup:?} is restored as {formation:?}, with a quarantine of {quarantine_ms} ms")
        });
        self.begin_cluster(host, &backup, quarantine_ms);
        if self.dice.chance(400) {
            let in_ns = self.dice.within(3_000..=15_000) * MS;
            self.after_in_phase(in_ns, move |world| {
                world.restore(host);
            });
        }
        true
    }

    /// Empties all disks, and writes that of the first member. The operator adds the others.
    fn begin_cluster(&mut self, host: usize, backup: &Backup, quarantine_ms: u64) {
        // Production keeps the backup's term. The invariants tell leaders and entries apart by their terms alone.
        let (mut term, mut index) = observe(|it| {
            (it.one_leader_per_term.newest().map_or(0, |(term, _)| term), it.replicas_agree.entries())
        });
        for old in 0..self.hosts.len() {
            self.kill_host(old);
            let log = self.hosts[old].disk().log.clone();
            term = term.max(log.vote.map_or(0, |vote| vote.leader_id.term));
            index = index.max(log.next_index());
            self.lose_disk(old);
        }
        let leader_id = LeaderId { term: term + 1, voted_for: MEMBER };
        let at = LogId { leader_id: leader_id.to_committed(), index };
        observe(|it| it.restored(at, MEMBER));
        let machines: Vec<&String> = backup.machines.iter().map(|(digest, _)| digest).collect();
        observe(|it| it.joins_are_allowed.restore(&machines));
        self.lost_members.clear();
        self.replaces = None;
        let cluster_id = format!("restored-{}", self.number());
        let rows = self.restored_rows(backup, index, quarantine_ms);
        let mut disk = self.hosts[host].disk();
        let member = Member { peer_addr: address(host), identity: disk.identity };
        let members = Membership::new(vec![BTreeSet::from([MEMBER])], BTreeMap::from([(MEMBER, member)]));
        let membership = StoredMembership::new(Some(at), members.expect("its voter is a member"));
        let meta = SnapshotMeta { last_log_id: Some(at), last_membership: membership.clone() };
        disk.naming = Some(Naming { cluster_id, member_id: MEMBER, founding: None });
        disk.log.vote = Some(Vote { leader_id, committed: false });
        disk.log.purge(at);
        disk.state = Arc::new(Image { rows, last: Some(at), membership });
        disk.snapshot = Some((meta, disk.state.clone()));
        drop(disk);
        (0..self.hosts.len()).for_each(|host| self.start_host(host, None));
    }

    fn restored_rows(&self, backup: &Backup, index: u64, quarantine_ms: u64) -> MemState {
        let Formation { lease, max_ttl_ms, format_level, .. } = self.formation;
        let restored = RestoredRecord {
            from_cluster_id: backup.cluster.cluster_id.clone(),
            from_index: 0,
            index,
            lease,
            max_ttl_ms,
            terminated_keep_ms: backup.cluster.terminated_keep_ms,
            key_events_kept: backup.cluster.key_events_kept,
            quarantine_ms,
            acquisitions_from_ms: None,
        };
        let mut ids = MemberIdsRecord::default();
        ids.set_members([MEMBER]);
        let meta = [
            (row_keys::FORMAT.to_vec(), format_level.to_be_bytes().to_vec()),
            (row_keys::MEMBER_IDS.to_vec(), encode_at(&ids, format_level)),
            (row_keys::RESTORED.to_vec(), encode_at(&restored, format_level)),
        ];
        let mut kept = Vec::from(meta.map(|(key, value)| (Table::Meta, key, value)));
        for (digest, machine) in &backup.machines {
            kept.push((Table::Machines, digest.as_bytes().to_vec(), encode_at(machine, format_level)));
        }
        for (digest, token) in &backup.machine_tokens {
            kept.push((Table::AccessTokens, digest.as_bytes().to_vec(), encode_at(token, format_level)));
        }
        let mut rows = MemState::default();
        rows.commit(kept.into_iter().map(|(table, key, value)| ((table, key), Some(value))).collect());
        rows
    }
}
