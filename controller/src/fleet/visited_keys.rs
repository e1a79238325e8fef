//! The keys for which this controller's proxies have recently had requests, as their keep-alives show.

use super::failed_visits::TemplateVisits;
use holdfast_state::backends::BackendRecord;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long a visit to a key is remembered. It equals the time for which proxies report a failed request.
const KEEP_FOR: Duration = Duration::from_mins(5);
/// How long a visit to an outdated template version is remembered. This is short, so that successes from
/// before a deploy do not hide the new version's failures.
const KEEP_OUTDATED_FOR: Duration = Duration::from_secs(30);
/// Maximum keys tracked per template. More would not change the health verdict.
const KEYS_MAX: usize = 256;

pub type OwnedKey = (String, String);

#[derive(Debug)]
struct LastVisit {
    at: Instant,
    version: Option<u64>,
}

/// The last visit to each key, by template name, which is empty for keys without a template.
#[derive(Debug, Default)]
pub struct VisitedKeys(BTreeMap<String, BTreeMap<OwnedKey, LastVisit>>);

impl VisitedKeys {
    pub fn add(&mut self, backend: &BackendRecord, at: Instant) {
        let keys = self.0.entry(backend.template_name().unwrap_or_default().to_owned()).or_default();
        let key = (backend.key.namespace.clone(), backend.key.name.clone());
        if keys.len() < KEYS_MAX || keys.contains_key(&key) {
            keys.insert(key, LastVisit { at, version: backend.template_version() });
        }
    }

    /// Forgets old visits, and counts the remaining keys of each template.
    pub fn count(&mut self, unserved: &BTreeSet<OwnedKey>, now: Instant) -> BTreeMap<String, TemplateVisits> {
        self.0.retain(|_, keys| {
            let newest = keys.values().filter_map(|visit| visit.version).max();
            keys.retain(|_, visit| {
                now - visit.at < if visit.version == newest { KEEP_FOR } else { KEEP_OUTDATED_FOR }
            });
            !keys.is_empty()
        });
        let counts = self.0.iter().map(|(template, keys)| {
            let served = keys.keys().filter(|key| !unserved.contains(key)).count();
            (template.clone(), TemplateVisits { visited: keys.len(), served })
        });
        counts.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_records;
    use holdfast_state::backends::BackendTemplate;

    #[test]
    fn a_key_counts_as_served_unless_it_fails_or_its_visit_is_old_or_before_a_deploy() {
        let mut visited = VisitedKeys::default();
        let began = Instant::now();
        for (name, version) in [("old", 1), ("new", 2), ("new", 2), ("failing", 2)] {
            let mut backend = test_records::backend();
            backend.key.name = name.into();
            backend.template =
                Some(BackendTemplate { name: "app".into(), version, has_urls: true, drains_until_ms: None });
            visited.add(&backend, began);
        }
        let unserved = [(String::new(), "failing".to_owned())].into();
        let served = [Duration::ZERO, KEEP_OUTDATED_FOR, KEEP_FOR]
            .map(|after| visited.count(&unserved, began + after).get("app").map(|visits| visits.served));
        assert_eq!(served, [Some(2), Some(1), None]);
    }
}
