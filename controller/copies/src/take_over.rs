//! Adopts the directories of an earlier cluster: finds each key's newest save in them, gives it to a majority, and claims the store.

use crate::error::CopyError;
use crate::quorum::Quorum;
use crate::replica::{folder_of, key_of, key_text};
use crate::survey::Survey;
use crate::wire::{Reply, Request};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt};
use holdfast_core::command::{Command, CopiesCommand, FilesAction, FilesCommand};
use holdfast_core::kv::keys;
use holdfast_core::outcome::Outcome;
use holdfast_files::{Folder, Store, claim_object};
use holdfast_types::KeyConfig;
use holdfast_types::files::{CLUSTER_STORE, CopyId, Save, SaveId, have_all_saves};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const OPENING_POLL: Duration = Duration::from_millis(500);
const OPENING_POLLS_MAX: usize = 10;
const KEYS_AT_ONCE: usize = 16;
const SCAN_ROWS: usize = 256;
/// How often a key's entry is proposed. It is refused if the voters have changed meanwhile.
const ATTEMPTS_MAX: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TakeOverError {
    #[error("{0}")]
    WouldLose(String),
    #[error(transparent)]
    Failed(#[from] CopyError),
}

type Result<T> = std::result::Result<T, TakeOverError>;

fn failed(error: impl Into<CopyError>) -> TakeOverError {
    error.into().into()
}

pub(crate) struct TakeOver<'a> {
    pub quorum: Arc<Quorum>,
    pub survey: &'a Survey,
    pub accepts_loss: bool,
    /// For people.
    pub progress: &'a Mutex<String>,
}

impl TakeOver<'_> {
    /// Returns the epoch that it has claimed. The log has still to be told.
    pub async fn run(&self) -> Result<u64> {
        let replica = &self.quorum.peers.replica;
        let mut reports = BTreeMap::new();
        let mut absent = String::new();
        let mut asked = self.survey.ask_all().await?;
        // A controller that has just been added opens its directory a moment later.
        for _ in 0..OPENING_POLLS_MAX {
            if !asked.iter().any(|(_, report)| report.as_ref().is_ok_and(|it| it.directory.is_none())) {
                break;
            }
            tokio::time::sleep(OPENING_POLL).await;
            asked = self.survey.ask_all().await?;
        }
        for (member, report) in asked {
            match report {
                Ok(report) if report.directory.is_some() => drop(reports.insert(member, report)),
                Ok(report) => {
                    absent += &format!("; controller {member}: {}", report.problem.unwrap_or_default())
                }
                Err(why) => absent += &format!("; controller {member}: {why}"),
            }
        }
        let found: Vec<_> =
            reports.values().filter_map(|it| Some((it.directory?, it.voters.clone()))).collect();
        let noted_epoch =
            reports.values().filter_map(|it| Some(it.voters.as_ref()?.epoch)).max().unwrap_or(0);
        // A later cluster has taken the store over, and none of these directories knows its voters.
        let is_outdated = reports.values().any(|it| it.foreign_epoch > noted_epoch);
        let may_have_lost = is_outdated || !have_all_saves(&found);
        if may_have_lost && !self.accepts_loss {
            return Err(TakeOverError::WouldLose(format!(
                "the controllers do not have a majority of the directories that the earlier cluster had, so the latest saves \
                 of any key may be missing{absent}. Add the other controllers with their --files-dir, or if those are lost, use \
                 --accept-loss"
            )));
        }
        let keys = self.newest_saves(reports.keys().copied().collect()).await?;
        let count = keys.len();
        let adoptions: Vec<_> =
            keys.into_iter().map(|(key, id)| self.adopt(key, id, may_have_lost).boxed()).collect();
        let mut adoptions = futures::stream::iter(adoptions).buffer_unordered(KEYS_AT_ONCE);
        for done in 0.. {
            *self.progress.lock() = format!("{done} of {count} keys are on a majority of the controllers");
            if adoptions.try_next().await?.is_none() {
                break;
            }
        }
        let recorded =
            replica.view().files_store(CLUSTER_STORE).map_err(failed)?.map_or(0, |store| store.epoch);
        let cluster_id =
            replica.view().cluster().map_err(failed)?.map(|it| it.cluster_id).unwrap_or_default();
        let store = self.store();
        let claimed = store.owner().await.map_err(failed)?.epoch();
        let epoch = reports
            .values()
            .map(|it| it.epoch)
            .chain([recorded, claimed])
            .max()
            .unwrap_or(0)
            .saturating_add(1);
        // Every directory that has counted must show it, or it could count for the earlier cluster once more.
        let (name, text) = claim_object(&cluster_id, epoch);
        for member in reports.into_keys() {
            let put = Request::Put { folder: Folder::Owners, name: name.clone() };
            let unclaimed = |error| {
                CopyError::Failed(format!("cannot claim the directory of controller {member}: {error}"))
            };
            self.quorum.ask(member, put, text.clone()).await.map_err(unclaimed)?;
        }
        store.claim(&cluster_id, epoch).await.map_err(failed)?;
        Ok(epoch)
    }

    fn store(&self) -> Store {
        Store::of("", self.quorum.clone())
    }

    /// Of every key that has a manifest in one of these members' directories, or a record.
    async fn newest_saves(&self, members: Vec<u64>) -> Result<BTreeMap<KeyConfig, Option<SaveId>>> {
        let mut newest = BTreeMap::new();
        for member in members {
            let mut page = Some(String::new());
            while let Some(after) = page.take() {
                *self.progress.lock() =
                    format!("listing the directory of controller {member}; {} keys so far", newest.len());
                let unlisted = |why| {
                    CopyError::Failed(format!("cannot list the directory of controller {member}: {why}"))
                };
                let reply = self.quorum.ask(member, Request::Keys { after }, Bytes::new()).await;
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
                self.quorum.peers.replica.view().files_from(&start, None, SCAN_ROWS).map_err(failed)?;
            let Some((last, _)) = records.last() else { return Ok(newest) };
            start = keys::after(keys::pair(&last.namespace, &last.name));
            for (key, _) in records.into_iter().filter(|(_, record)| record.store == CLUSTER_STORE) {
                newest.entry(key).or_insert(None);
            }
            tokio::task::yield_now().await;
        }
    }

    async fn adopt(&self, key: KeyConfig, newest: Option<SaveId>, may_have_lost: bool) -> Result<()> {
        let replica = &self.quorum.peers.replica;
        let record =
            replica.view().files(&key).map_err(failed)?.filter(|record| record.store == CLUSTER_STORE);
        let wanted = newest.max(record.and_then(|record| record.head_id()));
        for _ in 0..ATTEMPTS_MAX {
            let (save, copies) = self.newest_whole(&key, newest).await?.unzip();
            let goes_back = save.map(|save| save.id) < wanted;
            if let Some(wanted) = wanted.filter(|_| goes_back && !self.accepts_loss) {
                return Err(TakeOverError::WouldLose(format!(
                    "no directory has all of save {wanted} of {}; with --accept-loss such keys go back to an earlier save",
                    key_text(&key)
                )));
            }
            let action =
                FilesAction::Adopt { key: key.clone(), save, may_have_lost: may_have_lost || goes_back };
            let command = FilesCommand { store: CLUSTER_STORE.to_owned(), epoch: 0, action };
            let confirmed = CopiesCommand::Confirmed { copies: copies.unwrap_or_default(), command };
            if replica.propose(Command::Copies(Box::new(confirmed))).await == Ok(Outcome::Updated(true)) {
                return Ok(());
            }
        }
        Err(CopyError::Failed(format!("the log has not taken the save of {}; try again", key_text(&key)))
            .into())
    }

    /// The newest save up to this one that the directories have all of, once a majority has it.
    async fn newest_whole(
        &self,
        key: &KeyConfig,
        mut next: Option<SaveId>,
    ) -> Result<Option<(Save, Vec<CopyId>)>> {
        let files = self.store().key(&key.namespace, &key.name);
        while let Some(id) = next {
            match self.quorum.complete(folder_of(key), id, Bytes::new()).await {
                Ok(copies) => return Ok(Some((files.read_save(id).await.map_err(failed)?, copies))),
                // A large key takes longer than one request.
                Err(CopyError::Busy(why)) => {
                    let bytes: u64 =
                        self.survey.ask_all().await?.into_values().flatten().map(|it| it.bytes).sum();
                    *self.progress.lock() =
                        format!("copying {}; the copies have {} MiB together", key_text(key), bytes >> 20);
                    tracing::debug!(why, "a take-over waits");
                }
                Err(CopyError::Missing(_)) => {
                    next = files.save_ids().await.map_err(failed)?.into_iter().find(|it| *it < id)
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }
}
