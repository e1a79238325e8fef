//! The requests and responses of [`crate::Client`].
//!
//! A type that is `#[non_exhaustive]` can gain fields in any version. Make such a request with `new` and its `with_…` methods, or
//! assign to its fields.

pub use connect::{ConnectRequest, ConnectResponse, FilesConfig, SpawnConfig};
pub use holdfast_api::access_tokens::{AccessTokenInfo, CreateAccessToken, CreatedAccessToken};
pub use holdfast_api::alarms::{AlarmInfo, AlarmTime, WakeKey};
pub use holdfast_api::certificates::{
    AcmeStatus, CertificateInfo, CertificateSource, CertificateState, EnableAcme,
};
pub use holdfast_api::code::{CodeFetch, CodeUpload};
pub use holdfast_api::delivery::{BlockedPath, ProxyPaths};
pub use holdfast_api::exec::{ExecExit, ExecOutput, ExecRequest, TerminalSize};
pub use holdfast_api::files::{
    CopyFiles, FilesCommit, FilesImport, FilesInfo, FilesLoss, FilesRequest, FilesState, FilesStoreInfo,
    OnLoss, Save, SaveId, SaveKind, SaveMode,
};
pub use holdfast_api::files_backups::{BackupEvent, BackupReport, BackupStatus};
pub use holdfast_api::files_copies::{CopyStatus, FilesStatus, KeyHead, MoveFiles, MovedFiles};
pub use holdfast_api::files_record::Generation;
pub use holdfast_api::health::{Finding, FindingKind, Health};
pub use holdfast_api::http::{
    BackendInfo, BackendMetrics, BackendPage, BackendStatusMessage, Checksum, ChecksumAgreement, ClockOffset,
    ClockOffsets, ClusterInfo, ClusterState, DrainRequest, DrainResult, DroneInfo, DronePage, DroneState,
    InitCluster, InitResult, KeyInfo, KeyPage, KeyStatus, LiveCheck, LostRequest, MemberChangeResult,
    MemberChecksum, MemberInfo, NewMember, NoLeaderReason, NodeName, NodeState, OtherClusterInfo, Permission,
    ReadyCheck, RoundTrip, SetMember, StatusResponse,
};
pub use holdfast_api::key_settings::{ChangeKeyEnv, KeyEnv, KeyHost, KnownKey};
pub use holdfast_api::lineage::StatePosition;
pub use holdfast_api::lock::{
    AcquireLock, EndedHolder, HeldLock, LockHolders, LockLease, NamedLock, ReleaseLock, RenewLocks,
    RenewedLocks, SharedLease,
};
pub use holdfast_api::machine::MachineRole;
pub use holdfast_api::machines::{CreateJoinToken, CreatedJoinToken, JoinTokenInfo, MachineInfo};
pub use holdfast_api::output::{KeyOutput, KeyOutputs};
pub use holdfast_api::reach::{ProgramKind, ProgramReach, Reach, ReachVerdict, UrlProbe};
pub use holdfast_api::template_versions::{
    CheckedTemplate, RollbackRequest, StoredTemplate, TemplateHistory, TemplateVersionInfo,
    TemplateVersionState, TrialInfo, TrialRequest,
};
pub use holdfast_api::templates::{
    KeepKey, KeptBackend, KeptKeyInfo, KeyUrlInfo, KeyUrlRequest, RevokeKeyTokens, StartedFrom, TemplateInfo,
};
pub use holdfast_api::watch::{KeyEvent, KeyEventKind, KeyPosition};
pub use holdfast_api::{
    AccessGrant, AccessRole, AccessToken, ApiError, ApiErrorKind, BackendStatus, ControllerUrl, FieldError,
    KeyConfig, Labels, LeaseConfig, Offer, TerminationKind, TerminationReason,
};

/// The request and the response of [`crate::Client::connect_key`].
pub mod connect {
    pub use holdfast_api::files::FilesConfig;
    pub use holdfast_api::http::{ConnectRequest, ConnectResponse, SpawnConfig};
}
