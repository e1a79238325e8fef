//! Handles the requests that a backend makes on its socket.

use super::refusal::{Refusal, RefusalKind};
use super::request::SocketRequest;
use super::{BackendSocket, DISK_THREADS, paths};
use crate::blocking::run_blocking;
use crate::channels::event::Event;
use governor::Quota;
use holdfast_api::alarms::AlarmTime;
use holdfast_api::http::Permission;
use holdfast_api::key_url::label;
use hyper::{Method, Uri};
use serde_json::{Value, json};
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Timeout for the event loop and the disk to accept a change of the awake time.
const AWAKE_WAIT_MAX: Duration = Duration::from_secs(15);
const SAVE_WAIT_MAX: Duration = Duration::from_secs(60);
pub(super) const ALARM_CHANGES: Quota =
    Quota::per_second(NonZero::new(10).unwrap()).allow_burst(NonZero::new(20).unwrap());

impl BackendSocket {
    pub(super) async fn route(&self, method: &Method, uri: &Uri, body: &[u8]) -> Result<Value, Refusal> {
        match SocketRequest::read(method, uri, body)? {
            SocketRequest::Describe => Ok(self.describe()),
            SocketRequest::StayAwake { for_ms } => {
                self.require(Permission::Awake)?;
                self.keep_awake(for_ms).await
            }
            SocketRequest::EndAwake if self.options.allow.contains(&Permission::Awake) => {
                self.keep_awake(0).await
            }
            SocketRequest::EndAwake => Ok(json!({"awake_for_ms": 0})),
            SocketRequest::ReadAlarm => Ok(json!({"alarm": self.alarm.read().await?})),
            SocketRequest::WaitForAlarm => Ok(json!({"alarm": self.alarm.wait().await?})),
            SocketRequest::SetAlarm(time) => {
                self.require(Permission::Alarm)?;
                self.change_alarm(Some(time)).await
            }
            SocketRequest::DeleteAlarm => self.change_alarm(None).await,
            SocketRequest::Save => self.save().await,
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

    /// Keeps the backend awake for `for_ms`. Zero cancels an earlier request to stay awake.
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
        let write = move || (paths::write_awake(&dir, until_boot_ms), permit).0;
        run_blocking(&DISK_THREADS, write).await.map_err(|e| {
            RefusalKind::Unavailable.because(format!("it would not outlast a reload of the drone: {e}"))
        })
    }

    async fn change_alarm(&self, time: Option<AlarmTime>) -> Result<Value, Refusal> {
        if self.alarm_changes.check().is_err() {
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
