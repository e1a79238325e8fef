//! `holdfast cluster drill`: tests failover on a running cluster.
//!
//! ```text
//!   workload: contends for locks, watches keys and members ──┐
//!                                                            ├──▶ evidence ──▶ verdict
//!   steps: moves the leader, or waits for the operator ──────┘
//! ```
//!
//! `evidence`, `held_keys` and `verdict` do no IO. Everything runs in one task, so all holders share one
//! clock, and the order in which they record is the real order.

mod evidence;
mod held_keys;
mod lost_machines;
mod steps;
#[cfg(test)]
mod tests;
mod verdict;
mod workload;

use super::args::DrillArgs;
use super::status;
use crate::commands::run::{self, signals::catch_forwarded};
use crate::common::format::{clean, or_dash, time_left};
use crate::common::{CliError, Out, failed, lock_request};
use evidence::Evidence;
use held_keys::{HeldKeys, TRACKED_KEYS_MAX};
use holdfast_api::limits::LIST_LIMIT_MAX;
use holdfast_api::lock::HeldLock;
use holdfast_api::watch::KeyPosition;
use holdfast_api::{ApiErrorKind, ControllerUrl, LeaseConfig};
use holdfast_client::{Client, ClientError, KeyFilter, Lease};
use steps::Steps;
use tokio::sync::watch;
use verdict::{Criteria, Grade, judge};
use workload::{DRILL_LOCK, NAMESPACE, Recorder, Workload};

pub(super) async fn run(
    client: &Client,
    urls: &[ControllerUrl],
    args: DrillArgs,
    out: &Out,
) -> Result<(), CliError> {
    let status = status::poll(client, urls).await?;
    if !status.serving || (args.watch_ms.is_none() && !status.handover_obstacles.is_empty()) {
        let obstacles =
            String::from_iter(status.handover_obstacles.iter().map(|it| format!("\n- {}", clean(it))));
        return Err(failed!(
            "the drill does not move the leader of a degraded cluster, and has done nothing:{obstacles}"
        ));
    }
    for problem in &status.problems {
        out.note(&format!("warning: {}", clean(problem)));
    }
    let mut signals = catch_forwarded()?;
    let (interrupt, interrupted) = watch::channel(false);
    let second_signal = async {
        signals.next().await;
        out.note("cleaning up; press Ctrl-C again to exit at once");
        interrupt.send_replace(true);
        signals.next().await;
    };
    tokio::select! {
        ended = drill(client, urls, args, interrupted, out) => ended,
        () = second_signal => Err(failed!(
            "the drill has not cleaned up: its locks will expire, and the leader may have changed"
        )),
    }
}

async fn drill(
    client: &Client,
    urls: &[ControllerUrl],
    args: DrillArgs,
    interrupted: watch::Receiver<bool>,
    out: &Out,
) -> Result<(), CliError> {
    let baseline = client.get_cluster().await?;
    let timeline = baseline.lease.unwrap_or_default();
    let (held_keys, watch_from) = list_held_keys(client, timeline).await?;
    let criteria = Criteria {
        baseline,
        pause_ms_max: args
            .max_pause_ms
            .unwrap_or(timeline.soft_terminate_ms.saturating_sub(timeline.renew_ms)),
        has_chosen_pause: args.max_pause_ms.is_some(),
        is_watch: args.watch_ms.is_some(),
    };
    let holder = run::holder(nix::unistd::getpid());
    let lease = exclude_other_drills(client, &holder).await?;

    let recorder = Recorder::start(*out);
    recorder.record(|seen, _| seen.held_keys = held_keys);
    recorder.record(|seen, now_ms| seen.saw_cluster(now_ms, &criteria.baseline));
    let steps = Steps { client, urls, recorder: &recorder, interrupted };
    let ended = tokio::select! {
        ended = steps.run(&criteria.baseline, args.watch_ms) => ended,
        () = Workload::new(client, &recorder).run(lease, &holder, watch_from) => {
            Err(failed!("its workload stopped"))
        }
    };
    recorder.record(|seen, now_ms| seen.finish(now_ms, ended.err().map(|error| error.to_string())));
    match release_all(client, &holder).await {
        Ok(()) => recorder.note("released the drill's locks"),
        Err(error) => recorder.note(format!("the drill's locks are left to expire: {error}")),
    }
    report(&recorder.evidence(), &criteria, out)
}

/// Lists other programs' keys, up to a limit. A watch from the returned position misses no change.
async fn list_held_keys(
    client: &Client,
    formed: LeaseConfig,
) -> Result<(HeldKeys, Option<KeyPosition>), ClientError> {
    let filter = KeyFilter { page_rows: Some(LIST_LIMIT_MAX), ..KeyFilter::default() };
    let mut held_keys = HeldKeys::new(formed);
    let mut first_index = None;
    let mut cursor = None;
    for _ in 0..TRACKED_KEYS_MAX / LIST_LIMIT_MAX {
        let page = client.list_keys_page(&filter, cursor).await?;
        first_index = first_index.or(page.index);
        for key in page.keys.into_iter().filter(|key| key.namespace != NAMESPACE) {
            held_keys.listed(key);
        }
        cursor = page.next_cursor;
        if cursor.is_none() {
            break;
        }
    }
    held_keys.is_partial = cursor.is_some();
    Ok((held_keys, first_index.map(KeyPosition::end_of)))
}

async fn exclude_other_drills(client: &Client, holder: &str) -> Result<Lease, CliError> {
    match Lease::acquire(client, &lock_request(NAMESPACE, DRILL_LOCK, holder)).await {
        Err(error) if error.kind() == Some(ApiErrorKind::KeyHeld) => {
            let other = client.get_key(DRILL_LOCK, NAMESPACE).await.map(|key| {
                let left = time_left(key.expires_in_ms);
                format!(" as {}. If it was killed, its lock expires in {left}", clean(&or_dash(key.holder)))
            });
            Err(failed!("another drill is running{}", other.unwrap_or_default()))
        }
        lease => Ok(lease?),
    }
}

/// Releases the drill's locks. Asks the cluster which it holds, as cancelled requests may have succeeded.
async fn release_all(client: &Client, holder: &str) -> Result<(), ClientError> {
    client.finish_withdrawals().await;
    let own_keys = KeyFilter { namespace: Some(NAMESPACE.to_owned()), ..KeyFilter::default() };
    for key in client.list_keys_page(&own_keys, None).await?.keys {
        if key.holder.as_deref() == Some(holder) {
            client
                .release_lock(&HeldLock { name: key.name, namespace: key.namespace, token: key.token })
                .await?;
        }
    }
    Ok(())
}

fn report(evidence: &Evidence, criteria: &Criteria, out: &Out) -> Result<(), CliError> {
    let report = judge(evidence, criteria);
    // Return a print error only if the drill passed. The error for a closed stdout pipe makes the process
    // exit with 0, which would hide a failed drill.
    let printed = out.result(&report, &report.text());
    let outcome = match report.verdict {
        Grade::Passed => return printed,
        Grade::Inconclusive => "is inconclusive",
        Grade::Failed => "has failed",
    };
    Err(failed!("the drill {outcome}: {}", report.worst_checks()))
}
