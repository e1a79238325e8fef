use super::acquire::acquire_for_backend;
use super::commands::{Acquire, Start, Starter};
use super::prospect::{StartDecision, StartReads};
use super::version::{ChoiceKind, VersionChoice, VersionChoiceReads, note_missing_save};
use crate::alarms::has_rung;
use crate::backends::{BackendReads, BackendTemplate, Spawn};
use crate::entry::{Acquisition, CommandError, CommandResult, Context, Deferred, Refusal};
use crate::files::{put_undo, undo_for};
use crate::kept::{KeptReads, await_next_version, kept_key_started};
use crate::key_settings::SettingsReads;
use crate::templates::{TemplateReads, Trial, VersionReads, put_trial};
use holdfast_tables::StateError;
use holdfast_tables::old_levels::FORMAT_LEVEL_PLACEMENT;
use holdfast_types::{DroneId, StartCause};

/// Extra idle time for a canary backend, to cover the heartbeat and the leader's check that end its trial.
const TRIAL_IDLE_MARGIN_SECONDS: u64 = 5;

/// Builds a spawn from the template, and acquires the key as for any other backend.
pub(crate) fn start_template(
    cx: &mut Context,
    start: &Start,
) -> CommandResult<Result<Acquisition, Deferred>> {
    let Start { key, template: name, .. } = start;
    if start.by == Starter::Leader
        && let Some(current) = cx.view().template(name)?.filter(|it| !it.template.serves(&key.namespace))
        && await_next_version(cx, key, name, current.version)?
    {
        // `await_next_version` has changed the state, which a refused command must not, so return `Deferred`.
        return Ok(Err(Deferred));
    }
    let current = match cx.view().start_decision(key, name, &start.by, cx.now_ms)? {
        StartDecision::Held(found) => return Ok(Ok(found)),
        StartDecision::Free(current) => current,
    };
    let tried = match start.trial_version {
        Some(asked) => cx.view().trial_for(key, name)?.filter(|(version, _)| *version == asked),
        None => None,
    };
    let trial = if tried.is_some() { cx.view().trial(name)? } else { None };
    let VersionChoice { version, template, kind } = match tried {
        Some((version, template)) => VersionChoice { version, template, kind: ChoiceKind::FirstStart },
        None => cx.view().version_for(key, name, &current, cx.now_ms)?,
    };
    // If the backend tests an unreleased version, extend its idle limit to outlast the test.
    let watch_seconds = trial.as_ref().map_or(0, |trial| trial.watch_ms / 1000 + TRIAL_IDLE_MARGIN_SECONDS);
    let watch_seconds = u32::try_from(watch_seconds).unwrap_or(u32::MAX);
    let rules = cx.view().key_rules(key.as_name())?;
    let is_kept = rules.operators_keep().is_some();
    let cause = match start.by {
        _ if rules.keep.is_some() && has_rung(cx, key, name)? => StartCause::Alarm,
        Starter::Connect { .. } => StartCause::Connect,
        Starter::Url { .. } => StartCause::KeyUrl,
        Starter::Leader => StartCause::Keep,
    };
    let undo = match kind {
        ChoiceKind::FirstStart => undo_for(cx, key, &start.backend_id, &template)?,
        _ => None,
    };
    let mut settings = cx.view().key_settings(key.as_name())?;
    settings.env.retain(|variable, _| template.key_env.contains(variable));
    let spawn = Spawn {
        backend_id: start.backend_id.clone(),
        cluster: template.cluster,
        pool: template.pool,
        labels: template.labels,
        candidates: candidate_drones(cx, start)?,
        launch: template.launch.with_key_env(settings.env),
        lifetime_limit_seconds: template.lifetime_limit_seconds,
        max_idle_seconds: match template.max_idle_seconds {
            Some(idle) if !is_kept => Some(idle.max(watch_seconds)),
            _ => None,
        },
        secret_token: start.secret_token.clone(),
        memory_bytes: start.memory_bytes,
        ..Spawn::default()
    };
    let has_urls = template.key_domain.is_some() || !settings.hosts.is_empty();
    let from = BackendTemplate { name: name.clone(), version, has_urls, drains_until_ms: None };
    let acquire =
        Acquire { key: key.clone(), spawn: Some(spawn), ttl_ms: template.ttl_ms, ..Acquire::default() };
    let acquired = acquire_for_backend(cx, &acquire, Some(from), cause);
    // If the leader's start failed because this version may not use the key's files, and no other version is
    // being tested, do not start the key again until the template has a new version.
    if matches!(acquired, Err(CommandError::Refused(Refusal::FilesNotAsked | Refusal::ForeignFiles)))
        && start.by == Starter::Leader
        && cx.view().trial(name)?.is_none()
        && await_next_version(cx, key, name, current.version)?
    {
        return Ok(Err(Deferred));
    }
    let acquired = acquired?;
    if rules.keep.is_some() {
        kept_key_started(cx, key, current.version)?;
    }
    if let Some(trial) = trial {
        put_trial(cx, name, &Trial { backend_id: Some(start.backend_id.clone()), ..trial });
    }
    if let Some(undo) = undo {
        put_undo(cx, key, &undo)?;
    }
    if kind == ChoiceKind::Unsaved {
        note_missing_save(cx, key, current.version)?;
    }
    Ok(Ok(acquired))
}

/// Returns the candidate drones. Below format level 3, placement ignores failed starts, so this omits the
/// drone on which the key has just failed, if there is another.
fn candidate_drones(cx: &Context, Start { key, candidates, .. }: &Start) -> Result<Vec<DroneId>, StateError> {
    let mut candidates = candidates.clone();
    if cx.format_level < FORMAT_LEVEL_PLACEMENT && candidates.len() > 1 {
        let keep = cx.view().key_rules(key.as_name())?.keep;
        let failed = match keep.filter(|keep| keep.quick_ends > 0).and_then(|keep| keep.last_backend) {
            Some(id) => cx.view().backend(&id)?,
            None => cx.view().failed_start(key)?.map(|(_, failed)| failed),
        };
        candidates.retain(|drone_id| failed.as_ref().is_none_or(|failed| *drone_id != failed.drone.id));
    }
    Ok(candidates)
}
