//! `snapshot save --keep`: a directory of backups that are named by their cluster and time.

use crate::common::format::time;
use std::path::Path;
use std::{fs, io};

/// The end of a name, with 0 for each digit. Files with other names are never deleted.
const TIME_FORM: &str = "00000000T000000Z.backup";

/// The name of a backup made at this Unix time. The names of one cluster sort chronologically.
pub(crate) fn name(cluster_id: &str, made_at_ms: u64) -> String {
    // The id comes from the network, and must not lead to another directory.
    let cluster: String = cluster_id.chars().filter(char::is_ascii_alphanumeric).collect();
    format!("holdfast-{cluster}-{}.backup", time(made_at_ms).replace(['-', ':'], ""))
}

/// The part before the time, if this is the name of a backup.
fn cluster_of(name: &str) -> Option<&str> {
    let (cluster, end) = name.rsplit_once('-')?;
    (end.replace(|c: char| c.is_ascii_digit(), "0") == TIME_FORM).then_some(cluster)
}

/// Deletes the oldest backups of the cluster of `saved` until `keep` are left, and returns their names. Those of other
/// clusters stay: an empty cluster at the same addresses must not displace the last backups of a lost one.
pub(crate) fn prune(dir: &Path, saved: &str, keep: usize) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        names.extend(entry?.file_name().into_string());
    }
    let outdated = outdated(names, saved, keep);
    for name in &outdated {
        fs::remove_file(dir.join(name))?;
    }
    Ok(outdated)
}

/// The backup that was just `saved` always stays, even if a wrong clock makes it look old.
fn outdated(mut names: Vec<String>, saved: &str, keep: usize) -> Vec<String> {
    let Some(cluster) = cluster_of(saved) else { return Vec::new() };
    names.retain(|name| name != saved && cluster_of(name) == Some(cluster));
    names.sort_unstable();
    names.truncate((names.len() + 1).saturating_sub(keep));
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_go_but_never_the_new_one_or_those_of_another_cluster() {
        let [first, second, third] = [1_000, 2_000, 1_800_000_000_000].map(|ms| name("c1", ms));
        let names = || {
            vec![
                third.clone(),
                "holdfast-c1-1.backup".to_owned(),
                name("c0", 0),
                first.clone(),
                second.clone(),
            ]
        };
        assert!(outdated(names(), &third, 3).is_empty());
        assert_eq!(outdated(names(), &third, 2), [first.as_str()]);
        assert_eq!(outdated(names(), &first, 1), [second.as_str(), third.as_str()]);
    }
}
