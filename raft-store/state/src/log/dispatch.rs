use super::command::Command;
use super::keys::{
    apply_allow_renew, apply_claim, apply_managed_claim, apply_round, apply_withdrawal, renew_locks,
};
use super::sweep::apply_sweep;
use crate::access::{create_access_token, revoke_access_token, revoke_key_tokens};
use crate::alarms::{apply_alarm, settle_unsaved_alarm, unkeep_key};
use crate::backends::{ack_actions, revoke_tokens, terminate};
use crate::certificates::apply_tls;
use crate::cluster::{
    accept_checksum, apply_successor, form_cluster, note_checksum_split, raise_format_level, raise_max_ttl,
};
use crate::deploys::{
    Rollback, delete_template, end_trial, put_template, roll_back, try_template, unpin_key,
};
use crate::drones::{
    BATCH_ITEMS_MAX, FromDrone, apply_listed, declare_drone_lost, drain_drone, enforce_time_limits,
    note_stopping, record_activity, record_heartbeats, register_drone, report_states, undo_drone_lost,
};
use crate::entry::{Context, Outcome, Refusal};
use crate::files::{apply_files, apply_replicas, record_backup};
use crate::kept::keep_key;
use crate::key_settings::apply_key_settings;
use crate::machines::apply_machine;
use crate::proxies::{lease_certificate, record_addresses, record_keep_alives, record_proxies};
use crate::starts::{acquire_for_backend, record_condition, start_template};
use holdfast_keys::{
    RenewMode, acquire_lock, give_back, renew_keys, renew_lock, revoke_key, stop_lock, unlock,
};
use holdfast_tables::{StateError, Table, row_keys};
use holdfast_types::time::{ClusterTime, WallTime};
use holdfast_types::{KeyConfig, StartCause};

pub(super) fn dispatch(cx: &mut Context, command: &Command) -> Result<Outcome, StateError> {
    match command {
        Command::FormCluster(form) => form_cluster(cx, form),
        Command::Acquire(acquire) => acquire_for_backend(cx, acquire, None, StartCause::Connect),
        Command::Start(start) => start_template(cx, start),
        Command::PutTemplate { name, template } => put_template(cx, name, template),
        Command::TryTemplate { name, template, key, watch_ms } => {
            try_template(cx, name, template, key.clone(), *watch_ms)
        }
        Command::EndTrial { name, version, releases } => end_trial(cx, name, *version, *releases),
        Command::RollBack { name, from, to, cause } => {
            roll_back(cx, name, *from, *to, cause.as_deref(), Rollback::MovesKeys)
        }
        Command::RollBackSparingKeys { name, from, to, cause } => {
            roll_back(cx, name, *from, *to, cause.as_deref(), Rollback::SparesKeys)
        }
        Command::UnpinKey { template, key } => unpin_key(cx, template, key),
        Command::DroneCondition { drone_id, session, condition } => {
            record_condition(cx, *drone_id, session, condition)
        }
        Command::DeleteTemplate { name } => delete_template(cx, name),
        Command::Keep { key, template: Some(template) } => keep_key(cx, key, template),
        Command::Keep { key, template: None } => unkeep_key(cx, key),
        Command::RevokeKeyTokens { namespace, name, user, issuer, closes } => {
            revoke_key_tokens(cx, namespace, name, user.as_deref(), issuer.as_deref(), *closes)
        }
        Command::SetAllowRenew { namespace, name, allow } => apply_allow_renew(cx, namespace, name, *allow),
        Command::RevokeKey { namespace, name } => Ok(match revoke_key(cx, namespace, name)? {
            Ok(()) => Outcome::Updated(true),
            Err(refusal) => Outcome::Refused(refusal.into()),
        }),
        Command::RegisterDrone(register) => register_drone(cx, register),
        Command::Heartbeats(items) => record_heartbeats(cx, items),
        Command::Terminate { backend_id, kind, reason } => terminate(cx, backend_id, *kind, *reason),
        Command::Drain { cluster, drone, draining, deadline_in_ms } => {
            drain_drone(cx, cluster, drone, *draining, *deadline_in_ms)
        }
        Command::RevokeTokens { backend_id, user } => revoke_tokens(cx, backend_id, user),
        Command::Sweep(sweep) => apply_sweep(cx, sweep),
        Command::Files(files) => apply_files(cx, files, &[], files_changed),
        Command::Copies(command) => apply_replicas(cx, command, files_changed),
        Command::KeySettings(command) => apply_key_settings(cx, command),
        Command::Alarm(alarm) => apply_alarm(cx, alarm),
        Command::Machine(command) => apply_machine(cx, command),
        Command::RaiseMaxTtl { max_ttl_ms } => raise_max_ttl(cx, *max_ttl_ms),
        Command::Backup { target, wall_ms, change } => record_backup(cx, target, *wall_ms, change),
        Command::Addresses { controller, own, proxies } => record_addresses(cx, *controller, own, proxies),
        Command::Tls(command) => apply_tls(cx, command),
        Command::Tick => Ok(Outcome::Done),
        Command::WallClock { wall_ms } => note_wall_clock(cx, *wall_ms),
        Command::Batch(commands) => apply_batch(cx, commands),
        Command::EnforceTimeLimits => enforce_time_limits(cx),
        Command::ChecksumSplit { index, values } => note_checksum_split(cx, *index, values),
        Command::AcceptChecksum { index, value } => accept_checksum(cx, *index, *value),
        Command::RaiseFormatLevel { level, members } => raise_format_level(cx, *level, members),
        Command::KeepAlives(backend_ids) => record_keep_alives(cx, backend_ids),
        Command::Proxies { controller, proxies } => record_proxies(cx, *controller, proxies),
        Command::Certificate { cluster, proxy, request } => lease_certificate(cx, cluster, proxy, request),
        Command::Lock(lock) => acquire_lock(cx, lock).map(Outcome::from),
        Command::Claim { lock, claim, attempt } => apply_claim(cx, lock, *claim, *attempt),
        Command::ClaimManaged { lock, claim, attempt } => apply_managed_claim(cx, lock, *claim, *attempt),
        Command::Withdraw { namespace, name, what } => apply_withdrawal(cx, namespace, name, what),
        Command::RenewLock(held) => renew_lock(cx, held).map(Outcome::from),
        Command::RenewLocks { client, steps } => renew_locks(cx, client, steps),
        Command::Unlock(held) => unlock(cx, held).map(Outcome::Updated),
        Command::GiveBackLock(held) => give_back(cx, held).map(Outcome::Updated),
        Command::StopLock(held) => stop_lock(cx, held).map(Outcome::Updated),
        Command::Successor(command) => apply_successor(cx, command),
        Command::DeclareDroneLost { cluster, drone, incarnation } => {
            declare_drone_lost(cx, cluster, drone, incarnation)
        }
        Command::UndoDroneLost { cluster, drone } => undo_drone_lost(cx, cluster, drone),
        Command::CreateAccessToken { digest, name, grant, expires_in_ms, templates } => {
            create_access_token(cx, digest, name, grant, *expires_in_ms, templates.clone())
        }
        Command::RevokeAccessToken { name } => revoke_access_token(cx, name),
    }
}

fn note_wall_clock(cx: &mut Context, wall_ms: u64) -> Result<Outcome, StateError> {
    let mut record = cx.view().wall_clock()?;
    let is_new = record.note(ClusterTime::from_ms(cx.now_ms), WallTime::from_ms(wall_ms));
    if is_new {
        cx.txn.put(Table::Meta, row_keys::WALL_CLOCK.to_vec(), cx.encode(&record));
    }
    Ok(Outcome::Updated(is_new))
}

fn apply_batch(cx: &mut Context, commands: &[FromDrone]) -> Result<Outcome, StateError> {
    if commands.iter().map(FromDrone::items).sum::<usize>() > BATCH_ITEMS_MAX {
        return Ok(Outcome::Refused(Refusal::Full("the number of items in one entry".to_owned())));
    }
    let outcomes = commands.iter().map(|command| match command {
        FromDrone::Renew(renew) => {
            renew_keys(cx, renew.drone_id.into(), &renew.keys, RenewMode::RenewOnly).map(Outcome::Renewed)
        }
        FromDrone::RenewAndJoin(renew) => {
            renew_keys(cx, renew.drone_id.into(), &renew.keys, RenewMode::JoinRounds).map(Outcome::Renewed)
        }
        FromDrone::RenewRound { drone_id, round } => apply_round(cx, (*drone_id).into(), round),
        FromDrone::ReportStates(report) => report_states(cx, report),
        FromDrone::AckActions { drone_id, session, action_ids } => {
            ack_actions(cx, *drone_id, session, action_ids)
        }
        FromDrone::Activity { drone_id, incarnation, activity_id, items } => {
            record_activity(cx, *drone_id, incarnation, *activity_id, items)
        }
        FromDrone::Listed(listed) => apply_listed(cx, listed),
        FromDrone::Stopping { drone_id, session } => note_stopping(cx, *drone_id, session),
    });
    Ok(Outcome::Batch(outcomes.collect::<Result<_, _>>()?))
}

fn files_changed(cx: &mut Context, key: &KeyConfig) -> Result<(), StateError> {
    settle_unsaved_alarm(cx, &key.namespace, &key.name, None).map(drop)
}
