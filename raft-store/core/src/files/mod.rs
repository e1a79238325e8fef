//! The files of keys: their stores, saves and checkpoints, and the code of templates, which is saved the same way.
//!
//! [`holdfast_types::files`] has the rules for one key's record.

mod apply;
mod backups;
mod changes;
mod checkpoints;
mod code;
mod code_reads;
mod commands;
mod copies;
mod copy_reads;
mod history;
mod limits;
mod moves;
mod reads;
mod records;
mod reserve;
mod stores;
mod undo;
mod writes;

pub use backups::{BackupChange, BackupTarget, BackupsRecord};
pub use commands::{CheckpointAction, CodeAction, FilesAction, FilesCommand, ReplicasCommand};
pub use limits::*;
pub use records::{FilesStoreRecord, RESERVED_BY, ReplicasRecord, RequiredSave, Undo};
pub use undo::DueUndo;

pub(crate) use copies::set_voters;
pub(crate) use reads::key_of;
pub(crate) use stores::Departure;
pub(crate) use undo::{changed_at_ms, has_ended};
