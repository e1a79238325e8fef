//! Serves a drone's queries about alarms concurrently. A drone can query only for its own backends.

use super::drone::Drone;
use crate::app::{APPLY_DEADLINE, App, Consistency};
use crate::error::Failure;
use crate::starts::alarms::{describe, resolve};
use crate::wakeups::Topic;
use crate::websocket::End;
use futures::FutureExt;
use futures::future::{AbortHandle, abortable};
use holdfast_api::alarms::{AlarmAction, AlarmFailure, AlarmQuery, AlarmReply, AlarmTime, QUERIES_MAX};
use holdfast_api::drone::MessageToDrone;
use holdfast_api::files_socket::Numbered;
use holdfast_api::limits::BACKENDS_LISTED_MAX;
use holdfast_api::{ApiErrorKind, KeyConfig};
use holdfast_raft_store::{Answer, ReadPoint};
use holdfast_state::alarms::{AlarmCommand, AlarmReads, AlarmRecord};
use holdfast_state::entry::{Changed, Refusal};
use holdfast_state::log::Command;
use holdfast_types::{DroneId, FencingToken};
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

/// Maximum pending `Wait` queries per session: two per backend, as a new one briefly overlaps the old one.
const WAITS_MAX: usize = 2 * BACKENDS_LISTED_MAX;
/// How long an alarm change may wait for one of the permits that limit the changes of all drones.
const TURN_DEADLINE: Duration = Duration::from_secs(2);

pub struct Replied {
    /// The backend that asked, if the query was a wait for its alarm.
    waiter: Option<String>,
    reply: Numbered<AlarmReply>,
}

#[derive(Debug, Default)]
pub struct Alarms {
    queued: VecDeque<Numbered<AlarmQuery>>,
    /// Number of reads and changes that are queued or in flight.
    open: usize,
    /// The pending waits for an alarm, by backend.
    waits: HashMap<String, AbortHandle>,
}

fn is_wait(query: &AlarmQuery) -> bool {
    matches!(query.action, AlarmAction::Wait {})
}

impl Alarms {
    pub fn push(&mut self, query: Numbered<AlarmQuery>, drone: &mut Drone) -> Result<(), End> {
        let is_wait = is_wait(&query.body);
        let has_room =
            if is_wait { self.queued.len() + self.waits.len() < WAITS_MAX } else { self.open < QUERIES_MAX };
        if has_room {
            self.open += usize::from(!is_wait);
            self.queued.push_back(query);
        } else if !drone.outbox.is_busy() {
            let body = Err(AlarmFailure::Failed("the drone has too many open queries".to_owned()));
            drone.send(&MessageToDrone::AlarmReply(Numbered { id: query.id, body }))?;
        }
        Ok(())
    }

    /// Starts the next query, unless the outbox is busy. Resolves to `None` if the query waits for an alarm
    /// and a newer wait of the same backend replaces it.
    pub fn next(&mut self, drone: &Drone) -> Option<impl Future<Output = Option<Replied>> + Send + use<>> {
        let Numbered { id, body } = self.queued.pop_front_if(|_| !drone.outbox.is_busy())?;
        let waiter = is_wait(&body).then(|| body.backend.clone());
        let AlarmQuery { backend, token, action } = body;
        let holder =
            Claimant { app: drone.app.clone(), drone_id: drone.id, backend, token: FencingToken(token) };
        let (reply, handle) = abortable(holder.reply(action));
        if let Some(earlier) = waiter.clone().and_then(|backend| self.waits.insert(backend, handle)) {
            earlier.abort();
        }
        Some(reply.map(move |body| body.ok().map(|body| Replied { waiter, reply: Numbered { id, body } })))
    }

    pub fn finish(&mut self, replied: Option<Replied>, drone: &mut Drone) -> Result<(), End> {
        let Some(Replied { waiter, reply }) = replied else { return Ok(()) };
        match waiter {
            Some(backend) => drop(self.waits.remove(&backend)),
            None => self.open -= 1,
        }
        drone.send(&MessageToDrone::AlarmReply(reply))
    }
}

fn failed(error: impl Into<Failure>) -> AlarmFailure {
    match error.into() {
        Failure { kind: ApiErrorKind::InvalidRequest | ApiErrorKind::ChangeUnsafe, message, .. } => {
            AlarmFailure::Refused(message)
        }
        Failure { message, .. } => AlarmFailure::Failed(message),
    }
}

/// A backend that claims to hold its key.
struct Claimant {
    app: App,
    drone_id: DroneId,
    backend: String,
    token: FencingToken,
}

impl Claimant {
    async fn reply(self, action: AlarmAction) -> AlarmReply {
        match action {
            AlarmAction::Read {} => self.read().await,
            AlarmAction::Wait {} => self.wait().await,
            // Box the future, so that it does not bloat each of thousands of waits.
            AlarmAction::Change { sequence, time } => Box::pin(self.change(sequence, time)).await,
        }
    }

    /// Checks that the backend holds its key. Returns the key, and any alarm for the backend's template.
    fn stored_at(
        &self,
        ReadPoint { view, now_ms, .. }: &ReadPoint,
    ) -> Result<(KeyConfig, Option<AlarmRecord>), AlarmFailure> {
        let holder = view.holding_backend(self.drone_id, &self.backend, self.token, *now_ms);
        let holder = holder.map_err(failed)?.ok_or(AlarmFailure::NotHolder)?;
        let alarm = view.alarm(holder.key.as_name()).map_err(failed)?;
        let alarm = alarm.filter(|alarm| holder.template_name() == Some(&alarm.template));
        Ok((holder.key, alarm))
    }

    async fn stored_now(&self) -> Result<(KeyConfig, Option<AlarmRecord>), AlarmFailure> {
        let point = self.app.read(Consistency::Linearizable).await.map_err(failed)?;
        self.stored_at(&point)
    }

    /// Returns `alarm` to a backend that reads or awaits it, and records the read: a backend may change only
    /// alarms that it has seen. Never call this for a change, whose retry could then end an unseen alarm.
    async fn reveal(&self, key: KeyConfig, alarm: Option<AlarmRecord>) -> AlarmReply {
        let unread = alarm.as_ref().filter(|alarm| alarm.is_unread_by(self.token));
        if let Some(index) = unread.and_then(|alarm| alarm.unread_since) {
            let KeyConfig { namespace, name, .. } = key;
            Box::pin(self.propose(AlarmCommand::MarkRead { namespace, name, index })).await?;
        }
        Ok(alarm.map(describe))
    }

    async fn read(&self) -> AlarmReply {
        let (key, alarm) = self.stored_now().await?;
        self.reveal(key, alarm).await
    }

    async fn propose(&self, command: AlarmCommand) -> Result<Answer, AlarmFailure> {
        let Ok(_turn) = tokio::time::timeout(TURN_DEADLINE, self.app.alarm_changes.acquire()).await else {
            return Err(AlarmFailure::Failed("too many alarms are being changed at once".to_owned()));
        };
        self.app.propose(Command::Alarm(command), None).await.map_err(failed)
    }

    async fn wait(&self) -> AlarmReply {
        let mut changes = self.app.wakeups.subscribe(Topic::Backend(self.backend.clone()));
        loop {
            let mut stored = self.stored_at(&self.app.store.local());
            if stored == Err(AlarmFailure::NotHolder) {
                // Confirm by a linearizable read, since this replica may just lack the last renewal.
                stored = self.stored_now().await;
            }
            let (key, alarm) = stored?;
            if alarm.as_ref().is_some_and(|alarm| alarm.rung_index.is_some()) {
                return self.reveal(key, alarm).await;
            }
            changes.changed().await;
        }
    }

    async fn change(&self, sequence: u64, time: Option<AlarmTime>) -> AlarmReply {
        let point = self.app.read(Consistency::Linearizable).await.map_err(failed)?;
        let at_ms = time.map(|time| resolve(&self.app, &time, &point)).transpose().map_err(failed)?;
        let (drone_id, backend_id, token) = (self.drone_id, self.backend.clone(), self.token);
        let answer =
            self.propose(AlarmCommand::ByHolder { drone_id, backend_id, token, sequence, at_ms }).await?;
        match answer.outcome.reply().map_err(failed)? {
            Ok(Changed(_)) => {}
            Err(Refusal::NotHolder) => return Err(AlarmFailure::NotHolder),
            Err(refusal) => return Err(AlarmFailure::Refused(refusal.to_string())),
        }
        // Wait for the entry to be applied, so that the backend's next wait cannot see the old alarm.
        self.app.store.wait_applied(answer.index, APPLY_DEADLINE).await.map_err(failed)?;
        let stored = self.stored_at(&self.app.store.local());
        stored.map(|(_, alarm)| alarm.map(describe)).map_err(|failure| match failure {
            // Do not return `NotHolder`, which promises that nothing was changed.
            AlarmFailure::NotHolder => AlarmFailure::Failed(format!("{failure}, but the change was made")),
            other => other,
        })
    }
}
