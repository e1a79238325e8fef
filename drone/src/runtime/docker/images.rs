//! Removes the images that no container has used for the time in `--prune-after`.
//!
//! The engine knows only when an image was built, so the drone notes when it last saw each one in use, as the modification
//! time of the empty file `DATA/images/<id>`. An image without a file counts as just used.

use super::DockerRuntime;
use bollard::errors::Error as EngineError;
use bollard::query_parameters::{ListContainersOptionsBuilder, ListImagesOptions, RemoveImageOptions};
use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

const INTERVAL: Duration = Duration::from_secs(60 * 60);
const PRUNE_MAX: Duration = Duration::from_secs(600);

pub(super) async fn keep_pruning(runtime: DockerRuntime, age: Duration) {
    loop {
        match timeout(PRUNE_MAX, prune(&runtime, age)).await {
            Ok(Ok(())) => {}
            Ok(Err(e)) => warn!("unused images are not removed: {e}"),
            Err(_) => warn!("unused images are not removed: it takes too long"),
        }
        sleep(INTERVAL).await;
    }
}

async fn prune(
    runtime: &DockerRuntime,
    age: Duration,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let docker = runtime.engine.reached().await;
    let images = docker.list_images(None::<ListImagesOptions>).await?;
    let containers =
        docker.list_containers(Some(ListContainersOptionsBuilder::new().all(true).build())).await?;
    let mut used = std::mem::take(&mut *runtime.used_images.lock());
    used.extend(containers.into_iter().filter_map(|container| container.image_id));
    let all = images.iter().map(|image| image.id.clone()).collect();
    let dir = runtime.dirs.path().with_file_name("images");
    let unused = spawn_blocking(move || unused_for(age, &dir, &all, &used)).await??;
    for image in images.iter().filter(|image| unused.contains(&image.id)) {
        // Remove the image by each of its names, without force, so that an image in use survives.
        let names =
            image.repo_tags.iter().chain(&image.repo_digests).filter(|name| !name.starts_with("<none>"));
        for name in names.chain([&image.id]) {
            match docker.remove_image(name, None::<RemoveImageOptions>, None).await {
                Ok(_) => info!(image = name, "removed an unused image"),
                // The image is already gone, or another image or a new container needs it.
                Err(EngineError::DockerResponseServerError { status_code: 404 | 409, .. }) => {}
                Err(e) => warn!(image = name, "cannot remove an unused image: {e}"),
            }
        }
    }
    Ok(())
}

/// Updates the last-use files in `dir`, and returns the images that have been unused for `age`.
fn unused_for(
    age: Duration,
    dir: &Path,
    all: &HashSet<String>,
    used: &HashSet<String>,
) -> io::Result<HashSet<String>> {
    fs::create_dir_all(dir)?;
    let mut unused = HashSet::new();
    for id in all {
        let file = dir.join(id);
        match file.metadata().and_then(|meta| meta.modified()) {
            Ok(at) if !used.contains(id) => {
                unused.extend(at.elapsed().is_ok_and(|idle| idle >= age).then(|| id.clone()));
            }
            _ => File::create(file)?.set_modified(SystemTime::now())?,
        }
    }
    for file in fs::read_dir(dir)? {
        let file = file?;
        if file.file_name().to_str().is_none_or(|id| !all.contains(id) || unused.contains(id)) {
            fs::remove_file(file.path())?;
        }
    }
    Ok(unused)
}
