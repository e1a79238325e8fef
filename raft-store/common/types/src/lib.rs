//! The domain types that the Raft log stores (keys, leases, backend states), and the checks on their fields.
//!
//! This crate is not published. Only the items that `holdfast-client` re-exports are stable.
//!
//! The order of variants and fields is part of the log's format, which a test in `holdfast-state` pins. The
//! types also appear in the JSON of the HTTP API and the drone socket, whose shapes are those of Plane 0.5.6.

mod access;
mod added_fields;
pub mod address;
pub mod backend;
pub mod backoff;
pub mod boot_clock;
mod build;
mod builders;
mod condition;
mod controller_url;
mod field_error;
pub mod files;
pub mod guard;
mod ids;
mod key;
pub mod lease;
pub mod limits;
pub mod lineage;
pub mod machine;
pub mod names;
pub mod network;
mod not_found;
pub mod offer;
mod pending;
pub mod quantity;
pub mod run_options;
pub mod schemas;
mod secret;
mod start_cause;
pub mod text;
pub mod time;
pub mod written;

pub use access::{AccessGrant, AccessRole};
pub use backend::{
    BackendState, BackendStatus, BackendsDigest, ListedBackend, TerminationKind, TerminationReason,
};
pub use build::Build;
pub use condition::{DroneCondition, FilesCondition};
pub use controller_url::{AccessToken, ControllerUrl};
pub use field_error::FieldError;
pub use ids::{DroneId, FencingToken};
pub use key::{KeyConfig, KeyName};
pub use lease::{Deadlines, LeaseConfig};
pub use not_found::if_there;
pub use offer::{Labels, Offer};
pub use pending::PendingRequests;
pub use secret::SecretText;
pub use start_cause::StartCause;
