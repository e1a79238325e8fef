//! A connect counts as use of the backend that it finds, so that its URL still works when a browser opens it.

use super::Plan;
use crate::app::App;
use crate::error::Failure;
use holdfast_keys::KeyReads;
use holdfast_state::backends::{BackendReads, BackendRecord};
use holdfast_state::entry::Idempotency;
use std::time::Duration;

/// Restarting the idle timer only this often per idle limit bounds the log entries for a popular key.
const RESTARTS_PER_LIMIT: u64 = 10;
/// Longest that a connect is delayed by it. Reads can work while writes do not.
const RESTART_WAIT_MAX: Duration = Duration::from_secs(2);

/// Restarts the idle time of the key's backend, unless the connect will be refused. Returns whether it has tried. Call it before the
/// key is read: the backend is then either ending, which the read shows, or has nine tenths of its limit left.
pub(super) async fn restart(
    app: &App,
    plan: &Plan,
    idempotency: Option<&Idempotency>,
) -> Result<bool, Failure> {
    let id = {
        let local = app.store.local();
        let key = &plan.key;
        let held = local.view.key(&key.namespace, &key.name)?.filter(|held| held.tag == key.tag);
        let Some(id) = held.as_ref().and_then(|held| held.backend_id()) else { return Ok(false) };
        if !local
            .view
            .backend(id)?
            .is_some_and(|backend| is_due(&backend, local.now_ms) && fits(plan, &backend))
        {
            return Ok(false);
        }
        if let Some(own) = idempotency
            && plan.recorded(&local, own)?.is_some_and(|earlier| earlier.body_digest != own.body_digest)
        {
            return Ok(false);
        }
        id.to_owned()
    };
    let _ = tokio::time::timeout(RESTART_WAIT_MAX, app.proposals.keep_alive_now(id)).await;
    Ok(true)
}

/// Whether the connect would get a token for this backend.
fn fits(plan: &Plan, backend: &BackendRecord) -> bool {
    plan.template.as_ref().is_none_or(|template| backend.template_name() == Some(template.name.as_str()))
        && (backend.access.static_token.is_none() || plan.visitor.check_static().is_ok())
}

fn is_due(backend: &BackendRecord, now_ms: u64) -> bool {
    let Some(limit_seconds) = backend.limits.max_idle_seconds.filter(|limit| *limit > 0) else {
        return false;
    };
    // The idle time begins when the backend is ready.
    let Some(ready_at_ms) = backend.ready_at_ms() else { return false };
    let restarted_at_ms = backend.activity.as_ref().and_then(|activity| activity.kept_alive_at_ms);
    let passed_ms = now_ms.saturating_sub(restarted_at_ms.unwrap_or(0).max(ready_at_ms));
    !backend.is_ending() && passed_ms > u64::from(limit_seconds) * 1000 / RESTARTS_PER_LIMIT
}
