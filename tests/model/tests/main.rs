//! The models within their small bounds.

#![allow(clippy::print_stdout, reason = "what a test prints is read by people")]
#![allow(clippy::unwrap_used, reason = "a test that panics has found something")]

mod capture;
mod copies;
mod files;
mod leases;
mod protocol;
mod reductions;
mod rounds;
mod variants;
