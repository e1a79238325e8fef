//! `holdfast files take-over`, which can first fill the built-in store from a backup.

use super::args::TakeOverArgs;
use super::copying::{copy_claims, each_key};
use super::source::{SourceKey, verified};
use super::store::{self, Access};
use crate::commands::cluster::when_done;
use crate::common::format::{clean, count, key};
use crate::common::stores::open_external;
use crate::common::{CliError, Out, confirm, progress};
use holdfast_api::files::{FilesStoreInfo, SaveKind};
use holdfast_api::files_record::CLUSTER_STORE;
use holdfast_client::Client;
use holdfast_files::{FilesError, Store};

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
        return Err(CliError::Usage(
            "--from needs --accept-loss, because a backup lacks what was saved after it".to_owned(),
        ));
    }
    if let Some(url) = named.as_deref().filter(|url| backup.is_some() && *url != CLUSTER_STORE) {
        return Err(CliError::Usage(format!(
            "--from copies only into {CLUSTER_STORE}, but the store is {url}"
        )));
    }
    if !yes {
        let loss = if accept_loss { possible_loss(backup.as_ref()) } else { String::new() };
        confirm(&format!("{RISK}{loss}"), "Take the store over?", "to take the store over", out)?;
    }
    if let Some(backup) = &backup {
        fill(client, backup, &store::open(CLUSTER_STORE, access)?, out).await?;
    }
    let url = match named.as_deref() {
        None if backup.is_some() || has_only_built_in(client).await => Some(CLUSTER_STORE),
        named => named,
    };
    let taken = when_done(|| client.take_over_files_with(url, accept_loss)).await?;
    let epoch = taken.epoch.map(|epoch| format!(", in epoch {epoch}")).unwrap_or_default();
    out.result(&taken, &format!("this cluster owns {}{epoch}", clean(&taken.url)))?;
    if accept_loss && taken.url == CLUSTER_STORE {
        out.note(possible_loss(backup.as_ref()).trim_start());
    }
    // The store is taken, so a failed listing must not fail the command.
    let stores = client.files_stores().await.unwrap_or_default();
    for other in stores.iter().filter(|store| store.epoch.is_none() && store.url != taken.url) {
        let url = clean(&other.url);
        let when = if other.drones == 0 && url != CLUSTER_STORE { " once a drone offers it" } else { "" };
        out.note(&format!(
            "{url} is not taken over; run `holdfast files take-over --files-store {url}`{when}"
        ));
    }
    Ok(())
}

fn possible_loss(backup: Option<&Store>) -> String {
    let since =
        backup.map(|backup| format!(" since the last backup to {}", backup.url())).unwrap_or_default();
    format!(
        "\nWhat only the lost controllers have stored{since} may be missing, even if it was acknowledged. A key may then go back to \
         an earlier save or start empty, and deleted files may return. Each key's next start is told that it may have gone back."
    )
}

/// If the requests fail, the controller chooses the store, or says why it cannot.
async fn has_only_built_in(client: &Client) -> bool {
    let Ok(stores) = client.files_stores().await else { return false };
    if stores.is_empty() {
        // The controllers' backup may be older than the first use of the store.
        return client.files_status().await.is_ok_and(|it| it.controllers.iter().any(|copy| copy.bytes > 0));
    }
    let is_built_in = |store: &FilesStoreInfo| store.url == CLUSTER_STORE;
    stores.iter().any(is_built_in)
        && stores.iter().all(|it| is_built_in(it) || (it.keys == 0 && it.drones == 0))
}

/// Copies the claims, and each key's last save, into the built-in store. The take-over then finds them by listing.
async fn fill(client: &Client, backup: &Store, built_in: &Store, out: &Out) -> Result<(), CliError> {
    let url = backup.url();
    // The backup's claims could displace this cluster's own, and its saves would not count.
    if client.files_stores().await?.iter().any(|store| store.url == CLUSTER_STORE && store.epoch.is_some()) {
        return Err(CliError::Failed(format!(
            "this cluster already owns {CLUSTER_STORE}, and --from is for one that was just restored. To bring single keys back, \
             use `holdfast files export --files-store {url}` and `holdfast files import`"
        )));
    }
    let claims = backup.claims().await?;
    if claims.is_empty() {
        return Err(CliError::Failed(format!("{url} has no backup of files; check the URL")));
    }
    let found = progress::until("listing the backup", backup.other_keys(std::iter::empty())).await?;
    let keys: Vec<SourceKey> = found.iter().map(SourceKey::without_record).collect();
    copy_claims(&claims, built_in).await?;
    let (copied, failures) = each_key(&keys, |key| copy_newest(key, backup, built_in, out)).await;
    let advice = "The store is not taken over. Run this command again, or without --from to go on without those keys' files.";
    failures.check("cannot copy", advice)?;
    out.note(&format!("copied {} from {url}", count(copied.len() as u64, "key")));
    Ok(())
}

/// An interrupted backup can leave a manifest whose save is incomplete. The save before it is then still whole.
async fn copy_newest(of: &SourceKey, backup: &Store, built_in: &Store, out: &Out) -> Result<(), CliError> {
    let source = of.files_in(backup);
    let target = of.files_in(built_in);
    let mut damage = None;
    for id in source.save_ids().await? {
        let why = match target.complete(id, None, verified(backup)).await {
            Ok(_) => {
                if let Some(why) = &damage {
                    let key = key(&of.namespace, &of.name);
                    out.note(&format!(
                        "{key} gets the earlier save {id}, because a later one is incomplete: {why}"
                    ));
                }
                return Ok(());
            }
            Err(FilesError::Damaged(why)) => why,
            Err(error) => return Err(error.into()),
        };
        damage = Some(clean(&why));
        // An unreadable manifest may be that of a deletion, which must not be undone.
        if !source.read_save(id).await.is_ok_and(|save| save.kind != SaveKind::Delete) {
            break;
        }
    }
    damage.map_or(Ok(()), |why| Err(CliError::Failed(why)))
}
