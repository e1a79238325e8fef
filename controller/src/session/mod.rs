//! Sessions of drones, each on a WebSocket: `/ctrl/c/{cluster}/drone-socket?pool=P`.
//!
//! ```text
//!            ┌── handshake, registration (an entry) ──┐
//!   drone ═══╡ frames ─▶ session loop ──▶ proposals, batched over all sessions: heartbeats, renewals,
//!   socket   │              │    │                    reports, acknowledgements, lists of backends, notices
//!            ╘◀═ outbox ◀───┘    └─◀─ applied state: due actions, newer sessions
//! ```
//!
//! Each kind of message has a file with its queue, proposal and response. The session loop connects them.
//!
//! Invariants:
//!
//! 1. A session acts only on what its own replica has applied since the registration: the replica waits for that entry
//!    before the drone gets the handshake. So an older session in the state never looks like a newer one, and the lease
//!    durations that a session reads are never older than the keys that its drone holds.
//! 2. Deadlines that answer a renewal start at that request's own `local_time`, and are never sent once the soft one of
//!    them has passed.
//! 3. State reports are proposed one batch at a time, in the order in which they came, and acknowledged after they are
//!    applied.
//! 4. Every queue is bounded. A message that does not fit is left unanswered, and the drone sends it again. A
//!    repetition of a renewal or report that still waits is dropped.
//! 5. A spawn goes only to the incarnation that it was made for or, for Plane's drones, once to the session.
//! 6. One of our drones gets no action before its list of backends has taken effect, unless it resumes
//!    (`holdfast_state::drones::Listing`).
//! 7. What a drone has sent before it closed its socket is recorded, and its next session at this controller waits for that.
//! 8. The response to a renewal waits for at most one window of other messages, or for one message if the drone takes no parts.

mod acknowledgements;
mod actions;
mod alarms;
mod backend_list;
mod code;
mod condition;
mod drone;
mod drone_notices;
mod drone_outbox;
mod exec;
mod files;
pub mod frames;
mod logs;
pub mod registration;
mod renewals;
mod reports;
mod serve;
#[expect(clippy::module_inception, reason = "the folder holds the parts of a session")]
mod session;
mod spawn_context;

/// What a session decides, for the simulation.
#[doc(hidden)]
pub mod decisions {
    pub use super::actions::{Tracker, end_unheld, is_recorded, message};
    pub use super::renewals::{
        Answers, Request, answers as answer_renewals, give_up_at, keys, plan as plan_renewal,
    };
    pub use super::reports::{answers as answer_reports, reports};
}

pub use registration::Origin;
pub use serve::serve;
