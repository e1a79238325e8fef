//! `holdfast files take-over`, which can first fill the built-in store from a backup.

pub(crate) mod backup;
mod branch;
pub(crate) mod checkpoints;
pub(crate) mod losses;

use super::args::TakeOverArgs;
use super::store::{self, Access};
use crate::commands::cluster::retry_until_done;
use crate::common::format::clean;
use crate::common::stores::{open_external, or_damage};
use crate::common::{CliError, Out, confirm, failed, usage};
use holdfast_api::files::{FilesStoreInfo, SaveId};
use holdfast_api::files_record::CLUSTER_STORE;
use holdfast_client::Client;
use holdfast_files::{FilesError, KeyStore, Store};
use std::io::IsTerminal;

const RISK: &str = "\
This cluster becomes the owner of the store. The cluster that has owned it until now can then neither save nor delete there, \
and what its backends have not saved yet is not seen here.\n\
Do this if this cluster replaces the other, as after `holdfast snapshot restore`. Do not do it on a test cluster that uses \
the store of a cluster in production, nor if the store only looks empty, as one that is not mounted does: keys would go on without \
their saves.";

pub(super) async fn run(
    client: &Client,
    access: Access<'_>,
    args: TakeOverArgs,
    out: &Out,
) -> Result<(), CliError> {
    let TakeOverArgs { files_store, accept_loss, from, yes } = args;
    let named = store::normal_url(files_store.as_deref())?;
    let backup = from.as_deref().map(open_external).transpose()?;
    if backup.is_some() && !accept_loss {
        return Err(usage!("--from needs --accept-loss, because a backup lacks what was saved after it"));
    }
    if let Some(url) = named.as_deref().filter(|url| backup.is_some() && *url != CLUSTER_STORE) {
        return Err(usage!("--from copies only into {CLUSTER_STORE}, but the store is {url}"));
    }
    let loss = if accept_loss { possible_loss(backup.as_ref()) } else { String::new() };
    let ask = || confirm(&format!("{RISK}{loss}"), "Take the store over?", "to take the store over", out);
    // Without a terminal or `--yes`, `ask` always fails, so call it now, before anything is copied.
    if !yes && !std::io::stdin().is_terminal() {
        return ask();
    }
    if let Some(from) = &backup {
        refuse_if_owned(client, from).await?;
        let built_in = store::open(CLUSTER_STORE, access)?;
        let backup::FillReport { damaged, mixed } =
            backup::fill(client, &client.list_files_and_code().await?, from, &built_in, yes, out).await?;
        mixed.iter().for_each(|text| out.note(text));
        damaged.iter().for_each(|key| out.note(&key.text));
        if damaged.iter().any(|key| !key.has_earlier_save) {
            return Err(failed!(
                "cannot copy those keys, so the store is not taken over. The others are copied: run this command \
                 without --from to go on"
            ));
        }
    }
    let url = match named.as_deref() {
        None if backup.is_some() || has_only_built_in(client).await => Some(CLUSTER_STORE),
        named => named,
    };
    if url == Some(CLUSTER_STORE) {
        list_losses(client, backup.is_some(), out).await?;
    }
    if !yes {
        ask()?;
    }
    let taken = retry_until_done(|| client.take_over_files_with(url, accept_loss)).await?;
    let epoch = taken.epoch.map_or_default(|epoch| format!(", in epoch {epoch}"));
    out.result(&taken, &format!("this cluster owns {}{epoch}", clean(&taken.url)))?;
    if accept_loss && taken.url == CLUSTER_STORE {
        out.note(possible_loss(backup.as_ref()).trim_start());
    }
    // The cluster now owns the store, so failing to list the other stores must not fail the command.
    let stores = client.files_stores().await.unwrap_or_default();
    for other in stores.iter().filter(|store| store.epoch.is_none() && store.url != taken.url) {
        out.note(&take_over_hint(other));
    }
    if taken.url == CLUSTER_STORE
        && taken.epoch.is_some()
        && let Err(error) = checkpoints::forget_lost(client, &store::open(CLUSTER_STORE, access)?, out).await
    {
        out.note(&format!("warning: the checkpoints are not checked; run this command again: {error}"));
    }
    Ok(())
}

fn possible_loss(backup: Option<&Store>) -> String {
    let since = backup.map_or_default(|backup| format!(" since the last backup to {}", backup.url()));
    format!(
        "\nWhat only the lost controllers have stored{since} may be missing, even if it was acknowledged. A key may then go back to \
         an earlier save or start empty, and deleted files may return. Each key's next start is told that it may have gone back."
    )
}

/// Returns true if only the built-in store is in use. Returns false if the stores cannot be listed, so that
/// `files take-over` then names no store in its request, and the controller picks one.
pub(crate) async fn has_only_built_in(client: &Client) -> bool {
    let Ok(stores) = client.files_stores().await else { return false };
    if stores.is_empty() {
        // A cluster restored from before its first save lists no store, so look for files on the controllers.
        return client.files_status().await.is_ok_and(|it| it.controllers.iter().any(|copy| copy.bytes > 0));
    }
    let is_built_in = |store: &FilesStoreInfo| store.url == CLUSTER_STORE;
    stores.iter().any(is_built_in)
        && stores.iter().all(|it| is_built_in(it) || (it.keys == 0 && it.drones == 0))
}

/// Returns a note that this cluster does not own `store`, with the command that makes it the owner.
pub(crate) fn take_over_hint(store: &FilesStoreInfo) -> String {
    let url = clean(&store.url);
    let when = if store.drones == 0 && url != CLUSTER_STORE { " once a drone offers it" } else { "" };
    format!("{url} is not taken over; run `holdfast files take-over --files-store {url}`{when}")
}

/// Refuses `--from` if this cluster already owns the built-in store. The backup's owner records are copied
/// too, and could make another cluster the owner. This cluster would also ignore the copied saves.
async fn refuse_if_owned(client: &Client, backup: &Store) -> Result<(), CliError> {
    if client.files_stores().await?.iter().any(|store| store.url == CLUSTER_STORE && store.epoch.is_some()) {
        return Err(failed!(
            "this cluster already owns {CLUSTER_STORE}, and --from is for one that was just restored. To bring single keys back, \
             use `holdfast files restore KEY --from {}`",
            backup.url()
        ));
    }
    Ok(())
}

/// Prints the keys that the take-over would roll back to an earlier save.
async fn list_losses(client: &Client, has_backup: bool, out: &Out) -> Result<(), CliError> {
    let plan = retry_until_done(|| client.prepare_files_take_over()).await?;
    if let Some(text) = losses::text(&plan, &client.list_files_and_code().await?) {
        out.note(&text);
        if !has_backup {
            out.note(
                "A backup of the files may have newer saves. Pass it as --from, or after the take-over use \
                 `holdfast files restore KEY --from URL`.",
            );
        }
    }
    Ok(())
}

async fn is_complete(files: &KeyStore, id: SaveId) -> Result<bool, FilesError> {
    let Ok(save) = or_damage(files.read_save(id).await)? else { return Ok(false) };
    Ok(!files.without_incomplete(&[save]).await?.is_empty())
}
