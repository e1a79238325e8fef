//! Forwards a backend's alarm requests to the controller, retrying through changes of controller.

use crate::channels::query_link::QueryLink;
use holdfast_api::alarms::{
    AlarmAction, AlarmFailure, AlarmInfo, AlarmQuery, AlarmReply, AlarmTime, QUERIES_MAX,
};
use holdfast_api::backoff::Backoff;
use holdfast_api::boot_clock::since_boot;
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::files_socket::Numbered;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};

const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
const PAUSES: Backoff = Backoff::from_ms(50, 1_000);

/// Carries the alarm queries of all backends to the controller.
pub type AlarmLink = QueryLink<AlarmReply>;

impl Default for AlarmLink {
    fn default() -> Self {
        Self::new(QUERIES_MAX)
    }
}

pub(super) struct BackendAlarm {
    link: Arc<AlarmLink>,
    backend: String,
    token: u64,
    /// Limits the backend to one alarm query at a time, to keep their order and be fair to other backends.
    permit: Arc<Semaphore>,
    last_sequence: parking_lot::Mutex<u64>,
    /// The last read that found the alarm due, and when it began. Concurrent [`Self::wait`] calls share it.
    waiting: Mutex<Option<(Instant, AlarmInfo)>>,
}

impl BackendAlarm {
    pub(super) fn new(link: Arc<AlarmLink>, backend: &str, token: u64) -> Self {
        Self {
            link,
            backend: backend.to_owned(),
            token,
            permit: Arc::new(Semaphore::new(1)),
            last_sequence: parking_lot::Mutex::new(0),
            waiting: Mutex::new(None),
        }
    }

    pub(super) async fn read(&self) -> AlarmReply {
        self.repeat(AlarmAction::Read {}).await
    }

    /// Sets the alarm, or deletes it if `time` is `None`.
    pub(super) async fn change(&self, time: Option<AlarmTime>) -> AlarmReply {
        self.repeat(AlarmAction::Change { sequence: self.next_sequence(), time }).await
    }

    /// Waits until a read of the key's alarm, begun after this call, finds the alarm due.
    pub(super) async fn wait(&self) -> AlarmReply {
        let called_at = Instant::now();
        let mut last_due = self.waiting.lock().await;
        if let Some((_, alarm)) = last_due.as_ref().filter(|(read_at, _)| *read_at > called_at) {
            return Ok(Some(alarm.clone()));
        }
        let mut pauses = PAUSES;
        loop {
            let mut reply = self.ask(&AlarmAction::Wait {}).await;
            let read_at = Instant::now();
            if reply.is_ok() {
                reply = self.read().await;
            }
            match reply {
                Ok(Some(alarm)) if alarm.due => {
                    *last_due = Some((read_at, alarm.clone()));
                    return Ok(Some(alarm));
                }
                Ok(_) | Err(AlarmFailure::Failed(_)) => {}
                Err(failure) => return Err(failure),
            }
            sleep(pauses.next_pause()).await;
        }
    }

    /// Returns the next sequence number. It is based on the boot clock, so it grows across drone restarts.
    fn next_sequence(&self) -> u64 {
        let mut last = self.last_sequence.lock();
        *last = (since_boot().as_micros() as u64).max(*last + 1);
        *last
    }

    async fn repeat(&self, action: AlarmAction) -> AlarmReply {
        let (deadline, mut pauses) = (Instant::now() + RETRY_TIMEOUT, PAUSES);
        let mut cause = "no controller has replied".to_owned();
        while Instant::now() < deadline {
            match timeout_at(deadline, self.ask(&action)).await {
                Ok(Err(AlarmFailure::Failed(why))) => cause = why,
                Ok(reply) => return reply,
                Err(_) => break,
            }
            sleep(pauses.next_pause()).await;
        }
        Err(AlarmFailure::Failed(format!("the outcome is unknown after {RETRY_TIMEOUT:?}: {cause}")))
    }

    /// Sends the query once. Fails if the session ends before the reply.
    async fn ask(&self, action: &AlarmAction) -> AlarmReply {
        let body = AlarmQuery { backend: self.backend.clone(), token: self.token, action: action.clone() };
        let message = move |id: u64| MessageFromDrone::AlarmQuery(Numbered { id, body });
        let reply = if matches!(action, AlarmAction::Wait {}) {
            self.link.long_poll(message).await
        } else {
            let permit = Arc::clone(&self.permit).acquire_owned().await.ok();
            self.link.query(message, permit).await
        };
        reply.unwrap_or_else(|| Err(AlarmFailure::Failed("the session has ended".to_owned())))
    }
}
