//! All tests of the simulation, as one program.

#![allow(clippy::unwrap_used, clippy::panic, reason = "these are tests")]

mod invariants;
mod runs;
mod runtime;
