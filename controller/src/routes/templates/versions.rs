//! Routes for a template's versions: its history, canary tests of new versions ("trials"), and rollbacks.

use super::drones::{lacks_support, never_fits};
use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::health::key_status::shown_pin;
use crate::http::args::{PathArgs, QueryArgs, Write};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{NO_TEMPLATE, Operation, Route, UPDATED};
use crate::http::responses::{Replayable, Updated, update};
use crate::routes::templates::{Draft, check_files_remain, content, old_defaults, shown};
use axum::Json;
use axum::extract::State;
use holdfast_api::backend::message;
use holdfast_api::http::DrainResult;
use holdfast_api::names::check_name;
use holdfast_api::template_versions::{
    CheckedTemplate, PINNED_KEYS_LISTED_MAX, RollbackRequest, TemplateHistory, TemplateVersionInfo,
    TemplateVersionState, TrialInfo, TrialRequest, UnpinRequest, watch_ms,
};
use holdfast_api::templates::TemplateConfig;
use holdfast_api::templates::TemplateInfo;
use holdfast_state::entry::{Refusal, Stored};
use holdfast_state::log::Command;
use holdfast_state::templates::{
    KeyVersionReads, TemplateReads, TemplateVersion, VersionReads, VersionState,
};
use serde_json::Value;

pub fn routes() -> Vec<Route> {
    const TRIAL: &str = "/ctrl/templates/{name}/trial";
    vec![
        Operation::get(
            "/ctrl/templates/{name}/versions",
            "listTemplateVersions",
            "List a template's versions",
        )
        .of_template()
        .reads()
        .answers::<TemplateHistory>("Its last versions, any trial, and the keys that are pinned.")
        .refuses(404, NO_TEMPLATE)
        .checks_templates()
        .serve(Users::Readers, history),
        Operation::post(
            "/ctrl/templates/{name}/check",
            "checkTemplate",
            "Check a template without storing it",
        )
        .of_template()
        .body::<TemplateConfig>()
        .answers::<CheckedTemplate>("It is valid.")
        .refuses(400, "`InvalidRequest`, `NoClusterProvided`.")
        .serve(Users::Admins, check),
        Operation::post(TRIAL, "startTrial", "Try a new version on one key")
            .of_template()
            .body::<TrialRequest>()
            .answers::<TrialInfo>(
                "It replaces any other trial, and restarts nothing. Two failed starts fail it.",
            )
            .recorded()
            .refuses(400, "`InvalidRequest`, also if no connected drone could take it; `NoClusterProvided`.")
            .refuses(404, NO_TEMPLATE)
            .serve(Users::Admins, start_trial),
        Operation::delete(TRIAL, "withdrawTrial", "Withdraw the version on trial")
            .of_template()
            .answers::<DrainResult>(UPDATED)
            .recorded()
            .serve(Users::Admins, withdraw_trial),
        Operation::post(
            "/ctrl/templates/{name}/rollback",
            "rollBackTemplate",
            "Store an earlier version again",
        )
        .of_template()
        .optional_body::<RollbackRequest>()
        .answers::<TemplateInfo>("A new version with the earlier content. Running backends keep theirs.")
        .recorded()
        .refuses(404, "`NotFound`: there is no such template or version.")
        .refuses(409, "`ChangeUnsafe`: `from` is not current.")
        .serve(Users::Admins, roll_back),
        Operation::post(
            "/ctrl/templates/{name}/unpin",
            "unpinKey",
            "Let a pinned key try the current version",
        )
        .about("It restarts nothing. If the version fails again, the key goes back to its own.")
        .of_template()
        .body::<UnpinRequest>()
        .answers::<DrainResult>(
            "`updated` is false if the key has no version of its own, or the current one.",
        )
        .recorded()
        .refuses(404, NO_TEMPLATE)
        .serve(Users::Admins, unpin),
    ]
}

async fn history(
    State(app): State<App>,
    caller: Caller,
    PathArgs(name): PathArgs<String>,
    query: QueryArgs,
) -> Result<Json<TemplateHistory>, Failure> {
    check_name("name", &name)?;
    caller.check_template(Some(&name))?;
    let view = app.read(query.consistency()?).await?.view;
    // Read the canary test (`trial`) first. If it ends between the reads, the versions show its result.
    let trial = view.trial(&name)?;
    let current = view.template(&name)?.filter(|record| caller.sees(&record.template));
    let current = current.ok_or_else(|| Refusal::NoSuchTemplate(name.clone()))?;
    let pinned = view.pinned_keys(&name, &current, PINNED_KEYS_LISTED_MAX)?.into_iter();
    let pinned = pinned.filter(|it| caller.namespace().is_none_or(|own| own == it.key.namespace));
    let pinned_keys = pinned.map(shown_pin).collect();
    // Hide keys, backends and causes from tenants, since they may be another tenant's.
    let sees_keys = caller.namespace().is_none();
    let all = view.template_versions(&name)?;
    let proven = proven_contents(&all);
    let info = |(version, stored): &(u64, TemplateVersion)| {
        let state = match stored.state {
            VersionState::Released => TemplateVersionState::Released,
            VersionState::OnTrial => TemplateVersionState::OnTrial,
            VersionState::Withdrawn => TemplateVersionState::Withdrawn,
            VersionState::Failed { .. } => TemplateVersionState::Failed,
        };
        let unproven = stored.state == VersionState::Released && !proven.contains(&content(&stored.template));
        let (backend, cause) = stored.failure().filter(|_| sees_keys).unzip();
        let (backend, cause) = (backend.flatten().map(str::to_owned), cause.map(str::to_owned));
        let stored_at_ms = stored.stored_at_ms;
        let spawn_config = shown(&caller, &stored.template);
        TemplateVersionInfo { version: *version, state, stored_at_ms, unproven, cause, backend, spawn_config }
    };
    let (seen, hidden): (Vec<_>, Vec<_>) = all.iter().partition(|(_, stored)| caller.sees(&stored.template));
    let versions = seen.into_iter().map(info).collect();
    let trial = trial.filter(|trial| hidden.iter().all(|(version, _)| *version != trial.version));
    let trial = trial.map(|trial| TrialInfo {
        version: trial.version,
        key: if sees_keys { trial.key } else { None },
        backend: if sees_keys { trial.backend_id } else { None },
        watch_ms: trial.watch_ms,
    });
    Ok(Json(TemplateHistory { current: current.version, versions, trial, pinned_keys }))
}

async fn check(
    State(app): State<App>,
    PathArgs(name): PathArgs<String>,
    write: Write,
) -> Result<Json<CheckedTemplate>, Failure> {
    let draft = Draft::read(&app, &name, &write.body).await?;
    Ok(Json(CheckedTemplate { warnings: draft.warnings(), spawn_config: draft.spawn_config }))
}

async fn start_trial(
    State(app): State<App>,
    PathArgs(name): PathArgs<String>,
    write: Write,
) -> Result<Replayable<Json<TrialInfo>>, Failure> {
    let TrialRequest { spawn_config, key, .. } = write.json()?;
    key.iter().try_for_each(|key| key.check())?;
    let draft = Draft::read(&app, &name, spawn_config.to_string().as_bytes()).await?;
    let reason = never_fits(&draft.template, &draft.drones).or_else(|| draft.lacks_code_store());
    if let Some(reason) = reason.map(str::to_owned).or_else(|| lacks_support(&draft.template, &draft.drones))
    {
        return Err(Failure::invalid("the template", format!("cannot be tried: {reason}")));
    }
    let watch_ms = watch_ms(draft.template.launch.options().live.as_ref());
    let template = Box::new(draft.template);
    let command = Command::TryTemplate { name, template, key: key.clone(), watch_ms };
    let answer = app.propose(command, write.idempotency).await?;
    let Stored { version, .. } = answer.outcome.reply()?;
    Ok(Replayable {
        body: Json(TrialInfo { version, key, backend: None, watch_ms }),
        replayed: answer.replayed,
    })
}

async fn withdraw_trial(State(app): State<App>, PathArgs(name): PathArgs<String>, write: Write) -> Updated {
    check_name("name", &name)?;
    write.no_body()?;
    // Propose even if no canary version exists, so that a retry gets the first attempt's recorded response.
    let version =
        app.read(Consistency::Linearizable).await?.view.trial(&name)?.map_or(0, |trial| trial.version);
    update(&app, Command::EndTrial { name, version, releases: false }, write).await
}

async fn unpin(State(app): State<App>, PathArgs(name): PathArgs<String>, write: Write) -> Updated {
    check_name("name", &name)?;
    let UnpinRequest { key, .. } = write.json()?;
    key.check()?;
    let view = app.read(Consistency::Linearizable).await?.view;
    view.template(&name)?.map_or(Ok(()), |current| check_files_remain(&view, &name, &current.template))?;
    update(&app, Command::UnpinKey { template: name, key }, write).await
}

/// Returns the contents of the released versions that are known to work.
fn proven_contents(versions: &[(u64, TemplateVersion)]) -> Vec<Value> {
    let proven =
        versions.iter().filter(|(_, it)| it.state == VersionState::Released && it.unproven.is_none());
    proven.map(|(_, stored)| content(&stored.template)).collect()
}

/// Returns the version to roll back to: the newest released one whose content differs from that of `current`,
/// and from that of every newer version that was rolled back.
fn previous(versions: &[(u64, TemplateVersion)], current: u64) -> Option<u64> {
    let (_, current) = versions.iter().find(|(number, _)| *number == current)?;
    let mut left = vec![content(&current.template)];
    for (number, stored) in versions {
        let content = content(&stored.template);
        match stored.state {
            VersionState::Released if !left.contains(&content) => return Some(*number),
            VersionState::Failed { backend_id: None, .. } => left.push(content),
            _ => {}
        }
    }
    None
}

async fn roll_back(
    State(app): State<App>,
    caller: Caller,
    PathArgs(name): PathArgs<String>,
    write: Write,
) -> Result<Replayable<Json<TemplateInfo>>, Failure> {
    check_name("name", &name)?;
    let RollbackRequest { to, from, cause, spare_keys, .. } = write.optional_json()?;
    let view = app.read(Consistency::Linearizable).await?.view;
    let current = view.template(&name)?.map_or(0, |record| record.version);
    let to = to.or(previous(&view.template_versions(&name)?, current));
    // Check that keys with files can run the target version. Skip this with `spare_keys`, which lets keys
    // with files stay on the newer version on which they have served.
    if !spare_keys && let Some(target) = view.template_version(&name, to.unwrap_or(0))? {
        check_files_remain(&view, &name, &target.template)?;
    }
    // Propose even if there is no target version, so that a retry gets the first attempt's recorded response.
    let from = from.unwrap_or(current);
    let cause = cause.as_deref().map(message);
    let command = if spare_keys {
        Command::RollBackSparingKeys { name: name.clone(), from, to: to.unwrap_or(0), cause }
    } else {
        Command::RollBack { name: name.clone(), from, to: to.unwrap_or(0), cause }
    };
    let answer = app.propose(command, write.idempotency).await?;
    let (version, kept_keys) = match answer.outcome.reply()? {
        Ok(Stored { version, kept_keys }) => (version, Some(kept_keys)),
        Err(Refusal::NoSuchVersion(_)) if to.is_none() => {
            return Err(Failure::not_found("the template has no released version with other content"));
        }
        Err(refusal) => return Err(refusal.into()),
    };
    // Respond with the version in the command's result, since a retry may compute a different `to`.
    let versions = app.read(Consistency::Linearizable).await?.view.template_versions(&name)?;
    let (_, TemplateVersion { template, .. }) =
        versions.iter().find(|(number, _)| *number == version).ok_or(Refusal::NoSuchVersion(version))?;
    let spawn_config = shown(&caller, template);
    let body =
        Json(TemplateInfo { name, version, kept_keys, spawn_config, old_defaults: old_defaults(template) });
    Ok(Replayable { body, replayed: answer.replayed })
}
