//! Waits for a key whose backend is terminating.

use super::Plan;
use crate::app::App;
use crate::error::Failure;
use crate::wakeups::{Subscription, Topic};
use holdfast_api::{ApiErrorKind, BackendStatus};
use holdfast_state::entry::Holder;
use tokio::time::Instant;

/// A terminating backend, and the subscriptions that signal when its key may be free.
pub(super) struct LeavingBackend {
    pub(super) id: String,
    key_changes: Subscription,
    /// Signals changes of the backend's state, since a backend presumed lost may turn out to be running.
    state_changes: Subscription,
}

impl LeavingBackend {
    pub(super) fn subscribe(app: &App, plan: &Plan, id: String) -> Self {
        Self {
            key_changes: app.wakeups.subscribe(plan.topic()),
            state_changes: app.wakeups.subscribe(Topic::Backend(id.clone())),
            id,
        }
    }

    /// Waits until the key may have been freed.
    pub(super) async fn wait(
        &mut self,
        app: &App,
        deadline: Instant,
        holder: &Holder,
    ) -> Result<(), Failure> {
        let _slot = app.open.waiting_connects.take()?;
        tokio::select! {
            () = self.key_changes.changed() => Ok(()),
            () = self.state_changes.changed() => Ok(()),
            () = tokio::time::sleep_until(deadline) => Err(still_held(holder)),
            failure = app.interrupted() => Err(failure),
        }
    }
}

fn still_held(holder: &Holder) -> Failure {
    let status = holder.state.status();
    let why = match holder.termination_asked {
        Some(_) => ", its end was asked for",
        None if status < BackendStatus::Terminating => ", its drone does not have it",
        None => "",
    };
    let id = &holder.backend_id;
    Failure::new(
        ApiErrorKind::KeyHeld,
        format!(
            "the key is still held by backend {id}, which is going away ({status}{why}); try again, or wait longer with \
             wait_ms"
        ),
    )
}
