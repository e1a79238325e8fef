//! Handles a controller's jobs for templates' code: prefetching a version, and relaying an upload.

use super::code::fetch_code;
use super::keeper::FilesKeeper;
use holdfast_agent::files::{Failure, Result, Tenant};
use holdfast_api::code::{
    Code, CodeJob, CodeReply, FETCH_WAIT, LISTED_OBJECTS_MAX, ObjectPiece, PIECE_BYTES_MAX, code_key,
};
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::files_socket::{FilesFailure, FilesQuery, Numbered};
use holdfast_files::ObjectName;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// How long a check of cached code stays valid, so that a deploy's polls do not each repeat it.
const CHECK_AGE_MAX: Duration = Duration::from_secs(60);

/// Runs a job in a new task. The reply goes to `output`, the session's low-priority queue.
pub fn take_code_job(
    keeper: Arc<FilesKeeper>,
    Numbered { id, body: job }: Numbered<CodeJob>,
    output: mpsc::Sender<MessageFromDrone>,
) {
    tokio::spawn(async move {
        let permit = Arc::clone(&keeper.job_permits).try_acquire_owned();
        let result = match &permit {
            Ok(_) => do_job(&keeper, job).await,
            Err(_) => Err(Failure::NotYet("the drone has too many jobs about files; try again")),
        };
        let body = result.map_err(|failure| failure.for_controller());
        // If the session has ended, the controller has already failed the job.
        let _ = output.send(MessageFromDrone::CodeJobDone(Numbered { id, body })).await;
    });
}

async fn do_job(keeper: &Arc<FilesKeeper>, job: CodeJob) -> Result<CodeReply> {
    match job {
        CodeJob::Fetch(code) => prefetch(keeper, &code).await,
        CodeJob::Get { template, object, start, len } => get(keeper, &template, &object, start, len).await,
        CodeJob::Put(piece) => put(keeper, &piece).await.map(|()| CodeReply::Done {}),
        CodeJob::List { template, after } => {
            let objects = keeper.health.request(keeper.store_of(&code_key(&template)).list()).await?;
            let by_name: BTreeMap<_, _> = objects.iter().map(|(it, size)| (it.to_string(), *size)).collect();
            let page = by_name.into_iter().filter(|(name, _)| *name > after).take(LISTED_OBJECTS_MAX);
            Ok(CodeReply::Listing(page.collect()))
        }
    }
}

async fn prefetch(keeper: &Arc<FilesKeeper>, code: &Code) -> Result<CodeReply> {
    if let Ok(fetched) = timeout(FETCH_WAIT, fetch_code(keeper, code, CHECK_AGE_MAX)).await {
        return fetched.map(|_| CodeReply::Done {});
    }
    let bytes = keeper.code_downloads.lock().get(code).map_or(0, |download| download.progress.done());
    Ok(CodeReply::Fetching { bytes })
}

async fn get(keeper: &FilesKeeper, template: &str, object: &str, start: u64, len: u64) -> Result<CodeReply> {
    let store = keeper.store_of(&code_key(template));
    let name = parse_name(object)?;
    let size = keeper.health.request(store.size(name)).await?;
    let size = size.ok_or_else(|| FilesFailure::NotFound(format!("the store has no object {object}")))?;
    let end = start.saturating_add(len.min(PIECE_BYTES_MAX as u64)).min(size);
    if start >= end {
        return Ok(CodeReply::Object { size, data: Vec::new() });
    }
    let data = keeper.health.request(store.get(name, Some(start..end))).await?;
    Ok(CodeReply::Object { size, data: data.into() })
}

async fn put(keeper: &FilesKeeper, piece: &ObjectPiece) -> Result<()> {
    let name = parse_name(&piece.object)?;
    let whole = keeper.relayed_objects.lock().add(piece, Instant::now())?;
    let Some(data) = whole else { return Ok(()) };
    // Part 0 is the manifest, which completes a save. Write it only if this cluster owns the store.
    if name.part == 0 {
        let log = keeper.link.ask(FilesQuery::Unsaved {}).await?;
        keeper.health.check_owner(&Tenant::of(&log), Duration::ZERO).await?;
    }
    let store = keeper.store_of(&code_key(&piece.template));
    keeper.health.request(store.put(name, vec![data.into()])).await
}

fn parse_name(object: &str) -> Result<ObjectName> {
    ObjectName::parse(object)
        .ok_or_else(|| FilesFailure::Refused(format!("{object:?} is not the name of an object")).into())
}
