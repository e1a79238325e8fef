//! Chooses the candidate drones for a connect, and builds its command.

use super::{Plan, PlannedSpawn};
use crate::app::App;
use crate::drones::schedule::{DroneList, DronePresence, WantedStart};
use crate::drones::shortage::Shortage;
use crate::secrets::{connection_token, ids};
use crate::starts::{PlacedStart, Placer};
use holdfast_state::backends::{PROGRAM_BYTES_MAX, Spawn, Workload};
use holdfast_state::log::Command;
use holdfast_state::starts::{Acquire, NeedReads, Start};
use holdfast_tables::StateError;
use holdfast_types::DroneId;
use serde_json::Value;
use std::time::Duration;

/// A connect waits for its key's files to be saved only if more than this remains of its timeout. Saving lets
/// the key move off a crowded drone.
const WAIT_LEFT_MIN: Duration = Duration::from_secs(2);

/// The fields of an `Acquire` or `Start` command that say which drones may run the backend; none by default.
#[derive(Debug, Clone, Default)]
pub(super) struct Placement {
    pub(super) candidates: Vec<DroneId>,
    pub(super) program: String,
    pub(super) memory_bytes: u64,
    pub(super) trial_version: Option<u64>,
}

/// Returns the first word of the executable's command, or else its image.
fn program(executable: &Value) -> String {
    let name = executable["command"][0].as_str().or_else(|| executable["image"].as_str()).unwrap_or_default();
    name[..name.floor_char_boundary(PROGRAM_BYTES_MAX)].to_owned()
}

impl Plan {
    /// Picks candidate drones for a new backend, or returns why there is none.
    pub(super) fn place(
        &self,
        app: &App,
        drones: &DroneList,
        own_term: Option<u64>,
    ) -> Result<Result<Placement, Shortage>, StateError> {
        let local = app.store.local();
        let rng = &mut rand::rng();
        let presence =
            &DronePresence { now_ms: local.now_ms, has_closed: |id| app.closed_sessions.contains(id) };
        let mut placement = Placement::default();
        let may_wait = self.received_at.elapsed() + WAIT_LEFT_MIN < self.wait;
        if let Some(template) = &self.template {
            let placer = Placer { view: &local.view, drones, presence, own_term, may_wait };
            let PlacedStart { candidates, memory_bytes, trial_version, shortage, .. } =
                placer.place(&self.key, &template.name, &template.record, rng)?;
            return Ok(
                shortage.map_or(Ok(Placement { candidates, memory_bytes, trial_version, ..placement }), Err)
            );
        }
        let Some(spawn) = &self.spawn else { return Ok(Ok(placement)) };
        let PlannedSpawn { config, cluster, .. } = spawn;
        let launch = spawn.launch();
        placement.program = program(&config.executable);
        placement.memory_bytes = launch.memory_bytes();
        let workload = Workload::Program(placement.program.clone());
        let need = local.view.need(&self.key, workload, None, placement.memory_bytes)?;
        let wanted = WantedStart {
            key: &self.key,
            cluster,
            pool: &config.pool,
            labels: &config.labels,
            launch,
            own_ttl_ms: self.own_ttl_ms,
            is_kept: false,
            may_wait,
        };
        let candidates = drones.candidates(&local.view, wanted, need, own_term, presence, rng)?;
        Ok(candidates.map(|candidates| Placement { candidates, ..placement }))
    }

    /// Builds the `Acquire` or `Start` command, with newly generated ids and secrets.
    pub(super) fn acquire(&self, placement: Placement) -> Command {
        let Placement { candidates, program, memory_bytes, trial_version } = placement;
        let key = self.key.clone();
        let secret_token = ids::secret();
        if let Some(template) = &self.template {
            return Command::Start(Box::new(Start {
                key,
                template: template.name.clone(),
                by: self.starter(),
                backend_id: ids::backend_id(),
                secret_token,
                candidates,
                memory_bytes,
                trial_version,
            }));
        }
        let spawn = self.spawn.as_ref().map(|spawn| {
            let backend_id = spawn.config.id.clone().unwrap_or_else(ids::backend_id);
            let seconds = |s: Option<i32>| s.and_then(|s| u32::try_from(s).ok());
            Spawn {
                id_supplied: spawn.config.id.is_some(),
                cluster: spawn.cluster.clone(),
                pool: spawn.config.pool.clone(),
                labels: spawn.config.labels.clone(),
                candidates,
                launch: spawn.launch().clone(),
                lifetime_limit_seconds: seconds(spawn.config.lifetime_limit_seconds),
                max_idle_seconds: seconds(spawn.config.max_idle_seconds),
                static_token: spawn
                    .config
                    .use_static_token
                    .then(|| connection_token::new_static(&backend_id)),
                secret_token,
                subdomain: spawn.config.subdomain.clone(),
                backend_id,
                program,
                memory_bytes,
            }
        });
        Command::Acquire(Box::new(Acquire {
            key,
            is_generated: self.key_is_generated,
            spawn,
            ttl_ms: self.own_ttl_ms,
            is_confined: self.is_confined,
        }))
    }
}
