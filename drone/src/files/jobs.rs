//! Runs the controllers' jobs on keys' files, since only drones have the store's credentials.

use super::closer::close_now;
use super::code::evict_code;
use super::deletions::drop_deleted;
use super::health::StoreClaim;
use super::keeper::FilesKeeper;
use super::rescue::rescue;
use super::save_waiter::{NOT_RUNNING, SaveJob, SaveWaiter};
use super::slot::KeySlot;
use crate::backend_socket::SavesFiles;
use futures::future::BoxFuture;
use holdfast_agent::files::{CodeRetention, Failure, Logged, Result, Retry, Tenant};
use holdfast_api::KeyConfig;
use holdfast_api::code::is_code_key;
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::files_record::{FilesChange, Generation, Save, SaveId, SaveKind, Verdict};
use holdfast_api::files_socket::{FilesFailure, FilesJob, FilesQuery, Numbered};
use holdfast_api::time::WallTime;
use holdfast_files::NewSave;
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a save request waits for the backend's saving task, which starts shortly after an adoption.
const SAVER_WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum time for which a save may delay a backend's readiness.
const SAVE_AFTER_START_MAX: Duration = Duration::from_secs(30);
const COMMAND_SAVE_PAUSE: Duration = Duration::from_millis(200);
const LOCK_EXPIRED: &str = "the lock on the key has expired; try again";

impl FilesKeeper {
    /// Saves a backend again before it becomes ready, if it was saved during startup. That earlier save may
    /// hold a half-done migration, from which the key would resume if this machine were lost.
    pub async fn save_after_start(self: Arc<Self>, key: KeyConfig, token: u64) {
        let slot = self.slot(&key);
        if slot.tasks.lock().saver.as_ref().is_some_and(|it| it.token == token && it.has_left_complete_save) {
            // Ignore a failed save: the saver reports it, and the key should not wait for its store.
            let _ = timeout(SAVE_AFTER_START_MAX, save_running(&self, &key, token)).await;
        }
    }
}

impl SavesFiles for FilesKeeper {
    fn save_for_backend(
        self: Arc<Self>,
        key: KeyConfig,
        token: u64,
    ) -> BoxFuture<'static, std::result::Result<(), FilesFailure>> {
        Box::pin(async move {
            let saved = repeat(SAVER_WAIT_MAX, || save_running(&self, &key, token)).await;
            saved.map(drop).map_err(|failure| failure.for_controller())
        })
    }

    fn save_for_command(
        self: Arc<Self>,
        key: KeyConfig,
        token: u64,
    ) -> BoxFuture<'static, std::result::Result<(), FilesFailure>> {
        Box::pin(async move {
            let began = Instant::now();
            loop {
                let saved = match save_running(&self, &key, token).await {
                    Err(Failure::NotYet(_)) => await_final_save(&self, &key, token).await,
                    saved => saved.map(drop),
                };
                match saved {
                    Err(failure)
                        if began.elapsed() < RETRY_TIMEOUT && !matches!(failure, Failure::Outdated) =>
                    {
                        sleep(COMMAND_SAVE_PAUSE).await;
                    }
                    saved => return saved.map_err(|failure| failure.for_controller()),
                }
            }
        })
    }

    fn stop_gate(&self, key: &KeyConfig) -> Arc<tokio::sync::RwLock<()>> {
        Arc::clone(&self.slot(key).stop_gate)
    }
}

/// Starts a job, whose result is sent in the session that requested it.
pub fn take_job(keeper: &Arc<FilesKeeper>, Numbered { id, body: job }: Numbered<FilesJob>) {
    let Some(session) = keeper.link.session.borrow().clone() else { return };
    let permits =
        if let FilesJob::Save { .. } = job { &keeper.save_job_permits } else { &keeper.job_permits };
    let Ok(permit) = Arc::clone(permits).try_acquire_owned() else {
        let body = Err(FilesFailure::Failed("the drone has too many jobs about files; try again".to_owned()));
        session.send(MessageFromDrone::FilesJobDone(Numbered { id, body }));
        return;
    };
    if let FilesJob::Save { key, token } = &job {
        return keeper.slot(key).request_save(*token, SaveWaiter::Job(SaveJob::new(session, id, permit)));
    }
    let keeper = Arc::clone(keeper);
    tokio::spawn(async move {
        let _permit = permit;
        let result = keeper.running_jobs.run_or_join(job.clone(), Box::pin(do_job(&keeper, job))).await;
        let body = result.map_err(|failure| failure.for_controller());
        session.send(MessageFromDrone::FilesJobDone(Numbered { id, body }));
    });
}

async fn do_job(keeper: &Arc<FilesKeeper>, job: FilesJob) -> Result<Vec<Save>> {
    let (key, token, kind, source) = match job {
        FilesJob::Look { key } if is_code_key(&key.namespace, &key.name) => {
            evict_code(keeper, CodeRetention::Deleted(key.name)).await?;
            return Ok(Vec::new());
        }
        FilesJob::Look { key } => {
            // Ignore a failure of `drop_deleted`: the next session retries it.
            let (closed, _) = tokio::join!(close_now(keeper, &key), drop_deleted(keeper, Some(&key)));
            return closed;
        }
        FilesJob::Save { key, token } => return save_running(keeper, &key, token).await,
        FilesJob::History { key } => {
            let logged = repeat(RETRY_TIMEOUT, || keeper.read_owned(&key)).await?;
            return history(keeper, &key, &logged, head_id(keeper, &key, &logged).await?).await;
        }
        FilesJob::TakeOver {} => {
            let log = keeper.link.ask(FilesQuery::Unsaved {}).await?;
            keeper.health.acquire(&keeper.link, &log, StoreClaim::TakeOver).await?;
            return Ok(Vec::new());
        }
        FilesJob::Rescue {} => return rescue(keeper).await.map(|()| Vec::new()),
        FilesJob::Fork { key, token, from, save } => return fork(keeper, &key, token, &from, save).await,
        FilesJob::Restore { key, token, save } => (key, token, SaveKind::Restore, save),
        FilesJob::Delete { key, token } => (key, token, SaveKind::Delete, None),
    };
    let slot = keeper.slot(&key);
    Ok(vec![repeat(RETRY_TIMEOUT, || replace(keeper, &slot, token, kind, source)).await?])
}

/// Waits for the next save pass of the backend that holds `token`.
async fn save_running(keeper: &FilesKeeper, key: &KeyConfig, token: u64) -> Result<Vec<Save>> {
    let (sender, result) = oneshot::channel();
    keeper.slot(key).request_save(token, SaveWaiter::Local(sender));
    Ok(result.await.map_err(|_| Failure::NotYet(NOT_RUNNING))??)
}

/// Succeeds if the backend with `token` has ended and all its writes are saved.
async fn await_final_save(keeper: &Arc<FilesKeeper>, key: &KeyConfig, token: u64) -> Result<()> {
    let closed = close_now(keeper, key).await;
    let record = keeper.read_owned(key).await?.record;
    if record.generation.token > token {
        return Err(Failure::Outdated);
    }
    if record.generation.token == token && !record.is_open {
        return Ok(());
    }
    closed.and(Err(Failure::NotYet("the final save of its backend is not done")))
}

/// Returns the id of the key's latest save. Reads no manifest, since a restore must work on a damaged one.
async fn head_id(keeper: &FilesKeeper, key: &KeyConfig, logged: &Logged) -> Result<Option<SaveId>> {
    if logged.is_current() {
        return Ok(logged.record.head_id());
    }
    keeper.health.check_owner(&Tenant::of(&logged.log), Duration::ZERO).await?;
    Ok(keeper.health.request(keeper.store_of(key).largest_id()).await?.max(logged.record.head_id()))
}

async fn history(
    keeper: &FilesKeeper,
    key: &KeyConfig,
    logged: &Logged,
    head: Option<SaveId>,
) -> Result<Vec<Save>> {
    let Some(head) = head else { return Ok(Vec::new()) };
    let now_ms = WallTime::now().wall_ms().min(logged.log.wall_ms);
    let mut saves = keeper
        .health
        .request(keeper.store_of(key).history(head, logged.record.head, now_ms, keeper.settings.keep_ms))
        .await?;
    // Saves from an earlier epoch may have come from a backup, so hide those that lack objects. A backup can
    // keep the manifest of such an incomplete save, because later saves use data in it.
    let is_inherited = |save: &mut Save| save.id != head && save.id.generation.epoch < logged.log.epoch;
    let inherited: Vec<Save> = saves.extract_if(.., is_inherited).collect();
    if !inherited.is_empty() {
        saves.extend(keeper.health.request(keeper.store_of(key).without_incomplete(&inherited)).await?);
    }
    // Add the key's checkpoints, except those from before its files were deleted. A cluster that was restored
    // from an older backup may still list those.
    let deletion = saves.iter().find(|save| save.kind == SaveKind::Delete).map(|save| save.id);
    saves.extend(logged.record.checkpoints.saves.values().filter(|save| Some(save.id) > deletion));
    saves.sort_by_key(|save| Reverse(save.id));
    saves.dedup_by_key(|save| save.id);
    Ok(saves)
}

/// Fails unless `token` holds the key and this cluster owns the store. Call it before writing a save, since
/// even an uncommitted save would become the store's newest.
async fn check_holder(keeper: &FilesKeeper, logged: &Logged, token: u64) -> Result<()> {
    if logged.held_by != Some(token) {
        return Err(Failure::Other(LOCK_EXPIRED.to_owned()));
    }
    keeper.health.check_owner(&Tenant::of(&logged.log), Duration::ZERO).await
}

async fn fork(
    keeper: &FilesKeeper,
    key: &KeyConfig,
    token: u64,
    from: &KeyConfig,
    save: SaveId,
) -> Result<Vec<Save>> {
    let logged = repeat(RETRY_TIMEOUT, || keeper.read_owned(key)).await?;
    check_holder(keeper, &logged, token).await?;
    let generation = Generation { epoch: logged.log.epoch, token };
    let new = keeper.new_save(&keeper.slot(key), generation, SaveKind::Import, logged.record.head_id());
    let new = NewSave { logged_head: logged.record.head, ..new };
    let target = keeper.store_of(key);
    let source = keeper.store_of(from);
    match keeper.health.request(target.fork(&source, save, new, logged.is_current())).await {
        Err(damage) if damage.is_damage() => {
            Err(FilesFailure::Refused(format!("save {save} cannot be copied: {damage}")).into())
        }
        forked => Ok(Vec::from_iter(forked?)),
    }
}

/// Carries out an operator's restore or deletion of a key's files, by writing and committing a new save in
/// the store. Leaves the key's working copy untouched.
async fn replace(
    keeper: &FilesKeeper,
    slot: &KeySlot,
    token: u64,
    kind: SaveKind,
    source: Option<SaveId>,
) -> Result<Save> {
    let key = &slot.key;
    let logged = keeper.read_owned(key).await?;
    let generation = Generation { epoch: logged.log.epoch, token };
    // This job may be a retry after a lost reply. If it has already committed its save, return that.
    if let Some(save) = logged.record.head.filter(|head| head.id.generation == generation) {
        return Ok(save);
    }
    check_holder(keeper, &logged, token).await?;
    let parent = head_id(keeper, key, &logged).await?;
    if parent.is_none() && !logged.record.is_open {
        return Err(FilesFailure::NotFound("the key has no files".to_owned()).into());
    }
    if let Some(id) = source
        && !history(keeper, key, &logged, parent).await?.iter().any(|save| save.id == id)
    {
        return Err(FilesFailure::NotFound(format!("save {id} is not in `holdfast files history`")).into());
    }
    let from = if kind == SaveKind::Restore { source.or(parent) } else { None };
    let new = NewSave { logged_head: logged.record.head, ..keeper.new_save(slot, generation, kind, parent) };
    let save = match (keeper.health.request(keeper.store_of(key).copy(from, new)).await, from) {
        (Err(damage), Some(from)) if damage.is_damage() => {
            // Suggest the previous save in the error, but do not restore it: that would lose saved changes.
            let history = history(keeper, key, &logged, parent).await?;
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
    match keeper.propose(key, generation.epoch, FilesChange::Replace { parent, save }).await?.log.verdict {
        Verdict::Done => Ok(save),
        Verdict::Changed | Verdict::Wait => Err(Failure::Changed),
        Verdict::Fenced | Verdict::Unavailable => Err(Failure::Other(LOCK_EXPIRED.to_owned())),
    }
}

async fn repeat<T, F: Future<Output = Result<T>>>(timeout: Duration, attempt: impl Fn() -> F) -> Result<T> {
    let mut retry = Retry::new(timeout);
    loop {
        let pause = match attempt().await {
            Ok(done) => return Ok(done),
            Err(failure) => retry.pause_after(failure, Instant::now())?,
        };
        if !pause.is_zero() {
            sleep(pause).await;
        }
    }
}
