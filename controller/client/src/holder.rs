//! Client methods to look up and stop the holder of a key.

use crate::client::{Client, key_query};
use crate::error::ClientError;
use crate::lock::{ROUND_MS_MIN, WARN_EVERY_MS, is_transient};
use crate::transport::{Attempts, Call, Wait};
use holdfast_api::ApiErrorKind;
use holdfast_api::boot_clock::boot_ms;
use holdfast_api::http::KeyInfo;
use holdfast_api::lock::StopKey;
use holdfast_api::watch::{KeyEvent, KeyEventKind};
use serde::Serialize;
use std::time::Duration;
use tokio::time::sleep;

/// The holder of a key: a program or a backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Holder {
    /// The holder's fencing token.
    pub token: u64,
    /// The program's self-reported name. An elected leader can publish its address here.
    pub holder: Option<String>,
    /// The backend's id, if a backend holds the key.
    pub backend: Option<String>,
    /// The tag with which the key was acquired.
    pub tag: String,
}

impl Holder {
    /// Returns the holder of `key`, or `None` if the key has expired.
    pub(crate) fn of_key(key: KeyInfo) -> Option<Self> {
        let KeyInfo { token, holder, backend, tag, expires_in_ms, .. } = key;
        (expires_in_ms > 0).then(|| Self { token, backend: holder.is_none().then_some(backend), holder, tag })
    }

    pub(crate) fn after(event: KeyEvent) -> Option<Self> {
        let KeyEvent { kind, token, holder, backend, tag, .. } = event;
        (kind == KeyEventKind::Acquired).then(|| Self {
            token,
            holder,
            backend,
            tag: tag.unwrap_or_default(),
        })
    }
}

impl Client {
    /// Gets the holder of a key, or `None` if the key is free.
    pub async fn holder(&self, name: &str, namespace: &str) -> Result<Option<Holder>, ClientError> {
        Ok(self.holder_and_cluster(name, namespace).await?.map(|(holder, _)| holder))
    }

    /// Stops the holder of a key, and waits until it has lost the key. Returns that holder, if there was one.
    ///
    /// A backend is terminated gracefully. A program learns of the stop at its next renewal, and its key is free
    /// when it releases it or its lease expires. Later holders are not affected. The wait lasts through outages;
    /// dropping the future ends the wait, but not the stop.
    pub async fn stop_key(&self, name: &str, namespace: &str) -> Result<Option<Holder>, ClientError> {
        let Some((holder, client)) = self.holder_and_cluster(name, namespace).await? else { return Ok(None) };
        let wait = Wait::from_now(u64::MAX);
        let request = StopKey {
            name: name.to_owned(),
            namespace: namespace.to_owned(),
            token: holder.token,
            wait_ms: Some(wait.whole_ms),
        };
        let call = client.post(["ctrl", "key", "stop"], &request)?;
        let mut warn_at_ms = 0;
        loop {
            let round = Wait::from_now(ROUND_MS_MIN);
            match client.transport.run_waiting(&call, wait, client.options(), &mut Attempts::default()).await
            {
                Ok(_) => return Ok(Some(holder)),
                Err(error) if error.kind() == Some(ApiErrorKind::KeyHeld) => {}
                Err(error) if !is_transient(&error) => return Err(error),
                Err(error) if boot_ms() >= warn_at_ms => {
                    tracing::warn!(key = name, %error, "still waiting to stop the key");
                    warn_at_ms = boot_ms() + WARN_EVERY_MS;
                }
                Err(_) => {}
            }
            sleep(Duration::from_millis(round.left_ms())).await;
        }
    }

    async fn holder_and_cluster(
        &self,
        name: &str,
        namespace: &str,
    ) -> Result<Option<(Holder, Self)>, ClientError> {
        match self.run(&Call { query: key_query(name, namespace), ..self.get(["ctrl", "key"]) }).await {
            Ok(reply) => {
                Ok(Holder::of_key(reply.json()?).map(|holder| (holder, self.pinned_to(reply.cluster))))
            }
            Err(error) if error.kind() == Some(ApiErrorKind::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }
}
