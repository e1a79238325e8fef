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
use crate::entry::{Changed, CommandResult, Context, Outcome, WasHeld, catch_refusal, check_size};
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
use holdfast_types::{KeyConfig, KeyName, StartCause};

/// Runs the rule of `command`, and encodes its result or its refusal.
pub(super) fn dispatch(cx: &mut Context, command: &Command) -> Result<Outcome, StateError> {
    catch_refusal(run_rule(cx, command)).map(Outcome::from)
}

fn run_rule(cx: &mut Context, command: &Command) -> CommandResult<Outcome> {
    Ok(match command {
        Command::FormCluster(form) => form_cluster(cx, form)?.into(),
        Command::Acquire(acquire) => acquire_for_backend(cx, acquire, None, StartCause::Connect)?.into(),
        Command::Start(start) => start_template(cx, start)?.into(),
        Command::PutTemplate { name, template } => put_template(cx, name, template, None)?.into(),
        Command::TryTemplate { name, template, key, watch_ms } => {
            try_template(cx, name, template, key.clone(), *watch_ms)?.into()
        }
        Command::EndTrial { name, version, releases } => end_trial(cx, name, *version, *releases)?.into(),
        Command::RollBack { name, from, to, cause } => {
            roll_back(cx, name, *from, *to, cause.as_deref(), Rollback::MovesKeys)?.into()
        }
        Command::RollBackSparingKeys { name, from, to, cause } => {
            roll_back(cx, name, *from, *to, cause.as_deref(), Rollback::SparesKeys)?.into()
        }
        Command::UnpinKey { template, key } => unpin_key(cx, template, key)?.into(),
        Command::DroneCondition { drone_id, session, condition } => {
            record_condition(cx, *drone_id, session, condition)?.into()
        }
        Command::DeleteTemplate { name } => delete_template(cx, name)?.into(),
        Command::Keep { key, template: Some(template) } => keep_key(cx, key, template)?.into(),
        Command::Keep { key, template: None } => unkeep_key(cx, key.as_name())?.into(),
        Command::RevokeKeyTokens { namespace, name, user, issuer, closes } => {
            let key = KeyName { namespace, name };
            revoke_key_tokens(cx, key, user.as_deref(), issuer.as_deref(), *closes)?.into()
        }
        Command::SetAllowRenew { namespace, name, allow } => {
            apply_allow_renew(cx, KeyName { namespace, name }, *allow)?.into()
        }
        Command::RevokeKey { namespace, name } => {
            revoke_key(cx, KeyName { namespace, name })?.map(|()| Changed(true))?.into()
        }
        Command::RegisterDrone(register) => register_drone(cx, register)?.into(),
        Command::Heartbeats(items) => record_heartbeats(cx, items)?.into(),
        Command::Terminate { backend_id, kind, reason } => terminate(cx, backend_id, *kind, *reason)?.into(),
        Command::Drain { cluster, drone, draining, deadline_in_ms } => {
            drain_drone(cx, cluster, drone, *draining, *deadline_in_ms)?.into()
        }
        Command::RevokeTokens { backend_id, user } => revoke_tokens(cx, backend_id, user)?.into(),
        Command::Sweep(sweep) => apply_sweep(cx, sweep)?.into(),
        Command::Files(files) => apply_files(cx, files, &[], files_changed)?,
        Command::Copies(command) => apply_replicas(cx, command, files_changed)?,
        Command::KeySettings(command) => apply_key_settings(cx, command)?.into(),
        Command::Alarm(alarm) => apply_alarm(cx, alarm)?.into(),
        Command::Machine(command) => apply_machine(cx, command)?.into(),
        Command::RaiseMaxTtl { max_ttl_ms } => raise_max_ttl(cx, *max_ttl_ms)?.into(),
        Command::Backup { target, wall_ms, change } => record_backup(cx, target, *wall_ms, change)?.into(),
        Command::Addresses { controller, own, proxies } => {
            record_addresses(cx, *controller, own, proxies)?.into()
        }
        Command::Tls(command) => apply_tls(cx, command)?,
        Command::Tick => Outcome::Done,
        Command::WallClock { wall_ms } => note_wall_clock(cx, *wall_ms)?.into(),
        Command::Batch(commands) => apply_batch(cx, commands)?.into(),
        Command::EnforceTimeLimits => enforce_time_limits(cx)?.into(),
        Command::ChecksumSplit { index, values } => note_checksum_split(cx, *index, values)?.into(),
        Command::AcceptChecksum { index, value } => accept_checksum(cx, *index, *value)?.into(),
        Command::RaiseFormatLevel { level, members } => raise_format_level(cx, *level, members)?.into(),
        Command::KeepAlives(backend_ids) => record_keep_alives(cx, backend_ids)?.into(),
        Command::Proxies { controller, proxies } => record_proxies(cx, *controller, proxies)?.into(),
        Command::Certificate { cluster, proxy, request } => {
            lease_certificate(cx, cluster, proxy, request)?.into()
        }
        Command::Lock(lock) => acquire_lock(cx, lock)??.into(),
        Command::Claim { lock, claim, attempt } => apply_claim(cx, lock, *claim, *attempt)?.into(),
        Command::ClaimManaged { lock, claim, attempt } => {
            apply_managed_claim(cx, lock, *claim, *attempt)?.into()
        }
        Command::Withdraw { namespace, name, what } => {
            apply_withdrawal(cx, KeyName { namespace, name }, what)?.into()
        }
        Command::RenewLock(held) => renew_lock(cx, held)??.into(),
        Command::RenewLocks { client, steps } => renew_locks(cx, client, steps)?.into(),
        Command::Unlock(held) => WasHeld(unlock(cx, held)?).into(),
        Command::GiveBackLock(held) => WasHeld(give_back(cx, held)?).into(),
        Command::StopLock(held) => WasHeld(stop_lock(cx, held)?).into(),
        Command::Successor(command) => apply_successor(cx, command)?.into(),
        Command::DeclareDroneLost { cluster, drone, incarnation } => {
            declare_drone_lost(cx, cluster, drone, incarnation)?.into()
        }
        Command::UndoDroneLost { cluster, drone } => undo_drone_lost(cx, cluster, drone)?.into(),
        Command::CreateAccessToken { digest, name, grant, expires_in_ms, templates } => {
            create_access_token(cx, digest, name, grant, *expires_in_ms, templates.clone())?.into()
        }
        Command::RevokeAccessToken { name } => revoke_access_token(cx, name)?.into(),
    })
}

fn note_wall_clock(cx: &mut Context, wall_ms: u64) -> Result<Changed, StateError> {
    let mut record = cx.view().wall_clock()?;
    let is_new = record.note(ClusterTime::from_ms(cx.now_ms), WallTime::from_ms(wall_ms));
    if is_new {
        cx.put(Table::Meta, row_keys::WALL_CLOCK, &record);
    }
    Ok(Changed(is_new))
}

fn apply_batch(cx: &mut Context, commands: &[FromDrone]) -> CommandResult<Vec<Outcome>> {
    let items = commands.iter().map(FromDrone::items).sum();
    check_size(items, BATCH_ITEMS_MAX, "the number of items in one entry")?;
    Ok(commands.iter().map(|command| apply_item(cx, command)).collect::<Result<_, _>>()?)
}

/// Applies one command of a batch. It cannot be refused, since the earlier commands have already written.
fn apply_item(cx: &mut Context, command: &FromDrone) -> Result<Outcome, StateError> {
    Ok(match command {
        FromDrone::Renew(renew) => {
            renew_keys(cx, renew.drone_id.into(), &renew.keys, RenewMode::RenewOnly)?.into()
        }
        FromDrone::RenewAndJoin(renew) => {
            renew_keys(cx, renew.drone_id.into(), &renew.keys, RenewMode::JoinRounds)?.into()
        }
        FromDrone::RenewRound { drone_id, round } => apply_round(cx, (*drone_id).into(), round)?.into(),
        FromDrone::ReportStates(report) => report_states(cx, report)?.into(),
        FromDrone::AckActions { drone_id, session, action_ids } => {
            ack_actions(cx, *drone_id, session, action_ids)?.into()
        }
        FromDrone::Activity { drone_id, incarnation, activity_id, items } => {
            record_activity(cx, *drone_id, incarnation, *activity_id, items)?.into()
        }
        FromDrone::Listed(listed) => apply_listed(cx, listed)?.into(),
        FromDrone::Stopping { drone_id, session } => note_stopping(cx, *drone_id, session)?.into(),
    })
}

fn files_changed(cx: &mut Context, key: &KeyConfig) -> Result<(), StateError> {
    settle_unsaved_alarm(cx, key.as_name(), None).map(drop)
}
