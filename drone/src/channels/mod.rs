//! How a task reaches the event loop, and the controller of the current session.

pub mod event;
pub mod query_link;
