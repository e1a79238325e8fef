//! Gives process backends that have saved files the same path to them and the same host name on every drone.
//! To the backend, its key's move to another drone then looks like a restart.

use holdfast_guard::{LAST_PID_FILE, probe_host_name};
use std::fs::{self, File};
use std::path::PathBuf;
use tracing::warn;

/// Where a backend sees its key's files. All keys use this path, so that paths stored in the files stay valid
/// when they are copied to another key (a fork).
const FILES_PATH: &str = "/run/holdfast-data";
/// The host name of backends with files. Many programs look it up, and only `localhost` resolves everywhere.
const HOST_NAME: &str = "localhost";

/// The path and host name for backends with files. `None` means the machine's real value.
#[derive(Debug, Clone, Default)]
pub(crate) struct SameMachine {
    pub files_at: Option<PathBuf>,
    pub host_name: Option<String>,
}

impl SameMachine {
    /// Probes whether this drone can give backends the same files path and host name as every other drone
    /// does, and warns if it cannot.
    pub fn probe(has_namespaces: bool) -> Self {
        if !has_namespaces {
            warn!(
                "backends have no namespaces of their own (CAP_SYS_ADMIN): they see their files at a long path that differs \
                 between drones and keys, and they have this machine's host name"
            );
            return Self::default();
        }
        let path = fs::create_dir_all(FILES_PATH).inspect_err(|e| {
            warn!("cannot create {FILES_PATH} ({e}): backends see their files at a path that differs between drones and keys");
        });
        let name = probe_host_name().inspect_err(|e| {
            warn!("backends with files have this machine's host name, since another cannot be set ({e}; systemd: ProtectHostname=)");
        });
        if let Err(e) = File::options().write(true).open(LAST_PID_FILE) {
            warn!(
                "cannot write {LAST_PID_FILE} ({e}): every backend is process 2, so a pid file that it has left looks alive"
            );
        }
        Self {
            files_at: path.ok().map(|()| FILES_PATH.into()),
            host_name: name.ok().map(|()| HOST_NAME.to_owned()),
        }
    }
}
