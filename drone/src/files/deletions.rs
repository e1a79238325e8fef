//! Removes the working copies that were set aside before an operator deleted their key's files.

use super::keeper::FilesKeeper;
use super::slot::blocking;
use holdfast_agent::files::{Failure, Result};
use holdfast_api::KeyConfig;
use std::sync::Arc;
use tracing::info;

/// Discards the unusable working copies that were kept for the operator, if their key's files have since been
/// deleted. With `only`, checks just that key.
pub(super) async fn drop_deleted(keeper: &FilesKeeper, only: Option<&KeyConfig>) -> Result<()> {
    let copies = Arc::clone(&keeper.copies);
    let mut set_aside = blocking(move || copies.list_set_aside()).await?;
    set_aside
        .retain(|(_, key, _)| only.is_none_or(|it| it.namespace == key.namespace && it.name == key.name));
    for (dir, key, written) in set_aside {
        let logged = match keeper.read(&key).await {
            // The key's files have moved to another store, so keep this working copy for the operator.
            Err(Failure::Refused(_)) => continue,
            read => read?,
        };
        if logged.log.is_owner && logged.record.has_deleted(written, logged.log.epoch) {
            info!(
                key.namespace,
                key = key.name,
                "discarding a set-aside working copy: the key's files were deleted"
            );
            let copies = Arc::clone(&keeper.copies);
            blocking(move || copies.discard(&dir)).await?;
        }
    }
    Ok(())
}
