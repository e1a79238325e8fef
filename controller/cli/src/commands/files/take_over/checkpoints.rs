//! The restored records may name saves that the store has lost, or has collected since the backup.

use super::{is_complete, records};
use crate::common::format::{clean, key};
use crate::common::{CliError, Out};
use holdfast_api::files::FilesRequest;
use holdfast_client::Client;
use holdfast_files::Store;

/// Removes those names, so that no history offers them and no backup looks for them.
pub(crate) async fn forget_lost(client: &Client, store: &Store, out: &Out) -> Result<(), CliError> {
    let mut records = records(client).await?;
    records.retain(|record| record.store == store.url() && !record.checkpoints.is_empty());
    for record in records {
        let files = store.key(&record.namespace, &record.name);
        // The store may only look empty, as one that is not mounted does.
        if record.head.is_some() && files.largest_id().await?.is_none() {
            continue;
        }
        for (name, save) in &record.checkpoints {
            if is_complete(&files, save.id).await? {
                continue;
            }
            let request = FilesRequest::new(&record.name, &record.namespace).with_checkpoint(name);
            client.forget_files_save(&request).await?;
            if *name != save.id.to_string() {
                let key = key(&record.namespace, &record.name);
                out.note(&format!("{key} has lost its checkpoint {}", clean(name)));
            }
        }
    }
    Ok(())
}
