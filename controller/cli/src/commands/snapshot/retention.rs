//! Naming and retention of the backups in the directory of `snapshot save DIR`.

use crate::common::format::time;
use std::path::Path;
use std::{fs, io};

/// Pattern of a backup name's suffix, with 0 for each digit. Files with other names are never deleted.
const TIME_FORM: &str = "00000000T000000Z.backup";
/// Without `--keep`, this many of the newest backups stay: two days of hourly ones.
const NEWEST: usize = 48;
/// Without `--keep`, the last backup of each day is kept for this many days: today and the week before. Only
/// days with a backup count, so that a gap in backups or a clock jump expires nothing.
const DAYS: usize = 8;

/// Returns the file name for a backup made at `made_at_ms`. One cluster's names sort chronologically.
pub(crate) fn name(cluster_id: &str, made_at_ms: u64) -> String {
    // Sanitize the id, which comes from the network, against path traversal.
    let cluster: String = cluster_id.chars().filter(char::is_ascii_alphanumeric).collect();
    format!("holdfast-{cluster}-{}.backup", time(made_at_ms).replace(['-', ':'], ""))
}

/// Returns the part of a backup's name before the time, or `None` if `name` is not a backup's.
fn cluster_of(name: &str) -> Option<&str> {
    let (cluster, end) = name.rsplit_once('-')?;
    (end.replace(|c: char| c.is_ascii_digit(), "0") == TIME_FORM).then_some(cluster)
}

fn day_of(name: &str) -> Option<&str> {
    name.rsplit_once('T').map(|(day, _)| day)
}

/// Deletes the outdated backups of the cluster of `saved`, and returns their names. Backups of other
/// clusters stay: an empty cluster at the same addresses must not displace the last backups of a lost one.
pub(crate) fn prune(dir: &Path, saved: &str, keep: Option<usize>) -> io::Result<Vec<String>> {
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

/// Selects the backups to delete. Never selects `saved`, even if a wrong clock makes it look old.
fn outdated(mut names: Vec<String>, saved: &str, keep: Option<usize>) -> Vec<String> {
    let Some(cluster) = cluster_of(saved) else { return Vec::new() };
    names.retain(|name| cluster_of(name) == Some(cluster));
    names.sort_unstable();
    let days = names.chunk_by(|one, next| day_of(one) == day_of(next)).rev();
    let daily: Vec<String> = days.take(DAYS).filter_map(|day| day.last().cloned()).collect();
    names.retain(|name| name != saved);
    names.truncate((names.len() + 1).saturating_sub(keep.unwrap_or(NEWEST)));
    names.retain(|name| keep.is_some() || !daily.contains(name));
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
        assert!(outdated(names(), &third, Some(3)).is_empty());
        assert_eq!(outdated(names(), &third, Some(2)), [first.as_str()]);
        assert_eq!(outdated(names(), &first, Some(1)), [second.as_str(), third.as_str()]);
    }

    #[test]
    fn by_default_hourly_backups_stay_for_two_days_and_daily_ones_for_a_week() {
        let at_hour = |hour: u64| name("c1", hour * 3_600_000);
        let mut names = Vec::new();
        for saved in (0..=300).map(at_hour) {
            names.push(saved.clone());
            let outdated = outdated(names.clone(), &saved, None);
            names.retain(|name| !outdated.contains(name));
        }
        assert_eq!(names, Vec::from_iter((143..253).step_by(24).chain(253..=300).map(at_hour)));
    }
}
