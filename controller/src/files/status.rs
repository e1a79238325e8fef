//! Computes the status of keys' files and their stores, for listings, health checks and metrics.

use holdfast_api::KeyConfig;
use holdfast_api::files::{FilesInfo, FilesLoss, FilesState, FilesStoreInfo, FilesVersion};
use holdfast_api::files_record::{
    FilesRecord, HomeState, SaveProblemKind, WATCHED_ENTRIES_MIN, is_cluster_store,
};
use holdfast_keys::{KeyHolder, KeyReads};
use holdfast_state::backends::{BackendReads, DroneReads, DroneRecord, DroneRows};
use holdfast_state::entry::Refusal;
use holdfast_state::files::{CopyReads, FILES_AWAITED_MAX, FileReads, UndoReads};
use holdfast_state::starts::{NeedReads, StartFilesReads, Wanted};
use holdfast_state::templates::{KeyVersionReads, VersionPeriod};
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::DroneId;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of keys with open files that a health check or a metrics scrape reads. Also caps the count
/// of keys with unsaved files on each drone.
const COUNTED_MAX: usize = 50_000;
/// Advice for a drone that is short of inotify watches.
pub const RAISE_WATCHES: &str = "raise the sysctls fs.inotify.max_user_watches and fs.inotify.max_user_instances on its machine, and reload the drone";

/// Returns the fencing token of the key's holder. For a free key, returns the token reserved for restoring
/// its files to an earlier save, if such a restore is pending.
pub fn held_by<R: ReadState>(
    view: &View<R>,
    key: &KeyConfig,
    now_ms: u64,
) -> Result<Option<u64>, StateError> {
    match view.held_key(key, now_ms)? {
        Some(held) => Ok(Some(held.token.0)),
        None => view.restoring_token(key, now_ms),
    }
}

/// Returns the state of the drone where the key's files were last opened. Returns `None` if the backend that
/// opened them still holds the key.
fn ended_at<R: ReadState>(
    view: &View<R>,
    key: &KeyConfig,
    record: &FilesRecord,
    now_ms: u64,
) -> Result<Option<HomeState>, StateError> {
    if held_by(view, key, now_ms)? == Some(record.generation.token) {
        return Ok(None);
    }
    let own_ttl_ms = view.last_backend(key)?.and_then(|(_, last)| last.ttl_ms);
    let ttl_ms = own_ttl_ms.or(view.cluster()?.map(|cluster| cluster.lease.expiry_ms));
    view.home_state(record, ttl_ms.unwrap_or(0), now_ms).map(Some)
}

pub fn info<R: ReadState>(
    view: &View<R>,
    key: KeyConfig,
    record: FilesRecord,
    now_ms: u64,
) -> Result<FilesInfo, StateError> {
    let state = match record.is_open.then(|| ended_at(view, &key, &record, now_ms)).transpose()? {
        None if record.is_deleted() => FilesState::Deleted,
        None => FilesState::Saved,
        Some(None) => FilesState::Running,
        Some(Some(HomeState::Gone | HomeState::Declared)) => FilesState::Lost,
        Some(_) if record.has_save_problem(SaveProblemKind::Missing) => FilesState::Lost,
        Some(_) if record.save_problem.is_some() => FilesState::Unsaved,
        Some(_) => FilesState::Saving,
    };
    let note = if state == FilesState::Running { inotify_warning(view, &record)? } else { None };
    let problem = match record.save_problem {
        _ if view.owned_files_store(&record.store)?.is_none() => Some(not_owned(&record.store)),
        Some(save_problem) => Some(save_problem.message),
        None if state == FilesState::Lost => Some(
            "the drone that has the working copy is lost; the next start continues from the last save, unless `on_loss` is `wait`"
                .to_owned(),
        ),
        None => record.is_damaged.then(|| {
            "an object of the last save is missing or corrupt; see `holdfast files history` for earlier saves".to_owned()
        }),
    };
    let loss =
        record.loss.map(|it| FilesLoss { at_ms: it.at_ms, drone: it.drone, resumed_from: it.resumed_from });
    // Also consider the save found when this cluster took ownership of the store, as after a restore.
    // `record` shows that save only after the key's next start.
    let required = view.required_save(&key)?.and_then(|required| required.save);
    let adopted = if is_cluster_store(&record.store) { required } else { None };
    let head = [adopted, record.head].into_iter().flatten().max_by_key(|save| save.id);
    let periods = view.key_versions(&key)?.unwrap_or_default().periods.into_iter();
    let versions = periods.map(|VersionPeriod { from, version, has_served, .. }| FilesVersion {
        epoch: from.epoch,
        token: from.token,
        version,
        served: has_served,
    });
    let KeyConfig { name, namespace, .. } = key;
    let drone = record.home.map(|home| home.drone);
    let checkpoints = record.checkpoints.saves;
    Ok(FilesInfo {
        name,
        namespace,
        store: record.store,
        state,
        drone,
        head,
        problem,
        loss,
        note,
        checkpoints,
        template: record.checkpoints.template,
        versions: versions.collect(),
    })
}

/// Warns if a key has so many files that its saves need inotify watches, and its drone is short of them.
fn inotify_warning<R: ReadState>(view: &View<R>, record: &FilesRecord) -> Result<Option<String>, StateError> {
    let is_large = record.head.is_some_and(|head| head.files >= WATCHED_ENTRIES_MIN);
    let home = match &record.home {
        Some(home) if is_large => home,
        _ => return Ok(None),
    };
    let lacks_watches = view.home_drone(home)?.is_some_and(|(_, drone)| {
        drone.scheduling().condition.files.as_ref().is_some_and(|files| files.lacks_watches)
    });
    Ok(lacks_watches.then(|| {
        format!(
            "drone {} is short of inotify watches, so each save may scan the whole directory while the backend is stopped; \
             {RAISE_WATCHES}",
            home.drone
        )
    }))
}

pub fn not_owned(store: &str) -> String {
    format!("this cluster does not own the store {store}; see `holdfast files take-over`")
}

pub fn unclaimed_message(store: &str) -> String {
    format!(
        "no drone has opened the store {store} yet; try again, or see `holdfast cluster status` if this lasts"
    )
}

/// Returns why the key cannot start now because of its files, if so. Assumes its last backend's settings.
pub fn why_unavailable<R: ReadState>(
    view: &View<R>,
    key: &KeyConfig,
    now_ms: u64,
) -> Result<Option<Refusal>, StateError> {
    let (Some(record), Some(demand)) = (view.files(key)?, view.demand()?) else { return Ok(None) };
    let Some((_, last)) = view.last_backend(key)? else { return view.undo_refusal(key, now_ms) };
    let Some((workload, files)) = last.start.and_then(|start| Some((start.workload, start.files?))) else {
        return Ok(None);
    };
    let home = record.home.map(|home| view.home_drone(&home)).transpose()?.flatten();
    let wanted = Wanted {
        cluster: &last.cluster,
        pool: home.as_ref().map_or("", |(_, drone)| &drone.pool),
        labels: &Default::default(),
        files: Some(&files),
        demand: &demand.with_own_ttl(last.ttl_ms),
    };
    view.add_files_need(key, &mut view.need(key, workload, None, 0)?, wanted, now_ms)
}

/// Calls `each` for the keys whose unsaved files have a save problem or are on a drone that is gone. Skips
/// drones that an operator has declared lost.
pub fn each_with_save_problem<R: ReadState>(
    view: &View<R>,
    now_ms: u64,
    mut each: impl FnMut(KeyConfig, FilesRecord) -> Result<(), StateError>,
) -> Result<(), StateError> {
    for (_, key) in view.unsaved_files(None, COUNTED_MAX)? {
        let Some(record) = view.files(&key)?.filter(|record| record.is_open) else { continue };
        let home = ended_at(view, &key, &record, now_ms)?;
        if home == Some(HomeState::Gone)
            || (record.save_problem.is_some() && home != Some(HomeState::Declared))
        {
            each(key, record)?;
        }
    }
    Ok(())
}

/// Returns true if the key's saves are failing, or it cannot start without the lost drone that has its files.
/// Other keys from [`each_with_save_problem`] need no operator, since they resume from their last save.
pub fn needs_operator<R: ReadState>(
    view: &View<R>,
    key: &KeyConfig,
    record: &FilesRecord,
    now_ms: u64,
) -> Result<bool, StateError> {
    Ok(record.save_problem.is_some() || why_unavailable(view, key, now_ms)?.is_some())
}

/// Counts the drone's keys that have unsaved files and are not running. Excludes keys whose files are lost,
/// so that a drain does not wait for them.
pub fn unsaved_on<R: ReadState>(
    view: &View<R>,
    (id, drone): (DroneId, &DroneRecord),
    now_ms: u64,
) -> Result<Option<u64>, StateError> {
    let Some(data_id) = &drone.data_id else { return Ok(None) };
    let mut count = 0;
    for (_, key) in
        view.unsaved_files(Some(data_id), COUNTED_MAX.saturating_add(drone.backend_count as usize))?
    {
        let holder = view.key(key.as_name())?.map(|held| held.holder);
        if !matches!(holder, Some(KeyHolder::Backend { drone_id, .. }) if drone_id == id)
            && let Some(record) = view.files(&key)?.filter(|record| record.is_open_at(data_id))
        {
            let is_gone = record.has_save_problem(SaveProblemKind::Missing)
                || view.home_state(&record, u64::MAX, now_ms)? == HomeState::Declared;
            count += u64::from(!is_gone);
        }
    }
    Ok((count > 0 || drone.scheduling().condition.files.is_some()).then_some(count))
}

/// Returns the drones that offer a store and have a recent heartbeat, with their ids.
pub fn store_drones<R: ReadState>(view: &View<R>, now_ms: u64) -> Result<DroneRows, StateError> {
    let mut found = Vec::new();
    let Some(demand) = view.demand()? else { return Ok(found) };
    view.each_recent_drone(now_ms.saturating_sub(demand.any_heartbeat_age_ms_max()), |id, drone| {
        // A drone restored from a backup has no session.
        let is_heard = !drone.session.id.is_empty() && !demand.is_silent(&drone, now_ms);
        if is_heard && drone.scheduling().condition.files.is_some() {
            found.push((id, drone));
        }
    })?;
    Ok(found)
}

/// Returns the data directory ids of `store`'s drones that are not declared lost. A new owner of the store
/// waits for their unsaved files. Returns fewer than [`FILES_AWAITED_MAX`], so a caller can add one more.
pub fn awaited_drones<R: ReadState>(view: &View<R>, store: &str) -> Result<BTreeSet<String>, StateError> {
    let mut drones = Vec::new();
    view.each_recent_drone(0, |_, drone| {
        if drone.scheduling().condition.files_store() == Some(store) && drones.len() < FILES_AWAITED_MAX - 1 {
            drones.push(drone);
        }
    })?;
    let mut found = BTreeSet::new();
    for drone in drones {
        if !view.is_declared_lost(&drone)? {
            found.extend(drone.data_id);
        }
    }
    Ok(found)
}

/// Lists, by URL, the stores that are on record or offered by one of `drones` (see [`store_drones`]).
pub fn stores<R: ReadState>(
    view: &View<R>,
    drones: &[(DroneId, DroneRecord)],
) -> Result<Vec<FilesStoreInfo>, StateError> {
    let unknown = |url: &str| FilesStoreInfo {
        url: url.to_owned(),
        epoch: None,
        drones: 0,
        keys: 0,
        bytes: 0,
        problem: None,
    };
    let mut found = BTreeMap::new();
    for (url, store) in view.files_stores()? {
        let epoch = view.owned_files_store(&url)?.map(|store| store.epoch);
        let info = FilesStoreInfo { epoch, keys: store.keys, bytes: store.bytes, ..unknown(&url) };
        found.insert(url, info);
    }
    for (_, drone) in drones {
        let Some(files) = &drone.scheduling().condition.files else { continue };
        let store = found.entry(files.store.clone()).or_insert_with(|| unknown(&files.store));
        store.drones += 1;
        if let Some(problem) = &files.problem {
            store.problem.get_or_insert_with(|| format!("drone {}: {problem}", drone.name));
        }
    }
    Ok(found.into_values().collect())
}
