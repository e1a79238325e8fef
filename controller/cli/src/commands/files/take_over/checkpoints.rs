//! After a cluster restore, cleans up checkpoints whose saves the store has lost or garbage-collected.

use super::is_complete;
use crate::common::format::{clean, key};
use crate::common::{CliError, Out, if_found};
use holdfast_api::code::is_code_key;
use holdfast_api::files::{FilesInfo, FilesRequest};
use holdfast_api::files_record::is_unnamed;
use holdfast_api::templates::TemplateConfig;
use holdfast_client::Client;
use holdfast_files::{KeyStore, Store};

/// Removes the checkpoints whose saves are incomplete, so that no history or backup refers to them.
pub(crate) async fn forget_lost(client: &Client, store: &Store, out: &Out) -> Result<(), CliError> {
    let mut records = client.list_files_and_code().await?;
    records.retain(|record| record.store == store.url() && !record.checkpoints.is_empty());
    for record in records {
        let files = store.key(&record.namespace, &record.name);
        if is_code_key(&record.namespace, &record.name) {
            report_lost_code(client, &record, &files, out).await?;
            continue;
        }
        // Keep a key's checkpoints if the store has none of its saves: the store may only be unmounted.
        if record.head.is_some() && files.largest_id().await?.is_none() {
            continue;
        }
        for (name, save) in &record.checkpoints {
            if is_complete(&files, save.id).await? {
                continue;
            }
            let request = FilesRequest::new(&record.name, &record.namespace).with_checkpoint(name);
            client.forget_files_save(&request).await?;
            if !is_unnamed(name, save) {
                let key = key(&record.namespace, &record.name);
                out.note(&format!("{key} has lost its checkpoint {}", clean(name)));
            }
        }
    }
    Ok(())
}

/// Warns of template versions whose code is lost. Removes no checkpoint, since the versions refer to them.
async fn report_lost_code(
    client: &Client,
    record: &FilesInfo,
    files: &KeyStore,
    out: &Out,
) -> Result<(), CliError> {
    let Some(history) = if_found(client.template_versions(&record.name).await)? else { return Ok(()) };
    let mut lost = Vec::new();
    for stored in &history.versions {
        if let Some(id) = TemplateConfig::of_shown(&stored.spawn_config).code
            && !is_complete(files, id).await?
        {
            lost.push(stored.version);
        }
    }
    let name = clean(&record.name);
    if lost.contains(&history.current) {
        out.note(&format!("warning: template {name} has lost its code; deploy it again with --code"));
    } else if !lost.is_empty() {
        out.note(&format!(
            "template {name} has lost the code of its versions {lost:?}, but not the current one"
        ));
    }
    Ok(())
}
