//! What controllers read from drones as text: a key's output of the last week, and a backend's last probe
//! and slow files.

use holdfast_types::KeyConfig;
pub use holdfast_types::run_options::Provenance;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How long a drone's archive has the output of a backend that has ended, in milliseconds.
pub const OUTPUT_KEEP_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// Most lines that can be read of one backend. A drone looks for them in the last MiB.
pub const TAIL_MAX: usize = 10_000;
/// Most backends that are listed for one key.
pub const KEY_OUTPUTS_MAX: usize = 1024;

/// What a [`crate::drone::ReadLogs`] reads in place of a backend's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TextSource {
    /// One [`ArchivedBackend`] in JSON on each line.
    ArchiveIndex(ArchiveScope),
    /// The archived output of one backend.
    Archived {
        /// The backend must be within it.
        scope: ArchiveScope,
        /// The backend's fencing token.
        token: u64,
    },
    /// One line about the last probe of the backend with this id, or none if it has had no probe.
    LastProbe(String),
    /// One line about the files that make the saves of this running key slow, or none.
    SlowFiles(KeyConfig),
}

/// The part of a drone's archive that one request may read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveScope {
    /// The key, whose tag does not matter.
    pub key: KeyConfig,
    /// The drone may have served another cluster before, with keys of the same names.
    pub cluster_id: String,
    /// Backends with a lower fencing token belong to a deleted key of the same name.
    pub token_min: u64,
    /// The templates that the caller is restricted to, if it is.
    pub templates: Option<Vec<String>>,
}

impl ArchiveScope {
    /// Whether it includes this backend of its key.
    pub fn includes(&self, token: u64, provenance: &Provenance) -> bool {
        let has_template = |only: &Vec<String>| provenance.template.iter().any(|name| only.contains(name));
        token >= self.token_min
            && provenance.cluster_id == self.cluster_id
            && self.templates.as_ref().is_none_or(has_template)
    }
}

/// A line of [`TextSource::ArchiveIndex`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedBackend {
    /// Its id.
    pub backend: String,
    /// Its fencing token.
    pub token: u64,
    /// Time since its end, in milliseconds.
    pub ended_ago_ms: u64,
}

/// GET `/ctrl/key/outputs`: the backends of a key whose output can be read.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeyOutputs {
    /// The last 1,024, oldest first.
    pub outputs: Vec<KeyOutput>,
    /// How many drones could not be searched: they are down, busy, or Plane's.
    pub unsearched_drones: usize,
}

/// A backend whose output can be read.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeyOutput {
    /// The backend's id.
    pub backend: String,
    /// The name of its drone.
    pub drone: String,
    /// Its fencing token.
    pub fencing_token: u64,
    /// Time since its end, in milliseconds. Absent while it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ago_ms: Option<u64>,
    /// The `archive` for GET `/ctrl/key/output`. If absent, read `/ctrl/b/{backend}/logs` instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<i32>,
}

/// GET `/ctrl/b/{backend}/probe`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct LastProbe {
    /// The result and the age of its last readiness or liveness probe, in human-readable form. Absent if it
    /// has had none, has terminated, or its drone does not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_probe: Option<String>,
}

/// GET `/ctrl/b/{backend}/slow-files`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct SlowFiles {
    /// The large files that its last save had to read in full, in human-readable form. Absent if there were
    /// none, it has terminated, or its drone does not tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slow_files: Option<String>,
}
