//! Keys' files, as far as a controller deals with them. It never touches a store: only drones have the credentials.
//!
//! ```text
//!   drone ──query──▶ queries ──▶ read or proposal          state ──▶ status ──▶ listings, drains, health, metrics
//!   drone ◀──job──── jobs ◀── replace ◀── an operator's request
//!   drone ◀──job──── jobs ◀── undo ◀── a trial that never became ready
//!   drone ◀──job──── writes ◀── a proxy whose response waits for a save
//! ```

pub mod jobs;
pub mod queries;
pub mod replace;
pub mod settings;
pub mod status;
pub mod undo;
pub mod writes;
