//! Decides whether `--files-dir` is this member's previous directory, a clone of it, a replacement, or the
//! mount point of an unmounted disk. No IO.

use crate::marker::Marker;
use holdfast_types::files::DirectoryId;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The file that an operator creates in a new directory to confirm that the old one will not come back.
pub(crate) const CONSENT: &str = "NEW";

/// A member's JSON record of its last directory, which is stored outside that directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastOpened {
    pub directory: DirectoryId,
    pub mount_point: PathBuf,
}

/// The facts about a directory that are gathered before anything is written to it.
#[derive(Debug, Clone, Default)]
pub(crate) struct DirectoryFacts {
    pub root: PathBuf,
    pub mount_point: PathBuf,
    pub marker: Option<Marker>,
    pub has_keys: bool,
    pub has_consent: bool,
    pub last: Option<LastOpened>,
    pub owns_store: bool,
    /// This member's directory id in the Raft log. `None` unless the cluster owns the store and has saves.
    pub in_use: Option<DirectoryId>,
    pub is_only_voter: bool,
}

impl DirectoryFacts {
    fn is_previous(&self) -> bool {
        // Prefer the directory id that this member stored locally, since the Raft log may lag behind it.
        let previous = self.last.as_ref().map(|last| last.directory).or(self.in_use);
        self.marker.as_ref().is_some_and(|marker| Some(marker.id) == previous)
    }

    /// Returns why the directory must be left untouched, or `None` if it may be opened.
    pub fn refusal(&self) -> Option<String> {
        if self.has_consent || self.is_previous() {
            return None;
        }
        let consent = self.root.join(CONSENT);
        if let Some(LastOpened { mount_point, .. }) = &self.last
            && self.root.starts_with(mount_point)
            && !self.mount_point.starts_with(mount_point)
        {
            return Some(format!(
                "its disk is not mounted at {}; mount it, or create the file {} to begin a new copy without that disk",
                mount_point.display(),
                consent.display()
            ));
        }
        (self.in_use.is_some() && self.is_only_voter && !self.has_keys).then(|| {
            format!(
                "it is empty, but had the only copy of all saves; mount its disk or put it back, or create the file {} if they are lost",
                consent.display()
            )
        })
    }

    /// Returns true if [`Self::next_marker`] needs the directory's size, which alone shows whether a copied
    /// directory is complete. The size is not needed if the directory is this cluster's and this member has
    /// had a replica before, since every save is then checked against the Raft log.
    pub fn needs_size(&self, new: &Marker) -> bool {
        self.marker.as_ref().is_some_and(|found| found.inode != new.inode && !self.has_log_of(found, new))
    }

    /// Returns true if this member had a replica directory earlier, and so may have confirmed saves from it.
    fn has_had_replica(&self) -> bool {
        self.owns_store && (self.in_use.is_some() || self.last.is_some())
    }

    fn has_log_of(&self, found: &Marker, new: &Marker) -> bool {
        self.has_had_replica() && found.cluster_id == new.cluster_id
    }

    /// Returns the marker to open the directory with. `new` is the marker that an empty directory would get.
    pub fn next_marker(&self, new: Marker, measured_bytes: Option<u64>) -> Marker {
        let mut replaces = self.has_had_replica() && !self.is_previous();
        let mut marker = new.clone();
        if let Some(found) = &self.marker {
            marker = found.clone().for_member(&new.cluster_id, new.member, new.id);
            marker.is_unannounced &= found.cluster_id == new.cluster_id;
            let is_copied = found.inode != 0 && found.inode != new.inode;
            if self.has_log_of(found, &new) && (replaces || is_copied) {
                // Assign a new id, to distinguish this directory from its original, which may still exist.
                marker.id = new.id;
                replaces = true;
                marker.start_over();
            } else if measured_bytes.is_some_and(|bytes| bytes < found.bytes) {
                marker.start_over();
            }
        }
        marker.inode = new.inode;
        marker.is_unannounced = (marker.is_unannounced || replaces) && !self.has_consent;
        marker
    }
}

/// Returns true if enough voters know `member`'s new directory for it to confirm saves. `witnesses` are the
/// voters that have recorded its id. The remaining voters and the old directory must not form a majority, or
/// a cluster restored from them could miss saves that the new one confirms. A sole voter needs no witness.
pub(crate) fn is_announced(sets: &[Vec<u64>], member: u64, witnesses: &[u64]) -> bool {
    let unaware = |set: &[u64]| set.iter().filter(|it| **it == member || !witnesses.contains(it)).count();
    sets.iter().all(|set| !set.contains(&member) || set.len() == 1 || 2 * unaware(set) <= set.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_types::files::Voters;

    fn new() -> Marker {
        Marker { id: 9, cluster_id: "a".into(), member: 1, inode: 5, ..Marker::default() }
    }

    fn old() -> Marker {
        Marker { id: 7, complete: 50, bytes: 100, voters: Some(Voters::default().recorded(1, true)), ..new() }
    }

    /// A member that has had the directory 7 on a disk at `/disk`.
    fn finds(marker: Option<Marker>) -> DirectoryFacts {
        DirectoryFacts {
            root: "/disk/files".into(),
            mount_point: "/disk".into(),
            has_keys: marker.is_some(),
            marker,
            last: Some(LastOpened { directory: 7, mount_point: "/disk".into() }),
            owns_store: true,
            in_use: Some(7),
            ..DirectoryFacts::default()
        }
    }

    fn counts(marker: &Marker) -> bool {
        marker.voters.as_ref().is_some_and(|voters| voters.was_complete)
    }

    #[test]
    fn a_bare_mount_point_is_refused_and_a_new_disk_is_not() {
        assert_eq!(finds(None).refusal(), None);
        for in_use in [Some(7), None] {
            assert!(DirectoryFacts { in_use, ..finds(None) }.next_marker(new(), None).is_unannounced);
        }
        for marker in [None, Some(Marker { id: 3, ..old() })] {
            let unmounted = DirectoryFacts { mount_point: "/".into(), ..finds(marker) };
            assert!(unmounted.refusal().unwrap().contains("not mounted at /disk"));
            assert_eq!(DirectoryFacts { has_consent: true, ..unmounted.clone() }.refusal(), None);
            assert_eq!(DirectoryFacts { root: "/other".into(), ..unmounted }.refusal(), None);
        }
        assert_eq!(
            DirectoryFacts { mount_point: "/".into(), ..finds(Some(old())) }.refusal(),
            None,
            "it was moved"
        );
    }

    #[test]
    fn the_only_copy_begins_anew_only_with_consent_or_after_a_restore() {
        let empty = DirectoryFacts { is_only_voter: true, last: None, ..finds(None) };
        assert!(empty.refusal().unwrap().contains("/disk/files/NEW"));
        assert_eq!(DirectoryFacts { in_use: None, ..empty.clone() }.refusal(), None);
        assert_eq!(DirectoryFacts { has_consent: true, ..empty }.refusal(), None);
    }

    #[test]
    fn the_same_directory_goes_on_even_if_its_marker_has_no_inode() {
        assert_eq!(finds(Some(old())).next_marker(new(), None), old());
        let released = DirectoryFacts { last: None, ..finds(Some(Marker { inode: 0, ..old() })) };
        assert_eq!(released.next_marker(new(), None), old());
    }

    #[test]
    fn a_copied_directory_and_a_replaced_one_that_returns_are_new_copies() {
        for found in [Marker { inode: 4, ..old() }, Marker { id: 3, ..old() }] {
            let marker = finds(Some(found)).next_marker(new(), None);
            assert_eq!(
                (marker.id, marker.complete, counts(&marker), marker.is_unannounced),
                (9, 0, false, true)
            );
        }
    }

    #[test]
    fn a_take_over_counts_a_copied_directory_only_if_all_of_it_has_arrived() {
        let restored = Marker { cluster_id: "b".into(), inode: 6, ..new() };
        let opening = DirectoryFacts { in_use: None, last: None, ..finds(Some(old())) };
        assert!(
            opening.needs_size(&restored) && !opening.needs_size(&Marker { inode: 5, ..restored.clone() })
        );
        let [half, whole] = [50, 100].map(|bytes| opening.next_marker(restored.clone(), Some(bytes)));
        assert_eq!((counts(&half), counts(&whole), whole.id), (false, true, 7));
    }

    #[test]
    fn a_replacement_waits_until_its_predecessor_can_be_in_no_unaware_majority() {
        for (voters, needed) in [(2, 1), (3, 2), (4, 2), (5, 3)] {
            let sets = [Vec::from_iter(1..=voters)];
            let witnesses = Vec::from_iter(2..2 + needed);
            assert!(
                is_announced(&sets, 1, &witnesses) && !is_announced(&sets, 1, &witnesses[1..]),
                "{voters}"
            );
        }
        assert!(is_announced(&[vec![1]], 1, &[]) && is_announced(&[vec![2, 3]], 1, &[]));
    }
}
