//! Reads small files of an image, through a container that has been created but not started.

use super::engine::is_not_found;
use bollard::Docker;
use bollard::query_parameters::{ContainerArchiveInfoOptionsBuilder, DownloadFromContainerOptionsBuilder};
use futures::StreamExt;
use std::io::{self, Read};
use std::path::PathBuf;
use std::pin::pin;

const ARCHIVE_BYTES_MAX: usize = 1024 * 1024;
const LINKS_MAX: usize = 8;

pub(super) async fn exists(docker: &Docker, container: &str, path: &str) -> bool {
    let options = ContainerArchiveInfoOptionsBuilder::new().path(path).build();
    docker.get_container_archive_info(container, Some(options)).await.is_ok()
}

/// Returns the text of the file at `path`, following symlinks. A missing file counts as empty.
pub(super) async fn read(docker: &Docker, container: &str, path: &str) -> io::Result<String> {
    let mut target = PathBuf::from(path);
    for _ in 0..LINKS_MAX {
        let archive = download(docker, container, &target.to_string_lossy()).await?;
        let mut archive = tar::Archive::new(archive.as_slice());
        let Some(mut entry) = archive.entries()?.next().transpose()? else { return Ok(String::new()) };
        if let Some(link) = entry.link_name()? {
            target.pop();
            target.push(link);
            continue;
        }
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes)?;
        return Ok(String::from_utf8_lossy(&bytes).into_owned());
    }
    Err(io::Error::other(format!("the image's {path} is behind too many symbolic links")))
}

/// Downloads one file as a tar archive. Returns no bytes if the file is missing.
async fn download(docker: &Docker, container: &str, path: &str) -> io::Result<Vec<u8>> {
    let options = DownloadFromContainerOptionsBuilder::new().path(path).build();
    let mut parts = pin!(docker.download_from_container(container, Some(options)));
    let mut bytes = Vec::new();
    while let Some(part) = parts.next().await {
        match part {
            Ok(part) => bytes.extend_from_slice(&part),
            Err(e) if is_not_found(&e) => break,
            Err(e) => return Err(io::Error::other(format!("cannot read the image's {path}: {e}"))),
        }
        if bytes.len() > ARCHIVE_BYTES_MAX {
            return Err(io::Error::other(format!("the image's {path} exceeds {ARCHIVE_BYTES_MAX} bytes")));
        }
    }
    Ok(bytes)
}
