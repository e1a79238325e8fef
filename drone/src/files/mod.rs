//! The drone's side of a key's files: it prepares a working copy before a backend starts, and saves it while
//! the backend runs and after it has ended. [`holdfast_agent::files`] decides each step and has the
//! invariants. This module has the tasks and the IO.
//!
//! ```text
//!   runtime ─┬─▶ running ─┐                      ┌─▶ link ────▶ controller (the record)
//!   duties ──┼─▶ closer ──┼─▶ worker ─▶ keeper ──┼─▶ health ──▶ store (the saves)
//!   jobs ────┴────────────┘                      └─▶ slot ────▶ working_copies (this drone's disk)
//! ```
//!
//! Templates' code uses the same store and disk: `code` fetches it into `checkouts`.
//!
//! The agent sees only that a backend is `loading` for longer, or obsolete if its files can never be saved.

mod auditor;
mod checkouts;
mod closer;
mod code;
mod code_jobs;
mod code_pieces;
mod deletions;
mod duties;
mod exclusions;
mod health;
mod jobs;
mod keeper;
mod link;
mod overdue;
mod rescue;
mod room;
mod running;
mod running_jobs;
mod runtime;
mod save_waiter;
mod settings;
mod slot;
mod small_save;
mod usage_watch;
mod worker;
mod working_copies;

pub use code_jobs::take_code_job;
pub use duties::start_keeper;
pub use jobs::take_job;
pub use keeper::FilesKeeper;
pub use runtime::{BackendWatch, WithFiles};
pub use settings::{FilesSettings, StoreVariables};
