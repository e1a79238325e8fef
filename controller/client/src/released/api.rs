//! The types of the API as version 0.3 exported them.
//!
//! They keep working, but gain no fields. New code uses [`crate::types`], which also has their documentation.

pub use holdfast_api::{
    AccessGrant, AccessRole, AccessToken, ApiError, ApiErrorKind, BackendState, BackendStatus, Build,
    ControllerUrl, Deadlines, FieldError, KeyConfig, Labels, LeaseConfig, Offer, TerminationKind,
    TerminationReason, address, backend, credentials, error, headers, lease, limits, message, names, offer,
    request_id, watch, whole_numbers, written,
};

pub mod access_tokens {
    pub use crate::released::tokens::{
        AccessInfo, AccessTokenInfo, AccessTokenPage, CreateAccessToken, CreatedAccessToken,
    };
}

pub mod drone {
    pub use crate::released::sockets::{
        ControllerHandshake, DroneHandshake, MessageFromDrone, MessageToDrone, ReadLogs,
    };
    pub use holdfast_api::drone::{
        AcquiredKey, Action, ActionMessage, ActivityItem, AskAgain, BackendActivity, BackendEvent,
        BackendsDigest, BackendsPage, CLOSE_BAD_MESSAGE, CLOSE_DECLARED_LOST, CLOSE_GO_ELSEWHERE,
        CLOSE_NAME_TAKEN, HEARTBEAT_MS_MAX, Heartbeat, ListedBackend, LogLines, MOUNT_BASE_LABEL,
        MOUNT_BASE_UNKNOWN, RenewItem, RenewKeyRequest, RenewKeyResponse, RenewKeysRequest,
        RenewKeysResponse, RenewRefusal, RenewedKey, VersionInfo, heartbeat_ms,
    };
}

pub mod http {
    pub use crate::released::cluster::{ClusterInfo, ClusterView, InitCluster, InitOptions};
    pub use crate::released::connect::{
        ConnectOptions, ConnectRequest, ConnectResponse, Connected, SpawnConfig, SpawnOptions,
    };
    pub use crate::released::drones::{DroneInfo, DronePage};
    pub use crate::released::executable::{DockerExecutable, Executable, ProcessExecutable, RunOptions};
    pub use crate::released::listings::{BackendInfo, BackendPage, KeyInfo, KeyPage};
    pub use holdfast_api::http::{
        BackendMetrics, BackendStatusMessage, CLAIM_HEADER, Checksum, ChecksumAgreement, ClusterState,
        DrainRequest, DrainResult, DroneState, FormatLevel, IDEMPOTENCY_HEADER, InitResult, KEY_URL_TTL_MS,
        KeyName, LEADER_HEADER, LeaderChange, LeaderChanges, LiveCheck, LostRequest, MEMBERS_HEADER,
        MemberChangeResult, MemberChecksum, MemberInfo, NewMember, NoLeaderReason, NodeName, NodeState,
        ProcessLimits, REPLAYED_HEADER, REQUEST_ID_HEADER, ReadyCheck, RevokeRequest, RoundTrip, SetMember,
        StatusResponse, TOKEN_TTL_MS, TransferLeader, WAITED_HEADER, check_auth_numbers,
    };
}

pub mod lock {
    pub use crate::released::lock::RenewedLocks;
    pub use holdfast_api::lock::{
        AcquireLock, HeldLock, LockLease, NamedLock, RenewLocks, SharedLease, WithdrawClaim,
    };
}

pub mod proxy {
    pub use crate::released::sockets::{
        MessageFromProxy, MessageToProxy, ProxyHandshake, RouteInfo, RouteInfoResponse,
    };
    pub use holdfast_api::proxy::{
        CertManagerRequest, CertManagerResponse, MessageFromDns, MessageToDns, ROUTES_AWAITED_MAX,
        RouteInfoRequest,
    };
}

pub mod schemas {
    use crate::released::executable::{DockerExecutable, ProcessExecutable};
    pub use holdfast_api::schemas::*;
    use utoipa::ToSchema;

    #[derive(Debug, ToSchema, serde::Serialize)]
    #[serde(untagged)]
    pub enum Executable {
        Process(ProcessExecutable),
        Docker(DockerExecutable),
    }

    #[derive(Debug, ToSchema)]
    pub struct ProcessOptions {
        #[schema(value_type = Option<Mount>)]
        pub mount: Option<serde_json::Value>,
    }
}

pub mod templates {
    pub use crate::released::listings::{Extended, KeptKeyInfo, KeptKeyPage};
    pub use crate::released::tokens::{Restriction, RevokeKeyTokens};
    pub use holdfast_api::templates::{
        KeepKey, KeptBackend, StartedFrom, TEMPLATE_BYTES_MAX, TEMPLATES_PER_TOKEN_MAX, TemplateInfo,
        TemplatePage,
    };
}
