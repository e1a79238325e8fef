//! Judges the health of drones, templates, keys' files, and the keys that should be kept running.

use super::drone_state::{DRONE_STATES, demotions, drone_problem, mount_base, mount_bases_differ};
use super::facts::{CHECKED_KEYS_MAX, FailedVersion, Fleet, KeySample, TemplateNeeds};
use super::{first_of_each_kind, join_first_few};
use crate::drones::clock_census::SuspectController;
use crate::drones::launch_needs::may_mount;
use crate::files::status::RAISE_WATCHES;
use holdfast_api::files_record::Usage;
use holdfast_api::health::{Finding, FindingKind as Kind, Health};
use holdfast_state::backends::DroneRecord;
use std::collections::BTreeMap;

type Pool<'a> = Vec<&'a (&'static str, DroneRecord)>;

pub fn judge(fleet: &Fleet) -> Health {
    let mut problems = Vec::new();
    let mut notes = Vec::new();
    if let Some(left_ms) = fleet.quarantine_ms {
        let message =
            format!("after the restore, no key can be acquired for another {}s", left_ms.div_ceil(1_000));
        problems.push(Finding::of(Kind::RestoreWait, message));
    }
    problems.extend(fleet.clocks.suspects().map(wrong_controller_clock));
    let mut pools = BTreeMap::<_, Pool>::new();
    for entry @ (state, drone) in fleet.drones.values() {
        pools.entry((&drone.cluster, &drone.pool)).or_default().push(entry);
        problems.extend(unwell(state, drone, fleet));
        let name = &drone.name;
        let demoted = demotions(drone);
        if drone.scheduling().condition.is_short_of_memory {
            notes.push(Finding::of(
                Kind::DroneShortOfMemory,
                format!("drone {name} is short of memory, so others are preferred"),
            ));
        }
        if !demoted.is_empty() {
            let message = format!(
                "starts that worked elsewhere failed on drone {name}, so it seldom gets {}",
                join_first_few(demoted, ", ")
            );
            notes.push(Finding::of(Kind::DroneDemoted, message));
        }
    }
    for template in &fleet.templates {
        let pool = pools.entry((&template.cluster, &template.pool)).or_default();
        let runs = |drone: &DroneRecord| drone.offer.may_run(template.kind);
        if let Some(kind) = template.kind
            && in_use(pool).next().is_some()
            && !in_use(pool).any(runs)
        {
            let message = format!(
                "template {} needs a drone with --runtime {}, and its pool has none",
                template.name,
                kind.as_str()
            );
            problems.push(Finding::of(Kind::NoDroneReady, message));
        }
        let suitable = || in_use(pool).filter(|drone| runs(drone) && drone.offer.has(&template.labels));
        let all_lack = |has: fn(&DroneRecord) -> bool| suitable().next().is_some() && !suitable().any(has);
        if template.needs_isolation && all_lack(DroneRecord::isolates_backends) {
            let message = format!(
                "template {} has `egress`, and no suitable drone runs with --isolate-backends",
                template.name
            );
            problems.push(Finding::of(Kind::NoDroneReady, message));
        }
        problems.extend(unavailable_code(template, &Vec::from_iter(in_use(pool))));
        if template.has_mount && all_lack(may_mount) {
            let message =
                format!("template {} has a `mount`, and no suitable drone has a --mount-base", template.name);
            problems.push(Finding::of(Kind::DroppedMount, message));
        }
    }
    for ((cluster, name), pool) in &pools {
        let name = if name.is_empty() {
            format!("the default pool in {cluster}")
        } else {
            format!("pool {name} in {cluster}")
        };
        problems.extend(none_ready(&name, pool).into_iter().chain(separate_mount_bases(&name, pool)));
        notes.extend(separate_stores(&name, pool));
    }
    judge_files(fleet, &mut problems, &mut notes);
    problems.extend(kept_keys(Kind::KeptKeysDown, "not running", &fleet.down));
    problems.extend(kept_keys(Kind::CrashLoop, "crashing repeatedly", &fleet.crashing));
    if fleet.suspended > 0 {
        notes.push(Finding::of(
            Kind::KeptKeysSuspended,
            format!("{} suspended", kept_keys_are(fleet.suspended)),
        ));
    }
    if fleet.has_unchecked_keys {
        let message = format!("so many alarms are due that only {CHECKED_KEYS_MAX} kept keys were checked");
        notes.push(Finding::of(Kind::KeptKeysUnchecked, message));
    }
    if fleet.overdue_alarms.count > 0 {
        let message = format!("alarms have been due for over an hour: {}", fleet.overdue_alarms.listed());
        notes.push(Finding::of(Kind::AlarmsOverdue, message).with_advice("see `holdfast keys logs KEY`"));
    }
    let trial = |(name, version): &(String, u64)| {
        Finding::of(Kind::VersionOnTrial, format!("version {version} of template {name} is on trial"))
    };
    notes.extend(fleet.trials.iter().map(trial));
    for failed in &fleet.failed_trials {
        notes.push(failed_version(fleet, Kind::TrialFailed, "has failed its trial", failed));
    }
    for failed in &fleet.failing_versions {
        notes.push(failed_version(
            fleet,
            Kind::VersionFailing,
            "has failed to start, and never worked",
            failed,
        ));
    }
    for (name, keys) in &fleet.pinned {
        let message = format!("keys of template {name} are pinned to another version: {}", keys.listed());
        let advice = format!(
            "`holdfast templates history {name}` shows their output, and `holdfast templates retry {name}` tries the current version"
        );
        notes.push(Finding::of(Kind::KeysPinned, message).with_advice(advice));
    }
    for (name, keys) in &fleet.outdated {
        let message = format!("keys of template {name} still run an earlier version: {}", keys.listed());
        let advice = format!(
            "unless a deploy is running or was told to leave them, finish it with `holdfast templates show {name} | \
             holdfast templates deploy {name} -`"
        );
        notes.push(Finding::of(Kind::KeysOutdated, message).with_advice(advice));
    }
    Health::new(first_of_each_kind(problems), first_of_each_kind(notes))
}

fn failed_version(fleet: &Fleet, kind: Kind, what: &str, failed: &FailedVersion) -> Finding {
    let FailedVersion { template, version, backend_id, cause } = failed;
    let advice = match (fleet.trials.iter().find(|(name, _)| name == template), backend_id) {
        (Some((_, next)), _) => format!("version {next} replaces it if it passes its trial"),
        (None, Some(id)) => format!("see `holdfast backends logs {id}`, and deploy a fix"),
        (None, None) => "deploy a fix".to_owned(),
    };
    Finding::of(kind, format!("version {version} of template {template} {what}: {cause}")).with_advice(advice)
}

fn judge_files(fleet: &Fleet, problems: &mut Vec<Finding>, notes: &mut Vec<Finding>) {
    for store in &fleet.foreign_stores {
        let message =
            format!("this cluster does not own the store {store}, so keys with files there cannot start");
        let advice = "if this cluster replaces the one that owns it, run `holdfast files take-over`";
        problems.push(Finding::of(Kind::FilesStoreNotOwned, message).with_advice(advice));
    }
    for name in &fleet.late_drones {
        let message = format!(
            "drone {name} has not reported its files since the take-over, so keys that have not run since then wait, or \
             go on with a possible loss"
        );
        let advice = format!("bring it back, or run `holdfast drones lost {name}` if its machine is dead");
        problems.push(Finding::of(Kind::FilesHomeLate, message).with_advice(advice));
    }
    if fleet.replaced_homes > 0 {
        let message = "a drone has come back with another data directory since the take-over, so keys that have not run since then \
            wait, or go on with a possible loss";
        let advice = "if its earlier disk is gone, run `holdfast files take-over` again";
        problems.push(Finding::of(Kind::FilesHomeLate, message.to_owned()).with_advice(advice));
    }
    for store in &fleet.filled_stores {
        let mut heard = fleet.drones.values().filter(|(state, _)| *state != "silent");
        if !heard.any(|(_, drone)| drone.scheduling().condition.files_store() == Some(store.as_str())) {
            let message = format!("no drone offers the store {store}, so keys with files there cannot start");
            let advice = "start a drone with that --files-store, or move the keys to another store";
            notes.push(Finding::of(Kind::FilesStoreNotOffered, message).with_advice(advice));
        }
    }
    for (state, drone) in fleet.drones.values() {
        let name = &drone.name;
        let Some(files) = &drone.scheduling().condition.files else { continue };
        let is_heard = *state != "silent";
        if is_heard && let Some(problem) = &files.problem {
            let message = format!("drone {name} cannot use its store for files: {problem}");
            problems.push(Finding::of(Kind::FilesStoreFailing, message));
        }
        if is_heard && let Some(problem) = &files.collection_problem {
            let message =
                format!("drone {name} cannot delete old saves, so its store keeps growing: {problem}");
            problems.push(Finding::of(Kind::FilesStoreFailing, message));
        }
        if is_heard && !files.has_room_for(Usage::default()) {
            let what = if files.room_bytes == Some(0) { "space" } else { "inodes" };
            let message =
                format!("the disk of drone {name} is short of {what}, so it stops keys whose files grow");
            let advice = "enlarge the disk, or find the large keys with `holdfast files list --sort size`";
            problems.push(Finding::of(Kind::DroneShortOfDisk, message).with_advice(advice));
        }
        if is_heard && files.lacks_watches {
            let message = format!(
                "drone {name} is short of inotify watches, so saves scan large directories while their backends are stopped"
            );
            notes.push(Finding::of(Kind::DroneShortOfWatches, message).with_advice(RAISE_WATCHES));
        }
        if files.set_aside > 0 {
            let count = files.set_aside;
            let copies = if count == 1 { "copy" } else { "copies" };
            let message = format!(
                "drone {name} has set aside {count} unsaved {copies} of keys' files in files/unsaved of its data directory"
            );
            notes.push(
                Finding::of(Kind::FilesSetAside, message)
                    .with_advice("take what you need from there, and delete the rest"),
            );
        }
    }
    if fleet.homeless.count > 0 {
        let message = format!(
            "the drone of these sleeping keys is gone or has lost their files, so their next start has their last save: {}",
            fleet.homeless.listed()
        );
        notes.push(Finding::of(Kind::FilesHomeGone, message));
    }
    let KeySample { count, examples } = &fleet.unsaved;
    if *count > 0 {
        let s = if *count == 1 { "" } else { "s" };
        let which = if *count > examples.len() as u64 { ", such as" } else { ":" };
        let message = format!("the files of {count} key{s} are not saved{which} {}", examples.join(", "));
        let advice = "repair the drone or the store. If only the drone is at fault, `holdfast files restore` gives the changes up, as does `holdfast drones lost` once the drone is off";
        problems.push(Finding::of(Kind::FilesUnsaved, message).with_advice(advice));
    }
}

fn wrong_controller_clock(
    &SuspectController { member, off, measured, are_fast }: &SuspectController,
) -> Finding {
    let direction = if are_fast { "fast" } else { "slow" };
    let message = format!(
        "the clock of controller {member} is probably wrong, because it measures {off} of {measured} drones as more than 5 % \
         too {direction}"
    );
    let advice = "those drones still get keys. Repair or stop that controller, or the drones if their clocks are at fault";
    let mut finding = Finding::of(Kind::ControllerClockWrong, message).with_advice(advice);
    finding.member = Some(member);
    finding
}

/// Reports a failing or silent drone. Suggests `holdfast drones lost` only for a silent one, since declaring
/// a live drone lost would start a second backend for each of its keys.
fn unwell(state: &str, drone: &DroneRecord, fleet: &Fleet) -> Option<Finding> {
    let name = &drone.name;
    let backends = drone.backend_count;
    if state == "failing" {
        return Some(Finding::of(
            Kind::DroneFailing,
            format!("drone {name} is failing: {}", drone_problem(drone, &fleet.clocks)?),
        ));
    }
    let silent_s = fleet.now_ms.saturating_sub(drone.heard_at_ms()) / 1_000;
    if state == "silent" && backends == 0 && !drone.draining && !drone.stopping {
        let advice = format!("start it again, or run `holdfast drones lost {name}` if its machine is dead");
        let message = format!("drone {name} was last heard from {silent_s}s ago");
        return Some(Finding::of(Kind::DroneSilent, message).with_advice(advice));
    }
    (state == "silent" && backends > 0).then(|| {
        let s = if backends == 1 { "" } else { "s" };
        Finding::of(Kind::DroneSilent, format!("drone {name} has {backends} backend{s} and was last heard from {silent_s}s ago"))
            .with_advice(format!("its keys are free when they expire. If its machine is dead, `holdfast drones lost {name}` frees them now"))
    })
}

fn none_ready(name: &str, pool: &Pool) -> Option<Finding> {
    let count = |wanted: &str| pool.iter().filter(|(state, _)| *state == wanted).count();
    (count("ready") == 0).then(|| {
        let each = DRONE_STATES
            .into_iter()
            .filter(|state| count(state) > 0)
            .map(|state| format!("{} {state}", count(state)));
        let why = if pool.is_empty() { "none is connected".to_owned() } else { join_first_few(each, ", ") };
        Finding::of(Kind::NoDroneReady, format!("no drone of {name} is ready ({why})"))
            .with_advice("start a drone, or see `holdfast drones list`")
    })
}

/// Returns the drones of `pool` that have backends or may get some.
fn in_use<'a>(pool: &[&'a (&'static str, DroneRecord)]) -> impl Iterator<Item = &'a DroneRecord> {
    let used = pool
        .iter()
        .copied()
        .filter(|(state, drone)| drone.backend_count > 0 || !["silent", "draining"].contains(state));
    used.map(|(_, drone)| drone)
}

fn separate_mount_bases(name: &str, pool: &Pool) -> Option<Finding> {
    if !mount_bases_differ(in_use(pool)) {
        return None;
    }
    let mut storages = BTreeMap::<_, Vec<String>>::new();
    for drone in in_use(pool).filter(|drone| may_mount(drone)) {
        storages.entry(mount_base(drone)).or_default().push(drone.name.clone());
    }
    let each = storages
        .into_iter()
        .map(|(storage, names)| format!("{} ({})", join_first_few(names, ", "), storage.unwrap_or("none")));
    let message = format!(
        "the drones of {name} are not known to share one --mount-base, so a key's `mount` may be empty or stale after it moves \
         between {}",
        join_first_few(each, "; ")
    );
    Some(
        Finding::of(Kind::SeparateMountBases, message)
            .with_advice("mount the same storage on each, and reload the drone"),
    )
}

/// Returns a note if a pool's drones use different file stores. That is normal while files are being moved.
fn separate_stores(name: &str, pool: &Pool) -> Option<Finding> {
    let mut stores = BTreeMap::<String, Vec<String>>::new();
    for (_, drone) in pool.iter().filter(|(state, _)| *state == "ready") {
        if let Some(store) = drone.scheduling().condition.files_store() {
            stores.entry(store.to_owned()).or_default().push(drone.name.clone());
        }
    }
    if stores.len() < 2 {
        return None;
    }
    let each = stores.into_iter().map(|(store, names)| format!("{store} ({})", join_first_few(names, ", ")));
    let message = format!(
        "the drones of {name} offer different stores, and a key starts only on those with its own: {}",
        join_first_few(each, "; ")
    );
    Some(Finding::of(Kind::SeparateFilesStores, message).with_advice("check their --files-store"))
}

fn kept_keys(kind: Kind, fault: &str, KeySample { count, examples }: &KeySample) -> Option<Finding> {
    let which = if *count > examples.len() as u64 { ", such as" } else { ":" };
    let message = format!("{} {fault}{which} {}", kept_keys_are(*count), examples.join(", "));
    (*count > 0).then(|| {
        Finding::of(kind, message).with_advice("see `holdfast keys kept` and `holdfast keys show KEY`")
    })
}

fn kept_keys_are(count: u64) -> String {
    if count == 1 { "1 kept key is".to_owned() } else { format!("{count} kept keys are") }
}

/// Reports a template whose code is lost, or that none of `drones` can fetch.
fn unavailable_code(template: &TemplateNeeds, drones: &[&DroneRecord]) -> Option<Finding> {
    let store = template.code_store.as_deref()?;
    let name = &template.name;
    if template.has_lost_code {
        let lost = Finding::of(Kind::FilesSavesLost, format!("the code of template {name} is lost"));
        return Some(lost.with_advice("deploy it again with `--code DIR`"));
    }
    if drones.is_empty() || drones.iter().any(|drone| drone.can_fetch_code(Some(store))) {
        return None;
    }
    let message = format!(
        "the code of template {name} is in {store}, and no drone of its pool mounts code and has that \
         --files-store"
    );
    Some(Finding::of(Kind::NoDroneReady, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drones::clock_census::ClockCensus;
    use crate::health::drone_state::{CLAIM_MS_MAX, drone_state};
    use crate::health::{NAMED_MAX, PROBLEM_KINDS, verdict};
    use crate::test_records;
    use holdfast_api::drone::MOUNT_BASE_LABEL;
    use holdfast_api::offer::{BackendKind, RUNTIME_LABEL};
    use holdfast_state::backends::{Demand, Demotion, Workload};
    use holdfast_types::DroneId;

    const NOW_MS: u64 = 40_000;

    /// A drone that has just been heard from, after `change`.
    fn drone(name: &str, change: impl FnOnce(&mut DroneRecord)) -> DroneRecord {
        let heartbeat = Some(test_records::heartbeat(NOW_MS, 1));
        let mut drone = DroneRecord { name: name.into(), heartbeat, ..test_records::drone() };
        change(&mut drone);
        drone
    }

    fn silent(name: &str, backends: u64) -> DroneRecord {
        drone(name, |drone| (drone.heartbeat, drone.backend_count) = (None, backends))
    }

    fn based(name: &str, pool: &str, storage: &str) -> DroneRecord {
        let mut drone = drone(name, |drone| drone.pool = pool.into());
        drone.offer.labels.insert(MOUNT_BASE_LABEL.into(), storage.into());
        drone
    }

    fn fleet(drones: Vec<DroneRecord>) -> Fleet {
        let demand = Demand::new(Default::default(), 3);
        let clocks = ClockCensus::of(&drones, NOW_MS, &demand);
        let stated =
            drones.into_iter().map(|drone| (drone_state(&drone, NOW_MS, &demand, &clocks, &[]), drone));
        Fleet { now_ms: NOW_MS, drones: (1..).map(DroneId).zip(stated).collect(), clocks, ..Fleet::default() }
    }

    fn template(has_mount: bool) -> Vec<TemplateNeeds> {
        vec![TemplateNeeds {
            name: "db".into(),
            cluster: "c:1".into(),
            has_mount,
            ..TemplateNeeds::default()
        }]
    }

    /// The problems, one on each line.
    fn said(fleet: &Fleet) -> String {
        let health = verdict([judge(fleet)]);
        assert!(
            health.problems.iter().all(|problem| PROBLEM_KINDS.contains(&problem.known_kind().unwrap())),
            "{health:?}"
        );
        assert_eq!(health.healthy, health.problems.is_empty());
        health.problems.iter().map(Finding::to_string).collect::<Vec<_>>().join("\n")
    }

    #[test]
    fn a_cluster_needs_a_ready_drone_only_if_it_has_drones_or_templates() {
        assert_eq!(said(&Fleet::default()), "");
        let waiting = said(&Fleet { templates: template(false), ..Fleet::default() });
        assert!(
            waiting.starts_with("no drone of the default pool in c:1 is ready (none is connected)"),
            "{waiting}"
        );
        assert!(said(&fleet(vec![silent("dr-a", 0)])).contains("is ready (1 silent)"));
    }

    #[test]
    fn a_drone_without_backends_is_missed_unless_it_was_drained() {
        let beside_a_ready_one = |other| said(&fleet(vec![other, drone("dr-b", |_| {})]));
        assert!(beside_a_ready_one(silent("dr-a", 0)).starts_with("drone dr-a was last heard from 40s ago"));
        assert_eq!(beside_a_ready_one(DroneRecord { draining: true, ..silent("dr-a", 0) }), "");
    }

    #[test]
    fn a_template_needs_a_drone_of_its_runtime() {
        let with = |runtime: &str| {
            let drone =
                drone("dr-a", |it| drop(it.offer.labels.insert(RUNTIME_LABEL.into(), runtime.into())));
            let mut templates = template(false);
            templates[0].kind = Some(BackendKind::Container);
            said(&Fleet { templates, ..fleet(vec![drone]) })
        };
        assert_eq!(with("docker"), "");
        assert!(with("process").starts_with("template db needs a drone with --runtime docker"));
    }

    #[test]
    fn code_that_is_lost_or_that_no_drone_can_fetch_is_a_problem() {
        for (has_lost_code, expected) in [(false, "is in cluster://, and no drone"), (true, "is lost")] {
            let mut templates = template(false);
            templates[0].code_store = Some("cluster://".to_owned());
            templates[0].has_lost_code = has_lost_code;
            let said = said(&Fleet { templates, ..fleet(vec![drone("dr-a", |_| {})]) });
            assert!(said.starts_with(&format!("the code of template db {expected}")), "{said}");
        }
    }

    #[test]
    fn only_a_silent_drone_may_be_declared_lost() {
        let full = drone("dr-a", |drone| (drone.offer.max_backends, drone.backend_count) = (Some(2), 2));
        let alone = said(&fleet(vec![full.clone()]));
        assert!(alone.contains("(1 full)") && !alone.contains("drones lost"), "{alone}");
        assert_eq!(said(&fleet(vec![full, drone("dr-b", |_| {})])), "");
        let dead = said(&fleet(vec![silent("dr-a", 3), drone("dr-b", |_| {})]));
        assert!(dead.starts_with("drone dr-a has 3 backends and was last heard from 40s ago"), "{dead}");
        assert!(dead.contains("`holdfast drones lost dr-a`"), "{dead}");
    }

    #[test]
    fn a_wrong_clock_is_blamed_on_the_drone_or_on_the_controller_that_measures_most_drones_so() {
        let with = |percents: [i32; 3]| {
            said(&fleet(percents.map(|percent| test_records::measured_drone(2, percent, NOW_MS)).into()))
        };
        let one = with([-20, 0, 0]);
        assert!(
            one.starts_with("drone dr-a is failing: its clock runs 20 % slower than that of controller 2"),
            "{one}"
        );
        let most = with([20, 20, 0]);
        assert!(most.starts_with("the clock of controller 2 is probably wrong"), "{most}");
        assert!(most.contains("2 of 3 drones") && !most.contains("failing"), "{most}");
    }

    #[test]
    fn a_failing_drone_is_not_ready() {
        let mut full_disk = drone("dr-a", |drone| drone.backend_count = 1);
        full_disk
            .change_scheduling(|scheduling| scheduling.condition.problem = Some("its disk is full".into()));
        let mut loopback = drone("dr-b", |drone| drone.session.address = "10.0.0.2".into());
        loopback.change_scheduling(|scheduling| scheduling.condition.ip = Some([127, 0, 0, 1].into()));
        let said = said(&fleet(vec![full_disk, loopback]));
        for part in ["(2 failing)", "dr-a is failing: its disk is full", "dr-b is failing: it offers"] {
            assert!(said.contains(part), "{said}");
        }
        assert!(!said.contains("drones lost"), "{said}");
    }

    #[test]
    fn a_drone_is_connecting_until_its_new_store_fails_or_takes_too_long() {
        let state = |age_ms: u64, problem: Option<&str>| {
            let mut drone = drone("dr-a", |it| it.registered_at_ms = NOW_MS - age_ms);
            drone.change_scheduling(|it| {
                it.condition.files.get_or_insert_default().problem = problem.map(str::to_owned)
            });
            fleet(vec![drone]).drones[&DroneId(1)].0
        };
        assert_eq!(state(CLAIM_MS_MAX, None), "connecting");
        assert_eq!([state(0, Some("down")), state(CLAIM_MS_MAX + 1, None)], ["ready"; 2]);
    }

    #[test]
    fn what_needs_no_action_is_a_note() {
        let mut strained = drone("dr-a", |_| {});
        let workload = Workload::Template("db".into());
        let demotion = Demotion { namespace: "n".into(), workload, since_ms: 0, probes: 0, probe_at_ms: 0 };
        strained.change_scheduling(|scheduling| {
            scheduling.condition.is_short_of_memory = true;
            scheduling.demotions.push(demotion);
        });
        let health = judge(&Fleet { suspended: 2, trials: vec![("db".into(), 7)], ..fleet(vec![strained]) });
        let kinds: Vec<&str> = health.notes.iter().map(|note| note.kind.as_str()).collect();
        assert_eq!(
            kinds,
            ["drone_demoted", "drone_short_of_memory", "kept_keys_suspended", "version_on_trial"]
        );
        assert!(
            health.healthy && health.notes[0].message.ends_with(r#"template "db" in namespace "n""#),
            "{health:?}"
        );
    }

    #[test]
    fn a_pool_is_reported_unless_its_drones_have_one_storage_or_none() {
        let with = |other| said(&fleet(vec![based("dr-a", "", "1"), other]));
        assert_eq!(with(based("dr-b", "", "1")), "");
        assert_eq!(with(based("dr-b", "gpu", "2")), "");
        assert_eq!(with(drone("dr-b", |_| {})), "", "it gets no backend with a mount");
        assert_eq!(with(DroneRecord { heartbeat: None, draining: true, ..based("dr-gone", "", "2") }), "");
        for (other, expected) in [
            (based("dr-b", "", "2"), " dr-a (1); dr-b (2):"),
            (drone("dr-b", |drone| drone.data_id = None), " dr-b (none); dr-a (1):"),
            (based("dr-b", "gpu", "unknown: it hangs"), " dr-b (unknown: it hangs):"),
        ] {
            let said = with(other);
            assert!(said.contains(expected), "{said}");
        }
        let many = (0..9).map(|n| based("dr-a", "", &n.to_string())).collect();
        assert!(said(&fleet(many)).contains("dr-a (4); and 4 more:"));
    }

    #[test]
    fn a_mistyped_store_is_noted_before_and_after_its_correction() {
        let notes = |second: &str| {
            let drones = [("dr-a", "s3://b/files"), ("dr-b", second)].map(|(name, store)| {
                let mut drone = drone(name, |_| {});
                drone.change_scheduling(|it| it.condition.files.get_or_insert_default().store = store.into());
                drone
            });
            let filled_stores = vec!["s3://b/files".into(), "s3://b/flies".into()];
            judge(&Fleet { filled_stores, ..fleet(drones.into()) }).notes
        };
        for (second, says) in [
            ("s3://b/flies", ": s3://b/files (dr-a); s3://b/flies (dr-b)"),
            ("s3://b/files", "no drone offers the store s3://b/flies,"),
        ] {
            let notes = notes(second);
            assert!(notes.len() == 1 && notes[0].message.contains(says), "{notes:?}");
        }
    }

    #[test]
    fn a_mount_that_no_drone_can_provide_is_a_problem() {
        let with = |has_mount, drone| said(&Fleet { templates: template(has_mount), ..fleet(vec![drone]) });
        assert_eq!(with(true, based("dr-a", "", "1")), "");
        assert_eq!(with(false, drone("dr-a", |_| {})), "");
        assert!(with(true, drone("dr-a", |_| {})).starts_with("template db has a `mount`, and no"));
    }

    #[test]
    fn the_verdict_on_a_large_outage_is_short_and_begins_with_the_worst() {
        let down = KeySample { count: 100_000, examples: vec!["k (why)".into()] };
        let drones = (0..1_000).map(|n| silent(&format!("dr-{n}"), 1)).collect();
        let said = said(&Fleet { down, quarantine_ms: Some(1), ..fleet(drones) });
        let lines: Vec<&str> = said.lines().collect();
        assert_eq!(lines.len(), NAMED_MAX + 4, "{said}");
        assert_eq!(lines[0], "after the restore, no key can be acquired for another 1s");
        assert_eq!(lines[NAMED_MAX + 2], "and 995 more of this kind");
        assert!(
            lines[NAMED_MAX + 3].starts_with("100000 kept keys are not running, such as k (why)"),
            "{said}"
        );
    }
}
