//! The paths and permissions of a machine's files, and atomic writes to them.

use super::args::DirArgs;
use super::variables::variables;
use crate::common::local_files::persist;
use crate::common::{CliError, every, failed, usage};
use backon::Retryable;
use holdfast_api::time::WallTime;
use holdfast_joining::Purpose;
use nix::unistd::{Uid, User};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

const SETTINGS_DIR: &str = "/etc/holdfast";
const DATA_DIR: &str = "/var/lib/holdfast";
const UNFINISHED_PREFIX: &str = ".holdfast-new-";
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_PAUSE: Duration = Duration::from_millis(100);
pub(crate) const CONTROLLER_USER: &str = "holdfast";
/// The proxy's own user. The proxy faces the internet, so it must not read the controller's files.
pub(crate) const PROXY_USER: &str = "holdfast-proxy";
pub(crate) const BACKEND_USER: &str = "holdfast-backend";

// Paths relative to the settings directory.
pub(crate) const RECORD: &str = "machine.json";
pub(crate) const CONTROLLERS: &str = "controllers";
/// File with the URLs that Holdfast added to the controller lists. Any other URLs are the operator's.
pub(crate) const MEMBERS: &str = "members";
pub(crate) const CA: &str = "ca.pem";
pub(crate) const PROXY_CA: &str = "proxy-ca.pem";
pub(crate) const STORE_CA: &str = "store-ca.pem";
pub(crate) const BACKUP_CA: &str = "backup-ca.pem";
pub(crate) const APPLIED: &str = "applied.json";
/// Marker file that exists while the running drone uses outdated settings.
pub(crate) const STALE_DRONE: &str = "stale-drone";
/// File with the cluster's highest `--max-ttl`: how long no key is granted after a restore from a backup.
pub(crate) const MAX_TTL: &str = "max-ttl";
/// Journal file that exists while this machine leads an unfinished restore.
pub(crate) const RESTORE_JOURNAL: &str = "restore.json";
pub(crate) const CLI: &str = "cli.toml";
pub(crate) const CONTROLLER_ENV: &str = "controller-1.env";
pub(crate) const DRONE_ENV: &str = "drone.env";
pub(crate) const PROXY_ENV: &str = "proxy.env";
pub(crate) const BACKUP_ENV: &str = "backup.env";
pub(crate) const CONTROLLER_DIR: &str = "controller";
pub(crate) const PROXY_DIR: &str = "proxy";
pub(crate) const AUTHORITY: &str = "controller/authority";
pub(crate) const BOOTSTRAP_TOKEN: &str = "controller/bootstrap-token";
/// Every settings file that `init` and `join` write. [`RECORD`] is last: `leave` needs it until the end.
pub(crate) const SETTINGS: [&str; 18] = [
    CONTROLLER_ENV,
    DRONE_ENV,
    PROXY_ENV,
    BACKUP_ENV,
    CLI,
    CONTROLLER_DIR,
    PROXY_DIR,
    CONTROLLERS,
    MEMBERS,
    CA,
    PROXY_CA,
    STORE_CA,
    BACKUP_CA,
    APPLIED,
    STALE_DRONE,
    MAX_TTL,
    RESTORE_JOURNAL,
    RECORD,
];

// Paths relative to the data directory, which must match the systemd units.
pub(crate) const CONTROLLER_DATA: &str = "controller-1";
/// The controller's replica of the built-in store. It is outside the data directory, so a restore keeps it.
pub(crate) const CONTROLLER_FILES: &str = "files-1";
pub(crate) const DRONE_DATA: &str = "drone";
pub(crate) const BACKUPS: &str = "backups";
/// Data directories that belong to one cluster, and must not be reused by the next.
pub(crate) const CLUSTER_DATA: [&str; 3] = [CONTROLLER_DATA, CONTROLLER_FILES, DRONE_DATA];

/// Returns the path of a certificate. Its key is in the same file, so that both are replaced together.
pub(crate) fn certificate(purpose: Purpose) -> &'static str {
    match purpose {
        Purpose::Api => "controller/api.pem",
        Purpose::Peer => "controller/peer.pem",
        Purpose::Proxy => "proxy/proxy.pem",
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Layout {
    pub(crate) settings: PathBuf,
    pub(crate) data: PathBuf,
    /// The value of `--dir`. `None` means a system-wide installation, with a user for each program.
    pub(crate) trial_dir: Option<PathBuf>,
}

impl Layout {
    pub(crate) fn new(place: &DirArgs) -> Result<Self, CliError> {
        let Some(dir) = &place.dir else {
            if !Uid::effective().is_root() {
                return Err(failed!("run this command as root, or try it with --dir"));
            }
            return Ok(Self { settings: SETTINGS_DIR.into(), data: DATA_DIR.into(), trial_dir: None });
        };
        let dir = std::path::absolute(dir).map_err(|error| CliError::io("finding --dir", error))?;
        if dir.to_str().is_none_or(|dir| dir.contains(|c: char| c == '\'' || c.is_control())) {
            return Err(usage!("dir must be UTF-8 without quotes or control characters"));
        }
        Ok(Self { settings: dir.join("etc"), data: dir.join("lib"), trial_dir: Some(dir) })
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.settings.join(name)
    }

    /// Locks the settings directory against other commands, until the returned file is closed.
    pub(crate) fn lock(&self) -> Result<File, CliError> {
        let failed = |error| CliError::io(format!("opening {}", self.settings.display()), error);
        DirBuilder::new().recursive(true).mode(0o755).create(&self.settings).map_err(failed)?;
        let dir = File::open(&self.settings).map_err(failed)?;
        match dir.try_lock() {
            Ok(()) => Ok(dir),
            Err(TryLockError::WouldBlock) => Err(failed!(
                "another holdfast init, join or leave is running on this machine, or a restore is, or its settings are being updated"
            )),
            Err(TryLockError::Error(error)) => Err(failed(error)),
        }
    }

    /// Like [`Self::lock`], but retries long enough for an update by `holdfast machines renew` to finish.
    pub(crate) async fn lock_with_retry(&self) -> Result<File, CliError> {
        let is_held = |error: &CliError| matches!(error, CliError::Failed(_));
        (|| async { self.lock() }).retry(every(LOCK_PAUSE, LOCK_TIMEOUT)).when(is_held).await
    }

    /// Deletes the files that a killed command was writing, since they may hold secrets.
    pub(crate) fn delete_unfinished(&self) -> Result<(), CliError> {
        let dirs = ["", CONTROLLER_DIR, AUTHORITY, PROXY_DIR].map(|dir| self.path(dir));
        let entries = dirs.iter().flat_map(|dir| dir.read_dir()).flatten().flatten();
        let mut unfinished =
            entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(UNFINISHED_PREFIX));
        unfinished.try_for_each(|entry| delete(&entry.path()))
    }

    /// Looks up the user `name`. Returns `None` with `--dir`, where everything runs as the current user.
    pub(crate) fn user(&self, name: &str) -> io::Result<Option<User>> {
        if self.trial_dir.is_some() {
            return Ok(None);
        }
        let missing = format!(
            "there is no user {name}; install the package, or run `useradd --system --user-group {name}`"
        );
        User::from_name(name)?.ok_or_else(|| io::Error::other(missing)).map(Some)
    }

    /// Returns the group and mode for the file `name`. Root owns every file; one program's group may read it.
    fn readers(&self, name: &str) -> io::Result<(Option<u32>, u32)> {
        let user = match name.split_once('/') {
            Some((CONTROLLER_DIR, _)) => self.user(CONTROLLER_USER)?,
            Some(_) => self.user(PROXY_USER)?,
            None if [CA, PROXY_CA, STORE_CA, BACKUP_CA].contains(&name) => return Ok((None, 0o644)),
            None => None,
        };
        Ok(user.map_or((None, 0o600), |user| (Some(user.gid.as_raw()), 0o640)))
    }

    pub(crate) fn read(&self, name: &str) -> Result<Option<String>, CliError> {
        match fs::read(self.path(name)) {
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(CliError::io(format!("reading {}", self.path(name).display()), error)),
        }
    }

    /// Reads the variables of the settings file `name`. A missing file has none.
    pub(crate) fn read_variables(&self, name: &str) -> Result<BTreeMap<String, String>, CliError> {
        Ok(variables(&self.read(name)?.unwrap_or_default()))
    }

    pub(crate) fn write(&self, name: &str, text: &str) -> Result<(), CliError> {
        let path = self.path(name);
        let write = || {
            let (group, mode) = self.readers(name)?;
            let mut dir = self.settings.clone();
            for part in Path::new(name).parent().into_iter().flatten() {
                let above = File::open(&dir)?;
                dir.push(part);
                DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
                chown(&dir, None, group)?;
                let dir_mode = if group.is_some() { 0o750 } else { 0o700 };
                fs::set_permissions(&dir, Permissions::from_mode(dir_mode))?;
                above.sync_all()?;
            }
            let mut file = tempfile::NamedTempFile::with_prefix_in(UNFINISHED_PREFIX, &dir)?;
            file.write_all(text.as_bytes())?;
            chown(file.path(), None, group)?;
            file.as_file().set_permissions(Permissions::from_mode(mode))?;
            persist(file, &path)
        };
        write().map_err(|error: io::Error| CliError::io(format!("writing {}", path.display()), error))
    }

    /// Writes the file only if its text differs, so that programs do not reload it needlessly.
    pub(crate) fn update(&self, name: &str, text: &str) -> Result<(), CliError> {
        if self.read(name)?.as_deref() == Some(text) { Ok(()) } else { self.write(name, text) }
    }

    /// Makes a directory for data as systemd's `StateDirectory=` would.
    pub(crate) fn make_data_dir(&self, name: &str, owner: Option<&str>) -> Result<(), CliError> {
        let dir = self.data.join(name);
        let make = || {
            DirBuilder::new().recursive(true).mode(0o755).create(&self.data)?;
            DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            let user = owner.map(|name| self.user(name)).transpose()?.flatten();
            user.map_or(Ok(()), |user| chown(&dir, Some(user.uid.as_raw()), Some(user.gid.as_raw())))
        };
        make().map_err(|error| CliError::io(format!("creating {}", dir.display()), error))
    }
}

pub(crate) fn delete(path: &Path) -> Result<(), CliError> {
    match if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(CliError::io(format!("deleting {}", path.display()), error))
        }
        _ => Ok(()),
    }
}

/// Name prefix of the directories into which `holdfast leave` and `restore` set data aside.
pub(crate) const LEFT_PREFIX: &str = "left-";

/// Lists `dir`, omitting `lost+found` and the directories that were set aside.
pub(crate) fn own_entries(dir: &Path) -> io::Result<Vec<OsString>> {
    let mut names = dir.read_dir()?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    names.retain(|name| name != "lost+found" && !name.to_string_lossy().starts_with(LEFT_PREFIX));
    Ok(names)
}

/// Moves each existing `parent/NAME` into a new directory `parent/left-TIME`, and returns that path. A mount
/// point cannot move, so its content goes to `parent/NAME/left-TIME`, and the new directory gets a symlink.
pub(crate) fn set_aside(parent: &Path, names: &[&str]) -> Result<Option<PathBuf>, CliError> {
    let folder = format!("{LEFT_PREFIX}{}", WallTime::now().wall_ms());
    let aside = parent.join(&folder);
    let make = |dir: &Path| DirBuilder::new().recursive(true).mode(0o700).create(dir);
    let present: Vec<_> = names.iter().filter(|name| parent.join(name).exists()).collect();
    for name in &present {
        let from = parent.join(name);
        let moved = make(&aside).and_then(|()| match fs::rename(&from, aside.join(name)) {
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                let inside = from.join(&folder);
                make(&inside)?;
                for entry in own_entries(&from)? {
                    fs::rename(from.join(&entry), inside.join(&entry))?;
                }
                std::os::unix::fs::symlink(inside, aside.join(name))
            }
            moved => moved,
        });
        moved.map_err(|error| CliError::io(format!("moving {} aside", from.display()), error))?;
    }
    Ok((!present.is_empty()).then_some(aside))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fresh_file_system_and_what_a_leave_has_set_aside_are_no_installation() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["lost+found", "left-1", "backends"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        assert_eq!(own_entries(dir.path()).unwrap(), ["backends"]);
    }
}
