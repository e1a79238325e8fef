//! The steps of a connect that are specific to a key with files.

use super::Plan;
use crate::app::{APPLY_DEADLINE, App};
use crate::drones::shortage::Shortage;
use crate::error::Failure;
use holdfast_api::ApiErrorKind;
use holdfast_api::files::FilesConfig;
use holdfast_keys::KeyReads;
use holdfast_state::backends::BackendReads;
use holdfast_state::entry::Holder;
use holdfast_state::files::FileReads;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// How often a waiting connect checks if the drone with the key's files is lost. No log entry signals that.
const POLL: Duration = Duration::from_millis(100);

/// Waits while the key's files are briefly unavailable. Returns when a retry may succeed, or at `deadline`.
pub(super) async fn wait(app: &App, plan: &Plan, deadline: Instant) -> Result<(), Failure> {
    let _slot = app.open.waiting_connects.take()?;
    let mut changes = app.wakeups.subscribe(plan.topic());
    let mut interrupted = std::pin::pin!(app.interrupted());
    while Instant::now() < deadline {
        tokio::select! {
            () = changes.changed() => {}
            () = sleep_until(deadline.min(Instant::now() + POLL)) => {}
            failure = &mut interrupted => return Err(failure),
        }
        let drones = app.drone_list().await?;
        if app.store.local().view.key(plan.key.as_name())?.is_some()
            || !matches!(plan.place(app, &drones, None)?, Err(Shortage::Files { is_brief: true, .. }))
        {
            break;
        }
    }
    Ok(())
}

/// Returns the `files` setting of the key's backend. `is_new` is true if this request started the backend.
pub(super) async fn of_holder(
    app: &App,
    plan: &Plan,
    holder: &Holder,
    is_new: bool,
) -> Result<Option<FilesConfig>, Failure> {
    if is_new && let Some(spawn) = &plan.spawn {
        return Ok(spawn.config.files.clone());
    }
    let view = app.store.local().view;
    let mut backend = view.backend(&holder.backend_id)?;
    // This replica may not have the backend's record yet. Catch up only if the backend could have files.
    if backend.is_none() && (plan.may_have_files() || !view.files_stores()?.is_empty()) {
        let applied = app.store.wait_applied(holder.token.index(), APPLY_DEADLINE).await;
        applied.map_err(|error| Failure::new(ApiErrorKind::OutcomeUnknown, error.to_string()))?;
        backend = view.backend(&holder.backend_id)?;
    }
    Ok(backend.and_then(|backend| backend.start?.files))
}
