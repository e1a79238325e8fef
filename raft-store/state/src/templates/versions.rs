use super::key_versions::KeyVersionReads;
use super::limits::{KEYS_VERSIONS_MAX, TEMPLATE_VERSIONS_MAX};
use super::reads::TemplateReads;
use super::records::{Template, TemplateCounts};
use super::version_reads::VersionReads;
use super::version_records::{TemplateVersion, Trial, Unproven, VersionState};
use crate::entry::Context;
use holdfast_tables::old_levels::{FORMAT_LEVEL_KEY_VERSIONS, FORMAT_LEVEL_VERSIONS};
use holdfast_tables::{StateError, Table, damaged, row_keys};

pub(crate) fn put_counts(cx: &mut Context, counts: &TemplateCounts) {
    cx.put(Table::Meta, row_keys::TEMPLATE_COUNTS, counts);
}

/// Adds this log entry's version to a template's history. Call it before updating the `TemplateRecord`.
pub(crate) fn add_version(
    cx: &mut Context,
    name: &str,
    template: &Template,
    state: VersionState,
    stands_for: Option<u64>,
) -> Result<(), StateError> {
    if cx.format_level < FORMAT_LEVEL_VERSIONS {
        return Ok(());
    }
    close_trial(cx, name, VersionState::Withdrawn)?;
    let current = cx.view().template(name)?.map(|record| record.version);
    let is_released = state == VersionState::Released;
    if let Some(current) = current.filter(|_| is_released) {
        judge_replaced(cx, name, current)?;
    }
    let versions = cx.view().template_versions(name)?;
    if let [(number, only)] = versions.as_slice() {
        put_version(cx, name, *number, only);
    }
    if versions.len() >= TEMPLATE_VERSIONS_MAX {
        // Never delete the previous released version, so that a rollback has a target after failed trials.
        let is_earlier = |(number, stored): &&(u64, TemplateVersion)| {
            Some(*number) != current && stored.state == VersionState::Released
        };
        let earlier = versions.iter().find(is_earlier).map(|(number, _)| *number);
        let surplus = versions.len() + 1 - TEMPLATE_VERSIONS_MAX;
        let oldest_first = versions.iter().rev().map(|(number, _)| *number);
        let others = oldest_first.filter(|number| ![current, earlier].contains(&Some(*number)));
        delete_old_versions(cx, name, current.unwrap_or(0), others.take(surplus))?;
    }
    let stored_at_ms = Some(cx.now_ms);
    let unproven = (is_released && cx.format_level >= FORMAT_LEVEL_KEY_VERSIONS).then_some(Unproven::Untried);
    let version = TemplateVersion { template: template.clone(), stored_at_ms, state, stands_for, unproven };
    put_version(cx, name, cx.at.index, &version);
    Ok(())
}

/// Marks a replaced version as failed if all of its starts failed, so that no rollback returns to it.
fn judge_replaced(cx: &mut Context, name: &str, number: u64) -> Result<(), StateError> {
    if let Some(mut stored) = cx.view().template_version(name, number)?
        && let Some(Unproven::Failing { backend_id, cause }) = stored.unproven.take()
        && stored.state == VersionState::Released
    {
        stored.state = VersionState::Failed { backend_id: Some(backend_id), cause };
        put_version(cx, name, number, &stored);
    }
    Ok(())
}

/// Deletes the `old` versions, but spares up to [`KEYS_VERSIONS_MAX`] that some key last ran successfully.
/// Over that limit, it first deletes the oldest versions that no key has to stay on, since keys that last ran
/// those are likely to work with `current`.
fn delete_old_versions(
    cx: &mut Context,
    name: &str,
    current: u64,
    old: impl Iterator<Item = u64>,
) -> Result<(), StateError> {
    let current_order = cx.view().version_order(name, current)?;
    let mut needed = Vec::new();
    let mut deleted = Vec::new();
    for version in old {
        let has_setbacks = !cx.view().keys_of_version(name, version, true, 1)?.is_empty();
        if has_setbacks || !cx.view().keys_of_version(name, version, false, 1)?.is_empty() {
            let is_pinned = has_setbacks || cx.view().version_order(name, version)? > current_order;
            needed.push((is_pinned, version));
        } else {
            deleted.push(version);
        }
    }
    needed.sort_unstable();
    let excess = needed.len().saturating_sub(KEYS_VERSIONS_MAX);
    deleted.extend(needed.iter().take(excess).map(|(_, version)| *version));
    for version in deleted {
        cx.txn.delete(Table::TemplateVersions, row_keys::template_version(name, version));
    }
    Ok(())
}

pub(crate) fn delete_versions(cx: &mut Context, name: &str) -> Result<(), StateError> {
    if cx.format_level >= FORMAT_LEVEL_VERSIONS {
        for (number, _) in cx.view().template_versions(name)? {
            cx.txn.delete(Table::TemplateVersions, row_keys::template_version(name, number));
        }
        cx.txn.delete(Table::Trials, name.into());
    }
    Ok(())
}

pub(crate) fn put_version(cx: &mut Context, name: &str, number: u64, version: &TemplateVersion) {
    cx.put(Table::TemplateVersions, row_keys::template_version(name, number), version);
}

pub(crate) fn put_trial(cx: &mut Context, name: &str, trial: &Trial) {
    cx.put(Table::Trials, name, trial);
}

/// Ends a template's trial, if any, with `state`. A released version becomes the current version.
pub(crate) fn close_trial(cx: &mut Context, name: &str, state: VersionState) -> Result<(), StateError> {
    let Some(trial) = cx.view().trial(name)? else { return Ok(()) };
    let found = cx.view().template_version(name, trial.version)?.zip(cx.view().template(name)?);
    let (stored, mut record) = found.ok_or_else(|| damaged("a trial has no version"))?;
    cx.txn.delete(Table::Trials, name.into());
    if state == VersionState::Released {
        judge_replaced(cx, name, record.version)?;
        (record.template, record.version) = (stored.template.clone(), trial.version);
        cx.put(Table::Templates, name, &record);
    }
    put_version(cx, name, trial.version, &TemplateVersion { state, ..stored });
    Ok(())
}
