//! The drone's side of a key's files: it prepares a copy before a backend starts, and saves the copy while the backend runs and after
//! it has ended.
//!
//! ```text
//!   runtime ──▶ start ─┐             ┌─▶ link ────▶ controller (the record)
//!      └───▶ running ─┤             │
//!   duties ───▶ close ─┼─▶ keeper ───┼─▶ health ──▶ store (the saves)
//!   event loop ─▶ jobs ┘             └─▶ slot ────▶ copies (this drone's disk)
//! ```
//!
//! To the agent, a backend is `loading` for a little longer, and obsolete if its files can never be saved. `Note::fate` and
//! `FilesRecord::head_by` decide what a copy is good for, and this module only carries that out.
//!
//! Invariants:
//!
//! 1. A program starts only after the log has opened the record for its token, and the copy's note durably says so.
//! 2. A save closes the record only when nothing of its backend is left, and a backend starts only when no such save reads the copy.
//! 3. A copy with an open note is deleted only if it is outdated. Any other that cannot be used is set aside.
//! 4. No failure of the store, the disk or a controller is taken to mean that a key has no files.
//! 5. After a reboot a copy is used only if nothing was written after its last sync, or if it equals the head.
//! 6. One operation works on a key at a time, and each may be cancelled, or the machine lose power, between any two steps.

mod backlog;
mod catch_up;
mod close;
mod copies;
mod duties;
mod failure;
mod health;
mod jobs;
mod keeper;
mod link;
mod reboots;
mod running;
mod runtime;
mod settings;
mod slot;
mod start;

pub use keeper::FilesKeeper;
pub use runtime::{BackendWatch, WithFiles};
pub use settings::{FilesSettings, StoreVariables};
