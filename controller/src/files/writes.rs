//! Tells a proxy whether a backend's writes are saved, so that it may acknowledge them.
//!
//! Stale state never causes a wrong "saved". That answer needs either the status [`Writes::Saved`], which is
//! final, or a drone's report of a save whose fencing token the Raft log has accepted.

use super::status::held_by;
use crate::app::App;
use crate::drones::relayed_jobs::RelayedJob;
use crate::error::Failure;
use holdfast_api::KeyConfig;
use holdfast_api::backoff::Backoff;
use holdfast_api::files_record::{HomeState, SaveMode, Writes};
use holdfast_api::files_socket::FilesJob;
use holdfast_api::proxy::{SAVE_TIMEOUT_MS_MAX, SaveRequest};
use holdfast_raft_store::ReadPoint;
use holdfast_state::backends::{BackendReads, BackendRecord};
use holdfast_state::files::FileReads;
use holdfast_tables::StateError;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often a request that waits for a save polls the state, since a running key's saves send no wakeup.
const POLL: Duration = Duration::from_millis(50);
const BACKOFF: Backoff = Backoff::from_ms(10, 500);

#[derive(Debug, PartialEq)]
enum NextMove {
    Respond { saved: bool },
    Ask(Box<RelayedJob>),
    Wait,
}

pub fn save_mode(backend: &BackendRecord) -> Option<SaveMode> {
    Some(backend.start.as_ref()?.files.as_ref()?.save)
}

/// Returns the backend's fencing token if its save mode makes proxies hold responses until files are saved.
pub fn save_token(backend: &BackendRecord) -> Option<u64> {
    matches!(save_mode(backend)?, SaveMode::Response | SaveMode::Always).then_some(backend.token.0)
}

/// Waits until the backend's writes so far are saved. Returns false on a timeout, or if they are lost.
/// `cluster` is the cluster of the proxy that asks.
pub async fn are_saved(app: &App, cluster: &str, request: &SaveRequest) -> Result<bool, Failure> {
    let within = Duration::from_millis(request.timeout_ms.min(SAVE_TIMEOUT_MS_MAX));
    timeout(within, wait(app, cluster, request)).await.unwrap_or(Ok(false))
}

async fn wait(app: &App, cluster: &str, request: &SaveRequest) -> Result<bool, Failure> {
    let is_meant = |it: &BackendRecord| save_token(it) == Some(request.save_token) && it.cluster == cluster;
    let mut backend = app.store.local().view.backend(&request.backend)?.filter(is_meant);
    if backend.is_none() {
        // Catch up, since this replica may lag behind the one that issued the route.
        let point = Box::pin(app.read_when_possible()).await?;
        backend = point.view.backend(&request.backend)?.filter(is_meant);
    }
    let Some(backend) = backend else { return Ok(false) };
    let key = KeyConfig { tag: String::new(), ..backend.key };
    let mut backoff = BACKOFF;
    loop {
        let next = next_move(app, &key, request, backend.ttl_ms)?;
        let job = match &next {
            NextMove::Respond { saved } => return Ok(*saved),
            NextMove::Ask(job) => job,
            NextMove::Wait => {
                sleep(POLL).await;
                continue;
            }
        };
        let attempt = async {
            let result = job.run(&app.store, &app.sessions).await;
            if let Some(Ok(_)) = result {
                return true;
            }
            tracing::debug!(backend = request.backend, ?result, "a drone has not saved a backend's files");
            sleep(backoff.next_pause()).await;
            false
        };
        // Abandon the job if the state changes, as when the key moves or the drone reconnects.
        let outdated = async {
            loop {
                sleep(POLL).await;
                if !next_move(app, &key, request, backend.ttl_ms).is_ok_and(|now| now == next) {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            saved = attempt => if saved { return Ok(true) },
            () = outdated => {}
        }
    }
}

fn next_move(
    app: &App,
    key: &KeyConfig,
    request: &SaveRequest,
    ttl_ms: Option<u64>,
) -> Result<NextMove, StateError> {
    let ReadPoint { view, now_ms, .. } = app.store.local();
    let ttl_ms = view.cluster()?.map_or(u64::MAX, |cluster| cluster.lease.or_ttl(ttl_ms).expiry_ms);
    let record = view.files(key)?.unwrap_or_default();
    let epoch = view.owned_files_store(&record.store)?.map_or(0, |store| store.epoch);
    Ok(match record.writes_of(request.save_token, epoch) {
        Writes::Saved => NextMove::Respond { saved: true },
        Writes::Lost => NextMove::Respond { saved: false },
        Writes::Unknown => NextMove::Wait,
        // Answer "not saved" without waiting if the backend has lost its key and its drone is gone.
        Writes::AtHome { token }
            if held_by(&view, key, now_ms)? != Some(token)
                && view.home_state(&record, ttl_ms, now_ms)? != HomeState::Present =>
        {
            NextMove::Respond { saved: false }
        }
        Writes::AtHome { token } => {
            match record.home.map(|home| view.home_drone(&home)).transpose()?.flatten() {
                Some((_, drone)) if drone.scheduling().condition.files.is_some() => {
                    let job = FilesJob::Save { key: key.clone(), token };
                    NextMove::Ask(Box::new(RelayedJob::new(
                        &drone,
                        job,
                        Duration::from_millis(request.timeout_ms),
                    )))
                }
                _ => NextMove::Wait,
            }
        }
    })
}
