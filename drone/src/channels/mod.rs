//! Channels from background tasks to the event loop and to the current session's controller.

pub mod event;
pub mod query_link;
