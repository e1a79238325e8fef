//! Brings a machine's files to a newer version of the settings that all machines share.

use super::layout::{
    APPLIED, AUTHORITY, BACKUP_CA, BACKUP_ENV, CA, DRONE_DATA, DRONE_ENV, Layout, PROXY_CA, STALE_DRONE,
    STORE_CA, delete,
};
use super::services::{self, Service, has_systemd};
use super::settings_files::{variables, with_isolation, with_variables};
use super::store::{CREDENTIALS, merged};
use crate::common::CliError;
use holdfast_api::machines::{IsolationSettings, Joined, SETTINGS_LEVEL, SettingsVersion, SharedSettings};
use holdfast_files::CA_VARIABLE;
use holdfast_joining::{AuthorityDir, PENDING_FILE};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;

/// The file in its data directory that a drone writes each time it starts.
const DRONE_START_NOTE: &str = "settings";

/// The content of [`STALE_DRONE`] until [`reload_drone`] is called. A drone that notes its start after a
/// change may have been given its settings before it, as when both happen during a boot.
const EVERY_START: &str = "every start\n";

/// Names the store in a drone's settings.
const STORE_VARIABLE: &str = "HOLDFAST_FILES_STORE";

/// The content of [`APPLIED`]. It is written last, so an interrupted update is repeated.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Applied {
    pub(crate) version: SettingsVersion,
    /// The current one first.
    pub(crate) domains: Vec<String>,
    /// The [`SETTINGS_LEVEL`] of the program that has applied them.
    #[serde(default)]
    pub(crate) level: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) isolation: Option<IsolationSettings>,
}

impl Applied {
    /// `None` if version 0.4 set up the machine or the file is damaged. The settings are then fetched again.
    pub(crate) fn read(layout: &Layout) -> Result<Option<Self>, CliError> {
        Ok(layout.read(APPLIED)?.and_then(|text| serde_json::from_str(&text).ok()))
    }

    pub(crate) fn write(layout: &Layout, settings: &SharedSettings) -> Result<(), CliError> {
        let applied = Self {
            version: settings.version,
            domains: settings.domains(),
            level: SETTINGS_LEVEL,
            isolation: settings.isolation.clone(),
        };
        layout.write(APPLIED, &format!("{:#}\n", serde_json::json!(applied)))
    }
}

/// Readers see all of it or nothing, wherever this is interrupted.
pub(crate) fn write_authority(layout: &Layout, authority: &AuthorityDir) -> Result<(), CliError> {
    let pending = format!("{AUTHORITY}/{PENDING_FILE}");
    layout.update(&pending, &serde_json::json!(authority).to_string())?;
    authority
        .files()
        .iter()
        .try_for_each(|(name, text)| layout.update(&format!("{AUTHORITY}/{name}"), text))?;
    delete(&layout.path(&pending))
}

/// Changes only what the versions since the applied one have changed, so that an operator's edits of the rest
/// stay. The caller holds the lock.
pub(crate) fn apply(layout: &Layout, new: Joined) -> Result<(), CliError> {
    let Joined { settings, proxy_ca, api_ca, cas } = new;
    let applied = Applied::read(layout)?;
    let is_same_version = applied.as_ref().is_some_and(|applied| applied.version == settings.version);
    let applied = applied.unwrap_or_default();
    let before = applied.version;
    if settings.isolation != applied.isolation
        && let Some((text, isolation)) = layout.read(DRONE_ENV)?.zip(settings.isolation.as_ref())
    {
        let updated = with_isolation(&text, isolation);
        if variables(&updated) != variables(&text) {
            write_drone_settings(layout, &updated)?;
        }
    }
    // The program of an earlier level has applied the rest.
    if is_same_version {
        return Applied::write(layout, &settings);
    }
    if settings.version > SettingsVersion::default() {
        api_ca.iter().try_for_each(|api_ca| layout.update(CA, api_ca))?;
        layout.update(PROXY_CA, &proxy_ca)?;
    }
    AuthorityDir::pending(&layout.path(AUTHORITY))
        .iter()
        .try_for_each(|pending| write_authority(layout, pending))?;
    // A change that was made on this machine is in its directory already, perhaps with the next one.
    let own = AuthorityDir::read(&layout.path(AUTHORITY)).map(|own| own.settings.version);
    if let Some(cas) = cas
        && !own.is_ok_and(|own| own >= settings.version)
    {
        write_authority(layout, &AuthorityDir { settings: settings.clone(), cas })?;
    }
    if let Some(text) = with_moved_store(layout, &settings)? {
        write_drone_settings(layout, &text)?;
    }
    // An equal number may be that of a concurrent change, which has won.
    let is_new = |rotated_in: u32| rotated_in >= before.number.max(1);
    if is_new(settings.store_rotated_in)
        && let Some(text) = with_credentials(
            layout,
            DRONE_ENV,
            &settings.store_variables,
            (STORE_CA, settings.store_ca.as_deref()),
        )?
    {
        write_drone_settings(layout, &text)?;
    }
    if let Some(store) = settings.files_backup.as_ref().filter(|store| is_new(store.rotated_in))
        && let Some(text) =
            with_credentials(layout, BACKUP_ENV, &store.variables, (BACKUP_CA, store.ca.as_deref()))?
    {
        layout.write(BACKUP_ENV, &text)?;
    }
    layout.delete_unfinished()?;
    Applied::write(layout, &settings)
}

fn write_drone_settings(layout: &Layout, text: &str) -> Result<(), CliError> {
    // First, since a repetition would find nothing to change.
    if let Some(start) = drone_start(layout) {
        layout.write(STALE_DRONE, if has_systemd(layout) { EVERY_START } else { &start })?;
    }
    layout.write(DRONE_ENV, text)
}

/// Reloads the running drone, which stays stale until its next start.
pub(super) async fn reload_drone(layout: &Layout) -> Result<(), CliError> {
    layout.update(STALE_DRONE, &drone_start(layout).unwrap_or_default())?;
    services::replace(Service::Drone).await
}

/// If the drone's settings name a store that the cluster has left: writes the present store's CAs, and
/// returns their new text.
fn with_moved_store(layout: &Layout, settings: &SharedSettings) -> Result<Option<String>, CliError> {
    let Some((text, url)) = layout.read(DRONE_ENV)?.zip(settings.files_store.clone()) else {
        return Ok(None);
    };
    if !variables(&text).get(STORE_VARIABLE).is_some_and(|own| settings.former_stores.contains(own)) {
        return Ok(None);
    }
    let mut new = settings.store_variables.clone();
    new.insert(STORE_VARIABLE.to_owned(), url);
    if let Some(ca) = &settings.store_ca {
        layout.update(STORE_CA, ca)?;
        new.insert(CA_VARIABLE.to_owned(), layout.path(STORE_CA).display().to_string());
    }
    let is_of_store = |name: &String| name.starts_with("AWS_") || name == CA_VARIABLE;
    let kept: String =
        text.split_inclusive('\n').filter(|line| !variables(line).keys().any(is_of_store)).collect();
    Ok(Some(with_variables(&kept, &new)))
}

/// Adds the store's CAs to their file. Returns a settings file's new text, unless it is missing or current.
fn with_credentials(
    layout: &Layout,
    file: &str,
    shared: &BTreeMap<String, String>,
    (ca_file, ca): (&str, Option<&str>),
) -> Result<Option<String>, CliError> {
    let Some(text) = layout.read(file)? else { return Ok(None) };
    let mut new = shared.clone();
    new.retain(|name, _| CREDENTIALS.contains(&name.as_str()));
    let known_cas = layout.read(ca_file)?;
    let cas = ca.and(merged(known_cas.as_deref(), ca));
    if let Some(cas) = &cas {
        layout.update(ca_file, cas)?;
        new.insert(CA_VARIABLE.to_owned(), layout.path(ca_file).display().to_string());
    }
    let updated = with_variables(&text, &new);
    let is_current = variables(&updated) == variables(&text) && (cas.is_none() || cas == known_cas);
    Ok((!is_current).then_some(updated))
}

/// A text that differs for each start of the machine's drone.
pub(crate) fn drone_start(layout: &Layout) -> Option<String> {
    let note = layout.data.join(DRONE_DATA).join(DRONE_START_NOTE).metadata().ok()?;
    Some(format!("{}.{}\n", note.mtime(), note.mtime_nsec()))
}

/// Whether the drone has not been started since its settings were replaced.
pub(crate) fn is_drone_stale(layout: &Layout) -> Result<bool, CliError> {
    let Some(stale) = layout.read(STALE_DRONE)? else { return Ok(false) };
    if stale == EVERY_START || drone_start(layout) == Some(stale) {
        return Ok(true);
    }
    delete(&layout.path(STALE_DRONE)).map(|()| false)
}
