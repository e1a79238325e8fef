//! Sweeps this drone's unsupervised containers: kills those without a guard, and removes old exited ones.

use super::DockerRuntime;
use super::end::{self, EndError};
use super::labels::{self, BACKEND, Owner};
use crate::disk::data_dir::{GUARD_LOG, UNARCHIVED, has_guard};
use crate::runtime::permit;
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum as State};
use bollard::query_parameters::ListContainersOptionsBuilder;
use futures::stream::{self, StreamExt};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::{info, warn};

/// The number of exited containers that are kept for their output.
pub const ENDED_MAX: usize = 100;
/// The longest that an exited container is kept for its output to be archived, which a full disk can block.
const ARCHIVE_WAIT_MAX: Duration = Duration::from_secs(600);
pub(super) const INTERVAL: Duration = Duration::from_secs(10);
const LIST_MAX: Duration = Duration::from_secs(30);
const CONCURRENCY_MAX: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq)]
struct OwnContainer {
    id: String,
    backend: String,
    dir: Option<PathBuf>,
    /// The creation time, in Unix seconds.
    created: i64,
    /// The mtime of the backend's directory, or `None` if that is gone. It stands for the time at which the
    /// controllers acknowledged the backend's end.
    settled: Option<SystemTime>,
    state: State,
    /// A task of this drone supervises the container.
    watched: bool,
    /// A guard, possibly an earlier drone's, holds the container's lock.
    guarded: bool,
    awaits_archive: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PruneAction {
    /// Kill a container that has no guard to enforce its deadline.
    End,
    /// Remove a container that exited long ago, or that exceeds [`ENDED_MAX`].
    Remove,
}

/// Selects the unguarded containers to kill, and the exited ones to remove: the oldest beyond `ended_max`,
/// and any that ended before `ended_since`.
fn plan(
    seen: &[OwnContainer],
    ended_max: usize,
    ended_since: Option<SystemTime>,
) -> Vec<(&OwnContainer, PruneAction)> {
    let ours = seen.iter().filter(|container| !container.watched && !container.guarded);
    let (mut ended, alive): (Vec<&OwnContainer>, Vec<&OwnContainer>) =
        ours.partition(|container| matches!(container.state, State::EXITED | State::DEAD));
    ended.retain(|container| !container.awaits_archive);
    ended.sort_by_key(|container| container.created);
    let surplus = ended.len().saturating_sub(ended_max);
    let is_old = |container: &OwnContainer| {
        ended_since.is_some_and(|since| container.settled.is_none_or(|at| at < since))
    };
    let end = alive.into_iter().map(|container| (container, PruneAction::End));
    let remove = ended.into_iter().enumerate().filter(|(at, container)| *at < surplus || is_old(container));
    end.chain(remove.map(|(_, container)| (container, PruneAction::Remove))).collect()
}

async fn list_own(runtime: &DockerRuntime) -> Result<Vec<ContainerSummary>, EndError> {
    let options = ListContainersOptionsBuilder::new().all(true).filters(&runtime.owner.filter()).build();
    let docker = runtime.engine.reached().await;
    let list = timeout(LIST_MAX, docker.list_containers(Some(options)));
    Ok(list.await.map_err(|_| EndError::TooLong)??)
}

/// Kills unguarded containers and removes old ones. After an error, an unguarded container may be left.
pub(super) async fn sweep(runtime: &DockerRuntime) -> Result<(), EndError> {
    let watched_before = runtime.watched();
    let list = list_own(runtime).await?;
    if runtime.config.prune_after.is_some() {
        runtime.used_images.lock().extend(list.iter().filter_map(|container| container.image_id.clone()));
    }
    // A backend's supervising task may start or end during `list_own`, so read the supervised backends both
    // before and after it. Their containers are skipped until the next sweep.
    let watched_after = runtime.watched();
    let mut seen = describe_all(runtime, list).await?;
    for container in &mut seen {
        let backend = &container.backend;
        container.watched = watched_before.contains(backend) || watched_after.contains(backend);
    }
    if !runtime.engine.is_docker().await {
        let dirs: Vec<PathBuf> = seen.iter().filter_map(|container| container.dir.clone()).collect();
        spawn_blocking(move || {
            for dir in dirs {
                if let Err(e) = permit::forbid_copying(&dir) {
                    warn!(dir = %dir.display(), "cannot prevent a container restart: {e}");
                }
            }
        })
        .await?;
    }
    let ended_since = runtime.config.prune_after.and_then(|age| SystemTime::now().checked_sub(age));
    // Collect the futures before streaming them, or the compiler cannot prove that they are `Send`.
    let ends: Vec<_> = plan(&seen, ENDED_MAX, ended_since)
        .into_iter()
        .map(|(container, action)| carry_out(runtime, container, action))
        .collect();
    let done: Vec<Result<(), EndError>> =
        stream::iter(ends).buffer_unordered(CONCURRENCY_MAX).collect().await;
    done.into_iter().collect()
}

async fn carry_out(
    runtime: &DockerRuntime,
    container: &OwnContainer,
    action: PruneAction,
) -> Result<(), EndError> {
    let engine = &runtime.engine;
    let backend = &container.backend;
    let id = &container.id;
    let done = match action {
        PruneAction::End => {
            warn!(backend, container = id, state = %container.state, "it has no guard: ending it");
            let permit = container.dir.as_deref().map(permit::path);
            end::end_and_remove(engine, id, permit.as_deref()).await
        }
        PruneAction::Remove => {
            info!(backend, container = id, "removing an exited container");
            end::remove(engine, id).await
        }
    };
    if let Err(e) = &done {
        warn!(backend, container = id, "cannot remove the container: {e}");
    }
    done
}

/// Kills and removes every container of `backend`, whose guard has exited.
pub(super) async fn end_backend(runtime: &DockerRuntime, backend: &str) -> Result<(), EndError> {
    let list = list_own(runtime).await?;
    // This data directory may be a copy of another drone's. Spare a container whose guard is alive and holds
    // its lock in that other directory.
    let own_dir = runtime.dirs.path().join(backend);
    let is_left = |seen: &OwnContainer| {
        seen.backend == backend && (!seen.guarded || seen.dir.as_ref() == Some(&own_dir))
    };
    for container in describe_all(runtime, list).await?.into_iter().filter(is_left) {
        let permit = container.dir.as_deref().map(permit::path);
        end::end_and_remove(&runtime.engine, &container.id, permit.as_deref()).await?;
    }
    Ok(())
}

/// Describes this drone's containers in `list`. Reads their directories on a thread, as the disk may hang.
async fn describe_all(
    runtime: &DockerRuntime,
    list: Vec<ContainerSummary>,
) -> Result<Vec<OwnContainer>, EndError> {
    let owner = runtime.owner.clone();
    let look = move || list.into_iter().filter_map(|summary| see(&owner, summary)).collect();
    Ok(spawn_blocking(look).await?)
}

fn see(owner: &Owner, summary: ContainerSummary) -> Option<OwnContainer> {
    let labels = summary.labels.unwrap_or_default();
    if !owner.owns(&labels) {
        return None;
    }
    let dir = labels::dir(&labels);
    let settled = dir.as_deref().and_then(|dir| dir.metadata().ok()?.modified().ok());
    let is_recent = settled.is_some_and(|at| at.elapsed().is_ok_and(|age| age < ARCHIVE_WAIT_MAX));
    Some(OwnContainer {
        id: summary.id?,
        backend: labels.get(BACKEND)?.clone(),
        guarded: dir.as_deref().is_some_and(|dir| has_guard(&dir.join(GUARD_LOG))),
        awaits_archive: is_recent && dir.as_deref().is_some_and(|dir| dir.join(UNARCHIVED).exists()),
        settled,
        dir,
        created: summary.created.unwrap_or_default(),
        // Treat an unknown state as still running.
        state: summary.state.unwrap_or(State::EMPTY),
        watched: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(id: &str, created: i64, state: State) -> OwnContainer {
        let backend = format!("ba-{id}");
        let settled = Some(SystemTime::UNIX_EPOCH + Duration::from_secs(100 + created.unsigned_abs()));
        OwnContainer {
            id: id.to_owned(),
            backend,
            dir: None,
            created,
            settled,
            state,
            watched: false,
            guarded: false,
            awaits_archive: false,
        }
    }

    #[test]
    fn what_nobody_holds_is_ended_and_of_the_ended_the_oldest_go() {
        let all = [
            seen("newest", 9, State::EXITED),
            seen("oldest", 1, State::EXITED),
            seen("older", 2, State::DEAD),
            seen("running", 3, State::RUNNING),
            seen("paused", 3, State::PAUSED),
            seen("never-started", 3, State::CREATED),
            seen("odd", 3, State::EMPTY),
            OwnContainer { watched: true, ..seen("watched", 0, State::RUNNING) },
            OwnContainer { watched: true, ..seen("just-ended", 0, State::EXITED) },
            OwnContainer { awaits_archive: true, ..seen("unarchived", 0, State::EXITED) },
            OwnContainer { guarded: true, ..seen("of-an-earlier-drone", 0, State::RUNNING) },
        ];
        let planned: Vec<(&str, PruneAction)> =
            plan(&all, 1, None).iter().map(|(c, action)| (c.id.as_str(), *action)).collect();
        let expected = [
            ("running", PruneAction::End),
            ("paused", PruneAction::End),
            ("never-started", PruneAction::End),
            ("odd", PruneAction::End),
            ("oldest", PruneAction::Remove),
            ("older", PruneAction::Remove),
        ];
        assert_eq!(planned, expected);
        assert!(plan(&all[..3], 3, None).is_empty());
        let since = |seconds| Some(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
        assert!(plan(&all[..3], 3, since(101)).is_empty());
        let old: Vec<&str> = plan(&all[..3], 3, since(103)).iter().map(|(c, _)| c.id.as_str()).collect();
        assert_eq!(old, ["oldest", "older"]);
    }
}
