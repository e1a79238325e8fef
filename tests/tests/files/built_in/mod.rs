//! The built-in store, `cluster://`, in which each controller has a copy of every save.
//!
//! The status is not taken as proof that a copy is complete. The proof is an export from that directory
//! alone, with no cluster.

mod absences;
mod access;
mod app;
mod backups;
mod code;
mod collection;
mod copies;
mod damage;
mod faults;
mod full;
mod members;
mod moves;
mod power_cuts;
mod requirements;
mod restores;
mod small_saves;
