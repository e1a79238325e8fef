//! Judges a key's first start with a new template version, and lets an operator retry that start.
//!
//! After two failures, the key returns to the last version that worked for it. If that version fails too, a
//! machine or the key's data is at fault, and the key tries the new version again.

use super::strikes::strikes_for;
use crate::backends::{BackendRecord, DroneReads};
use crate::entry::{Changed, CommandResult, Context};
use crate::files::{FileReads, UndoReads, begin_period, delete_undo};
use crate::kept::end_back_off;
use crate::templates::{
    KeyVersionReads, KeyVersions, STRIKES_MAX, Setback, TemplateReads, change_key_versions,
};
use holdfast_tables::StateError;
use holdfast_tables::old_levels::FORMAT_LEVEL_KEY_VERSIONS;
use holdfast_types::KeyConfig;

/// Updates the key's version history after its backend has become ready or terminated.
pub(crate) fn judge_first_start(
    cx: &mut Context,
    id: &str,
    backend: &BackendRecord,
) -> Result<(), StateError> {
    let has_files = backend.start.as_ref().is_some_and(|start| start.files.is_some());
    let Some(from) = &backend.template else { return Ok(()) };
    if cx.format_level < FORMAT_LEVEL_KEY_VERSIONS || !has_files {
        return Ok(());
    }
    let key = &backend.key;
    let opened = cx.view().files(key)?.filter(|record| record.generation.token == backend.token.0);
    let has_undo = cx.view().undo(key)?.is_some_and(|undo| undo.backend_id == id);
    if has_undo && (backend.may_have_served() || (backend.has_ended() && opened.is_none())) {
        delete_undo(cx, key);
    }
    if backend.may_have_served() {
        let Some(record) = opened else { return Ok(()) };
        // Record which template version uses the files: at older format levels, opening them did not.
        begin_period(cx, key, from, &record)?;
        return change_key_versions(cx, key, note_served);
    }
    let served = cx.view().key_versions_of(key, &from.name)?.and_then(|versions| versions.served());
    if !backend.has_failed() || served.is_none() {
        return Ok(());
    }
    if served == Some(from.version) {
        return change_key_versions(cx, key, doubt_setback);
    }
    let is_current = cx.view().template(&from.name)?.is_some_and(|it| it.version == from.version);
    let drone = cx.view().known_drone(backend.drone.id)?;
    if !is_current || !has_undo || cx.view().lacked_files(backend, &drone)? {
        return Ok(());
    }
    // Count the failure against the new version even on a faulty drone. If the drone is the cause, the key
    // will fail with its old version too, which resets the count, so it tries the new version again.
    let strikes = strikes_for(cx, backend, &drone).max(1);
    let add = |versions: &mut KeyVersions| {
        versions.setback.take_if(|setback| setback.version != from.version || setback.strikes == 0);
        let setback = versions.setback.get_or_insert_with(|| Setback {
            version: from.version,
            backend_id: Some(id.to_owned()),
            cause: backend.cause_of_end(),
            strikes: 0,
            is_confirmed: false,
        });
        setback.strikes = setback.strikes.saturating_add(strikes);
    };
    change_key_versions(cx, key, add)
}

fn note_served(versions: &mut KeyVersions) {
    let before = versions.served();
    if let Some(period) = versions.periods.last_mut() {
        period.has_served = true;
    }
    if versions.served() != before {
        versions.setback = None;
        versions.may_go_back_to = None;
    } else if let Some(setback) = &mut versions.setback {
        setback.is_confirmed = setback.strikes >= STRIKES_MAX;
    }
}

fn doubt_setback(versions: &mut KeyVersions) {
    if let Some(setback) = versions.setback.as_mut().filter(|setback| !setback.is_confirmed) {
        setback.strikes = 0;
    }
}

/// Lets a key that has stayed on another version of its template try the current one, even if that is older.
pub(crate) fn unpin_key(cx: &mut Context, name: &str, key: &KeyConfig) -> CommandResult<Changed> {
    let current = cx.view().usable_template(&key.namespace, name)?;
    let served = cx.view().key_versions_of(key, name)?.and_then(|versions| versions.served());
    if served.is_none_or(|served| served == current.version) {
        return Ok(Changed(false));
    }
    change_key_versions(cx, key, |versions| {
        versions.setback = None;
        versions.may_go_back_to = Some(current.version);
    })?;
    end_back_off(cx, key, name)?;
    Ok(Changed(true))
}
