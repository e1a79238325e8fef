//! The commands for files, and for the replicas of the built-in store.

use bincode::{Decode, Encode};
use holdfast_types::KeyConfig;
use holdfast_types::files::{DirectoryId, FilesChange, ReplicaId, Save, SaveId};

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[expect(
    clippy::large_enum_variant,
    reason = "the command has it in a box, and the large one is the usual one"
)]
pub enum ReplicasCommand {
    /// A member has another directory, or none any more.
    Directory {
        member: u64,
        directory: Option<DirectoryId>,
        /// The voter sets that the member had applied after the format level was raised. They are used only
        /// if none are on record, in which case they have not changed since.
        voters: Vec<Vec<u64>>,
    },
    /// An operator lets the promotion or removal of this member go ahead without waiting for the replicas.
    AcceptLoss { member: u64 },
    /// A command that names a save, with the replicas that have that save.
    Confirmed { copies: Vec<ReplicaId>, command: FilesCommand },
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct FilesCommand {
    /// The URL of the store.
    pub store: String,
    /// The epoch of the store that the command was made for.
    pub epoch: u64,
    pub action: FilesAction,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum FilesAction {
    /// The store names this cluster as its owner in that epoch. An earlier epoch is ignored. From format
    /// level 4 on, the present one replaces the drones that are awaited.
    Own {
        /// The data ids of the drones that may have unsaved files from an earlier epoch.
        awaited: Vec<String>,
    },
    /// A drone has reopened the records of all its unsaved files.
    Listed {
        data_id: String,
    },
    /// Locks a key for an operator who replaces its files. It is renewed and released as any lock.
    Reserve {
        key: KeyConfig,
    },
    Change {
        key: KeyConfig,
        /// The id and data id of the drone that asks; `None` for an operator.
        drone: Option<(i32, String)>,
        change: FilesChange,
    },
    /// Points the record of a free key at this store, which has `head`, the key's last save in the store
    /// `from`. Below format level 5 the record must be closed.
    Move {
        key: KeyConfig,
        from: String,
        head: Option<Save>,
    },
    /// The key's newest save, as found by a take-over of the built-in store. Ignored once the store is owned.
    Adopt {
        key: KeyConfig,
        save: Option<Save>,
        may_have_lost: bool,
    },
    Checkpoint {
        key: KeyConfig,
        action: CheckpointAction,
    },
    /// Changes the record of a template's [`holdfast_types::files::code_key`].
    Code {
        template: String,
        action: CodeAction,
    },
}

/// The outcome is that of a [`FilesAction::Change`], or a refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum CodeAction {
    /// Begins an upload, whose token is the index of this entry. It fences any earlier upload or deletion.
    Begin,
    /// Makes the save of that upload the head, and pins it.
    Commit(Save),
    /// Unpins what is no longer needed. If that is everything, the index of this entry is the token under
    /// which a drone may delete the code.
    Release,
}

/// The outcome is that of a [`FilesAction::Change`], or a refusal.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum CheckpointAction {
    /// Gives the head this name.
    Name(String),
    Forget(String),
    /// Begins a [`holdfast_types::files::Pause`], whose token is the index of this entry.
    Pause,
    /// Renews the pause with this token, unless it has ended.
    RenewPause(u64),
    EndPause(u64),
    /// Keeps the head for a while without a name, if it is of a format that allows that.
    KeepHead,
    /// Like [`FilesChange::Replace`], for a key without files. The fork gets the source key's template.
    Fork {
        parent: Option<SaveId>,
        save: Save,
        template: Option<String>,
    },
    /// Makes the files those of this template, or of none.
    GiveTo(Option<String>),
}
