//! The commands for files, and for the replicas of the built-in store.

use bincode::{Decode, Encode};
use holdfast_types::files::{DirectoryId, FilesChange, ReplicaId, Save, SaveId};
use holdfast_types::{DroneId, KeyConfig};

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[expect(
    clippy::large_enum_variant,
    reason = "the command has it in a box, and the large one is the usual one"
)]
pub enum ReplicasCommand {
    /// Records a member's new replica directory, or with `None` that it has none.
    Directory {
        member: u64,
        directory: Option<DirectoryId>,
        /// The Raft voter sets that `member` saw after the format level was raised. Used only if the stored
        /// `ReplicasRecord` has no voters. They are then current, as a later change would have stored voters.
        voters: Vec<Vec<u64>>,
    },
    /// Allows promoting or removing `member` although the file replicas lack some saves, which may be lost.
    AcceptLoss { member: u64 },
    /// A files command, with the replicas that have confirmed the save that it names.
    Confirmed { copies: Vec<ReplicaId>, command: FilesCommand },
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct FilesCommand {
    pub store: String,
    /// The store's epoch at the time when the command was made.
    pub epoch: u64,
    pub action: FilesAction,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum FilesAction {
    /// Records that this cluster owns the store in the command's epoch. An earlier epoch is ignored. From
    /// format level 4 on, repeating the current epoch replaces the list of `awaited` drones.
    Own {
        /// The data ids of the drones that may have unsaved files from an earlier epoch.
        awaited: Vec<String>,
    },
    /// Records that a drone has listed all its unsaved files, which a cluster restored from backup waits for.
    Listed {
        data_id: String,
    },
    /// Locks a key while an operator replaces its files. The lock is renewed and released like any other.
    Reserve {
        key: KeyConfig,
    },
    Change {
        key: KeyConfig,
        /// The id and data id of the requesting drone. `None` for an operator.
        drone: Option<(DroneId, String)>,
        change: FilesChange,
    },
    /// Moves a free key's record from the store `from` to this store, which has a copy of its last save,
    /// `head`. Below format level 5 the record must be closed.
    Move {
        key: KeyConfig,
        from: String,
        head: Option<Save>,
    },
    /// Records the newest save of a key that a cluster restored from a backup has found in the built-in
    /// store, before the cluster becomes that store's owner.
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

/// A step in uploading or deleting code. The result is a [`crate::entry::FilesVerdict`], or a refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum CodeAction {
    /// Begins an upload, whose token is the index of this entry. It fences any earlier upload or deletion.
    Begin,
    /// Makes the uploaded save the latest, and pins it against garbage collection.
    Commit(Save),
    /// Unpins unused saves of the code. If none remain, a drone may delete it, fenced by this entry's index.
    Release,
}

/// A change to a key's checkpoints. The result is a [`crate::entry::FilesVerdict`], or a refusal.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum CheckpointAction {
    /// Gives the key's latest save this name.
    Name(String),
    Forget(String),
    /// Keeps the key from starting while its files are restored. The pause's token is this log entry's index.
    Pause,
    /// Extends the block on the key's starts that `Pause` began with this token, unless the block has ended.
    RenewPause(u64),
    EndPause(u64),
    /// Retains the key's latest save for a while as an unnamed checkpoint, if its save format allows that.
    KeepHead,
    /// Like [`FilesChange::Replace`], but copies another key's save and template to a key that has no files.
    Fork {
        parent: Option<SaveId>,
        save: Save,
        template: Option<String>,
    },
    /// Transfers ownership of the files to this template, or with `None` to no template.
    GiveTo(Option<String>),
}
