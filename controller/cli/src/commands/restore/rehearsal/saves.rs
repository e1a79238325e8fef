//! Reads the saves that a restored cluster would start from, in the backup and in external stores.

use super::fate::{KeyFindings, RehearsedKey, judge, with_files};
use super::verdict::RehearsalVerdict;
use crate::commands::restore::this_machine::ThisMachine;
use crate::common::format::{clean, count};
use crate::common::stores::or_damage;
use crate::common::{CliError, progress};
use crate::machine::layout::DRONE_ENV;
use crate::machine::variables::variables;
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_api::code::is_code_key;
use holdfast_api::files::{Save, SaveKind};
use holdfast_api::files_record::{CLUSTER_STORE, is_temporary};
use holdfast_files::{Backup, FilesError, KeyStore, Store};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::BufReader;
use std::path::Path;

const KEYS_AT_ONCE: usize = 8;

#[derive(Default)]
struct RecordedSaves {
    head: Option<Save>,
    checkpoints: Vec<Save>,
}

/// The keys of one store, by namespace and name.
type RecordedKeys = BTreeMap<(String, String), RecordedSaves>;

fn names(files: &KeyStore) -> (String, String) {
    let (namespace, name) = files.names();
    (namespace.to_owned(), name.to_owned())
}

/// Reads the keys recorded in the backup file `state`, grouped by store URL.
fn recorded(state: &Path) -> Result<BTreeMap<String, RecordedKeys>, CliError> {
    let file =
        File::open(state).map_err(|error| CliError::io(format!("reading {}", state.display()), error))?;
    let mut stores = BTreeMap::<String, RecordedKeys>::new();
    holdfast_backup::each_files_record(BufReader::new(file), |key, record| {
        if record.head.is_some() {
            let mut checkpoints = record.checkpoints.saves;
            checkpoints.retain(|checkpoint, save| !is_temporary(key.namespace, checkpoint, save));
            let checkpoints = checkpoints.into_values().collect();
            let saves = RecordedSaves { head: record.head, checkpoints };
            let key = (key.namespace.to_owned(), key.name.to_owned());
            stores.entry(record.store).or_default().insert(key, saves);
        }
    })
    .map_err(|error| CliError::Failed(error.to_string()))?;
    Ok(stores)
}

pub(super) async fn check(
    here: &ThisMachine,
    state: &Path,
    backup: Option<Store>,
    verdict: &mut RehearsalVerdict,
) -> Result<(), CliError> {
    let mut stores = recorded(state)?;
    let mut built_in = stores.remove(CLUSTER_STORE).unwrap_or_default();
    let drone = here.layout.read(DRONE_ENV)?.map(|text| variables(&text));
    let offered = drone.as_ref().and_then(|settings| settings.get("HOLDFAST_FILES_STORE"));
    let offered = offered.and_then(|url| Store::open_with(url, drone.clone().unwrap_or_default()).ok());
    // Always check the store that drones use, since the backup may predate the first save there.
    if let Some(store) = &offered {
        stores.entry(store.url().to_owned()).or_default();
    }
    match backup.map(Store::with_retry_budget) {
        Some(store) if offered.is_none() || !built_in.is_empty() => {
            verdict.backup = Some(store.url().to_owned());
            if let Err(error) = check_backup(&store, built_in, &stores, verdict).await {
                verdict.problems.push(format!("the backup {} cannot be read: {error}", store.url()));
            }
        }
        _ => {
            built_in.retain(|_, saves| with_files(saves.head).is_some());
            if !built_in.is_empty() {
                verdict.problems.push("the built-in store has no backup; name one with --from".to_owned());
            }
            verdict.keys.extend(built_in.iter().map(|(key, saves)| judge(nothing_found(key, saves), None)));
        }
    }
    for (url, keys) in stores {
        let url = clean(&url);
        let Some(settings) = drone.clone() else {
            verdict.unchecked.push(format!("{url}, because only a drone's machine has its credentials"));
            continue;
        };
        let read = async { read_store(&Store::open_with(&url, settings)?.with_retry_budget(), keys).await };
        match read.await {
            Ok(keys) => verdict.keys.extend(keys),
            Err(error) => verdict.problems.push(format!("the store {url} cannot be read: {error}")),
        }
    }
    Ok(())
}

async fn check_backup(
    store: &Store,
    mut keys: RecordedKeys,
    other_stores: &BTreeMap<String, RecordedKeys>,
    verdict: &mut RehearsalVerdict,
) -> Result<(), FilesError> {
    let backup = Backup::open(store).await?;
    for key in progress::until("listing the backup", backup.keys()).await?.iter().map(names) {
        if !other_stores.values().any(|others| others.contains_key(&key)) {
            keys.entry(key).or_default();
        }
    }
    let last_run = backup.generations().pop();
    verdict.backup_made_at_ms = last_run.as_ref().map(|run| run.made_at_ms);
    if let Some(run) = last_run.filter(|run| run.failed_keys > 0) {
        verdict.problems.push(format!("the last backup has failed for {}", count(run.failed_keys, "key")));
    }
    let read = read_keys(store, Some(&backup), &keys, verdict.backup_made_at_ms).await?;
    let (suspects, good): (Vec<_>, Vec<_>) = read.into_iter().partition(|key| key.faulty);
    verdict.keys.extend(good);

    // Recheck the faulty keys, since a concurrent backup run may have replaced their saves.
    let suspects = BTreeSet::from_iter(suspects.into_iter().map(|key| (key.found.namespace, key.found.name)));
    keys.retain(|key, _| suspects.contains(key));
    if !keys.is_empty() {
        let backup = Backup::open(store).await?;
        let read = read_keys(store, Some(&backup), &keys, verdict.backup_made_at_ms).await?;
        verdict.keys.extend(read);
    }
    Ok(())
}

async fn read_store(store: &Store, mut keys: RecordedKeys) -> Result<Vec<RehearsedKey>, FilesError> {
    if store.claims().await?.is_empty() {
        let problem = FilesError::Store("it is empty, or not mounted".to_owned());
        return if keys.is_empty() { Ok(Vec::new()) } else { Err(problem) };
    }
    let others = store.other_keys(keys.keys().map(|(namespace, name)| store.key(namespace, name))).await?;
    keys.extend(others.iter().map(|files| (names(files), RecordedSaves::default())));
    read_keys(store, None, &keys, None).await
}

/// Reads and classifies `keys`. If `store` is a backup, `backup` is its index.
async fn read_keys(
    store: &Store,
    backup: Option<&Backup>,
    keys: &RecordedKeys,
    last_run_ms: Option<u64>,
) -> Result<Vec<RehearsedKey>, FilesError> {
    let bar = progress::keys("reading", keys.len() as u64);
    let reads = keys.iter().map(|(key, saves)| read_key(store, backup, key, saves));
    let found = stream::iter(reads).buffer_unordered(KEYS_AT_ONCE).inspect_ok(|_| bar.inc(1));
    found.map_ok(|found| judge(found, last_run_ms)).try_collect().await
}

fn nothing_found((namespace, name): &(String, String), recorded: &RecordedSaves) -> KeyFindings {
    KeyFindings {
        namespace: namespace.clone(),
        name: name.clone(),
        known: recorded.head,
        ..KeyFindings::default()
    }
}

async fn read_key(
    store: &Store,
    backup: Option<&Backup>,
    key: &(String, String),
    recorded: &RecordedSaves,
) -> Result<KeyFindings, FilesError> {
    let files = store.key(&key.0, &key.1);
    let mut found = nothing_found(key, recorded);
    // List the saves that a restore would try: every save in a backup, but only the last one in a live store.
    let candidates = match backup {
        Some(backup) => {
            let kept = backup.saves(&files).await?;
            found.damage = kept.unreadable.as_ref().map(|(_, why)| why.clone());
            kept.newest_first()
        }
        None => match or_damage(files.largest().await)? {
            Ok(largest) => {
                Vec::from_iter(largest.into_iter().chain(recorded.head).max_by_key(|save| save.id))
            }
            Err(why) => {
                found.damage = Some(why);
                Vec::new()
            }
        },
    };
    for save in candidates {
        // Do not verify a save that marks a deletion: the files count as deleted even if it is damaged.
        if save.kind != SaveKind::Delete
            && let Some(why) = files.damage_in([save.id].into()).await?.remove(&save.id)
        {
            found.damage.get_or_insert(why);
            continue;
        }
        found.save = Some(save);
        break;
    }
    // Verify the checkpoints, except a deleted key's. Always verify template code: a restore can revive it.
    if found.save.is_none_or(|save| save.kind != SaveKind::Delete) || is_code_key(&key.0, &key.1) {
        let unread = recorded.checkpoints.iter().filter(|save| Some(**save) != found.save);
        let damage = files.damage_in(unread.map(|save| save.id).collect()).await?;
        let lost = recorded.checkpoints.iter().filter(|save| damage.contains_key(&save.id));
        found.lost_checkpoints = lost.copied().collect();
    }
    Ok(found)
}
