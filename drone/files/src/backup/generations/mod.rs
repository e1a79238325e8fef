//! The target of `holdfast files backup`: a store with an *index* of each key's saves in each *generation*.
//!
//! Generations share the objects in the keys' folders. A run copies first, then writes the index, and deletes
//! last, so it can be interrupted anywhere. Saves that are not in the index yet are found by listing, which
//! also covers targets written by version 0.5.

mod check;
mod index;
mod kept;
mod run;
mod target;

pub use index::BackupGeneration;
pub use kept::{KeptSave, KeptSaves};
pub use run::{BackupReport, BackupRun, BackupSettings};
pub use target::Backup;
