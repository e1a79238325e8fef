//! Asks the drones to download a version's code before any key is stopped for that version.

use crate::common::format::{clean, count, duration, first_few};
use crate::common::{CliError, Out, failed, progress};
use crate::rollout::RETRY;
use holdfast_api::code::CodeFetch;
use holdfast_api::templates::TemplateConfig;
use holdfast_client::Client;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Instant;

/// Stop waiting for a drone after this long without progress, or after `FAILURES_MAX` failures.
const STALL_TIMEOUT_MS: u64 = 60_000;
const FAILURES_MAX: u32 = 3;

/// Prefetches the code. Fails only if drones tried and none succeeded. Other failures are warnings, since one
/// broken drone must not block a deploy.
pub(super) async fn run(
    client: &Client,
    name: &str,
    config: &Value,
    timeout_ms: u64,
    out: &Out,
) -> Result<(), CliError> {
    if TemplateConfig::of_shown(config).code.is_none() {
        return Ok(());
    }
    let spinner = progress::spinner("the drones are fetching the code");
    let began = Instant::now();
    let request = placement(config);
    let mut downloads = Downloads::default();
    let (last, waited_ms) = loop {
        let fetch = client.fetch_code(name, &request).await?;
        let now_ms = began.elapsed().as_millis() as u64;
        if !downloads.is_worth_waiting(&fetch, now_ms) || now_ms >= timeout_ms {
            break (fetch, now_ms);
        }
        tokio::time::sleep(RETRY).await;
    };
    drop(spinner);
    let failed = last.failed.iter().map(|(drone, why)| format!("{drone} ({why})"));
    let slow = last.pending.keys().map(|drone| format!("{drone} (not done after {})", duration(waited_ms)));
    let lacking = clean(&first_few(&Vec::from_iter(failed.chain(slow))));
    let ready = count(last.ready.len() as u64, "drone");
    match (last.ready.is_empty(), lacking.is_empty()) {
        (true, true) => {
            out.note("warning: no connected drone can run this version, so none has fetched its code")
        }
        (false, true) => out.note(&format!("the code is on {ready}")),
        (false, false) => out.note(&format!("warning: the code is on {ready}, but not on {lacking}")),
        (true, false) => {
            return Err(failed!(
                "no drone could fetch the code, so {name} is unchanged and no key was stopped: {lacking}\n\
                 If the code is damaged in the store, deploy it with `--code DIR --upload-all`."
            ));
        }
    }
    Ok(())
}

/// Returns only the fields that select the code and the drones. A stored version may have unknown fields,
/// which the controller would refuse, and that would block a rollback.
fn placement(config: &Value) -> Value {
    let kind = if config["executable"].get("command").is_some() { "command" } else { "image" };
    let mut request = json!({"executable": {kind: config["executable"][kind]}});
    for name in ["code", "cluster", "pool", "labels", "egress"] {
        if let Some(value) = config.get(name) {
            request[name] = value.clone();
        }
    }
    request
}

#[derive(Default)]
struct Download {
    /// The highest byte count that any attempt has reached.
    bytes: Option<u64>,
    advanced_ms: u64,
    failures: u32,
}

#[derive(Default)]
struct Downloads(BTreeMap<String, Download>);

impl Downloads {
    /// Records a poll, and returns whether any drone that lacks the code may still get it.
    fn is_worth_waiting(&mut self, fetch: &CodeFetch, now_ms: u64) -> bool {
        let mut waits = false;
        for (drone, &bytes) in &fetch.pending {
            let download = self.0.entry(drone.clone()).or_default();
            if download.bytes < Some(bytes) {
                download.bytes = Some(bytes);
                download.advanced_ms = now_ms;
            }
            // Give up on a stalled drone only if another has the code: a long disk sync looks like a stall.
            let is_left_behind = !fetch.ready.is_empty() && now_ms >= download.advanced_ms + STALL_TIMEOUT_MS;
            waits |= download.failures < FAILURES_MAX && !is_left_behind;
        }
        for drone in fetch.failed.keys() {
            let download = self.0.entry(drone.clone()).or_default();
            download.failures += 1;
            waits |= download.failures < FAILURES_MAX;
        }
        waits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pending(bytes: u64) -> CodeFetch {
        CodeFetch {
            pending: [("a".to_owned(), bytes)].into(),
            ready: vec!["b".to_owned()],
            ..CodeFetch::default()
        }
    }

    #[test]
    fn a_slow_drone_is_waited_for_and_a_stalled_one_only_while_no_other_has_the_code() {
        let mut downloads = Downloads::default();
        let polls = [(0, 0), (1, 100_000), (1, 159_999), (1, 160_000)];
        let waits = polls.map(|(bytes, now_ms)| downloads.is_worth_waiting(&pending(bytes), now_ms));
        assert_eq!(waits, [true, true, true, false]);
        assert!(downloads.is_worth_waiting(&CodeFetch { ready: Vec::new(), ..pending(1) }, 170_000));
    }

    #[test]
    fn a_drone_that_keeps_failing_is_given_up_although_it_tries_again() {
        let mut downloads = Downloads::default();
        let failed =
            CodeFetch { failed: [("a".to_owned(), "full".to_owned())].into(), ..CodeFetch::default() };
        let polls = [&failed, &pending(1), &failed, &failed, &pending(2)];
        assert_eq!(polls.map(|fetch| downloads.is_worth_waiting(fetch, 0)), [true, true, true, false, false]);
    }
}
