//! Reads the facts for the health verdict about drones, templates and keys that should be kept running.

use super::NAMED_MAX;
use super::drone_state::{CLAIM_MS_MAX, drone_state, shown_drones};
use crate::drones::clock_census::ClockCensus;
use crate::drones::schedule::DroneList;
use crate::files::status::{each_with_save_problem, info, needs_operator};
use crate::health::key_status::{shown_pin, why_not_running};
use holdfast_api::files_record::Handover;
use holdfast_api::offer::BackendKind;
use holdfast_api::template_versions::PINNED_KEYS_LISTED_MAX;
use holdfast_api::{BackendStatus, KeyConfig, Labels};
use holdfast_state::access::RevocationReads;
use holdfast_state::alarms::AlarmReads;
use holdfast_state::backends::{BackendReads, BackendRecord, DroneReads, DroneRecord};
use holdfast_state::files::{CodeReads, FileReads};
use holdfast_state::kept::{KEY_RULES_MAX, Keep, KeptReads};
use holdfast_state::templates::{KeyVersionReads, Template, TemplateReads, Unproven, VersionReads};
use holdfast_tables::{ReadState, StateError, View, row_keys};
use holdfast_types::DroneId;
use std::collections::{BTreeMap, BTreeSet};

/// How many failures in a row make the health check report a key.
const FAILURES_MIN: u32 = 3;
/// A key that should be kept running counts as down once its start is overdue by this long.
const FREE_MS_MAX: u64 = 10_000;
/// Like [`FREE_MS_MAX`], for a key started by its alarm. Longer, since many alarms can be due at once.
const ALARM_FREE_MS_MAX: u64 = 60_000;
/// How long after its due time a fired alarm may stay unfinished before the health check mentions it. It is
/// then only a note and not a problem, since the alarm's backend may still be working.
const ALARM_DUE_MS_MAX: u64 = 60 * 60 * 1000;
/// A key that should be kept running counts as down once its backend has been starting or ending this long.
const CHANGING_MS_MAX: u64 = 60_000;
/// How long the health check mentions that a template's newest version failed its trial.
const FAILED_TRIAL_NOTED_MS: u64 = 7 * holdfast_tables::DAY_MS;
const SCAN_ROWS: usize = 128;
/// Maximum running backends whose versions are checked, split evenly among the drones.
const CHECKED_BACKENDS_MAX: usize = 10_000;
/// The most keys checked among those that should be kept running. Exceeds [`KEY_RULES_MAX`], the limit on
/// operators' rules, since due alarms also keep keys running.
pub const CHECKED_KEYS_MAX: u64 = 2 * KEY_RULES_MAX;

#[derive(Debug, Default)]
pub struct Fleet {
    pub now_ms: u64,
    /// The drones by id, each with its [`drone_state`].
    pub drones: BTreeMap<DroneId, (&'static str, DroneRecord)>,
    pub clocks: ClockCensus,
    pub templates: Vec<TemplateNeeds>,
    pub down: KeySample,
    pub crashing: KeySample,
    /// Number of keys that should be kept running, but are suspended.
    pub suspended: u64,
    /// Whether some kept-running keys went unchecked, because there are more than [`CHECKED_KEYS_MAX`].
    pub has_unchecked_keys: bool,
    /// Time left in which no key can be acquired, after a restore from a backup.
    pub quarantine_ms: Option<u64>,
    /// The templates that are testing a new version on one key (a canary), each with that version.
    pub trials: Vec<(String, u64)>,
    /// Templates' newest versions that failed their canary start, perhaps long after the deploy returned.
    pub failed_trials: Vec<FailedVersion>,
    /// Templates' current versions that were released without a trial, and whose starts have all failed.
    pub failing_versions: Vec<FailedVersion>,
    /// The URLs of stores for files that are in use, and that this cluster does not own.
    pub foreign_stores: BTreeSet<String>,
    pub filled_stores: Vec<String>,
    /// Names of drones that are late uploading their unsaved files after this cluster became a store's owner.
    pub late_drones: Vec<String>,
    /// Number of drone data directories that were replaced while the store's new owner awaited their files.
    pub replaced_homes: usize,
    /// Keys whose saves are failing, or that wait for a lost home drone.
    pub unsaved: KeySample,
    /// Keys whose unsaved files were on a lost drone, but that can resume from their last save.
    pub homeless: KeySample,
    pub overdue_alarms: KeySample,
    /// The keys that are pinned to a version other than their template's current one, by template name.
    pub pinned: BTreeMap<String, KeySample>,
    /// By template: the running keys with an older version, which a deploy would restart.
    pub outdated: BTreeMap<String, KeySample>,
}

#[derive(Debug)]
pub struct FailedVersion {
    pub template: String,
    pub version: u64,
    /// The backend that has failed, unless it or its key has been deleted.
    pub backend_id: Option<String>,
    pub cause: String,
}

#[derive(Debug, Default)]
pub struct TemplateNeeds {
    pub name: String,
    pub cluster: String,
    pub pool: String,
    pub labels: Labels,
    pub has_mount: bool,
    pub needs_isolation: bool,
    pub code_store: Option<String>,
    /// Whether the template's code is lost: this cluster took ownership of a store that lacks that upload.
    pub has_lost_code: bool,
    pub kind: Option<BackendKind>,
}

/// The number of keys that have some fault, with a few examples.
#[derive(Debug, Default)]
pub struct KeySample {
    pub count: u64,
    pub examples: Vec<String>,
}

impl KeySample {
    pub fn listed(&self) -> String {
        let more = self.count - self.examples.len() as u64;
        self.examples.join(", ") + &if more > 0 { format!(", and {more} more") } else { String::new() }
    }

    fn add(
        &mut self,
        key: &KeyConfig,
        reason: impl FnOnce() -> Result<String, StateError>,
    ) -> Result<(), StateError> {
        self.count += 1;
        if self.examples.len() < NAMED_MAX {
            let slash = if key.namespace.is_empty() { "" } else { "/" };
            self.examples.push(format!("{}{slash}{} ({})", key.namespace, key.name, reason()?));
        }
        Ok(())
    }
}

impl Fleet {
    /// Reads every template and every key that should be kept running, which is slow in a large cluster.
    /// `wall_ms` is the wall-clock time, which decides whether an alarm is overdue.
    pub fn read<R: ReadState>(view: &View<R>, now_ms: u64, wall_ms: u64) -> Result<Self, StateError> {
        let mut fleet = Self { now_ms, quarantine_ms: view.quarantine_left_ms(now_ms)?, ..Self::default() };
        let Some(demand) = view.demand()? else { return Ok(fleet) };
        fleet.trials = view.trials()?.into_iter().map(|(name, trial)| (name, trial.version)).collect();
        fleet.clocks = ClockCensus::read(view, now_ms)?;
        let stores = view.files_stores()?;
        for (id, drone) in shown_drones(view, now_ms)? {
            fleet.drones.insert(id, (drone_state(&drone, now_ms, &demand, &fleet.clocks, &stores), drone));
        }
        fleet.read_files(view)?;
        let mut page = view.templates("", SCAN_ROWS)?;
        while let Some(after) = page.last().map(|(name, _)| name.clone()) {
            for (name, record) in page {
                for pinned in view.pinned_keys(&name, &record, PINNED_KEYS_LISTED_MAX)? {
                    let pinned = shown_pin(pinned);
                    fleet
                        .pinned
                        .entry(name.clone())
                        .or_default()
                        .add(&pinned.key, || Ok(pinned.describe()))?;
                }
                fleet.read_failed_versions(view, &name, record.version)?;
                let Template { cluster, pool, labels, launch, .. } = record.template;
                let code_store = view.code_store(&launch)?;
                let has_lost_code = match launch.code() {
                    Some(code) => view.files(&code.key())?.and_then(|it| it.head_id()) < Some(code.save.id),
                    None => false,
                };
                fleet.templates.push(TemplateNeeds {
                    name,
                    cluster,
                    pool,
                    labels,
                    has_mount: launch.has_mount(),
                    needs_isolation: launch.needs_isolation(),
                    code_store,
                    has_lost_code,
                    kind: launch.kind(),
                });
            }
            page = view.templates(&after, SCAN_ROWS)?;
        }
        if !fleet.templates.is_empty() {
            fleet.read_outdated(view)?;
        }
        let drones = DroneList::read(view, now_ms)?;
        let mut page = view.keys_with_rules(&[], SCAN_ROWS)?;
        let mut checked = 0;
        let has_due_alarms = view.alarm_counts()?.rung > 0;
        while let Some(after) = page.last().map(|(key, _)| row_keys::key(key.as_name())) {
            if checked >= CHECKED_KEYS_MAX {
                fleet.has_unchecked_keys = true;
                break;
            }
            checked += page.len() as u64;
            for (key, rules) in page {
                if has_due_alarms && let Some(alarm) = view.alarm(key.as_name())? {
                    let late_ms = wall_ms.saturating_sub(alarm.at_ms);
                    if alarm.rung_index.is_some() && late_ms > ALARM_DUE_MS_MAX {
                        let state = if rules.is_suspended { ", suspended" } else { "" };
                        fleet.overdue_alarms.add(&key, || Ok(format!("{} min{state}", late_ms / 60_000)))?;
                    }
                }
                match rules.keep {
                    Some(_) if rules.is_suspended => fleet.suspended += 1,
                    Some(keep) => fleet.add_kept_key(view, &drones, &key, &keep, rules.is_by_alarm)?,
                    None => {}
                }
            }
            page = view.keys_with_rules(&after, SCAN_ROWS)?;
        }
        Ok(fleet)
    }

    fn read_outdated<R: ReadState>(&mut self, view: &View<R>) -> Result<(), StateError> {
        let share = CHECKED_BACKENDS_MAX.div_ceil(self.drones.len().max(1));
        let mut running = BTreeMap::<(String, u64), Vec<KeyConfig>>::new();
        for drone_id in self.drones.keys() {
            for (id, _) in view.drone_backends(*drone_id, None, share)? {
                if let Some(backend) = view.backend(&id)?.filter(|backend| !backend.is_waited_for())
                    && let Some(template) = backend.template
                {
                    running.entry((template.name, template.version)).or_default().push(backend.key);
                }
            }
        }
        for ((name, version), keys) in running {
            let Some(current) = view.template(&name)?.filter(|it| it.version != version) else { continue };
            let stored = view.template_version(&name, version)?;
            // Do not report these keys as outdated if their version has the same content as the current one,
            // or if one key is testing a new version as a canary, since a deploy would cancel that test.
            if stored.is_some_and(|it| it.template.source_json == current.template.source_json)
                || view.trial(&name)?.is_some()
            {
                continue;
            }
            for key in keys.iter().filter(|key| current.template.serves(&key.namespace)) {
                let rules = view.key_rules(key.as_name())?;
                let may_start = !rules.is_suspended && rules.keep.is_none_or(|keep| keep.template == name);
                if may_start && view.pin_of(key)?.is_none() {
                    self.outdated
                        .entry(name.clone())
                        .or_default()
                        .add(key, || Ok(format!("version {version}")))?;
                }
            }
        }
        Ok(())
    }

    fn read_failed_versions<R: ReadState>(
        &mut self,
        view: &View<R>,
        name: &str,
        current: u64,
    ) -> Result<(), StateError> {
        let failed = |version, backend_id: String, cause| -> Result<_, StateError> {
            let has_output = match view.backend(&backend_id)? {
                Some(backend) => backend.token.index() >= view.deleted_at_index(&backend.key)?,
                None => false,
            };
            let backend_id = has_output.then_some(backend_id);
            Ok(FailedVersion { template: name.to_owned(), version, backend_id, cause })
        };
        if let Some((version, backend_id, cause)) = view.failed_trial(name, current)?
            && let Some((ended_ms, _)) = view.backend(&backend_id)?.and_then(|mut it| it.history.pop())
            && self.now_ms.saturating_sub(ended_ms) < FAILED_TRIAL_NOTED_MS
        {
            self.failed_trials.push(failed(version, backend_id, cause)?);
        }
        if let Some(Unproven::Failing { backend_id, cause }) =
            view.template_version(name, current)?.and_then(|stored| stored.unproven)
        {
            self.failing_versions.push(failed(current, backend_id, cause)?);
        }
        Ok(())
    }

    fn read_files<R: ReadState>(&mut self, view: &View<R>) -> Result<(), StateError> {
        let now_ms = self.now_ms;
        let recorded = view.files_stores()?;
        let level = view.format_level()?;
        let overdue =
            recorded.iter().filter(|(_, store)| store.handover(now_ms, level, None) == Handover::Overdue);
        let awaited: BTreeSet<&String> = overdue.flat_map(|(_, store)| &store.awaited).collect();
        if !awaited.is_empty() {
            view.each_recent_drone(0, |_, drone| {
                if drone.data_id.as_ref().is_some_and(|data_id| awaited.contains(data_id)) {
                    self.late_drones.push(drone.name);
                }
            })?;
        }
        self.replaced_homes = awaited.len().saturating_sub(self.late_drones.len());
        let filled = recorded.iter().filter(|(_, store)| store.bytes > 0);
        self.filled_stores = filled.map(|(url, _)| url.clone()).collect();
        let recorded = recorded.into_iter().filter(|(_, store)| store.keys > 0);
        let mut stores: BTreeSet<String> = recorded.map(|(url, _)| url).collect();
        for (state, drone) in self.drones.values() {
            let is_settled =
                *state != "silent" && now_ms.saturating_sub(drone.registered_at_ms) > CLAIM_MS_MAX;
            if is_settled {
                stores.extend(drone.scheduling().condition.files_store().map(str::to_owned));
            }
        }
        for url in stores {
            if view.owned_files_store(&url)?.is_none() {
                self.foreign_stores.insert(url);
            }
        }
        each_with_save_problem(view, now_ms, |key, record| {
            if !needs_operator(view, &key, &record, now_ms)? {
                return self.homeless.add(&key, || {
                    Ok(format!("was on {}", record.home.map(|it| it.drone).unwrap_or_default()))
                });
            }
            self.unsaved.add(&key, || {
                let info = info(view, key.clone(), record, now_ms)?;
                Ok(format!("on {}: {}", info.drone.unwrap_or_default(), info.problem.unwrap_or_default()))
            })
        })
    }

    fn add_kept_key<R: ReadState>(
        &mut self,
        view: &View<R>,
        drones: &DroneList,
        key: &KeyConfig,
        keep: &Keep,
        is_by_alarm: bool,
    ) -> Result<(), StateError> {
        let now_ms = self.now_ms;
        let last = view.last_backend(key)?.map(|(_, backend)| backend);
        let is_down = if is_by_alarm { self.is_overdue(keep) } else { self.is_down(keep, last.as_ref()) };
        if is_down {
            let reason = || why_not_running(view, drones, now_ms, key);
            self.down.add(key, || Ok(reason()?.unwrap_or_else(|| "it has just started".to_owned())))?;
        }
        let crashes = last.map_or(0, |last| last.crashes(now_ms));
        if crashes < FAILURES_MIN {
            return Ok(());
        }
        self.crashing.add(key, || {
            let ended = keep.last_backend.as_deref().map_or(Ok(None), |id| view.backend(id))?;
            let cause = ended.map_or_else(|| "cause unknown".to_owned(), |ended| ended.cause_of_end());
            Ok(format!("{crashes} times in a row; {cause}"))
        })
    }

    /// Returns true if a key's alarm has long been due, but the key has not started.
    fn is_overdue(&self, keep: &Keep) -> bool {
        keep.due.is_some_and(|due| self.now_ms.saturating_sub(due.at_ms) > ALARM_FREE_MS_MAX)
    }

    /// Returns true if a key that should be kept running is not running, and no routine restart explains it.
    fn is_down(&self, keep: &Keep, last: Option<&BackendRecord>) -> bool {
        let age_ms = |at_ms: u64| self.now_ms.saturating_sub(at_ms);
        match (keep.due, last) {
            (Some(due), _) => keep.quick_ends >= FAILURES_MIN || age_ms(due.at_ms) > FREE_MS_MAX,
            (None, Some(last)) if last.state().status() == BackendStatus::Ready => {
                self.drones.get(&last.drone.id).is_some_and(|(state, _)| *state == "silent")
            }
            (None, Some(last)) if last.state().status() != BackendStatus::Terminated => {
                let changed_at_ms = last.history.last().map_or(0, |(at_ms, _)| *at_ms);
                last.never_ready() >= FAILURES_MIN || age_ms(changed_at_ms) > CHANGING_MS_MAX
            }
            // The key is not down, because a program holds it as a lock.
            (None, _) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_records;
    use holdfast_api::BackendState;
    use holdfast_state::kept::Due;

    fn at(now_ms: u64) -> Fleet {
        Fleet { now_ms, ..Fleet::default() }
    }

    #[test]
    fn a_restart_of_a_moment_is_not_an_outage() {
        let free = Keep { due: Some(Due { version: 0, at_ms: 1_000 }), ..Keep::default() };
        assert!(!at(1_000 + FREE_MS_MAX).is_down(&free, None));
        assert!(at(1_001 + FREE_MS_MAX).is_down(&free, None));
        assert!(at(0).is_down(&Keep { quick_ends: FAILURES_MIN, ..free }, None), "it backs off");

        let starting =
            BackendRecord { history: vec![(0, BackendState::Scheduled)], ..test_records::backend() };
        assert!(!at(CHANGING_MS_MAX).is_down(&Keep::default(), Some(&starting)));
        assert!(at(CHANGING_MS_MAX + 1).is_down(&Keep::default(), Some(&starting)));
    }

    #[test]
    fn an_alarm_is_overdue_only_after_a_long_wait_for_its_start() {
        let free = Keep { due: Some(Due::default()), ..Keep::default() };
        assert!(!at(ALARM_FREE_MS_MAX).is_overdue(&free));
        assert!(at(ALARM_FREE_MS_MAX + 1).is_overdue(&free));
        assert!(!at(u64::MAX).is_overdue(&Keep::default()), "it is held");
    }

    #[test]
    fn a_sample_counts_all_keys_and_explains_few() {
        let mut sample = KeySample::default();
        let mut explained = 0;
        let key = KeyConfig { name: "k".into(), namespace: "n".into(), tag: String::new() };
        for _ in 0..100 {
            let reason = || {
                explained += 1;
                Ok("why".to_owned())
            };
            sample.add(&key, reason).unwrap();
        }
        assert_eq!((sample.count, explained), (100, NAMED_MAX));
        assert_eq!(sample.examples[0], "n/k (why)");
    }
}
