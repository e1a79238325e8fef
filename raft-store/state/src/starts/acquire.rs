//! Acquires a key and schedules its backend in one atomic step.

use super::commands::Acquire;
use super::files::{StartFilesReads, Wanted};
use super::placement::{Chosen, choose_drone};
use super::ranks::NeedReads;
use crate::backends::{
    ActionRecord, BackendAccess, BackendDrone, BackendLimits, BackendReads, BackendRecord, BackendTemplate,
    Demand, DroneReads, PendingAction, SUPPLIED_IDS_MAX, Spawn, SpawnTarget, StartRecord, Workload,
    acquisition_of, backend_changed, check_subdomain, forget_supplied_ids, holder_id, holder_of,
    index_backend, put_action, put_backend, put_drone,
};
use crate::entry::{Acquisition, CommandResult, Context, Refusal, SPAWN_SUB, full};
use crate::files::{CodeReads, count_code_backend};
use crate::kept::KeptReads;
use crate::templates::{KeyVersionReads, VersionReads, was_failing};
use holdfast_keys::{KeyHolder, KeyReads, KeyRecord, acquisition_blocker, hold};
use holdfast_tables::codec::FORMAT_LEVEL_OWNED_FILES;
use holdfast_tables::old_levels::FORMAT_LEVEL_PLACEMENT;
use holdfast_tables::{ReadState, StateError, Table, row_keys};
use holdfast_types::{BackendState, KeyConfig, StartCause};

/// Acquires a key for a new backend. With a `template`, the caller must have checked `start_decision` first.
pub(crate) fn acquire_for_backend(
    cx: &mut Context,
    acquire: &Acquire,
    template: Option<BackendTemplate>,
    cause: StartCause,
) -> CommandResult<Acquisition> {
    let key = &acquire.key;
    let expired = match cx.view().key(key.as_name())? {
        Some(held) if held.expires_at_ms > cx.now_ms => {
            let id = holder_id(key, held)?;
            return Ok(acquisition_of(&id, cx.view().known_backend(&id)?));
        }
        expired => expired,
    };
    let spawn = acquire.spawn.as_ref().ok_or(Refusal::NoSpawnConfig)?;
    if let Some(refusal) = acquisition_blocker(cx)? {
        return Err(refusal.into());
    }
    let failed = cx.view().failed_start(key)?;
    if template.is_none() {
        if cx.view().key_rules(key.as_name())?.keep.is_some() {
            return Err(Refusal::Kept.into());
        }
        if let Some(refusal) = failed.as_ref().and_then(|(id, failed)| failed.backoff_refusal(id, cx.now_ms))
        {
            return Err(refusal.into());
        }
    }
    if backend_id_used(cx, &spawn.backend_id)? {
        // Refuse even a generated id that collides by chance. The proposer then retries with another.
        return Err(Refusal::BackendIdUsed(spawn.backend_id.clone()).into());
    }
    check_subdomain(cx, &key.namespace, spawn, acquire.is_confined)?;
    if cx.view().has_foreign_files(key, template.as_ref().map(|from| from.name.as_str()), &spawn.launch)? {
        return Err(Refusal::ForeignFiles.into());
    }
    let own_ttl_ms = cx.cluster()?.own_ttl_ms(acquire.ttl_ms);
    let demand = Demand::new(cx.cluster()?.lease, cx.format_level).with_own_ttl(own_ttl_ms);
    demand.lease().check().map_err(|error| Refusal::Lease(error.to_string()))?;
    let version = template.as_ref().map(|from| from.version);
    let need = if cx.format_level < FORMAT_LEVEL_PLACEMENT {
        None
    } else {
        let workload = match &template {
            Some(from) => Workload::Template(from.name.clone()),
            None => Workload::Program(spawn.program.clone()),
        };
        let mut need = cx.view().need(key, workload, version, spawn.memory_bytes)?;
        let Spawn { cluster, pool, labels, launch, .. } = spawn;
        need.needs_isolation = launch.needs_isolation();
        need.code_store = cx.view().code_store(launch)?;
        let wanted =
            Wanted { cluster, pool, labels, files: launch.options().files.as_ref(), demand: &demand };
        if let Some(refusal) = cx.view().add_files_need(key, &mut need, wanted, cx.now_ms)? {
            return Err(refusal.into());
        }
        Some(need)
    };
    let drone = choose_drone(cx, spawn, &demand, need.as_ref())?.ok_or(Refusal::NoDrone)?;
    if spawn.id_supplied
        && cx.progress.supplied_ids >= SUPPLIED_IDS_MAX
        && !forget_supplied_ids(cx, u64::MAX, 1)?
    {
        return Err(full("the number of living backends with supplied ids"));
    }
    // All checks have passed. No refusal may follow, because the writes begin here.
    let start = need.map(|need| StartRecord { cause, ..need.start });
    let has_last = failed.is_some() || start.as_ref().is_some_and(|start| start.previous.is_some());
    let failed_starts = match &failed {
        Some((_, failed)) if continues_failures(cx, failed, template.as_ref())? => failed.failed_starts,
        _ => 0,
    };
    let is_tenants_program = acquire.is_confined
        && spawn.launch.options().files.is_some()
        && cx.format_level >= FORMAT_LEVEL_OWNED_FILES;
    let base = BackendRecord {
        failed_starts,
        ttl_ms: own_ttl_ms,
        template,
        start,
        is_tenants_program,
        ..BackendRecord::default()
    };
    let backend = assign_key(cx, key, expired, spawn, drone, base)?;
    if has_last {
        cx.txn.delete(Table::FailedStarts, row_keys::key(key.as_name()));
    }
    index_backend(cx, &spawn.backend_id, &backend, acquire.is_confined)?;
    let holder = Box::new(holder_of(&spawn.backend_id, backend));
    Ok(Acquisition::Held { holder, is_new: true, own_ttl_ms })
}

/// Returns true if this start inherits the failure count of the backend `failed`. A change of template
/// version resets the count, unless a failing key is switching between its usual version and a failed or
/// unreleased one. Such a key would otherwise never back off.
fn continues_failures(
    cx: &Context,
    failed: &BackendRecord,
    template: Option<&BackendTemplate>,
) -> Result<bool, StateError> {
    let versions = [failed.template_version(), template.map(|from| from.version)];
    if versions[0] == versions[1] {
        return Ok(true);
    }
    let Some(from) = template else { return Ok(false) };
    let own = cx.view().key_versions_of(&failed.key, &from.name)?;
    if own.zip(failed.template_version()).is_some_and(|(own, last)| own.alternates(last, from.version)) {
        return Ok(true);
    }
    let trial = cx.view().trial(&from.name)?;
    Ok(trial
        .is_some_and(|trial| versions.contains(&Some(trial.version)) && was_failing(failed, trial.version)))
}

fn backend_id_used(cx: &Context, id: &str) -> Result<bool, StateError> {
    Ok(cx.txn.get(Table::Backends, id.as_bytes())?.is_some()
        || (cx.progress.supplied_ids > 0 && cx.txn.get(Table::SuppliedIds, id.as_bytes())?.is_some()))
}

/// Assigns the key, stores the backend and queues its spawn. `base` has the fields that `spawn` lacks.
fn assign_key(
    cx: &mut Context,
    key: &KeyConfig,
    expired: Option<KeyRecord>,
    spawn: &Spawn,
    Chosen { drone_id, mut drone, heartbeat }: Chosen,
    base: BackendRecord,
) -> Result<BackendRecord, StateError> {
    let lease = cx.cluster()?.lease.or_ttl(base.ttl_ms);
    let holder = KeyHolder::Backend { id: spawn.backend_id.clone(), drone_id };
    let ends_a_backend = expired.is_some();
    let token = hold(cx, key, expired, holder, lease.expiry_ms, None)?;

    if ends_a_backend {
        // Reload the drone's record, which changed if the key's expired backend was on the same drone.
        drone = cx.view().known_drone(drone_id)?;
    }
    drone.backend_count += 1;
    drone.backends_digest = drone.backends_digest.map(|digest| digest.with(&spawn.backend_id));
    if let Some(start) = &base.start {
        drone.change_scheduling(|scheduling| scheduling.add(&key.namespace, start, cx.now_ms));
    }
    put_drone(cx, drone_id, &drone);

    let mut backend = BackendRecord {
        key: key.clone(),
        cluster: spawn.cluster.clone(),
        drone: BackendDrone {
            id: drone_id,
            name: drone.name,
            data_id: drone.data_id.clone(),
            ..BackendDrone::default()
        },
        id_supplied: spawn.id_supplied,
        token,
        history: vec![(cx.now_ms, BackendState::Scheduled)],
        limits: BackendLimits {
            lifetime_ends_at_ms: spawn
                .lifetime_limit_seconds
                .map(|seconds| cx.now_ms.saturating_add(u64::from(seconds) * 1000)),
            max_idle_seconds: spawn.max_idle_seconds,
        },
        access: BackendAccess {
            static_token: spawn.static_token.clone(),
            secret_token: spawn.secret_token.clone(),
            subdomain: spawn.subdomain.clone(),
            revocations: Vec::new(),
        },
        code: spawn.launch.code().map(|code| code.save.id),
        ..base
    };
    count_code_backend(cx, &backend)?;
    put_backend(cx, &spawn.backend_id, &mut backend);
    let of_drone = row_keys::drone_backend(drone_id, &spawn.backend_id);
    cx.txn.put(Table::DroneBackends, of_drone, token.0.to_be_bytes().to_vec());
    backend_changed(cx, &spawn.backend_id);
    if spawn.id_supplied {
        cx.txn.put(Table::SuppliedIds, spawn.backend_id.as_bytes().to_vec(), Vec::new());
        cx.progress.supplied_ids += 1;
    }

    let target = match drone.data_id {
        Some(_) => SpawnTarget::Incarnation(drone.incarnation),
        None => SpawnTarget::Session { session: drone.session.id, address: drone.session.address },
    };
    let action = PendingAction::Spawn {
        target,
        local_time_ms: heartbeat.local_time_ms,
        heartbeat_at_ms: heartbeat.at_ms,
        lease,
        token,
        launch: spawn.launch.clone(),
    };
    let action = ActionRecord { backend_id: spawn.backend_id.clone(), action };
    put_action(cx, drone_id, (token.index(), SPAWN_SUB), &action);
    Ok(backend)
}
