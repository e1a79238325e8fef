use crate::disk::Disk;
use holdfast_files::{Folder, ObjectName, SUMMARY_END_MAX, identify_manifest};
use holdfast_types::files::SaveId;
use std::io;

/// Reads a folder's manifests to find its key. Also returns the newest save's id, even if unreadable. Blocks.
pub(crate) fn identify(disk: &Disk, path: &str) -> io::Result<Option<(Folder, SaveId)>> {
    let manifests: Vec<ObjectName> =
        disk.objects(path)?.into_iter().rev().filter(|it| it.part == 0).collect();
    for manifest in &manifests {
        let found = disk.read(&format!("{path}/{manifest}"), 0..SUMMARY_END_MAX)?;
        if let Some((folder, _)) =
            found.and_then(|it| identify_manifest(&it.bytes)).filter(|it| it.0.path() == path)
        {
            return Ok(Some((folder, manifests[0].save)));
        }
    }
    Ok(None)
}
