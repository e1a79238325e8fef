//! The client of Holdfast, which keeps at most one running backend per key.
//!
//! - [`Client::connect_key`] returns the backend of a key, and starts one if the key is free.
//! - [`Client::hold`] runs this program's work under a key, and cancels it in time if the key is lost.
//! - [`Lease`] holds and renews a key for a program that stops its work itself.
//! - Each other method of [`Client`] is one call of the HTTP API, with the messages in [`types`].
//!
//! Any live controller is enough: the client finds the leader, and retries what is safe to retry.
//!
//! ```
//! use holdfast_client::Client;
//! use holdfast_client::types::connect::{ConnectRequest, SpawnConfig};
//!
//! # use holdfast_fake_controller as fake;
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let controller = fake::Fake::start(|_, _| fake::json(fake::CONNECTED)).await;
//! # let url = controller.url.clone();
//! let client = Client::new(vec![url])?;
//! // The `spawn_config` is not used if the key is held.
//! let editor = SpawnConfig::new(serde_json::json!({"image": "editor"})).with_max_idle_seconds(600);
//! let backend = client.connect_key(&ConnectRequest::new("notes").with_spawn_config(editor)).await?;
//! println!("{} is at {}", backend.backend_id, backend.url);
//! # assert_eq!(backend.fencing_token, 7);
//! # Ok(())
//! # }
//! ```
//!
//! [`Lease`], [`KeyWatch`] and [`ClientError`] have examples too, and `examples/` has whole programs.
//!
//! # How it works
//!
//! ```text
//!   connect_key(), list_keys(), …   one call of the API, typed by holdfast-api
//!        │
//!        ▼
//!   transport: attempt ──HTTP──▶ a controller ──▶ answer + x-holdfast-leader
//!        ▲         │                                        │
//!        │         ▼ outcome                                ▼
//!        └── policy::decide ◀───────────────────────── members (the controllers, the leader)
//!            Done │ Retry {url, delay} │ OutcomeUnknown │ Unreachable
//! ```
//!
//! `policy` and `sse` make the decisions, and `transport` and `stream` do the IO. `sharing`
//! batches the first attempts of concurrent acquires, releases and connects into one request.
//!
//! Invariants:
//!
//! 1. A request that may have taken effect is never reported as failed, but as
//!    [`ClientError::OutcomeUnknown`]. Only a definite answer to a later attempt settles an unknown outcome.
//! 2. Every request can be retried safely. A `connect` without a key, a lock acquisition, and the changes in
//!    `templates` send the same id in every attempt: the caller's `Idempotency-Key` or a random one. Other
//!    requests are idempotent. The exceptions, not retried after an attempt that may have taken effect, are
//!    `exec` and, in `files`, a restore, copy, deletion, take-over, import's start and checkpoint's removal.
//! 3. Retries are bounded: no attempt begins after the deadline of [`RequestOptions`] or the end of a longer
//!    wait, and each attempt has a timeout. An attempt at a frozen or partitioned controller is abandoned
//!    after about a second, if another controller is healthy.
//! 4. A request honours each controller's `Retry-After`. The exception is the renewal of a [`Lease`], which
//!    is paced by the lease's remaining time.
//! 5. An access token is sent only where [`holdfast_api::credentials`] allows it, and is never printed.
//! 6. Status streams and watches yield each event once and in order, however often they reconnect.
//! 7. No request takes effect in a cluster other than the client's. A [`Lease`] and a watch stay with their
//!    cluster even if the client moves to a restore of it.
#![warn(missing_docs)]

mod background;
mod batch_queue;
mod certificates;
mod client;
mod code;
mod connections;
mod error;
mod exec;
mod files;
mod hold;
mod holder;
mod holder_watch;
mod key_settings;
mod lease;
mod lease_state;
mod listing;
mod lock;
mod machines;
mod output;
mod policy;
mod reach;
mod sharing;
mod sse;
mod stream;
mod templates;
mod token_file;
mod transport;
pub mod types;
mod watch;

pub use client::{Client, OutputStream, SnapshotStream};
pub use error::ClientError;
pub use exec::Execution;
pub use hold::HoldError;
pub use holder::Holder;
pub use holder_watch::HolderWatch;
pub use lease::Lease;
pub use lease_state::{Deadlines, LeaseState, Lost};
pub use listing::{BackendQuery, DroneFilter, KeyFilter};
pub use policy::RequestOptions;
pub use watch::KeyWatch;

pub use holdfast_members::URLS_MAX;
pub use holdfast_tls::{ClientTls, TlsError};
