//! A simulated drone that uses little CPU, because it shares the cores with the controllers: one socket, one task, and one
//! flush for the answers to all frames that have arrived.
//!
//! Like a real drone it sends a heartbeat every 1.5 s and a ping every second, acknowledges each action, renews its keys, and
//! sends its reports through the real drone's [`Outbox`]. For a spawn it reports `loading`, `starting`, `waiting` and `ready` at
//! once, because there is no process to start.

use crate::problem::{During, Problem, Result, problem};
use futures::{FutureExt, SinkExt, StreamExt};
use holdfast_agent::Outbox;
use holdfast_api::drone::{
    BackendsPage, ControllerHandshake, DroneHandshake, ListedBackend, MessageFromDrone, VersionInfo,
};
use holdfast_api::limits::BACKENDS_PER_PAGE_MAX;
use holdfast_api::{BackendState, BackendStatus, Offer, TerminationKind, TerminationReason};
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::{HashMap, VecDeque};
use std::fmt::Write;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::time::{Interval, MissedTickBehavior, interval};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::{WebSocketStream, client_async_with_config};

/// Interval of the heartbeats: a real drone's under the default lease.
const HEARTBEAT_EVERY: Duration = Duration::from_millis(1_500);
/// Interval of the pings: a real drone's.
const PING_EVERY: Duration = Duration::from_secs(1);
/// Longest time for the connection and the answer to the handshake: a real drone's.
const HANDSHAKE_MAX: Duration = Duration::from_millis(6_500);
/// A real drone leaves a controller that sends nothing for so long.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The drone's time at the start, in milliseconds.
const CLOCK_BASE_MS: i64 = 1_000_000;
/// Resolution of the drone's clock.
const CLOCK_STEP: Duration = Duration::from_millis(1);
/// Largest number of frames that one turn handles.
const FRAMES_PER_TURN: usize = 256;

/// The identity of a drone.
#[derive(Debug, Clone)]
pub struct Identity {
    /// Cluster (`HOST:PORT`).
    pub cluster: String,
    /// Name, beginning with `dr`.
    pub name: String,
    /// Pool; may be empty.
    pub pool: String,
    /// Number of the run, as text.
    pub incarnation: String,
}

/// A key that a drone holds.
#[derive(Debug, Clone, Copy)]
pub struct Held {
    /// Fencing token.
    pub token: u64,
    /// When the last granted renewal was sent, or when the spawn arrived.
    pub renewed: Instant,
}

/// The counters of a drone.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counts {
    /// Backends started.
    pub spawned: u64,
    /// Renewals granted.
    pub renewed: u64,
    /// Renewals refused.
    pub refused: u64,
    /// Backends ended by a controller.
    pub ended: u64,
    /// Keys whose renewal was answered in any way.
    pub answered: u64,
    /// Backends that the drone ended because their keys were not renewed in time.
    pub lapsed: u64,
    /// Longest time between two granted renewals of a key, or between its start and the first.
    pub longest_gap: Duration,
}

/// The parts of the controllers' messages that the drone reads.
#[derive(Deserialize)]
enum Incoming<'a> {
    #[serde(borrow)]
    Action(ActionIn<'a>),
    AckEvent {
        event_id: i64,
    },
    AckBackends {},
    #[serde(borrow)]
    RenewKeyResponse(RenewedIn<'a>),
    #[serde(borrow)]
    RenewKeysResponse(RenewedManyIn<'a>),
}

#[derive(Deserialize)]
struct ActionIn<'a> {
    action_id: &'a str,
    backend_id: &'a str,
    action: WhatIn,
}

#[derive(Deserialize)]
enum WhatIn {
    Spawn { key: KeyIn },
    Terminate(IgnoredAny),
}

#[derive(Deserialize)]
struct KeyIn {
    token: u64,
}

#[derive(Deserialize)]
struct RenewedManyIn<'a> {
    #[serde(borrow)]
    keys: Vec<RenewedIn<'a>>,
}

#[derive(Deserialize)]
struct RenewedIn<'a> {
    backend: &'a str,
    deadlines: Option<DeadlinesIn>,
}

#[derive(Deserialize)]
struct DeadlinesIn {
    renew_at: i64,
}

/// The session of a simulated drone.
pub struct Drone {
    socket: WebSocketStream<TcpStream>,
    heartbeat: Interval,
    ping: Interval,
    /// When the last frame arrived.
    heard: Instant,
    /// The lease's time until a renewal, in milliseconds.
    renew_ms: i64,
    start: Instant,
    outbox: Outbox,
    /// Tokens of the backends whose end is not acknowledged yet.
    ended: HashMap<String, u64>,
    /// The keys that it holds, by backend.
    pub held: HashMap<String, Held>,
    /// Its counters.
    pub counts: Counts,
    /// Pages of its backend list that are still to be sent.
    pages: VecDeque<Vec<ListedBackend>>,
    /// When the controller acknowledged the last page.
    pub established: Option<Instant>,
}

/// The state of a drone that outlives its session.
#[derive(Debug, Default)]
pub struct Kept {
    held: HashMap<String, Held>,
    counts: Counts,
    outbox: Outbox,
    ended: HashMap<String, u64>,
}

async fn handshake(
    addr: SocketAddr,
    identity: &Identity,
) -> Result<(WebSocketStream<TcpStream>, ControllerHandshake)> {
    let stream = TcpStream::connect(addr).await.during(addr)?;
    stream.set_nodelay(true).during("TCP_NODELAY")?;
    let query = if identity.pool.is_empty() { String::new() } else { format!("?pool={}", identity.pool) };
    let url = format!("ws://{addr}/ctrl/c/{}/drone-socket{query}", identity.cluster);
    // The library fills its read buffer with zeroes before each read, which costs much CPU with the default of 128 KiB.
    let config = WebSocketConfig::default().read_buffer_size(8 * 1024);
    let opened = client_async_with_config(url, stream, Some(config)).await;
    let (mut socket, _) = opened.during("opening a drone socket")?;
    let hello = DroneHandshake {
        version: VersionInfo::current(),
        name: identity.name.clone(),
        incarnation: Some(identity.incarnation.clone()),
        data_id: Some(format!("disk of {}", identity.name)),
        offer: Offer::default(),
    };
    let hello = serde_json::to_string(&hello).during("a handshake")?;
    socket.send(Message::Text(hello.into())).await.during("a handshake")?;
    loop {
        match socket.next().await {
            Some(Ok(Message::Text(text))) => {
                let answer = serde_json::from_str(&text).during("a handshake")?;
                return Ok((socket, answer));
            }
            Some(Ok(Message::Close(close))) => return problem(format!("a drone was closed with {close:?}")),
            Some(Ok(_)) => {}
            Some(Err(error)) => return problem(format!("a drone socket: {error}")),
            None => return problem("a drone socket ended"),
        }
    }
}

/// The state of a backend that has ended.
const TERMINATED: BackendState = BackendState::Terminated {
    last_status: BackendStatus::Ready,
    termination: None,
    reason: None,
    exit_code: Some(0),
    signal: None,
    message: None,
};

impl Drone {
    /// Opens a session. `start` is the origin of the drone's clock and the same for all its sessions. An error returns `kept`.
    pub async fn connect(
        addr: SocketAddr,
        identity: &Identity,
        start: Instant,
        kept: Kept,
    ) -> std::result::Result<Self, (Kept, Problem)> {
        let shaken = tokio::time::timeout(HANDSHAKE_MAX, handshake(addr, identity))
            .await
            .during("a drone's handshake")
            .and_then(|shaken| shaken);
        let (socket, answer) = match shaken {
            Ok(shaken) => shaken,
            Err(problem) => return Err((kept, problem)),
        };
        let renew_ms = answer.lease.unwrap_or_default().renew_ms;
        let [heartbeat, ping] = [HEARTBEAT_EVERY, PING_EVERY].map(|every| {
            let mut ticks = interval(every);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        });
        let mut drone = Self {
            socket,
            heartbeat,
            ping,
            heard: Instant::now(),
            renew_ms: i64::try_from(renew_ms).unwrap_or(i64::MAX),
            start,
            outbox: kept.outbox,
            ended: kept.ended,
            held: kept.held,
            counts: kept.counts,
            pages: VecDeque::new(),
            established: None,
        };
        drone.outbox.session_lost();
        let running = drone.held.iter().map(|(backend, held)| (backend, held.token, None));
        let ended = drone.ended.iter().map(|(backend, token)| (backend, *token, Some(TERMINATED)));
        let listed: Vec<_> = running
            .chain(ended)
            .map(|(backend, token, state)| ListedBackend {
                backend: backend.clone(),
                token: Some(token),
                state,
            })
            .collect();
        let mut pages: Vec<_> = listed.chunks(BACKENDS_PER_PAGE_MAX).map(<[_]>::to_vec).collect();
        if pages.is_empty() {
            pages.push(Vec::new());
        }
        drone.pages = pages.into();
        match drone.page().await {
            Ok(()) => Ok(drone),
            Err(problem) => Err((drone.into_kept(), problem)),
        }
    }

    /// Sends the next page of the backend list. The previous one was acknowledged.
    async fn page(&mut self) -> Result<()> {
        let Some(backends) = self.pages.pop_front() else { return Ok(()) };
        let page = MessageFromDrone::Backends(BackendsPage { backends, last: self.pages.is_empty() });
        self.feed(serde_json::to_string(&page).during("a list")?).await?;
        self.flush().await
    }

    /// Ends the session.
    pub fn into_kept(self) -> Kept {
        Kept { held: self.held, counts: self.counts, outbox: self.outbox, ended: self.ended }
    }

    fn now_ms(&self) -> i64 {
        CLOCK_BASE_MS.saturating_add(i64::try_from(self.start.elapsed().as_millis()).unwrap_or(i64::MAX))
    }

    /// Returns whether a report has no acknowledgement yet.
    pub fn has_reports_open(&self) -> bool {
        !self.outbox.is_empty()
    }

    async fn feed(&mut self, text: String) -> Result<()> {
        self.socket.feed(Message::Text(text.into())).await.during("sending to a controller")
    }

    /// Sends the reports that are due, and all that was fed.
    async fn flush(&mut self) -> Result<()> {
        for event in self.outbox.flush(self.now_ms()) {
            self.feed(serde_json::to_string(&MessageFromDrone::BackendEvent(event)).during("a report")?)
                .await?;
        }
        self.socket.flush().await.during("sending to a controller")
    }

    /// Ends a backend and reports it as `terminated`, with the next turn.
    pub fn end(&mut self, backend: &str) {
        if let Some((backend, Held { token, .. })) = self.held.remove_entry(backend) {
            self.outbox.push(&backend, TERMINATED, self.now_ms(), Some(token));
            self.ended.insert(backend, token);
        }
    }

    /// Ends these backends softly, which is two reports for each.
    pub fn terminate(&mut self, backends: &[(String, u64)]) {
        let terminating = BackendState::Terminating {
            last_status: BackendStatus::Ready,
            termination: TerminationKind::Soft,
            reason: TerminationReason::KeyExpired,
        };
        for (backend, token) in backends {
            self.outbox.push(backend, terminating.clone(), self.now_ms(), Some(*token));
        }
        backends.iter().for_each(|(backend, _)| self.end(backend));
    }

    /// Waits for a frame, the next heartbeat or `end`, and handles all frames that have arrived. Returns the number of granted
    /// renewals. The future must not be dropped before it has ended.
    pub async fn turn(&mut self, end: Option<Instant>) -> Result<u64> {
        let mut granted = 0;
        let reports_due = self.outbox.next_wake().map(|at_ms| {
            self.start
                + Duration::from_millis(u64::try_from(at_ms.saturating_sub(CLOCK_BASE_MS)).unwrap_or(0))
        });
        let end = end.into_iter().chain(reports_due).min();
        tokio::select! {
            frame = tokio::time::timeout_at((self.heard + SILENCE_MAX).into(), self.socket.next()) => {
                let mut frame = Some(frame.during("waiting for a silent controller")?);
                self.heard = Instant::now();
                for _ in 0..FRAMES_PER_TURN {
                    let Some(come) = frame else { break };
                    granted += self.frame(come).await?;
                    frame = self.socket.next().now_or_never();
                }
                if let Some(come) = frame {
                    granted += self.frame(come).await?;
                }
            }
            _ = self.heartbeat.tick() => {
                let beat = format!(r#"{{"Heartbeat":{{"local_time":{}}}}}"#, self.now_ms());
                self.feed(beat).await?;
            }
            _ = self.ping.tick() => self.socket.feed(Message::Ping(Vec::new().into())).await.during("a ping")?,
            () = tokio::time::sleep_until(end.unwrap_or_else(Instant::now).into()), if end.is_some() => {}
        }
        self.flush().await?;
        Ok(granted)
    }

    async fn frame(
        &mut self,
        frame: Option<std::result::Result<Message, tokio_tungstenite::tungstenite::Error>>,
    ) -> Result<u64> {
        let text = match frame {
            Some(Ok(Message::Text(text))) => text,
            Some(Ok(Message::Close(close))) => return problem(format!("a drone was closed with {close:?}")),
            Some(Ok(_)) => return Ok(0),
            Some(Err(error)) => return problem(format!("a drone socket: {error}")),
            None => return problem("a drone socket ended"),
        };
        match serde_json::from_str(&text).during(&text)? {
            Incoming::Action(action) => {
                let ack = format!(r#"{{"AckAction":{{"action_id":"{}"}}}}"#, action.action_id);
                self.feed(ack).await?;
                match action.action {
                    WhatIn::Spawn { key } => self.spawn(action.backend_id, key.token),
                    WhatIn::Terminate(_) => {
                        self.counts.ended += u64::from(self.held.contains_key(action.backend_id));
                        self.end(action.backend_id);
                    }
                }
                Ok(0)
            }
            Incoming::AckBackends {} => {
                if self.pages.is_empty() {
                    self.established = Some(Instant::now());
                }
                self.page().await?;
                Ok(0)
            }
            Incoming::AckEvent { event_id } => {
                if let Some(event) = self.outbox.acknowledged(event_id)
                    && event.state.status() == BackendStatus::Terminated
                {
                    self.outbox.forget(&event.backend_id);
                    self.ended.remove(&event.backend_id);
                }
                Ok(0)
            }
            Incoming::RenewKeyResponse(answer) => Ok(self.answered(&answer, Instant::now())),
            Incoming::RenewKeysResponse(answer) => {
                let now = Instant::now();
                Ok(answer.keys.iter().map(|key| self.answered(key, now)).sum())
            }
        }
    }

    fn spawn(&mut self, backend: &str, token: u64) {
        let now = Instant::now();
        if self.held.contains_key(backend) || self.ended.contains_key(backend) {
            // The controller sent it again before the acknowledgement arrived.
            return;
        }
        self.held.insert(backend.to_owned(), Held { token, renewed: now });
        self.counts.spawned += 1;
        // Nothing listens at this address, and no one connects.
        let address = SocketAddr::from(([127, 0, 0, 1], 9));
        for state in [
            BackendState::Loading,
            BackendState::Starting,
            BackendState::Waiting { address },
            BackendState::Ready { address },
        ] {
            self.outbox.push(backend, state, self.now_ms(), Some(token));
        }
    }

    /// Handles the answer for one key. Returns 1 if the renewal was granted.
    fn answered(&mut self, answer: &RenewedIn<'_>, now: Instant) -> u64 {
        self.counts.answered += 1;
        let Some(deadlines) = &answer.deadlines else {
            // No refusal if the drone has ended the backend meanwhile.
            self.counts.refused += u64::from(self.held.contains_key(answer.backend));
            return 0;
        };
        let asked_ms = deadlines.renew_at - self.renew_ms - CLOCK_BASE_MS;
        let asked = self.start + Duration::from_millis(u64::try_from(asked_ms).unwrap_or(0));
        if let Some(held) = self.held.get_mut(answer.backend) {
            self.counts.longest_gap =
                self.counts.longest_gap.max(now.saturating_duration_since(held.renewed));
            held.renewed = held.renewed.max(asked);
        }
        self.counts.renewed += 1;
        1
    }

    /// Sends the renewal of one key in its own frame. [`Self::turn`] receives the answer.
    pub async fn ask_one(&mut self, backend: &str, token: u64) -> Result<()> {
        let now_ms = self.now_ms();
        let text =
            format!(r#"{{"RenewKey":{{"backend":"{backend}","local_time":{now_ms},"token":{token}}}}}"#);
        self.feed(text).await?;
        self.flush().await
    }

    /// Sends the renewals of many keys in one frame.
    pub async fn ask_many(&mut self, keys: &[(String, u64)]) -> Result<()> {
        let mut text = String::with_capacity(64 + keys.len() * 48);
        let fmt = |_| Problem("a frame".to_owned());
        write!(text, r#"{{"RenewKeys":{{"local_time":{},"keys":["#, self.now_ms()).map_err(fmt)?;
        for (at, (backend, token)) in keys.iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            write!(text, r#"{comma}{{"backend":"{backend}","token":{token}}}"#).map_err(fmt)?;
        }
        text.push_str("]}}");
        self.feed(text).await?;
        self.flush().await
    }

    /// Returns the keys that were last renewed before `before`, as exactly as the drone's clock tells.
    pub fn due(&self, before: Instant) -> Vec<(String, u64)> {
        self.held
            .iter()
            .filter(|(_, held)| held.renewed + CLOCK_STEP <= before)
            .map(|(backend, held)| (backend.clone(), held.token))
            .collect()
    }

    /// Returns backend and token of all keys that it holds.
    pub fn keys(&self) -> Vec<(String, u64)> {
        self.held.iter().map(|(backend, held)| (backend.clone(), held.token)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::drone::{MessageToDrone, RenewKeysResponse, RenewedKey};

    #[test]
    fn what_controllers_send_is_understood() {
        let action = r#"{"Action":{"action_id":"ak-1-0","backend_id":"ba-1","drone_id":3,"action":{"Spawn":{"executable":{"command":["x"]},"key":{"key":{"name":"k","namespace":"","tag":""},"deadlines":{"renew_at":1,"soft_terminate_at":2,"hard_terminate_at":3},"token":9},"static_token":null}}}}"#;
        serde_json::from_str::<MessageToDrone>(action).unwrap();
        let Incoming::Action(ActionIn { action: WhatIn::Spawn { key }, .. }) =
            serde_json::from_str(action).unwrap()
        else {
            panic!("{action}")
        };
        assert_eq!(key.token, 9);
        let answer = MessageToDrone::RenewKeysResponse(RenewKeysResponse {
            keys: vec![RenewedKey {
                backend: "ba-1".into(),
                deadlines: Some(holdfast_api::LeaseConfig::default().deadlines(5)),
                refused: None,
            }],
        });
        let text = serde_json::to_string(&answer).unwrap();
        let Incoming::RenewKeysResponse(read) = serde_json::from_str(&text).unwrap() else {
            panic!("{text}")
        };
        assert_eq!(read.keys[0].deadlines.as_ref().unwrap().renew_at, 30_005);
        let end = r#"{"Action":{"action_id":"a","backend_id":"b","drone_id":3,"action":{"Terminate":{"kind":"hard","reason":"keyexpired"}}}}"#;
        assert!(matches!(
            serde_json::from_str(end).unwrap(),
            Incoming::Action(ActionIn { action: WhatIn::Terminate(_), .. })
        ));
    }

    #[test]
    fn what_it_sends_are_messages() {
        for text in [
            r#"{"Heartbeat":{"local_time":1}}"#,
            r#"{"AckAction":{"action_id":"ak-1-0"}}"#,
            r#"{"RenewKey":{"backend":"ba","local_time":1,"token":2}}"#,
            r#"{"RenewKeys":{"local_time":1,"keys":[{"backend":"a","token":1},{"backend":"b","token":2}]}}"#,
        ] {
            serde_json::from_str::<MessageFromDrone>(text).unwrap();
        }
    }
}
