//! `holdfast templates roll`: polls the kept keys of a template, and terminates one backend at a time. The leader restarts it.
//!
//! What is left to restart follows from the cluster's state alone, so the command can be interrupted and run again.

mod decisions;

use crate::error::CliError;
use crate::format::{cause, count, duration, named};
use crate::kept::state;
use crate::output::Out;
use crate::restart::decisions::{is_broken, is_worth_going_back};
use crate::restart::{POLL, Restarter, serves};
use decisions::{Observed, Step};
use futures::TryStreamExt;
use holdfast_api::http::BackendInfo;
use holdfast_api::limits::LIST_LIMIT_MAX;
use holdfast_api::template_versions::{WATCH_MS_MIN, watch_ms};
use holdfast_api::{ApiErrorKind, BackendStatus, KeyConfig, TerminationKind};
use holdfast_client::Client;
use holdfast_settings::duration_ms;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// Most outdated backends that the text names.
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

pub(crate) async fn run(client: &Client, args: RollArgs, out: &Out) -> Result<(), CliError> {
    let RollArgs { name, settle_ms, timeout_ms } = args;
    // Below format level 3 there is no version to go back to, so the first failure stops the roll.
    let history = match client.template_versions(&name).await {
        Err(error) if matches!(error.kind(), Some(ApiErrorKind::ChangeUnsafe | ApiErrorKind::NotFound)) => {
            None
        }
        history => Some(history?),
    };
    let mut seen = observe(client, &name, Observed::default()).await?;
    let restarter = Restarter::new(client, &name, timeout_ms, out);
    let client = &restarter.client;
    let (keys, default_settle_ms) = match &history {
        Some(history) => (
            restarter.keys(history, Some(history.current)).await?,
            watch_ms(history.spawn_config(history.current)),
        ),
        None => (Vec::new(), WATCH_MS_MIN),
    };
    let settle_ms = settle_ms.unwrap_or(default_settle_ms);
    let step_ms = timeout_ms.saturating_add(settle_ms);
    let (mut step_began, mut restarted, mut is_settling) = (Instant::now(), 0, false);
    // By key: its first backend that failed, and why it is skipped. `blamed` counts those that were not failing before.
    let mut first_failures = BTreeMap::<KeyConfig, String>::new();
    let (mut failing, mut blamed) = (BTreeMap::<KeyConfig, String>::new(), 0);
    // The keys that were ready until this command restarted them.
    let mut interrupted = BTreeSet::new();
    loop {
        seen.keys.retain(|kept| !failing.contains_key(&kept.key));
        let (version, is_late) = (seen.version, step_began.elapsed().as_millis() > step_ms.into());
        match seen.decide(settle_ms) {
            Step::Done => return report(&restarter, &seen, restarted, &failing).await,
            Step::Failed(kept, ended) if history.is_none() => {
                let (key, id, cause) = (named(&kept.key), &ended.id, cause(ended));
                return Err(CliError::Failed(format!(
                    "version {version} of {name} fails on {key}: {cause}\nNo further key is restarted. \
                     `holdfast backends logs {id}` shows the output. Put a working version, then roll again. \
                     To skip a key that fails under every version, suspend it with `holdfast keys prevent-renewal`."
                )));
            }
            Step::Failed(kept, ended) if keys.iter().any(|it| it.key == kept.key && it.was_failing) => {
                failing.insert(kept.key.clone(), format!("it was failing before, and {}", cause(ended)));
                step_began = Instant::now();
            }
            // One failure may be the drone's, and the key's next start goes to another.
            Step::Failed(kept, ended) if !first_failures.contains_key(&kept.key) => {
                out.note(&format!("{} has failed once: {}", named(&kept.key), cause(ended)));
                first_failures.insert(kept.key.clone(), ended.id.clone());
                step_began = Instant::now();
            }
            Step::Failed(kept, ended) if first_failures.get(&kept.key) != Some(&ended.id) => {
                blamed += 1;
                let working = seen.settled(settle_ms);
                let was_healthy = interrupted.contains(&kept.key);
                if is_broken(blamed, working) || (was_healthy && is_worth_going_back(working)) {
                    return Err(restarter.go_back(version, None, &ended.into()).await);
                }
                if was_healthy {
                    return Err(restarter.stop(version, &ended.into()).await);
                }
                failing.insert(kept.key.clone(), cause(ended));
                step_began = Instant::now();
            }
            Step::Restart(kept, backend) => {
                out.note(&format!("restarting {} with version {version}", named(&kept.key)));
                client.terminate(&backend.id, TerminationKind::Soft).await?;
                if backend.status == BackendStatus::Ready {
                    interrupted.insert(kept.key.clone());
                }
                (step_began, restarted, is_settling) = (Instant::now(), restarted + 1, false);
            }
            Step::Wait(kept) | Step::Settle(kept) | Step::Failed(kept, _) if is_late => {
                let (key, state, waited) = (named(&kept.key), state(kept), duration(step_ms));
                return Err(CliError::Failed(format!(
                    "{key} has not settled on version {version} of {name} after {waited}; it is {state}\n\
                     No further key is restarted. See `holdfast keys kept`, or wait longer with --timeout."
                )));
            }
            Step::Settle(kept) if !is_settling => {
                out.note(&format!(
                    "{} is ready, and must stay so for {}",
                    named(&kept.key),
                    duration(settle_ms)
                ));
                is_settling = true;
            }
            Step::Wait(_) | Step::Settle(_) | Step::Failed(..) => {}
        }
        tokio::time::sleep(POLL).await;
        seen = observe(client, &name, seen).await?;
    }
}

/// Reads the keys before the version, so that no backend is newer than that. Records of the `last` poll are reused while current.
async fn observe(client: &Client, name: &str, mut last: Observed) -> Result<Observed, CliError> {
    let keys = client.list_kept_keys(Some(name.to_owned()), Some(LIST_LIMIT_MAX));
    // A key that only its alarm keeps may be a job that never settles, and others can become due at any time.
    let keys = keys.try_filter(|kept| std::future::ready(!kept.by_alarm)).try_collect().await?;
    let template = client.template(name).await?;
    let mut seen = Observed { keys, version: template.version, ..Observed::default() };
    seen.keys.retain(|kept| serves(&template.spawn_config, &kept.key.namespace));
    for (id, status) in seen.needed_records() {
        let record = match last.records.remove(&id) {
            Some(record) if record.as_ref().is_none_or(|record| record.status >= status) => record,
            _ => client.get_backend(&id).await?,
        };
        seen.records.insert(id, record);
    }
    Ok(seen)
}

async fn report(
    restarter: &Restarter<'_>,
    seen: &Observed,
    restarted: u64,
    failing: &BTreeMap<KeyConfig, String>,
) -> Result<(), CliError> {
    let (skipped, ready): (Vec<_>, Vec<_>) = seen.keys.iter().partition(|kept| decisions::is_skipped(kept));
    let (name, version, ready) = (restarter.name, seen.version, ready.len() as u64);
    let mut text =
        format!("version {version} of {name} runs on {}; {restarted} restarted", count(ready, "kept key"));
    text.extend(skipped.iter().map(|kept| format!("\nskipped {}: it is {}", named(&kept.key), state(kept))));
    text.extend(failing.iter().map(|(key, why)| format!("\nskipped {}: {why}", named(key))));
    if !failing.is_empty() {
        text += "\n`holdfast keys prevent-renewal` suspends a key that keeps failing.";
    }
    if ready == 0 && !failing.is_empty() {
        return Err(CliError::Failed(format!("{text} `holdfast templates rollback {name}` goes back.")));
    }
    let mut outdated = restarter.backends().await?;
    outdated
        .retain(|backend| backend.status <= BackendStatus::Ready && backend.template_version < Some(version));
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
