//! The steps of a move for clusters set up by `holdfast init`: draining drones and updating shared settings.

use crate::commands::files::store::normal_url;
use crate::commands::machines::change::{Change, SAVE_ARCHIVE, WILL_FOLLOW};
use crate::common::format::clean;
use crate::common::{CliError, Out, if_found};
use crate::machine::args::DirArgs;
use crate::machine::checks::{failure, store_problem};
use crate::machine::layout::{Layout, delete};
use crate::machine::record::Machine;
use crate::machine::services::has_systemd;
use crate::machine::store::StoreAccess;
use holdfast_api::http::{DrainRequest, DroneInfo};
use holdfast_api::machine::MachineRole;
use holdfast_api::machines::MachineInfo;
use holdfast_client::Client;
use std::collections::BTreeSet;

/// File that lists the drones drained by a move, so that a rerun can tell them from an operator's drains.
const DRAINED: &str = "controller/drained-by-move.json";

pub(super) struct MovingMachines<'a> {
    client: &'a Client,
    change: Change<'a>,
    access: StoreAccess,
}

impl<'a> MovingMachines<'a> {
    /// Prepares to switch all machines to store `to`. Returns `None` unless this is a controller's machine,
    /// and the settings that all machines share name `from` or `to` as the store.
    pub(super) async fn find(
        client: &'a Client,
        place: &DirArgs,
        from: &str,
        to: &str,
        out: &'a Out,
    ) -> Result<Option<Self>, CliError> {
        if place.dir.is_none() {
            let own = Layout::new(place).map_or(Ok(None), |layout| Machine::read(&layout))?;
            if !own.is_some_and(|own| own.has(MachineRole::Controller))
                || client.list_machines().await?.is_empty()
            {
                return Ok(None);
            }
        }
        let change = Change::begin(client, place, out).await?;
        let settings = &change.authority.settings;
        if !normal_url(settings.files_store.as_deref())?.is_some_and(|url| url == from || url == to) {
            return Ok(None);
        }
        let mut access = StoreAccess::default();
        if to.starts_with("s3:") {
            access = StoreAccess::of_environment().map_err(|problems| failure(&problems))?;
        }
        let mut problems = Vec::from_iter(access.expiry_problem("a store"));
        problems.extend(store_problem(&change.layout, to));
        if settings.files_backup.as_ref().is_some_and(|backup| backup.url.trim_end_matches('/') == to) {
            problems.push(format!("{to} is the target of this cluster's backups; name an unused store"));
        }
        if problems.is_empty() { Ok(Some(Self { client, change, access })) } else { Err(failure(&problems)) }
    }

    /// Returns the cluster and name of each drone that a move has drained.
    fn drained(&self) -> Result<BTreeSet<(String, String)>, CliError> {
        let text = self.change.layout.read(DRAINED)?;
        Ok(text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default())
    }

    /// Drains `drones` without terminating their backends, and records them for `undrain`.
    pub(super) async fn drain(&self, drones: &[DroneInfo]) -> Result<(), CliError> {
        let undrained = || drones.iter().filter(|drone| !drone.draining);
        let mut drained = self.drained()?;
        drained.extend(undrained().map(|drone| (drone.cluster.clone(), drone.name.clone())));
        self.change.layout.update(DRAINED, &serde_json::json!(drained).to_string())?;
        for drone in undrained() {
            self.client.drain(&drone.cluster, &drone.name).await?;
        }
        Ok(())
    }

    pub(super) async fn undrain(&self) -> Result<(), CliError> {
        let undo = DrainRequest { deadline_ms: None, undo: true };
        for (cluster, name) in self.drained()? {
            if_found(self.client.drain_with(&cluster, &name, &undo).await).map_err(|error| {
                CliError::Failed(clean(&format!("{name} is still drained; run this command again: {error}")))
            })?;
        }
        delete(&self.change.layout.path(DRAINED))
    }

    /// Sets store `to` in all machines' settings, and waits for those that are up. Returns notes to print.
    pub(super) async fn switch(&mut self, from: &str, to: &str) -> Result<String, CliError> {
        let mut next = self.change.authority.clone();
        let settings = &mut next.settings;
        if settings.files_store.as_deref() != Some(to) || !settings.former_stores.contains(from) {
            // Record the old URL both as the settings spell it and as drones report it.
            settings.former_stores.extend(settings.files_store.replace(to.to_owned()));
            settings.former_stores.insert(from.to_owned());
            settings.former_stores.remove(to);
            settings.store_variables.clone_from(&self.access.variables);
            settings.store_ca.clone_from(&self.access.ca);
            settings.store_rotated_in = settings.version.number + 1;
            self.change.publish(next).await?;
        }
        let version = self.change.authority.settings.version;
        let reloads = has_systemd(&self.change.layout);
        let has_it = |machine: &MachineInfo| {
            machine.report.as_ref().is_some_and(|it| it.settings == version && (it.is_applied || !reloads))
        };
        let is_down = |machine: &MachineInfo| {
            machine.report.is_none() || machine.drone_state.as_deref() == Some("silent")
        };
        let advice = format!("The keys have moved. {WILL_FOLLOW}");
        let machines = self.change.wait_for(&advice, |machine| has_it(machine) || is_down(machine)).await?;
        let mut lines = Vec::new();
        for machine in machines.iter().filter(|machine| !has_it(machine)) {
            lines.push(format!("The machine {} is not up, and switches by itself when it is.", machine.name));
        }
        if !reloads {
            lines.push("Without systemd, send each drone SIGHUP, and start it again.".to_owned());
        }
        lines.push(SAVE_ARCHIVE.to_owned());
        Ok(lines.join("\n"))
    }
}
