//! Direct access to a store, with this machine's credentials.

use crate::common::format::clean;
use crate::common::stores::{open_external, or_damage};
use crate::common::{CliError, KeyArgs, Out, failed, progress};
use holdfast_api::files::{Save, SaveId};
use holdfast_api::files_record::{CLUSTER_STORE, is_cluster_store};
use holdfast_api::time::WallTime;
use holdfast_files::{ClusterAccess, FilesError, KeyStore, Store};
use std::pin::pin;
use std::time::Duration;

const UPDATE: Duration = Duration::from_millis(100);

impl From<FilesError> for CliError {
    /// Sanitizes the error's text for the terminal, since it may quote a store's response or a file name.
    fn from(error: FilesError) -> Self {
        Self::Failed(clean(&error.to_string()))
    }
}

/// A callback that loads the credentials for the built-in store. Other stores do not call it.
pub(crate) type Access<'a> = &'a dyn Fn() -> Result<ClusterAccess, CliError>;

pub(super) fn open(url: &str, access: Access<'_>) -> Result<Store, CliError> {
    if is_cluster_store(url) { Ok(Store::of_cluster(access()?)?) } else { open_external(url) }
}

/// Normalizes a store URL to the form in which drones report it.
pub(super) fn normal_url(url: Option<&str>) -> Result<Option<String>, CliError> {
    match url {
        None => Ok(None),
        Some(url) if is_cluster_store(url) => Ok(Some(CLUSTER_STORE.to_owned())),
        Some(url) => Ok(Some(open_external(url)?.url().to_owned())),
    }
}

/// Returns the save with `id`, or else the key's newest save in the store.
pub(super) async fn find(store: &Store, of: &KeyArgs, id: Option<SaveId>) -> Result<Save, CliError> {
    let _spinner = progress::spinner("reading the store");
    let files = store.key(&of.namespace, &of.name);
    let url = store.url();
    let Some(id) = id else {
        return match files.largest().await {
            Err(FilesError::Damaged(why)) => {
                let earlier = readable(&files).await?.first().map(|save| save.id);
                let remedy = earlier.map(|id| format!("`--save {id}` exports the one before it"));
                let remedy = remedy.as_deref().unwrap_or("there is no earlier one");
                Err(failed!("the last save of {of} cannot be read; {remedy}: {}", clean(&why)))
            }
            largest => largest?.ok_or_else(|| no_save(store, of)),
        };
    };
    // Word the error for both a mistyped id and a lost save, since `read_save` reports both as damage.
    or_damage(files.read_save(id).await)?.map_err(|why| {
        let why = clean(&why);
        failed!("{url} has no readable save {id} of {of}: {why}; `holdfast files history` lists its saves")
    })
}

fn no_save(store: &Store, of: &KeyArgs) -> CliError {
    failed!("{} has no save of {of}; check the URL, the name and --namespace", store.url())
}

/// Returns the history of the key's newest save, omitting that save if its manifest is damaged.
async fn readable(files: &KeyStore) -> Result<Vec<Save>, FilesError> {
    let Some(head) = files.largest_id().await? else { return Ok(Vec::new()) };
    files.history(head, None, WallTime::now().wall_ms(), u64::MAX).await
}

pub(super) async fn history(store: &Store, of: &KeyArgs, out: &Out) -> Result<Vec<Save>, CliError> {
    let files = store.key(&of.namespace, &of.name);
    match or_damage(progress::until("reading the store", files.largest()).await)? {
        Err(why) => out.note(&format!("the last save is not listed: {}", clean(&why))),
        Ok(None) => return Err(no_save(store, of)),
        Ok(Some(_)) => {}
    }
    let saves = progress::until("reading the store", readable(&files)).await?;
    let Some((last, earlier)) = saves.split_first() else { return Ok(saves) };
    Ok([vec![*last], progress::until("reading the store", files.without_incomplete(earlier)).await?].concat())
}

pub(crate) async fn with_bar<T>(
    doing: &str,
    total: Option<u64>,
    done_bytes: impl Fn() -> u64,
    work: impl Future<Output = T>,
) -> T {
    let bar = progress::bytes(doing, total);
    let mut work = pin!(work);
    loop {
        match tokio::time::timeout(UPDATE, &mut work).await {
            Ok(done) => return done,
            Err(_) => bar.set_position(done_bytes()),
        }
    }
}
