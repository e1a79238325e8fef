//! `holdfast templates roll`: restarts the keys that the cluster keeps running with a template, using the
//! [`Restarter`]. Unlike `deploy`, it stores no version and ignores the template's other keys.
//!
//! The remaining work is derived from the cluster's state, so the command can be interrupted and rerun.

use super::prefetch;
use crate::commands::keys::kept::state;
use crate::common::format::{cause, clean, count, named};
use crate::common::{CliError, Out, cluster_now, failed};
use crate::rollout::decisions::{TemplateKey, is_broken, key_id, keys_of, suspect_versions};
use crate::rollout::many_keys::{Setback, WatchMode};
use crate::rollout::{POLL, Restarted, Restarter};
use futures::TryStreamExt;
use holdfast_api::http::BackendInfo;
use holdfast_api::template_versions::{TemplateHistory, watch_ms};
use holdfast_api::templates::{KeptKeyInfo, TemplateConfig};
use holdfast_api::time::ClusterTime;
use holdfast_api::{BackendStatus, KeyConfig};
use holdfast_client::Client;
use holdfast_settings::duration_ms;
use serde_json::json;
use std::collections::BTreeMap;

const NAMED_MAX: usize = 10;

#[derive(Debug, clap::Args)]
pub(crate) struct RollArgs {
    /// Name of the template
    name: String,
    /// How long the first backend of the newest version must stay ready before other keys are restarted; by default 10s, or as long
    /// as its live check needs to fail
    #[arg(long = "settle", value_name = "DURATION", value_parser = duration_ms("settle", 0..=u64::MAX))]
    settle_ms: Option<u64>,
    /// How long one key may take to terminate and be ready again, in addition to --settle
    // Replaces the global flag, whose default is shorter than a backend's grace period and start.
    #[arg(long = "timeout", value_name = "DURATION", default_value = "6m", value_parser = duration_ms("timeout", 0..=u64::MAX))]
    timeout_ms: u64,
}

/// The keys that failed to start with the newest version, each with the cause.
type FailingKeys = BTreeMap<KeyConfig, String>;

struct KeptKeys {
    version: u64,
    now: ClusterTime,
    /// The keys that should run the newest version.
    keys: Vec<TemplateKey>,
    /// Keys not to restart: their starts are suspended, or their holder is not this template's backend.
    skipped: Vec<KeptKeyInfo>,
}

pub(crate) async fn run(client: &Client, args: RollArgs, out: &Out) -> Result<(), CliError> {
    let RollArgs { name, settle_ms, timeout_ms } = args;
    let history = client.template_versions(&name).await?;
    let config = history.spawn_config(history.current);
    prefetch::run(client, &name, config, timeout_ms, out).await?;
    let live = TemplateConfig::of_shown(config).spawn.live;
    let settle_ms = settle_ms.unwrap_or(watch_ms(live.as_ref()));
    let mut restarter = Restarter::new(client, &name, timeout_ms, out);
    restarter.times_each_start = true;
    let mut restarted = 0;
    let mut failing = FailingKeys::new();
    // The number of failing keys that worked before, and so are blamed on the new version.
    let mut blamed = 0;
    loop {
        let kept = KeptKeys::read(&restarter, &history, &failing).await?;
        let version = kept.version;
        if skip_pinned(&client.template_versions(&name).await?, &kept, &mut failing) {
            continue;
        }
        let working = kept.keys.iter().filter(|key| kept.has_settled(key, settle_ms)).count();
        if let Some(key) = kept.next_to_prove(working) {
            out.note(&format!("waiting until {} works with version {version}", named(&key.key)));
            restarted += u64::from(key.running.is_some());
            let restarted = match restarter.restart(&key, settle_ms).await? {
                Restarted::Works(new) => {
                    let pin =
                        restarter.pin_of(&key.key).await?.filter(|pin| pin.failed_version == Some(version));
                    match pin.and_then(|pin| pin.backend) {
                        Some(id) => {
                            client.get_backend(&id).await?.map_or(Restarted::Works(new), Restarted::Fails)
                        }
                        None => Restarted::Works(new),
                    }
                }
                other => other,
            };
            match restarted {
                Restarted::Works(_) => {}
                Restarted::TimedOut(why) => return Err(too_slow(&why)),
                Restarted::Fails(ended) if key.was_failing => {
                    failing.insert(key.key, format!("it was failing before, and {}", cause(&ended)));
                }
                Restarted::Fails(ended) => {
                    blamed += 1;
                    if is_broken(blamed, working) {
                        return Err(restarter.give_up(version, None, &Setback::of(&ended)).await);
                    }
                    failing.insert(key.key, cause(&ended));
                }
            }
        } else {
            let outdated = Vec::from_iter(kept.keys.iter().filter(|key| kept.is_outdated(key)).cloned());
            if outdated.is_empty() {
                return report(&restarter, &kept, restarted, &failing).await;
            }
            let rollout = restarter.restart_all(outdated, working, settle_ms, WatchMode::Meanwhile).await?;
            restarted += rollout.restarted;
            match &rollout.stopped_by {
                Some(Setback { backend: None, text, .. }) if rollout.pinned.is_empty() => {
                    return Err(too_slow(&format!("version {version} of {name} {text}")));
                }
                Some(setback) => return Err(restarter.give_up(version, None, setback).await),
                None => {}
            }
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Adds to `failing` the pinned keys that a restart would not upgrade. Returns true if it added any.
fn skip_pinned(history: &TemplateHistory, kept: &KeptKeys, failing: &mut FailingKeys) -> bool {
    let before = failing.len();
    for pin in &history.pinned_keys {
        if pin.failed_version.map_or(pin.ahead, |failed| failed == kept.version)
            && let Some(key) = kept.keys.iter().find(|it| key_id(&it.key) == key_id(&pin.key))
        {
            failing.insert(key.key.clone(), format!("it {}", clean(&pin.describe())));
        }
    }
    failing.len() > before
}

/// Builds the error for reaching `--timeout`, which never causes a rollback.
fn too_slow(why: &str) -> CliError {
    failed!("{why}\nNo further key is restarted. See `holdfast keys kept`, or wait longer with --timeout.")
}

impl KeptKeys {
    /// Lists the kept-running keys that are not `failing`. Reads the template's version last, so that no
    /// listed backend has a newer one.
    async fn read(
        restarter: &Restarter<'_>,
        history: &TemplateHistory,
        failing: &FailingKeys,
    ) -> Result<Self, CliError> {
        let Restarter { client, name, .. } = restarter;
        let listing = client.list_kept_keys(Some((*name).to_owned()), None);
        let mut listed: Vec<KeptKeyInfo> = listing.try_collect().await?;
        let backends = restarter.backends(None).await?;
        let template = client.template(name).await?;
        let now = cluster_now(client).await?;
        // Skip keys that run only for an alarm: such a job may exit early, and more can fall due at any time.
        listed.retain(|kept| !kept.by_alarm && !failing.contains_key(&kept.key));
        let config = TemplateConfig::of_shown(&template.spawn_config);
        listed.retain(|kept| config.serves(&kept.key.namespace));
        let (skipped, listed): (Vec<_>, Vec<_>) = listed.into_iter().partition(|kept| {
            kept.suspended || kept.backend.as_ref().map_or(kept.held, |it| it.from.template != kept.template)
        });
        let suspect = suspect_versions(history, Some(template.version));
        let mut on_record = keys_of(backends, |_| true, &suspect, now);
        let key = |kept: KeptKeyInfo| {
            let key = on_record.remove(&key_id(&kept.key)).unwrap_or_default();
            let running = key.running.filter(|backend| backend.termination_kind.is_none());
            TemplateKey { running, key: kept.key, is_kept: true, pin: None, ..key }
        };
        Ok(Self { version: template.version, now, keys: listed.into_iter().map(key).collect(), skipped })
    }

    fn is_outdated(&self, key: &TemplateKey) -> bool {
        key.running.is_some() && key.version() < Some(self.version)
    }

    /// Returns true if `key` has been ready with the newest version for `settle_ms`.
    fn has_settled(&self, key: &TemplateKey, settle_ms: u64) -> bool {
        let age_ms = key.running.as_ref().map(|it| self.now.ms_since(ClusterTime::from_ms(it.status_at)));
        key.is_ready() && !self.is_outdated(key) && age_ms >= Some(settle_ms)
    }

    /// Picks the next key on which to test the newest version without restarting a healthy key. Prefers a key
    /// that is down or failing. Otherwise picks one that runs that version, but only if `working`, the number
    /// of keys that have stayed ready with it, is 0.
    fn next_to_prove(&self, working: usize) -> Option<TemplateKey> {
        let unhealthy =
            self.keys.iter().find(|key| !key.is_ready() || (key.was_failing && self.is_outdated(key)));
        let mut key =
            unhealthy.or(self.keys.iter().find(|key| working == 0 && !self.is_outdated(key)))?.clone();
        // If the backend already has the newest version, watch it instead of restarting it. Only failures of
        // backends with a fencing token above `key.token` count, so lower that to include this backend.
        if !self.is_outdated(&key) && key.running.take().is_some() {
            key.token = key.token.saturating_sub(1);
        }
        Some(key)
    }
}

async fn report(
    restarter: &Restarter<'_>,
    kept: &KeptKeys,
    restarted: u64,
    failing: &FailingKeys,
) -> Result<(), CliError> {
    let KeptKeys { version, skipped, .. } = kept;
    let name = restarter.name;
    let ready = kept.keys.len() as u64;
    let mut text =
        format!("version {version} of {name} runs on {}; {restarted} restarted", count(ready, "kept key"));
    text.extend(skipped.iter().map(|kept| format!("\nskipped {}: it is {}", named(&kept.key), state(kept))));
    text.extend(failing.iter().map(|(key, why)| format!("\nskipped {}: {why}", named(key))));
    if !failing.is_empty() {
        text += "\n`holdfast keys prevent-renewal` suspends a key that keeps failing.";
    }
    if ready == 0 && !failing.is_empty() {
        return Err(failed!("{text} `holdfast templates rollback {name}` goes back."));
    }
    let mut outdated = restarter.backends(None).await?;
    outdated.retain(|backend| {
        backend.status <= BackendStatus::Ready && backend.template_version < Some(*version)
    });
    if !outdated.is_empty() {
        let line = |backend: &BackendInfo| format!("\n  {} ({})", named(&backend.key), backend.id);
        let number = count(outdated.len() as u64, "running backend");
        text +=
            &format!("\n{number} left on older versions, which `holdfast templates deploy` would restart:");
        text.extend(outdated.iter().take(NAMED_MAX).map(line));
        text.extend((outdated.len() > NAMED_MAX).then_some("\n  and more; see --json"));
    }
    let result = json!({ "name": name, "version": version, "ready": ready, "restarted": restarted, "skipped": skipped,
        "failing": Vec::from_iter(failing.keys()), "outdated": outdated });
    restarter.out.result(&result, &text)
}
