//! The steps of `holdfast restore` on the machine that creates the new cluster.

use super::journal::RestoreJournal;
use super::this_machine::ThisMachine;
use super::{fence, state, stores, survivors, unfinished};
use crate::commands::cluster::retry_if_changing;
use crate::commands::snapshot;
use crate::common::format::{duration, time};
use crate::common::{CliError, Out, failed, fields};
use crate::machine::checks::refused;
use crate::machine::install::tolerance;
use crate::machine::layout::{CONTROLLER_DATA, CONTROLLERS, MEMBERS, RESTORE_JOURNAL, delete};
use crate::machine::shared::Applied;
use holdfast_api::machines::PLACEHOLDER_DOMAIN;
use holdfast_files::Store;
use serde::Deserialize;
use serde_json::json;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

pub(super) async fn run(here: &ThisMachine) -> Result<(), CliError> {
    let backup = stores::open_backup(here).await?;
    let journal = match RestoreJournal::read(&here.layout)? {
        Some(journal) => {
            here.out.note(&format!(
                "continuing the restore from {}; to begin another, delete {}",
                journal.origin,
                here.layout.path(RESTORE_JOURNAL).display()
            ));
            journal
        }
        None => begin(here, backup.as_ref()).await?,
    };
    finish(here, &journal, backup.as_ref()).await.map_err(unfinished)
}

/// The JSON output of `holdfast-controller restore`.
#[derive(Deserialize)]
pub(super) struct RestoredCluster {
    cluster_id: String,
    pub(super) quarantine_ms: u64,
}

impl RestoredCluster {
    /// Creates the data directory of this machine's controller from the backup `state`.
    pub(super) async fn make(
        here: &ThisMachine,
        state: &Path,
        quarantine: Option<String>,
    ) -> Result<Self, CliError> {
        let flags = snapshot::RestoreArgs {
            file: state.to_owned(),
            data_dir: here.layout.data.join(CONTROLLER_DATA),
            advertise_peer: Some(here.machine.peer_addr()),
            above_token: here.args.above_token,
            quarantine,
            keep_admin_tokens: true,
            yes: true,
            ..snapshot::RestoreArgs::default()
        };
        serde_json::from_slice(&snapshot::make_data_dir(flags, &Out { json: true }).await?)
            .map_err(|error| failed!("holdfast-controller has printed no result: {error}"))
    }
}

/// Creates the new cluster's data directory, without starting its controller.
async fn begin(here: &ThisMachine, backup: Option<&Store>) -> Result<RestoreJournal, CliError> {
    let ThisMachine { layout, machine, .. } = here;
    if here.admin(machine.url())?.ready_at(&machine.url()).await == Ok(true) {
        return Err(refused(
            "this cluster has a leader, so it needs no restore. To roll it back all the same, first \
             run `systemctl disable --now holdfast-controller@1` on every controller's machine",
        ));
    }
    let given = here.args.backup.as_deref().map(|file| state::named(here, file)).transpose()?;
    let known = layout.read(MEMBERS)?.or(layout.read(CONTROLLERS)?).unwrap_or_default();
    let mut controllers = fence::others(known.split_whitespace(), machine.address);
    let mut off = fence::check(&controllers).await?;
    let mut risks = vec!["A restore makes a new cluster: every holder loses its key.".to_owned()];
    // Warn that backends will end, unless the cluster seems to run none: this machine has a single role and
    // the default domain. The local settings must decide, since the backup has not been read yet.
    if machine.roles.len() > 1 || Applied::read(layout)?.is_none_or(|it| it.domains != [PLACEHOLDER_DOMAIN]) {
        risks.push("All backends end, and all key URLs become invalid.".to_owned());
    }
    risks.extend(risk_of(&off));
    let confirm = |risk: &str| here.confirm_risk(risk, "Restore?", "to confirm this");
    confirm(&risks.join("\n"))?;
    let data_dir = layout.data.join(CONTROLLER_DATA);
    let quarantine = snapshot::longest_ttl(here.args.quarantine.as_deref(), &data_dir, &here.out)?;
    let restore = async {
        here.stop_controller().await?;
        let state = match given {
            Some(state) => state,
            None => state::newest(here, backup).await?,
        };
        // Also check that the members in the backup are stopped, since the saved settings may omit some.
        let members = fence::others(state.summary.members.values().map(String::as_str), machine.address);
        let also_off = fence::check(&(&members - &controllers)).await?;
        for risk in risk_of(&also_off).into_iter().chain(snapshot::risk_of_tokens(&state.summary, true)) {
            confirm(&risk)?;
        }
        off.extend(also_off);
        controllers.extend(members);
        here.out.note(&format!(
            "restoring the state of {}, at index {}, as of {}",
            state.origin,
            state.summary.index,
            time(state.summary.as_of)
        ));
        here.set_controller_aside()?;
        let RestoredCluster { cluster_id, quarantine_ms } =
            RestoredCluster::make(here, &state.file, Some(quarantine)).await?;
        let journal = RestoreJournal {
            cluster_id,
            quarantine_ms,
            controllers,
            off,
            origin: state.origin,
            has_started: false,
        };
        journal.write(layout).map(|()| journal)
    };
    restore.await.map_err(unfinished)
}

fn risk_of(off: &BTreeSet<IpAddr>) -> Option<String> {
    (!off.is_empty()).then(|| {
        format!(
            "These controllers' machines cannot be reached, and will be removed: {}. They must be off, and stay \
             off. If they are only cut off from this one, a key can get two holders.",
            fence::listed(off)
        )
    })
}

async fn finish(
    here: &ThisMachine,
    journal: &RestoreJournal,
    backup: Option<&Store>,
) -> Result<(), CliError> {
    if !journal.has_started {
        fence::check(&journal.controllers).await?;
    }
    here.start().await?;
    let client = here.admin(here.machine.url())?;
    if client.get_cluster().await?.cluster_id.as_ref() != Some(&journal.cluster_id) {
        return Err(failed!(
            "this machine's controller is not of the restored cluster {}; delete {} to begin a new restore",
            journal.cluster_id,
            here.layout.path(RESTORE_JOURNAL).display()
        ));
    }
    RestoreJournal { has_started: true, ..journal.clone() }.write(&here.layout)?;
    let lost = survivors::wait(here, &client, journal).await?;
    let awaited_members = client.get_cluster().await?.members.len();
    let pending = stores::prepare(here, &client, backup, &lost).await?;
    pending.get_consent(here, &journal.origin)?;
    // The operator may have taken long to confirm, so recheck the members and that no old controller runs.
    let members = client.get_cluster().await?.members;
    if members.len() != awaited_members {
        return Err(failed!("another machine has come back meanwhile, which changes the list"));
    }
    let joined = fence::others(members.iter().map(|it| it.peer_addr.as_str()), here.machine.address);
    fence::check(&(&journal.controllers - &joined)).await?;
    let owned = pending.take_over(here, &client, &lost).await?;
    for name in &lost.machines {
        retry_if_changing(&client, || client.remove_machine(name)).await?;
    }
    if let Some(target) = backup
        && let Err(error) = stores::report_last_backup(&client, target).await
    {
        here.out
            .note(&format!("warning: the status may not show the last backup until the next one: {error}"));
    }

    let is_key_store = client.get_cluster().await.is_ok_and(|cluster| cluster.key_store_only);
    let mut text = fields(&[
        ("restored", format!("cluster {}, from {}", journal.cluster_id, journal.origin)),
        ("cluster", tolerance(members.len())),
        ("files", if is_key_store { String::new() } else { owned.join(", ") }),
        ("keys", format!("can be acquired {} after the controller's start", duration(journal.quarantine_ms))),
        ("removed", lost.machines.join(", ")),
    ]);
    text += "\n\nCheck `holdfast tokens list` and `holdfast machines list` for what you have revoked or removed since that state.";
    if !lost.machines.is_empty() {
        text += "\nTo replace a machine: `holdfast join-tokens create";
        if let lost_controllers @ 1.. = (&journal.controllers - &joined).len() {
            text += &format!(" --controllers {lost_controllers}");
        }
        text += "`";
    }
    let result = json!({
        "cluster_id": journal.cluster_id, "controllers": members.len(), "files_stores": owned,
        "quarantine_ms": journal.quarantine_ms, "removed": lost.machines, "plan": pending.plan,
    });
    here.out.result(&result, &text)?;
    delete(&here.layout.path(RESTORE_JOURNAL))
}
