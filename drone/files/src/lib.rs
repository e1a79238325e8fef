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

mod acl;
mod backups;
mod base;
mod bucket;
mod budget;
mod capture;
mod catalog;
mod checkout;
mod chunk;
pub mod cluster;
mod code;
mod collect;
mod compare;
mod complete;
mod connection;
mod cut;
mod decompress;
mod directory_check;
mod disk;
mod download;
mod error;
mod exclude;
mod export;
mod fetch;
mod file_type;
mod finish;
mod fork;
mod format1;
mod generations;
mod hedge;
mod held_manifest;
mod history;
mod http;
mod import;
mod link;
mod live;
mod machine_load;
mod manifest;
mod objects;
mod owner;
mod packer;
mod priority;
mod progress;
mod retention;
mod retry;
mod save;
mod shares;
mod spool;
mod sqlite;
mod store;
mod tar_reader;
mod throttle;
mod tracker;
mod traffic;
mod tree;
mod update;
mod upload;
mod usage;
mod writers;

pub use bucket::list_directory;
pub use checkout::{CHECKOUT_TREE, damage_in_checkout};
pub use chunk::BULK_BYTES;
pub use cluster::ClusterAccess;
pub use code::CodeSource;
pub use collect::Garbage;
pub use compare::has_backdated_entry;
pub use complete::{Completed, Source};
pub use directory_check::{DirectoryError, DirectoryUse, check_directory};
pub use disk::{begin_writeback, hand_over, hand_over_all, remove_tree};
pub use error::FilesError;
pub use exclude::Exclude;
pub use generations::{
    Backup, BackupGeneration, BackupReport, BackupRun, BackupSettings, KeptSave, KeptSaves,
};
pub use held_manifest::HeldManifest;
pub use holdfast_members::Members;
pub use http::CA_VARIABLE;
pub use live::{Accuracy, LiveFiles};
pub use manifest::{NewSave, SUMMARY_END_MAX, identify_manifest};
pub use objects::{COPY_MARKER, Folder, KEYS, ObjectName, Objects, joined};
pub use owner::{Owner, claim_object, parse_claim};
pub use priority::yielding;
pub use progress::Progress;
pub use retention::KEEP_MS_DEFAULT;
pub use shares::{Share, Shares};
pub use store::{KeyStore, Stats, Store};
pub use throttle::{Awaited, Load, ThrottlePermit};
pub use tracker::{WatchPool, has_writers};
pub use tree::{DATA_BYTES_MAX, DEPTH_MAX, ENTRIES_MAX, FILE_BYTES_MAX, NAMES_BYTES_MAX};
pub use usage::measure;
pub use writers::Writers;
