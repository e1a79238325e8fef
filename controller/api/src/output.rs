//! Diagnostics that controllers read from drones: archived output, health probe results, slow-to-save files.

use holdfast_types::KeyConfig;
pub use holdfast_types::run_options::Provenance;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// How long a drone archives the output of a terminated backend, in milliseconds.
pub const OUTPUT_KEEP_MS: u64 = 7 * 24 * 60 * 60 * 1000;
/// Maximum number of lines that can be read from one backend. A drone searches only the last MiB.
pub const TAIL_MAX: usize = 10_000;
/// Maximum number of backends listed for one key.
pub const KEY_OUTPUTS_MAX: usize = 1024;

/// A source that [`crate::drone::ReadLogs`] can read instead of a backend's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TextSource {
    /// The index of the drone's archive of backend output, with one [`ArchivedBackend`] in JSON per line.
    ArchiveIndex(ArchiveScope),
    /// The archived output of one backend.
    Archived {
        /// The part of the archive that the caller may read. It must include the backend.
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
    /// The key. Its tag is ignored.
    pub key: KeyConfig,
    /// The cluster's id. The drone may earlier have served another cluster with the same key names.
    pub cluster_id: String,
    /// Backends with a lower fencing token belong to a deleted key of the same name.
    pub token_min: u64,
    /// The templates that the caller is restricted to, if any.
    pub templates: Option<Vec<String>>,
}

impl ArchiveScope {
    /// Returns whether the scope includes the key's backend with this `token` and `provenance`.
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
    /// The backend's id.
    pub backend: String,
    /// The backend's fencing token.
    pub token: u64,
    /// Milliseconds since the backend terminated.
    pub ended_ago_ms: u64,
}

/// GET `/ctrl/key/outputs`: the backends of a key whose output can be read.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeyOutputs {
    /// The key's last 1,024 backends, oldest first.
    pub outputs: Vec<KeyOutput>,
    /// How many drones could not be searched: they are down, busy, or run Plane's drone program.
    pub unsearched_drones: usize,
}

/// A backend whose output can be read.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeyOutput {
    /// The backend's id.
    pub backend: String,
    /// The name of the backend's drone.
    pub drone: String,
    /// The backend's fencing token.
    pub fencing_token: u64,
    /// Milliseconds since the backend terminated. Absent while it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ago_ms: Option<u64>,
    /// The id of the drone that has archived the output; pass it to GET `/ctrl/key/output`. If absent, the
    /// output is at `/ctrl/b/{backend}/logs`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<i32>,
}

/// GET `/ctrl/b/{backend}/probe`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct LastProbe {
    /// The result and age of the backend's last readiness or liveness probe, in human-readable form. Absent
    /// if it was never probed, has terminated, or its drone does not report this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_probe: Option<String>,
}

/// GET `/ctrl/b/{backend}/slow-files`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct SlowFiles {
    /// The large files that the backend's last save had to read in full, in human-readable form. Absent if
    /// there were none, it has terminated, or its drone does not report this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slow_files: Option<String>,
}
