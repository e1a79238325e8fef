//! Replies to a drone's queries about keys' files. A query names neither the drone nor its store, and no
//! reply shows another drone's data id, so a drone can act only as itself and in its own store.

use super::confirmed;
use super::status::{awaited_drones, held_by};
use crate::app::{APPLY_DEADLINE, App, Consistency};
use crate::blocking::read_state;
use crate::error::Failure;
use holdfast_api::backend::message;
use holdfast_api::files_record::{
    CLUSTER_STORE, CODE_NAMESPACE, FilesChange, FilesRecord, SaveKind, Sender, Verdict,
};
use holdfast_api::files_socket::{
    FilesFailure, FilesJob, FilesQuery, FilesReply, KEYS_PER_REPLY_MAX, KeyFiles, SmallSave,
};
use holdfast_api::time::{ClusterTime, WallTime};
use holdfast_api::{ApiErrorKind, KeyConfig};
use holdfast_keys::{KeyHolder, KeyReads};
use holdfast_raft_store::{Answer, ReadPoint};
use holdfast_state::backends::DroneReads;
use holdfast_state::entry::{FilesVerdict, Outcome};
use holdfast_state::files::{FileReads, FilesAction, FilesCommand, ReplicasCommand};
use holdfast_state::log::Command;
use holdfast_tables::StateError;
use holdfast_types::DroneId;
use rand::seq::SliceRandom;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Maximum candidate keys read for a drone's query. They are sampled randomly, so failing keys starve none.
const CHOICE_MAX: usize = 4096;
/// How long a drone's query to commit a small save waits for the replicas of the built-in store. Short, since
/// each drone may have only a limited number of queries pending.
const COPIES_DEADLINE: Duration = Duration::from_secs(2);
/// Limits the concurrent state scans of all drones' queries.
static SCANS: Semaphore = Semaphore::const_new(2);

#[derive(Clone)]
pub struct QueryingDrone {
    pub app: App,
    pub drone_id: DroneId,
    pub data_id: String,
    pub store: String,
    pub is_admin: bool,
    /// Whether the drone is running an administrator's job that needs this query (see [`calls_for`]).
    pub has_job: bool,
}

/// Returns true if a drone needs to send `query` to carry out the administrator's `job`.
pub fn calls_for(job: &FilesJob, query: &FilesQuery) -> bool {
    let (asked, token, kind) = match job {
        FilesJob::TakeOver {} => return matches!(query, FilesQuery::Own { .. }),
        FilesJob::Restore { key, token, .. } => (key, *token, SaveKind::Restore),
        FilesJob::Delete { key, token } => (key, *token, SaveKind::Delete),
        FilesJob::Look { .. }
        | FilesJob::Save { .. }
        | FilesJob::History { .. }
        | FilesJob::Fork { .. }
        | FilesJob::Rescue {} => {
            return false;
        }
    };
    matches!(query, FilesQuery::Change { key, change: FilesChange::Replace { save, .. }, .. }
        if key == asked && save.id.generation.token == token && save.kind == kind)
}

fn failed(error: impl Into<Failure>) -> FilesFailure {
    FilesFailure::Failed(error.into().message)
}

impl QueryingDrone {
    pub async fn reply(self, query: FilesQuery) -> Result<FilesReply, FilesFailure> {
        let mut verdict = Verdict::Done;
        let mut keys = Vec::new();
        match query {
            FilesQuery::Read { key } => {
                let point = self.app.read(Consistency::Linearizable).await.map_err(failed)?;
                let record = point.view.files(&key).map_err(failed)?.unwrap_or_default();
                keys.push(self.key_files(&point, key, record)?);
            }
            FilesQuery::Change { key, epoch, change } => {
                let key = KeyConfig { tag: String::new(), ..key };
                let record;
                (verdict, record) = match self.refusal(&key, epoch, &change).await? {
                    Some(refusal) => refusal,
                    None => self.change(&key, epoch, change).await?,
                };
                keys.push(self.key_files(&self.app.store.local(), key, record)?);
            }
            FilesQuery::Commit(mut small) => {
                small.key.tag.clear();
                let key = small.key.clone();
                let record;
                (verdict, record) = self.commit(*small).await?;
                keys.push(self.key_files(&self.app.store.local(), key, record)?);
            }
            FilesQuery::Unsaved {} => keys = self.scan(Self::unsaved).await?,
            FilesQuery::Collections {} => keys = self.scan(Self::collections).await?,
            FilesQuery::Own { epoch } => self.own(epoch).await?,
            FilesQuery::Listed { epoch } => {
                let listed = FilesAction::Listed { data_id: self.data_id.clone() };
                self.apply(self.propose(epoch, listed).await?.index).await?;
            }
        }
        self.with_store(verdict, keys).await.map_err(failed)
    }

    /// Records this cluster as the owner of the drone's file store. An `epoch` above 1 means that the store
    /// had an owner before, and is accepted only during an administrator's `holdfast files take-over`.
    async fn own(&self, epoch: u64) -> Result<(), FilesFailure> {
        let point = self.app.read(Consistency::Linearizable).await.map_err(failed)?;
        if point.view.owned_files_store(&self.store).map_err(failed)?.is_some_and(|it| it.epoch == epoch) {
            return Ok(());
        }
        if epoch > 1 && !self.has_job {
            let why = "only an administrator can take a store over; see `holdfast files take-over`";
            return Err(FilesFailure::Refused(why.to_owned()));
        }
        let awaited = if epoch > 1 { self.scan(Self::data_ids).await? } else { Vec::new() };
        self.apply(self.propose(epoch, FilesAction::Own { awaited }).await?.index).await
    }

    /// Checks whether this drone may make `change`. Returns `None` if so, or else the refusal to reply with.
    async fn refusal(
        &self,
        key: &KeyConfig,
        epoch: u64,
        change: &FilesChange,
    ) -> Result<Option<(Verdict, FilesRecord)>, FilesFailure> {
        // Refuse to open a key's files in a store that `holdfast files move` has replaced. A drone may
        // briefly keep using the old store.
        if matches!(change, FilesChange::Open { .. })
            && self.app.names.borrow().former_stores.contains(&self.store)
        {
            let why =
                "the cluster has moved away from this drone's --files-store; see `holdfast machines list`";
            return Err(FilesFailure::Refused(why.to_owned()));
        }
        // Refuse changes to a template's code, which is stored like a key's files. Otherwise, once the store
        // has a new owner, any drone could open the code and be recorded as having its working copy.
        if key.namespace == CODE_NAMESPACE
            && !matches!(change, FilesChange::Collected { .. } | FilesChange::Replace { .. })
        {
            return Err(FilesFailure::Refused("a drone cannot change a template's code".to_owned()));
        }
        if change.is_always_permitted() {
            return Ok(None);
        }
        let ReadPoint { view, .. } = self.app.read(Consistency::Linearizable).await.map_err(failed)?;
        let record = view.files(key).map_err(failed)?.filter(|it| it.store == self.store).unwrap_or_default();
        let store = view.owned_files_store(&self.store).map_err(failed)?;
        let Some(store) = store.filter(|store| store.epoch == epoch) else {
            return Ok(Some((Verdict::Changed, record)));
        };
        let holder = view.key(key.as_name()).map_err(failed)?.map(|held| held.holder);
        let sender = Sender {
            data_id: &self.data_id,
            holds_key: matches!(holder, Some(KeyHolder::Backend { drone_id, .. }) if drone_id == self.drone_id),
            may_bring_files: self.is_admin || store.awaited.contains(&self.data_id),
            has_job: self.has_job,
        };
        if change.is_permitted(&record, epoch, sender) {
            Ok(None)
        } else if change.is_permitted(&record, epoch, Sender { may_bring_files: true, ..sender }) {
            let why = "the take-over did not know this drone; run `holdfast files take-over` again to accept its files";
            Err(FilesFailure::Refused(why.to_owned()))
        } else {
            Ok(Some((Verdict::Fenced, record)))
        }
    }

    async fn with_store(&self, verdict: Verdict, mut keys: Vec<KeyFiles>) -> Result<FilesReply, Failure> {
        // Hide other drones' data ids, with which this drone could pose as the one that has a key's files.
        let homes = keys.iter_mut().filter_map(|it| it.record.home.as_mut());
        homes.filter(|home| home.data_id != self.data_id).for_each(|home| home.data_id.clear());
        let cluster_id = self.app.cluster().await?.cluster_id.clone();
        let ReadPoint { view, now_ms, .. } = self.app.store.local();
        let store = view.files_store(&self.store)?.unwrap_or_default();
        let is_owner = store.cluster_id == cluster_id;
        let leaders_time = view.wall_clock()?.leaders_time(ClusterTime::from_ms(now_ms));
        Ok(FilesReply {
            verdict,
            cluster_id,
            epoch: store.epoch,
            is_owner,
            is_settled: store.is_settled(now_ms),
            is_awaited: is_owner && store.awaited.contains(&self.data_id),
            wall_ms: leaders_time.unwrap_or_else(WallTime::now).wall_ms(),
            keys,
        })
    }

    fn key_files(
        &self,
        point: &ReadPoint,
        key: KeyConfig,
        record: FilesRecord,
    ) -> Result<KeyFiles, FilesFailure> {
        let record = if record.store == self.store {
            record
        } else if record.store.is_empty() || record.is_deleted() {
            FilesRecord::default()
        } else {
            return Err(FilesFailure::Refused(format!(
                "the key's files are in another store, {}",
                record.store
            )));
        };
        let held_by = held_by(&point.view, &key, point.now_ms).map_err(failed)?;
        Ok(KeyFiles { key: KeyConfig { tag: String::new(), ..key }, record, held_by })
    }

    async fn propose(&self, epoch: u64, action: FilesAction) -> Result<Answer, FilesFailure> {
        let proposed =
            confirmed::propose(&self.app, FilesCommand { store: self.store.clone(), epoch, action }).await;
        let failure = |failure: Failure| match failure.kind {
            ApiErrorKind::NotFound => FilesFailure::NotFound(failure.message),
            _ => failed(failure),
        };
        match proposed.map_err(failure)? {
            Answer { outcome: Outcome::Refused(refusal), .. } => {
                Err(FilesFailure::Refused(refusal.to_string()))
            }
            answer => Ok(answer),
        }
    }

    /// Waits until this replica has applied the entry at `index`.
    async fn apply(&self, index: u64) -> Result<(), FilesFailure> {
        self.app.store.wait_applied(index, APPLY_DEADLINE).await.map_err(failed)
    }

    async fn change(
        &self,
        key: &KeyConfig,
        epoch: u64,
        mut change: FilesChange,
    ) -> Result<(Verdict, FilesRecord), FilesFailure> {
        if let FilesChange::SaveProblem { message: text, .. } = &mut change {
            *text = message(text);
        }
        let opens = matches!(change, FilesChange::Open { .. });
        let drone = Some((self.drone_id, self.data_id.clone()));
        let answer = self.propose(epoch, FilesAction::Change { key: key.clone(), drone, change }).await?;
        let FilesVerdict(verdict, record) = answer.outcome.reply().map_err(failed)?;
        if let Some(loss) = record.loss.as_ref().filter(|loss| opens && loss.at_ms == answer.cluster_time_ms)
        {
            let save = loss.resumed_from.map_or_else(|| "none".to_owned(), |save| save.id.to_string());
            let namespace = &key.namespace;
            let key = &key.name;
            let lost = &loss.drone;
            tracing::warn!(
                namespace,
                key,
                lost,
                save,
                "resuming a key without its unsaved files: their drone is lost"
            );
        }
        // The caller reads the store's ownership epoch for its reply from the local state. If that may be
        // stale, first wait until this replica has applied the proposed change.
        let store = self.app.store.local().view.owned_files_store(&self.store).map_err(failed)?;
        if verdict != Verdict::Done || store.is_none_or(|store| store.epoch != epoch) {
            self.apply(answer.index).await?;
        }
        Ok((verdict, *record))
    }

    /// Stores a small save on the replicas and commits it. Returns [`Verdict::Wait`] on any problem, so that
    /// the drone falls back to a separate upload and commit, which report the cause.
    async fn commit(&self, small: SmallSave) -> Result<(Verdict, FilesRecord), FilesFailure> {
        let SmallSave { key, parent, save, manifest, .. } = small;
        let epoch = save.id.generation.epoch;
        let view = self.app.store.local().view;
        let record = view.files(&key).map_err(failed)?.unwrap_or_default();
        let store = view.owned_files_store(CLUSTER_STORE).map_err(failed)?;
        let is_expected = self.store == CLUSTER_STORE
            && store.is_some_and(|store| store.epoch == epoch)
            && record.store == CLUSTER_STORE
            && record.is_open_at(&self.data_id)
            && record.generation == save.id.generation
            && save.kind == SaveKind::Running;
        if !is_expected {
            return Ok((Verdict::Wait, record));
        }
        let storing = timeout(COPIES_DEADLINE, self.app.copies.complete(&key, save.id, manifest.into()));
        let Ok(Ok(copies)) = storing.await else { return Ok((Verdict::Wait, record)) };
        let drone = Some((self.drone_id, self.data_id.clone()));
        let action = FilesAction::Change { key, drone, change: FilesChange::Commit { parent, save } };
        let command = FilesCommand { store: self.store.clone(), epoch, action };
        let confirmed = Command::Copies(Box::new(ReplicasCommand::Confirmed { copies, command }));
        match self.app.propose(confirmed, None).await.map_err(failed)?.outcome.reply() {
            Ok(FilesVerdict(Verdict::Done, record)) => Ok((Verdict::Done, *record)),
            _ => Ok((Verdict::Wait, record)),
        }
    }

    /// Runs `read` on the local state, on a blocking thread.
    async fn scan<T: Send + 'static>(
        &self,
        read: fn(&Self, &ReadPoint) -> Result<T, StateError>,
    ) -> Result<T, FilesFailure> {
        let permit = SCANS.acquire().await;
        let caller = self.clone();
        let scanned = read_state(move || {
            let _permit = permit;
            read(&caller, &caller.app.store.local())
        });
        scanned.await.map_err(failed)
    }

    fn unsaved(&self, point: &ReadPoint) -> Result<Vec<KeyFiles>, StateError> {
        let running = point.view.drone(self.drone_id)?.map_or(0, |drone| drone.backend_count);
        let open =
            point.view.unsaved_files(Some(&self.data_id), CHOICE_MAX.saturating_add(running as usize))?;
        let keys = open.into_iter().map(|(_, key)| key).collect();
        self.choose(point, keys, |it| it.held_by != Some(it.record.generation.token))
    }

    fn collections(&self, point: &ReadPoint) -> Result<Vec<KeyFiles>, StateError> {
        let drone = point.view.drone(self.drone_id)?;
        let format = drone.map(|drone| drone.scheduling().condition.files_format()).unwrap_or_default();
        let due = point.view.due_collections(&self.store, point.now_ms, CHOICE_MAX)?;
        self.choose(point, due, |it| it.record.format <= format)
    }

    fn choose(
        &self,
        ReadPoint { view, now_ms, .. }: &ReadPoint,
        mut keys: Vec<KeyConfig>,
        is_wanted: impl Fn(&KeyFiles) -> bool,
    ) -> Result<Vec<KeyFiles>, StateError> {
        keys.shuffle(&mut rand::rng());
        let mut chosen = Vec::new();
        while chosen.len() < KEYS_PER_REPLY_MAX
            && let Some(key) = keys.pop()
        {
            let Some(record) = view.files(&key)?.filter(|record| record.store == self.store) else {
                continue;
            };
            let held_by = held_by(view, &key, *now_ms)?;
            chosen.extend(Some(KeyFiles { key, record, held_by }).filter(&is_wanted));
        }
        Ok(chosen)
    }

    fn data_ids(&self, point: &ReadPoint) -> Result<Vec<String>, StateError> {
        let mut found = awaited_drones(&point.view, &self.store)?;
        // Always include the querying drone, since the state may not show yet that it uses this store.
        found.insert(self.data_id.clone());
        Ok(found.into_iter().collect())
    }
}
