//! Decides whether failed visitor requests are a problem of the cluster, or only a note about some customers.
//!
//! Visitors choose how often they visit, so the rules count keys and not requests. They compare the failing keys
//! with the keys that proxies have recently served.

use crate::fleet::failed_visits::{FailedVisits, FailingKey, KeyFault};
use crate::health::{first_of_each_kind, join_first_few};
use holdfast_api::delivery::{BlockedPath, OPEN_BACKEND_PORTS};
use holdfast_api::health::{Finding, FindingKind as Kind, Health};
use std::collections::BTreeMap;

/// Minimum number of failing keys for the health check to report a problem rather than a note.
const KEYS_MIN: usize = 2;
/// A template with this many failing keys is a problem even if most keys work. A proxy reports at most 64.
const KEYS_MAX: usize = 50;

/// Judges the failed visits of all `members`, regardless of their order.
pub fn judge(members: &[FailedVisits]) -> Health {
    let mut keys: Vec<&FailingKey> = members.iter().flat_map(|member| &member.keys).collect();
    keys.sort();
    keys.dedup_by(|one, other| one.namespace == other.namespace && one.name == other.name);
    // Count the served keys per template. A key served through several controllers counts once for each,
    // which can only make the cluster look healthier.
    let mut served = BTreeMap::<&str, usize>::new();
    for (template, visits) in members.iter().flat_map(|member| &member.templates) {
        let sum = served.entry(template).or_default();
        *sum = sum.saturating_add(visits.served);
    }
    // Check if at least half of all keys fail, across templates: each customer may have their own template.
    let most_fail = is_half_or_more(keys.len(), served.values().copied().fold(0, usize::saturating_add));
    let mut by_template = BTreeMap::<Option<&str>, Vec<&FailingKey>>::new();
    for key in keys {
        by_template.entry(key.template.as_deref()).or_default().push(key);
    }
    let mut problems = unreachable_drones(members);
    let mut notes = Vec::new();
    for (template, keys) in by_template {
        let served = served.get(template.unwrap_or_default()).copied().unwrap_or(0);
        let unplaced = keys.iter().filter(|key| key.fault == KeyFault::Unplaced).count();
        if most_fail || is_half_or_more(keys.len(), served) || unplaced >= KEYS_MIN || keys.len() >= KEYS_MAX
        {
            problems.push(finding(Kind::VisitsFailing, template, &keys));
        } else {
            notes.push(finding(Kind::KeyVisitsFailing, template, &keys));
        }
    }
    Health::new(first_of_each_kind(problems), first_of_each_kind(notes))
}

fn is_half_or_more(failing: usize, served: usize) -> bool {
    failing >= served.max(KEYS_MIN)
}

fn finding(kind: Kind, template: Option<&str>, keys: &[&FailingKey]) -> Finding {
    let mut by_cause = BTreeMap::<&str, Vec<String>>::new();
    for key in keys {
        let slash = if key.namespace.is_empty() { "" } else { "/" };
        by_cause.entry(key.cause.as_str()).or_default().push(format!("{}{slash}{}", key.namespace, key.name));
    }
    let each =
        by_cause.into_iter().map(|(cause, names)| format!("{} ({cause})", join_first_few(names, ", ")));
    let s = if keys.len() == 1 { "" } else { "s" };
    let of = template.map(|name| format!(" of template {name}")).unwrap_or_default();
    Finding::of(kind, format!("requests fail for {} key{s}{of}: {}", keys.len(), join_first_few(each, "; ")))
        .with_advice("see `holdfast keys show KEY` and `holdfast keys logs KEY`")
}

fn unreachable_drones(members: &[FailedVisits]) -> Vec<Finding> {
    let mut blocked: Vec<&BlockedPath> = members.iter().flat_map(|member| &member.blocked).collect();
    blocked.sort();
    blocked.dedup();
    let finding =
        |path: &BlockedPath| Finding::of(Kind::DroneUnreachable, format!("requests fail because {path}"));
    blocked.into_iter().map(|path| finding(path).with_advice(OPEN_BACKEND_PORTS)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::failed_visits::TemplateVisits;
    use KeyFault::{NotReady, NotRun, NotServing, Unplaced};
    use std::ops::Range;

    fn failing(template: &str, names: Range<usize>, fault: KeyFault, served: usize) -> FailedVisits {
        let key = |name| FailingKey {
            namespace: String::new(),
            name: format!("k{name}"),
            fault,
            template: Some(template.to_owned()),
            cause: "why".into(),
        };
        FailedVisits {
            keys: names.map(key).collect(),
            templates: [(template.to_owned(), TemplateVisits { visited: served, served })].into(),
            ..FailedVisits::default()
        }
    }

    #[test]
    fn failing_keys_are_a_note_while_most_visited_keys_are_served() {
        for (count, fault, served, is_healthy) in [
            (1, NotReady, 0, true),
            (1, NotServing, 0, true),
            (2, NotRun, 0, false),
            (3, NotServing, 0, false),
            (2, NotServing, 2, false),
            (2, NotServing, 3, true),
            (49, NotReady, 256, true),
            (50, NotServing, 256, false),
            (2, Unplaced, 256, false),
        ] {
            let health = judge(&[failing("app", 0..count, fault, served)]);
            assert_eq!(
                (health.healthy, health.notes.len()),
                (is_healthy, usize::from(is_healthy)),
                "{health:?}"
            );
        }
    }

    #[test]
    fn each_key_counts_once_whichever_controllers_hear_of_it() {
        let of = |names| failing("app", names, NotReady, 0);
        assert!(judge(&[of(0..1), of(0..1)]).healthy);
        let health = judge(&[of(1..2), of(0..1)]);
        assert_eq!(health.problems[0].message, "requests fail for 2 keys of template app: k0, k1 (why)");
        assert_eq!(health, judge(&[of(0..1), of(1..2)]));
    }

    #[test]
    fn keys_that_other_controllers_serve_count_too() {
        let of = |names, served| failing("app", names, NotServing, served);
        assert!(judge(&[of(0..2, 1), of(0..0, 2)]).healthy);
    }

    #[test]
    fn customers_with_templates_of_their_own_are_a_problem_unless_most_are_served() {
        let of = |template, names, served| failing(template, names, NotReady, served);
        let beside = |others| judge(&[of("a", 0..1, 0), of("b", 1..2, 0), of("c", 0..0, others)]).healthy;
        assert_eq!([2, 3].map(beside), [false, true]);
    }
}
