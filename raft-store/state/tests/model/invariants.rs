//! What must hold after every step; the numbers are those of the design.

use super::sim::{ModelKey, Sim, key_name};
use super::templates::invariant_13_free_kept_keys_are_due;
use crate::common::tables_agree;
use holdfast_keys::{KeyHolder, KeyReads, KeyRecord};
use holdfast_state::backends::{ActionReads, BackendReads, DroneReads, PendingAction};
use holdfast_types::{DroneId, FencingToken};
use std::collections::BTreeMap;

/// All of them.
pub fn all(sim: &mut Sim) -> Result<(), String> {
    invariant_3_no_early_expiry(sim)?;
    invariant_1_exclusion(sim)?;
    invariant_2_tokens_grow(sim)?;
    invariant_4_no_resurrection(sim)?;
    invariant_13_free_kept_keys_are_due(sim)?;
    lost_drones_stay_away(sim)?;
    egress_is_enforced(sim)?;
    tables_agree(&sim.replica.state);
    Ok(())
}

/// A spawn with `egress` is due only at a drone that isolates its backends.
fn egress_is_enforced(sim: &mut Sim) -> Result<(), String> {
    let view = sim.replica.view();
    for (id, drone) in view.drones(DroneId(0), usize::MAX).unwrap() {
        for due in view.due_actions(id, &drone.session.id, None, sim.now_ms(), usize::MAX).unwrap() {
            if matches!(&due.record.action, PendingAction::Spawn { launch, .. } if launch.options().egress.is_some())
            {
                if !drone.isolates_backends() {
                    return Err(format!("drone {id} cannot enforce the egress of {due:?}"));
                }
                sim.stats.due_with_egress += 1;
            }
        }
    }
    Ok(())
}

/// No incarnation that was declared lost has a session.
fn lost_drones_stay_away(sim: &Sim) -> Result<(), String> {
    let view = sim.replica.view();
    for (id, drone) in view.drones(DroneId(0), usize::MAX).unwrap() {
        let lost = view.lost_drone(&drone.cluster, &drone.name).unwrap().unwrap_or_default();
        if lost.names(&drone.incarnation) && !drone.session.id.is_empty() {
            return Err(format!("drone {id} was declared lost and is back: {drone:?}"));
        }
    }
    Ok(())
}

fn held(sim: &Sim) -> BTreeMap<usize, KeyRecord> {
    let (keys, _) = sim.replica.view().keys(Some(""), "", None, 1000).unwrap();
    keys.into_iter().map(|key| (key.name[1..].parse().unwrap(), key.record)).collect()
}

/// At every instant at most one process of a key exists.
fn invariant_1_exclusion(sim: &Sim) -> Result<(), String> {
    let mut running: BTreeMap<usize, Vec<String>> = BTreeMap::new();
    for drone in sim.drones.iter().chain(&sim.others) {
        for (id, backend) in drone.backends.iter().filter(|(_, backend)| backend.running) {
            running.entry(backend.key).or_default().push(format!("{id} on {} ({backend:?})", drone.name));
        }
    }
    match running.iter().find(|(_, running)| running.len() > 1) {
        Some((key, running)) => {
            Err(format!("invariant 1: of {} there run {running:?} at {} ms", key_name(*key), sim.real_ms))
        }
        None => Ok(()),
    }
}

/// A token is greater than every earlier one of its key.
fn invariant_2_tokens_grow(sim: &Sim) -> Result<(), String> {
    for (key, record) in held(sim) {
        let last = sim.gone.get(&key).and_then(|gone| gone.last()).copied().unwrap_or(0);
        if record.token <= FencingToken(last) || record.token > FencingToken(sim.replica.index) {
            return Err(format!("invariant 2: {} has {} after {last}", key_name(key), record.token));
        }
    }
    Ok(())
}

/// What is no longer held was released or had expired.
fn invariant_3_no_early_expiry(sim: &mut Sim) -> Result<(), String> {
    let held = held(sim);
    let ended: Vec<(usize, ModelKey)> = sim
        .model
        .iter()
        .filter(|(key, model)| held.get(key).is_none_or(|record| record.token != FencingToken(model.token)))
        .map(|(key, model)| (*key, model.clone()))
        .collect();
    for (key, model) in ended {
        sim.stats.swept += 1;
        sim.model.remove(&key);
        sim.forget(key, &model)?;
    }
    Ok(())
}

/// What is held is held by whom the model says, until when it says.
fn invariant_4_no_resurrection(sim: &mut Sim) -> Result<(), String> {
    let held = held(sim);
    if held.keys().ne(sim.model.keys()) {
        return Err(format!("invariant 4: {held:?} is held, but the model has {:?}", sim.model));
    }
    for (key, record) in held {
        let model = &sim.model[&key];
        let drone = &sim.drones[model.drone];
        let same = record.token == FencingToken(model.token)
            && record.holder
                == KeyHolder::Backend { id: model.backend_id.clone(), drone_id: DroneId(drone.id) }
            && record.tag == model.tag
            && record.expires_at_ms == model.expires_at_ms
            && record.allow_renew == model.allow_renew;
        if !same {
            return Err(format!("invariant 4: {record:?} is held, but the model has {model:?}"));
        }
        // Adopted: a process of an earlier incarnation continues under its key.
        let backend = sim.replica.view().backend(&model.backend_id).unwrap().unwrap();
        let registered = sim.replica.view().drone(DroneId(drone.id)).unwrap().unwrap();
        if !drone.planes
            && backend.token < FencingToken(registered.session.registered_index)
            && registered.incarnation == drone.incarnation_name()
            && drone.incarnation > 1
            && drone.backends.get(&model.backend_id).is_some_and(|backend| backend.running)
        {
            sim.stats.adopted += 1;
        }
    }
    Ok(())
}
