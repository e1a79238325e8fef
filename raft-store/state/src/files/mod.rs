//! Keys' files, with their stores, saves and checkpoints, and templates' code, which is saved the same way.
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
mod last_saves;
mod limits;
mod moves;
mod reads;
mod records;
mod reserve;
mod stores;
mod undo;
mod versions;
mod writes;

pub use backups::{BackupChange, BackupReads, BackupTarget, BackupsRecord};
pub use code_reads::CodeReads;
pub use commands::{CheckpointAction, CodeAction, FilesAction, FilesCommand, ReplicasCommand};
pub use copy_reads::CopyReads;
pub use limits::*;
pub use reads::FileReads;
pub use records::{FilesStoreRecord, RESERVED_BY, ReplicasRecord, RequiredSave, TENANTS_PROGRAM, Undo};
pub use undo::{DueUndo, UndoReads};

pub(crate) use apply::{apply_files, apply_replicas};
pub(crate) use backups::record_backup;
pub(crate) use code::{check_code, count_code_backend, end_code_upload};
pub(crate) use copies::set_voters;
pub(crate) use stores::{Departure, stop_awaiting};
pub(crate) use undo::{delete_undo, put_undo, undo_for};
pub(crate) use versions::begin_period;
