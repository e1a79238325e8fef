//! A drone's decisions about a key's files, without IO. The drone and the simulation carry them out.
//!
//! ```text
//!   Unverified ──its backend is shown to be gone──▶ Vacant ──WorkingCopyStart has succeeded──▶ Lent ──nothing is left──▶ Vacant
//!       ▲                                                                                │
//!       └───────────────────────────────something may be left────────────────────────────┘
//!
//!   the final save of a vacant copy:  Due ──▶ Uploaded or TooLarge ──WorkingCopyClose succeeds, or a start begins──▶ Due
//! ```
//!
//! A [`WorkingCopy`] holds that state. Three operations work on it, one at a time. Below, the *record* is the
//! key's files record in the Raft state, and the *note* is the metadata file beside the working copy.
//!
//! | operation | its order |
//! | --- | --- |
//! | [`WorkingCopyStart`] | wait for the previous backend, review the working copy, download, open the record, open the note, mark a loss |
//! | [`Saver`] | again and again while the backend runs: take the waiting jobs, scan, upload, commit, respond |
//! | [`WorkingCopyClose`] | review the working copy, reopen the record if needed, upload, commit, close the note; or if nothing has changed, close the note and then the record |
//!
//! An operation's `step` takes the outcome of its last effects and the time, and returns the next effects.
//! The caller carries them out in order and stops at the first failure. The outcome is that failure, or else
//! the event of the last effect.
//!
//! Invariants:
//!
//! 1. A backend starts only after the Raft log, and the working copy's note on disk, name it as the writer.
//! 2. A save closes the key's files only after its backend is gone, and no backend starts during such a save.
//! 3. An open working copy is deleted only if it is outdated. Any other that cannot be used is set aside.
//! 4. No failure of the store, the disk or a controller is taken to mean that a key has no files.
//! 5. After a reboot a working copy is used only if it is unchanged since a sync, or equals the last save.
//! 6. One operation runs per key at a time. Each survives cancellation or power loss between any two effects.
//! 7. A working copy that was rolled back to before the last save is set aside, and never saved.

mod backlog;
mod close;
mod code;
mod effect;
mod failure;
mod note;
mod review;
mod room;
mod saver;
mod start;
#[cfg(test)]
mod tests;
mod working_copy;

pub use backlog::Backlog;
pub use close::WorkingCopyClose;
pub use code::{CodeRetention, CodeVersion};
pub use effect::{FilesEffect, FilesEvent, Logged, NextEffects, SavePlan, Tenant};
pub use failure::{Failure, Result, Retry};
pub use note::{Borrower, NoteUpdate, WorkingCopyMeta};
pub use room::{DiskSpace, DiskTrend, KeyLimits, KeyUsage, RoundResult};
pub use saver::{Saver, SaverEffect};
pub use start::{Prepared, WorkingCopyStart};
pub use working_copy::WorkingCopy;
