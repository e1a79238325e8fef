//! The client of Holdfast, which keeps at most one running backend per key.
//!
//! - [`Client::connect`] leads to the backend of a key, and has a drone start one if there is none.
//! - [`Lease`] holds a key for this program itself, without a drone, and says in time when it is lost.
//! - The other methods of [`Client`] are one call of the HTTP API each, with the types of [`api`].
//!
//! Any live controller is enough: the client finds the leader, and retries what is safe to retry.
//!
//! ```
//! use holdfast_client::Client;
//! use holdfast_client::api::KeyConfig;
//! use holdfast_client::api::http::{ConnectRequest, SpawnConfig};
//!
//! # use holdfast_program::fake_controller as fake;
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let controller = fake::Fake::start(|_, _| fake::json(fake::CONNECTED)).await;
//! # let url = controller.url.clone();
//! let client = Client::new(vec![url])?;
//! let request = ConnectRequest {
//!     key: Some(KeyConfig { name: "notes".into(), ..KeyConfig::default() }),
//!     // Not used if the key is held.
//!     spawn_config: Some(SpawnConfig { executable: serde_json::json!({"image": "editor"}), ..SpawnConfig::default() }),
//!     ..ConnectRequest::default()
//! };
//! let backend = client.connect(&request).await?;
//! println!("{} is at {}", backend.backend_id, backend.url);
//! # assert_eq!(backend.fencing_token, 7);
//! # Ok(())
//! # }
//! ```
//!
//! [`Lease`], [`KeyWatch`] and [`ClientError`] have examples too, and the folder `examples` has whole programs.
//!
//! # How it works
//!
//! ```text
//!   connect(), keys(), …            one call of the API, typed by holdfast-api
//!        │
//!        ▼
//!   transport: attempt ──HTTP──▶ a controller ──▶ answer + x-holdfast-leader
//!        ▲         │                                        │
//!        │         ▼ outcome                                ▼
//!        └── policy::decide ◀───────────────────────── targets (the controllers, the leader)
//!            Done │ Retry {url, delay} │ OutcomeUnknown │ Unreachable
//! ```
//!
//! `policy`, `targets` and `sse` decide and hold no IO; `transport` and `stream` do the IO and decide nothing.
//!
//! Invariants:
//!
//! 1. A request that may have taken effect is never reported as failed, but as [`ClientError::OutcomeUnknown`] (the design's
//!    invariant 8). After an attempt with an unknown outcome, only a definite answer to a later attempt settles it.
//! 2. Every request can be repeated safely. A `connect` without a key, the acquisition of a lock, and the changes in `templates`
//!    have the same id in every attempt: the caller's `Idempotency-Key` or a random one. No other request needs one.
//! 3. Retries end: no attempt begins after the deadline of [`RequestOptions`] or the end of a longer wait, and each attempt has
//!    a timeout. An attempt at a frozen or cut-off controller is given up after about a second, if another one is healthy.
//! 4. A request does not ask a controller again before the time that its `Retry-After` names. The renewal of a [`Lease`]
//!    is the exception: it is paced by the time that the lease has left.
//! 5. An access token is sent only where [`api::credentials`] allows it, and is never printed.
//! 6. A status stream yields each status once and in order, however often it reconnects. So does a watch of keys.
#![warn(missing_docs)]

mod client;
mod clock;
mod deprecated;
mod error;
mod lease;
mod listing;
mod lock;
mod policy;
mod sse;
mod stream;
mod targets;
mod templates;
mod transport;
mod watch;

pub use client::{Client, OutputStream, SnapshotStream};
#[doc(hidden)]
pub use deprecated::*;
pub use error::ClientError;
pub use lease::{Deadlines, Lease, LeaseState, Lost};
pub use listing::{BackendFilter, DroneFilter, KeyFilter};
pub use policy::RequestOptions;
pub use targets::URLS_MAX;
pub use watch::KeyWatch;

pub use holdfast_api as api;
pub use holdfast_tls::{ClientTls, TlsError};
