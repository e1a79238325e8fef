//! Direct use of a store, with this machine's credentials.

use crate::clock::wall_ms;
use crate::error::CliError;
use crate::format::{clean, key};
use crate::key_args::KeyArgs;
use crate::progress;
use holdfast_api::files::{Save, SaveId};
use holdfast_files::{FilesError, Store};
use std::pin::pin;
use std::time::Duration;

/// Time between two updates of a progress bar.
const UPDATE: Duration = Duration::from_millis(100);

impl From<FilesError> for CliError {
    /// The message may quote the store, or a name from an archive.
    fn from(error: FilesError) -> Self {
        Self::Failed(clean(&error.to_string()))
    }
}

pub(super) fn open(url: &str) -> Result<Store, CliError> {
    Store::open(url).map_err(|error| CliError::Usage(error.to_string()))
}

/// The URL as drones report it.
pub(super) fn normal_url(url: Option<&str>) -> Result<Option<String>, CliError> {
    url.map(|url| Ok(open(url)?.url().to_owned())).transpose()
}

/// The save with this id, or else the store's largest.
pub(super) async fn find(store: &Store, of: &KeyArgs, id: Option<SaveId>) -> Result<Save, CliError> {
    let _spinner = progress::spinner("reading the store");
    let files = store.key(&of.namespace, &of.name);
    let (url, key) = (store.url(), key(&of.namespace, &of.name));
    let found = match id {
        Some(id) => match files.history(id, wall_ms(), 0).await {
            // The store cannot tell a mistyped id from a save that it has lost.
            Err(FilesError::Damaged(why)) => {
                return Err(CliError::Failed(format!(
                    "{url} has no readable save {id} of {key}: {}; `holdfast files history` lists its saves",
                    clean(&why)
                )));
            }
            saves => saves?.first().copied(),
        },
        None => files.largest().await?,
    };
    let none = format!("{url} has no save of {key}; check the URL, the name and --namespace");
    found.ok_or(CliError::Failed(none))
}

pub(super) async fn history(store: &Store, of: &KeyArgs) -> Result<Vec<Save>, CliError> {
    let head = find(store, of, None).await?;
    let _spinner = progress::spinner("reading the store");
    Ok(store.key(&of.namespace, &of.name).history(head.id, wall_ms(), u64::MAX).await?)
}

/// Shows `done_bytes` in a bar until `work` is done.
pub(super) async fn with_bar<T>(
    doing: &str,
    total: Option<u64>,
    done_bytes: impl Fn() -> u64,
    work: impl Future<Output = T>,
) -> T {
    let (bar, mut work) = (progress::bytes(doing, total), pin!(work));
    loop {
        match tokio::time::timeout(UPDATE, &mut work).await {
            Ok(done) => return done,
            Err(_) => bar.set_position(done_bytes()),
        }
    }
}
