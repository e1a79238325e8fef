//! The drone's queries about alarms, which are served side by side. It can ask only on behalf of its own backends.

use super::drone::Drone;
use crate::alarms::{APPLY_DEADLINE, describe, resolve};
use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::wakeups::Topic;
use crate::websocket::End;
use futures::FutureExt;
use futures::future::{AbortHandle, abortable};
use holdfast_api::ApiErrorKind;
use holdfast_api::alarms::{AlarmAction, AlarmFailure, AlarmQuery, AlarmReply, AlarmTime, QUERIES_MAX};
use holdfast_api::drone::MessageToDrone;
use holdfast_api::files_socket::Numbered;
use holdfast_api::limits::BACKENDS_LISTED_MAX;
use holdfast_core::codec::FORMAT_LEVEL_ALARMS;
use holdfast_core::command::{AlarmCommand, Command};
use holdfast_core::outcome::{Outcome, Refusal};
use holdfast_raft_store::ReadPoint;
use std::collections::{HashMap, VecDeque};
use std::time::Duration;

/// Most waits of one session: one for each backend, and one that is about to replace it.
const WAITS_MAX: usize = 2 * BACKENDS_LISTED_MAX;
/// How long a change may wait for its turn among those of all drones.
const TURN_DEADLINE: Duration = Duration::from_secs(2);

pub struct Replied {
    /// The backend, if the query was a wait.
    waiter: Option<String>,
    reply: Numbered<AlarmReply>,
}

#[derive(Debug, Default)]
pub struct Alarms {
    /// Queries that wait for room in the outbox.
    queued: VecDeque<Numbered<AlarmQuery>>,
    /// Reads and changes that are queued or in flight.
    open: usize,
    /// Waits in flight, by backend.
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

    /// The next query's work, if it can begin now. Its result is `None` if it is a wait that was replaced.
    pub fn next(&mut self, drone: &Drone) -> Option<impl Future<Output = Option<Replied>> + Send + use<>> {
        let Numbered { id, body } = self.queued.pop_front_if(|_| !drone.outbox.is_busy())?;
        let waiter = is_wait(&body).then(|| body.backend.clone());
        let AlarmQuery { backend, token, action } = body;
        let holder = Claimant { app: drone.app.clone(), drone_id: drone.id, backend, token };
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
    drone_id: i32,
    backend: String,
    token: u64,
}

impl Claimant {
    async fn reply(self, action: AlarmAction) -> AlarmReply {
        self.app.require_level(FORMAT_LEVEL_ALARMS).await.map_err(failed)?;
        match action {
            AlarmAction::Read {} => self.read().await,
            AlarmAction::Wait {} => self.wait().await,
            // Boxed, or each of thousands of waits would be as large.
            AlarmAction::Change { sequence, time } => Box::pin(self.change(sequence, time)).await,
        }
    }

    fn alarm_at(&self, ReadPoint { view, now_ms, .. }: &ReadPoint) -> AlarmReply {
        let holder = view.holding_backend(self.drone_id, &self.backend, self.token, *now_ms);
        let holder = holder.map_err(failed)?.ok_or(AlarmFailure::NotHolder)?;
        let alarm = view.alarm(&holder.key.namespace, &holder.key.name).map_err(failed)?;
        Ok(alarm.filter(|alarm| holder.template_name() == Some(&alarm.template)).map(describe))
    }

    async fn read(&self) -> AlarmReply {
        let point = self.app.read(Consistency::Linearizable).await.map_err(failed)?;
        self.alarm_at(&point)
    }

    async fn wait(&self) -> AlarmReply {
        let mut changes = self.app.wakeups.subscribe(Topic::Backend(self.backend.clone()));
        loop {
            let mut reply = self.alarm_at(&self.app.store.local());
            if reply == Err(AlarmFailure::NotHolder) {
                // This replica may only lack the last renewal.
                reply = self.read().await;
            }
            if let Some(due) = reply?.filter(|alarm| alarm.due) {
                return Ok(Some(due));
            }
            changes.changed().await;
        }
    }

    async fn change(&self, sequence: u64, time: Option<AlarmTime>) -> AlarmReply {
        let point = self.app.read(Consistency::Linearizable).await.map_err(failed)?;
        let at_ms = time.map(|time| resolve(&self.app, &time, &point)).transpose().map_err(failed)?;
        let (drone_id, backend_id, token) = (self.drone_id, self.backend.clone(), self.token);
        let command = Command::Alarm(AlarmCommand::ByHolder { drone_id, backend_id, token, sequence, at_ms });
        let Ok(turn) = tokio::time::timeout(TURN_DEADLINE, self.app.alarm_changes.acquire()).await else {
            return Err(AlarmFailure::Failed("too many alarms are being changed at once".to_owned()));
        };
        let answer = self.app.propose(command, None).await.map_err(failed)?;
        drop(turn);
        match answer.outcome {
            Outcome::Refused(Refusal::NotHolder) => return Err(AlarmFailure::NotHolder),
            Outcome::Refused(refusal) => return Err(AlarmFailure::Refused(refusal.to_string())),
            _ => {}
        }
        // This also keeps the backend's next wait from finding the alarm that it had before.
        self.app.store.wait_applied(answer.index, APPLY_DEADLINE).await.map_err(failed)?;
        self.alarm_at(&self.app.store.local()).map_err(|failure| match failure {
            // `NotHolder` would promise that nothing was changed.
            AlarmFailure::NotHolder => AlarmFailure::Failed(format!("{failure}, but the change was made")),
            other => other,
        })
    }
}
