//! Tests against the real kernel. Those with real drones are in the crate `holdfast-tests`.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod backends;
mod machine;
mod site;
