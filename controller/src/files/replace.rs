//! Replaces a key's files for an operator, under a lock whose fencing token invalidates all drones' copies.

use super::confirmed;
use super::jobs::{StoreDrones, suggest};
use crate::app::{App, Consistency};
use crate::error::Failure;
use holdfast_api::files::FilesCommit;
use holdfast_api::files_record::{FilesChange, Home, Verdict};
use holdfast_api::files_socket::FilesJob;
use holdfast_api::{ApiErrorKind, KeyConfig, LeaseConfig};
use holdfast_keys::{Grant, KeyHolder, LockToken};
use holdfast_raft_store::ReadPoint;
use holdfast_state::backends::{BackendReads, DroneReads};
use holdfast_state::entry::{Accepted, FilesVerdict, Refusal};
use holdfast_state::files::{FILES_AWAITED_MAX, FileReads, FilesAction, FilesCommand, RESERVED_BY};
use holdfast_state::log::Command;
use holdfast_types::FencingToken;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long releasing a lock is retried before it is left to expire.
const UNLOCK_DEADLINE: Duration = Duration::from_secs(5);
/// How long a request waits for a backend that is ending, or for another request's lock.
const END_DEADLINE: Duration = Duration::from_secs(12);
const END_POLL: Duration = Duration::from_millis(100);

fn command(store: &str, epoch: u64, action: FilesAction) -> Command {
    Command::Files(Box::new(FilesCommand { store: store.to_owned(), epoch, action }))
}

fn lock(key: &KeyConfig, token: FencingToken) -> LockToken {
    LockToken { namespace: key.namespace.clone(), name: key.name.clone(), token }
}

/// Waits, for at most [`END_DEADLINE`], while the key is held by a terminating backend.
pub async fn wait_for_end(app: &App, key: &KeyConfig) -> Result<(), Failure> {
    let _slot = app.open.waiting_connects.take()?;
    let deadline = Instant::now() + END_DEADLINE;
    while Instant::now() < deadline && is_ending(app, key).await? {
        sleep(END_POLL).await;
    }
    Ok(())
}

async fn is_ending(app: &App, key: &KeyConfig) -> Result<bool, Failure> {
    let point = app.read(Consistency::Linearizable).await?;
    let Some(held) = point.view.held_key(key, point.now_ms)? else { return Ok(false) };
    let KeyHolder::Backend { id, .. } = &held.holder else { return Ok(false) };
    // A committed final save also means that the backend has exited, even if that is not recorded yet.
    let is_saved =
        point.view.files(key)?.is_some_and(|it| !it.is_open && it.generation.token == held.token.0);
    Ok(is_saved || point.view.backend(id)?.is_some_and(|backend| backend.is_ending()))
}

/// Retries `step` while another request on the key's files holds its lock. Such requests continue after their
/// client disconnects, so an operator who repeats an interrupted command can find the key locked.
pub async fn retry_while_locked<T, F: Future<Output = Result<T, Failure>>>(
    app: &App,
    key: &KeyConfig,
    step: impl Fn() -> F,
) -> Result<T, Failure> {
    let deadline = Instant::now() + END_DEADLINE;
    loop {
        let refusal = match step().await {
            Err(failure) if failure.kind == ApiErrorKind::KeyHeld => failure,
            done => return done,
        };
        loop {
            sleep(END_POLL).await;
            if Instant::now() >= deadline {
                return Err(refusal);
            }
            match holder(&app.read(Consistency::Linearizable).await?, key)? {
                None => break,
                Some(holder) if is_files_lock(&holder) => {}
                Some(_) => return Err(refusal),
            }
        }
    }
}

/// Returns the key's holder, or `None` if the key is free or its lease has expired.
pub fn holder(point: &ReadPoint, key: &KeyConfig) -> Result<Option<KeyHolder>, Failure> {
    Ok(point.view.held_key(key, point.now_ms)?.map(|held| held.holder))
}

pub fn is_files_lock(holder: &KeyHolder) -> bool {
    matches!(holder, KeyHolder::Program { name, .. } if name == RESERVED_BY)
}

/// Locks the key, and returns the lock's fencing token and lease durations.
pub async fn reserve(
    app: &App,
    key: &KeyConfig,
    store: &str,
    epoch: u64,
) -> Result<(FencingToken, LeaseConfig), Failure> {
    let answer = app.propose(command(store, epoch, FilesAction::Reserve { key: key.clone() }), None).await?;
    match answer.outcome.reply()? {
        Ok(Grant { token, lease }) => Ok((token, lease)),
        Err(Refusal::Held { holder }) if holder == RESERVED_BY => Err(Failure::new(
            ApiErrorKind::KeyHeld,
            "the key is held by holdfast files for another import, restore or deletion; try again after it",
        )),
        Err(Refusal::Held { holder }) => Err(Failure::new(
            ApiErrorKind::KeyHeld,
            format!(
                "the key is held by, or kept for, {holder}. Terminate its backend, or wait until that has ended; if the key is kept \
                 or has key URLs, run `holdfast keys prevent-renewal` before that. `holdfast files restore --restart` does all that itself"
            ),
        )),
        Err(refusal) => Err(refusal.into()),
    }
}

pub async fn unlock(app: &App, key: &KeyConfig, token: FencingToken) {
    let unlock = Command::Unlock(lock(key, token));
    if !matches!(
        timeout(UNLOCK_DEADLINE, app.proposals.proposer.propose_until_known(&unlock)).await,
        Ok(Ok(_))
    ) {
        tracing::warn!(
            key = key.name,
            "the lock of `holdfast files` was not released, and is held until it expires"
        );
    }
}

/// Tells the key's home drone that its copy of the files is stale. If this is lost, it finds out later.
pub(super) fn invalidate_working_copy(app: &App, key: &KeyConfig, home: Option<Home>) {
    if let Some(Ok(Some((_, drone)))) = home.map(|home| app.store.local().view.home_drone(&home)) {
        suggest(app, &drone, FilesJob::Look { key: key.clone() });
    }
}

/// Renews the lock while `work` runs, and then releases it.
pub(super) async fn while_locked<T>(
    app: &App,
    key: &KeyConfig,
    (token, lease): (FencingToken, LeaseConfig),
    work: impl Future<Output = T>,
) -> T {
    let renewals = async {
        loop {
            sleep(Duration::from_millis(lease.renew_ms)).await;
            // Ignore a failed renewal: if the lock is lost, the save's commit is refused.
            let _ = app.propose(Command::RenewLock(lock(key, token)), None).await;
        }
    };
    let done = tokio::select! {
        done = work => done,
        never = renewals => never,
    };
    unlock(app, key, token).await;
    done
}

/// Returns `done`, but turns an error into `Ok` if a save under fencing token `token` was committed anyway.
pub(super) async fn ok_if_committed(
    app: &App,
    key: &KeyConfig,
    token: u64,
    done: Result<(), Failure>,
) -> Result<(), Failure> {
    let Err(failure) = done else { return Ok(()) };
    let record = app.read(Consistency::Linearizable).await.ok().and_then(|it| it.view.files(key).ok()?);
    match record.and_then(|record| record.head) {
        Some(head) if head.id.generation.token == token => Ok(()),
        _ => Err(failure),
    }
}

/// Runs a restore or delete job on a drone, under a lock. `job` receives the lock's token.
pub async fn run_on_drone(
    app: &App,
    key: &KeyConfig,
    (store, epoch): (&str, u64),
    store_drones: &StoreDrones,
    job: impl FnOnce(u64) -> FilesJob,
) -> Result<(), Failure> {
    let home = app.store.local().view.files(key)?.and_then(|record| record.home);
    let (token, lease) = reserve(app, key, store, epoch).await?;
    let job = job(token.0);
    let done = while_locked(app, key, (token, lease), store_drones.run(app, &job)).await;
    ok_if_committed(app, key, token.0, done.map(drop)).await?;
    invalidate_working_copy(app, key, home);
    if matches!(job, FilesJob::Delete { .. }) {
        // Notify all drones of the store: any of them may have a cached or leftover copy of the old files.
        store_drones.suggest_to_all(app, &FilesJob::Look { key: key.clone() });
    }
    Ok(())
}

/// Commits a save that the operator uploaded as the key's latest, and releases the key's lock.
pub async fn commit(
    app: &App,
    key: &KeyConfig,
    FilesCommit { store, parent, save, .. }: FilesCommit,
) -> Result<(), Failure> {
    let id = save.id;
    let home = app.store.local().view.files(key)?.and_then(|record| record.home);
    let change =
        FilesAction::Change { key: key.clone(), drone: None, change: FilesChange::Replace { parent, save } };
    let command = FilesCommand { store, epoch: id.generation.epoch, action: change };
    match confirmed::propose(app, command).await?.outcome.reply()? {
        FilesVerdict(Verdict::Done, _) => {
            unlock(app, key, FencingToken(id.generation.token)).await;
            invalidate_working_copy(app, key, home);
            Ok(())
        }
        FilesVerdict(Verdict::Fenced, _) => Err(Failure::new(
            ApiErrorKind::NotHolder,
            "the token of this save does not hold the lock of an import into this store, or no longer; import again",
        )),
        FilesVerdict(..) => Err(Failure::new(
            ApiErrorKind::ChangeUnsafe,
            "the key's last save is not this save's parent, or this cluster does not own the store in its epoch; import again",
        )),
    }
}

/// Records that this cluster, as the new owner of `store`, waits for unsaved files from the drone data
/// directories with the ids `awaited`. It keeps waiting for earlier ids only if a drone still has them.
pub async fn await_files(
    app: &App,
    store: &str,
    epoch: u64,
    mut awaited: Vec<String>,
) -> Result<(), Failure> {
    let view = app.read(Consistency::Linearizable).await?.view;
    let earlier: BTreeSet<String> =
        view.files_store(store)?.unwrap_or_default().awaited.into_iter().collect();
    view.each_recent_drone(0, |_, drone| awaited.extend(drone.data_id.filter(|id| earlier.contains(id))))?;
    awaited.sort_unstable();
    awaited.dedup();
    awaited.truncate(FILES_AWAITED_MAX);
    let answer = app.propose(command(store, epoch, FilesAction::Own { awaited }), None).await?;
    let Accepted(_) = answer.outcome.reply()?;
    Ok(())
}
