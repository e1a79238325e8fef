//! The data id: a random id of a drone's data directory, valid only for that directory on one machine.
//!
//! ```text
//!   DIR/data_id    {"version", "data_id", "machine_id", "product_uuid", "boot_id", "directory"}, written in one step
//! ```
//!
//! Add fields with `#[serde(default)]`; older drones ignore them. Raise the version only if older drones must
//! not use the file. They then generate a new data id, and the keys of the directory's backends expire.
//!
//! The controllers resend a spawn only to the data directory that first got it, where a backend without a
//! record has certainly never started. A moved directory cannot vouch for its old machine, so it gets a new
//! data id. A machine is identified by `/etc/machine-id` and its firmware's product UUID. If either is
//! unreadable, or the drone runs in a container, each boot gets a new data id.
//!
//! A copy of the directory also gets a new data id, since the original may have started more backends. A copy
//! is detected by the inode of `DIR/backends`, which a rename, a link or a bind mount preserves.

use crate::disk::data_dir::file_id;
use crate::disk::small_files;
use holdfast_agent::{Content, FileId};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::path::Path;
use tracing::{info, warn};

const FILE: &str = "data_id";
const VERSION: u32 = 1;
const FILE_BYTES_MAX: u64 = 4 * 1024;
/// The kernel's name for the initial PID namespace (`PROC_PID_INIT_INO`).
const FIRST_PID_NAMESPACE: &str = "pid:[4026531836]";
/// Files whose presence shows that the drone runs in a container.
const CONTAINER_MARKS: [&str; 3] = ["/.dockerenv", "/run/.containerenv", "/run/systemd/container"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    pub boot_id: String,
    pub machine_id: Option<String>,
    /// The firmware's product UUID, if readable (only root can read it).
    pub product_uuid: Option<String>,
    /// The drone runs in a container, whose files say nothing about the machine.
    pub in_container: bool,
}

impl Machine {
    pub fn read(boot_id: &str) -> Self {
        let line = |path: &str| {
            let text = fs::read_to_string(path).ok()?;
            Some(text.trim().to_owned()).filter(|text| !text.is_empty())
        };
        let first_namespace = fs::read_link("/proc/self/ns/pid")
            .is_ok_and(|namespace| namespace.as_os_str() == FIRST_PID_NAMESPACE);
        Self {
            boot_id: boot_id.to_owned(),
            machine_id: line("/etc/machine-id"),
            product_uuid: line("/sys/class/dmi/id/product_uuid"),
            in_container: !first_namespace || CONTAINER_MARKS.iter().any(|mark| Path::new(mark).exists()),
        }
    }

    /// Returns true if the machine can be recognised after a reboot: both ids are known, outside a container.
    pub fn is_certain(&self) -> bool {
        self.machine_id.is_some() && self.product_uuid.is_some() && !self.in_container
    }
}

pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Stored {
    version: u32,
    data_id: String,
    machine_id: Option<String>,
    product_uuid: Option<String>,
    boot_id: String,
    /// The device and inode of `DIR/backends`. Absent in files from older releases.
    #[serde(default)]
    directory: Option<FileId>,
}

/// Returns true if `stored` was written for this directory on this machine. If the machine cannot be
/// identified reliably, it must also have been written during this boot.
fn is_valid(stored: &Stored, machine: &Machine, directory: FileId) -> bool {
    let same_boot = stored.boot_id == machine.boot_id;
    // After a reboot compare only the inode, since device numbers can change.
    let same_directory =
        stored.directory.is_none_or(|was| was == directory || (!same_boot && was.inode == directory.inode));
    let same_facts = stored.machine_id == machine.machine_id && stored.product_uuid == machine.product_uuid;
    same_directory && same_facts && (machine.is_certain() || same_boot)
}

/// Returns the id by which controllers recognise the locked data directory `dir`. Stores `new` as the id if
/// there is none, or if it may be from another directory or machine. A failed write is only logged, since a
/// drone with a full disk must still supervise its backends. The next start then generates another id, which
/// at worst makes the backends' keys expire.
pub fn of_directory(dir: &Path, machine: &Machine, new: String) -> io::Result<String> {
    let before = read(&dir.join(FILE))?;
    let directory = file_id(&fs::metadata(dir.join("backends"))?);
    let valid = before.as_ref().filter(|before| is_valid(before, machine, directory));
    let data_id = valid.map_or(new, |valid| valid.data_id.clone());
    let stored = Stored {
        version: VERSION,
        data_id,
        machine_id: machine.machine_id.clone(),
        product_uuid: machine.product_uuid.clone(),
        boot_id: machine.boot_id.clone(),
        directory: Some(directory),
    };
    if valid.is_none() {
        let certain = machine.is_certain();
        info!(data_id = stored.data_id, certain, "this data directory gets a new data id");
    }
    if before.as_ref() != Some(&stored)
        && let Err(e) = small_files::replace(dir, FILE, &serde_json::to_vec(&stored)?)
    {
        warn!("cannot persist the data id and the boot id: {e}");
    }
    Ok(stored.data_id)
}

/// Returns the stored data id if a drone started on `dir` would reuse it. Read-only, so it needs no lock.
pub fn kept(dir: &Path, machine: &Machine) -> io::Result<Option<String>> {
    let Some(stored) = read(&dir.join(FILE))? else { return Ok(None) };
    let directory = fs::metadata(dir.join("backends")).map(|meta| file_id(&meta));
    Ok(directory.is_ok_and(|directory| is_valid(&stored, machine, directory)).then_some(stored.data_id))
}

/// Returns `None` if the file is missing or damaged. An IO error is passed on, as the id may still be valid.
fn read(path: &Path) -> io::Result<Option<Stored>> {
    let stored = match small_files::read(path, FILE_BYTES_MAX)? {
        Content::None => return Ok(None),
        Content::Bytes(bytes) => parse(&bytes),
        Content::NoFile => Err("it is no file".to_owned()),
    };
    Ok(stored
        .inspect_err(|e| warn!("the data id cannot be used, so this data directory gets a new one: {e}"))
        .ok())
}

fn parse(bytes: &[u8]) -> Result<Stored, String> {
    #[derive(Deserialize)]
    struct Head {
        version: u32,
    }
    let Head { version } = serde_json::from_slice(bytes).map_err(|e| e.to_string())?;
    if version > VERSION {
        return Err(format!(
            "it has version {version}, written by a newer holdfast-drone; this one reads up to {VERSION}"
        ));
    }
    serde_json::from_slice(bytes).map_err(|e| e.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(machine_id: Option<&str>, product_uuid: Option<&str>, boot_id: &str) -> Machine {
        Machine {
            boot_id: boot_id.into(),
            machine_id: machine_id.map(Into::into),
            product_uuid: product_uuid.map(Into::into),
            in_container: false,
        }
    }

    fn data_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("backends")).unwrap();
        dir
    }

    /// The data id that a directory of `first` has on `second`, where a new one would be `new`.
    fn moved(first: &Machine, second: &Machine) -> String {
        let dir = data_dir();
        assert_eq!(of_directory(dir.path(), first, "old".into()).unwrap(), "old");
        let moved = of_directory(dir.path(), second, "new".into()).unwrap();
        let again = of_directory(dir.path(), second, "newer".into()).unwrap();
        assert_eq!(again, moved, "it is durable");
        moved
    }

    #[test]
    fn a_certain_machine_keeps_its_data_id_over_boots() {
        let first = machine(Some("m"), Some("u"), "boot-1");
        let second = Machine { boot_id: "boot-2".into(), ..first.clone() };
        assert_eq!(moved(&first, &second), "old");
    }

    #[test]
    fn a_directory_that_moves_to_another_machine_gets_a_new_data_id() {
        let first = machine(Some("m"), Some("u"), "boot-1");
        for second in [
            machine(Some("m2"), Some("u"), "boot-2"),
            machine(Some("m"), Some("u2"), "boot-2"),
            machine(Some("m"), None, "boot-2"),
            // Two containers of one machine share its boot.
            machine(Some("m2"), Some("u"), "boot-1"),
        ] {
            assert_eq!(moved(&first, &second), "new", "{second:?}");
        }
    }

    #[test]
    fn a_copy_of_the_directory_gets_a_new_data_id_in_any_boot() {
        let dir = data_dir();
        let here = machine(Some("m"), Some("u"), "boot-1");
        of_directory(dir.path(), &here, "old".into()).unwrap();
        for boot in ["boot-1", "boot-2"] {
            let copy = data_dir();
            fs::copy(dir.path().join(FILE), copy.path().join(FILE)).unwrap();
            let here = Machine { boot_id: boot.into(), ..here.clone() };
            assert_eq!(of_directory(copy.path(), &here, "new".into()).unwrap(), "new", "{boot}");
        }
    }

    #[test]
    fn another_device_number_means_a_copy_only_within_one_boot() {
        let dir = data_dir();
        let here = machine(Some("m"), Some("u"), "boot-1");
        of_directory(dir.path(), &here, "old".into()).unwrap();
        let stored = read(&dir.path().join(FILE)).unwrap().unwrap();
        let renumbered = FileId { device: u64::MAX, ..stored.directory.unwrap() };
        assert!(!is_valid(&stored, &here, renumbered));
        assert!(is_valid(&stored, &Machine { boot_id: "boot-2".into(), ..here }, renumbered));
    }

    #[test]
    fn where_the_machine_is_uncertain_each_boot_gets_a_new_data_id() {
        let contained = Machine { in_container: true, ..machine(Some("m"), Some("u"), "boot-1") };
        for first in [machine(Some("m"), None, "boot-1"), machine(None, None, "boot-1"), contained] {
            assert!(!first.is_certain());
            assert_eq!(moved(&first, &first), "old");
            let second = Machine { boot_id: "boot-2".into(), ..first.clone() };
            assert_eq!(moved(&first, &second), "new");
        }
    }

    #[test]
    fn a_directory_that_cannot_be_written_has_a_data_id_all_the_same() {
        let dir = data_dir();
        let here = machine(Some("m"), Some("u"), "boot-1");
        of_directory(dir.path(), &here, "old".into()).unwrap();
        // As on a full disk.
        fs::create_dir(dir.path().join("data_id.new")).unwrap();
        for boot in ["boot-1", "boot-2"] {
            let here = Machine { boot_id: boot.into(), ..here.clone() };
            assert_eq!(of_directory(dir.path(), &here, "new".into()).unwrap(), "old", "{boot}");
        }
        let elsewhere = machine(Some("m2"), Some("u"), "boot-1");
        for new in ["new", "newer"] {
            assert_eq!(of_directory(dir.path(), &elsewhere, new.into()).unwrap(), new, "it is not durable");
        }
    }

    #[test]
    fn a_newer_drones_data_id_is_used_unless_its_version_forbids_it() {
        let here = machine(Some("m"), Some("u"), "boot-1");
        for (version, data_id) in [(VERSION, "old"), (VERSION + 1, "new")] {
            let dir = data_dir();
            let stored = serde_json::json!({"version": version, "data_id": "old", "machine_id": "m", "product_uuid": "u",
                                            "boot_id": "boot-1", "added": 1});
            fs::write(dir.path().join(FILE), stored.to_string()).unwrap();
            assert_eq!(of_directory(dir.path(), &here, "new".into()).unwrap(), data_id);
        }
    }

    #[test]
    fn a_damaged_data_id_is_replaced() {
        let dir = data_dir();
        let here = machine(Some("m"), Some("u"), "boot-1");
        fs::write(dir.path().join(FILE), "{torn").unwrap();
        assert_eq!(of_directory(dir.path(), &here, "new".into()).unwrap(), "new");
        fs::remove_file(dir.path().join(FILE)).unwrap();
        // It is not waited for.
        nix::unistd::mkfifo(&dir.path().join(FILE), nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert_eq!(of_directory(dir.path(), &here, "newer".into()).unwrap(), "newer");
    }
}
