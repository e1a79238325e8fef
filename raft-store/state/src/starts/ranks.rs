//! Ranks the eligible drones for a start. Proposers and `apply` use the same ranking.

use super::limits::FAILED_ON_MAX;
use crate::backends::{BackendReads, BackendRecord, DroneRecord, StartRecord, Workload};
use crate::templates::{KeyVersionReads, VersionReads, was_failing};
use easy_ext::ext;
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::files::{SaveFormat, Usage};
use holdfast_types::{DroneId, KeyConfig, StartCause};

/// After this many failed starts in a row, a key stops avoiding drones that report a problem, since that
/// problem may not affect it.
const FAILURES_BEFORE_UNWELL: u32 = 3;

/// A start's requirements on its drone, apart from pool and labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need {
    pub namespace: String,
    pub start: StartRecord,
    /// The requirements of the key's files, set by `StartFilesReads::add_files_need`.
    pub files: Option<FilesNeed>,
    /// The backend will run a template version that is on trial, and that has not worked for this key yet.
    pub is_trial: bool,
    /// The template version differs from the one that last worked for the key or, if none has, last ran.
    pub changes_version: bool,
    /// The drone must run with `--isolate-backends`, because the backend has `egress` rules.
    pub needs_isolation: bool,
    pub code_store: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FilesNeed {
    /// The store that the drone must use. `None` if any store will do.
    pub store: Option<String>,
    /// The id of the drone that had the files last.
    pub home: Option<DroneId>,
    pub is_only_at_home: bool,
    /// The save format that the drone must support.
    pub format: SaveFormat,
    /// True if the store may have saves that the Raft state does not know, as after the cluster was restored
    /// from a backup. The format of those saves is unknown.
    pub may_have_newer_saves: bool,
    /// The disk space that downloading the files takes.
    pub size: Usage,
}

/// A drone's penalties for one start. The lowest rank is best, and earlier fields weigh more.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// The drone's self-checks have failed, or no other machine can reach its backends.
    is_unwell: bool,
    /// The drone reports a problem with the store, and would have to download the key's files or maybe code.
    lacks_store: bool,
    /// The drone reads only save format 1, and the key's saves may be newer. At worst the start fails.
    may_not_read_saves: bool,
    /// Nonzero if the key just failed on this drone. Later failures weigh more, so retries cycle over drones.
    failed_here: usize,
    /// The drone's disk is low, or may not fit the key's files. This estimate weighs less than a failure.
    lacks_room: bool,
    is_demoted: bool,
    was_cut_short_here: bool,
    is_short_of_memory: bool,
    is_overcommitted: bool,
    is_away_from_files: bool,
}

impl Rank {
    /// Returns true if the key may leave `home`, the drone that has its files, for the drone with this rank:
    /// that drone has no known problem, and ranks no worse than `home` apart from lacking the files.
    pub fn is_worth_a_move_from(self, home: Self) -> bool {
        let with_files = Self { is_away_from_files: false, ..self };
        !self.is_suspect() && with_files <= home
    }

    /// Returns true if the drone has a known problem, so that a failure there says little about the program.
    pub(crate) fn is_suspect(self) -> bool {
        self.is_unwell || self.lacks_store || self.lacks_room || self.is_demoted || self.is_short_of_memory
    }
}

impl Need {
    /// Derives a start's needs from `last`, the key's previous backend. `version` is the version to start.
    fn new(
        key: &KeyConfig,
        workload: Workload,
        version: Option<u64>,
        memory_bytes: u64,
        last: Option<(String, BackendRecord)>,
    ) -> Self {
        let mut start = StartRecord {
            workload,
            memory_bytes,
            previous: None,
            failed_on: Vec::new(),
            cut_short_on: None,
            suspects: Vec::new(),
            never_ready: 0,
            crashes: 0,
            is_evidence: false,
            files: None,
            cause: StartCause::Connect,
        };
        let last_version = last.as_ref().and_then(|(_, last)| last.template_version());
        if let Some((id, last)) = last {
            start.previous = Some(id);
            start.never_ready = last.never_ready();
            let then = last.start.as_ref();
            let is_same = last.template_version() == version
                && then.is_some_and(|then| then.workload == start.workload);
            start.crashes = if is_same { last.crashes(u64::MAX) } else { 0 };
            if last.was_start_aborted() {
                start.cut_short_on = Some(last.drone.id);
            } else if !last.start_succeeded() || (last.has_failed() && last.was_short_lived()) {
                start.failed_on = with_latest(then.map(|then| &then.failed_on), last.drone.id);
                if is_same && !last.was_ready() {
                    start.suspects = with_latest(then.map(|then| &then.suspects), last.drone.id);
                }
            }
        }
        Self {
            namespace: key.namespace.clone(),
            start,
            files: None,
            is_trial: false,
            changes_version: last_version.zip(version).is_some_and(|(last, next)| last != next),
            needs_isolation: false,
            code_store: None,
        }
    }

    /// Ranks a drone. Returns `None` if memory, isolation, the code or the key's files rule it out.
    pub fn rank(&self, drone_id: DroneId, drone: &DroneRecord, now_ms: u64) -> Option<Rank> {
        if self.needs_isolation && !drone.isolates_backends() {
            return None;
        }
        if !drone.can_fetch_code(self.code_store.as_deref()) {
            return None;
        }
        let scheduling = drone.scheduling();
        let start = &self.start;
        let is_away = self.files.as_ref().is_some_and(|files| files.home != Some(drone_id));
        if let Some(files) = &self.files {
            let offered = scheduling.condition.files_store()?;
            if files.store.as_ref().is_some_and(|store| store != offered)
                || files.format > scheduling.condition.files_format()
                || (files.is_only_at_home && is_away)
            {
                return None;
            }
        }
        let has_memory = scheduling.has_memory_for(start.memory_bytes, 0);
        // A drone is demoted (ranked lower) if this workload failed on it but worked elsewhere. Give it
        // another chance only with a key that has not just failed and is not trying a new version.
        let may_probe = start.failed_on.is_empty() && !start.is_evidence;
        let demotion = scheduling.demotion(&self.namespace, &start.workload);
        (has_memory || !scheduling.condition.limits_memory).then(|| Rank {
            is_unwell: drone.offers_only_loopback()
                || (scheduling.condition.problem.is_some() && start.never_ready < FAILURES_BEFORE_UNWELL),
            lacks_store: (is_away || (self.files.is_none() && self.code_store.is_some()))
                && scheduling.condition.files.as_ref().is_some_and(|it| it.problem.is_some()),
            lacks_room: self.files.as_ref().zip(scheduling.condition.files.as_ref()).is_some_and(
                |(files, offered)| !offered.has_room_for(if is_away { files.size } else { Usage::default() }),
            ),
            may_not_read_saves: self.files.as_ref().is_some_and(|files| files.may_have_newer_saves)
                && scheduling.condition.files_format() == SaveFormat::V1,
            failed_here: start.failed_on.iter().position(|id| *id == drone_id).map_or(0, |at| at + 1),
            is_demoted: demotion.is_some_and(|demotion| !may_probe || now_ms < demotion.probe_at_ms),
            was_cut_short_here: start.cut_short_on == Some(drone_id),
            is_short_of_memory: scheduling.condition.is_short_of_memory,
            is_overcommitted: !has_memory,
            is_away_from_files: is_away,
        })
    }
}

fn with_latest(drones: Option<&Vec<DroneId>>, latest: DroneId) -> Vec<DroneId> {
    let mut drones: Vec<DroneId> = drones.into_iter().flatten().copied().filter(|id| *id != latest).collect();
    drones.push(latest);
    drones.split_off(drones.len().saturating_sub(FAILED_ON_MAX))
}

#[ext(NeedReads)]
pub impl<R: ReadState> View<R> {
    /// Returns the requirements of a key's next start. `version` is the template version to start.
    fn need(
        &self,
        key: &KeyConfig,
        workload: Workload,
        version: Option<u64>,
        memory_bytes: u64,
    ) -> Result<Need, StateError> {
        let last = self.last_backend(key)?;
        let on_trial = match (&workload, version) {
            (Workload::Template(name), Some(_)) => self.trial(name)?.map(|trial| trial.version),
            _ => None,
        };
        let tried = if version == on_trial { version } else { None };
        let is_evidence =
            tried.is_some_and(|version| last.as_ref().is_none_or(|(_, last)| !was_failing(last, version)));
        let mut need = Need::new(key, workload, version, memory_bytes, last);
        need.start.is_evidence = is_evidence;
        need.is_trial = tried.is_some();
        if let (Workload::Template(name), Some(version)) = (&need.start.workload, version)
            && let Some(served) = self.key_versions_of(key, name)?.and_then(|versions| versions.served())
        {
            need.changes_version = served != version;
            need.is_trial &= served != version;
        }
        Ok(need)
    }
}
