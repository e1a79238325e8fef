//! Applies a newer version of the cluster's shared settings to this machine's files.

use super::layout::{
    APPLIED, AUTHORITY, BACKUP_CA, BACKUP_ENV, CA, DRONE_DATA, DRONE_ENV, Layout, PROXY_CA, STALE_DRONE,
    STORE_CA, delete,
};
use super::services::{self, Service, has_systemd};
use super::settings_files::with_isolation;
use super::store::{CREDENTIALS, merged};
use super::variables::{variables, with_variables, without_variables};
use crate::common::CliError;
use holdfast_api::machines::{IsolationSettings, Joined, SETTINGS_LEVEL, SettingsVersion, SharedSettings};
use holdfast_files::CA_VARIABLE;
use holdfast_joining::{AuthorityDir, PENDING_FILE};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;

/// The file in the drone's data directory that the drone rewrites at each start.
const DRONE_START_NOTE: &str = "settings";

/// Content of [`STALE_DRONE`] meaning that the drone needs [`reload_drone`] even if it records a new start.
/// A newer start time does not prove that the drone has the new settings: during a boot, it may read the old
/// settings just before they change, and record its start afterwards.
const EVERY_START: &str = "every start\n";

const STORE_VARIABLE: &str = "HOLDFAST_FILES_STORE";

/// The content of [`APPLIED`]. It is written last, so an interrupted update is repeated.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Applied {
    pub(crate) version: SettingsVersion,
    /// The cluster's domains, the current one first.
    pub(crate) domains: Vec<String>,
    /// The [`SETTINGS_LEVEL`] of the program that applied the settings.
    #[serde(default)]
    pub(crate) level: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) isolation: Option<IsolationSettings>,
}

impl Applied {
    /// Returns `None` if the file is missing (version 0.4) or damaged. The settings are then fetched again.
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

/// Replaces the CA and settings files atomically: readers use a write-ahead copy until all are written.
pub(crate) fn write_authority(layout: &Layout, authority: &AuthorityDir) -> Result<(), CliError> {
    let pending = format!("{AUTHORITY}/{PENDING_FILE}");
    layout.update(&pending, &serde_json::json!(authority).to_string())?;
    for (name, text) in authority.files() {
        layout.update(&format!("{AUTHORITY}/{name}"), &text)?;
    }
    delete(&layout.path(&pending))
}

/// Writes the shared settings that changed since the applied version, so that the operator's other edits
/// survive. The caller must hold [`Layout::lock`].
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
    // Settings that were already applied are fetched again only after Holdfast is upgraded. The older release
    // applied every field except `isolation`, which is handled above, so only `Applied` needs updating.
    if is_same_version {
        return Applied::write(layout, &settings);
    }
    if settings.version > SettingsVersion::default() {
        api_ca.iter().try_for_each(|api_ca| layout.update(CA, api_ca))?;
        layout.update(PROXY_CA, &proxy_ca)?;
    }
    if let Some(pending) = AuthorityDir::pending(&layout.path(AUTHORITY)) {
        write_authority(layout, &pending)?;
    }
    // Keep the local CAs and shared settings if they have this version, or a later one made on this machine.
    let own = AuthorityDir::read(&layout.path(AUTHORITY)).map(|own| own.settings.version);
    if let Some(cas) = cas
        && !own.is_ok_and(|own| own >= settings.version)
    {
        write_authority(layout, &AuthorityDir { settings: settings.clone(), cas })?;
    }
    if let Some(text) = with_moved_store(layout, &settings)? {
        write_drone_settings(layout, &text)?;
    }
    // Rewrite a store's credentials if they changed in or after `before`, the settings version last applied.
    // Include `before`, because a concurrent change that was not applied here can have the same number.
    let is_new = |rotated_in: u32| rotated_in >= before.number.max(1);
    let store_ca = (STORE_CA, settings.store_ca.as_deref());
    if is_new(settings.store_rotated_in)
        && let Some(text) = with_credentials(layout, DRONE_ENV, &settings.store_variables, store_ca)?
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
    // Write the "needs a reload" marker first, so that a crash between the writes cannot lose the reload.
    if let Some(start) = drone_start(layout) {
        layout.write(STALE_DRONE, if has_systemd(layout) { EVERY_START } else { &start })?;
    }
    layout.write(DRONE_ENV, text)
}

/// Reloads the running drone. Its settings count as outdated until it records its next start.
pub(super) async fn reload_drone(layout: &Layout) -> Result<(), CliError> {
    layout.update(STALE_DRONE, &drone_start(layout).unwrap_or_default())?;
    services::replace(Service::Drone).await
}

/// If the drone's settings name a former store, writes the current store's CAs and returns new settings.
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
    let kept = without_variables(&text, |name| name.starts_with("AWS_") || name == CA_VARIABLE);
    Ok(Some(with_variables(&kept, &new)))
}

/// Adds the store's CAs to `ca_file`, and returns the text of the settings `file` with the new credentials.
/// Returns `None` if that file is missing or nothing has changed.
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

/// Returns a value that changes at each start of the machine's drone: the mtime of [`DRONE_START_NOTE`].
pub(crate) fn drone_start(layout: &Layout) -> Option<String> {
    let note = layout.data.join(DRONE_DATA).join(DRONE_START_NOTE).metadata().ok()?;
    Some(format!("{}.{}\n", note.mtime(), note.mtime_nsec()))
}

/// Returns true if the drone has not been restarted since its settings were replaced.
pub(crate) fn is_drone_stale(layout: &Layout) -> Result<bool, CliError> {
    let Some(stale) = layout.read(STALE_DRONE)? else { return Ok(false) };
    if stale == EVERY_START || drone_start(layout) == Some(stale) {
        return Ok(true);
    }
    delete(&layout.path(STALE_DRONE)).map(|()| false)
}
