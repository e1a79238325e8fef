//! What a machine's processes see: the files of the test's machine, but another firmware UUID and boot id,
//! and no mark of a container.

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::unistd::{chdir, pivot_root};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::{fs, io};

/// What the kernel calls its first PID namespace.
const FIRST_PID_NAMESPACE: &str = "pid:[4026531836]";

pub(super) fn random_uuid() -> io::Result<String> {
    fs::read_to_string("/proc/sys/kernel/random/uuid")
}

/// Fails where a drone would not recognise its machine after a reboot, for reasons that [`enter`] cannot
/// hide.
pub(super) fn check_identity() -> io::Result<()> {
    let is_contained = fs::read_link("/proc/self/ns/pid")? != Path::new(FIRST_PID_NAMESPACE)
        || ["/run/.containerenv", "/run/systemd/container"].iter().any(|mark| Path::new(mark).exists());
    let has_id = fs::read_to_string("/etc/machine-id").is_ok_and(|id| !id.trim().is_empty());
    if is_contained || !has_id {
        return Err(io::Error::other("drones need /etc/machine-id, and must not run in a container"));
    }
    Ok(())
}

fn mount_tmpfs(at: &Path) -> nix::Result<()> {
    mount(Some("tmpfs"), at, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))
}

fn bind(from: &Path, to: &Path) -> nix::Result<()> {
    mount(Some(from), to, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)
}

fn set_propagation(at: &Path, flags: MsFlags) -> nix::Result<()> {
    mount(None::<&str>, at, None::<&str>, flags, None::<&str>)
}

/// Moves the calling thread permanently into a new mount namespace with a new boot id. The root is assembled
/// on `scratch`.
pub fn enter(scratch: &Path, product_uuid: &str) -> io::Result<()> {
    let root = Path::new("/");
    unshare(CloneFlags::CLONE_NEWNS)?;
    set_propagation(root, MsFlags::MS_REC | MsFlags::MS_SLAVE)?;
    mount_tmpfs(scratch)?;
    // Otherwise the new root would be bound into itself.
    set_propagation(scratch, MsFlags::MS_UNBINDABLE)?;
    // Plain files are left out, and with them `/.dockerenv`.
    for entry in fs::read_dir(root)? {
        let entry = entry?;
        let twin = scratch.join(entry.file_name());
        if entry.file_type()?.is_symlink() {
            symlink(fs::read_link(entry.path())?, twin)?;
        } else if entry.file_type()?.is_dir() {
            fs::create_dir(&twin)?;
            bind(&entry.path(), &twin)?;
        }
    }
    set_propagation(scratch, MsFlags::MS_PRIVATE)?;
    mount_tmpfs(&scratch.join("sys/class"))?;
    fs::create_dir_all(scratch.join("sys/class/dmi/id"))?;
    fs::write(scratch.join("sys/class/dmi/id/product_uuid"), product_uuid)?;
    fs::write(scratch.join("boot_id"), random_uuid()?)?;
    bind(&scratch.join("boot_id"), &scratch.join("proc/sys/kernel/random/boot_id"))?;
    // This stacks the old root on the new one, from which it is then detached.
    chdir(scratch)?;
    pivot_root(".", ".")?;
    umount2(".", MntFlags::MNT_DETACH)?;
    Ok(chdir(root)?)
}
