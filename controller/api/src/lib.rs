//! The JSON types of Holdfast's HTTP API and sockets, and the validation of their fields.
//!
//! This crate is internal. Its items may change, unless `holdfast-client` re-exports them.
//!
//! ```text
//!   CLI, clients ──ConnectRequest──▶ controller ──MessageToDrone──▶ drone
//!        ▲                              │  ▲                          │
//!        └──ConnectResponse, ApiError───┘  └────MessageFromDrone──────┘
//! ```
//!
//! Invariants:
//!
//! 1. JSON shapes follow Plane 0.5.6 where Plane has them. Holdfast's own fields are optional on input.
//! 2. Unknown fields are ignored in socket messages and responses, but rejected in HTTP requests.
//! 3. Every external string has a length limit in [`limits`], and its validation error names the field.
#![warn(missing_docs)]

pub mod access_tokens;
pub mod alarms;
pub mod batch;
pub mod bulk;
pub mod certificates;
pub mod certificates_socket;
pub mod code;
pub mod credentials;
pub mod defaults;
pub mod delivery;
pub mod drone;
pub mod error;
pub mod exec;
mod executable;
mod field_schemas;
pub mod files;
pub mod files_backups;
pub mod files_copies;
pub mod files_socket;
pub mod headers;
pub mod health;
pub mod http;
pub mod key_settings;
pub mod key_url;
pub mod limits;
pub mod lock;
pub mod machines;
pub mod message;
pub mod output;
pub mod proxy;
pub mod reach;
pub mod request_id;
pub mod schemas;
pub mod template_versions;
pub mod templates;
pub mod watch;
pub mod whole_numbers;

pub use error::{ApiError, ApiErrorKind};
pub use holdfast_types::files as files_record;
pub use holdfast_types::{
    AccessGrant, AccessRole, AccessToken, BackendState, BackendStatus, Build, ControllerUrl, Deadlines,
    DroneCondition, FieldError, FilesCondition, KeyConfig, Labels, LeaseConfig, Offer, SecretText,
    StartCause, TerminationKind, TerminationReason, address, backend, backoff, boot_clock, lease, lineage,
    machine, names, network, offer, text, time, written,
};
