//! Passes each command for files to its rule.

use super::commands::{FilesAction, FilesCommand, ReplicasCommand};
use super::limits::ACCEPTED_LOSS_MS;
use crate::entry::{Applier, Outcome};
use crate::tables::{ReadState, StateError};
use holdfast_types::files::{ReplicaId, Verdict};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(crate) fn replicas(&mut self, command: &ReplicasCommand) -> Result<Outcome, StateError> {
        let mut record = self.view().copies()?;
        match command {
            // A lock needs no confirmation, and the checks before a proposal would not see it in here.
            ReplicasCommand::Confirmed { command, .. }
                if matches!(command.action, FilesAction::Reserve { .. }) =>
            {
                return Ok(Outcome::Updated(false));
            }
            ReplicasCommand::Confirmed { copies: replicas, command } => return self.files(command, replicas),
            ReplicasCommand::AcceptLoss { member } => {
                record.accepted_loss = Some((*member, self.now_ms.saturating_add(ACCEPTED_LOSS_MS)));
            }
            ReplicasCommand::Directory { member, directory, voters } => {
                let known = &mut record.voters;
                if known.directories.get(member) == directory.as_ref()
                    || !self.view().member_ids()?.members().contains(member)
                {
                    return Ok(Outcome::Updated(false));
                }
                known.directories.remove(member);
                known.directories.extend(directory.map(|directory| (*member, directory)));
                if known.sets.is_empty() {
                    known.sets.clone_from(voters);
                }
                known.index = self.at.index;
            }
        }
        self.put_replicas(&record);
        Ok(Outcome::Updated(true))
    }

    /// `replicas` have confirmed the save that the command names.
    pub(crate) fn files(
        &mut self,
        FilesCommand { store: url, epoch, action }: &FilesCommand,
        replicas: &[ReplicaId],
    ) -> Result<Outcome, StateError> {
        let store = self.view().owned_files_store(url)?.filter(|store| store.epoch == *epoch);
        match (action, store) {
            (FilesAction::Own { awaited }, None) => self.own_store(url, *epoch, awaited),
            (FilesAction::Own { awaited }, Some(store)) => self.await_again(url, store, awaited),
            (FilesAction::Reserve { key }, _) => self.reserve(url, key),
            (FilesAction::Listed { .. }, None) => Ok(Outcome::Updated(false)),
            (FilesAction::Listed { data_id }, Some(mut store)) => {
                if store.awaited.contains(data_id) {
                    self.note_if_late(&mut store);
                }
                store.awaited.retain(|awaited| awaited != data_id);
                self.put_store(url, &store);
                Ok(Outcome::Updated(true))
            }
            (FilesAction::Change { key, .. } | FilesAction::Checkpoint { key, .. }, None) => {
                Ok(Outcome::Files(Verdict::Changed, Box::new(self.view().files(key)?.unwrap_or_default())))
            }
            (FilesAction::Change { key, drone, change }, Some(store)) => {
                self.change_files(url, store, key, drone.as_ref(), change, replicas)
            }
            (FilesAction::Checkpoint { key, action }, Some(store)) => {
                self.checkpoint(url, store, key, action, replicas)
            }
            (FilesAction::Code { template, action }, Some(store)) => {
                self.code(url, store, template, action, replicas)
            }
            (FilesAction::Code { .. }, None) => Ok(Outcome::Files(Verdict::Changed, Box::default())),
            (FilesAction::Move { key, from, head }, Some(store)) => {
                self.move_files(key, from, *head, (url, store), replicas)
            }
            (FilesAction::Adopt { key, save, may_have_lost }, _) if self.is_built_in(url) => {
                self.adopt(key, *save, *may_have_lost, replicas)
            }
            (FilesAction::Move { .. } | FilesAction::Adopt { .. }, _) => Ok(Outcome::Updated(false)),
        }
    }
}
