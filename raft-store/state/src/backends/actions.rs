//! Queues and acknowledges actions, which order a drone to start or terminate a backend.
//!
//! An action is kept until the drone acknowledges it. Actions are sorted by log index and then by a number
//! within the entry, so a `Terminate` never overtakes the `Spawn` of its backend.

use super::action_record::{ActionRecord, PendingAction};
use super::limits::{DRAIN_REQUESTS_MS, REVOCATION_KEEP_MS, REVOKED_USERS_MAX};
use super::reads::BackendReads;
use super::records::{BackendRecord, Revocation};
use super::writes::{
    backend_changed, delete_action, drone_of_session, next_terminate_key, put_action, put_backend,
};
use crate::entry::{Changed, CommandResult, Context, Refusal, SPAWN_SUB, Wakeup, full, wake};
use holdfast_tables::old_levels::FORMAT_LEVEL_TENANTS;
use holdfast_tables::{StateError, Table, row_keys};
use holdfast_types::{BackendStatus, DroneId, TerminationKind, TerminationReason};

pub(crate) fn ack_actions(
    cx: &mut Context,
    drone_id: DroneId,
    session: &str,
    action_ids: &[String],
) -> Result<(), StateError> {
    if drone_of_session(cx, drone_id, session)?.is_some() {
        if action_ids.is_empty() {
            wake(cx, Wakeup::SessionClosed { drone_id });
        }
        for row_key in action_ids.iter().filter_map(|id| row_keys::split_action_id(id)) {
            delete_action(cx, drone_id, row_key)?;
        }
    }
    Ok(())
}

pub(crate) fn terminate(
    cx: &mut Context,
    backend_id: &str,
    kind: TerminationKind,
    reason: TerminationReason,
) -> CommandResult<Changed> {
    let backend =
        cx.view().backend(backend_id)?.ok_or_else(|| Refusal::NoSuchBackend(backend_id.to_owned()))?;
    Ok(Changed(request_termination(cx, backend_id, backend, kind, reason)?))
}

/// Requests a backend's termination, unless it has terminated. An earlier request that is at least as hard
/// (kill versus graceful stop) takes precedence. Returns true if it queued or scheduled a new order.
pub(crate) fn request_termination(
    cx: &mut Context,
    backend_id: &str,
    mut backend: BackendRecord,
    kind: TerminationKind,
    reason: TerminationReason,
) -> Result<bool, StateError> {
    if backend.has_ended() {
        return Ok(false);
    }
    // Cancel any pending termination for idleness. It cannot stand in for this request, because the drone
    // ignores it if the backend has had a connection since.
    cancel_idle_end(cx, &mut backend)?;
    let asked = backend.termination_asked.filter(|(asked, _)| *asked >= kind);
    let (kind, reason) = asked.unwrap_or((kind, reason));
    // Delay a soft termination so that proxies can drain. The time index `backend_ends` triggers it later.
    let may_drain =
        asked.is_none() && kind == TerminationKind::Soft && backend.state().status() == BackendStatus::Ready;
    let mut drains = false;
    let mut has_drained = false;
    if let Some(template) = &mut backend.template {
        if kind == TerminationKind::Soft && template.drains_until_ms > Some(cx.now_ms) {
            return Ok(false);
        }
        (drains, has_drained) = (may_drain && template.has_urls, template.drains_until_ms.is_some());
        template.drains_until_ms = drains.then(|| cx.now_ms.saturating_add(DRAIN_REQUESTS_MS));
    }
    let is_queued = drains || queue_terminate(cx, backend_id, &mut backend, kind, reason)?;
    if is_queued || has_drained || asked.is_none() {
        backend.termination_asked = Some((kind, reason));
        put_backend(cx, backend_id, &mut backend);
        backend_changed(cx, backend_id);
    }
    Ok(is_queued)
}

/// Cancels a backend's idle termination, and returns true if there was one. The caller writes the record.
pub(crate) fn cancel_idle_end(cx: &mut Context, backend: &mut BackendRecord) -> Result<bool, StateError> {
    if !std::mem::take(&mut backend.ends_as_idle) {
        return Ok(false);
    }
    backend.termination_asked = None;
    if let Some(row_key) = backend.terminate_action.take() {
        delete_action(cx, backend.drone.id, row_key)?;
    }
    Ok(true)
}

/// Queues a `Terminate`, replacing a softer one. Returns false if one that is at least as hard is already
/// queued. The caller writes the record.
pub(crate) fn queue_terminate(
    cx: &mut Context,
    backend_id: &str,
    backend: &mut BackendRecord,
    kind: TerminationKind,
    reason: TerminationReason,
) -> Result<bool, StateError> {
    if let Some((index, sub)) = backend.terminate_action
        && let Some(ActionRecord { action, .. }) =
            cx.view().read(Table::Actions, &row_keys::action(backend.drone.id, index, sub))?
    {
        if matches!(action, PendingAction::Terminate { kind: pending, .. } if pending >= kind) {
            return Ok(false);
        }
        delete_action(cx, backend.drone.id, (index, sub))?;
    }
    let row_key = next_terminate_key(cx);
    backend.terminate_action = Some(row_key);
    let action = PendingAction::Terminate { kind, reason };
    put_action(cx, backend.drone.id, row_key, &ActionRecord { backend_id: backend_id.to_owned(), action });
    Ok(true)
}

pub(crate) fn delete_actions_of(cx: &mut Context, backend: &BackendRecord) -> Result<(), StateError> {
    delete_action(cx, backend.drone.id, (backend.token.index(), SPAWN_SUB))?;
    backend.terminate_action.map_or(Ok(()), |row_key| delete_action(cx, backend.drone.id, row_key))
}

pub(crate) fn revoke_tokens(cx: &mut Context, backend_id: &str, user: &str) -> CommandResult<Changed> {
    let mut backend =
        cx.view().backend(backend_id)?.ok_or_else(|| Refusal::NoSuchBackend(backend_id.to_owned()))?;
    let revocations = &mut backend.access.revocations;
    let is_recent = |revocation: &Revocation| cx.now_ms.saturating_sub(revocation.at_ms) < REVOCATION_KEEP_MS;
    let keeps_old = cx.format_level >= FORMAT_LEVEL_TENANTS;
    // Replace the user's previous revocation: the user may have received tokens since then.
    revocations.retain(|revocation| revocation.user != user && (keeps_old || is_recent(revocation)));
    let oldest = usize::from(revocations.first().is_some_and(|first| first.user == Revocation::EVERY_USER));
    if revocations.len() - oldest >= REVOKED_USERS_MAX {
        if is_recent(&revocations[oldest]) {
            return Err(full("the number of revoked users of this backend"));
        }
        // Make room by extending the oldest revocation to all users, since dropping it would make its tokens
        // valid again. Other users' tokens that are this old have expired, given the default lifetime.
        revocations.drain(..oldest);
        Revocation::EVERY_USER.clone_into(&mut revocations[0].user);
    }
    let index = cx.at.index;
    let at_ms = cx.now_ms;
    revocations.push(Revocation { user: user.to_owned(), index, at_ms });
    put_backend(cx, backend_id, &mut backend);
    Ok(Changed(true))
}
