//! The rules that decide which copy of a key's files is current. No IO.
//!
//! The log has a key's [`FilesRecord`], a drone has a [`Note`] beside each working copy, and the store has
//! the saves, named by [`SaveId`]. The state machine, the drones and the test model all use these rules.

mod authority;
mod change;
mod checkpoints;
mod code;
mod config;
mod copies;
mod error;
mod note;
mod record;
mod save;
mod usage;
mod writes;

pub use authority::Sender;
pub use change::{COLLECTION_DELAY_MS, ChangeContext, FilesChange, Handover, Holding, Verdict};
pub use checkpoints::{
    CHECKPOINT_NAME_BYTES_MAX, CHECKPOINTS_MAX, Checkpoints, Pause, check_checkpoint_name, is_temporary,
    is_unnamed,
};
pub use code::{CODE_NAMESPACE, Code, code_key, is_code_key};
pub use config::{CACHE_PATTERN, EVERY_SECONDS_MAX, EXCLUDE_FIELD, FilesConfig, LIMIT_MAX, OnLoss, SaveMode};
pub use copies::{
    CLUSTER_STORE, DirectoryId, RecordedVoters, ReplicaId, Voters, have_all_saves, is_cluster_store,
};
pub use error::FilesError;
pub use note::{Here, Note, WorkingCopyVerdict};
pub use record::{Collection, FilesRecord, Home, HomeState, Loss, SaveProblem, SaveProblemKind, StartScope};
pub use save::{Generation, Save, SaveFormat, SaveId, SaveKind};
pub use usage::Usage;
pub use writes::Writes;

/// A drone uses inotify on working copies with at least this many entries, and scans the others at each save.
pub const WATCHED_ENTRIES_MIN: u64 = 200;
