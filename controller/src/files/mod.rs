//! The controller's handling of keys' files. It accesses only the built-in store; drones access the others.
//!
//! ```text
//!   drone ──query──▶ queries ──▶ read or proposal          state ──▶ status ──▶ listings, drains, health, metrics
//!   drone ◀──job──── jobs ◀── replace ◀── an operator's request
//!   drone ◀──job──── jobs ◀── restart, fork ◀── an operator, or a token that `checkpoints` allows
//!   drone ◀──job──── jobs ◀── undo ◀── a new template version that never became ready
//!   drone ◀──job──── writes ◀── a proxy whose response waits for a save
//!   queries, replace, moves ──▶ confirmed ──▶ the controllers' replicas, and then the log
//! ```

pub mod backups;
pub mod checkpoints;
pub mod choice;
pub mod confirmed;
pub mod fork;
pub mod jobs;
pub mod moves;
pub mod queries;
pub mod replace;
pub mod restart;
pub mod settings;
pub mod status;
pub mod take_over;
pub mod undo;
pub mod writes;
