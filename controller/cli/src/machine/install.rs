//! The steps that `init` and `join` share once their checks have passed.

use super::checks::store_directory;
use super::layout::{
    BACKUP_CA, BACKUPS, CA, CLI, CONTROLLER_DATA, CONTROLLER_FILES, CONTROLLER_USER, CONTROLLERS, DRONE_DATA,
    Layout, MEMBERS, PROXY_CA, STORE_CA,
};
use super::record::Machine;
use super::services::{self, Service, has_systemd};
use super::settings_files::{Entry, Plan};
use super::shared::Applied;
use crate::common::certificates::acme_requirements;
use crate::common::format::{clean, count, shell_word};
use crate::common::{CliError, Out, failed, fields, progress};
use holdfast_api::certificates::AcmeStatus;
use holdfast_api::machine::{MachineRole, roles_text};
use holdfast_api::machines::PLACEHOLDER_DOMAIN;
use holdfast_client::Client;
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(crate) const POLL: Duration = Duration::from_millis(100);

pub(crate) fn write_settings(
    plan: &Plan<'_>,
    entry: Entry,
    api_ca: &str,
    proxy_ca: &str,
) -> Result<(), CliError> {
    let Plan { layout, machine, shared, .. } = plan;
    layout.write(CA, api_ca)?;
    layout.write(PROXY_CA, proxy_ca)?;
    for name in [MEMBERS, CONTROLLERS] {
        layout.write(name, &(plan.controllers.join("\n") + "\n"))?;
    }
    shared.store_ca.iter().try_for_each(|ca| layout.write(STORE_CA, ca))?;
    shared.files_backup.iter().flat_map(|store| &store.ca).try_for_each(|ca| layout.write(BACKUP_CA, ca))?;
    Applied::write(layout, shared)?;
    plan.files(entry).iter().try_for_each(|(name, text)| layout.write(name, text))?;
    if machine.has(MachineRole::Controller) {
        layout.make_data_dir(CONTROLLER_DATA, Some(CONTROLLER_USER))?;
        layout.make_data_dir(BACKUPS, Some(CONTROLLER_USER))?;
        if shared.has_built_in_store() {
            layout.make_data_dir(CONTROLLER_FILES, Some(CONTROLLER_USER))?;
        }
        let backup_dir = shared.files_backup.as_ref().and_then(|store| store_directory(&store.url));
        if let Some(dir) = backup_dir
            && has_systemd(layout)
        {
            services::let_backups_write(&dir)?;
        }
    }
    if machine.has(MachineRole::Drone) {
        layout.make_data_dir(DRONE_DATA, None)?;
    }
    Ok(())
}

/// Starts all programs but the controller, and waits for the drone. `own` is this machine's API client.
pub(crate) async fn start(
    layout: &Layout,
    machine: &Machine,
    own: &Client,
    out: &Out,
) -> Result<(), CliError> {
    if !has_systemd(layout) {
        return Ok(());
    }
    let _spinner = progress::spinner("starting the programs");
    for service in Service::of(machine).into_iter().filter(|service| *service != Service::Controller) {
        services::enable(service).await?;
    }
    let until = Instant::now() + Duration::from_millis(own.options().deadline_ms);
    while machine.has(MachineRole::Drone) {
        let info = own.own_machine().await?.machine;
        let problem = info.drone_problem.as_deref().map(clean);
        match info.drone_state.as_deref() {
            Some("ready") => {
                if let Some(problem) = problem {
                    out.note(&format!("warning: the drone is ready, but {problem}"));
                }
                break;
            }
            state if Instant::now() >= until => {
                let why = problem.unwrap_or_else(|| "`journalctl -u holdfast-drone` shows why".to_owned());
                return Err(failed!("the drone is {}: {why}", state.unwrap_or("not registered")));
            }
            _ => sleep(POLL).await,
        }
    }
    Ok(())
}

/// Makes a backup now, instead of up to an hour later. A failure is only a warning.
pub(crate) async fn first_backup(layout: &Layout, out: &Out) {
    if let Err(why) = progress::until("making the first backup", services::back_up(layout)).await {
        out.note(&format!("warning: the first backup has failed: {why}"));
    }
}

/// Adds advice on how to resume to an error that occurs after the command has made changes.
pub(crate) fn unfinished(error: CliError) -> CliError {
    let problem = super::plain(error);
    failed!("{problem}\nRun the same command again to finish, or `holdfast leave --force` to give up.")
}

/// Prints the result, then deletes the seed of the machine's tokens, without which no rerun can resume.
pub(crate) fn finish(
    plan: &Plan<'_>,
    join_token: Option<&str>,
    acme: Option<&AcmeStatus>,
    out: &Out,
) -> Result<(), CliError> {
    let Plan { layout, machine, shared, controllers, .. } = *plan;
    let has_domain = shared.domain != PLACEHOLDER_DOMAIN;
    let has_platform = has_domain || machine.roles != [MachineRole::Controller].into();
    if !has_domain && has_platform {
        out.note(&format!(
            "warning: the cluster has no domain, so its URLs are under {PLACEHOLDER_DOMAIN}. To give it one, \
             run `holdfast machines set-domain DOMAIN` on a controller's machine"
        ));
    }
    let of_platform = |text: String| if has_platform { text } else { String::new() };
    let isolation = if plan.isolation().is_on { "isolated" } else { "not isolated" };
    let backups = machine.has(MachineRole::Controller).then(|| backups_text(plan, has_platform));
    let mut text = fields(&[
        ("machine", format!("{} at {}: {}", machine.name, machine.address, roles_text(&machine.roles))),
        ("cluster", tolerance(controllers.len())),
        ("URLs", if has_domain { urls_text(plan, acme) } else { String::new() }),
        ("backends", of_platform(isolation.to_owned())),
        ("files", of_platform(files_text(plan))),
        ("backups", backups.unwrap_or_default()),
    ]);
    let mut commands = Vec::new();
    if !has_systemd(layout) {
        text += "\n\nNothing is running yet. Have your service manager keep these running:\n";
        for service in Service::of(machine) {
            if service == Service::Backups {
                text += "\nand run this every hour:\n";
            }
            let command = service.shell_command(layout)?;
            text += &format!("  sh -c {}\n", shell_word(&command));
            commands.push(json!({"unit": service.unit(), "command": command}));
        }
        if layout.trial_dir.is_some() {
            let settings = shell_word(&layout.path(CLI).display().to_string());
            text += &format!("\nFor the command line:\n  export HOLDFAST_CLI_CONFIG={settings}\n");
        }
    }
    let Machine { name, address, roles, .. } = machine;
    let mut value = json!({"name": name, "address": address, "roles": roles, "controllers": controllers, "start": commands});
    let mut text = text.trim_end().to_owned();
    if let Some(acme) = acme {
        value["acme"] = json!(acme);
        text += &format!("\n\n{}", acme_requirements(&acme.names));
    }
    if let Some(token) = join_token {
        value["join_token"] = token.into();
        text += "\n\nBackups lack the CAs, which a restore needs if no machine is left. Keep this file elsewhere:\n";
        text += "  holdfast machines save-settings machine.tar";
        text += "\n\nWithin an hour, run this on two more machines. ";
        text += &of_platform("Any further ones become drones. ".to_owned());
        text += &format!("Keep it secret:\n  holdfast join {token}");
    }
    out.result(&value, &text)?;
    layout.delete_unfinished()?;
    machine.write_finished(layout)
}

fn urls_text(plan: &Plan<'_>, acme: Option<&AcmeStatus>) -> String {
    if let Some(acme) = acme {
        return format!("https://*.{}, with certificates from {}", plan.shared.domain, acme.directory);
    }
    let ca = plan.layout.path(PROXY_CA);
    // The text says "if" because a joining machine may lack a token to ask whether the cluster uses ACME.
    format!(
        "https://*.{}; if the cluster has no public certificate, trust {}",
        plan.shared.domain,
        ca.display()
    )
}

fn files_text(plan: &Plan<'_>) -> String {
    match &plan.shared.files_store {
        Some(url) if plan.shared.has_built_in_store() => {
            format!("{url}; each controller keeps a copy of every key's files")
        }
        Some(url) => url.clone(),
        None => "the cluster has no store, so keys cannot have files".to_owned(),
    }
}

fn backups_text(plan: &Plan<'_>, has_files: bool) -> String {
    if let Some(store) = &plan.shared.files_backup {
        return format!("hourly to {}", store.url);
    }
    let backups = plan.layout.data.join(BACKUPS);
    let lacking = if has_files { ", without keys' files" } else { "" };
    format!("hourly in {}{lacking}; keep a copy of that elsewhere", backups.display())
}

pub(crate) fn tolerance(controllers: usize) -> String {
    let all = count(controllers as u64, "controller");
    match controllers.saturating_sub(1) / 2 {
        0 => format!(
            "{all}; it tolerates no failure: while one is down, no key is acquired or renewed. Three tolerate one"
        ),
        failures => format!("{all}; it tolerates the failure of {failures}"),
    }
}
