//! Keeps and suspends keys, and schedules the restarts of kept keys.
//!
//! A kept key is in its [`StartQueue`] exactly while it is free and not suspended, so a new leader finds the
//! keys to start without a search.

use super::limits::KEY_RULES_MAX;
use super::reads::KeptReads;
use super::records::{Due, Keep, KeyRules, StartQueue};
use crate::backends::{
    BackendReads, BackendRecord, START_FAILS_MS, back_off_ms, backend_changed, cancel_idle_end, put_backend,
};
use crate::entry::{Changed, CommandResult, Context, Wakeup, full, wake};
use crate::templates::{TemplateReads, put_counts};
use holdfast_keys::{KeyReads, KeyRecord};
use holdfast_tables::old_levels::FORMAT_LEVEL_KEY_VERSIONS;
use holdfast_tables::{StateError, Table, count_down, damaged, row_keys};
use holdfast_types::{KeyConfig, KeyName};

/// Returns true if an operator, not just an alarm, keeps the key.
pub(crate) fn is_kept(cx: &Context, key: &KeyConfig) -> Result<bool, StateError> {
    Ok(cx.view().key_rules(key.as_name())?.operators_keep().is_some())
}

/// Refuses an operator's first rule for a key once [`KEY_RULES_MAX`] keys have one.
pub(crate) fn check_room_for_rule(cx: &Context, key: KeyName) -> CommandResult<()> {
    let is_first = !cx.view().key_rules(key)?.is_by_operator();
    if is_first && cx.view().template_counts()?.key_rules >= KEY_RULES_MAX {
        return Err(full(format!("the number of kept and suspended keys ({KEY_RULES_MAX})")));
    }
    Ok(())
}

/// Applies `change` to a key's rules, and updates the start queue and the counts. A caller that adds an
/// operator's rule must have passed [`check_room_for_rule`].
pub(crate) fn change_rules(
    cx: &mut Context,
    key: KeyName,
    change: impl FnOnce(&mut KeyRules),
) -> Result<Changed, StateError> {
    let old = cx.view().key_rules(key)?;
    let mut new = old.clone();
    change(&mut new);
    if new == old {
        return Ok(Changed(false));
    }
    let row = row_keys::key(key);
    let mut counts = cx.view().template_counts()?;
    if new.is_by_operator() && !old.is_by_operator() {
        counts.key_rules += 1;
    } else if old.is_by_operator() && !new.is_by_operator() {
        count_down(&mut counts.key_rules, "rules of keys")?;
    }
    if let Some((queue, entry)) = old.due_entry(&row) {
        cx.txn.delete(queue.table(), entry);
        if queue == StartQueue::Kept {
            count_down(&mut counts.due_starts, "due starts")?;
        }
    }
    if let Some((queue, entry)) = new.due_entry(&row) {
        cx.txn.put(queue.table(), entry, Vec::new());
        counts.due_starts += u64::from(queue == StartQueue::Kept);
    }
    let [from, to] = [&old, &new].map(|rules| rules.operators_keep().map(|keep| &keep.template));
    for (template, by) in [(from, -1), (to, 1)] {
        if from == to {
            continue;
        }
        let Some(template) = template else { continue };
        let mut record =
            cx.view().template(template)?.ok_or_else(|| damaged("a kept key has no template"))?;
        record.kept_keys = record.kept_keys.saturating_add_signed(by);
        counts.kept_keys = counts.kept_keys.saturating_add_signed(by);
        cx.put(Table::Templates, template.as_str(), &record);
    }
    cx.put_or_delete(Table::KeyRules, row, (new != KeyRules::default()).then_some(&new));
    put_counts(cx, &counts);
    Ok(Changed(true))
}

/// Makes the leader start `key` from `template` whenever it is free. Any current holder is unaffected.
pub(crate) fn keep_key(cx: &mut Context, key: &KeyConfig, template: &str) -> CommandResult<Changed> {
    cx.view().usable_template(&key.namespace, template)?;
    check_room_for_rule(cx, key.as_name())?;
    let held = cx.view().key(key.as_name())?;
    let due = held.is_none().then(Due::default);
    let Changed(has_changed) = change_rules(cx, key.as_name(), |rules| {
        rules.is_by_alarm = false;
        rules.keep.take_if(|keep| keep.template != template || keep.tag != key.tag);
        rules.keep.get_or_insert_with(|| Keep {
            template: template.to_owned(),
            tag: key.tag.clone(),
            due,
            ..Keep::default()
        });
    })?;
    if has_changed
        && let Some(id) = held.as_ref().and_then(KeyRecord::backend_id)
        && let mut backend = cx.view().known_backend(id)?
        && backend.template_name() == Some(template)
        && backend.limits.max_idle_seconds.take().is_some()
    {
        backend.activity = None;
        cancel_idle_end(cx, &mut backend)?;
        put_backend(cx, id, &mut backend);
        backend_changed(cx, id);
    }
    Ok(Changed(has_changed))
}

pub(crate) fn drop_keep(cx: &mut Context, key: KeyName) -> Result<Changed, StateError> {
    if cx.view().key_rules(key)?.keep.is_some_and(|keep| keep.due.is_some()) {
        // Wake the programs that are waiting to lock the key.
        wake(cx, Wakeup::KeyFreed { namespace: key.namespace.to_owned(), name: key.name.to_owned() });
    }
    change_rules(cx, key, |rules| (rules.keep, rules.is_by_alarm) = (None, false))
}

/// Suspends or resumes a key's starts. Returns `None`, and stores nothing, if nothing could start the key.
pub(crate) fn suspend(
    cx: &mut Context,
    key: KeyName,
    held: Option<&KeyRecord>,
    is_suspended: bool,
) -> CommandResult<Option<Changed>> {
    let may_have_urls = match held.map(KeyRecord::backend_id) {
        Some(Some(id)) => cx.view().known_backend(id)?.template.is_some(),
        Some(None) => false,
        // Key URLs are not stored, so if any template exists, assume that a URL could start this free key.
        None => is_suspended && cx.view().template_counts()?.templates > 0,
    };
    if !may_have_urls && cx.view().key_rules(key)? == KeyRules::default() {
        return Ok(None);
    }
    if is_suspended {
        check_room_for_rule(cx, key)?;
    }
    Ok(Some(change_rules(cx, key, |rules| rules.is_suspended = is_suspended)?))
}

pub(crate) fn end_back_off(cx: &mut Context, key: &KeyConfig, template: &str) -> Result<(), StateError> {
    let hurry = |rules: &mut KeyRules| {
        if let Some(keep) = rules.keep.as_mut().filter(|keep| keep.template == template) {
            keep.due = keep.due.map(|_| Due::default());
        }
    };
    change_rules(cx, key.as_name(), hurry).map(drop)
}

/// Defers the restart of a free key that cannot start with the template's `current` version until the next
/// version, so that the key does not block the leader's start queue. Returns true if its rules changed.
pub(crate) fn await_next_version(
    cx: &mut Context,
    key: &KeyConfig,
    template: &str,
    current: u64,
) -> Result<bool, StateError> {
    let version = current.saturating_add(1);
    let now_ms = cx.now_ms;
    let defer = |rules: &mut KeyRules| {
        if let Some(keep) = rules.keep.as_mut().filter(|keep| keep.template == template) {
            keep.due = keep.due.map(|due| Due { version, at_ms: due.at_ms.min(now_ms) });
        }
    };
    change_rules(cx, key.as_name(), defer).map(|Changed(has_changed)| has_changed)
}

pub(crate) fn kept_key_started(cx: &mut Context, key: &KeyConfig, version: u64) -> Result<(), StateError> {
    let started = |rules: &mut KeyRules| {
        if let Some(keep) = &mut rules.keep
            && keep.due.take().is_some_and(|due| due.version != version)
        {
            keep.quick_ends = 0;
        }
    };
    change_rules(cx, key.as_name(), started).map(drop)
}

/// Schedules the restart of a kept key that became free. `ended` is its backend, if the end was reported.
pub(crate) fn schedule_restart(
    cx: &mut Context,
    name: KeyName,
    key: &KeyRecord,
    ended: Option<&BackendRecord>,
) -> Result<(), StateError> {
    let now_ms = cx.now_ms;
    // Store at most the template's current version in `Due`. The leader reads the start queue only up to that
    // version, so it would miss a key that is queued with the number of a newer, unreleased version.
    let current = match ended.filter(|ended| ended.start.is_some()).and_then(BackendRecord::template_name) {
        Some(template) if cx.view().key_rules(name)?.keep.is_some() => cx.view().template(template)?,
        _ => None,
    };
    let version_max = current.map_or(u64::MAX, |current| current.version);
    // Store at least the template's current version in `Due`. If the older version to which a key is pinned
    // were stored, the leader would assume a template update since the failure, and skip the back-off.
    let version_min = match cx.format_level >= FORMAT_LEVEL_KEY_VERSIONS && key.token.index() > version_max {
        true => version_max,
        false => 0,
    };
    let freed = |rules: &mut KeyRules| {
        let Some(keep) = &mut rules.keep else { return };
        // Skip the back-off if the backend finished an alarm's work and the key's next alarm is already due.
        let ended = ended.filter(|ended| !(rules.is_by_alarm && ended.is_finished_job()));
        let is_quick = now_ms.saturating_sub(key.acquired_at_ms) < START_FAILS_MS;
        let failed = ended
            .filter(|ended| ended.start.is_none() || !ended.was_stopped_with_its_drone())
            .filter(|ended| (is_quick && !ended.was_interrupted()) || ended.failed_to_start())
            .and_then(|ended| ended.template.as_ref());
        (keep.due, keep.quick_ends) = match failed.filter(|from| from.name == keep.template) {
            Some(from) => {
                let at_ms = now_ms.saturating_add(back_off_ms(keep.quick_ends));
                (
                    Some(Due { version: from.version.clamp(version_min, version_max), at_ms }),
                    keep.quick_ends.saturating_add(1),
                )
            }
            None => (Some(Due { version: 0, at_ms: now_ms }), 0),
        };
        keep.last_backend = key.backend_id().map(str::to_owned);
    };
    change_rules(cx, name, freed).map(drop)
}
