//! `holdfast templates deploy` and `rollback`.
//!
//! Both commands can be interrupted, and `deploy` resumes either, because they keep no state: the cluster
//! judges the trial of a new version on one key, and each backend's version shows if it needs a restart.

mod files;
mod trial;

use super::code::{CODE_FIELD, VersionArgs};
use super::{prefetch, risks};
use crate::commands::files::store::Access;
use crate::common::format::named;
use crate::common::{CliError, Out, confirm, failed};
use crate::rollout::decisions::TemplateKey;
use crate::rollout::many_keys::WatchMode;
use crate::rollout::{Restarter, StartTimeout};
use files::TrialFiles;
use holdfast_api::defaults::PROBE;
use holdfast_api::template_versions::{
    RollbackRequest, TemplateHistory, TemplateVersionInfo, TemplateVersionState, watch_ms,
};
use holdfast_api::templates::TemplateConfig;
use holdfast_api::{ApiErrorKind, KeyConfig};
use holdfast_client::Client;
use serde_json::{Map, Value, json};
use trial::TrialOutcome;

const LEFT_RUNNING: &str = "running backends keep their version until they end";

#[derive(Debug, clap::Args)]
pub(crate) struct DeployArgs {
    #[command(flatten)]
    version: VersionArgs,
    /// Try and restart even if the file is unchanged, as after a new image under the same tag
    #[arg(long)]
    force: bool,
    /// Restart only the backend of --try-key; the others keep their version until they end, for example at
    /// their idle limit
    #[arg(long)]
    when_idle: bool,
    /// Key on which to try the version; another healthy key is preferred if this one is not healthy. By
    /// default a running key, or else the next key that starts
    #[arg(long, value_name = "KEY")]
    try_key: Option<String>,
    /// Namespace of --try-key
    #[arg(long, default_value = "", hide_default_value = true, requires = "try_key")]
    namespace: String,
    /// Do not ask, even if the new `namespaces` would take a host name offline
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    timeout: StartTimeout,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RollbackArgs {
    /// Name of the template
    name: String,
    /// The version to go back to; by default the newest released version that has different content and was
    /// not itself rolled back
    #[arg(long, value_name = "VERSION")]
    to: Option<u64>,
    /// Go back to that version even if it has failed or was never released
    #[arg(long, requires = "to")]
    force: bool,
    /// Do not ask before going back to a version that has never worked, or that takes a host name offline
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    timeout: StartTimeout,
}

pub(crate) async fn run(
    client: &Client,
    access: Access<'_>,
    args: DeployArgs,
    out: &Out,
) -> Result<(), CliError> {
    let DeployArgs { version, force, when_idle, try_key, namespace, yes, timeout } = args;
    let (file, written) = version.prepare(client, access, yes, out).await?;
    let name = version.name;
    let checked = client.check_template(&name, &written).await.map_err(|error| file.explain(error))?;
    file.warn(&checked.warnings, out);
    let config = checked.spawn_config;
    prefetch::run(client, &name, &config, timeout.timeout_ms, out).await?;
    let report = |version: u64, state: &str, text: &str| {
        let result = json!({ "name": name, "version": version, "state": state });
        out.result(&result, &format!("version {version} of {name} is {text}"))
    };
    // Raise the timeout to cover the template's own drain, grace period and ready timeout.
    let spawn = TemplateConfig::of_shown(&config).spawn;
    let restart_seconds: u32 =
        [spawn.drain_seconds, spawn.grace_seconds, spawn.ready_timeout_seconds].into_iter().flatten().sum();
    let restarter =
        Restarter::new(client, &name, timeout.timeout_ms.max(u64::from(restart_seconds) * 1000), out);
    let try_key = try_key.map(|name| KeyConfig { name, namespace, tag: String::new() });
    let history = match client.template_versions(&name).await {
        Err(error) if error.kind() == Some(ApiErrorKind::NotFound) => {
            let version =
                client.put_template(&name, &with_written_probe(config.clone(), &written)).await?.version;
            let Some(key) = try_key else {
                report(version, "stored", "stored")?;
                if config.get(CODE_FIELD).is_some() {
                    out.note(
                        "Nothing has started it yet. To see that it works, deploy it with `--try-key KEY`.",
                    );
                }
                return Ok(());
            };
            trial::try_first_version(&restarter, version, &config, &key).await?;
            return report(version, "stored", &format!("stored, and works on {}", named(&key)));
        }
        history => history?,
    };
    let pending = history.trial.clone().filter(|trial| *history.spawn_config(trial.version) == config);
    if pending.is_none() && !force && *history.spawn_config(history.current) == config {
        if history.trial.is_some() && client.withdraw_trial(&name).await? {
            out.note("the trial of another version is withdrawn");
        }
        // A first version is stored even if its test fails. Test it again, or a rerun would report success.
        if let Some(key) = try_key.filter(|_| history.versions.len() == 1) {
            trial::try_first_version(&restarter, history.current, &config, &key).await?;
        }
        if when_idle {
            return report(history.current, "unchanged", &format!("unchanged; {LEFT_RUNNING}"));
        }
        return spread(&restarter, Change::Unchanged).await;
    }
    let config = with_written_probe(with_explicit_code(config, &history), &written);
    let mut files = None;
    let tried = trial::run(&restarter, &history, config, pending, try_key, when_idle, &mut files).await;
    let deployed = match tried {
        Err(CliError::Failed(text)) => Err(CliError::Failed(text + &restarter.pinned_report().await)),
        Err(error) => Err(error),
        Ok(TrialOutcome::Released) if when_idle => {
            report(client.template(&name).await?.version, "released", &format!("released; {LEFT_RUNNING}"))
        }
        Ok(TrialOutcome::Later(version)) if when_idle => {
            let text =
                format!("on trial: the next start tries it, and releases it if it works; {LEFT_RUNNING}");
            report(version, "on_trial", &text)
        }
        Ok(TrialOutcome::Released) => {
            spread(&restarter, Change::Released { previous: history.current }).await
        }
        Ok(TrialOutcome::Later(version)) => {
            let text =
                "on trial: no key is ready to try it, so the next start does. --try-key starts a key now";
            report(version, "on_trial", text)
        }
    };
    let Err(error) = deployed else { return Ok(()) };
    // If the new version became current, do not advise restoring the test key's files to an earlier save.
    let current = client.template(&name).await.map(|it| it.version).ok();
    files.take_if(|files| Some(files.version) == current);
    Err(with_advice(&restarter, error, files).await)
}

/// Sets an absent `code` field to null, since in a request an absent field keeps the current code.
fn with_explicit_code(mut checked: Value, history: &TemplateHistory) -> Value {
    if history.spawn_config(history.current).get(CODE_FIELD).is_some()
        && let Some(fields) = checked.as_object_mut()
    {
        fields.entry(CODE_FIELD).or_insert(Value::Null);
    }
    checked
}

/// Copies `probe_as_visitor = false` from the user's `written` fields to the controller's `checked` ones. A
/// 0.7 controller drops that field in its check, and a newer controller would then default it to true.
fn with_written_probe(mut checked: Value, written: &Map<String, Value>) -> Value {
    if let (Some(fields), Some(probe @ Value::Bool(false))) = (checked.as_object_mut(), written.get(PROBE)) {
        fields.insert(PROBE.to_owned(), probe.clone());
    }
    checked
}

/// Returns the versions that successive rollbacks without `--to` would choose, in order.
fn previous_versions(history: &TemplateHistory) -> Vec<&TemplateVersionInfo> {
    let mut left = vec![history.spawn_config(history.current)];
    let mut previous = Vec::new();
    for stored in &history.versions {
        match stored.state {
            TemplateVersionState::Released if !left.contains(&&stored.spawn_config) => previous.push(stored),
            TemplateVersionState::Failed if stored.backend.is_none() => left.push(&stored.spawn_config),
            _ => {}
        }
    }
    previous
}

/// Returns a warning if the first of the `previous` versions has never worked.
fn unproven_risk(previous: &[&TemplateVersionInfo]) -> Option<String> {
    let target = previous.first().filter(|it| it.unproven)?.version;
    let advice = match previous.iter().find(|it| !it.unproven) {
        Some(proven) => format!("`--to {}` goes back to the last version that has worked.", proven.version),
        None => "No earlier version that has worked is left.".to_owned(),
    };
    Some(format!(
        "no backend has ever worked with version {target}. If it is broken, new keys cannot start after this rollback. {advice}"
    ))
}

/// Appends to `error` the state of the trial key's files, and how to restore them.
async fn with_advice(restarter: &Restarter<'_>, error: CliError, files: Option<TrialFiles>) -> CliError {
    if let (CliError::Failed(text), Some(mut files)) = (&error, files)
        && let Some(advice) = files.advice(restarter).await
    {
        return failed!("{text}\n{advice}");
    }
    error
}

pub(crate) async fn roll_back(client: &Client, args: RollbackArgs, out: &Out) -> Result<(), CliError> {
    let history = client.template_versions(&args.name).await?;
    if let Some(target) = args.to.and_then(|to| history.get(to))
        && target.state != TemplateVersionState::Released
        && !args.force
    {
        return Err(failed!(
            "version {} has failed or was never released: see `holdfast templates history`, and add --force to use it",
            target.version
        ));
    }
    let restarter = Restarter::new(client, &args.name, args.timeout.timeout_ms, out);
    if args.to.is_none() && history.trial.is_some() && client.withdraw_trial(&args.name).await? {
        out.note("the version on trial is withdrawn; run this again to leave the current version too");
        let now = client.template_versions(&args.name).await?;
        let tried = history.trial.map(|trial| trial.version);
        let ahead = Vec::from_iter(now.pinned_keys.iter().filter(|it| Some(it.version) == tried).cloned());
        let failures = restarter.unpin_all(&now, &ahead).await?;
        if !failures.is_empty() {
            return Err(CliError::Failed(failures.join("\n") + &restarter.pinned_report().await));
        }
        return spread(&restarter, Change::Unchanged).await;
    }
    let previous = previous_versions(&history);
    if let Some(target) = args.to.or(previous.first().map(|it| it.version)) {
        if let Some(risk) = unproven_risk(&previous).filter(|_| args.to.is_none() && !args.yes) {
            confirm(&risk, &format!("Go back to version {target}?"), "to go back to it", out)?;
        }
        if let Some(config) = history.spawn_config(target).as_object().filter(|_| !args.yes) {
            risks::confirm_version(client, &args.name, config, out).await?;
        }
        if let Some(code) = TemplateConfig::of_shown(history.spawn_config(target)).code {
            out.note(&format!("going back to version {target}, which has the code {code}"));
        }
        prefetch::run(client, &args.name, history.spawn_config(target), args.timeout.timeout_ms, out).await?;
    }
    // Give a cause, which marks the current version as failed, so that a second rollback skips it.
    let mut request =
        RollbackRequest::default().with_from(history.current).with_cause("an operator rolled it back");
    request.to = args.to;
    client.roll_back_template(&args.name, &request).await?;
    spread(&restarter, Change::RolledBack).await.map_err(|error| match error {
        CliError::Failed(text) => failed!(
            "{text}\nNew keys get the restored version. `holdfast templates rollback {} --to {} --force` undoes this rollback.",
            args.name, history.current
        ),
        other => other,
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Unchanged,
    Released { previous: u64 },
    RolledBack,
}

/// Restarts the running backends that do not run the current version.
async fn spread(restarter: &Restarter<'_>, change: Change) -> Result<(), CliError> {
    let Restarter { client, name, out, .. } = restarter;
    let history = client.template_versions(name).await?;
    let version = history.current;
    let config = history.spawn_config(version);
    // After a release or rollback, assume that one key (`proven`) works, even if none runs the version now.
    let (state, previous, proven) = match change {
        Change::Unchanged => ("unchanged", None, 0),
        Change::Released { previous } => ("released", Some(previous), 1),
        Change::RolledBack => ("restored", None, 1),
    };
    // After deploying a new version, restart keys even if their version has the same content, for `--force`.
    let is_outdated = |key: &TemplateKey| {
        key.version().is_some_and(|runs| {
            runs != version
                && !key.refuses(version)
                && (previous.is_some() || history.spawn_config(runs) != config)
        })
    };
    let (outdated, others): (Vec<_>, Vec<_>) =
        restarter.keys(&history, Some(version)).await?.into_iter().partition(is_outdated);
    let working = others.iter().filter(|key| key.is_ready()).count().max(proven);
    let is_rollback = change == Change::RolledBack;
    if is_rollback {
        let keys = outdated.iter().chain(&others).map(|it| &it.key);
        restarter.explain_saves(&history, &Vec::from_iter(keys)).await;
    }
    let config = TemplateConfig::of_shown(config);
    let watch_ms = if is_rollback { 0 } else { watch_ms(config.spawn.live.as_ref()) };
    let watching = if config.has_own_data() { WatchMode::BeforeNext } else { WatchMode::Meanwhile };
    let mut rollout = restarter.restart_all(outdated, working, watch_ms, watching).await?;
    // Fail if a key that was not failing before now fails, or if no key that a rollback restarted works.
    let none_works = rollout.restarted > 0 && rollout.failing.len() as u64 >= rollout.restarted;
    let has_failed = rollout.blamed > 0 || !rollout.pinned.is_empty() || (is_rollback && none_works);
    let now = restarter.keys(&history, Some(version)).await?;
    for key in others.iter().filter(|key| key.is_down()) {
        if now.iter().any(|it| it.key == key.key && it.is_down()) {
            rollout.failing.push(format!("{} was failing before, and is not ready yet", named(&key.key)));
        }
    }
    let outcome = match change {
        Change::Unchanged => "unchanged;",
        Change::Released { .. } => "released; apart from the trial,",
        Change::RolledBack => "restored, as a copy of the earlier version;",
    };
    let text = format!("version {version} of {name} is {outcome} {}", rollout.summary());
    if let Some(setback) = rollout.stopped_by.as_ref().filter(|_| !is_rollback) {
        let error = restarter.give_up(version, previous, setback).await;
        let error = failed!("{error}{}", restarter.pinned_report().await);
        let files = setback.backend.as_ref().map(|ended| TrialFiles::new(ended.key.clone(), version));
        return Err(with_advice(restarter, error, files).await);
    }
    let text = text + &restarter.pinned_report().await;
    if has_failed || rollout.stopped_by.is_some() {
        return Err(CliError::Failed(text));
    }
    let pinned = client.template_versions(name).await?.pinned_keys;
    let result = json!({ "name": name, "version": version, "state": state, "restarted": rollout.restarted,
        "failing": rollout.failing, "pinned_keys": pinned });
    out.result(&result, &text)
}
