//! The reasons for which a WebSocket session ends.

use holdfast_api::drone::{CLOSE_BAD_MESSAGE, CLOSE_DECLARED_LOST, CLOSE_GO_ELSEWHERE, CLOSE_NAME_TAKEN};
use holdfast_raft_store::ReadError;
use holdfast_tables::StateError;
use std::fmt::Display;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum End {
    /// The peer closed the connection or stopped reading. No close frame is sent.
    #[error("the connection ended")]
    Gone,
    /// This controller closes the connection with a close frame.
    #[error("closed with {code}: {reason}")]
    Close { code: u16, reason: String },
}

impl End {
    pub fn try_other_controller(reason: impl Display) -> Self {
        Self::Close { code: CLOSE_GO_ELSEWHERE, reason: reason.to_string() }
    }

    pub fn bad_message(reason: impl Display) -> Self {
        Self::Close { code: CLOSE_BAD_MESSAGE, reason: reason.to_string() }
    }

    /// Closes the session because another drone, or a newer session of this one, has the name.
    pub fn name_taken(reason: impl Display) -> Self {
        Self::Close { code: CLOSE_NAME_TAKEN, reason: reason.to_string() }
    }

    pub fn declared_lost(reason: impl Display) -> Self {
        Self::Close { code: CLOSE_DECLARED_LOST, reason: reason.to_string() }
    }

    pub fn replaced() -> Self {
        Self::name_taken("a newer session of this drone has taken over")
    }
}

impl From<ReadError> for End {
    fn from(error: ReadError) -> Self {
        Self::try_other_controller(error)
    }
}

impl From<StateError> for End {
    fn from(error: StateError) -> Self {
        tracing::error!(%error, "reading the state failed");
        Self::try_other_controller("reading the state failed")
    }
}
