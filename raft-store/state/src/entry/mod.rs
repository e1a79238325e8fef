//! The parts that all features share: the context of the entry being applied, its outcome and its wakeups.

mod context;
mod extensible;
mod idempotency;
mod limits;
mod outcome;
mod results;
mod wakeup;

pub use idempotency::{Idempotency, IdempotencyReads, IdempotencyRecord};
pub use limits::*;
pub use outcome::{Holder, Outcome, Refusal, ReportOutcome};
pub use results::{
    Accepted, Acquisition, Changed, CommandError, CommandResult, Deferred, Drained, FilesVerdict, Formed,
    FromOutcome, Idle, Registered, Stale, Stored, UnexpectedOutcome, WasHeld, catch_refusal,
};
pub use wakeup::Wakeup;

pub(crate) use context::{Context, PlatformState, SPAWN_SUB, put_checksums, put_cluster, take_due, wake};
pub(crate) use extensible::{Extensible, decode_optional, encode_with_mask, extensible, is_set, mask_of};
pub(crate) use idempotency::{forget_response, record_name, remember_response, sweep_idempotency};
pub(crate) use results::{check_size, full};
