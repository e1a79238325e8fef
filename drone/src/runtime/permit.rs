//! The files in a backend's directory that let its container start once, and never again.
//!
//! ```text
//!                   until the container has started       afterwards
//!   permit          an empty file                         removed by the guard
//!   permit.mount    a link to `permit`, mounted           an empty file
//!   permit.device   a link to /dev/null, as a device      removed
//! ```
//!
//! The mount blocks a start that is already under way: see `holdfast_guard`. But `docker cp` fails while any
//! mount's source is missing, so after the guard's one start request has succeeded, the missing device blocks
//! starts instead. Docker checks devices only at the beginning of each start.
//!
//! Podman resolves devices when it creates a container, so a missing device blocks no start. With any engine
//! but Docker, `permit.mount` therefore stays a dangling link.

use bollard::models::DeviceMapping;
use holdfast_guard::processes::if_there;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

const PERMIT: &str = "permit";
const MOUNT: &str = "permit.mount";
const DEVICE: &str = "permit.device";
/// The target of `permit.device`, harmless because every container has this device anyway.
const NULL: &str = "/dev/null";

pub(super) fn path(dir: &Path) -> PathBuf {
    dir.join(PERMIT)
}

pub(super) fn mount(dir: &Path) -> PathBuf {
    dir.join(MOUNT)
}

pub(super) fn device(dir: &Path) -> DeviceMapping {
    DeviceMapping {
        path_on_host: Some(dir.join(DEVICE).to_string_lossy().into_owned()),
        path_in_container: Some(NULL.to_owned()),
        cgroup_permissions: Some("rwm".to_owned()),
    }
}

pub(super) fn create(dir: &Path) -> io::Result<()> {
    File::create(path(dir))?;
    symlink(PERMIT, mount(dir))?;
    symlink(NULL, dir.join(DEVICE))
}

/// Makes `docker cp` work by restoring the source of the permit's mount. The mount then no longer blocks a
/// start, so call this only after the guard has reported that the container started.
pub(super) fn allow_copying(permit: &Path) -> io::Result<()> {
    match fs::remove_file(permit.with_file_name(DEVICE)) {
        // An earlier drone has already removed the device link, or created the container without it.
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        removed => removed?,
    }
    let mount = permit.with_file_name(MOUNT);
    fs::remove_file(&mount)?;
    File::create(mount).map(drop)
}

/// Undoes [`allow_copying`], which lets a container restart on engines other than Docker. Containers started
/// by release 0.3 may still be in that state.
pub(super) fn forbid_copying(dir: &Path) -> io::Result<()> {
    match if_there(fs::symlink_metadata(mount(dir)))? {
        Some(source) if source.is_file() => fs::remove_file(mount(dir)),
        _ => Ok(()),
    }
}

/// Removes the permit if it exists, so that the container can never be started again.
pub(super) async fn remove(permit: &Path) -> io::Result<()> {
    if_there(tokio::fs::remove_file(permit).await).map(drop)
}
