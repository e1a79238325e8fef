//! Restarts a backend's idle timer on connect, so that its URL still works when a browser opens it.

use super::{Plan, held};
use crate::app::App;
use crate::error::Failure;
use holdfast_state::backends::BackendRecord;
use holdfast_state::entry::Idempotency;
use std::time::Duration;

/// Maximum resets of a backend's idle timer per idle timeout. Bounds the Raft entries for a popular key.
const RESTARTS_PER_LIMIT: u64 = 10;
/// Timeout for committing a reset of a backend's idle timer, since writes can stall while reads still work.
const RESTART_WAIT_MAX: Duration = Duration::from_secs(2);

/// Restarts a backend's idle timer. The caller must then reread the key, since the backend may have begun to
/// terminate first. If it has not, at least nine tenths of its idle timeout remain.
pub(super) async fn restart(app: &App, plan: &Plan, backend_id: String) -> Result<(), Failure> {
    plan.check_may_wait()?;
    let _ = Box::pin(tokio::time::timeout(RESTART_WAIT_MAX, app.proposals.keep_alive_now(backend_id))).await;
    Ok(())
}

/// Resets the backend's idle timer before a connect with an `Idempotency-Key` is proposed. Does nothing
/// unless this replica's possibly stale state shows that a reset is due.
pub(super) async fn restart_before_proposal(
    app: &App,
    plan: &Plan,
    idempotency: &Idempotency,
) -> Result<(), Failure> {
    let local = app.store.local();
    // Ignore lookup errors, since the connect's proposal that follows will report them.
    let Ok(Some(found)) = held::find(plan, &local) else { return Ok(()) };
    if is_due(plan, &found.backend, local.now_ms)
        && plan
            .recorded(&local, idempotency)?
            .is_none_or(|earlier| earlier.body_digest == idempotency.body_digest)
    {
        restart(app, plan, found.backend_id).await?;
    }
    Ok(())
}

/// Returns true if this connect must reset the backend's idle timer. A connect that will be refused, because
/// it sets options that the backend's static token cannot carry, never resets the timer.
pub(super) fn is_due(plan: &Plan, backend: &BackendRecord, now_ms: u64) -> bool {
    let Some(limit_seconds) = backend.limits.max_idle_seconds.filter(|limit| *limit > 0) else {
        return false;
    };
    let Some(ready_at_ms) = backend.ready_at_ms() else { return false };
    let restarted_at_ms = backend.activity.as_ref().and_then(|activity| activity.kept_alive_at_ms);
    let passed_ms = now_ms.saturating_sub(restarted_at_ms.unwrap_or(0).max(ready_at_ms));
    passed_ms > u64::from(limit_seconds) * 1000 / RESTARTS_PER_LIMIT
        && !backend.is_ending()
        && (backend.access.static_token.is_none() || plan.visitor.check_static().is_ok())
}
