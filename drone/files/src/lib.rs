//! Saves a key's directory to an object store and brings it back. This crate knows nothing of Raft, nor of how a backend is
//! stopped.
//!
//! A save is a *tree* of entries whose files are cut into *blocks*. New blocks are uploaded in *packs*, and the *manifest*, which is
//! written last, says where each block is. `docs/internals/files-format.md` describes the bytes.
//!
//! The directory belongs to an untrusted program while the drone is root, and manifests and archives are untrusted too. So all access
//! to the disk is relative to a directory's descriptor, follows no link, and enters no other mount.

mod budget;
mod capture;
mod collect;
mod compare;
mod decompress;
mod disk;
mod download;
mod error;
mod export;
mod fetch;
mod file_type;
mod history;
mod http;
mod import;
mod listing;
mod live;
mod live_capture;
mod manifest;
mod owner;
mod packer;
mod progress;
mod retention;
mod save;
mod settled;
mod store;
mod tar_reader;
mod tree;
mod writers;

pub use disk::{hand_over, remove_tree};
pub use error::FilesError;
pub use live::LiveFiles;
pub use manifest::NewSave;
pub use owner::Owner;
pub use progress::Progress;
pub use retention::KEEP_MS_DEFAULT;
pub use settled::has_writers;
pub use store::{KeyStore, Stats, Store};
pub use tree::{DATA_BYTES_MAX, DEPTH_MAX, ENTRIES_MAX, FILE_BYTES_MAX, NAMES_BYTES_MAX};
pub use writers::{StoppedWork, Writers};
