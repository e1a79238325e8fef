//! Switches keys' records to another store, after the `holdfast` command has copied their saves there.

use super::confirmed;
use super::status::not_owned;
use crate::app::{App, Consistency};
use crate::error::Failure;
use futures::future::join_all;
use holdfast_api::files_copies::{KeyHead, MoveFiles};
use holdfast_api::files_record::Verdict;
use holdfast_api::{ApiErrorKind, KeyConfig};
use holdfast_raft_store::StateHandle;
use holdfast_state::entry::{Accepted, FilesVerdict, Stale};
use holdfast_state::files::{FileReads, FilesAction, FilesCommand};
use holdfast_tables::{StateError, View};

/// Moves each key to the target store. Returns, per key, `None` or the reason why it was not moved.
pub async fn move_files(app: &App, request: &MoveFiles) -> Result<Vec<Option<String>>, Failure> {
    own_target(app, request).await?;
    let moves = request.keys.iter().map(|key| move_key(app, request, key));
    Ok(join_all(moves)
        .await
        .into_iter()
        .map(|moved| moved.unwrap_or_else(|failure| Some(failure.message)))
        .collect())
}

async fn own_target(app: &App, MoveFiles { from, to, epoch, .. }: &MoveFiles) -> Result<(), Failure> {
    let refused = |why: String| Err(Failure::new(ApiErrorKind::ChangeUnsafe, why));
    let view = app.read(Consistency::Linearizable).await?.view;
    let source = view.owned_files_store(from)?.ok_or_else(|| Failure::files_unavailable(not_owned(from)))?;
    if *epoch <= source.epoch {
        return Err(Failure::invalid(
            "epoch",
            format!("must be later than {}, that of {from}", source.epoch),
        ));
    }
    if !source.awaited.is_empty() {
        return refused(format!(
            "some drones have not reported their files since {from} was taken over; see `holdfast cluster status`"
        ));
    }
    if view.owned_files_store(to)?.is_some_and(|target| target.epoch == *epoch) {
        return Ok(());
    }
    let target = to.clone();
    let has_open_keys = tokio::task::spawn_blocking(move || has_open_keys(&view, &target)).await;
    if has_open_keys.map_err(Failure::internal)?? {
        return refused(format!(
            "keys in {to} are running or unsaved, and a new epoch would end them; drain its drones too"
        ));
    }
    let own =
        FilesCommand { store: to.clone(), epoch: *epoch, action: FilesAction::Own { awaited: Vec::new() } };
    match confirmed::propose(app, own).await?.outcome.reply()? {
        Accepted(true) => app.read_back().await.map(drop),
        Accepted(false) => refused(format!("{to} is on record with epoch {epoch} or a later one")),
    }
}

fn has_open_keys(view: &View<StateHandle>, store: &str) -> Result<bool, StateError> {
    for (_, key) in view.unsaved_files(None, usize::MAX)? {
        if view.files(&key)?.is_some_and(|record| record.is_open && record.store == store) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn move_key(app: &App, request: &MoveFiles, key: &KeyHead) -> Result<Option<String>, Failure> {
    let KeyHead { name, namespace, head } = key.clone();
    let key = KeyConfig { name, namespace, tag: String::new() };
    let action = FilesAction::Move { key, from: request.from.clone(), head };
    let answer =
        confirmed::propose(app, FilesCommand { store: request.to.clone(), epoch: request.epoch, action })
            .await?;
    let why = match answer.outcome.reply()? {
        Ok(FilesVerdict(Verdict::Done, _)) => return Ok(None),
        Ok(FilesVerdict(Verdict::Unavailable, _)) => {
            "it is held, has unsaved changes, or waits for a drone to undo a failed start"
        }
        Ok(FilesVerdict(Verdict::Changed, _)) => "it has been saved again",
        Ok(FilesVerdict(Verdict::Fenced, _)) => "its files are in a third store",
        Ok(FilesVerdict(Verdict::Wait, _)) => "too few controllers have confirmed its save",
        Err(Stale) => "the epoch of the target has changed",
    };
    Ok(Some(why.to_owned()))
}
