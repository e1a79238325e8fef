//! Names the files that make a key's saves slow, for `holdfast keys show`.

use super::{Id, Tracker};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The smallest file to report. Reading a smaller file adds only a few milliseconds to a save.
const SLOW_BYTES_MIN: u64 = 16 << 20;
const NAMED_MAX: usize = 5;

impl Tracker {
    /// Describes, in one line, the large files that a capture has read or failed to read in time.
    pub fn describe_slow_files(&self) -> Option<String> {
        let changes = &self.changes;
        let slow: BTreeSet<(Reverse<u64>, Id)> = [&changes.captured, &changes.unread, &changes.doubtful]
            .into_iter()
            .flatten()
            .map(|&id| (Reverse(self.mirror[id].stamp.node.size), id))
            .filter(|(Reverse(bytes), _)| *bytes >= SLOW_BYTES_MIN)
            .collect();
        let describe = |&(Reverse(bytes), id): &(Reverse<u64>, Id)| {
            let path = self.mirror.path(id);
            let path = String::from_utf8_lossy(path.strip_prefix(b"./").unwrap_or(&path));
            let state = if changes.dirty.contains(&id) { "changed" } else { "unchanged" };
            format!("{:.200} ({} MiB, {state})", path.replace(char::is_control, "?"), bytes >> 20)
        };
        let mut names: Vec<String> = slow.iter().take(NAMED_MAX).map(describe).collect();
        if slow.len() > NAMED_MAX {
            names.push(format!("and {} more", slow.len() - NAMED_MAX));
        }
        let cause = match self.direct_writes.failure.get() {
            Some(failure) => format!("; the file system cannot wait for direct I/O: {failure}"),
            None => String::new(),
        };
        (!names.is_empty()).then(|| format!("the last save had to read all of {}{cause}", names.join(", ")))
    }
}
