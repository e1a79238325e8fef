//! The body of GET `/ctrl/health`.

use serde::de::value::{Error, StrDeserializer};
use serde::{Deserialize, Serialize};
use std::fmt;
use utoipa::ToSchema;

/// The warning for a cluster of two voters.
pub const TWO_VOTERS: &str = "a cluster of two voters tolerates no failure: it stops if either of them does. Add a third with \
                              `holdfast join`, or by hand with `holdfast cluster add HOST:PORT`";

/// Whether the cluster needs an operator's attention, and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Health {
    /// Whether `problems` is empty.
    pub healthy: bool,
    /// The problems, most severe first. Only the first few of each kind are listed.
    pub problems: Vec<Finding>,
    /// Informational findings, which are not failures.
    pub notes: Vec<Finding>,
}

impl Health {
    /// Creates a report that is healthy if `problems` is empty.
    pub fn new(problems: Vec<Finding>, notes: Vec<Finding>) -> Self {
        Self { healthy: problems.is_empty(), problems, notes }
    }
}

/// The kinds of findings that this version knows. Each is displayed as its [`Finding::kind`] string.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
#[allow(missing_docs, reason = "a finding's message describes it")]
pub enum FindingKind {
    // These kinds are problems, which make the cluster unhealthy.
    NoLeader,
    StatesDiffer,
    MemberProblem,
    MemberUnreachable,
    MemberLags,
    StateUnreadable,
    RestoreWait,
    NoDroneReady,
    DroneSilent,
    DroneFailing,
    FilesStoreNotOwned,
    FilesStoreFailing,
    FilesHomeLate,
    FilesUnsaved,
    KeptKeysDown,
    CrashLoop,
    SeparateMountBases,
    DroppedMount,
    // These kinds are notes, which only inform.
    ControllersOnly,
    DroneDemoted,
    DroneShortOfMemory,
    DroneShortOfWatches,
    FilesSetAside,
    FilesStoreNotOffered,
    KeptKeysSuspended,
    KeptKeysUnchecked,
    SeparateFilesStores,
    TwoVoters,
    VersionOnTrial,
    // Findings about the built-in store. `FilesCopies` only informs; the others make the cluster unhealthy.
    FilesSavesLost,
    FilesCopyFailing,
    FilesCopyBehind,
    FilesCopies,
    // These kinds make the cluster unhealthy.
    DroneShortOfDisk,
    MachineProblem,
    // These kinds only inform.
    AlarmsOverdue,
    FilesHomeGone,
    // Findings about backups. `BackupAge` only informs, and the others make the cluster unhealthy.
    BackupFailed,
    BackupOverdue,
    BackupAge,
    // Findings about requests that proxies fail to deliver. `KeyVisitsFailing` only informs.
    VisitsFailing,
    DroneUnreachable,
    KeyVisitsFailing,
    // Findings about proxies' certificates. `CertificateWarning` and `Certificates` only inform.
    CertificateFailing,
    ProxiesDiffer,
    ProxyProblem,
    CertificateWarning,
    Certificates,
    // These kinds arise after a restore, and make the cluster unhealthy.
    Superseded,
    OtherCluster,
    // These kinds only inform.
    KeysPinned,
    KeysOutdated,
    WrongDns,
    TrialFailed,
    VersionFailing,
    // This kind makes the cluster unhealthy.
    ControllerClockWrong,
    // Findings about writes and the format level. Only `WritesFailing` makes the cluster unhealthy.
    WritesFailing,
    WritesPaused,
    MemberDisk,
    FormatLevelNotRaised,
}

impl fmt::Display for FindingKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// One result of the health check: a problem or an informational note.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Finding {
    /// A machine-readable kind, such as `no_leader` or `kept_keys_down`. Later versions may add kinds.
    pub kind: String,
    /// A human-readable description of the finding.
    pub message: String,
    /// The suggested remedy, unless the message includes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
    /// The member's id, if the finding is about a single member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<u64>,
}

impl Finding {
    /// Creates a finding without advice.
    pub fn new(kind: &str, message: impl Into<String>) -> Self {
        Self { kind: kind.to_owned(), message: message.into(), advice: None, member: None }
    }

    /// Creates a finding of a known kind, without advice.
    pub fn of(kind: FindingKind, message: impl Into<String>) -> Self {
        Self::new(&kind.to_string(), message)
    }

    /// Returns the finding's kind, or `None` if this version does not know it.
    pub fn known_kind(&self) -> Option<FindingKind> {
        FindingKind::deserialize(StrDeserializer::<Error>::new(&self.kind)).ok()
    }

    /// Adds a suggested remedy.
    #[must_use]
    pub fn with_advice(self, advice: impl Into<String>) -> Self {
        Self { advice: Some(advice.into()), ..self }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.advice.iter().try_for_each(|advice| write!(f, ": {advice}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn a_kind_is_a_word_in_json_and_an_unknown_one_is_kept() {
        let known = Finding::of(FindingKind::KeptKeysDown, "m");
        assert_eq!(json!(known), json!({"kind": "kept_keys_down", "message": "m"}));
        assert_eq!(known.known_kind(), Some(FindingKind::KeptKeysDown));
        let later: Finding = from_value(json!({"kind": "later", "message": "m"})).unwrap();
        assert_eq!(
            (later.known_kind(), later.kind.as_str(), later.to_string().as_str()),
            (None, "later", "m")
        );
    }
}
