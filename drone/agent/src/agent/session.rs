//! Sessions with controllers: registration, the list of backends, actions, renewals and acknowledgements.

use super::spawns::Request;
use super::{Agent, Backend, Effect, Phase};
use crate::lease::{Duty, Renewal};
use holdfast_api::drone::{
    Action, ActionMessage, BackendsDigest, BackendsPage, ControllerHandshake, ListedBackend,
    MessageFromDrone, MessageToDrone, RenewKeysResponse, RenewedKey,
};
use holdfast_api::limits::BACKENDS_PER_PAGE_MAX;
use holdfast_api::{BackendStatus, TerminationKind, TerminationReason};
use tracing::{debug, warn};

/// How long after startup the drone delays sending its backend list, while backends' directories are unread.
const READ_MS_MAX: i64 = 2_000;

/// Progress in sending the backend list to the controller. Sessions are reliable, so no page is resent.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// The cursor for the next page: the last backend id of the pages acknowledged so far.
    after: Option<String>,
    page: Option<Page>,
}

#[derive(Debug)]
struct Page {
    /// The last backend on this page of the backend list.
    until: Option<String>,
    last: bool,
}

impl Agent {
    /// Returns a digest of the backend list, which lets a new session skip sending the list. Returns `None`
    /// while the drone accepts no spawns, since a matching digest makes the controller send spawns at once.
    pub fn backends_digest(&self) -> Option<BackendsDigest> {
        (self.stopping.is_none() && self.takes_actions()).then_some(self.digest)
    }

    pub(super) fn add_backend(&mut self, id: String, backend: Backend) {
        let digest = self.digest.with(&id);
        if self.backends.insert(id, backend).is_none() {
            self.digest = digest;
        }
    }

    pub(super) fn remove_backend(&mut self, id: &str) -> Option<Backend> {
        self.backends.remove(id).inspect(|_| self.digest = self.digest.without(id))
    }

    pub(super) fn connected(&mut self, session: u64, handshake: ControllerHandshake, now: i64) {
        if session <= self.newest_session {
            return;
        }
        self.session = Some(session);
        self.newest_session = session;
        self.listing = (!handshake.resumed).then(Listing::default);
        self.outbox.session_lost();
        if handshake.resumed {
            self.activity.resumed(now);
        } else {
            self.activity.connected(now);
        }
        if self.stopping.is_some() {
            self.say_draining_at = Some(now);
        }
        self.lease = handshake.lease;
        self.max_ttl_ms = handshake.max_ttl_ms;
        self.set_greeting_timeouts(now);
        self.keeper.resend_renewals(now);
        self.cluster.session = handshake.cluster_id;
        self.compare_clusters(now);
    }

    pub(super) fn lost(&mut self) {
        self.session = None;
        self.listing = None;
        self.outbox.session_lost();
    }

    /// Compares the controller's cluster id with the stored one, and switches clusters if they differ.
    fn compare_clusters(&mut self, now: i64) {
        if self.cluster.keeping.is_some() {
            // A cluster id is being written to disk. The ids are compared again once that write is durable.
            return;
        }
        match (self.cluster.session.clone(), &self.cluster.known) {
            (Some(id), Some(known)) if id != *known => {
                warn!("this is cluster {id}, not {known}: ending the old cluster's backends first");
                // Wait for the old cluster's backends to end, but only until their keys have expired.
                let own = self.backends.iter().filter_map(|(_, backend)| backend.lease);
                let longest =
                    self.lease.and_then(|formed| own.chain([formed]).max_by_key(|lease| lease.expiry_ms));
                let (kill_ms, expiry_ms) = Self::kill_and_expiry_ms(longest);
                let expired_at = now.saturating_add_unsigned(expiry_ms).saturating_add_unsigned(kill_ms);
                let until = self.cluster.moving_to.take().map_or(expired_at, |(_, until)| until);
                self.cluster.moving_to = Some((id, until));
                // Kill the old cluster's backends, which the new cluster does not know.
                self.end_all(TerminationKind::Hard, TerminationReason::Lost, now, now);
                self.finish_move(now);
            }
            (Some(id), None) => self.keep_cluster_id(id),
            // The controller's cluster id is the stored one, so cancel any move. Kills already begun go on.
            (Some(_), Some(_)) => self.cluster.moving_to = None,
            (None, _) => {}
        }
    }

    fn keep_cluster_id(&mut self, id: String) {
        self.cluster.keeping = Some(id.clone());
        self.effects.push(Effect::KeepClusterId(id));
    }

    pub(super) fn cluster_id_kept(&mut self, durable: bool, now: i64) {
        if durable {
            self.cluster.known = self.cluster.keeping.take();
            self.compare_clusters(now);
        } else {
            warn!("cannot persist the cluster id: no backend starts until it is stored");
            self.cluster.keep_again_at = Some(now.saturating_add(super::RETRY_MS));
        }
    }

    /// Completes a move to another cluster once the old backends are gone or their keys have expired.
    pub(super) fn finish_move(&mut self, now: i64) {
        let left = self.alive;
        let Some((id, _)) = self.cluster.moving_to.take_if(|(_, until)| left == 0 || now >= *until) else {
            return;
        };
        if left > 0 {
            warn!(left, "timed out waiting for the old cluster's backends to end");
        }
        let over = self.backends.iter().filter(|(_, backend)| matches!(backend.phase, Phase::Over));
        let over: Vec<String> = over.map(|(id, _)| id.clone()).collect();
        for id in over {
            self.outbox.forget(&id);
            self.forget(&id);
        }
        self.admission.tidy(now);
        self.keep_cluster_id(id);
    }

    /// Forgets a backend that has terminated, and removes its journal.
    fn forget(&mut self, id: &str) {
        self.admission.finished(id);
        if self.remove_backend(id).is_some_and(|backend| backend.on_disk) {
            self.effects.push(Effect::Forget { backend: id.to_owned() });
        }
    }

    /// Returns false during a cluster change or while the outbox is full. Controllers resend ignored actions.
    pub(super) fn takes_actions(&self) -> bool {
        self.cluster.moving_to.is_none() && self.cluster.keeping.is_none() && !self.outbox.is_full()
    }

    pub(super) fn message(&mut self, message: MessageToDrone, now: i64) {
        match message {
            MessageToDrone::Action(_) if !self.takes_actions() => {}
            MessageToDrone::Action(action) => self.action(action, now),
            MessageToDrone::AckEvent { event_id } => {
                if let Some(event) = self.outbox.acknowledged(event_id)
                    && event.state.status() == BackendStatus::Terminated
                {
                    // The backend's termination is acknowledged, so drop its earlier reports.
                    self.outbox.forget(&event.backend_id);
                    self.forget(&event.backend_id);
                }
            }
            MessageToDrone::RenewKeysResponse(response) => self.renewed(response, now),
            // This answers `RenewKey`, which only Plane's drones send.
            MessageToDrone::RenewKeyResponse(_) => {}
            MessageToDrone::AckDraining {} => self.say_draining_at = None,
            MessageToDrone::AckActivity { activity_id, again } => {
                self.activity.acknowledged(activity_id, &again, now);
            }
            MessageToDrone::AckBackends {} => self.page_acknowledged(),
            // The drone's event loop and its session handle these messages outside the agent.
            MessageToDrone::ReadLogs(_)
            | MessageToDrone::RoutedPorts(_)
            | MessageToDrone::FilesReply(_)
            | MessageToDrone::FilesJob(_)
            | MessageToDrone::CodeJob(_)
            | MessageToDrone::AlarmReply(_)
            | MessageToDrone::ClusterAddresses(_)
            | MessageToDrone::ProbeControllers { .. }
            | MessageToDrone::OpenTestPort { .. }
            | MessageToDrone::Exec(_) => {}
        }
    }

    fn action(&mut self, message: ActionMessage, now: i64) {
        let ActionMessage { action_id, backend_id, action, idle_as_of, scheduled_token, .. } = message;
        match action {
            Action::Spawn { executable, key, static_token, incarnation } => {
                let request = Request { executable, key, static_token, incarnation };
                self.spawn(action_id, &backend_id, request, now);
            }
            Action::Terminate { .. }
                if idle_as_of
                    .is_some_and(|notice| self.activity.was_used_since(&backend_id, notice, now)) =>
            {
                debug!(backend = backend_id, "idle termination skipped: the backend was used since");
                self.acknowledge(action_id);
            }
            Action::Terminate { kind, reason } => {
                if let Some(token) = scheduled_token {
                    self.end_unseen(&backend_id, token, reason, now);
                }
                self.terminate(action_id, &backend_id, kind, reason, now);
            }
        }
    }

    fn renewed(&mut self, response: RenewKeysResponse, now: i64) {
        for RenewedKey { backend: id, deadlines, refused } in response.keys {
            self.confirmed(&id);
            if let Some(deadlines) = deadlines {
                match self.keeper.renewed(&id, deadlines, now) {
                    Renewal::Extended => {
                        let (kill_ms, expiry_ms) = Self::kill_and_expiry_ms(self.lease_of(&id));
                        let backend = self.backends.get_mut(&id);
                        if let Some(desired) = backend.and_then(|backend| backend.desired.as_mut()) {
                            desired.deadlines = deadlines;
                            desired.kill_ms = kill_ms;
                            desired.expiry_ms = expiry_ms;
                            let desired = *desired;
                            self.set_desired(&id, desired);
                        }
                    }
                    Renewal::Malformed => warn!(backend = id, "ignoring a renewal with invalid deadlines"),
                    other => debug!(backend = id, ?other, "ignoring a late or stale renewal"),
                }
            } else if let Some(refusal) = refused {
                warn!(backend = id, ?refusal, "key renewal refused");
                if let Some(Duty::HardTerminate { backend, reason }) = self.keeper.refused(&id, refusal) {
                    let end = super::End { kind: TerminationKind::Hard, reason, kill_at: now };
                    self.end(&backend, end, now);
                }
            }
        }
    }

    /// Sends the next page of the backend list, once the previous one is acknowledged. Waits up to
    /// [`READ_MS_MAX`] for directories to be read, and for any move to another cluster to complete.
    pub(super) fn list(&mut self, now: i64) {
        let ready = self.unread == 0 || now >= self.started_at.saturating_add(READ_MS_MAX);
        if !ready || self.cluster.moving_to.is_some() || self.cluster.keeping.is_some() {
            return;
        }
        let Some(listing) = self.listing.as_mut().filter(|listing| listing.page.is_none()) else { return };
        let mut rest = self.backends.after(listing.after.as_deref());
        let backends: Vec<ListedBackend> = rest
            .by_ref()
            .take(BACKENDS_PER_PAGE_MAX)
            .map(|(id, backend)| ListedBackend {
                backend: id.clone(),
                token: backend.token,
                state: backend.latest.clone(),
            })
            .collect();
        let last = rest.next().is_none();
        drop(rest);
        let until = backends.last().map(|listed| listed.backend.clone());
        listing.page = Some(Page { until, last });
        self.send(MessageFromDrone::Backends(BackendsPage { backends, last }));
    }

    fn page_acknowledged(&mut self) {
        let Some(listing) = &mut self.listing else { return };
        match listing.page.take() {
            Some(page) if page.last => self.listing = None,
            Some(page) => listing.after = page.until,
            None => {}
        }
    }

    /// Returns when [`Agent::list`] next has a page to send.
    pub(super) fn listing_wake(&self) -> Option<i64> {
        let is_due = self.listing.as_ref().is_some_and(|listing| listing.page.is_none())
            && self.cluster.moving_to.is_none()
            && self.cluster.keeping.is_none();
        is_due.then_some(self.started_at.saturating_add(READ_MS_MAX))
    }
}
