//! The trial of a template's new version: one backend runs it as a canary before it is released.
//!
//! The state machine decides a trial, so it ends safely even if the command that began it is interrupted.

use super::strikes::strikes_for;
use crate::backends::{BackendRecord, DroneRecord};
use crate::entry::{Changed, CommandResult, Context, Refusal, Stored};
use crate::files::{FileReads, check_code};
use crate::kept::{end_back_off, is_kept};
use crate::templates::{
    STRIKES_MAX, Template, TemplateReads, Trial, VersionReads, VersionState, add_version, close_trial,
    put_trial,
};
use holdfast_tables::StateError;
use holdfast_tables::old_levels::FORMAT_LEVEL_UNDO;
use holdfast_types::KeyConfig;

pub(crate) fn try_template(
    cx: &mut Context,
    name: &str,
    template: &Template,
    key: Option<KeyConfig>,
    watch_ms: u64,
) -> CommandResult<Stored> {
    let current = cx.view().template(name)?.ok_or_else(|| Refusal::NoSuchTemplate(name.to_owned()))?;
    check_code(cx, name, template)?;
    add_version(cx, name, template, VersionState::OnTrial, None)?;
    if let Some(key) = &key {
        end_back_off(cx, key, name)?;
    }
    let version = cx.at.index;
    put_trial(cx, name, &Trial { version, key, watch_ms, backend_id: None, strikes: 0 });
    Ok(Stored { version, kept_keys: current.kept_keys })
}

pub(crate) fn end_trial(
    cx: &mut Context,
    name: &str,
    version: u64,
    releases: bool,
) -> Result<Changed, StateError> {
    let Some(trial) = cx.view().trial(name)?.filter(|trial| trial.version == version) else {
        return Ok(Changed(false));
    };
    if releases && !cx.view().has_passed(&trial)? {
        return Ok(Changed(false));
    }
    close_trial(cx, name, if releases { VersionState::Released } else { VersionState::Withdrawn })?;
    Ok(Changed(true))
}

/// If the terminated `backend` was the canary of a new template version, releases that version, fails it, or
/// leaves it for another backend to test.
pub(crate) fn judge_trial(
    cx: &mut Context,
    id: &str,
    backend: &BackendRecord,
    drone: &DroneRecord,
) -> Result<(), StateError> {
    let Some((name, start)) = backend.template_name().zip(backend.start.as_ref()) else { return Ok(()) };
    let Some(mut trial) = cx.view().trial(name)?.filter(|trial| trial.backend_id.as_deref() == Some(id))
    else {
        return Ok(());
    };
    // If the key must always be running, any exit is a failure. Otherwise a backend may exit when it is done.
    let has_failed = backend.has_failed() || (backend.ended_by_itself() && is_kept(cx, &backend.key)?);
    // The new version passes if the backend ran until its lifetime limit, unless an operator or the loss of
    // its drone ended it. On a lost drone, it may have died before the limit.
    let has_outlived = !backend.was_interrupted()
        && backend.limits.lifetime_ends_at_ms.is_some_and(|at_ms| at_ms <= cx.now_ms);
    // A clean exit proves the new version only if none of the template's keys must always be running.
    let is_done = backend.exited_cleanly() && cx.view().template(name)?.is_some_and(|it| it.kept_keys == 0);
    if !has_failed && backend.start_succeeded() && (is_done || has_outlived) {
        return close_trial(cx, name, VersionState::Released);
    }
    if has_failed && start.is_evidence && !cx.view().lacked_files(backend, drone)? {
        trial.strikes += strikes_for(cx, backend, drone);
    }
    // Test the new version only on this key from now on. It may have corrupted this key's files, and
    // restoring them can fail, so no other key's files should be put at risk.
    if cx.format_level >= FORMAT_LEVEL_UNDO
        && has_failed
        && start.is_evidence
        && cx.view().files(&backend.key)?.is_some_and(|it| it.generation.token == backend.token.0)
    {
        trial.key.get_or_insert_with(|| backend.key.clone());
    }
    if trial.strikes >= STRIKES_MAX {
        let failed = VersionState::Failed { backend_id: Some(id.to_owned()), cause: backend.cause_of_end() };
        return close_trial(cx, name, failed);
    }
    put_trial(cx, name, &Trial { backend_id: None, ..trial });
    Ok(())
}
