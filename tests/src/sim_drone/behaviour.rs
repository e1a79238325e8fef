//! What a well-behaved drone says, however it is connected. It does no IO.
//!
//! It lists its backends, acknowledges each action, and sends its reports through the real drone's [`Outbox`]. There is no process
//! to start, so it answers a spawn at once with what a real drone sends for a quick start. The benchmarks run it on the controllers'
//! cores, so it parses only the fields that it needs and formats frequent messages by hand.

use super::frames::{SimError, read, write};
use super::identity::{LocalClock, pages};
use holdfast_agent::Outbox;
use holdfast_api::drone::{
    BackendsDigest, BackendsPage, ControllerHandshake, ListedBackend, MessageFromDrone,
};
use holdfast_api::limits::RENEW_KEYS_MAX;
use holdfast_api::{BackendState, BackendStatus, TerminationKind, TerminationReason};
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::{HashMap, VecDeque};
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

/// Bounds of the time after which a drone repeats a renewal that has no response, in milliseconds.
const RENEW_AGAIN_MS: (i64, i64) = (50, 2_000);
/// How long a start claims to have taken, in milliseconds. Controllers record a report sooner if the drone has held it back.
const START_MS: i64 = 10;
/// Resolution of the drone's clock.
const CLOCK_STEP: Duration = Duration::from_millis(1);
/// The address that simulated backends report. Nothing listens there, and no one connects.
pub const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9);

/// The state of a backend that has exited by itself.
pub fn exited() -> BackendState {
    terminated(None)
}

fn terminated(order: Option<(TerminationKind, TerminationReason)>) -> BackendState {
    let exit_code = order.is_none().then_some(0);
    let (termination, reason) = order.unzip();
    let last_status = BackendStatus::Ready;
    BackendState::Terminated { last_status, termination, reason, exit_code, signal: None, message: None }
}

/// A key that a drone holds.
#[derive(Debug, Clone, Copy)]
pub struct Held {
    token: u64,
    /// When the last granted renewal was sent, or when the spawn arrived.
    renewed: Instant,
    deadlines: DeadlinesIn,
    /// When to ask for the next renewal, or to ask again.
    ask_at: i64,
    /// Whether its soft deadline has passed.
    has_lapsed: bool,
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
    /// Keys that were not renewed in time.
    pub lapsed: u64,
    /// Least time that was left until a key's soft deadline when its renewal was granted, in milliseconds.
    pub least_margin_ms: Option<i64>,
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
    #[serde(alias = "AckDraining", alias = "AckActivity", alias = "ReadLogs")]
    Other(IgnoredAny),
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
    Terminate { kind: TerminationKind, reason: TerminationReason },
}

#[derive(Deserialize)]
struct KeyIn {
    token: u64,
    deadlines: DeadlinesIn,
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

#[derive(Debug, Clone, Copy, Deserialize)]
struct DeadlinesIn {
    renew_at: i64,
    soft_terminate_at: i64,
}

impl DeadlinesIn {
    /// The time that a renewal may take. Keys of one timeline have the same.
    fn room_ms(self) -> i64 {
        self.soft_terminate_at.saturating_sub(self.renew_at)
    }
}

/// The state of a drone, which outlives its sessions.
#[derive(Debug, Default)]
pub struct Behaviour {
    /// The keys that it holds, by backend.
    pub held: HashMap<String, Held>,
    /// Its counters.
    pub counts: Counts,
    /// Of the backends in `held` and `ended`.
    pub(super) digest: BackendsDigest,
    clock: LocalClock,
    /// Whether it skips the states `starting` and `waiting`, and reports the others singly.
    is_brief: bool,
    /// The lease's time until a renewal, in milliseconds.
    renew_ms: i64,
    /// No round of renewals begins before this time.
    next_round_ms: i64,
    outbox: Outbox,
    /// Tokens of the backends whose end is not acknowledged yet.
    ended: HashMap<String, u64>,
    /// Pages of its backend list that are still to be sent.
    pages: VecDeque<BackendsPage>,
    /// Messages other than reports that are still to be sent, as JSON.
    outgoing: Vec<String>,
}

impl Behaviour {
    /// A drone that reports only `loading` and `ready` for a spawn, which halves the writes that it causes in a test.
    pub(super) fn brief(clock: LocalClock) -> Self {
        Self { clock, is_brief: true, ..Self::default() }
    }

    /// Begins a session: lists its backends unless it is resumed, and repeats its unacknowledged reports.
    pub(super) fn begin_session(&mut self, handshake: &ControllerHandshake) {
        let resumed = handshake.resumed;
        self.renew_ms = i64::try_from(handshake.lease.unwrap_or_default().renew_ms).unwrap_or(i64::MAX);
        self.outgoing.clear();
        self.outbox.session_lost();
        self.held.values_mut().for_each(|held| held.ask_at = held.ask_at.min(held.deadlines.renew_at));
        let running = self.held.iter().map(|(backend, held)| (backend, held.token, None));
        let ended = self.ended.iter().map(|(backend, token)| (backend, *token, Some(exited())));
        let listed = running.chain(ended).map(|(backend, token, state)| ListedBackend {
            backend: backend.clone(),
            token: Some(token),
            state,
        });
        self.pages = if resumed { VecDeque::new() } else { pages(listed.collect()) };
        self.next_page();
    }

    fn next_page(&mut self) {
        if let Some(page) = self.pages.pop_front() {
            self.outgoing.push(write(&MessageFromDrone::Backends(page)));
        }
    }

    /// Takes the messages that are due, as JSON.
    pub(super) fn take_outgoing(&mut self) -> Vec<String> {
        let reports = self.outbox.flush(self.clock.now_ms());
        self.outgoing.extend(reports.iter().map(write));
        std::mem::take(&mut self.outgoing)
    }

    /// Returns when the next report is due.
    pub(super) fn reports_due(&self) -> Option<Instant> {
        self.outbox.next_wake().map(|at_ms| self.clock.instant(at_ms))
    }

    /// Returns whether a report has no acknowledgement yet.
    pub fn has_reports_open(&self) -> bool {
        !self.outbox.is_empty()
    }

    /// Handles a controller's message.
    pub(super) fn receive(&mut self, text: &str) -> Result<(), SimError> {
        match read(text)? {
            Incoming::Action(ActionIn { action_id, backend_id, action }) => {
                let spawned_before = self.counts.spawned;
                match action {
                    // The controller repeats an action until its acknowledgement is recorded.
                    _ if self.ended.contains_key(backend_id) => {}
                    WhatIn::Spawn { key } => self.spawn(backend_id, &key),
                    WhatIn::Terminate { kind, reason } => {
                        self.counts.ended += u64::from(self.held.contains_key(backend_id));
                        self.report_end(backend_id, terminated(Some((kind, reason))));
                    }
                }
                // The joined report of a start acknowledges its spawn.
                if self.counts.spawned == spawned_before || self.is_brief {
                    self.outgoing.push(format!(r#"{{"AckAction":{{"action_id":"{action_id}"}}}}"#));
                }
            }
            Incoming::AckBackends {} => self.next_page(),
            Incoming::AckEvent { event_id } => {
                if let Some(event) = self.outbox.acknowledged(event_id)
                    && event.state.status() == BackendStatus::Terminated
                {
                    self.outbox.forget(&event.backend_id);
                    if self.ended.remove(&event.backend_id).is_some() {
                        self.digest = self.digest.without(&event.backend_id);
                    }
                }
            }
            Incoming::RenewKeyResponse(answer) => self.answered(&answer, self.clock.now_ms()),
            Incoming::RenewKeysResponse(answer) => {
                let now_ms = self.clock.now_ms();
                answer.keys.iter().for_each(|key| self.answered(key, now_ms));
            }
            Incoming::Other(_) => {}
        }
        Ok(())
    }

    fn spawn(&mut self, backend: &str, &KeyIn { token, deadlines }: &KeyIn) {
        if self.held.contains_key(backend) {
            return;
        }
        let held =
            Held { token, renewed: Instant::now(), deadlines, ask_at: deadlines.renew_at, has_lapsed: false };
        self.held.insert(backend.to_owned(), held);
        self.digest = self.digest.with(backend);
        self.counts.spawned += 1;
        let (now_ms, is_brief) = (self.clock.now_ms(), self.is_brief);
        let began_ms = if is_brief { now_ms } else { now_ms - START_MS };
        self.outbox.push(backend, BackendState::Loading, began_ms, Some(token));
        if is_brief {
            self.outbox.release(backend, now_ms);
        }
        let mut report = |state| self.outbox.push(backend, state, now_ms, Some(token));
        if !is_brief {
            report(BackendState::Starting);
            report(BackendState::Waiting { address: ADDRESS });
        }
        report(BackendState::Ready { address: ADDRESS });
    }

    fn answered(&mut self, answer: &RenewedIn<'_>, now_ms: i64) {
        let Some(deadlines) = answer.deadlines else {
            // No refusal if the drone has ended the backend meanwhile.
            self.counts.refused += u64::from(self.held.contains_key(answer.backend));
            return;
        };
        self.counts.renewed += 1;
        if let Some(held) = self.held.get_mut(answer.backend) {
            held.renewed = held.renewed.max(self.clock.instant(deadlines.renew_at - self.renew_ms));
            let margin_ms = held.deadlines.soft_terminate_at.saturating_sub(now_ms);
            self.counts.least_margin_ms =
                Some(margin_ms.min(self.counts.least_margin_ms.unwrap_or(i64::MAX)));
            (held.deadlines, held.ask_at) = (deadlines, deadlines.renew_at);
        }
    }

    fn report_end(&mut self, backend: &str, state: BackendState) {
        let token = self.held.remove(backend).map(|held| held.token);
        self.outbox.push(backend, state, self.clock.now_ms(), token);
        self.ended.extend(token.map(|token| (backend.to_owned(), token)));
    }

    pub(super) fn queue_heartbeat(&mut self) {
        self.outgoing.push(format!(r#"{{"Heartbeat":{{"local_time":{}}}}}"#, self.clock.now_ms()));
    }

    pub(super) fn queue_renewal(&mut self, backend: &str, token: u64) {
        let now_ms = self.clock.now_ms();
        self.outgoing.push(format!(
            r#"{{"RenewKey":{{"backend":"{backend}","local_time":{now_ms},"token":{token}}}}}"#
        ));
    }

    pub(super) fn queue_renewals(&mut self, keys: &[(String, u64)]) {
        let mut text = format!(r#"{{"RenewKeys":{{"local_time":{},"keys":["#, self.clock.now_ms());
        text.reserve(keys.len() * 48);
        for (at, (backend, token)) in keys.iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            // Writing into a string cannot fail.
            let _ = write!(text, r#"{comma}{{"backend":"{backend}","token":{token}}}"#);
        }
        self.outgoing.push(text + "]}}");
    }

    /// The least time that any held key leaves for a renewal.
    pub(super) fn renewal_room_ms(&self) -> Option<u64> {
        self.held.values().map(|held| held.deadlines.room_ms().unsigned_abs()).min()
    }

    /// Renews the keys whose deadlines ask for it, and counts those that have passed their soft deadline. As on a real drone, the
    /// other keys of the same timeline go along in a round. Returns when the next key is due.
    pub(super) fn renew_by_deadlines(&mut self) -> Option<Instant> {
        let (now_ms, mut due) = (self.clock.now_ms(), Vec::new());
        let again_at = |room_ms: i64| now_ms + (room_ms / 5).clamp(RENEW_AGAIN_MS.0, RENEW_AGAIN_MS.1);
        let first_due = self.held.values().find(|held| held.ask_at <= now_ms && self.next_round_ms <= now_ms);
        let round = first_due.map(|held| held.deadlines.room_ms());
        self.next_round_ms = round.map_or(self.next_round_ms, again_at);
        for (backend, held) in &mut self.held {
            if held.deadlines.soft_terminate_at <= now_ms && !held.has_lapsed {
                held.has_lapsed = true;
                self.counts.lapsed += 1;
            }
            let room_ms = held.deadlines.room_ms();
            if held.ask_at <= now_ms || round == Some(room_ms) {
                held.ask_at = again_at(room_ms);
                due.push((backend.clone(), held.token));
            }
        }
        due.chunks(RENEW_KEYS_MAX).for_each(|keys| self.queue_renewals(keys));
        self.held.values().map(|held| held.ask_at).min().map(|at_ms| self.clock.instant(at_ms))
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
    use holdfast_api::LeaseConfig;
    use holdfast_api::drone::{MessageToDrone, RenewKeysResponse, RenewedKey, VersionInfo};

    const SPAWN: &str = r#"{"Action":{"action_id":"ak-1-0","backend_id":"ba-1","drone_id":3,"action":{"Spawn":{"executable":{"command":["x"]},"key":{"key":{"name":"k","namespace":"","tag":""},"deadlines":{"renew_at":1,"soft_terminate_at":2,"hard_terminate_at":3},"token":9},"static_token":null}}}}"#;
    const TERMINATE: &str = r#"{"Action":{"action_id":"a","backend_id":"ba-1","drone_id":3,"action":{"Terminate":{"kind":"hard","reason":"keyexpired"}}}}"#;

    /// Passes a message to the drone after checking it against the API's types.
    fn receive(drone: &mut Behaviour, text: &str) {
        read::<MessageToDrone>(text).unwrap();
        drone.receive(text).unwrap();
    }

    /// The kinds of the messages that are due, each checked against the API's types.
    fn sent(drone: &mut Behaviour) -> Vec<String> {
        let kind = |text: String| {
            read::<MessageFromDrone>(&text).unwrap();
            text.split('"').nth(1).unwrap().to_owned()
        };
        drone.take_outgoing().into_iter().map(kind).collect()
    }

    #[test]
    fn what_controllers_send_is_understood() {
        let mut drone = Behaviour::brief(LocalClock::reading(1_000));
        receive(&mut drone, SPAWN);
        receive(&mut drone, SPAWN);
        assert_eq!(drone.keys(), [("ba-1".to_owned(), 9)]);
        assert_eq!(sent(&mut drone), ["AckAction", "AckAction", "BackendEvent", "BackendEvent"]);
        drone.renew_by_deadlines();
        drone.renew_by_deadlines();
        assert_eq!(sent(&mut drone), ["RenewKeys"]);
        assert_eq!(drone.counts.lapsed, 1);

        let deadlines = Some(LeaseConfig::OMITTED.deadlines(5));
        let keys = vec![RenewedKey { backend: "ba-1".into(), deadlines, refused: None }];
        receive(&mut drone, &write(&MessageToDrone::RenewKeysResponse(RenewKeysResponse { keys })));
        assert_eq!(drone.held["ba-1"].deadlines.renew_at, 30_005);
        receive(&mut drone, &write(&MessageToDrone::AckDraining {}));
        receive(&mut drone, TERMINATE);
        assert_eq!((drone.held.len(), drone.counts.ended), (0, 1));
        assert_eq!(sent(&mut drone), ["AckAction", "BackendEvent"]);
    }

    #[test]
    fn a_start_is_one_held_report_and_only_a_repeated_spawn_is_acknowledged() {
        let mut drone = Behaviour::default();
        let version = VersionInfo::current();
        let handshake =
            serde_json::json!({"version": version, "name": "c", "resumed": true, "reports": true});
        drone.begin_session(&serde_json::from_value(handshake).unwrap());
        receive(&mut drone, SPAWN);
        let messages: Vec<MessageFromDrone> =
            drone.take_outgoing().iter().map(|text| read(text).unwrap()).collect();
        let [MessageFromDrone::BackendReport(report)] = &messages[..] else { panic!("{messages:?}") };
        assert_eq!((report.state_count(), report.held_ms), (4, 10));
        receive(&mut drone, SPAWN);
        assert_eq!(sent(&mut drone), ["AckAction"]);
    }

    #[test]
    fn what_it_sends_are_messages() {
        let mut drone = Behaviour::default();
        drone.queue_heartbeat();
        drone.queue_renewal("ba", 2);
        drone.queue_renewals(&[("a".to_owned(), 1), ("b".to_owned(), 2)]);
        assert_eq!(sent(&mut drone), ["Heartbeat", "RenewKey", "RenewKeys"]);
    }
}
