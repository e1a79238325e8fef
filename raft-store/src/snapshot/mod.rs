//! Builds, stores, transfers and installs snapshots of the state.

pub mod build;
pub mod install;
pub mod messages;
pub mod partial;
pub mod receive;
pub mod send;
pub mod store;
pub mod transfers;
