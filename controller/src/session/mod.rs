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
//! 1. The drone gets the handshake only after this replica has applied its registration. So an older session
//!    never looks newer, and the lease durations read are never older than the drone's keys.
//! 2. Lease deadlines count from the renewal's `local_time`, and are not sent once the soft one has passed.
//! 3. State reports are proposed in order, one batch at a time, and acknowledged after they are applied.
//! 4. Every queue is bounded. A message that does not fit gets no response, and the drone resends it. A
//!    duplicate of a queued renewal or report is dropped.
//! 5. A spawn goes only to the incarnation that it was made for or, for Plane's drones, once to the session.
//! 6. One of our drones gets no action before its list of backends has taken effect, unless it resumes
//!    (`holdfast_state::drones::Listing`).
//! 7. Messages that a drone sent before closing its socket are recorded before its next session here starts.
//! 8. The response to a renewal waits behind at most one flow control window of other messages. If the drone
//!    cannot reassemble split messages, it waits behind one message.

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

/// The session's IO-free decision logic, exported for the simulation.
#[doc(hidden)]
pub mod decisions {
    pub use super::actions::{Tracker, is_recorded, kill_keyless, message};
    pub use super::renewals::{
        Answers, Request, answers as answer_renewals, give_up_at, keys, plan as plan_renewal,
    };
    pub use super::reports::{answers as answer_reports, reports};
}

pub use registration::Origin;
pub use serve::serve;
