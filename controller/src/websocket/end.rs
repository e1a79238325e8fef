//! Why and how a conversation on a socket ends.

use holdfast_api::drone::{CLOSE_BAD_MESSAGE, CLOSE_DECLARED_LOST, CLOSE_GO_ELSEWHERE, CLOSE_NAME_TAKEN};
use holdfast_tables::StateError;
use std::fmt::Display;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum End {
    /// The other side closed the connection, or does not take what is sent. No close frame is sent.
    #[error("the connection ended")]
    Gone,
    /// A close frame is sent.
    #[error("closed with {code}: {reason}")]
    Close { code: u16, reason: String },
}

impl End {
    /// The other side is to connect to another controller.
    pub fn go_elsewhere(reason: impl Display) -> Self {
        Self::Close { code: CLOSE_GO_ELSEWHERE, reason: reason.to_string() }
    }

    /// The other side has sent something that is not a message.
    pub fn bad_message(reason: impl Display) -> Self {
        Self::Close { code: CLOSE_BAD_MESSAGE, reason: reason.to_string() }
    }

    /// Another drone, or a newer session of this one, has the name.
    pub fn name_taken(reason: impl Display) -> Self {
        Self::Close { code: CLOSE_NAME_TAKEN, reason: reason.to_string() }
    }

    /// An operator declared this drone lost.
    pub fn declared_lost(reason: impl Display) -> Self {
        Self::Close { code: CLOSE_DECLARED_LOST, reason: reason.to_string() }
    }

    pub fn replaced() -> Self {
        Self::name_taken("a newer session of this drone has taken over")
    }
}

impl From<StateError> for End {
    fn from(error: StateError) -> Self {
        tracing::error!(%error, "reading the state failed");
        Self::go_elsewhere("reading the state failed")
    }
}
