//! Proposes commands about files. A new save in the built-in store first needs the replicas' confirmations.

use crate::app::{APPLY_DEADLINE, App};
use crate::error::Failure;
use holdfast_api::KeyConfig;
use holdfast_api::files_record::{CLUSTER_STORE, SaveId, Verdict, code_key};
use holdfast_raft_store::Answer;
use holdfast_state::entry::Outcome;
use holdfast_state::files::{
    CheckpointAction, CodeAction, CopyReads, FilesAction, FilesCommand, ReplicasCommand,
};
use holdfast_state::log::Command;

/// Maximum attempts to have the voters confirm a save. An attempt fails if they or their disks change.
const ATTEMPTS_MAX: usize = 3;

/// Proposes `command` once the replicas confirm that they hold the save that it names, if any. Fails with
/// `NotFound` if no replica has the whole save.
pub async fn propose(app: &App, command: FilesCommand) -> Result<Answer, Failure> {
    let Some((key, save)) = unconfirmed(app, &command)? else {
        return app.propose(Command::Files(Box::new(command)), None).await;
    };
    let mut attempts = 0;
    loop {
        let copies = app.copies.confirm(&key, save).await?;
        let confirmed = ReplicasCommand::Confirmed { copies: copies.clone(), command: command.clone() };
        let answer = app.propose(Command::Copies(Box::new(confirmed)), None).await?;
        attempts += 1;
        if !matches!(answer.outcome, Outcome::Files(Verdict::Wait, _)) || attempts == ATTEMPTS_MAX {
            return Ok(answer);
        }
        app.store.wait_applied(answer.index, APPLY_DEADLINE).await?;
        if app.store.local().view.copies()?.voters.are_enough(&copies) {
            return Ok(answer);
        }
    }
}

fn unconfirmed(app: &App, command: &FilesCommand) -> Result<Option<(KeyConfig, SaveId)>, Failure> {
    Ok(match &command.action {
        _ if command.store != CLUSTER_STORE => None,
        FilesAction::Change { key, change, .. } => {
            let required = app.store.local().view.required_save(key)?.and_then(|required| required.save);
            change
                .new_head()
                .filter(|head| Some(head.id) > required.map(|save| save.id))
                .map(|head| (key.clone(), head.id))
        }
        FilesAction::Move { key, head, .. } => head.map(|head| (key.clone(), head.id)),
        FilesAction::Checkpoint { key, action: CheckpointAction::Fork { save, .. } } => {
            Some((key.clone(), save.id))
        }
        FilesAction::Code { template, action: CodeAction::Commit(save) } => {
            Some((code_key(template), save.id))
        }
        _ => None,
    })
}

/// Allows promoting or removing controller `member` although the file replicas lack saves, which may be lost.
pub async fn accept_loss(app: &App, member: u64) -> Result<(), Failure> {
    app.propose(Command::Copies(Box::new(ReplicasCommand::AcceptLoss { member })), None).await?;
    Ok(())
}
