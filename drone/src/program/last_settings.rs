//! Records the running drone's settings, so that a reload can compare them with the new ones.
//!
//! The drone writes them to `DIR/settings`, because its settings file may be edited later. Without that file
//! (another `--data-dir`, or a full disk), they are read from the drone's command line and environment.

use crate::config::{Config, RuntimeKind};
use crate::disk::small_files;
use holdfast_guard::processes;
use serde::{Deserialize, Serialize};
use std::ffi::{OsStr, OsString};
use std::io;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

const FILE: &str = "settings";
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// The contents of `DIR/settings`. New fields need `#[serde(default)]`, and none may hold a secret.
#[derive(Debug, Serialize, Deserialize)]
pub struct LastSettings {
    /// The drone's process id, which distinguishes the running drone's file from a stale one.
    pid: u32,
    pub name: Option<String>,
    pub cluster: String,
    pub runs_containers: bool,
    pub files_store: Option<String>,
    pub mount_base: Option<PathBuf>,
    pub metrics_listen: Option<SocketAddr>,
    /// False if the drone uses the [default settings](super::defaults) of version 0.7, or if that is unknown.
    #[serde(default)]
    pub has_safe_defaults: bool,
    #[serde(skip)]
    pub data_dir: PathBuf,
}

impl LastSettings {
    pub fn of(config: &Config) -> Self {
        Self {
            pid: std::process::id(),
            name: config.name.clone(),
            cluster: config.cluster.clone(),
            runs_containers: config.runtime == RuntimeKind::Docker,
            files_store: config.files_store.as_deref().map(|url| url.trim_end_matches('/').to_owned()),
            mount_base: config.mount_base.clone(),
            metrics_listen: config.metrics_listen,
            has_safe_defaults: false,
            data_dir: config.data_dir.clone(),
        }
    }

    /// Writes the settings durably, because the defaults of the next drone process depend on them.
    pub fn note(&self) -> io::Result<()> {
        small_files::replace(&self.data_dir, FILE, &serde_json::to_vec(self)?)
    }

    /// Returns the settings of the drone with `pid`, or of the last drone on `data_dir` if `pid` is `None`.
    pub fn find(data_dir: &Path, pid: Option<i32>) -> Option<Self> {
        let content = small_files::read(&data_dir.join(FILE), FILE_BYTES_MAX).unwrap_or_default();
        let noted = content.bytes().and_then(|bytes| serde_json::from_slice::<Self>(bytes).ok());
        match noted.filter(|noted| pid.is_none_or(|pid| pid.unsigned_abs() == noted.pid)) {
            Some(noted) => Some(Self { data_dir: data_dir.to_owned(), ..noted }),
            None => Self::of_process(pid?),
        }
    }

    fn of_process(pid: i32) -> Option<Self> {
        let environment = strings(pid, "environ")?;
        let env = |name: &str| {
            let mut values = environment
                .iter()
                .filter_map(|entry| entry.as_bytes().strip_prefix(name.as_bytes())?.strip_prefix(b"="));
            values.next().map(|value| OsStr::from_bytes(value).to_owned())
        };
        Config::read(command_line(pid)?, env).ok().map(|config| Self::of(&config))
    }
}

pub fn command_line(pid: i32) -> Option<Vec<OsString>> {
    strings(pid, "cmdline")
}

fn strings(pid: i32, file: &str) -> Option<Vec<OsString>> {
    let bytes = processes::read(pid, file).ok()??;
    let all = bytes.strip_suffix(b"\0")?.split(|byte| *byte == 0);
    Some(all.map(|text| OsStr::from_bytes(text).to_owned()).collect())
}
