//! A drone without any policy of its own.

use super::frames::{Frames, SimError, read, write};
use super::identity::{Disk, Identity, LocalClock, pages};
use holdfast_api::BackendState;
use holdfast_api::drone::{
    AcquiredKey, Action, ActionMessage, BackendEvent, ControllerHandshake, Heartbeat, MessageFromDrone,
    MessageToDrone, RenewItem, RenewKeyRequest, RenewKeyResponse, RenewKeysRequest, RenewKeysResponse,
};
use std::collections::VecDeque;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout_at;

/// Messages that wait in either direction. A test that lets more pile up gets its session closed.
const QUEUE_MAX: usize = 16_384;
/// How long a controller may take to answer a handshake; it gives a registration three seconds itself.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause before the next controller is tried.
pub(super) const RECONNECT_PAUSE: Duration = Duration::from_millis(50);

/// A spawn as a test looks at it.
#[derive(Debug, Clone)]
pub struct SpawnSeen {
    /// The action to acknowledge.
    pub action_id: String,
    /// The backend.
    pub backend_id: String,
    /// The key with deadlines in this drone's time.
    pub key: AcquiredKey,
}

impl SpawnSeen {
    fn from_action(message: &ActionMessage) -> Option<Self> {
        match &message.action {
            Action::Spawn { key, .. } => Some(Self {
                action_id: message.action_id.clone(),
                backend_id: message.backend_id.clone(),
                key: key.clone(),
            }),
            Action::Terminate { .. } => None,
        }
    }
}

enum Incoming {
    Message(Box<MessageToDrone>),
    End(SimError),
}

/// A drone that says only what a test tells it to. Dropping it breaks the connection without a word, as a crash does.
pub struct SimDrone {
    /// What the controller answered to the handshake.
    pub handshake: ControllerHandshake,
    out: mpsc::Sender<String>,
    incoming: mpsc::Receiver<Incoming>,
    /// Came while something else was waited for.
    stash: VecDeque<MessageToDrone>,
    next_event_id: i64,
    pump: JoinHandle<()>,
    heartbeats: Option<JoinHandle<()>>,
    disk: Disk,
}

impl Drop for SimDrone {
    fn drop(&mut self) {
        self.stop_heartbeats();
        self.pump.abort();
    }
}

/// Moves frames between the socket and the queues; answers pings by reading.
async fn pump(mut frames: Frames, mut out: mpsc::Receiver<String>, incoming: mpsc::Sender<Incoming>) {
    let end = loop {
        tokio::select! {
            text = out.recv() => {
                let Some(text) = text else { return };
                if let Err(end) = frames.send(text).await {
                    break end;
                }
            }
            text = frames.text() => {
                let message = match text.and_then(|text| read(&text)) {
                    Ok(message) => message,
                    Err(end) => break end,
                };
                if incoming.try_send(Incoming::Message(Box::new(message))).is_err() {
                    break SimError::Closed { code: None, reason: "the test does not read".into() };
                }
            }
        }
    };
    // The test may have dropped the drone.
    let _ = incoming.send(Incoming::End(end)).await;
}

impl SimDrone {
    /// Opens the socket of one controller, exchanges handshakes, and lists what is on the disk.
    pub async fn connect(controller_url: &str, identity: &Identity) -> Result<Self, SimError> {
        let (frames, handshake) = Frames::register(controller_url, identity, None, HANDSHAKE_TIMEOUT).await?;
        let (out, out_queue) = mpsc::channel(QUEUE_MAX);
        let (incoming_queue, incoming) = mpsc::channel(QUEUE_MAX);
        let pump = tokio::spawn(pump(frames, out_queue, incoming_queue));
        let mut drone = Self {
            handshake,
            out,
            incoming,
            stash: VecDeque::new(),
            next_event_id: 1,
            pump,
            heartbeats: None,
            disk: identity.disk.clone(),
        };
        if identity.incarnation.is_some() {
            drone.list().await?;
        }
        Ok(drone)
    }

    /// Lists what is on the disk, and waits until the list has taken effect.
    async fn list(&mut self) -> Result<(), SimError> {
        let listed = self.disk.backends().values().cloned().collect();
        for page in pages(listed) {
            self.send(&MessageFromDrone::Backends(page)).await?;
            self.pick("acknowledgement of a list", HANDSHAKE_TIMEOUT, |message| {
                matches!(message, MessageToDrone::AckBackends {}).then_some(())
            })
            .await?;
        }
        Ok(())
    }

    /// As [`Self::connect`], trying each controller in turn until one lets it in or `within` has passed. A name that is
    /// taken (an older session that has not been given up yet) is tried again too.
    pub async fn connect_any(
        urls: &[String],
        identity: &Identity,
        within: Duration,
    ) -> Result<Self, SimError> {
        let end = Instant::now() + within;
        let mut at = 0;
        loop {
            let url = urls.get(at % urls.len().max(1)).ok_or(SimError::Timeout("controller"))?;
            match Self::connect(url, identity).await {
                Ok(drone) => return Ok(drone),
                Err(error) if Instant::now() >= end => return Err(error),
                Err(_) => tokio::time::sleep(RECONNECT_PAUSE).await,
            }
            at += 1;
        }
    }

    /// Sends any message.
    pub async fn send(&self, message: &MessageFromDrone) -> Result<(), SimError> {
        self.disk.sent(message);
        let closed = |_| SimError::Closed { code: None, reason: "the session is over".into() };
        self.out.send(write(message)).await.map_err(closed)
    }

    /// Sends heartbeats by itself until [`Self::stop_heartbeats`] or the end of the session.
    pub fn start_heartbeats(&mut self, clock: LocalClock, every: Duration) {
        self.stop_heartbeats();
        let out = self.out.clone();
        self.heartbeats = Some(tokio::spawn(async move {
            let mut tick = tokio::time::interval(every);
            loop {
                tick.tick().await;
                let heartbeat = MessageFromDrone::Heartbeat(Heartbeat { local_time: clock.now_ms() });
                if out.send(write(&heartbeat)).await.is_err() {
                    return;
                }
            }
        }));
    }

    /// See [`Self::start_heartbeats`].
    pub fn stop_heartbeats(&mut self) {
        if let Some(task) = self.heartbeats.take() {
            task.abort();
        }
    }

    /// The next message, whatever it is.
    pub async fn recv(&mut self, within: Duration) -> Result<MessageToDrone, SimError> {
        match self.stash.pop_front() {
            Some(message) => Ok(message),
            None => self.receive("message", tokio::time::Instant::now() + within).await,
        }
    }

    async fn receive(
        &mut self,
        what: &'static str,
        end: tokio::time::Instant,
    ) -> Result<MessageToDrone, SimError> {
        match timeout_at(end, self.incoming.recv()).await.map_err(|_| SimError::Timeout(what))? {
            Some(Incoming::Message(message)) => {
                self.disk.received(&message);
                Ok(*message)
            }
            Some(Incoming::End(end)) => Err(end),
            None => Err(SimError::Closed { code: None, reason: "the session is over".into() }),
        }
    }

    /// The next message in which `look` finds something. Others are kept, in order, for later calls.
    async fn pick<T>(
        &mut self,
        what: &'static str,
        within: Duration,
        look: impl Fn(&MessageToDrone) -> Option<T>,
    ) -> Result<T, SimError> {
        let kept = self.stash.iter().enumerate().find_map(|(at, message)| Some((at, look(message)?)));
        if let Some((at, found)) = kept {
            self.stash.remove(at);
            return Ok(found);
        }
        let end = tokio::time::Instant::now() + within;
        loop {
            let message = self.receive(what, end).await?;
            match look(&message) {
                Some(found) => return Ok(found),
                None => self.stash.push_back(message),
            }
        }
    }

    /// The next action. An action that is not acknowledged comes again every two seconds.
    pub async fn next_action(&mut self, within: Duration) -> Result<ActionMessage, SimError> {
        self.pick("action", within, |message| match message {
            MessageToDrone::Action(action) => Some(action.clone()),
            _ => None,
        })
        .await
    }

    /// The next spawn; other actions are kept.
    pub async fn next_spawn(&mut self, within: Duration) -> Result<SpawnSeen, SimError> {
        self.pick("spawn", within, |message| match message {
            MessageToDrone::Action(action) => SpawnSeen::from_action(action),
            _ => None,
        })
        .await
    }

    /// Acknowledges an action. Nothing answers it.
    pub async fn ack(&self, action_id: &str) -> Result<(), SimError> {
        self.send(&MessageFromDrone::AckAction { action_id: action_id.to_owned() }).await
    }

    /// Reports a state without waiting for its acknowledgement; the answer is the event's id.
    pub async fn report(
        &mut self,
        backend_id: &str,
        token: Option<u64>,
        state: BackendState,
    ) -> Result<i64, SimError> {
        let event_id = self.next_event_id;
        self.next_event_id += 1;
        self.send(&MessageFromDrone::BackendEvent(BackendEvent {
            event_id,
            backend_id: backend_id.to_owned(),
            state,
            timestamp: 0,
            token,
        }))
        .await?;
        Ok(event_id)
    }

    /// Waits for the acknowledgement of a report.
    pub async fn event_acked(&mut self, event_id: i64, within: Duration) -> Result<(), SimError> {
        self.pick("acknowledgement of an event", within, |message| match message {
            MessageToDrone::AckEvent { event_id: acked } if *acked == event_id => Some(()),
            _ => None,
        })
        .await
    }

    /// Reports a state and waits until it is recorded.
    pub async fn report_and_wait(
        &mut self,
        backend_id: &str,
        token: Option<u64>,
        state: BackendState,
        within: Duration,
    ) -> Result<(), SimError> {
        let event_id = self.report(backend_id, token, state).await?;
        self.event_acked(event_id, within).await
    }

    /// Renews one key in Plane's form.
    pub async fn renew_one(
        &mut self,
        backend_id: &str,
        token: Option<u64>,
        local_time_ms: i64,
        within: Duration,
    ) -> Result<RenewKeyResponse, SimError> {
        let backend = backend_id.to_owned();
        self.send(&MessageFromDrone::RenewKey(RenewKeyRequest { backend, local_time: local_time_ms, token }))
            .await?;
        self.pick("answer to a renewal", within, |message| match message {
            MessageToDrone::RenewKeyResponse(response) if response.backend == backend_id => {
                Some(response.clone())
            }
            _ => None,
        })
        .await
    }

    /// Asks for many renewals without waiting for the answer.
    pub async fn send_renewals(&self, keys: &[(String, u64)], local_time_ms: i64) -> Result<(), SimError> {
        let keys = keys
            .iter()
            .map(|(backend, token)| RenewItem { backend: backend.clone(), token: *token })
            .collect();
        self.send(&MessageFromDrone::RenewKeys(RenewKeysRequest { local_time: local_time_ms, keys })).await
    }

    /// The next answer to [`Self::send_renewals`].
    pub async fn renewals_answered(&mut self, within: Duration) -> Result<RenewKeysResponse, SimError> {
        self.pick("answer to renewals", within, |message| match message {
            MessageToDrone::RenewKeysResponse(response) => Some(response.clone()),
            _ => None,
        })
        .await
    }

    /// Renews many keys and waits for the answer.
    pub async fn renew_many(
        &mut self,
        keys: &[(String, u64)],
        local_time_ms: i64,
        within: Duration,
    ) -> Result<RenewKeysResponse, SimError> {
        self.send_renewals(keys, local_time_ms).await?;
        self.renewals_answered(within).await
    }
}
