use super::commands::KeySettingsCommand;
use super::limits::{
    KEY_ENV_BYTES_MAX, KEY_HOSTS_MAX, KEY_VARIABLES_MAX, NAMESPACE_SETTINGS_BYTES_MAX, SETTINGS_BYTES_MAX,
};
use super::reads::SettingsReads;
use super::records::KeySettings;
use crate::access::{remember_deletion, revoke_key_tokens};
use crate::alarms::{AlarmReads, cancel_unsaved_alarm, replace_alarm};
use crate::backends::terminate;
use crate::certificates::{reschedule_tls_name, retry_tls_name};
use crate::entry::{Changed, CommandResult, Context, Refusal, catch_refusal, full};
use crate::hosts::{HostReads, HostRecord};
use crate::kept::{change_rules, check_room_for_rule, drop_keep};
use crate::templates::TemplateReads;
use holdfast_keys::{KeyHolder, KeyReads};
use holdfast_tables::{Table, row_keys};
use holdfast_types::{KeyName, TerminationKind, TerminationReason};

/// The row key in `settings_bytes` of the total over all namespaces.
const ALL: &[u8] = b"all";

fn excess(settings: &KeySettings) -> Option<Refusal> {
    let limits = [
        (settings.env.len(), KEY_VARIABLES_MAX, "variables"),
        (settings.env_bytes(), KEY_ENV_BYTES_MAX, "bytes of variables"),
        (settings.hosts.len(), KEY_HOSTS_MAX, "host names"),
    ];
    let (wanted, max, what) = limits.into_iter().find(|(wanted, max, _)| wanted > max)?;
    Some(Refusal::TooMuchForKey(format!("{max} {what}, and this would make {wanted}")))
}

pub(crate) fn apply_key_settings(cx: &mut Context, command: &KeySettingsCommand) -> CommandResult<Changed> {
    match command {
        KeySettingsCommand::ChangeEnv { namespace, name, changes } => {
            change_settings(cx, KeyName { namespace, name }, |settings| {
                for (variable, value) in changes {
                    match value {
                        Some(value) => settings.env.insert(variable.clone(), value.clone()),
                        None => settings.env.remove(variable),
                    };
                }
            })
        }
        KeySettingsCommand::AddHost { host, record } => add_host(cx, host, record),
        KeySettingsCommand::RemoveHost { host, namespace, name } => {
            change_settings(cx, KeyName { namespace, name }, |settings| _ = settings.hosts.remove(host))
        }
        KeySettingsCommand::Delete { namespace, name, is_last } => {
            delete_key_and_starts(cx, KeyName { namespace, name }, *is_last)
        }
    }
}

/// Changes a key's settings within their limits, and deletes the rows of any removed host names.
fn change_settings(
    cx: &mut Context,
    key: KeyName,
    change: impl FnOnce(&mut KeySettings),
) -> CommandResult<Changed> {
    let old = cx.view().key_settings(key)?;
    let mut new = old.clone();
    change(&mut new);
    if new == old {
        return Ok(Changed(false));
    }
    if let Some(refusal) = excess(&new) {
        return Err(refusal.into());
    }
    let row = row_keys::key(key);
    let quotas = [
        (row_keys::pair(key.namespace, ""), NAMESPACE_SETTINGS_BYTES_MAX, "this namespace's"),
        (ALL.to_vec(), SETTINGS_BYTES_MAX, "all keys'"),
    ];
    let mut sums = Vec::new();
    for (sum_row, max, whose) in quotas {
        let others = cx.view().settings_bytes(&sum_row)?.saturating_sub(old.quota_bytes(row.len()));
        let sum = others + new.quota_bytes(row.len());
        if sum > max {
            return Err(full(format!("the size of {whose} variables and host names ({} MiB)", max >> 20)));
        }
        sums.push((sum_row, sum));
    }
    for (sum_row, sum) in sums {
        cx.put_count(Table::SettingsBytes, sum_row, sum);
    }
    for host in old.hosts.difference(&new.hosts) {
        cx.txn.delete(Table::Hosts, host.as_bytes().to_vec());
        reschedule_tls_name(cx, host)?;
    }
    cx.put_or_delete(Table::KeySettings, row, (new != KeySettings::default()).then_some(&new));
    Ok(Changed(true))
}

fn add_host(cx: &mut Context, host: &str, record: &HostRecord) -> CommandResult<Changed> {
    let HostRecord { key, template, .. } = record;
    cx.view().usable_template(&key.namespace, template)?;
    let known = cx.view().host(host)?;
    if known.as_ref().is_some_and(|it| it.key.as_name() != key.as_name()) {
        return Err(Refusal::HostTaken(host.to_owned()).into());
    }
    let add = |settings: &mut KeySettings| _ = settings.hosts.insert(host.to_owned());
    change_settings(cx, key.as_name(), add)?;
    cx.put(Table::Hosts, host, record);
    retry_tls_name(cx, host)?;
    Ok(Changed(known.as_ref() != Some(record)))
}

fn delete_key_and_starts(cx: &mut Context, key: KeyName, is_last: bool) -> CommandResult<Changed> {
    let held = cx.view().key(key)?.filter(|held| held.expires_at_ms > cx.now_ms);
    let backend_id = match held.map(|held| held.holder) {
        Some(KeyHolder::Program { name, .. }) => {
            return Err(Refusal::Held { holder: name }.into());
        }
        Some(KeyHolder::Backend { id, .. }) => Some(id),
        None => None,
    };
    // Check the limit on suspended keys now, because a command must not be refused after it has written.
    if !is_last {
        check_room_for_rule(cx, key)?;
    }
    revoke_key_tokens(cx, key, None, None, true)?;
    remember_deletion(cx, key)?;
    // The writes have begun, so no later step may refuse the command.
    _ = catch_refusal(change_settings(cx, key, |settings| *settings = KeySettings::default()))?;
    cancel_unsaved_alarm(cx, key, |_| true)?;
    if cx.view().stored_alarm(key)?.is_some() {
        replace_alarm(cx, key, None)?;
    }
    change_rules(cx, key, |rules| rules.is_suspended = !is_last)?;
    drop_keep(cx, key)?;
    if is_last {
        // Forget the last backend, so that a new key of this name does not inherit its output or template.
        cx.txn.delete(Table::FailedStarts, row_keys::key(key));
    }
    if let Some(id) = backend_id {
        _ = catch_refusal(terminate(cx, &id, TerminationKind::Hard, TerminationReason::External))?;
    }
    Ok(Changed(true))
}
