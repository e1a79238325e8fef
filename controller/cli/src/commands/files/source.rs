//! The source store of a backup or a move: choosing it, and finding its keys and their last saves.

use super::store::{self, Access};
use crate::common::format::{clean, count};
use crate::common::{CliError, failed, usage};
use futures::TryStreamExt;
use holdfast_api::code::is_code_key;
use holdfast_api::files::{FilesInfo, FilesStoreInfo, Save, SaveId};
use holdfast_api::files_copies::KeyHead;
use holdfast_api::files_record::CLUSTER_STORE;
use holdfast_client::Client;
use holdfast_files::{FilesError, KeyStore, Source, Store};
use std::collections::{BTreeMap, BTreeSet};

/// Limit on retries with a later save, after the source has garbage-collected the save being copied.
const RETARGETS_MAX: usize = 10;
const OBJECTS_AT_ONCE: usize = 4;

pub(super) fn verified(store: &Store) -> Source<'_> {
    Source { store, is_verified: true, objects_at_once: OBJECTS_AT_ONCE }
}

#[derive(Debug, Clone)]
pub(super) struct SourceKey {
    pub(super) namespace: String,
    pub(super) name: String,
    /// The key's last save according to the cluster's record.
    pub(super) known: Option<Save>,
    /// Whether the cluster has a record of the key. After a restore, a key may exist only in the store.
    pub(super) has_record: bool,
    pub(super) named: Vec<SaveId>,
}

impl SourceKey {
    fn new(namespace: String, name: String) -> Self {
        Self { namespace, name, known: None, has_record: false, named: Vec::new() }
    }

    pub(super) fn without_record(files: &KeyStore) -> Self {
        let (namespace, name) = files.names();
        Self::new(namespace.to_owned(), name.to_owned())
    }

    pub(super) fn files_in(&self, store: &Store) -> KeyStore {
        store.key(&self.namespace, &self.name)
    }
}

/// Formats the number of keys, as in `2 keys` or `2 keys and the code of 1 template`.
pub(super) fn counted(keys: &[SourceKey]) -> String {
    let templates = keys.iter().filter(|key| is_code_key(&key.namespace, &key.name)).count() as u64;
    let others = count(keys.len() as u64 - templates, "key");
    if templates == 0 { others } else { format!("{others} and the code of {}", count(templates, "template")) }
}

pub(super) struct SourceStore<'a> {
    client: &'a Client,
    pub(super) store: Store,
    pub(super) cluster_id: String,
    pub(super) epoch: u64,
}

impl<'a> SourceStore<'a> {
    /// Opens the store `info` if the cluster lists itself as the owner. Does not check that in the store.
    pub(super) async fn on_record(
        client: &'a Client,
        access: Access<'_>,
        info: &FilesStoreInfo,
    ) -> Result<Self, CliError> {
        let (Some(cluster_id), Some(epoch)) = (client.get_cluster().await?.cluster_id, info.epoch) else {
            let url = clean(&info.url);
            return Err(failed!("this cluster does not own {url}; see `holdfast files take-over`"));
        };
        let store = store::open(&info.url, access)?;
        Ok(Self { client, store, cluster_id, epoch })
    }

    /// Lists the store's keys, with or without a record, except keys whose record names another store.
    pub(super) async fn keys(&self, records: &[FilesInfo]) -> Result<Vec<SourceKey>, CliError> {
        if self.store.url() == CLUSTER_STORE {
            let heads: Vec<KeyHead> = self.client.list_files_heads(None).try_collect().await?;
            return Ok(merged(CLUSTER_STORE, records, heads));
        }
        let known = records.iter().map(|record| self.store.key(&record.namespace, &record.name));
        let others = self.store.other_keys(known).await?;
        let mut keys = merged(self.store.url(), records, Vec::new());
        keys.extend(others.iter().map(SourceKey::without_record));
        Ok(keys)
    }

    /// Returns the save from which the key would start. That may be later than the save in the cluster's
    /// record, if another cluster owned this external store before and saved the key there.
    pub(super) async fn last_save(&self, key: &SourceKey) -> Result<Option<Save>, CliError> {
        let known = key.known.map(|save| save.id);
        if self.store.url() == CLUSTER_STORE || known.is_some_and(|id| id.generation.epoch == self.epoch) {
            return Ok(key.known);
        }
        let files = key.files_in(&self.store);
        if !key.has_record {
            return Ok(files.largest().await?);
        }
        // Look for a later save left by the store's previous owner. Ignore saves written under this cluster's
        // ownership: if the cluster has no record of one, it was never committed.
        let inherited = files.save_ids().await?.into_iter().find(|id| id.generation.epoch < self.epoch);
        match inherited.filter(|id| Some(*id) > known) {
            Some(id) => Ok(Some(files.read_save(id).await?)),
            None => Ok(key.known),
        }
    }

    /// Calls `copy` with `save`, and retries with the key's latest save if that one is gone.
    pub(super) async fn with_latest<T, F: Future<Output = Result<T, FilesError>>>(
        &self,
        key: &SourceKey,
        mut save: Save,
        copy: impl Fn(Save) -> F,
    ) -> Result<T, CliError> {
        let source = key.files_in(&self.store);
        let mut retargets = 0;
        loop {
            let copied = tokio::select! {
                copied = copy(save) => copied,
                never = source.hold(save.id) => match never {},
            };
            match copied {
                Err(damage @ FilesError::Damaged(_)) if retargets < RETARGETS_MAX => {
                    save = self.later_head(key, save).await.ok_or(damage)?;
                    retargets += 1;
                }
                completed => return Ok(completed?),
            }
        }
    }

    async fn later_head(&self, key: &SourceKey, than: Save) -> Option<Save> {
        let record = self.client.files(&key.name, &key.namespace).await.ok()?;
        record.head.filter(|head| record.store == self.store.url() && head.id > than.id)
    }
}

/// Merges `records` with `heads`, the last saves in the store at `url`. Omits keys recorded in another store.
fn merged(url: &str, records: &[FilesInfo], heads: Vec<KeyHead>) -> Vec<SourceKey> {
    let mut found = BTreeMap::new();
    let mut elsewhere = BTreeSet::new();
    for record in records {
        let names = (record.namespace.clone(), record.name.clone());
        if record.store == url {
            let named = record.checkpoints.values().map(|save| save.id).collect();
            let key = SourceKey::new(record.namespace.clone(), record.name.clone());
            found.insert(names, SourceKey { known: record.head, has_record: true, named, ..key });
        } else {
            elsewhere.insert(names);
        }
    }
    for KeyHead { namespace, name, head } in heads {
        let names = (namespace.clone(), name.clone());
        if !elsewhere.contains(&names) {
            let key = found.entry(names).or_insert_with(|| SourceKey::new(namespace, name));
            key.known = [key.known, head].into_iter().flatten().max_by_key(|save| save.id);
        }
    }
    found.into_values().collect()
}

/// Chooses the store to copy from: `named` if given, or else the only store besides `target` that has keys.
/// If none has keys, chooses the only one that drones use.
pub(super) fn choose<'a>(
    stores: &'a [FilesStoreInfo],
    named: Option<&str>,
    target: &str,
) -> Result<&'a FilesStoreInfo, CliError> {
    if named == Some(target) {
        return Err(usage!("{target} is both the source and the target"));
    }
    let rank = |store: &FilesStoreInfo| match (store.keys, store.drones) {
        (0, 0) => 0,
        (0, _) => 1,
        _ => 2,
    };
    let mut candidates: Vec<&FilesStoreInfo> = stores
        .iter()
        .filter(|store| store.url != target && named.is_none_or(|url| store.url == url))
        .collect();
    let best = candidates.iter().copied().map(rank).max();
    candidates.retain(|store| Some(rank(store)) == best);
    match (candidates.as_slice(), named) {
        ([only], _) => Ok(*only),
        ([], Some(url)) => Err(failed!("{url} is not one of this cluster's stores")),
        ([], None) => Err(failed!("this cluster has no store for files besides {target}")),
        (several, _) => {
            let urls: Vec<String> = several.iter().map(|store| clean(&store.url)).collect();
            Err(usage!("name the store with --files-store: one of {}", urls.join(", ")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    fn store(url: &str, keys: u64, drones: u64) -> FilesStoreInfo {
        from_value(json!({"url": url, "keys": keys, "drones": drones, "bytes": 0})).unwrap()
    }

    #[test]
    fn the_source_is_the_only_other_store_with_keys_or_else_with_drones() {
        let chosen = |stores: &[FilesStoreInfo], named: Option<&str>| {
            choose(stores, named, "t").map_or_else(|error| error.to_string(), |store| store.url.clone())
        };
        assert_eq!(chosen(&[store("a", 0, 2), store("b", 1, 0), store("t", 1, 1)], None), "b");
        assert_eq!(chosen(&[store("a", 0, 0), store("b", 0, 1)], None), "b");
        let two = [store("a", 1, 0), store("b", 1, 1)];
        assert!(chosen(&two, None).ends_with("one of a, b"));
        assert_eq!(chosen(&two, Some("a")), "a");
        assert!(chosen(&two, Some("c")).contains("not one of"));
        assert!(chosen(&two, Some("t")).contains("both"));
        assert!(chosen(&[store("t", 1, 1)], None).contains("no store"));
    }

    #[test]
    fn heads_add_later_saves_and_keys_without_a_record_but_none_of_another_store() {
        let row = |name: &str, store: &str, id: &str| {
            let head = json!({"id": id, "kind": "end", "as_of_ms": 1, "bytes": 1, "files": 1});
            json!({"name": name, "namespace": "", "store": store, "state": "saved", "head": head})
        };
        let records: Vec<FilesInfo> =
            from_value(json!([row("a", "s", "1-1-1"), row("b", "t", "2-1-1")])).unwrap();
        let heads =
            from_value(json!([row("a", "", "1-2-1"), row("b", "", "1-1-1"), row("c", "", "1-3-1")])).unwrap();
        let described = |key: SourceKey| format!("{} {} {}", key.name, key.known.unwrap().id, key.has_record);
        let keys: Vec<String> = merged("s", &records, heads).into_iter().map(described).collect();
        assert_eq!(keys, ["a 1-2-1 true", "c 1-3-1 false"]);
    }
}
