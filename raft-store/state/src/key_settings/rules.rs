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
use crate::entry::{Context, Outcome, Refusal};
use crate::hosts::{HostReads, HostRecord};
use crate::kept::{KEY_RULES_MAX, KeptReads, change_rules, drop_keep};
use crate::templates::TemplateReads;
use holdfast_keys::{KeyHolder, KeyReads};
use holdfast_tables::{StateError, Table, row_keys};
use holdfast_types::{TerminationKind, TerminationReason};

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

pub(crate) fn apply_key_settings(
    cx: &mut Context,
    command: &KeySettingsCommand,
) -> Result<Outcome, StateError> {
    match command {
        KeySettingsCommand::ChangeEnv { namespace, name, changes } => {
            change_settings(cx, namespace, name, |settings| {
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
            change_settings(cx, namespace, name, |settings| _ = settings.hosts.remove(host))
        }
        KeySettingsCommand::Delete { namespace, name, is_last } => {
            delete_key_and_starts(cx, namespace, name, *is_last)
        }
    }
}

/// Changes a key's settings within their limits, and deletes the rows of any removed host names.
fn change_settings(
    cx: &mut Context,
    namespace: &str,
    name: &str,
    change: impl FnOnce(&mut KeySettings),
) -> Result<Outcome, StateError> {
    let old = cx.view().key_settings(namespace, name)?;
    let mut new = old.clone();
    change(&mut new);
    if new == old {
        return Ok(Outcome::Updated(false));
    }
    if let Some(refusal) = excess(&new) {
        return Ok(Outcome::Refused(refusal));
    }
    let row = row_keys::pair(namespace, name);
    let quotas = [
        (row_keys::pair(namespace, ""), NAMESPACE_SETTINGS_BYTES_MAX, "this namespace's"),
        (ALL.to_vec(), SETTINGS_BYTES_MAX, "all keys'"),
    ];
    let mut sums = Vec::new();
    for (sum_row, max, whose) in quotas {
        let others = cx.view().settings_bytes(&sum_row)?.saturating_sub(old.quota_bytes(row.len()));
        let sum = others + new.quota_bytes(row.len());
        if sum > max {
            let what = format!("the size of {whose} variables and host names ({} MiB)", max >> 20);
            return Ok(Outcome::Refused(Refusal::Full(what)));
        }
        sums.push((sum_row, sum));
    }
    for (sum_row, sum) in sums {
        match sum {
            0 => cx.txn.delete(Table::SettingsBytes, sum_row),
            _ => cx.txn.put(Table::SettingsBytes, sum_row, sum.to_be_bytes().into()),
        }
    }
    for host in old.hosts.difference(&new.hosts) {
        cx.txn.delete(Table::Hosts, host.as_bytes().to_vec());
        reschedule_tls_name(cx, host)?;
    }
    if new == KeySettings::default() {
        cx.txn.delete(Table::KeySettings, row);
    } else {
        cx.txn.put(Table::KeySettings, row, cx.encode(&new));
    }
    Ok(Outcome::Updated(true))
}

fn add_host(cx: &mut Context, host: &str, record: &HostRecord) -> Result<Outcome, StateError> {
    let HostRecord { key, template, .. } = record;
    if cx.view().template_in(&key.namespace, template)?.is_none() {
        return Ok(Outcome::Refused(Refusal::NoSuchTemplate(template.clone())));
    }
    let known = cx.view().host(host)?;
    if known.as_ref().is_some_and(|it| it.key.namespace != key.namespace || it.key.name != key.name) {
        return Ok(Outcome::Refused(Refusal::HostTaken(host.to_owned())));
    }
    let add = |settings: &mut KeySettings| _ = settings.hosts.insert(host.to_owned());
    if let refused @ Outcome::Refused(_) = change_settings(cx, &key.namespace, &key.name, add)? {
        return Ok(refused);
    }
    cx.txn.put(Table::Hosts, host.as_bytes().to_vec(), cx.encode(record));
    retry_tls_name(cx, host)?;
    Ok(Outcome::Updated(known.as_ref() != Some(record)))
}

fn delete_key_and_starts(
    cx: &mut Context,
    namespace: &str,
    name: &str,
    is_last: bool,
) -> Result<Outcome, StateError> {
    let held = cx.view().key(namespace, name)?.filter(|held| held.expires_at_ms > cx.now_ms);
    let backend_id = match held.map(|held| held.holder) {
        Some(KeyHolder::Program { name, .. }) => {
            return Ok(Outcome::Refused(Refusal::Held { holder: name }));
        }
        Some(KeyHolder::Backend { id, .. }) => Some(id),
        None => None,
    };
    // Check the limit on suspended keys now, because a command must not be refused after it has written.
    let needs_rule = !is_last && !cx.view().key_rules(namespace, name)?.is_by_operator();
    if needs_rule && cx.view().template_counts()?.key_rules >= KEY_RULES_MAX {
        let what = format!("the number of kept and suspended keys ({KEY_RULES_MAX})");
        return Ok(Outcome::Refused(Refusal::Full(what)));
    }
    if let refused @ Outcome::Refused(_) = revoke_key_tokens(cx, namespace, name, None, None, true)? {
        return Ok(refused);
    }
    remember_deletion(cx, namespace, name)?;
    change_settings(cx, namespace, name, |settings| *settings = KeySettings::default())?;
    cancel_unsaved_alarm(cx, namespace, name, |_| true)?;
    if cx.view().stored_alarm(namespace, name)?.is_some() {
        replace_alarm(cx, namespace, name, None)?;
    }
    change_rules(cx, namespace, name, |rules| rules.is_suspended = !is_last)?;
    drop_keep(cx, namespace, name)?;
    if is_last {
        // Forget the last backend, so that a new key of this name does not inherit its output or template.
        cx.txn.delete(Table::FailedStarts, row_keys::pair(namespace, name));
    }
    if let Some(id) = backend_id {
        terminate(cx, &id, TerminationKind::Hard, TerminationReason::External)?;
    }
    Ok(Outcome::Updated(true))
}
