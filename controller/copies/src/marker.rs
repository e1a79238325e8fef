//! A replica directory's identity and progress. Stored among the keys' folders, so it is lost with them.

use holdfast_types::files::{DirectoryId, RecordedVoters};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

/// A replica's marker file: one line of JSON, and a line with that line's XXH3 in hexadecimal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Marker {
    pub id: DirectoryId,
    /// The cluster that the replica belongs to, and whose log the indexes refer to.
    pub cluster_id: String,
    pub member: u64,
    /// The replica has every save up to this log index.
    pub complete: u64,
    /// Every key whose last save is at or below this log index has been garbage-collected since that save.
    pub collected: u64,
    /// The total size of the replica's objects. It is remeasured whenever the directory is opened.
    pub bytes: u64,
    /// When the last scrub ended, in milliseconds since 1970.
    pub scrubbed_ms: u64,
    /// The namespace and name of the last key that the current scrub has checked.
    pub scrubbed_key: Option<(String, String)>,
    pub voters: Option<RecordedVoters>,
    /// The inode of `keys/`, which differs in a copied directory. Version 0.5 leaves it 0.
    pub inode: u64,
    /// This directory replaces an earlier one, and confirms no save until enough voters have recorded its id.
    pub is_unannounced: bool,
    /// An operator is waiting for the current scrub.
    pub is_verifying: bool,
}

impl Marker {
    /// Resets the progress, so that the replica claims to have no save until it has caught up again.
    pub fn start_over(&mut self) {
        self.complete = 0;
        self.collected = 0;
        if let Some(voters) = &mut self.voters {
            voters.was_complete = false;
        }
    }

    pub fn text(&self) -> String {
        let json = serde_json::to_string(self).unwrap_or_default();
        format!("{json}\n{:016x}\n", xxh3_64(json.as_bytes()))
    }

    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (json, checksum) = str::from_utf8(bytes).ok()?.split_once('\n')?;
        let is_whole = u64::from_str_radix(checksum.trim(), 16) == Ok(xxh3_64(json.as_bytes()));
        if is_whole { serde_json::from_str(json).ok() } else { None }
    }

    /// Adapts a marker found on disk to this member. Another cluster's directory keeps its id and voter list,
    /// from which a restored cluster tells whether the directories that it found have every save. Another
    /// member's directory may be a clone, so it gets `new_id`.
    pub fn for_member(self, cluster_id: &str, member: u64, new_id: DirectoryId) -> Self {
        let own =
            Self { cluster_id: cluster_id.to_owned(), member, complete: 0, collected: 0, ..self.clone() };
        match () {
            () if self.cluster_id != cluster_id => own,
            () if self.member != member => Self { id: new_id, voters: None, ..own },
            () => self,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marker() -> Marker {
        Marker { id: 7, cluster_id: "a".into(), member: 1, complete: 50, collected: 40, ..Marker::default() }
    }

    #[test]
    fn a_marker_with_a_flipped_bit_is_not_believed() {
        let text = marker().text();
        assert_eq!(Marker::parse(text.as_bytes()), Some(marker()));
        assert_eq!(Marker::parse(text.replace(":50", ":70").as_bytes()), None);
    }

    #[test]
    fn progress_counts_only_for_the_same_member_of_the_same_cluster() {
        let after = |cluster_id, member| {
            let marker = marker().for_member(cluster_id, member, 8);
            (marker.id, marker.complete, marker.collected)
        };
        assert_eq!([after("a", 1), after("b", 2), after("a", 2)], [(7, 50, 40), (7, 0, 0), (8, 0, 0)]);
    }
}
