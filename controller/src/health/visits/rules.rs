//! Decides which failed visits are the cluster's problem, and which are a note about some customers.
//!
//! Visitors choose which keys they visit and how often, and can crash or overload a program. So the rules
//! count keys and not requests, compare them with the keys that no one visits, and only note the failures of
//! a program that became ready.

use crate::fleet::failed_visits::{FailedVisits, FailingKey, KeyFault, TemplateSize};
use crate::health::{first_of_each_kind, some_of};
use holdfast_api::delivery::{BlockedPath, OPEN_BACKEND_PORTS};
use holdfast_api::health::{Finding, FindingKind as Kind, Health};
use std::collections::BTreeMap;

/// One key alone is never the cluster's problem.
const KEYS_MIN: usize = 2;
/// A minority of a template's keys is a problem from one in so many, within these bounds.
const KNOWN_PER_FAILING: usize = 10;
const MINORITY_MIN: usize = 5;
const MINORITY_MAX: usize = 50;

/// The verdict does not depend on the order of `members`.
pub fn judge(members: &[FailedVisits]) -> Health {
    let mut keys: Vec<&FailingKey> = members.iter().flat_map(|member| &member.keys).collect();
    keys.sort();
    keys.dedup_by(|one, other| one.namespace == other.namespace && one.name == other.name);
    let mut sizes = BTreeMap::<&str, TemplateSize>::new();
    for (template, size) in members.iter().flat_map(|member| &member.templates) {
        let largest = sizes.entry(template.as_str()).or_default();
        *largest = (*size).max(*largest);
    }
    // Each customer may have a template of their own.
    let most_cannot_start = is_majority(unstarted(&keys), sizes.values().map(|size| size.known).sum());
    let mut by_template = BTreeMap::<Option<&str>, Vec<&FailingKey>>::new();
    for key in keys {
        by_template.entry(key.template.as_deref()).or_default().push(key);
    }
    let mut problems = unreachable_drones(members);
    let mut notes = Vec::new();
    for (template, keys) in by_template {
        let size = template.and_then(|name| sizes.get(name)).copied().unwrap_or_default();
        if is_widespread(&keys, size) || (most_cannot_start && unstarted(&keys) > 0) {
            problems.push(finding(Kind::VisitsFailing, template, &keys));
        } else {
            notes.push(finding(Kind::KeyVisitsFailing, template, &keys));
        }
    }
    Health::new(first_of_each_kind(problems), first_of_each_kind(notes))
}

fn unstarted(keys: &[&FailingKey]) -> usize {
    keys.iter().filter(|key| key.fault != KeyFault::NotServing).count()
}

fn is_majority(failing: usize, known: usize) -> bool {
    failing >= KEYS_MIN && 2 * failing > known
}

fn is_widespread(keys: &[&FailingKey], size: TemplateSize) -> bool {
    let count = |fault: KeyFault| keys.iter().filter(|key| key.fault == fault).count();
    count(KeyFault::Unplaced) >= KEYS_MIN
        || (count(KeyFault::NotRun) >= KEYS_MIN && size.ready == 0)
        || is_majority(unstarted(keys), size.known)
        || unstarted(keys) >= (size.known / KNOWN_PER_FAILING).clamp(MINORITY_MIN, MINORITY_MAX)
        || (unstarted(keys) >= MINORITY_MIN && size.ready == 0)
}

fn finding(kind: Kind, template: Option<&str>, keys: &[&FailingKey]) -> Finding {
    let mut by_cause = BTreeMap::<&str, Vec<String>>::new();
    for key in keys {
        let slash = if key.namespace.is_empty() { "" } else { "/" };
        by_cause.entry(key.cause.as_str()).or_default().push(format!("{}{slash}{}", key.namespace, key.name));
    }
    let each = by_cause.into_iter().map(|(cause, names)| format!("{} ({cause})", some_of(names, ", ")));
    let s = if keys.len() == 1 { "" } else { "s" };
    let of = template.map(|name| format!(" of template {name}")).unwrap_or_default();
    Finding::of(kind, format!("requests fail for {} key{s}{of}: {}", keys.len(), some_of(each, "; ")))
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
    use KeyFault::{NotReady, NotRun, NotServing, Unplaced};
    use std::ops::Range;

    fn failing(template: &str, names: Range<usize>, fault: KeyFault, size: TemplateSize) -> FailedVisits {
        let key = |name| FailingKey {
            namespace: String::new(),
            name: format!("k{name}"),
            fault,
            template: Some(template.to_owned()),
            cause: "why".into(),
        };
        FailedVisits {
            keys: names.map(key).collect(),
            templates: [(template.to_owned(), size)].into(),
            ..FailedVisits::default()
        }
    }

    #[test]
    fn a_few_broken_programs_and_all_that_a_visitor_can_break_are_notes() {
        for (count, fault, known, ready, is_healthy) in [
            (1, NotReady, 1, 0, true),
            (1, NotRun, 1, 0, true),
            (2, NotReady, 3, 0, false),
            (4, NotReady, 100, 0, true),
            (5, NotReady, 100, 0, false),
            (20, NotReady, 1_000, 1, true),
            (50, NotReady, 20_000, 10_000, false),
            (2, Unplaced, 1_000, 500, false),
            (2, NotRun, 1_000, 500, true),
            (2, NotRun, 1_000, 0, false),
            (60, NotServing, 60, 60, true),
        ] {
            let health = judge(&[failing("app", 0..count, fault, TemplateSize { known, ready })]);
            assert_eq!(
                (health.healthy, health.notes.len()),
                (is_healthy, usize::from(is_healthy)),
                "{health:?}"
            );
        }
    }

    #[test]
    fn each_key_counts_once_whichever_controllers_hear_of_it() {
        let of = |names| failing("app", names, NotReady, TemplateSize { known: 3, ready: 0 });
        assert!(judge(&[of(0..1), of(0..1)]).healthy);
        let health = judge(&[of(1..2), of(0..1)]);
        assert_eq!(health.problems[0].message, "requests fail for 2 keys of template app: k0, k1 (why)");
        assert_eq!(health, judge(&[of(0..1), of(1..2)]));
    }

    #[test]
    fn customers_with_templates_of_their_own_are_a_problem_if_most_cannot_start() {
        let of =
            |template, names, known| failing(template, names, NotReady, TemplateSize { known, ready: 0 });
        let beside = |others| judge(&[of("a", 0..1, 1), of("b", 1..2, 1), of("c", 0..0, others)]).healthy;
        assert_eq!([1, 2].map(beside), [false, true]);
    }
}
