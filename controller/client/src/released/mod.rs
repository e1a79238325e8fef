//! What earlier versions exported, so that programs written for them compile unchanged.
//!
//! Those programs may build a struct by a literal or match an enum without a wildcard, so a released type cannot gain a field or
//! a variant. [`api`] therefore re-exports the types of `holdfast-api` that have not changed, and has a frozen copy of each one that
//! has. A copy has the JSON of today's type less the newer fields, so serde converts between the two.
//! `tests/fixtures/934b95c1/names.rs` checks all of it. [`crate::types`] exports the copies of version 0.4.

#![allow(missing_docs, reason = "a copy and its fields are documented at today's type")]

pub mod api;
mod cluster;
mod connect;
pub(crate) mod connect_0_4;
pub(crate) mod deprecated;
mod drones;
mod executable;
pub(crate) mod listings;
pub(crate) mod lock;
mod methods;
mod sockets;
mod tokens;

use holdfast_api::FieldError;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Converts a frozen type to today's, or the other way. Fields that the target lacks are dropped.
fn convert<To: DeserializeOwned>(from: &impl Serialize) -> Result<To, serde_json::Error> {
    serde_json::from_value(serde_json::to_value(from)?)
}

/// A failed conversion, as the error of a check.
fn unchecked(error: serde_json::Error) -> FieldError {
    FieldError::new("the request", format!("cannot be written as JSON: {error}"))
}
