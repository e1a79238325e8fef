//! Saves a key's directory to an object store and restores it. This crate does not depend on Raft.
//!
//! A save is a listing of entries whose files are cut into *chunks*. New chunks are uploaded in *packs*. The
//! *manifest*, written last, leads to the listing. See `docs/internals/files-format.md`.
//!
//! ```text
//!   directory ──tracker: what has changed──▶ capture ──▶ catalog ──finish──▶ packer ──upload──▶ store
//!   directory or archive ◀──download, export── tree ◀──fetch── store ──complete──▶ another store
//! ```
//!
//! The directory belongs to an untrusted program while the drone is root, and manifests and archives are untrusted too. So all access
//! to the disk is relative to a directory's descriptor, follows no link, and enters no other mount.

mod archive;
mod backup;
mod budget;
mod capture;
mod code;
mod directory_check;
mod format;
mod save;
mod store;
mod transfer;

pub use backup::generations::{
    Backup, BackupGeneration, BackupReport, BackupRun, BackupSettings, KeptSave, KeptSaves,
};
pub use budget::priority::yielding;
pub use budget::progress::Progress;
pub use budget::shares::{Share, Shares};
pub use budget::throttle::{Awaited, Load, ThrottlePermit};
pub use capture::compare::has_backdated_entry;
pub use capture::exclude::Exclude;
pub use capture::live::{Accuracy, LiveFiles};
pub use capture::tracker::{WatchPool, has_writers};
pub use capture::usage::measure;
pub use capture::writers::Writers;
pub use code::CodeSource;
pub use directory_check::{DirectoryError, DirectoryUse, check_directory};
pub use format::chunk::BULK_BYTES;
pub use format::manifest::{NewSave, SUMMARY_END_MAX, identify_manifest};
pub use format::retention::KEEP_MS_DEFAULT;
pub use format::tree::{DATA_BYTES_MAX, DEPTH_MAX, ENTRIES_MAX, FILE_BYTES_MAX, NAMES_BYTES_MAX};
pub use holdfast_members::Members;
pub use store::bucket::list_directory;
pub use store::cluster;
pub use store::cluster::ClusterAccess;
pub use store::error::{FilesError, unless_damaged};
pub use store::held_manifest::HeldManifest;
pub use store::http::CA_VARIABLE;
pub use store::objects::{COPY_MARKER, Folder, KEYS, ObjectName, Objects, joined};
pub use store::owner::{Owner, claim_object, parse_claim};
pub use store::{KeyStore, Stats, Store};
pub use transfer::checkout::{CHECKOUT_TREE, damage_in_checkout};
pub use transfer::collect::Garbage;
pub use transfer::complete::{Completed, Source};
pub use transfer::disk::{begin_writeback, hand_over, hand_over_all, remove_tree};
