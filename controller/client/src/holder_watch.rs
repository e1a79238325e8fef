//! Follows the holder of one key, and reports when it has lost contact with the cluster.

use crate::client::Client;
use crate::error::ClientError;
use crate::holder::Holder;
use crate::lease::sleep_until;
use crate::listing::query;
use crate::lock::{ROUND_MS_MIN, is_rejection};
use crate::stream::LastContact;
use crate::transport::{Call, Wait};
use crate::watch::KeyWatch;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use holdfast_api::http::KeyPage;
use holdfast_api::watch::{KeyEvent, KeyPosition};
use holdfast_api::{ApiErrorKind, LeaseConfig};
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Minimum silence that counts as lost contact. A healthy watch can be silent for 5 s.
const SILENCE_MS_MIN: u64 = 7_000;
/// Timeout for fetching a new holder's ttl, which events omit. It is short because it delays the next value.
const TTL_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The stream of [`Client::watch_holder`].
pub struct HolderWatch {
    reports: BoxStream<'static, Result<HolderReport, ClientError>>,
    is_known: bool,
}

impl HolderWatch {
    /// Returns false before the stream's first value, and if its last value was a `None` caused by lost
    /// contact with the cluster. In both cases the key may be held.
    pub fn is_known(&self) -> bool {
        self.is_known
    }
}

impl Stream for HolderWatch {
    type Item = Result<Option<Holder>, ClientError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let report = ready!(self.reports.poll_next_unpin(context));
        Poll::Ready(report.map(|report| {
            let report = report?;
            self.is_known = report.is_some();
            Ok(report.flatten())
        }))
    }
}

impl fmt::Debug for HolderWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HolderWatch").field("is_known", &self.is_known).finish_non_exhaustive()
    }
}

impl Client {
    /// Yields the holder of a key now, and again whenever it changes. `None` means that the key is free, or that
    /// the holder is [not known](HolderWatch::is_known).
    ///
    /// The stream never ends, and survives outages of any length. After no contact for the last holder's ttl,
    /// it yields `None`. After reconnecting or missing changes, it continues with the current holder. An
    /// error is a refusal, such as `Forbidden` or a response from another cluster; the next read retries.
    pub fn watch_holder(&self, name: &str, namespace: &str) -> HolderWatch {
        let follower = HolderFollower {
            client: self.clone(),
            name: name.to_owned(),
            namespace: namespace.to_owned(),
            events: None,
            reported: None,
            ttl_ms: LeaseConfig::default().expiry_ms,
            contact: LastContact::default(),
        };
        let reports =
            stream::unfold(follower, |mut follower| async { Some((follower.next().await, follower)) });
        HolderWatch { reports: reports.boxed(), is_known: false }
    }
}

/// `None` if the holder is unknown, and `Some(None)` if the key is free.
type HolderReport = Option<Option<Holder>>;

struct HolderFollower {
    client: Client,
    name: String,
    namespace: String,
    /// The key's events. `None` until the key has been listed, and again after a gap in the events.
    events: Option<BoxStream<'static, Result<KeyEvent, ClientError>>>,
    reported: HolderReport,
    /// The last ttl that could be read. After this long without contact (7 s or more), the holder is unknown.
    ttl_ms: u64,
    contact: LastContact,
}

impl HolderFollower {
    async fn next(&mut self) -> Result<HolderReport, ClientError> {
        let silence = until_silent(self.contact.clone(), self.ttl_ms.max(SILENCE_MS_MIN));
        let is_known = self.reported.is_some();
        self.reported = tokio::select! {
            biased;
            holder = self.next_change() => Some(holder?),
            () = silence, if is_known => {
                self.events = None;
                None
            }
        };
        Ok(self.reported.clone())
    }

    async fn next_change(&mut self) -> Result<Option<Holder>, ClientError> {
        loop {
            let round = Wait::from_now(ROUND_MS_MIN);
            match self.read().await {
                Ok(holder) if self.reported.as_ref() == Some(&holder) => continue,
                Ok(holder) => return Ok(holder),
                Err(error) if error.kind() == Some(ApiErrorKind::Gone) => self.events = None,
                Err(error) if is_lasting(&error) => return Err(error),
                Err(error) => tracing::debug!(key = self.name, %error, "the holder watch failed; retrying"),
            }
            sleep(Duration::from_millis(round.left_ms())).await;
        }
    }

    async fn read(&mut self) -> Result<Option<Holder>, ClientError> {
        while let Some(events) = &mut self.events
            && let Some(event) = events.next().await
        {
            let event = event?;
            if event.name == self.name {
                let holder = Holder::after(event);
                if let Some(holder) = &holder {
                    self.look_up_ttl(holder.token).await;
                }
                return Ok(holder);
            }
        }
        // Read the key through a one-row listing, since a listing also returns the log index to watch from.
        let namespace = Some(self.namespace.clone());
        let prefix = Some(self.name.clone());
        let query = query([("namespace", namespace.clone()), ("prefix", prefix.clone())], Some(1), None);
        let reply = self.client.run(&Call { query, ..self.client.get(["ctrl", "keys"]) }).await?;
        let KeyPage { keys, index, .. } = reply.json()?;
        self.contact.record();
        let watch = KeyWatch { namespace, prefix, from: index.map(KeyPosition::end_of), renewals: false };
        let client = self.client.pinned_to(reply.cluster);
        self.events = Some(client.watch_keys_noting(watch, self.contact.clone()).boxed());
        let key = keys.into_iter().find(|key| key.name == self.name);
        self.ttl_ms = key.as_ref().and_then(|key| key.ttl_ms).unwrap_or(self.ttl_ms);
        Ok(key.and_then(Holder::of_key))
    }

    async fn look_up_ttl(&mut self, token: u64) {
        if let Ok(Ok(key)) =
            timeout(TTL_LOOKUP_TIMEOUT, self.client.get_key(&self.name, &self.namespace)).await
            && key.token == token
        {
            self.ttl_ms = key.ttl_ms.unwrap_or(self.ttl_ms);
        }
    }
}

async fn until_silent(contact: LastContact, silence_ms: u64) {
    // Let the watch read pending bytes first: `contact` advances only while the caller polls the stream.
    sleep(Duration::from_millis(ROUND_MS_MIN)).await;
    loop {
        let at_ms = contact.at_ms();
        sleep_until(at_ms.saturating_add(silence_ms)).await;
        if contact.at_ms() == at_ms {
            return;
        }
    }
}

/// Returns whether `error` is permanent. A gateway's 5xx page counts as transient.
fn is_lasting(error: &ClientError) -> bool {
    is_rejection(error)
        && !matches!(error, ClientError::BadResponse { detail, .. } if detail.starts_with("status 5"))
}
