use super::args::{ForkArgs, SaveArg};
use super::{POLL, explained, report};
use crate::common::format::key;
use crate::common::saves::described;
use crate::common::{CliError, KeyArgs, Out, every, failed, progress};
use backon::Retryable;
use holdfast_api::files::{CopyFiles, FilesInfo, FilesRequest, SaveId};
use holdfast_client::{Client, ClientError};
use std::time::Duration;

/// Asks the cluster for the id of the save called `name`, since the store does not record names.
pub(super) async fn id_of(client: &Client, of: &KeyArgs, name: &str) -> Result<SaveId, CliError> {
    let info = client.files(&of.name, &of.namespace).await?;
    info.checkpoints
        .get(name)
        .map(|save| save.id)
        .ok_or_else(|| failed!("{of} has no save named {name}; `holdfast files show` lists the names"))
}

async fn save_completely(
    client: &Client,
    request: &FilesRequest,
    wait_ms: u64,
) -> Result<FilesInfo, CliError> {
    let saving = (|| client.save_files(request))
        .retry(every(POLL, Duration::from_millis(wait_ms)))
        // Retry if the request timed out while the save was still in progress.
        .when(|error| matches!(error, ClientError::OutcomeUnknown { .. }));
    Ok(progress::until("saving", saving).await?)
}

pub(super) async fn give(
    client: &Client,
    of: &KeyArgs,
    template: &str,
    wait_ms: u64,
    out: &Out,
) -> Result<(), CliError> {
    let mut request = FilesRequest::new(&of.name, &of.namespace);
    request.give_to = Some(template.to_owned());
    let info = save_completely(client, &request, wait_ms).await?;
    let owner = if template.is_empty() { "no template" } else { template };
    out.result(&info, &format!("the files of {of} belong to {owner}"))
}

pub(super) async fn save(
    client: &Client,
    of: &KeyArgs,
    name: &str,
    wait_ms: u64,
    out: &Out,
) -> Result<(), CliError> {
    let request = FilesRequest::new(&of.name, &of.namespace).with_checkpoint(name);
    let info = save_completely(client, &request, wait_ms).await?;
    let save = info.checkpoints.get(name).map_or_default(|save| format!(": {}", described(save)));
    out.result(&info, &format!("the files of {of} are saved as {name}{save}"))
}

pub(super) async fn forget(client: &Client, of: &KeyArgs, name: &str, out: &Out) -> Result<(), CliError> {
    let info =
        client.forget_files_save(&FilesRequest::new(&of.name, &of.namespace).with_checkpoint(name)).await?;
    out.result(&info, &format!("{of} no longer has a save named {name}"))
}

pub(super) async fn copy(client: &Client, args: ForkArgs, out: &Out) -> Result<(), CliError> {
    let request = CopyFiles::new(&args.from, &args.to, &args.namespace);
    let request = match args.save {
        Some(SaveArg::Id(id)) => request.with_save(id),
        Some(SaveArg::Name(name)) => request.with_checkpoint(name),
        None => request,
    };
    let info = progress::until("copying", client.copy_files(&request)).await.map_err(explained)?;
    report(&info, &format!("copied from {}", key(&args.namespace, &args.from)), out)
}
