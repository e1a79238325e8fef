//! Decides whether, and on which drones, a key's files allow its next start.

use super::limits::UNDO_WAIT_MS;
use super::ranks::{FilesNeed, Need};
use crate::backends::{BackendReads, Demand, DroneRecord, Launch, Workload, is_eligible};
use crate::entry::Refusal;
use crate::files::{FileReads, TENANTS_PROGRAM, UndoReads};
use crate::templates::KeyVersionReads;
use easy_ext::ext;
use holdfast_tables::codec::{
    FORMAT_LEVEL_LASTING_UNDOS, FORMAT_LEVEL_OWNED_FILES, FORMAT_LEVEL_REQUIRED_FILES,
};
use holdfast_tables::old_levels::{
    FORMAT_LEVEL_FILES, FORMAT_LEVEL_KEY_VERSIONS, FORMAT_LEVEL_SAVED_DEPLOYS, FORMAT_LEVEL_UNDO,
};
use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::files::{
    FilesConfig, FilesRecord, Handover, HomeState, OnLoss, SaveFormat, SaveProblemKind, StartScope, Usage,
};
use holdfast_types::{KeyConfig, Labels};

#[derive(Debug, Clone, Copy)]
pub struct Wanted<'a> {
    pub cluster: &'a str,
    pub pool: &'a str,
    pub labels: &'a Labels,
    pub files: Option<&'a FilesConfig>,
    pub demand: &'a Demand,
}

impl Wanted<'_> {
    pub(crate) fn fits(&self, drone: &DroneRecord) -> bool {
        drone.cluster == self.cluster && drone.pool == self.pool && drone.offer.has(self.labels)
    }
}

#[ext(StartFilesReads)]
pub impl<R: ReadState> View<R> {
    /// Returns true if `launch` would use key files that belong to a template other than `template`.
    fn has_foreign_files(
        &self,
        key: &KeyConfig,
        template: Option<&str>,
        launch: &Launch,
    ) -> Result<bool, StateError> {
        if launch.options().files.is_none() || self.format_level()? < FORMAT_LEVEL_OWNED_FILES {
            return Ok(false);
        }
        let record = self.files(key)?.filter(|record| !record.is_deleted());
        Ok(match record.and_then(|record| record.checkpoints.template).as_deref() {
            None => false,
            // Keep a template with secrets away from files that a tenant's own program wrote: a script left
            // there, such as `~/.profile`, could steal the secrets.
            Some(TENANTS_PROGRAM) => template.is_some() && launch.has_secrets(),
            owner => owner != template,
        })
    }

    /// Refuses a start while the key's files await the rollback of a failed start that opened them.
    fn undo_refusal(&self, key: &KeyConfig, now_ms: u64) -> Result<Option<Refusal>, StateError> {
        let Some(undo) = self.undo(key)? else { return Ok(None) };
        let opened =
            self.undo_subject(key, &undo)?.filter(|(_, record)| record.generation == undo.generation);
        let Some((backend, _)) = opened else { return Ok(None) };
        let is_brief = backend
            .is_some_and(|it| !it.has_ended() || now_ms < it.changed_at_ms().saturating_add(UNDO_WAIT_MS));
        let level = self.format_level()?;
        let save = undo.save;
        let cause = if is_brief {
            let version =
                if level < FORMAT_LEVEL_KEY_VERSIONS { "a version on trial" } else { "a new version" };
            format!("{version} never became ready, so save {save} is being restored")
        } else if level >= FORMAT_LEVEL_LASTING_UNDOS
            || self.key_versions(key)?.is_some_and(|versions| versions.served().is_some())
        {
            format!(
                "a new version has changed them and never became ready, and no drone has been able to restore save {save}; \
                 repair the store, or choose another save with `holdfast files restore`"
            )
        } else {
            return Ok(None);
        };
        Ok(Some(Refusal::FilesUnavailable { cause, is_brief }))
    }

    /// Adds the requirements of the key's files to `need`. Returns [`Refusal::FilesUnavailable`] if no drone
    /// can get them, and [`Refusal::FilesNotAsked`] if the backend would run without them.
    fn add_files_need(
        &self,
        key: &KeyConfig,
        need: &mut Need,
        wanted: Wanted<'_>,
        now_ms: u64,
    ) -> Result<Option<Refusal>, StateError> {
        let Some(config) = wanted.files else {
            return Ok(requires_files(self, key, &need.start.workload)?.then_some(Refusal::FilesNotAsked));
        };
        if self.format_level()? < FORMAT_LEVEL_FILES {
            return Ok(Some(Refusal::LevelTooLow));
        }
        need.start.files = Some(config.clone());
        let on_loss = config.on_loss;
        let record = self.files(key)?;
        if !need.start.suspects.is_empty()
            && let Some(previous) = need.start.previous.as_ref()
            && self.backend(previous)?.map(|backend| backend.token.0)
                != record.as_ref().map(|it| it.generation.token)
        {
            // Do not blame the last start's drone: it never got the files, so the program never ran.
            need.start.suspects.pop();
        }
        if record.as_ref().is_some_and(|record| record.checkpoints.paused_by(now_ms).is_some()) {
            let cause = "an earlier save is being restored".to_owned();
            return Ok(Some(Refusal::FilesUnavailable { cause, is_brief: true }));
        }
        let format = record.as_ref().map_or(SaveFormat::V1, |it| it.format).max(config.needed_format());
        let Some(record) = record.filter(|record| !record.is_deleted()) else {
            let may_have_newer_saves = self.files_stores()?.iter().any(|(_, store)| store.epoch > 1);
            need.files = Some(FilesNeed { format, may_have_newer_saves, ..FilesNeed::default() });
            return Ok(None);
        };
        let Some(store) = self.owned_files_store(&record.store)? else {
            let cause =
                format!("{} belongs to another cluster; see `holdfast files take-over`", record.store);
            return Ok(Some(Refusal::FilesUnavailable { cause, is_brief: false }));
        };
        let is_overdue = store.handover(now_ms, self.format_level()?, None) == Handover::Overdue;
        if is_overdue && on_loss == OnLoss::Wait && !record.is_current(store.epoch) {
            let cause = "they may be on a drone that has not reported since the take-over, and the key waits for it; see \
                `holdfast cluster status`";
            return Ok(Some(Refusal::FilesUnavailable { cause: cause.to_owned(), is_brief: false }));
        }
        if let Some(refusal) = deploy_refusal(self, key, &record, need, now_ms)? {
            return Ok(Some(refusal));
        }
        let home = record.home.as_ref().map(|home| self.home_drone(home)).transpose()?.flatten();
        let files = FilesNeed {
            store: Some(record.store.clone()),
            home: home.as_ref().map(|(id, _)| *id),
            is_only_at_home: false,
            format,
            may_have_newer_saves: !record.is_current(store.epoch),
            size: record.head.as_ref().map(Usage::of_save).unwrap_or_default(),
        };
        need.files = Some(files.clone());
        let can_start = home.as_ref().is_some_and(|(id, drone)| {
            wanted.fits(drone)
                && need
                    .rank(*id, drone, now_ms)
                    .and(is_eligible(drone, now_ms, wanted.demand, None))
                    .is_some()
        });
        let has_failed = files.home.is_some() && need.start.failed_on.last() == files.home.as_ref();
        let state = self.home_state(&record, wanted.demand.lease().expiry_ms, now_ms)?;
        let start_scope = record.start_scope(on_loss, state, can_start, has_failed);
        need.files = Some(FilesNeed { is_only_at_home: start_scope == StartScope::OnlyAtHome, ..files });
        // Do not refuse if the record is from a backup: only a drone can see if the store has newer saves.
        let is_unavailable = start_scope == StartScope::Unavailable && record.is_current(store.epoch);
        Ok(is_unavailable.then(|| unavailable(&record, on_loss, state)))
    }
}

/// Returns true if the key has files that `workload` must not ignore, so its start needs the `files` option.
fn requires_files(
    view: &View<impl ReadState>,
    key: &KeyConfig,
    workload: &Workload,
) -> Result<bool, StateError> {
    if view.format_level()? < FORMAT_LEVEL_REQUIRED_FILES
        || !view.files(key)?.is_some_and(|record| record.is_open || record.has_content())
    {
        return Ok(false);
    }
    // The key has files, so return true: the start must have the `files` option. The one exception is a start
    // from a template, if the files began empty and were opened only by backends of that template that never
    // served. This lets a template version without the option replace a broken version.
    let Workload::Template(name) = workload else { return Ok(true) };
    Ok(!view.key_versions_of(key, name)?.is_some_and(|versions| versions.has_only_failed_starts()))
}

fn unavailable(record: &FilesRecord, on_loss: OnLoss, state: HomeState) -> Refusal {
    let drone = record.home.as_ref().map_or("", |home| &home.drone);
    let restore = "`holdfast files restore` goes on from the last save";
    let (why, is_brief) = match &record.save_problem {
        _ if state != HomeState::Present => {
            (format!("is lost; the key waits for it, and `holdfast drones lost {drone}` or {restore}"), false)
        }
        Some(save_problem) if save_problem.kind == SaveProblemKind::Pending => {
            (format!("is still saving them: {}", save_problem.message), true)
        }
        // Do not suggest `holdfast drones lost` here. The drone is alive, so declaring it lost could give
        // each of its other keys a second backend.
        Some(save_problem) => {
            (format!("can neither start the key nor save them: {}; {restore}", save_problem.message), false)
        }
        None if on_loss == OnLoss::Wait => ("has not saved them yet".to_owned(), true),
        None => ("has not saved them yet, and is not counted as lost yet".to_owned(), true),
    };
    Refusal::FilesUnavailable { cause: format!("they are on drone {drone}, which {why}"), is_brief }
}

/// Returns a refusal if a change of template version must wait until the key's files are saved or restored.
/// If the start would test an unreleased version and the refusal's `is_brief` is false, the controller does
/// not wait, and places the start as if no version were being tested.
fn deploy_refusal(
    view: &View<impl ReadState>,
    key: &KeyConfig,
    record: &FilesRecord,
    need: &Need,
    now_ms: u64,
) -> Result<Option<Refusal>, StateError> {
    if view.format_level()? < FORMAT_LEVEL_UNDO {
        return Ok(None);
    }
    if let Some(refusal) = view.undo_refusal(key, now_ms)? {
        return Ok(Some(refusal));
    }
    let changes_template = match &need.start.workload {
        // Detect a change of template: the files belong to another one, or this one never ran with them.
        Workload::Template(name) if record.is_open && view.format_level()? >= FORMAT_LEVEL_LASTING_UNDOS => {
            record.checkpoints.template.as_ref() != Some(name) || view.key_versions_of(key, name)?.is_none()
        }
        _ => false,
    };
    if !record.is_open || !(need.is_trial || need.changes_version || changes_template) {
        return Ok(None);
    }
    let last = view.last_backend(key)?.map(|(_, last)| last);
    let is_brief = match &last {
        Some(last) => view.is_being_saved(record, last, now_ms)?,
        None => false,
    };
    let cause = if need.is_trial {
        "a version on trial starts only after the previous backend's final save"
    } else if is_brief
        // Unless this start tests an unreleased version, wait for the final save only if the previous backend
        // has ended. Otherwise the wait would be unbounded, and would block starts of every version.
        && last.as_ref().is_some_and(|last| last.has_ended())
        && view.format_level()? >= FORMAT_LEVEL_SAVED_DEPLOYS
    {
        "another version starts after the previous backend's final save"
    } else {
        return Ok(None);
    };
    Ok(Some(Refusal::FilesUnavailable { cause: cause.to_owned(), is_brief }))
}
