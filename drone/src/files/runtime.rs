//! A runtime wrapper that gives backends their code and files, and saves the files during and after each run.

use super::closer::{close, wait_for_final_save};
use super::code::fetch_code;
use super::exclusions;
use super::keeper::FilesKeeper;
use super::running::{SaverStart, SaverTask};
use super::slot::KeySlot;
use super::usage_watch::UsageWatch;
use super::worker::KeyWorker;
use super::working_copies::DATA;
use crate::inherited::adopt::Link;
use crate::runtime::agent_link::AgentLink;
use crate::runtime::throttled_start::run_throttled;
use crate::runtime::{BackendSpec, FilesDir, Runner, Runtime};
use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_agent::files::{Borrower, Failure, KeyLimits, Prepared, Result, WorkingCopyStart};
use holdfast_agent::{Left, Observation};
use holdfast_api::alarms::rfc3339;
use holdfast_api::backend::{CODE_NOT_PREPARED, FILES_NOT_PREPARED};
use holdfast_api::code::Code;
use holdfast_files::{Awaited, Exclude, LiveFiles};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::sleep;
use tracing::warn;

/// Timeout for preparing a backend's files. A stalled store fails sooner, but a hung disk may not.
const PREPARE_MAX: Duration = Duration::from_secs(3_600);
const NO_STORE: &str = "this drone has no --files-store";

/// While this exists, no other task may save or reuse the working copy of an earlier drone's backend.
pub struct BackendWatch {
    keeper: Arc<FilesKeeper>,
    backend: String,
    is_gone: bool,
}

impl BackendWatch {
    /// Starts watching `backend`, which need not have files.
    pub fn new(keeper: &Arc<FilesKeeper>, backend: &str) -> Self {
        *keeper.watches.lock().entry(backend.to_owned()).or_default() += 1;
        Self { keeper: Arc::clone(keeper), backend: backend.to_owned(), is_gone: false }
    }

    /// Sets up saving and measuring of the backend's files. Returns `None` if it has none.
    async fn care(&self) -> Option<FilesTasks> {
        self.keeper.loaded.cancelled().await;
        let key = self.keeper.left_open.lock().get(&self.backend).cloned()?;
        let worker = KeyWorker::new(&self.keeper, &self.keeper.slot(&key)).await;
        let note = worker.permit.slot.note().filter(|note| note.backend == self.backend)?;
        let usage = UsageWatch::begin(&self.keeper.room, &worker.permit.slot, note.limits).await;
        let exclude = worker.permit.on_disk(exclusions::read).await.unwrap_or_else(|e| {
            warn!(backend = self.backend, "cannot read the key's `exclude`, so saves include all files: {e}");
            Exclude::default()
        });
        let files = LiveFiles::unsaved(&worker.permit.slot.dir.join(DATA), exclude, &self.keeper.inotify);
        let start = SaverStart { is_saved: false, has_stray_writer: false };
        Some(FilesTasks { saver: SaverTask::new(worker, files, start), usage })
    }

    fn end(mut self, is_gone: bool) {
        self.is_gone = is_gone;
    }
}

impl Drop for BackendWatch {
    fn drop(&mut self) {
        let mut watches = self.keeper.watches.lock();
        if let Some(count) = watches.remove(&self.backend).filter(|count| *count > 1) {
            watches.insert(self.backend.clone(), count - 1);
        }
        drop(watches);
        let Some(key) = self.keeper.left_open.lock().get(&self.backend).cloned() else { return };
        let slot = self.keeper.slot(&key);
        let mut copy = slot.working_copy.lock();
        if self.is_gone && copy.note.as_ref().is_some_and(|it| it.backend == self.backend) {
            copy.take_back(self.is_gone);
        }
        drop(copy);
        close(&self.keeper, &slot);
    }
}

/// The tasks that run beside a backend with files: one saves them, and one watches their disk usage.
struct FilesTasks {
    saver: Option<SaverTask>,
    usage: Arc<UsageWatch>,
}

impl FilesTasks {
    /// Saves the files, and requests the backend's termination if they cannot be saved or grow too large.
    async fn run(self, agent: &AgentLink) {
        let Self { saver, usage } = self;
        let save = async {
            if let Some(saver) = saver {
                Box::pin(saver.run()).await;
                agent.tell(Observation::Obsolete(Failure::Outdated.to_string())).await;
            }
        };
        let limit = async { agent.tell(Observation::OutOfRoom(usage.exceeded().await)).await };
        tokio::join!(save, limit);
    }
}

/// Marks a key's files as used by a backend. Creating it aborts any final save, and dropping it starts one.
struct SlotUse {
    keeper: Arc<FilesKeeper>,
    slot: Arc<KeySlot>,
}

impl SlotUse {
    fn begin(keeper: Arc<FilesKeeper>, slot: Arc<KeySlot>) -> Self {
        let mut tasks = slot.tasks.lock();
        slot.working_copy.lock().backends += 1;
        tasks.waiters.clear();
        // Abort any final save. The backend's start later waits for that task to unlock the working copy.
        tasks.closer.take().inspect(|closer| closer.abort());
        drop(tasks);
        Self { keeper, slot }
    }
}

impl Drop for SlotUse {
    fn drop(&mut self) {
        self.slot.working_copy.lock().backends -= 1;
        if self.slot.working_copy.lock().is_open() {
            close(&self.keeper, &self.slot);
        }
    }
}

#[derive(Clone)]
pub struct WithFiles {
    pub inner: Arc<dyn Runtime>,
    pub keeper: Option<Arc<FilesKeeper>>,
}

impl WithFiles {
    /// Fetches the code and then runs the backend. A failed fetch leaves the key's files untouched.
    async fn run_with_code(self, code: Box<Code>, mut spec: BackendSpec, agent: AgentLink) {
        let Some(keeper) = &self.keeper else {
            return fail(&spec.id, CODE_NOT_PREPARED, NO_STORE, &agent).await;
        };
        let fetch = fetch_code(keeper, &code, Duration::MAX);
        match while_loading(fetch, &agent).await {
            Some(Ok(dir)) => spec.code_dir = Some(dir),
            Some(Err(cause)) => return fail(&spec.id, CODE_NOT_PREPARED, &cause, &agent).await,
            None => return agent.tell(Observation::Gone).await,
        }
        self.run(spec, agent).await;
    }

    async fn run_with_files(self, mut spec: BackendSpec, agent: AgentLink) {
        let Some(keeper) = self.keeper else {
            return fail(&spec.id, FILES_NOT_PREPARED, NO_STORE, &agent).await;
        };
        let ttl = Duration::from_millis(agent.desired.borrow().expiry_ms);
        let slot = keeper.slot(&spec.key);
        let mut slot_use = None;
        let preparation = async {
            let _awaited = Awaited::begin(&slot.key.namespace);
            keeper.check_restart(&slot).await?;
            wait_for_final_save(&keeper, &spec.key).await;
            slot_use = Some(SlotUse::begin(Arc::clone(&keeper), Arc::clone(&slot)));
            prepare(&keeper, &slot, &spec, ttl).await
        };
        let prepared = while_loading(Box::pin(preparation), &agent).await;
        let (files, care) = match prepared {
            Some(Ok(prepared)) => prepared,
            Some(Err(cause)) => return fail(&spec.id, FILES_NOT_PREPARED, &cause, &agent).await,
            None => return agent.tell(Observation::Gone).await,
        };
        slot.working_copy.lock().lend();
        // Keep a clone of `files`, which locks the working copy, until the copy is marked as unused below.
        // Otherwise the key's next backend could start first, and the copy would be marked while in use.
        spec.files = Some(files.clone());
        let run = |relayed| run_throttled(self.inner, spec, relayed).boxed();
        let is_gone = supervise_files(run, async { Some(care) }, &agent).await;
        slot.working_copy.lock().take_back(is_gone);
        drop(files);
        drop(slot_use);
    }
}

/// Keeps the backend's key renewed during `work`. Returns `None` if the backend is terminated first.
async fn while_loading<T>(
    work: impl Future<Output = Result<T>>,
    agent: &AgentLink,
) -> Option<std::result::Result<T, String>> {
    tokio::select! {
        biased;
        () = agent.end_requested() => None,
        never = agent.acknowledge_renewals() => match never {},
        done = work => Some(done.map_err(|failure| failure.to_string())),
        () = sleep(PREPARE_MAX) => Some(Err(format!("it took more than {PREPARE_MAX:?}"))),
    }
}

/// Prepares the working copy. Returns its directory and its saver, which both keep the copy locked.
async fn prepare(
    keeper: &Arc<FilesKeeper>,
    slot: &Arc<KeySlot>,
    spec: &BackendSpec,
    ttl: Duration,
) -> Result<(FilesDir, FilesTasks)> {
    keeper.loaded.cancelled().await;
    let worker = KeyWorker::new(keeper, slot).await;
    let config = spec.files_config.clone().unwrap_or_default();
    let exclude = Exclude::new(&config.exclude)?;
    let excludes = !config.exclude.is_empty();
    // Note whether the key gains exclude patterns, since its last save may then hold excluded files.
    let begins_to_exclude = excludes && slot.note().is_some_and(|note| !note.excludes);
    let limits = KeyLimits(config.max_bytes, config.max_files);
    let borrower =
        Borrower { backend: spec.id.clone(), every_seconds: config.every_seconds, excludes, limits };
    let mut start = WorkingCopyStart::new(borrower, spec.token, ttl);
    let Prepared { has_lost_home, as_of_ms, is_saved, has_stray_writer, .. } =
        worker.run(|copy, outcome, now| start.step(copy, outcome, now)).await?;
    let as_of = as_of_ms.map(whole_second);
    if has_lost_home && let Some(as_of) = &as_of {
        warn!(
            backend = spec.id,
            key = slot.key.name,
            "the key's home was lost: going on from its files of {as_of}"
        );
    }
    let pool = keeper.inotify.clone();
    let track = move |slot: &KeySlot| {
        slot.forget_live();
        let is_saved = !exclusions::replace(&slot.dir, &config.exclude)? && !begins_to_exclude && is_saved;
        let track = if is_saved { LiveFiles::saved } else { LiveFiles::unsaved };
        Ok((track(&slot.dir.join(DATA), exclude, &pool), is_saved))
    };
    let (files, is_saved) = worker.permit.on_disk(track).await?;
    let downloaded = slot.downloaded.lock().take();
    let dir = FilesDir { path: slot.dir.join(DATA), as_of, downloaded, _permit: worker.permit.guard.clone() };
    let usage = UsageWatch::begin(&keeper.room, slot, limits).await;
    let saver = SaverTask::new(worker, files, SaverStart { is_saved, has_stray_writer });
    Ok((dir, FilesTasks { saver, usage }))
}

fn whole_second(unix_ms: u64) -> String {
    rfc3339(unix_ms - unix_ms % 1_000)
}

async fn fail(backend: &str, what: &str, cause: &str, agent: &AgentLink) {
    let problem = format!("{what}: {cause}");
    warn!(backend, "not started: {problem}");
    agent.tell(Observation::Failed(problem)).await;
    agent.tell(Observation::Gone).await;
}

/// Supervises a backend, forwards its observations, and saves and measures its files while it runs. Returns
/// true if all its processes are gone.
async fn supervise_files(
    watch: impl FnOnce(AgentLink) -> BoxFuture<'static, ()>,
    care: impl Future<Output = Option<FilesTasks>>,
    agent: &AgentLink,
) -> bool {
    let started = Notify::new();
    let (relayed, forward) = agent.relay(|| started.notify_one());
    let save = async {
        started.notified().await;
        if let Some(care) = care.await {
            care.run(agent).await;
        }
        std::future::pending().await
    };
    let until_the_end = async {
        tokio::select! {
            biased;
            is_gone = forward => is_gone,
            never = save => never,
        }
    };
    tokio::join!(watch(relayed), until_the_end).1
}

impl Runner for WithFiles {
    fn run(&self, mut spec: BackendSpec, agent: AgentLink) -> BoxFuture<'static, ()> {
        if let Some(code) = spec.code.take() {
            Box::pin(self.clone().run_with_code(code, spec, agent))
        } else if spec.files_config.is_some() {
            Box::pin(self.clone().run_with_files(spec, agent))
        } else {
            Box::pin(run_throttled(Arc::clone(&self.inner), spec, agent))
        }
    }

    fn adopt(&self, id: String, link: Link, agent: AgentLink) -> BoxFuture<'static, ()> {
        let Some(keeper) = &self.keeper else { return self.inner.adopt(id, link, agent) };
        let inner = Arc::clone(&self.inner);
        let watch = BackendWatch::new(keeper, &id);
        Box::pin(async move {
            let adopt = |relayed| inner.adopt(id, link, relayed);
            let is_gone = supervise_files(adopt, watch.care(), &agent).await;
            watch.end(is_gone);
        })
    }

    fn kill_leftovers(&self, id: String) -> BoxFuture<'static, Left> {
        let Some(keeper) = &self.keeper else { return self.inner.kill_leftovers(id) };
        let watch = BackendWatch::new(keeper, &id);
        let ended = self.inner.kill_leftovers(id);
        Box::pin(async move {
            let left = ended.await;
            watch.end(left == Left::Nothing);
            left
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_rounded_down_to_the_second() {
        assert_eq!(whole_second(0), "1970-01-01T00:00:00Z");
        assert_eq!(whole_second(1_709_210_096_999), "2024-02-29T12:34:56Z");
    }
}
