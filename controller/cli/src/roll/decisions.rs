//! What `roll` does next. No IO in here.

use crate::restart::decisions::ended_itself;
use holdfast_api::BackendStatus;
use holdfast_api::http::BackendInfo;
use holdfast_api::templates::{KeptBackend, KeptKeyInfo};
use std::collections::HashMap;

/// A key has recovered from a failure once its next backend has been ready this long, or for `--settle` if that is longer.
const RECOVERED_MS: u64 = 10_000;

/// The result of one poll.
#[derive(Debug, Default)]
pub(super) struct Observed {
    /// The template's newest version.
    pub(super) version: u64,
    pub(super) keys: Vec<KeptKeyInfo>,
    /// The [needed](Self::needed_records) backends; `None` for one that the cluster has forgotten.
    pub(super) records: HashMap<String, Option<BackendInfo>>,
}

#[derive(Debug)]
pub(super) enum Step<'a> {
    Done,
    /// This backend of the newest version has ended by itself.
    Failed(&'a KeptKeyInfo, &'a BackendInfo),
    /// The key is on its way to a ready backend of the newest version.
    Wait(&'a KeptKeyInfo),
    /// No backend of the newest version has been ready for long enough. This key's is the closest.
    Settle(&'a KeptKeyInfo),
    Restart(&'a KeptKeyInfo, &'a KeptBackend),
}

/// A suspended key would not start again, and a holder that is not from the template is not ours to terminate.
pub(super) fn is_skipped(kept: &KeptKeyInfo) -> bool {
    kept.suspended
        || kept.backend.as_ref().map_or(kept.held, |backend| backend.from.template != kept.template)
}

fn ready(kept: &KeptKeyInfo) -> Option<&KeptBackend> {
    kept.backend.as_ref().filter(|backend| backend.status == BackendStatus::Ready && !backend.ending)
}

impl Observed {
    pub(super) fn decide(&self, settle_ms: u64) -> Step<'_> {
        let mut unproven = self.rolled().filter(|kept| self.ready_ms(kept) < settle_ms.max(RECOVERED_MS));
        if let Some(failed) = unproven.find_map(|kept| Some(Step::Failed(kept, self.failure(kept)?))) {
            return failed;
        }
        if let Some(kept) = self.rolled().find(|kept| ready(kept).is_none()) {
            return Step::Wait(kept);
        }
        if let Some(kept) = self.rolled().max_by_key(|kept| self.ready_ms(kept))
            && self.ready_ms(kept) < settle_ms
        {
            return Step::Settle(kept);
        }
        // A key that is down anyway, perhaps from the last bad version, is the cheapest to try.
        let outdated = self.keys.iter().filter_map(|kept| Some((kept, self.outdated(kept)?)));
        let next = outdated.min_by_key(|(kept, _)| ready(kept).is_some());
        next.map_or(Step::Done, |(kept, backend)| Step::Restart(kept, backend))
    }

    /// How many keys have been ready on the newest version for `settle_ms`.
    pub(super) fn settled(&self, settle_ms: u64) -> usize {
        let works = |kept: &&KeptKeyInfo| ready(kept).is_some() && self.failure(kept).is_none();
        self.rolled().filter(works).filter(|kept| self.ready_ms(kept) >= settle_ms).count()
    }

    /// The backends whose records say what the listing does not: why one has ended, and since when one is ready.
    /// Each comes with the status that its record must have reached.
    pub(super) fn needed_records(&self) -> Vec<(String, BackendStatus)> {
        let ended =
            self.rolled().filter_map(|kept| Some((kept.last_backend.clone()?, BackendStatus::Terminated)));
        let running = self.rolled().filter_map(ready).map(|backend| (backend.id.clone(), backend.status));
        ended.chain(running).collect()
    }

    fn outdated<'a>(&self, kept: &'a KeptKeyInfo) -> Option<&'a KeptBackend> {
        let backend = kept.backend.as_ref().filter(|backend| !backend.ending && !is_skipped(kept))?;
        (backend.from.template_version < Some(self.version)).then_some(backend)
    }

    /// The keys that run the newest version, or will without another step.
    fn rolled(&self) -> impl Iterator<Item = &KeptKeyInfo> {
        self.keys.iter().filter(|kept| !is_skipped(kept) && self.outdated(kept).is_none())
    }

    fn ready_ms(&self, kept: &KeptKeyInfo) -> u64 {
        let Some(backend) = ready(kept) else { return 0 };
        let Some(Some(record)) = self.records.get(&backend.id) else { return 0 };
        backend.age_ms.saturating_sub(record.status_at.saturating_sub(record.created_at))
    }

    fn failure(&self, kept: &KeptKeyInfo) -> Option<&BackendInfo> {
        let record = self.records.get(kept.last_backend.as_ref()?)?.as_ref()?;
        (ended_itself(record) && record.template_version == Some(self.version)).then_some(record)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, from_value, json};

    /// The step for keys named a, b, …, if version 2 is the newest. Backends take 20 s to get ready. The id of a last backend is
    /// its version and the reason of its end.
    fn step(keys: &[Value]) -> String {
        let mut seen = Observed { version: 2, ..Observed::default() };
        for (fields, name) in keys.iter().zip('a'..) {
            let mut kept =
                json!({"name": name, "template": "t", "suspended": false, "held": false, "quick_ends": 0});
            kept.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
            seen.keys.push(from_value(kept).unwrap());
        }
        for (id, _) in seen.needed_records() {
            let mut record = json!({"id": id, "key": {"name": "k"}, "cluster": "c", "drone": "d", "status": "ready",
                "fencing_token": 1, "created_at": 1_000, "status_at": 21_000});
            if let Some((version, reason)) = id.split_once(' ') {
                record["status"] = json!("terminated");
                record["template_version"] = json!(version.parse::<u64>().unwrap());
                record["termination_reason"] = json!((reason != "exit").then_some(reason));
            }
            seen.records.insert(id, Some(from_value(record).unwrap()));
        }
        match seen.decide(5_000) {
            Step::Done => "done".to_owned(),
            Step::Failed(kept, _) => format!("failed {}", kept.key.name),
            Step::Wait(kept) => format!("wait {}", kept.key.name),
            Step::Settle(kept) => format!("settle {}", kept.key.name),
            Step::Restart(kept, _) => format!("restart {}", kept.key.name),
        }
    }

    fn runs(version: u64, ready_ms: u64) -> Value {
        json!({"held": true, "backend": {"id": "ba", "cluster": "c", "drone": "d", "status": "ready", "ending": false,
            "age_ms": 20_000 + ready_ms, "template": "t", "template_version": version}})
    }

    fn but(mut kept: Value, field: &str, value: impl Into<Value>) -> Value {
        kept["backend"][field] = value.into();
        kept
    }

    fn after(last: &str, mut kept: Value) -> Value {
        kept["last_backend"] = last.into();
        kept
    }

    #[test]
    fn one_key_is_down_at_a_time() {
        assert_eq!(step(&[]), "done");
        assert_eq!(step(&[runs(1, 0), runs(1, 0)]), "restart a");
        for down in [but(runs(1, 0), "ending", true), json!({}), but(runs(2, 0), "status", "waiting")] {
            assert_eq!(step(&[runs(1, 0), down]), "wait b");
        }
        assert_eq!(step(&[runs(1, 0), but(runs(1, 0), "status", "waiting")]), "restart b");
    }

    #[test]
    fn only_the_first_backend_must_stay_ready_and_its_start_does_not_count() {
        assert_eq!(step(&[runs(2, 4_999)]), "settle a");
        assert_eq!(step(&[runs(2, 4_999), runs(1, 0)]), "settle a");
        assert_eq!(step(&[runs(2, 5_000), runs(2, 0), runs(1, 0)]), "restart c");
        assert_eq!(step(&[runs(2, 5_000), runs(2, 0)]), "done");
    }

    #[test]
    fn a_failure_of_the_newest_version_stops_the_roll_until_the_key_has_recovered() {
        for last in ["2 exit", "2 startuptimeout", "2 internalerror"] {
            for now in [json!({}), but(runs(2, 0), "status", "starting"), runs(2, 9_999)] {
                assert_eq!(step(&[runs(1, 0), runs(2, 60_000), after(last, now)]), "failed c");
            }
            assert_eq!(step(&[runs(1, 0), after(last, runs(2, 10_000))]), "restart a");
        }
        for last in ["1 exit", "2 external", "2 lost", "2 keyexpired", "2 swept"] {
            assert_eq!(step(&[runs(1, 0), after(last, json!({}))]), "wait b", "{last}");
        }
    }

    #[test]
    fn suspended_keys_and_other_holders_are_neither_restarted_nor_awaited() {
        let mut suspended = runs(1, 0);
        suspended["suspended"] = true.into();
        let other = but(runs(1, 0), "template", "other");
        assert_eq!(step(&[suspended, json!({"suspended": true}), json!({"held": true}), other]), "done");
    }
}
