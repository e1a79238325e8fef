//! What the controller sends about files: replies, and jobs that need the store's credentials.

use super::copies::wall_ms;
use super::failure::{Failure, Result, repeat};
use super::health::Tenant;
use super::keeper::{FilesKeeper, Logged};
use super::slot::KeySlot;
use holdfast_api::KeyConfig;
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::files_record::{FilesChange, Generation, Save, SaveId, SaveKind, Verdict};
use holdfast_api::files_socket::{FilesFailure, FilesJob, FilesQuery, FilesReply, Numbered};
use holdfast_files::NewSave;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// How long a job repeats queries that get no reply.
const PATIENCE: Duration = Duration::from_secs(20);

impl FilesKeeper {
    /// `sender` is absent between sessions, and if the controller knows nothing of files.
    pub fn set_session(&self, sender: Option<&mpsc::Sender<MessageFromDrone>>) {
        self.link.set_session(sender);
    }

    /// Passes a reply to the task that waits for it.
    pub fn take_reply(&self, reply: Numbered<std::result::Result<FilesReply, FilesFailure>>) {
        self.link.take_reply(reply);
    }

    /// Does a job in a task of its own, and responds in the session that has asked for it.
    pub fn take_job(self: &Arc<Self>, Numbered { id, body: job }: Numbered<FilesJob>) {
        let Some(session) = self.link.session.borrow().clone() else { return };
        let permits =
            if let FilesJob::Save { .. } = job { &self.save_job_permits } else { &self.job_permits };
        let (keeper, permit) = (Arc::clone(self), Arc::clone(permits).try_acquire_owned());
        tokio::spawn(async move {
            let result = match &permit {
                Ok(_) => keeper.do_job(job).await,
                Err(_) => Err(Failure::NotYet("the drone has too many jobs about files; try again")),
            };
            let body = result.map_err(|failure| failure.for_controller());
            session.send(MessageFromDrone::FilesJobDone(Numbered { id, body }));
        });
    }

    async fn do_job(self: &Arc<Self>, job: FilesJob) -> Result<Vec<Save>> {
        let (key, token, kind, source) = match job {
            FilesJob::Look { key } => return self.look(&key).await,
            FilesJob::Save { key, token } => return self.save_running(&key, token).await,
            FilesJob::History { key } => {
                let logged = repeat(PATIENCE, || self.read_owned(&key)).await?;
                return self.history(&key, &logged, self.head_id(&key, &logged).await?).await;
            }
            FilesJob::TakeOver {} => {
                let log = self.link.ask(FilesQuery::Unsaved {}).await?;
                return self.health.acquire(&self.link, &log, true).await.map(|()| Vec::new());
            }
            FilesJob::Restore { key, token, save } => (key, token, SaveKind::Restore, save),
            FilesJob::Delete { key, token } => (key, token, SaveKind::Delete, None),
        };
        let slot = self.slot(&key);
        Ok(vec![repeat(PATIENCE, || self.replace(&slot, token, kind, source)).await?])
    }

    pub(super) async fn look(self: &Arc<Self>, key: &KeyConfig) -> Result<Vec<Save>> {
        const IN_USE: Failure = Failure::NotYet("a backend has the key's files");
        let (slot, (asker, result)) = (self.slot(key), oneshot::channel());
        slot.state.lock().askers.push(asker);
        if !self.close(&slot) {
            slot.state.lock().askers.clear();
        }
        slot.asked.notify_one();
        Ok(result.await.map_err(|_| IN_USE)??)
    }

    /// The id of [`Self::head`]. It reads no manifest, since these jobs are the remedy for a damaged one.
    async fn head_id(&self, key: &KeyConfig, logged: &Logged) -> Result<Option<SaveId>> {
        if logged.is_current() {
            return Ok(logged.record.head_id());
        }
        self.health.check_owner(Tenant::of(&logged.log), Duration::ZERO).await?;
        Ok(self.health.request(self.store_of(key).largest_id()).await?.max(logged.record.head_id()))
    }

    async fn history(&self, key: &KeyConfig, logged: &Logged, head: Option<SaveId>) -> Result<Vec<Save>> {
        let Some(head) = head else { return Ok(Vec::new()) };
        let now_ms = wall_ms().min(logged.log.wall_ms);
        self.health
            .request(self.store_of(key).history(head, logged.record.head, now_ms, self.settings.keep_ms))
            .await
    }

    /// Writes and commits an operator's save, without touching the key's copy.
    async fn replace(
        &self,
        slot: &KeySlot,
        token: u64,
        kind: SaveKind,
        source: Option<SaveId>,
    ) -> Result<Save> {
        let key = &slot.key;
        let logged = self.read_owned(key).await?;
        let generation = Generation { epoch: logged.log.epoch, token };
        // An earlier attempt has succeeded, and its reply was lost.
        if let Some(save) = logged.record.head.filter(|head| head.id.generation == generation) {
            return Ok(save);
        }
        // A save that cannot be committed would still be the largest in the store.
        let is_fenced = || Failure::Other("the lock on the key has expired; try again".to_owned());
        if logged.held_by != Some(token) {
            return Err(is_fenced());
        }
        self.health.check_owner(Tenant::of(&logged.log), Duration::ZERO).await?;
        let parent = self.head_id(key, &logged).await?;
        if parent.is_none() && !logged.record.is_open {
            return Err(FilesFailure::NotFound("the key has no files".to_owned()).into());
        }
        if let Some(id) = source
            && !self.history(key, &logged, parent).await?.iter().any(|save| save.id == id)
        {
            return Err(
                FilesFailure::NotFound(format!("save {id} is not in `holdfast files history`")).into()
            );
        }
        let from = source.or(parent).filter(|_| kind == SaveKind::Restore);
        let new =
            NewSave { logged_head: logged.record.head, ..self.new_save(slot, generation, kind, parent) };
        let save = match (self.health.request(self.store_of(key).copy(from, new)).await, from) {
            (Err(damage), Some(from)) if damage.is_damage() => {
                // Going further back gives up saved changes, so the operator must ask for it.
                let history = self.history(key, &logged, parent).await?;
                let why = match history.iter().find(|save| save.id < from) {
                    Some(Save { id, .. }) => {
                        format!(
                            "save {from} cannot be restored; `--save {id}` restores the one before it: {damage}"
                        )
                    }
                    None => format!("save {from} cannot be restored, and no earlier one is kept: {damage}"),
                };
                return Err(FilesFailure::Refused(why).into());
            }
            (copied, _) => copied?,
        };
        match self.change(key, generation.epoch, FilesChange::Replace { parent, save }).await?.0 {
            Verdict::Done => Ok(save),
            Verdict::Changed | Verdict::Wait => Err(Failure::Changed),
            Verdict::Fenced | Verdict::Unavailable => Err(is_fenced()),
        }
    }
}
