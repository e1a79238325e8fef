//! `holdfast templates roll`: polls the kept keys of a template, and terminates one backend at a time. The leader restarts it.
//!
//! Each step follows from the cluster's state alone, so the command can be interrupted and run again.

mod decisions;

use crate::error::CliError;
use crate::format::{clean, count, duration, exit, key, word};
use crate::kept::state;
use crate::output::Out;
use decisions::{Observed, Step};
use futures::TryStreamExt;
use holdfast_client::api::TerminationKind;
use holdfast_client::api::http::BackendInfo;
use holdfast_client::api::limits::LIST_LIMIT_MAX;
use holdfast_client::api::templates::KeptKeyInfo;
use holdfast_client::{Client, RequestOptions};
use holdfast_program::settings::duration_ms;
use serde_json::json;
use std::time::{Duration, Instant};

/// Pause between two polls.
const POLL: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub(crate) struct RollArgs {
    /// Name of the template
    name: String,
    /// How long the first backend of the newest version must stay ready before other keys are restarted
    #[arg(long = "settle", value_name = "DURATION", default_value = "10s", value_parser = duration_ms("settle", 0..=u64::MAX))]
    settle_ms: u64,
    /// How long one key may take to terminate and be ready again, in addition to --settle
    // Replaces the global flag, whose default is shorter than a backend's grace period and start.
    #[arg(long = "timeout", value_name = "DURATION", default_value = "6m", value_parser = duration_ms("timeout", 0..=u64::MAX))]
    timeout_ms: u64,
}

pub(crate) async fn run(client: &Client, args: RollArgs, out: &Out) -> Result<(), CliError> {
    let RollArgs { name, settle_ms, timeout_ms } = args;
    let mut seen = observe(client, &name, Observed::default()).await?;
    // The controllers exist, so from here on their restart is worth waiting for.
    let client =
        client.with_options(RequestOptions { all_unreachable_ms: timeout_ms, ..client.options().clone() });
    let step_ms = timeout_ms.saturating_add(settle_ms);
    let (mut step_began, mut restarted, mut is_settling) = (Instant::now(), 0, false);
    loop {
        let version = seen.version;
        match seen.decide(settle_ms) {
            Step::Done => return report(&name, &seen, restarted, out),
            Step::Failed(kept, ended) => {
                let (key, id, cause) = (named(kept), &ended.id, cause(ended));
                return Err(CliError::Failed(format!(
                    "version {version} of {name} fails on {key}: {cause}\nNo further key is restarted. \
                     `holdfast backends logs {id}` shows the output. Put a working version, then roll again."
                )));
            }
            Step::Restart(kept, backend) => {
                out.note(&format!("restarting {} with version {version}", named(kept)));
                client.terminate(&backend.id, TerminationKind::Soft).await?;
                (step_began, restarted, is_settling) = (Instant::now(), restarted + 1, false);
            }
            Step::Wait(kept) | Step::Settle(kept) if step_began.elapsed().as_millis() > step_ms.into() => {
                let (key, state, waited) = (named(kept), state(kept), duration(step_ms));
                return Err(CliError::Failed(format!(
                    "{key} has not settled on version {version} of {name} after {waited}; it is {state}\n\
                     No further key is restarted. See `holdfast keys kept`, or wait longer with --timeout."
                )));
            }
            Step::Settle(kept) if !is_settling => {
                out.note(&format!("{} is ready, and must stay so for {}", named(kept), duration(settle_ms)));
                is_settling = true;
            }
            Step::Wait(_) | Step::Settle(_) => {}
        }
        tokio::time::sleep(POLL).await;
        seen = observe(&client, &name, seen).await?;
    }
}

/// Reads the keys before the version, so that no backend is newer than that. Records of the `last` poll are reused while current.
async fn observe(client: &Client, name: &str, mut last: Observed) -> Result<Observed, CliError> {
    let keys = client.kept_keys(Some(name.to_owned()), Some(LIST_LIMIT_MAX)).try_collect().await?;
    let mut seen = Observed { keys, version: client.template(name).await?.version, ..Observed::default() };
    for (id, status) in seen.needed_records() {
        let record = match last.records.remove(&id) {
            Some(record) if record.as_ref().is_none_or(|record| record.base.status >= status) => record,
            _ => client.backend_with_template(&id).await?,
        };
        seen.records.insert(id, record);
    }
    Ok(seen)
}

fn report(name: &str, seen: &Observed, restarted: u64, out: &Out) -> Result<(), CliError> {
    let (skipped, ready): (Vec<_>, Vec<_>) = seen.keys.iter().partition(|kept| decisions::is_skipped(kept));
    let (version, ready) = (seen.version, ready.len() as u64);
    let mut text =
        format!("version {version} of {name} runs on {}; {restarted} restarted", count(ready, "kept key"));
    text.extend(skipped.iter().map(|kept| format!("\nskipped {}: it is {}", named(kept), state(kept))));
    let result = json!({ "name": name, "version": version, "ready": ready, "restarted": restarted, "skipped": skipped });
    out.result(&result, &text)
}

fn named(kept: &KeptKeyInfo) -> String {
    key(&kept.key.namespace, &kept.key.name)
}

fn cause(ended: &BackendInfo) -> String {
    let reason = ended.termination_reason.map(|reason| word(&reason));
    let causes = [reason, exit(ended.exit_code, ended.signal), ended.message.as_deref().map(clean)];
    causes
        .into_iter()
        .flatten()
        .fold(format!("{} terminated", ended.id), |text, cause| format!("{text}, {cause}"))
}
