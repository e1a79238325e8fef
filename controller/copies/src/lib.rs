//! The built-in store for files, `cluster://`. Each controller's `--files-dir` is a *replica* with every
//! save; commands and metrics call it a "copy". This crate knows neither HTTP nor Raft.
//!
//! ```text
//!   drone ──HTTP──▶ service ──▶ quorum ─┬─▶ local ──▶ completer ──▶ own ──▶ disk
//!                                       │      ▲          │  ▲
//!                                       └─▶ peers ◀── fetcher │
//!   the log of required saves ──▶ follower ───────────────────┴── collector, reclaimer, scrub, maintenance
//! ```
//!
//! Objects are immutable, and the Raft log says which save counts, so the store needs no consensus of its
//! own. The rules are in [`holdfast_types::files::Voters`], and `docs/internals/mechanisms.md` gives the
//! reasons. `key_state` orders the work on one key, `save_groups` batches small saves into one disk job, and
//! `opening` checks a directory's identity.
//!
//! Invariants:
//!
//! 1. A replica stores a manifest and confirms its save only after syncing every object that the save needs.
//! 2. A replica that reports a log index as complete has every save required up to it, or a later one of the
//!    same key, unless no member has that save.
//! 3. A replica that cannot respond is an error, and never counts as empty.
//! 4. A replica deletes only objects that a committed save has superseded, and none of a save it confirms.
//! 5. No failing disk or member ties up the Raft node's threads or connections, or unbounded memory.

mod backlog;
mod busy_keys;
mod collector;
mod completer;
mod contents;
mod disk;
mod error;
mod fetcher;
mod follower;
mod inspection;
mod key_state;
mod key_work;
mod local;
mod maintenance;
mod marker;
mod opening;
mod own;
mod own_objects;
mod peers;
mod quorum;
mod raft;
mod reclaimer;
mod save_groups;
mod scrub;
mod search;
mod service;
mod survey;
mod take_over;
mod wire;

pub use error::ReplicaError;
pub use local::{ReplicaSettings, is_valid_name};
pub use raft::{Channel, RaftNode, folder_of};
pub use search::Found;
pub use service::{BuiltInStore, ReplicaMetrics};
pub use survey::shortfall;
pub use take_over::TakeOverError;
pub use wire::{OBJECT_BYTES_MAX, SMALL_BYTES_MAX, is_bulk_read};
