//! Bounds the objects of the built-in store that are in memory while they cross the network.
//!
//! Each client gets only a share, so that a slow or stalled client blocks no other.

use holdfast_api::code::CODE_OBJECT_PATH;
use holdfast_files::cluster::OBJECT_PATH;
use holdfast_files::{Share, Shares};
use std::net::IpAddr;

/// Returns true if the bodies at `path` are objects of a store.
pub fn is_object_path(path: &str) -> bool {
    let is_around = |(before, after): (&str, &str)| path.starts_with(before) && path.ends_with(after);
    path == OBJECT_PATH || CODE_OBJECT_PATH.split_once("{name}").is_some_and(is_around)
}

pub type Transfers = Shares<IpAddr>;
pub type TransferPermit = Share<IpAddr>;
