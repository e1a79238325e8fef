//! A take-over makes this cluster the owner of the files directories that an earlier cluster left. It copies
//! each key's newest complete save to a majority, and then writes this cluster's id into the directories.

use crate::error::ReplicaError;
use crate::own::OPENING;
use crate::quorum::Quorum;
use crate::raft::{SCAN_ROWS, folder_of, key_of, key_text};
use crate::survey::Survey;
use crate::wire::{Reply, Report, Request};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt};
use holdfast_api::files_copies::{KeyRollback, TakeOverPlan};
use holdfast_files::{Folder, ObjectName, Store, claim_object, parse_claim};
use holdfast_state::entry::{Accepted, Outcome};
use holdfast_state::files::{CopyReads, FileReads, FilesAction, FilesCommand, ReplicasCommand};
use holdfast_state::log::Command;
use holdfast_tables::row_keys;
use holdfast_types::KeyConfig;
use holdfast_types::files::{CLUSTER_STORE, ReplicaId, Save, SaveId, have_all_saves, is_temporary};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const OPENING_POLL: Duration = Duration::from_millis(500);
const OPENING_POLLS_MAX: usize = 10;
/// Maximum polls (half an hour) while a controller opens a copied-in directory and sums its files' sizes.
const MEASURING_POLLS_MAX: usize = 3_600;
const KEYS_AT_ONCE: usize = 16;
/// Limits two lists in a dry run's result: keys that would lose their newest save, and checkpoint problems.
const ROLLBACKS_MAX: usize = 10_000;
/// Maximum attempts to commit the save chosen for a key. An attempt fails if the voters changed meanwhile.
const ATTEMPTS_MAX: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TakeOverError {
    #[error("{0}")]
    WouldLose(String),
    #[error(transparent)]
    Failed(#[from] ReplicaError),
}

type Result<T> = std::result::Result<T, TakeOverError>;

fn failed(error: impl Into<ReplicaError>) -> TakeOverError {
    error.into().into()
}

pub(crate) struct TakeOver {
    pub quorum: Arc<Quorum>,
    pub survey: Arc<Survey>,
    pub progress: Arc<Mutex<String>>,
}

struct Directories {
    reports: BTreeMap<u64, Report>,
    /// For each member that is not in `reports`, why it has no usable directory.
    problems: Vec<String>,
    /// Whether some committed saves may be in none of the reporting directories.
    are_too_few: bool,
}

/// The save from which a key will resume.
struct KeyChoice {
    key: KeyConfig,
    save: Option<Save>,
    /// The replicas that have reported that they store all of `save`.
    replicas: Vec<ReplicaId>,
    /// The key's newest known save, if it could not be chosen because some of its objects are missing.
    lost: Option<SaveId>,
    /// Problems with the key's checkpoints, for the operator.
    problems: Vec<String>,
}

impl TakeOver {
    /// Returns the saves that [`Self::run`] would lose. Replicates saves, but changes nothing else.
    pub async fn plan(&self) -> Result<TakeOverPlan> {
        let directories = self.directories().await?;
        let choices = self.choose_all(&directories).await?;
        let rollbacks = choices.iter().filter_map(|KeyChoice { key, save, lost, .. }| {
            let lost = (*lost)?;
            Some(KeyRollback { name: key.name.clone(), namespace: key.namespace.clone(), lost, save: *save })
        });
        let of_checkpoints = choices.iter().flat_map(|it| it.problems.iter().cloned()).take(ROLLBACKS_MAX);
        Ok(TakeOverPlan {
            keys: choices.len() as u64,
            too_few_copies: directories.are_too_few,
            rollback_count: rollbacks.clone().count() as u64,
            rollbacks: rollbacks.take(ROLLBACKS_MAX).collect(),
            problems: directories.problems.into_iter().chain(of_checkpoints).collect(),
        })
    }

    /// Makes this cluster the store's owner. The caller must record the returned epoch in the Raft log.
    pub async fn run(&self, accepts_loss: bool) -> Result<u64> {
        let directories = self.directories().await?;
        if directories.are_too_few && !accepts_loss {
            let absent: String = directories.problems.iter().flat_map(|why| ["; ", why]).collect();
            return Err(TakeOverError::WouldLose(format!(
                "the controllers do not have a majority of the directories that the earlier cluster had, so the latest saves \
                 of any key may be missing{absent}. Add the other controllers with their --files-dir, or if those are lost, use \
                 --accept-loss, with --from if there is a backup of the files"
            )));
        }
        let choices = self.choose_all(&directories).await?;
        if !accepts_loss && let Some((key, lost)) = choices.iter().find_map(|it| Some((&it.key, it.lost?))) {
            return Err(TakeOverError::WouldLose(format!(
                "no directory has all of save {lost} of {}; with --accept-loss such keys go back to an earlier save",
                key_text(key)
            )));
        }
        // The new epoch must exceed every chosen save's: the records of earlier owners may be on a lost disk.
        let saved_epoch = choices.iter().filter_map(|it| Some(it.save?.id.generation.epoch)).max();
        let adoptions = choices.into_iter().map(|it| self.adopt(it, directories.are_too_few).boxed());
        self.each_key("recorded", adoptions.collect()).await?;
        self.claim(&directories, saved_epoch.unwrap_or(0)).await
    }

    async fn directories(&self) -> Result<Directories> {
        let mut reports = BTreeMap::new();
        let mut problems = Vec::new();
        let mut polled = self.survey.poll_reports().await?;
        // Wait for newly added controllers to open their directories and register them in the log.
        for poll in 0.. {
            let recorded = self.quorum.peers.raft.view().copies().map_err(failed)?.voters.directories;
            let is_recorded = |report: &Report| recorded.values().any(|it| Some(*it) == report.directory);
            let mut pending = polled.values().flatten().filter(|report| !is_recorded(report));
            let is_measured = |it: &Report| it.problem.as_ref().is_some_and(|why| why.ends_with(OPENING));
            let polls_max = |it| if is_measured(it) { MEASURING_POLLS_MAX } else { OPENING_POLLS_MAX };
            if pending.all(|report| poll >= polls_max(report)) {
                break;
            }
            *self.progress.lock() = "a controller is opening its directory".to_owned();
            tokio::time::sleep(OPENING_POLL).await;
            polled = self.survey.poll_reports().await?;
        }
        for (member, report) in polled {
            match report {
                Ok(report) if report.directory.is_some() => drop(reports.insert(member, report)),
                Ok(report) => {
                    problems.push(format!("controller {member}: {}", report.problem.unwrap_or_default()))
                }
                Err(why) => problems.push(format!("controller {member}: {why}")),
            }
        }
        let found: Vec<_> =
            reports.values().filter_map(|it| Some((it.directory?, it.voters.clone()))).collect();
        let noted_epoch =
            reports.values().filter_map(|it| Some(it.voters.as_ref()?.epoch)).max().unwrap_or(0);
        // Each directory records the Raft voters of an epoch. If another cluster owned the store in a later
        // epoch than all those records, its saves may be in other directories, so assume some are missing.
        let is_outdated = reports.values().any(|it| it.foreign_epoch > noted_epoch);
        Ok(Directories { reports, problems, are_too_few: is_outdated || !have_all_saves(&found) })
    }

    /// Records this cluster as owner in a new epoch, above `saved_epoch` and all known ones, and returns it.
    async fn claim(&self, directories: &Directories, saved_epoch: u64) -> Result<u64> {
        let raft = &self.quorum.peers.raft;
        let unclaimed = |member, error| {
            ReplicaError::Failed(format!("cannot claim the directory of controller {member}: {error}"))
        };
        let mut claims = BTreeSet::new();
        for &member in directories.reports.keys() {
            let listed =
                self.quorum.request(member, Request::List { folder: Folder::Owners }, Bytes::new()).await;
            if let (Reply::Listing { objects, .. }, _) = listed.map_err(|error| unclaimed(member, error))? {
                claims.extend(objects.iter().filter_map(|(name, _)| parse_claim(name)));
            }
        }
        let recorded = raft.view().files_store(CLUSTER_STORE).map_err(failed)?.map_or(0, |store| store.epoch);
        let cluster_id = raft.view().cluster().map_err(failed)?.map(|it| it.cluster_id).unwrap_or_default();
        let known = claims.iter().map(|(_, epoch)| *epoch).fold(recorded.max(saved_epoch), u64::max);
        let epoch = known.saturating_add(1);
        // A claim is an object that names the store's owner in an epoch. Write all claims to every directory:
        // the new one locks the previous cluster out, and the earlier ones identify this store's backups.
        claims.insert((cluster_id.clone(), epoch));
        for (id, epoch) in &claims {
            let (name, text) = claim_object(id, *epoch);
            for &member in directories.reports.keys() {
                let put = Request::Put { folder: Folder::Owners, name: name.clone() };
                self.quorum
                    .request(member, put, text.clone())
                    .await
                    .map_err(|error| unclaimed(member, error))?;
            }
        }
        self.store().claim(&cluster_id, epoch).await.map_err(failed)?;
        Ok(epoch)
    }

    /// Runs one step per key, several at a time. `done` is the word for finished keys in the progress text.
    async fn each_key<T>(&self, done: &str, steps: Vec<BoxFuture<'_, Result<T>>>) -> Result<Vec<T>> {
        let count = steps.len();
        let mut steps = futures::stream::iter(steps).buffer_unordered(KEYS_AT_ONCE);
        let mut results = Vec::new();
        while let Some(result) = steps.try_next().await? {
            results.push(result);
            *self.progress.lock() = format!("{} of {count} keys are {done}", results.len());
        }
        Ok(results)
    }

    fn store(&self) -> Store {
        Store::of("", self.quorum.clone())
    }

    /// Maps each key to its newest save on any of `members`, or to `None` if only the Raft state has it.
    async fn newest_saves(&self, members: Vec<u64>) -> Result<BTreeMap<KeyConfig, Option<SaveId>>> {
        let mut newest = BTreeMap::new();
        for member in members {
            let mut page = Some(String::new());
            while let Some(after) = page.take() {
                *self.progress.lock() =
                    format!("listing the directory of controller {member}; {} keys so far", newest.len());
                let unlisted = |why| {
                    ReplicaError::Failed(format!("cannot list the directory of controller {member}: {why}"))
                };
                let reply = self.quorum.request(member, Request::Keys { after }, Bytes::new()).await;
                let (Reply::Keys { keys, next }, _) = reply.map_err(|error| unlisted(error.to_string()))?
                else {
                    return Err(unlisted("its reply is of another kind".to_owned()).into());
                };
                for (key, id) in keys.into_iter().filter_map(|(folder, id)| Some((key_of(&folder)?, id))) {
                    let known = newest.entry(key).or_insert(None);
                    *known = Some(id).max(*known);
                }
                page = next;
            }
        }
        let mut start = Vec::new();
        loop {
            let records =
                self.quorum.peers.raft.view().files_from(&start, None, SCAN_ROWS).map_err(failed)?;
            let Some((last, _)) = records.last() else { return Ok(newest) };
            start = row_keys::after(row_keys::key(last.as_name()));
            for (key, _) in records.into_iter().filter(|(_, record)| record.store == CLUSTER_STORE) {
                newest.entry(key).or_insert(None);
            }
            tokio::task::yield_now().await;
        }
    }

    async fn choose_all(&self, directories: &Directories) -> Result<Vec<KeyChoice>> {
        let keys = self.newest_saves(directories.reports.keys().copied().collect()).await?;
        let steps = keys.into_iter().map(|(key, newest)| self.choose(key, newest).boxed()).collect();
        let mut choices = self.each_key("on a majority of the controllers", steps).await?;
        choices.sort_by_cached_key(|it| (it.key.namespace.clone(), it.key.name.clone()));
        Ok(choices)
    }

    /// Finds the newest complete save up to `newest`, and replicates it and the checkpoints to a majority.
    async fn choose(&self, key: KeyConfig, newest: Option<SaveId>) -> Result<KeyChoice> {
        let record = self.quorum.peers.raft.view().files(&key).map_err(failed)?;
        let record = record.filter(|record| record.store == CLUSTER_STORE).unwrap_or_default();
        let mut problems = Vec::new();
        for (name, named) in &record.checkpoints.saves {
            let why = match self.spread(&key, named.id).await {
                Ok(Some(_)) => continue,
                Ok(None) => "no source has it".to_owned(),
                Err(error @ TakeOverError::Failed(ReplicaError::Full(_))) => return Err(error),
                // Treat other errors as non-fatal, since a member that is down may have the checkpoint.
                Err(error) => error.to_string(),
            };
            if !is_temporary(&key.namespace, name, named) {
                problems.push(format!("checkpoint {name} of {}: {why}", key_text(&key)));
            }
        }
        let known = newest.max(record.head_id());
        let mut next = newest;
        while let Some(id) = next {
            if let Some(replicas) = self.spread(&key, id).await? {
                let save = self.store().key(&key.namespace, &key.name).read_save(id).await.map_err(failed)?;
                return Ok(KeyChoice {
                    key,
                    save: Some(save),
                    replicas,
                    lost: known.filter(|it| *it > id),
                    problems,
                });
            }
            next = self.save_before(&key, id).await?;
        }
        Ok(KeyChoice { key, save: None, replicas: Vec::new(), lost: known, problems })
    }

    /// Returns the key's newest save before `id`, ignoring saves from before its files were deleted. Asks
    /// every voter, since the first majority to respond might consist of voters with empty files directories.
    async fn save_before(&self, key: &KeyConfig, id: SaveId) -> Result<Option<SaveId>> {
        let voters = self.quorum.peers.raft.view().copies().map_err(failed)?.voters;
        let mut found = Vec::new();
        for member in voters.directories.into_keys() {
            let list = Request::List { folder: folder_of(key) };
            if let (Reply::Listing { objects, .. }, _) =
                self.quorum.request(member, list, Bytes::new()).await?
            {
                found.extend(objects.iter().filter_map(|(name, _)| ObjectName::parse(name)));
            }
        }
        let saves_with = |part| found.iter().filter(move |it| it.part == part).map(|it| it.save);
        let deletion = saves_with(u32::MAX).filter(|save| *save <= id).max();
        Ok(saves_with(0).filter(|save| *save < id && Some(*save) >= deletion).max())
    }

    /// Copies a save to a majority of replicas and returns them, or `None` if part of it is on no replica.
    async fn spread(&self, key: &KeyConfig, id: SaveId) -> Result<Option<Vec<ReplicaId>>> {
        loop {
            match self.quorum.complete(folder_of(key), id, Bytes::new()).await {
                Ok(replicas) => return Ok(Some(replicas)),
                // Keep retrying, since copying a large save takes longer than one request's timeout.
                Err(ReplicaError::Busy(why)) => {
                    let bytes: u64 =
                        self.survey.poll_reports().await?.into_values().flatten().map(|it| it.bytes).sum();
                    *self.progress.lock() =
                        format!("copying {}; the copies have {} MiB together", key_text(key), bytes >> 20);
                    tracing::debug!(why, "the store take-over is waiting");
                }
                Err(ReplicaError::Missing(_)) => return Ok(None),
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn adopt(&self, choice: KeyChoice, are_too_few: bool) -> Result<()> {
        let KeyChoice { key, save, mut replicas, lost, .. } = choice;
        let raft = &self.quorum.peers.raft;
        for _ in 0..ATTEMPTS_MAX {
            let may_have_lost = are_too_few || lost.is_some();
            let action = FilesAction::Adopt { key: key.clone(), save, may_have_lost };
            let command = FilesCommand { store: CLUSTER_STORE.to_owned(), epoch: 0, action };
            let confirmed = ReplicasCommand::Confirmed { copies: replicas.clone(), command };
            let adopted = raft.propose(Command::Copies(Box::new(confirmed))).await;
            if let Ok(Ok(Accepted(true))) = adopted.map(Outcome::reply) {
                return Ok(());
            }
            if let Some(save) = save {
                replicas = self.spread(&key, save.id).await?.unwrap_or_default();
            }
        }
        Err(ReplicaError::Failed(format!("the log has not taken the save of {}; try again", key_text(&key)))
            .into())
    }
}
