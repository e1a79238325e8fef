//! Selects files to evict from a full archive: the oldest of the largest key in the largest namespace.

use holdfast_api::output::{KEY_OUTPUTS_MAX, OUTPUT_KEEP_MS};
use std::path::PathBuf;
use std::time::Duration;

pub(super) const AGE_MAX: Duration = Duration::from_millis(OUTPUT_KEEP_MS);
const KEY_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// The minimum size that a file counts as, which bounds the number of files.
pub(super) const FILE_BYTES_MIN: u64 = KEY_BYTES_MAX / KEY_OUTPUTS_MAX as u64;

pub(super) struct ArchivedFile {
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
    pub(super) age: Duration,
}

/// Sorts `(rank, file)` pairs by rank and then by age, and replaces each rank with the cumulative size.
fn with_running_totals(mut files: Vec<(u64, ArchivedFile)>) -> Vec<(u64, ArchivedFile)> {
    files.sort_by_key(|(number, file)| (*number, file.age));
    let mut total = 0;
    for (number, file) in &mut files {
        total += file.bytes.max(FILE_BYTES_MIN);
        *number = total;
    }
    files
}

/// Returns the files to delete, given all files grouped by namespace and then by key.
pub(super) fn surplus(namespaces: Vec<Vec<Vec<ArchivedFile>>>, bytes_max: u64) -> Vec<PathBuf> {
    let mut surplus = Vec::new();
    let mut all = Vec::new();
    for keys in namespaces {
        let mut of_namespace = Vec::new();
        for files in keys {
            for (total, file) in with_running_totals(files.into_iter().map(|file| (0, file)).collect()) {
                if total > KEY_BYTES_MAX || file.age > AGE_MAX {
                    surplus.push(file.path);
                } else {
                    of_namespace.push((total, file));
                }
            }
        }
        all.extend(with_running_totals(of_namespace));
    }
    let beyond = with_running_totals(all).into_iter().filter(|(total, _)| *total > bytes_max);
    surplus.extend(beyond.map(|(_, file)| file.path));
    surplus
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::ops::Range;

    const MIB: u64 = 1024 * 1024;

    /// One file of each age in seconds, named after both.
    fn key(name: &str, ages: Range<u64>, bytes: u64) -> Vec<ArchivedFile> {
        ages.map(|age| ArchivedFile {
            path: format!("{name}{age}").into(),
            bytes,
            age: Duration::from_secs(age),
        })
        .collect()
    }

    #[test]
    fn a_noisy_key_loses_its_own_oldest_output_and_not_its_neighbours() {
        let keys = || vec![vec![key("noisy", 0..18, MIB), key("quiet", 900..903, 10)]];
        assert_eq!(surplus(keys(), u64::MAX), ["noisy16", "noisy17"].map(PathBuf::from));
        assert_eq!(surplus(keys(), 16 * MIB), ["noisy16", "noisy17", "noisy15"].map(PathBuf::from));
        assert_eq!(surplus(vec![vec![key("loop", 0..1025, 10)]], u64::MAX), [PathBuf::from("loop1024")]);
    }

    #[test]
    fn a_namespace_with_many_keys_displaces_only_its_own() {
        let many = (0..6).map(|age| key("many", age..age + 1, MIB)).collect();
        let namespaces = vec![many, vec![key("other", 900..903, MIB)]];
        assert_eq!(surplus(namespaces, 7 * MIB), ["many4", "many5"].map(PathBuf::from));
    }
}
