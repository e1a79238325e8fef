//! Passes each command to the rule that applies it.

use super::command::Command;
use crate::drones::FromDrone;
use crate::entry::{Applier, Outcome, Refusal};
use crate::keys::{BATCH_ITEMS_MAX, RenewMode};
use crate::tables::{ReadState, StateError, Table, row_keys};
use holdfast_types::StartCause;
use holdfast_types::time::{ClusterTime, WallTime};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(super) fn run(&mut self, command: &Command) -> Result<Outcome, StateError> {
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
            self.txn.put(Table::Meta, row_keys::WALL_CLOCK.to_vec(), self.encode(&record));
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
