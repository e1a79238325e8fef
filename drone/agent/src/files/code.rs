//! How long a drone keeps the versions of templates' code that no backend uses.

use holdfast_types::files::{Code, SaveId};
use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// How many recently used code versions to keep per template, for restarts of idle keys and for rollbacks.
const RECENT_VERSIONS: usize = 3;
const RECENT_KEPT: Duration = Duration::from_secs(7 * 24 * 3_600);
/// Minimum retention of any version, so that a prefetch lasts until its deploy reaches this drone.
const KEPT_MIN: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct CodeVersion {
    pub template: String,
    pub save: SaveId,
}

impl CodeVersion {
    pub fn of(code: &Code) -> Self {
        Self { template: code.template.clone(), save: code.save.id }
    }
}

#[derive(Debug)]
pub enum CodeRetention {
    Usual,
    /// Keep only the versions that were used within `KEPT_MIN`.
    DiskIsShort,
    /// Keep no version of this template, whose code was deleted from the store.
    Deleted(String),
}

impl CodeRetention {
    /// Returns the code versions that may be deleted. `versions` pairs each with the time of its last use. A
    /// version with a time after `now` is always kept.
    pub fn expired(&self, mut versions: Vec<(CodeVersion, Instant)>, now: Instant) -> Vec<CodeVersion> {
        versions.sort_by_key(|(version, used_at)| Reverse((*used_at, version.save)));
        let mut ranks: HashMap<String, usize> = HashMap::new();
        versions.retain(|(version, used_at)| {
            let rank = ranks.entry(version.template.clone()).or_default();
            *rank += 1;
            let kept = match self {
                Self::Deleted(template) if *template == version.template => Duration::ZERO,
                Self::Usual | Self::Deleted(_) if *rank <= RECENT_VERSIONS => RECENT_KEPT,
                _ => KEPT_MIN,
            };
            *used_at + kept <= now
        });
        versions.into_iter().map(|(version, _)| version).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_template_keeps_its_recent_versions_while_there_is_room() {
        let start = Instant::now();
        let second = Duration::from_secs(1);
        // The template `a` was rolled back to its first version.
        let uses = [("a", 1, 1), ("a", 2, 0), ("a", 3, 0), ("a", 4, 0), ("b", 5, 0)];
        let versions = uses.map(|(template, number, at): (&str, u64, u32)| {
            let save = format!("1-1-{number}").parse().unwrap();
            (CodeVersion { template: template.to_owned(), save }, start + second * at)
        });
        let expired = |retention: CodeRetention, after: Duration| -> Vec<u64> {
            retention.expired(versions.to_vec(), start + after).iter().map(|it| it.save.sequence).collect()
        };
        assert!(expired(CodeRetention::DiskIsShort, second).is_empty());
        assert_eq!(expired(CodeRetention::Usual, KEPT_MIN + second), [2]);
        assert_eq!(expired(CodeRetention::Usual, RECENT_KEPT), [5, 4, 3, 2]);
        assert_eq!(expired(CodeRetention::DiskIsShort, KEPT_MIN), [5, 4, 3, 2]);
        assert_eq!(expired(CodeRetention::Deleted("a".into()), Duration::ZERO), [4, 3, 2]);
    }
}
