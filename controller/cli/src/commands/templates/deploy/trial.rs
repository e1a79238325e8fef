//! Tries a template's new version on one key. This module restarts the key; the cluster judges the version.

use super::files::TrialFiles;
use crate::common::format::{cause, clean, duration, named};
use crate::common::{CliError, failed, progress};
use crate::rollout::decisions::{TemplateKey, key_id};
use crate::rollout::{RETRY, Restarted, Restarter, STARTS_MAX};
use holdfast_api::http::BackendInfo;
use holdfast_api::template_versions::{
    TemplateHistory, TemplateVersionInfo, TemplateVersionState, TrialInfo, TrialRequest, watch_ms,
};
use holdfast_api::templates::TemplateConfig;
use holdfast_api::{KeyConfig, TerminationKind};
use serde_json::Value;
use std::time::Instant;

const KEYS_MAX: usize = 3;

pub(super) enum TrialOutcome {
    Released,
    /// No key could test the version with this number. It is stored, and the next key to start tests it.
    Later(u64),
}

/// Tries `config` as a new version on one key after another. `pending` is an unfinished trial of the same
/// `config` from an earlier deploy. Sets `last_files` to track the saves of the last key that was tried.
pub(super) async fn run(
    restarter: &Restarter<'_>,
    history: &TemplateHistory,
    config: Value,
    mut pending: Option<TrialInfo>,
    try_key: Option<KeyConfig>,
    spares_running: bool,
    last_files: &mut Option<TrialFiles>,
) -> Result<TrialOutcome, CliError> {
    let Restarter { client, name, out, .. } = restarter;
    let mut known = restarter.keys(history, None).await?;
    let tried = TemplateConfig::of_shown(&config);
    known.retain(|it| tried.serves(&it.key.namespace));
    let chosen = pending.as_ref().and_then(|trial| {
        let trying = known.iter().find(|key| key.version() == Some(trial.version));
        trial.key.as_ref().or(trying.map(|key| &key.key)).cloned()
    });
    // If an interrupted deploy has already picked a key for the trial, resume that trial with that key.
    let is_attached = chosen.is_some();
    if spares_running {
        known.retain(|it| chosen.iter().chain(&try_key).any(|key| key_id(key) == key_id(&it.key)));
    }
    let keys = candidates(&known, chosen, try_key);
    let request = TrialRequest::new(config);
    if keys.is_empty() {
        return Ok(TrialOutcome::Later(match pending {
            Some(trial) => trial.version,
            None => client.start_trial(name, &request).await?.version,
        }));
    }
    let has_others = keys.len() > 1 && tried.has_own_data();
    for key in keys {
        let trial = match pending.take() {
            Some(trial) if is_attached => trial,
            _ => client.start_trial(name, &request.clone().with_key(key.key.clone())).await?,
        };
        let version = trial.version;
        let named = named(&key.key);
        let watch = duration(trial.watch_ms);
        out.note(&format!(
            "trying version {version} of {name} on {named}, which must stay ready for {watch}; the trial continues if you interrupt this command"
        ));
        let files = last_files.insert(TrialFiles::new(key.key.clone(), version));
        let Some(verdict) = verdict(restarter, &key, &trial, files).await? else {
            if let Some(why) = harm(restarter, &key, files).await? {
                let old = history.current;
                return Err(failed!(
                    "version {version} of {name} is withdrawn, and version {old} is still current: {why}"
                ));
            }
            out.note(&format!(
                "{named} has not run it: no drone has room for it, its files were not saved in time, or that key fails with both versions"
            ));
            continue;
        };
        if verdict.state == TemplateVersionState::Released {
            return Ok(TrialOutcome::Released);
        }
        let Some(id) = verdict.backend else {
            return Err(failed!("version {version} of {name} was withdrawn or replaced by someone else"));
        };
        // Report the first failure, since later ones may result from damage that it did to the files.
        let first = failures(restarter, &key, version).await?.into_iter().min_by_key(|it| it.fencing_token);
        let first = first.filter(|_| TemplateConfig::of_shown(&request.spawn_config).has_own_data());
        let why = first.as_ref().map_or_else(|| clean(&verdict.cause.unwrap_or_default()), cause);
        let output = restarter.output(first.as_ref().map_or(&id, |first| &first.id)).await;
        out.note(&format!("{named} fails with version {version}: {why}{output}"));
        let failed = format!("version {version} of {name} has failed its trial: {why}");
        let old = match restarter.pin_of(&key.key).await? {
            Some(pin) if pin.version == version => {
                return Err(failed!(
                    "{failed}\nVersion {} is still current, and no other key got the new one.",
                    history.current
                ));
            }
            pin => pin.map_or(history.current, |pin| pin.version),
        };
        out.note(&format!("checking that {named} works with version {old}"));
        let token = client.get_backend(&id).await?.map_or(key.token, |failed| failed.fencing_token);
        let key = TemplateKey { running: None, token, ..key };
        files.wait_for_restore(restarter).await?;
        // Print how to restore the files now. The restart below may wait out the ready timeout of two
        // starts, and the operator may quit before then.
        if let Some(advice) = files.advice(restarter).await {
            out.note(&advice);
        }
        let live = TemplateConfig::of_shown(history.spawn_config(old)).spawn.live;
        let end = match restarter.restart(&key, watch_ms(live.as_ref())).await? {
            Restarted::Works(_) => {
                let hint = if has_others {
                    "\nIf only its data is at fault, name another key with --try-key."
                } else {
                    ""
                };
                format!("{named} is back on version {old}, and no other key got the new one{hint}")
            }
            Restarted::TimedOut(why) => format!("Version {old} is still current, but {why}"),
            // Try no other key: the old version now fails too, so the new one may have damaged this key's
            // data. The cluster would not blame the new version, since it ignores already failing keys.
            Restarted::Fails(ended) => format!(
                "{named} now fails with version {old} too: {}\n\
                 The new version may have changed its data, so no other key got it.",
                cause(&ended)
            ),
        };
        return Err(failed!("{failed}\n{end}"));
    }
    Err(failed!(
        "no key could try the new version of {name}, so version {} is still current. --try-key names another key.",
        history.current
    ))
}

/// Tests a template's first version by starting `key`. It gets no trial, having no version to fall back to.
pub(super) async fn try_first_version(
    restarter: &Restarter<'_>,
    version: u64,
    config: &Value,
    key: &KeyConfig,
) -> Result<(), CliError> {
    let Restarter { client, name, out, .. } = restarter;
    let named = named(key);
    let failed = |why: &str| Err(failed!("version {version} of {name} is stored, but {why}"));
    if client
        .get_key(&key.name, &key.namespace)
        .await
        .is_ok_and(|held| held.template.as_deref() != Some(name))
    {
        return failed(&format!("{named} cannot try it, because something else holds that key"));
    }
    let watch_ms = watch_ms(TemplateConfig::of_shown(config).spawn.live.as_ref());
    out.note(&format!(
        "trying version {version} of {name} on {named}, which must stay ready for {}",
        duration(watch_ms)
    ));
    let known = restarter.survey(Some(key), &[]).await?.pop().unwrap_or_default();
    match restarter.restart(&TemplateKey { key: key.clone(), running: None, ..known }, watch_ms).await? {
        Restarted::Works(_) => Ok(()),
        Restarted::Fails(ended) => {
            failed(&format!("it fails on {named}: {}{}", cause(&ended), restarter.output(&ended.id).await))
        }
        Restarted::TimedOut(why) => failed(&why),
    }
}

async fn failures(
    restarter: &Restarter<'_>,
    key: &TemplateKey,
    version: u64,
) -> Result<Vec<BackendInfo>, CliError> {
    let mut backends = restarter.client.key_status(&key.key.name, &key.key.namespace).await?.backends;
    backends.retain(|it| it.template_version == Some(version) && key.has_failed(it));
    Ok(backends)
}

/// Checks that a healthy `key` still works after a failed attempt to give it the new version. Returns an
/// error message if it no longer starts, or if its files cannot be saved.
async fn harm(
    restarter: &Restarter<'_>,
    key: &TemplateKey,
    files: &mut TrialFiles,
) -> Result<Option<String>, CliError> {
    if !key.is_ready() || key.was_failing {
        return Ok(None);
    }
    let named = named(&key.key);
    Ok(match restarter.restart(&TemplateKey { running: None, ..key.clone() }, 0).await? {
        Restarted::Works(_) => files.problem(&restarter.client).await.map(|problem| {
            format!(
                "a trial starts only from saved files, and those of {named} cannot be saved: {}",
                clean(&problem)
            )
        }),
        Restarted::Fails(ended) => Some(format!("{named} was healthy, and now fails: {}", cause(&ended))),
        Restarted::TimedOut(why) => Some(why),
    })
}

/// Returns the keys to try, in order: the already `chosen` key; ready keys that are neither failing nor
/// pinned to a version; `try_key`; other ready keys; keys that are kept running or starting. Each group has
/// `try_key` first, then the keys that the cluster keeps running: they test more, as even exit code 0 fails.
fn candidates(
    known: &[TemplateKey],
    chosen: Option<KeyConfig>,
    try_key: Option<KeyConfig>,
) -> Vec<TemplateKey> {
    let find = |key: KeyConfig| {
        let found = known.iter().find(|it| key_id(&it.key) == key_id(&key)).cloned();
        found.unwrap_or_else(|| TemplateKey { key, ..TemplateKey::default() })
    };
    let mut useful: Vec<_> =
        known.iter().filter(|key| key.running.is_some() || key.is_kept).cloned().collect();
    let is_named = |key: &TemplateKey| try_key.as_ref().is_some_and(|it| key_id(it) == key_id(&key.key));
    useful.sort_by_key(|key| (!key.is_ready(), !is_named(key), !key.is_kept));
    let (healthy, others): (Vec<_>, Vec<_>) =
        useful.into_iter().partition(|key| key.is_ready() && !key.was_failing && key.pin.is_none());
    let mut keys = Vec::<TemplateKey>::new();
    for key in chosen.map(find).into_iter().chain(healthy).chain(try_key.map(find)).chain(others) {
        if keys.len() < KEYS_MAX && !keys.iter().any(|it| key_id(&it.key) == key_id(&key.key)) {
            keys.push(key);
        }
    }
    keys
}

/// Restarts the key after every failed start until the cluster has judged the version on trial, and returns
/// that version. If the key does not get the version, withdraws the trial and returns `None`.
async fn verdict(
    restarter: &Restarter<'_>,
    known: &TemplateKey,
    trial: &TrialInfo,
    files: &mut TrialFiles,
) -> Result<Option<TemplateVersionInfo>, CliError> {
    let Restarter { client, name, .. } = restarter;
    let key = &known.key;
    let version = trial.version;
    let limit_ms = restarter.limit_ms(trial.watch_ms, STARTS_MAX);
    let began = Instant::now();
    let _spinner = progress::spinner("trying");
    let mut terminated = None;
    loop {
        let history = client.template_versions(name).await?;
        let Some(pending) = history.trial.as_ref().filter(|pending| pending.version == version) else {
            return Ok(history.get(version).cloned());
        };
        let holder = match &pending.backend {
            Some(id) => Ok(id.clone()),
            None => restarter.connect(key).await?,
        };
        let state = match holder {
            Ok(id) => {
                let backend = client.get_backend(&id).await?;
                if backend.as_ref().is_some_and(|backend| backend.template_version != Some(version)) {
                    // The backend does not run the trial version, so terminate it. If its replacement does
                    // not either, the cluster is not giving the version to this key, so withdraw the trial.
                    if terminated.is_none() {
                        client.terminate(&id, TerminationKind::Soft).await?;
                        files.wait_for_save(client, &id).await;
                        terminated = Some(id);
                    } else if terminated != Some(id) && client.withdraw_trial(name).await? {
                        return Ok(None);
                    }
                }
                backend.map_or_default(|it| format!("{} is {} on {}", it.id, it.status, it.drone))
            }
            Err(refusal) => refusal.why,
        };
        // Withdraw the new version if the key was failing beforehand and still fails. Otherwise the trial
        // would never end: the cluster does not blame the version for such a key's failures, and does not
        // move a key back to the old version once it has served with the new one.
        if known.was_failing
            && failures(restarter, known, version).await?.len() > 2 * STARTS_MAX
            && client.withdraw_trial(name).await?
        {
            return Ok(None);
        }
        if began.elapsed().as_millis() > u128::from(limit_ms) && client.withdraw_trial(name).await? {
            let key = named(key);
            let waited = duration(limit_ms);
            return Err(failed!(
                "version {version} of {name} is withdrawn, because {key} has not passed after {waited}: {state}\n\
                 `holdfast keys restart` starts that key again."
            ));
        }
        tokio::time::sleep(RETRY).await;
    }
}
