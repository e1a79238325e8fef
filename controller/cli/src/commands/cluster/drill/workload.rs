//! The workload that runs throughout a drill and records its observations.

use super::evidence::{Evidence, Violation};
use super::held_keys::KeyTenure;
use super::lost_machines::LostMachines;
use crate::common::format::{clean, key};
use crate::common::{Out, adjusted, lock_request};
use futures::StreamExt;
use futures::future::join_all;
use holdfast_api::ApiErrorKind;
use holdfast_api::boot_clock::boot_ms;
use holdfast_api::lock::{AcquireLock, HeldLock};
use holdfast_api::watch::{KeyEvent, KeyEventKind, KeyPosition};
use holdfast_client::{Client, ClientError, KeyWatch, Lease};
use std::cell::{Ref, RefCell};
use std::time::Duration;
use tokio::time::sleep;

pub(super) const NAMESPACE: &str = "holdfast-drill";
/// The lock held for the whole drill. It must survive every failover, and it keeps other drills out.
pub(super) const DRILL_LOCK: &str = "drill";
/// A contender's average pause between two requests. Five contenders make about 100 writes per second.
pub(super) const STEP: Duration = Duration::from_millis(50);
const MEMBERS_POLL: Duration = Duration::from_millis(250);
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(500);
/// How long a request is retried. It outlasts any outage, since giving up on an acquire could leak the lock.
const RETRY_MS: u64 = 2 * 86_400_000;

/// Timestamps observations, and prints the timeline as it grows.
pub(super) struct Recorder {
    evidence: RefCell<Evidence>,
    began_ms: u64,
    out: Out,
}

impl Recorder {
    pub(super) fn start(out: Out) -> Self {
        Self { evidence: RefCell::default(), began_ms: boot_ms(), out }
    }

    pub(super) fn now_ms(&self) -> u64 {
        boot_ms().saturating_sub(self.began_ms)
    }

    pub(super) fn evidence(&self) -> Ref<'_, Evidence> {
        self.evidence.borrow()
    }

    /// Calls `observe` with the evidence and the current time, then prints any new timeline events.
    pub(super) fn record(&self, observe: impl FnOnce(&mut Evidence, u64)) {
        let mut evidence = self.evidence.borrow_mut();
        let printed = evidence.timeline.len();
        observe(&mut evidence, self.now_ms());
        for event in evidence.timeline.iter().skip(printed) {
            let line = format!("{:7.2}s  {}", event.at_ms as f64 / 1e3, clean(&event.message));
            if self.out.json {
                self.out.note(&line);
            } else {
                // Ignore write errors: the drill must reach its cleanup even if stdout is closed.
                let _ = self.out.text(&line);
            }
        }
    }

    pub(super) fn note(&self, message: impl Into<String>) {
        self.record(|evidence, now_ms| evidence.note(now_ms, message.into()));
    }
}

pub(super) struct Workload<'a> {
    client: Client,
    recorder: &'a Recorder,
}

impl<'a> Workload<'a> {
    pub(super) fn new(client: &Client, recorder: &'a Recorder) -> Self {
        let client = adjusted(client, |it| (it.deadline_ms, it.all_unreachable_ms) = (RETRY_MS, RETRY_MS));
        Self { client, recorder }
    }

    /// Runs the workload until the future is dropped. `lease` holds [`DRILL_LOCK`].
    pub(super) async fn run(self, lease: Lease, holder: &str, watch_from: Option<KeyPosition>) {
        // Use fresh key names, because the locks of a killed drill may still be held.
        let [a, b] = ["a", "b"].map(|letter| format!("{}-{letter}", lease.token()));
        let contenders =
            [DRILL_LOCK, &a, &a, &b, &b].map(|name| self.contend(lock_request(NAMESPACE, name, holder)));
        tokio::join!(
            self.hold(&lease),
            join_all(contenders),
            self.poll_members(),
            self.watch_keys(watch_from),
            self.read_ttls()
        );
    }

    async fn hold(&self, lease: &Lease) {
        let token = lease.token();
        let hard_at_ms = |now_ms: u64| now_ms.saturating_add(lease.left().as_millis() as u64);
        self.recorder.record(|seen, now_ms| seen.acquired(now_ms, DRILL_LOCK, token, hard_at_ms(now_ms)));
        while lease.is_held() {
            self.recorder.record(|seen, now_ms| seen.holds_until(DRILL_LOCK, token, hard_at_ms(now_ms)));
            sleep(STEP).await;
        }
        self.lapsed(DRILL_LOCK, token);
    }

    async fn contend(&self, request: AcquireLock) {
        let name = &request.name;
        loop {
            pause().await;
            let sent_ms = self.recorder.now_ms();
            match self.client.acquire_lock(&request).await {
                Ok(lease) => {
                    let token = lease.token;
                    let hard_at_ms = sent_ms.saturating_add(lease.hard_in_ms);
                    self.recorder.record(|seen, now_ms| seen.acquired(now_ms, name, token, hard_at_ms));
                    let held = HeldLock { name: name.clone(), namespace: NAMESPACE.to_owned(), token };
                    self.renew_and_release(&held).await;
                }
                Err(error) if error.kind() == Some(ApiErrorKind::KeyHeld) => {
                    self.recorder.record(|seen, now_ms| seen.refused(now_ms, name));
                }
                Err(error) => self.failed("a write", &error).await,
            }
        }
    }

    async fn renew_and_release(&self, held: &HeldLock) {
        pause().await;
        match self.client.renew_lock(held).await {
            Ok(_) => self.recorder.record(Evidence::renewed),
            Err(error) if error.kind() == Some(ApiErrorKind::NotHolder) => {
                self.lapsed(&held.name, held.token)
            }
            Err(error) => self.failed("a write", &error).await,
        }
        pause().await;
        self.recorder.record(|seen, now_ms| seen.holds_until(&held.name, held.token, now_ms));
        // Accept any successful release, even of a free key: an earlier attempt may have released the key.
        while let Err(error) = self.client.release_lock(held).await {
            self.failed("a write", &error).await;
        }
        self.recorder.record(Evidence::wrote);
    }

    async fn poll_members(&self) {
        loop {
            sleep(MEMBERS_POLL).await;
            match self.client.get_cluster().await {
                Ok(view) => self.recorder.record(|seen, now_ms| seen.saw_cluster(now_ms, &view)),
                Err(error) => self.failed("a read", &error).await,
            }
        }
    }

    async fn watch_keys(&self, from: Option<KeyPosition>) {
        let mut events = std::pin::pin!(self.client.watch_keys(KeyWatch { from, ..KeyWatch::default() }));
        let mut lost_machines = LostMachines::default();
        while let Some(event) = events.next().await {
            if let Ok(event) = &event {
                self.track_holder(event);
            }
            match event {
                Ok(event) if event.kind == KeyEventKind::Expired && event.namespace != NAMESPACE => {
                    let machine = lost_machines.of_key(&self.client, &event).await;
                    let key = key(&event.namespace, &event.name);
                    self.recorder.record(|seen, now_ms| seen.expired(now_ms, &key, machine));
                }
                Ok(event) => {
                    self.recorder.record(|seen, _| seen.watched_token = seen.watched_token.max(event.token))
                }
                Err(error) => {
                    self.failed("the watch of keys", &error).await;
                    if error.kind() == Some(ApiErrorKind::Gone) {
                        return;
                    }
                }
            }
        }
    }

    fn track_holder(&self, event: &KeyEvent) {
        if event.namespace == NAMESPACE {
            return;
        }
        let tenure =
            KeyTenure { token: event.token, namespace: event.namespace.clone(), name: event.name.clone() };
        self.recorder.record(|seen, now_ms| match event.kind {
            KeyEventKind::Acquired => seen.held_keys.acquired(now_ms, tenure),
            KeyEventKind::Released | KeyEventKind::Expired => seen.freed(now_ms, &tenure),
            KeyEventKind::Renewed => {}
        });
    }

    /// Reads the ttls of keys acquired during the drill, at most one per `STEP` to limit the load.
    async fn read_ttls(&self) {
        let mut last_token = 0;
        loop {
            sleep(STEP).await;
            let next = self.recorder.evidence().held_keys.unread_after(last_token);
            let Some(tenure) = next else { continue };
            last_token = tenure.token;
            // Ignore a failed lookup: the key has been freed, or else it stays tracked with an unknown ttl.
            if let Ok(info) = self.client.get_key(&tenure.name, &tenure.namespace).await {
                self.recorder.record(|seen, _| seen.held_keys.read(info));
            }
        }
    }

    fn lapsed(&self, name: &str, token: u64) {
        let message = format!("lock {name} with token {token} lapsed");
        self.recorder.record(|seen, now_ms| seen.violated(now_ms, Violation::Lapse, message));
    }

    async fn failed(&self, what: &str, error: &ClientError) {
        self.recorder.note(format!("{what} failed: {error}"));
        sleep(PAUSE_AFTER_ERROR).await;
    }
}

/// Sleeps for about `STEP`, with jitter so that the contenders do not synchronize.
async fn pause() {
    sleep(STEP.mul_f64(0.5 + rand::random::<f64>())).await;
}
