//! `holdfast files restore --from`: pipes an export from a backup into an import, which verifies every byte.

use super::args::{RestoreArgs, SaveArg};
use super::import::{self, SaveOrigin};
use super::source;
use super::store::{self, Access};
use crate::common::format::{clean, time};
use crate::common::stores::open_external;
use crate::common::{CliError, Out, failed, if_found, progress};
use holdfast_api::alarms::AlarmTime;
use holdfast_api::files::{FilesInfo, FilesRequest, FilesState, Save, SaveKind};
use holdfast_client::Client;
use holdfast_files::{Backup, FilesError, KeptSaves, KeyStore, Progress, Store};
use std::os::fd::OwnedFd;

/// A save in a backup, and the cluster's store into which it will be restored.
pub(super) struct BackupRestore {
    pub(super) save: Save,
    from: KeyStore,
    to: Store,
}

impl BackupRestore {
    /// Finds the save and its destination without changing anything, so that a typo cannot stop a backend.
    pub(super) async fn find(
        client: &Client,
        access: Access<'_>,
        url: &str,
        args: &RestoreArgs,
    ) -> Result<Self, CliError> {
        let of = &args.change.key;
        let backup = open_external(url)?.with_retry_budget();
        let url = backup.url();
        let from = backup.key(&of.namespace, &of.name);
        let kept = progress::until("reading the backup", Backup::open(&backup)).await?.saves(&from).await?;
        let at_ms = args.at.as_deref().map(|at| AlarmTime::at(at).resolve(0)).transpose()?;
        let save = choose(&kept, args.save.as_ref(), at_ms).map_err(|why| {
            let advice = if kept.saves.is_empty() && kept.unreadable.is_none() {
                "check the name and --namespace".to_owned()
            } else {
                format!("`holdfast files generations {url} KEY` lists its saves")
            };
            failed!("cannot restore {of}: {why}; {advice}")
        })?;
        let recorded = if_found(client.files(&of.name, &of.namespace).await)?;
        let stores = client.files_stores().await?;
        // Restore into the store in the key's record. Ignore that record if the key's files were deleted and
        // no drone uses the store any more, since such a key may start in any store.
        let is_offered = |url: &str| stores.iter().any(|store| store.url == url && store.drones > 0);
        let recorded = recorded.filter(|info| info.state != FilesState::Deleted || is_offered(&info.store));
        let to = match args.change.files_store.clone().or(recorded.map(|info| info.store)) {
            Some(to) => to,
            None => source::choose(&stores, None, url)?.url.clone(),
        };
        Ok(Self { save, from, to: store::open(&to, access)? })
    }

    /// Restores the save. `request` names the key, and says whether to stop its backend first.
    pub(super) async fn run(
        &self,
        client: &Client,
        request: FilesRequest,
        out: &Out,
    ) -> Result<FilesInfo, CliError> {
        let request = request.with_store(self.to.url());
        let (reader, writer) = std::io::pipe().map_err(|error| CliError::io("creating a pipe", error))?;
        let archive = OwnedFd::from(reader).into();
        let origin = SaveOrigin { kind: SaveKind::Restore, as_of_ms: self.save.as_of_ms };
        let progress = Progress::default();
        // Run both ends of the pipe at once. If the export fails, the import rejects the truncated archive.
        let (exported, imported) = tokio::join!(
            self.from.export(self.save.id, writer, &progress),
            import::replace_files(client, &self.to, &request, archive, Some(origin), out)
        );
        match exported {
            // A `Disk` error means that the import failed and closed the pipe, so report the import's error.
            Ok(()) | Err(FilesError::Disk(_)) => Ok(imported?.0),
            Err(error) => Err(failed!(
                "nothing was restored, because the save {} cannot be read from the backup: {}",
                self.save.id,
                clean(&error.to_string())
            )),
        }
    }
}

fn choose(kept: &KeptSaves, wanted: Option<&SaveArg>, at_ms: Option<u64>) -> Result<Save, String> {
    if let (None, Some((id, why))) = (wanted, &kept.unreadable)
        && at_ms.is_none_or(|at_ms| id.sequence <= at_ms)
    {
        return Err(format!("its last save in the backup is damaged ({})", clean(why)));
    }
    let mut saves = kept.newest_first().into_iter();
    let save = match (wanted, at_ms) {
        (Some(SaveArg::Id(id)), _) => {
            saves.find(|it| it.id == *id).ok_or(format!("the backup has no save {id}"))
        }
        (Some(SaveArg::Name(name)), _) => {
            let named = kept.saves.iter().rfind(|it| it.name.as_ref() == Some(name));
            named.map(|it| it.save).ok_or(format!("the backup has no save named {name}"))
        }
        (None, Some(at_ms)) => saves
            .find(|it| it.id.sequence <= at_ms)
            .ok_or(format!("the backup has no save from {} or earlier", time(at_ms))),
        (None, None) => {
            saves.find(|it| it.kind != SaveKind::Delete).ok_or("the backup has no files of it".to_owned())
        }
    }?;
    if save.kind == SaveKind::Delete {
        return Err(format!("its files were deleted at {}, so choose an earlier save", time(save.as_of_ms)));
    }
    Ok(save)
}
