//! Fetches each version of a template's code once for all its keys, and evicts the versions that are unused.
//!
//! A fetch needs no controller and ignores who owns the store, since a save is immutable and verified.

use super::checkouts::Checkouts;
use super::keeper::{CodeDownload, FilesKeeper};
use super::slot::blocking;
use futures::FutureExt;
use holdfast_agent::files::{CodeRetention, CodeVersion, Failure, Result};
use holdfast_api::code::{CODE_NAMESPACE, Code, is_code_key};
use holdfast_api::files_record::Usage;
use holdfast_files::Progress;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use tracing::{info, warn};

const EVICT_INTERVAL: Duration = Duration::from_secs(30);

/// Returns the directory with this code. Callers share a download, which continues if they are cancelled.
///
/// Cached code is first checked and repaired, unless this process did that less than `check_age_max` ago.
pub(super) async fn fetch_code(
    keeper: &Arc<FilesKeeper>,
    code: &Code,
    check_age_max: Duration,
) -> Result<PathBuf> {
    // Validate the template's name, since it becomes part of a path.
    if !is_code_key(CODE_NAMESPACE, &code.template) {
        return Err(Failure::Other(format!("{:?} is not the name of a template", code.template)));
    }
    let cached =
        on_disk(keeper, code, move |checkouts, version| checkouts.find_checked(version, check_age_max));
    if let Some(tree) = cached.await? {
        return Ok(tree);
    }
    let start = || start_download(Arc::clone(keeper), code.clone());
    let result = keeper.code_downloads.lock().entry(code.clone()).or_insert_with(start).result.clone();
    result.await.map_err(Failure::Other)
}

fn start_download(keeper: Arc<FilesKeeper>, code: Code) -> CodeDownload {
    let progress = Progress::default();
    let reported = progress.clone();
    let task = tokio::spawn(async move {
        let result = download(&keeper, &code, &reported).await.map_err(|failure| explain(&failure));
        if let Err(problem) = &result {
            keeper.counters.download_failures.inc();
            warn!(template = code.template, save = %code.save.id, "cannot fetch code: {problem}");
        }
        keeper.code_downloads.lock().remove(&code);
        result
    });
    let result = task.map(|joined| joined.unwrap_or_else(|e| Err(e.to_string()))).boxed().shared();
    CodeDownload { progress, result }
}

/// Formats `failure`. For a damaged save, replaces the advice meant for keys' files with advice for code.
fn explain(failure: &Failure) -> String {
    let text = failure.to_string();
    if !failure.is_damage() {
        return text;
    }
    let cause = text.split(';').next().unwrap_or_default();
    format!("{cause}; deploy the template again with `--code DIR --upload-all`")
}

async fn download(keeper: &FilesKeeper, code: &Code, progress: &Progress) -> Result<PathBuf> {
    if let Some(tree) = on_disk(keeper, code, Checkouts::check).await? {
        return Ok(tree);
    }
    let size = Usage::of_save(&code.save);
    let _promise = match keeper.reserve_room(size).await {
        Ok(promise) => promise,
        Err(_) => {
            evict_code(keeper, CodeRetention::DiskIsShort).await?;
            keeper.reserve_room(size).await?
        }
    };
    let earlier = on_disk(keeper, code, Checkouts::nearest).await?;
    let copies = Arc::clone(&keeper.copies);
    // Open `disk` before the download: syncing it reports only write errors that occur after the open.
    let (incoming, disk) = blocking(move || Ok((copies.incoming()?, File::open(&copies.root)?))).await?;
    let store = keeper.store_of(&code.key());
    let checkout = store.check_out(code.save.id, &incoming.dir, earlier.as_deref(), progress);
    keeper.health.transfer(progress, checkout).await?;
    let copies = Arc::clone(&keeper.copies);
    let tree = on_disk(keeper, code, move |checkouts, version| {
        copies.sync_file_system(&disk)?;
        checkouts.install(&incoming, version)
    })
    .await?;
    keeper.counters.downloads.inc();
    info!(template = code.template, save = %code.save.id, "fetched template code");
    Ok(tree)
}

async fn on_disk<T: Send + 'static>(
    keeper: &FilesKeeper,
    code: &Code,
    work: impl FnOnce(&Checkouts, &CodeVersion) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let checkouts = Arc::clone(&keeper.checkouts);
    let version = CodeVersion::of(code);
    blocking(move || work(&checkouts, &version)).await
}

pub(super) async fn evict_code(keeper: &FilesKeeper, retention: CodeRetention) -> io::Result<()> {
    let checkouts = Arc::clone(&keeper.checkouts);
    blocking(move || checkouts.evict(&retention)).await
}

pub(super) async fn keep_evicting_code(keeper: Arc<FilesKeeper>) {
    let mut was_failing = false;
    loop {
        sleep(EVICT_INTERVAL).await;
        keeper.relayed_objects.lock().drop_abandoned(Instant::now());
        let is_short = keeper.space().await.is_ok_and(|space| space.is_short(Usage::default()));
        let retention = if is_short { CodeRetention::DiskIsShort } else { CodeRetention::Usual };
        let result = evict_code(&keeper, retention).await;
        if !was_failing && let Err(e) = &result {
            warn!("cannot evict unused code, and will try again: {e}");
        }
        was_failing = result.is_err();
    }
}
