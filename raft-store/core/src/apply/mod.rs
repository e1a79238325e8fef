//! Applying a log entry.
//!
//! ```text
//!   apply ─▶ formed? ─▶ cluster time ─▶ idempotency ─▶ command ─▶ progress, checksum
//!                                           │             │
//!                          recorded answer ◀┘             └▶ acquire · renew · release · reports · actions ·
//!                                                            drones · lost drones · proxies · locks · time limits ·
//!                                                            templates · files · copies · key rules · alarms · sweep · checksums · format level
//! ```
//!
//! Every command checks first and writes after, so a refusal changes nothing but cluster time and checksum. An error
//! ([`StateError`]) means that this program or the disk has failed: two records contradict each other, or a token would
//! not grow, or the log raises the format level beyond what this program knows. The replica then stops.

mod access_tokens;
mod acquire;
mod actions;
mod alarms;
mod applier;
mod checkpoints;
mod checksum_split;
mod claims;
mod code;
mod copies;
mod drones;
mod files;
mod form_cluster;
mod idempotency;
mod key_revocations;
mod key_rules;
mod key_settings;
mod lease_pages;
mod listed;
mod lock;
mod lost_drones;
mod machines;
mod namespaces;
mod placement;
mod proxies;
mod raise_format_level;
mod release;
mod renew;
mod reports;
mod rounds;
mod running_checksum;
mod successors;
mod sweep;
mod templates;
mod time_limits;
mod tls_names;
mod tls_orders;
mod unsaved_alarms;
mod versions;

pub use files::RESERVED_BY;

use crate::codec::{FORMAT_LEVEL_COPIES, encode_at};
use crate::command::{Command, FromDrone, Proposal, Stamp};
use crate::kv::{ReadState, StateError, Table, keys};
use crate::limits::BATCH_ITEMS_MAX;
use crate::outcome::{Outcome, Refusal, Wakeup};
use crate::txn::{Head, Txn};
use crate::view::View;
use applier::Applier;
use holdfast_types::StartCause;
use holdfast_types::time::{ClusterTime, WallTime};
use renew::RenewMode;

/// Where an entry stands in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    pub term: u64,
    pub index: u64,
}

/// What follows from one entry, besides its writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    pub outcome: Outcome,
    /// The outcome is that of an earlier entry with the same idempotency key or claim.
    pub replayed: bool,
    pub wakeups: Vec<Wakeup>,
    /// Cluster time after the entry.
    pub cluster_time_ms: u64,
    pub tally: Tally,
}

/// What an entry did that metrics count and its outcome does not say.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    /// Keys that were held until they expired. Each of them means that a drone or a program was lost.
    pub expired_keys: u64,
    /// Keys that were renewed after more than half of the time between `renew` and `soft_terminate`.
    pub late_renewals: u64,
}

/// Applies the bytes of a proposal on top of `txn`. After an error the transaction must not be committed.
pub fn apply_encoded<R: ReadState + ?Sized>(
    txn: &mut Txn<'_, R>,
    at: Position,
    stamp: Stamp,
    proposal: &[u8],
) -> Result<Applied, StateError> {
    txn.begin_entry();
    let head = txn.take_head()?;
    let known = Proposal::decode_at(proposal, head.format_level)?;
    apply_if_known(txn, at, stamp, head, known.as_ref())
}

/// As [`apply_encoded`], for a proposal in the layout of the level in force.
pub fn apply<R: ReadState + ?Sized>(
    txn: &mut Txn<'_, R>,
    at: Position,
    stamp: Stamp,
    proposal: &Proposal,
) -> Result<Applied, StateError> {
    txn.begin_entry();
    let head = txn.take_head()?;
    apply_if_known(txn, at, stamp, head, Some(proposal))
}

fn apply_if_known<R: ReadState + ?Sized>(
    txn: &mut Txn<'_, R>,
    at: Position,
    stamp: Stamp,
    mut head: Head,
    proposal: Option<&Proposal>,
) -> Result<Applied, StateError> {
    let allowed = proposal.filter(|proposal| proposal.command.level() <= head.format_level);
    // Forming the cluster anchors cluster time, so nothing before it may move it.
    let forms = allowed.is_some_and(|proposal| matches!(proposal.command, Command::FormCluster(_)));
    let is_formed = head.cluster.is_some() || forms;
    if is_formed {
        head.progress.cluster_time_ms = head.progress.cluster_time_ms.max(stamp.cluster_time_ms);
    }
    let mut applier = Applier::new(txn, at, stamp.own_term_only, head);
    let cluster_time_ms = applier.now_ms;
    let outcome = match allowed {
        _ if !is_formed => Outcome::Refused(Refusal::NotFormed),
        None => Outcome::Refused(Refusal::LevelTooLow),
        Some(Proposal { command, idempotency: Some(idempotency) }) => {
            applier.run_once(idempotency, command)?
        }
        Some(Proposal { command, idempotency: None }) => applier.run(command)?,
    };
    let replayed = applier.replayed;
    let (head, wakeups, tally) = applier.finish();
    running_checksum::seal(txn, at, head);
    Ok(Applied { outcome, replayed, wakeups, cluster_time_ms, tally })
}

/// Applies a blank entry, which changes only the running checksum.
pub fn apply_blank<R: ReadState + ?Sized>(txn: &mut Txn<'_, R>, at: Position) -> Result<(), StateError> {
    txn.begin_entry();
    let head = txn.take_head()?;
    running_checksum::seal(txn, at, head);
    Ok(())
}

/// Applies a membership entry. The ids of the members that it names can never be given out again. `voters`
/// has two sets in a joint membership.
pub fn apply_membership<R: ReadState + ?Sized>(
    txn: &mut Txn<'_, R>,
    at: Position,
    ids: impl IntoIterator<Item = u64>,
    voters: Vec<Vec<u64>>,
) -> Result<(), StateError> {
    txn.begin_entry();
    let before = View(&*txn).member_ids()?;
    let head = txn.take_head()?;
    let mut used = before.clone();
    used.set_members(ids);
    if used != before {
        txn.put(Table::Meta, keys::MEMBER_IDS.to_vec(), encode_at(&used, head.format_level));
    }
    if head.format_level >= FORMAT_LEVEL_COPIES {
        copies::set_voters(txn, at.index, voters, used.members())?;
    }
    running_checksum::seal(txn, at, head);
    Ok(())
}

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    fn run(&mut self, command: &Command) -> Result<Outcome, StateError> {
        match command {
            Command::FormCluster(form) => self.form_cluster(form),
            Command::Acquire(acquire) => self.acquire(acquire, None, StartCause::Connect),
            Command::Start(start) => self.start(start),
            Command::PutTemplate { name, template } => self.put_template(name, template),
            Command::TryTemplate { name, template, key, watch_ms } => {
                self.try_template(name, template, key.clone(), *watch_ms)
            }
            Command::EndTrial { name, version, releases } => self.end_trial(name, *version, *releases),
            Command::RollBack { name, from, to, cause } => self.roll_back(name, *from, *to, cause.as_deref()),
            Command::DroneCondition { drone_id, session, condition } => {
                self.drone_condition(*drone_id, session, condition)
            }
            Command::DeleteTemplate { name } => self.delete_template(name),
            Command::Keep { key, template: Some(template) } => self.keep(key, template),
            Command::Keep { key, template: None } => self.unkeep(key),
            Command::RevokeKeyTokens { namespace, name, user, issuer, closes } => {
                self.revoke_key_tokens(namespace, name, user.as_deref(), issuer.as_deref(), *closes)
            }
            Command::SetAllowRenew { namespace, name, allow } => {
                self.set_allow_renew(namespace, name, *allow)
            }
            Command::RevokeKey { namespace, name } => self.revoke_key(namespace, name),
            Command::RegisterDrone(register) => self.register_drone(register),
            Command::Heartbeats(items) => self.heartbeats(items),
            Command::Terminate { backend_id, kind, reason } => self.terminate(backend_id, *kind, *reason),
            Command::Drain { cluster, drone, draining, deadline_in_ms } => {
                self.drain(cluster, drone, *draining, *deadline_in_ms)
            }
            Command::RevokeTokens { backend_id, user } => self.revoke_tokens(backend_id, user),
            Command::Sweep(sweep) => self.sweep(sweep),
            Command::Files(files) => self.files(files, &[]),
            Command::Copies(command) => self.replicas(command),
            Command::KeySettings(command) => self.key_settings(command),
            Command::Alarm(alarm) => self.alarm(alarm),
            Command::Machine(command) => self.machine(command),
            Command::RaiseMaxTtl { max_ttl_ms } => self.raise_max_ttl(*max_ttl_ms),
            Command::Backup { target, wall_ms, change } => self.backup(target, *wall_ms, change),
            Command::Addresses { controller, own, proxies } => self.addresses(*controller, own, proxies),
            Command::Tls(command) => self.tls(command),
            Command::Tick => Ok(Outcome::Done),
            Command::WallClock { wall_ms } => self.wall_clock(*wall_ms),
            Command::Batch(commands) => self.batch(commands),
            Command::EnforceTimeLimits => self.enforce_time_limits(),
            Command::ChecksumSplit { index, values } => self.note_checksum_split(*index, values),
            Command::AcceptChecksum { index, value } => self.accept_checksum(*index, *value),
            Command::RaiseFormatLevel { level, members } => self.raise_format_level(*level, members),
            Command::KeepAlives(backend_ids) => self.keep_alives(backend_ids),
            Command::Proxies { controller, proxies } => self.connected_proxies(*controller, proxies),
            Command::Certificate { cluster, proxy, request } => self.certificate(cluster, proxy, request),
            Command::Lock(lock) => self.lock(lock, None),
            Command::Claim { lock, claim, attempt } => self.claim(lock, *claim, *attempt),
            Command::ClaimManaged { lock, claim, attempt } => self.claim_managed(lock, *claim, *attempt),
            Command::Withdraw { namespace, name, what } => self.withdraw(namespace, name, what),
            Command::RenewLock(held) => self.renew_lock(held),
            Command::RenewLocks { client, steps } => self.renew_locks(client, steps),
            Command::Unlock(held) => self.unlock(held),
            Command::StopLock(held) => self.stop_lock(held),
            Command::Successor(command) => self.successor(command),
            Command::DeclareDroneLost { cluster, drone, incarnation } => {
                self.declare_drone_lost(cluster, drone, incarnation)
            }
            Command::UndoDroneLost { cluster, drone } => self.undo_drone_lost(cluster, drone),
            Command::CreateAccessToken { digest, name, grant, expires_in_ms, templates } => {
                self.create_access_token(digest, name, grant, *expires_in_ms, templates.clone())
            }
            Command::RevokeAccessToken { name } => self.revoke_access_token(name),
        }
    }

    fn wall_clock(&mut self, wall_ms: u64) -> Result<Outcome, StateError> {
        let mut record = self.view().wall_clock()?;
        let is_new = record.note(ClusterTime::from_ms(self.now_ms), WallTime::from_ms(wall_ms));
        if is_new {
            self.txn.put(Table::Meta, keys::WALL_CLOCK.to_vec(), self.encode(&record));
        }
        Ok(Outcome::Updated(is_new))
    }

    fn batch(&mut self, commands: &[FromDrone]) -> Result<Outcome, StateError> {
        if commands.iter().map(FromDrone::items).sum::<usize>() > BATCH_ITEMS_MAX {
            return Ok(Outcome::Refused(Refusal::Full("the number of items in one entry".to_owned())));
        }
        let outcomes = commands.iter().map(|command| match command {
            FromDrone::Renew(renew) => self.renew(renew.drone_id.into(), &renew.keys, RenewMode::RenewOnly),
            FromDrone::RenewAndJoin(renew) => {
                self.renew(renew.drone_id.into(), &renew.keys, RenewMode::JoinRounds)
            }
            FromDrone::RenewRound { drone_id, round } => self.renew_round((*drone_id).into(), round),
            FromDrone::ReportStates(report) => self.report_states(report),
            FromDrone::AckActions { drone_id, session, action_ids } => {
                self.ack_actions(*drone_id, session, action_ids)
            }
            FromDrone::Activity { drone_id, incarnation, activity_id, items } => {
                self.activity(*drone_id, incarnation, *activity_id, items)
            }
            FromDrone::Listed(listed) => self.listed(listed),
            FromDrone::Stopping { drone_id, session } => self.stopping(*drone_id, session),
        });
        Ok(Outcome::Batch(outcomes.collect::<Result<_, _>>()?))
    }
}
