//! The requests that a backend can make on its socket.

use super::refusal::{Refusal, RefusalKind};
use super::{BackendSocket, DISK_THREADS, blocking, paths};
use crate::channels::event::Event;
use holdfast_api::alarms::AlarmTime;
use holdfast_api::http::Permission;
use holdfast_api::key_url::label;
use hyper::{Method, Uri};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::timeout;

const AWAKE_SECONDS_MAX: f64 = 86_400.0;
/// Longest wait for the event loop and the disk to take a change of `awake`.
const AWAKE_WAIT_MAX: Duration = Duration::from_secs(15);
const SAVE_WAIT_MAX: Duration = Duration::from_secs(60);

/// The body of `PUT /awake`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StayAwake {
    seconds: f64,
}

impl BackendSocket {
    pub(super) async fn route(&self, method: &Method, uri: &Uri, body: &[u8]) -> Result<Value, Refusal> {
        let waits = match (method.as_str(), uri.path(), uri.query()) {
            (_, _, None | Some("")) => false,
            ("GET", "/alarm", Some("wait" | "wait=" | "wait=1" | "wait=true")) => true,
            _ => return Err(RefusalKind::InvalidRequest.because("the only query is that of GET /alarm?wait")),
        };
        let only =
            |methods: &str| RefusalKind::MethodNotAllowed.because(format!("this path takes {methods}"));
        match (method.as_str(), uri.path()) {
            ("GET", "/self") => Ok(self.describe()),
            ("PUT", "/awake") => {
                self.require(Permission::Awake)?;
                let StayAwake { seconds } = parse(body, r#"{"seconds": 300}"#)?;
                if !(1.0..=AWAKE_SECONDS_MAX).contains(&seconds) {
                    let why = format!("seconds must be 1..={AWAKE_SECONDS_MAX}, got {seconds:?}");
                    return Err(RefusalKind::InvalidRequest.because(why));
                }
                self.keep_awake((seconds * 1000.0).ceil() as i64).await
            }
            ("DELETE", "/awake") if self.options.allow.contains(&Permission::Awake) => {
                self.keep_awake(0).await
            }
            ("DELETE", "/awake") => Ok(json!({"awake_for_ms": 0})),
            ("GET", "/alarm") => {
                let alarm = if waits { self.alarm.wait().await? } else { self.alarm.read().await? };
                Ok(json!({"alarm": alarm}))
            }
            ("PUT", "/alarm") => {
                self.require(Permission::Alarm)?;
                let time: AlarmTime = parse(body, r#"{"in_seconds": 60}"#)?;
                // This only validates it. The controller resolves it by its own clock.
                time.resolve(0).map_err(|e| RefusalKind::InvalidRequest.because(e))?;
                self.change_alarm(Some(time)).await
            }
            ("DELETE", "/alarm") => self.change_alarm(None).await,
            ("POST", "/save") => self.save().await,
            (_, "/self") => Err(only("GET")),
            (_, "/awake") => Err(only("PUT and DELETE")),
            (_, "/alarm") => Err(only("GET, PUT and DELETE")),
            (_, "/save") => Err(only("POST")),
            _ => Err(RefusalKind::NotFound.because("the paths are /self, /awake, /alarm and /save")),
        }
    }

    fn require(&self, permission: Permission) -> Result<(), Refusal> {
        if self.options.allow.contains(&permission) {
            return Ok(());
        }
        Err(RefusalKind::NotAllowed.because(format!("spawn_config.allow must include {}", json!(permission))))
    }

    fn describe(&self) -> Value {
        let now = self.services.clock.now_ms();
        let left_ms = |until: &AtomicI64| until.load(Ordering::Relaxed).saturating_sub(now).max(0);
        json!({
            "key": self.key.name,
            "key_id": label(&self.key),
            "backend_id": self.backend,
            "fencing_token": self.token,
            "soft_deadline_in_ms": left_ms(&self.soft_deadline),
            "started_by": self.options.started_by.unwrap_or_default(),
            "allow": self.options.allow,
            "awake_for_ms": left_ms(&self.awake_until),
        })
    }

    /// Zero ends it.
    async fn keep_awake(&self, for_ms: i64) -> Result<Value, Refusal> {
        let kept = timeout(AWAKE_WAIT_MAX, self.tell_awake(for_ms)).await;
        kept.map_err(|_| RefusalKind::Unavailable.because("the drone's disk does not respond"))??;
        Ok(json!({"awake_for_ms": for_ms}))
    }

    async fn tell_awake(&self, for_ms: i64) -> Result<(), Refusal> {
        let permit = Arc::clone(&self.awake_lock).lock_owned().await;
        let (reply, taken) = oneshot::channel();
        let event = Event::Awake { backend: self.backend.clone(), for_ms, reply };
        let _ = self.services.events.send(event).await;
        let until = match taken.await {
            Ok(Some(until)) => until,
            Ok(None) if for_ms == 0 => return Ok(()),
            Ok(None) => return Err(RefusalKind::Refused.because("the backend is already terminating")),
            Err(_) => return Err(RefusalKind::Unavailable.because("the drone is exiting")),
        };
        let dir = self.dir();
        let until_boot_ms = self.services.clock.to_boot_ms(until);
        blocking(&DISK_THREADS, move || (paths::write_awake(&dir, until_boot_ms), permit).0).await.map_err(
            |e| RefusalKind::Unavailable.because(format!("it would not outlast a reload of the drone: {e}")),
        )
    }

    async fn change_alarm(&self, time: Option<AlarmTime>) -> Result<Value, Refusal> {
        if !self.alarm_changes.admits(Instant::now()) {
            return Err(RefusalKind::TooManyRequests.because("an alarm may be changed 10 times a second"));
        }
        let alarm = self.alarm.change(time).await?;
        Ok(json!({"alarm": alarm}))
    }

    async fn save(&self) -> Result<Value, Refusal> {
        let Some(files) = self.saver() else {
            return Err(RefusalKind::NoFiles.because("the backend was started without `files`"));
        };
        let key = self.key.clone();
        let token = self.token;
        let saves = Arc::clone(&self.saves);
        let saved = async move {
            let permit = saves.acquire_owned().await;
            tokio::spawn(async move { (files.save_for_backend(key, token).await, permit).0 }).await
        };
        let Ok(Ok(result)) = timeout(SAVE_WAIT_MAX, saved).await else {
            return Err(RefusalKind::Unavailable.because(format!("not saved within {SAVE_WAIT_MAX:?}")));
        };
        result?;
        Ok(json!({"saved": true}))
    }
}

fn parse<T: DeserializeOwned>(body: &[u8], example: &str) -> Result<T, Refusal> {
    serde_json::from_slice(body)
        .map_err(|e| RefusalKind::InvalidRequest.because(format!("the body must be like {example}: {e}")))
}
