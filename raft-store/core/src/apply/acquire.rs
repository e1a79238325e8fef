//! Acquiring a key: in one step it is held and its backend scheduled.

use super::step::{SPAWN_SUB, Step, ensure};
use crate::command::Spawn;
use crate::kv::{ReadState, StateError, Table, keys};
use crate::limits::{CANDIDATES_MAX, SUPPLIED_IDS_MAX, TOKEN_MAX};
use crate::outcome::{Outcome, Refusal};
use crate::records::{
    ActionRecord, BackendAccess, BackendDrone, BackendLimits, BackendRecord, BackendTemplate, Claim,
    DroneRecord, HeartbeatRecord, KeyChange, KeyHolder, KeyRecord, PendingAction, SpawnTarget,
};
use crate::view::{Demand, holder_of, is_eligible};
use holdfast_types::planted::{Bug, planted};
use holdfast_types::{BackendState, KeyConfig};

/// Where the description of a backend comes from.
#[derive(PartialEq)]
pub(super) enum Source {
    Request,
    /// The request of a caller that may use only the key's namespace.
    Tenant,
    /// A template that [`crate::view::View::prospect`] allows to be started now.
    Template(BackendTemplate),
}

/// The drone that gets a new backend.
struct Chosen {
    drone_id: i32,
    drone: DroneRecord,
    heartbeat: HeartbeatRecord,
}

impl<R: ReadState + ?Sized> Step<'_, '_, R> {
    pub(super) fn acquire(
        &mut self,
        key: &KeyConfig,
        spawn: Option<&Spawn>,
        ttl_ms: Option<u64>,
        source: Source,
    ) -> Result<Outcome, StateError> {
        let is_confined = source == Source::Tenant;
        let expired = match self.view().key(&key.namespace, &key.name)? {
            Some(held) if held.expires_at_ms > self.now_ms => return self.view().held_by(key, held),
            expired => expired,
        };
        let refused = |refusal| Ok(Outcome::Refused(refusal));
        let Some(spawn) = spawn else { return refused(Refusal::NoSpawnConfig) };
        if let Some(refusal) = self.keeps_keys_free()? {
            return refused(refusal);
        }
        let failed = self.view().failed_start(key)?;
        let template = match source {
            Source::Template(template) => Some(template),
            _ if self.is_kept(key)? => return refused(Refusal::Kept),
            _ => match failed.as_ref().and_then(|failed| failed.backs_off(self.now_ms)) {
                Some(refusal) => return refused(refusal),
                None => None,
            },
        };
        if self.backend_id_used(&spawn.backend_id)? {
            // A generated one too: the proposer tries again with another.
            return refused(Refusal::BackendIdUsed(spawn.backend_id.clone()));
        }
        if let Some(refusal) = self.check_subdomain(&key.namespace, spawn, is_confined)? {
            return refused(refusal);
        }
        let own_ttl_ms = self.cluster()?.own_ttl_ms(ttl_ms);
        let demand = Demand::new(self.cluster()?.lease, self.format_level).with_own_ttl(own_ttl_ms);
        if let Err(error) = demand.lease().check() {
            return refused(Refusal::Lease(error.to_string()));
        }
        let Some(drone) = self.choose_drone(spawn, &demand)? else {
            return refused(Refusal::NoDrone);
        };
        if spawn.id_supplied
            && self.progress.supplied_ids >= SUPPLIED_IDS_MAX
            && !self.forget_supplied_ids(u64::MAX, 1)?
        {
            return refused(Refusal::Full("the number of living backends with supplied ids".to_owned()));
        }
        // From here on nothing is refused.
        if failed.is_some() {
            self.txn.delete(Table::FailedStarts, keys::pair(&key.namespace, &key.name));
        }
        let version = |from: &Option<BackendTemplate>| from.as_ref().map(|from| from.version);
        let failed = failed.filter(|failed| version(&failed.template) == version(&template));
        let failed_starts = failed.map_or(0, |failed| failed.failed_starts);
        let base = BackendRecord { failed_starts, ttl_ms: own_ttl_ms, template, ..BackendRecord::default() };
        let backend = self.take(key, expired, spawn, drone, base)?;
        self.index_backend(&spawn.backend_id, &backend, is_confined)?;
        Ok(Outcome::held(holder_of(&spawn.backend_id, backend), true, own_ttl_ms))
    }

    /// Why no free key can be acquired now, whichever it is.
    pub(super) fn keeps_keys_free(&self) -> Result<Option<Refusal>, StateError> {
        if let Some(split) = &self.checksums.split {
            // On some replica the key may be held (invariant 6).
            return Ok(Some(Refusal::ChecksumsDiffer { index: split.index }));
        }
        // The backup cannot know who got the key after it was made (invariant 1).
        let quarantine = self.view().quarantine_left_ms(self.now_ms)?;
        let quarantine = quarantine.filter(|_| !planted(Bug::NoQuarantineAfterRestore));
        Ok(quarantine.map(|wait_ms| Refusal::Restored { wait_ms }))
    }

    /// Gives a key to a new holder, and returns the token. `expired` is the key's record, unless it is free.
    pub(super) fn hold(
        &mut self,
        key: &KeyConfig,
        expired: Option<KeyRecord>,
        holder: KeyHolder,
        expiry_ms: u64,
        claim: Option<Claim>,
    ) -> Result<u64, StateError> {
        let token = if planted(Bug::TokenFromTheClock) { self.now_ms } else { self.at.index };
        ensure(token <= TOKEN_MAX, || format!("token {token} is above 2^53"))?;
        if let Some(expired) = expired {
            ensure(expired.token < token, || {
                format!("token {} of key {:?} is followed by {token}", expired.token, key.name)
            })?;
            self.end_expired(&key.namespace, &key.name, &expired)?;
        }
        let expires_at_ms = self.now_ms.saturating_add(expiry_ms);
        let change = KeyChange::Acquired { tag: key.tag.clone(), holder: holder.clone() };
        self.key_event(&key.namespace, &key.name, token, change)?;
        let record = KeyRecord {
            tag: key.tag.clone(),
            holder,
            token,
            allow_renew: true,
            acquired_at_ms: self.now_ms,
            expires_at_ms,
            indexed_at_ms: expires_at_ms,
            claim,
        };
        self.put_key(&key.namespace, &key.name, &record);
        self.file_key(&key.namespace, &key.name, &record);
        self.progress.keys_held += 1;
        Ok(token)
    }

    fn backend_id_used(&self, id: &str) -> Result<bool, StateError> {
        Ok(self.txn.get(Table::Backends, id.as_bytes())?.is_some()
            || (self.progress.supplied_ids > 0 && self.txn.get(Table::SuppliedIds, id.as_bytes())?.is_some()))
    }

    /// The eligible candidate with the fewest backends, the earlier one of equals.
    fn choose_drone(&self, spawn: &Spawn, demand: &Demand) -> Result<Option<Chosen>, StateError> {
        let own_term = self.own_term_only.then_some(self.at.term);
        let mut best: Option<Chosen> = None;
        for &drone_id in spawn.candidates.iter().take(CANDIDATES_MAX) {
            let Some(drone) = self.view().drone(drone_id)? else { continue };
            if drone.cluster != spawn.cluster || drone.pool != spawn.pool || !drone.offer.has(&spawn.labels) {
                continue;
            }
            let Some(heartbeat) = is_eligible(&drone, self.now_ms, demand, own_term) else { continue };
            if best.as_ref().is_none_or(|best| drone.backend_count < best.drone.backend_count) {
                best = Some(Chosen { drone_id, drone, heartbeat });
            }
        }
        Ok(best)
    }

    /// Writes everything that belongs to a new holder. `base` has the fields of its record that `spawn` does not give.
    fn take(
        &mut self,
        key: &KeyConfig,
        expired: Option<KeyRecord>,
        spawn: &Spawn,
        Chosen { drone_id, mut drone, heartbeat }: Chosen,
        base: BackendRecord,
    ) -> Result<BackendRecord, StateError> {
        let lease = self.cluster()?.lease.or_ttl(base.ttl_ms);
        let holder = KeyHolder::Backend { id: spawn.backend_id.clone(), drone_id };
        let expiry_ms =
            if planted(Bug::ExpiryWithoutMargin) { lease.hard_terminate_ms } else { lease.expiry_ms };
        let ends_a_backend = expired.is_some();
        let token = self.hold(key, expired, holder, expiry_ms, None)?;

        if ends_a_backend {
            // It may have been one of this drone's.
            drone = self.view().known_drone(drone_id)?;
        }
        drone.backend_count += 1;
        drone.backends_digest = drone.backends_digest.map(|digest| digest.with(&spawn.backend_id));
        self.put_drone(drone_id, &drone);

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
            history: vec![(self.now_ms, BackendState::Scheduled)],
            limits: BackendLimits {
                lifetime_ends_at_ms: spawn
                    .lifetime_limit_seconds
                    .map(|seconds| self.now_ms.saturating_add(u64::from(seconds) * 1000)),
                max_idle_seconds: spawn.max_idle_seconds,
            },
            access: BackendAccess {
                static_token: spawn.static_token.clone(),
                secret_token: spawn.secret_token.clone(),
                subdomain: spawn.subdomain.clone(),
                revocations: Vec::new(),
            },
            ..base
        };
        self.put_backend(&spawn.backend_id, &mut backend);
        let of_drone = keys::drone_backend(drone_id, &spawn.backend_id);
        self.txn.put(Table::DroneBackends, of_drone, token.to_be_bytes().to_vec());
        self.backend_changed(&spawn.backend_id);
        if spawn.id_supplied {
            self.txn.put(Table::SuppliedIds, spawn.backend_id.as_bytes().to_vec(), Vec::new());
            self.progress.supplied_ids += 1;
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
            executable_json: spawn.executable_json.clone(),
        };
        let action = ActionRecord { backend_id: spawn.backend_id.clone(), action };
        self.put_action(drone_id, (token, SPAWN_SUB), &action);
        Ok(backend)
    }
}
