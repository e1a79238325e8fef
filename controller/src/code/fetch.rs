//! Prefetches a template's new code to drones before a rollout stops any key.

use crate::app::App;
use crate::drones::relayed_jobs::RelayedJob;
use futures::future::join_all;
use holdfast_api::backend::message;
use holdfast_api::code::{Code, CodeFetch, CodeJob, CodeReply};
use holdfast_state::backends::DroneRecord;
use std::time::Duration;

/// How long a drone may take to report its download progress.
const REPLY_TIMEOUT: Duration = Duration::from_secs(8);

/// Starts or polls the download of `code` on each of `drones`, which must support mounting code.
pub async fn fetch(app: &App, code: &Code, drones: Vec<DroneRecord>) -> CodeFetch {
    let jobs = drones.into_iter().map(|drone| async move {
        let job = RelayedJob::new(&drone, CodeJob::Fetch(code.clone()), REPLY_TIMEOUT);
        let result = job.run(&app.store, &app.sessions).await;
        (drone.name, result)
    });
    let mut status = CodeFetch::default();
    for (name, result) in join_all(jobs).await {
        match result {
            Some(Ok(CodeReply::Fetching { bytes })) => _ = status.pending.insert(name, bytes),
            Some(Ok(_)) => status.ready.push(name),
            Some(Err(failure)) => _ = status.failed.insert(name, message(&failure.to_string())),
            None => _ = status.failed.insert(name, "it is not connected".to_owned()),
        }
    }
    status.ready.sort_unstable();
    status
}
