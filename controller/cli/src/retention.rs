//! `snapshot save --keep`: a directory of backups that are named by their time.

use crate::format::time;
use std::path::Path;
use std::{fs, io};

/// The form of a name, with 0 for each digit. Files with other names are never deleted.
const FORM: &str = "holdfast-00000000T000000Z.backup";

/// The name of a backup that was made at this time, in milliseconds since the epoch. Names sort as times do.
pub(crate) fn name(made_at_ms: u64) -> String {
    format!("holdfast-{}.backup", time(made_at_ms).replace(['-', ':'], ""))
}

/// Deletes the oldest backups until `keep` are left, and returns their names.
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
    names.retain(|name| name != saved && name.replace(|c: char| c.is_ascii_digit(), "0") == FORM);
    names.sort_unstable();
    names.truncate((names.len() + 1).saturating_sub(keep));
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_go_but_never_the_new_one_or_a_file_of_another_name() {
        let [first, second, third] = [1_000, 2_000, 1_800_000_000_000].map(name);
        let names = || vec![third.clone(), "holdfast-1.backup".to_owned(), first.clone(), second.clone()];
        assert!(outdated(names(), &third, 3).is_empty());
        assert_eq!(outdated(names(), &third, 2), [first.as_str()]);
        assert_eq!(outdated(names(), &first, 1), [second.as_str(), third.as_str()]);
    }
}
