//! The client of the built-in store. Drones and the command line reach the store through the API of any one
//! controller. Uploads of code use the same protocol, whatever the store is.
//!
//! Requests stay with one controller while it works. A slow request may be the network's fault, so it only
//! triggers a readiness check: the client switches if its controller fails the check and another passes. A
//! transfer that makes progress is never moved. The drone's session chooses its controller from the same
//! member list. Failures here are not recorded in that list, or a full disk would make the session move too.

use crate::store::connection::{CONNECT_TIMEOUT, MeteredClient, SendError};
use crate::store::error::{FilesError, Result};
use crate::store::link::{Link, STALL_TIMEOUT, Turn};
use crate::store::objects::{Folder, Objects, READ_BYTES_MAX, joined};
use crate::store::traffic::Payload;
use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::select_ok;
use holdfast_members::Members;
use holdfast_tls::ClientTls;
use parking_lot::Mutex;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, StatusCode};
use std::error::Error;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub(crate) const FILES_PATH: &str = "/ctrl/files";
pub const OBJECT_PATH: &str = "/ctrl/files/object";
pub const LISTING_PATH: &str = "/ctrl/files/objects";
pub const OCTETS: &str = "application/octet-stream";
/// The response header with an object's size, or [`MISSING`]. A bare 404 could come from a proxy.
pub const SIZE_HEADER: &str = "x-holdfast-object-size";
pub const MISSING: &str = "missing";
/// How long a controller may wait for the other controllers' replicas of the built-in store.
pub const COPIES_TIMEOUT: Duration = Duration::from_secs(20);

/// A controller that is silent for this long during a request gets a readiness probe.
const QUIET: Duration = Duration::from_millis(200);
/// How long the current controller has to answer the probe before the others are probed too.
const READY_HEAD_START: Duration = Duration::from_millis(300);
const READY_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a request is retried if every controller fails it. An election takes less time.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// The retry timeout while replicas catch up. It is long, since a failed save must upload everything again.
const BUSY_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How often the preferred controller is checked while another one is in use.
const RETURN_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub struct ClusterAccess {
    pub tls: ClientTls,
    pub members: Members,
    /// This machine's address. A controller there is preferred, since its replica is read locally.
    pub near: Option<IpAddr>,
}

#[derive(Clone)]
pub(crate) struct Controllers {
    /// The client for readiness probes and for the member list.
    http: reqwest::Client,
    transfers: MeteredClient,
    link: Arc<Link>,
    access: ClusterAccess,
    /// The URL path under which a controller serves this store's `object` and `objects` endpoints.
    prefix: Arc<str>,
    choice: Arc<Mutex<Choice>>,
    /// Held during a readiness probe, so that only one runs at a time.
    asking: Arc<tokio::sync::Mutex<()>>,
}

struct Choice {
    /// The controller in use. `None` means the preferred controller.
    url: Option<String>,
    heard_at: Instant,
    preferred_checked_at: Instant,
}

struct Request {
    method: Method,
    path: &'static str,
    query: Vec<(&'static str, String)>,
    body: Option<Bytes>,
    payload: Payload,
}

impl Request {
    fn new(method: Method, path: &'static str, folder: &Folder, object: Option<&str>) -> Self {
        let mut query = match folder {
            Folder::Key { namespace, name } => vec![("namespace", namespace.clone()), ("name", name.clone())],
            other => vec![("folder", other.path())],
        };
        query.extend(object.map(|name| ("object", name.to_owned())));
        Self { method, path, query, body: None, payload: Payload::Small }
    }
}

struct Reply {
    status: StatusCode,
    size: Option<String>,
    body: Bytes,
}

impl Reply {
    fn is_missing(&self) -> bool {
        self.status == StatusCode::NOT_FOUND && self.size.as_deref() == Some(MISSING)
    }

    /// Returns true if another controller would give the same response, so that a retry is pointless.
    fn is_final(&self) -> bool {
        let is_refusal = self.status.is_client_error() && self.status != StatusCode::NOT_FOUND;
        self.status.is_success()
            || self.is_missing()
            || is_refusal
            || self.status == StatusCode::INSUFFICIENT_STORAGE
    }

    /// Returns true if the request failed because a store replica needed for a majority is catching up.
    fn is_busy(&self) -> bool {
        serde_json::from_slice::<serde_json::Value>(&self.body).is_ok_and(|body| body["code"] == "Overloaded")
    }

    fn message(&self) -> String {
        let body: serde_json::Value = serde_json::from_slice(&self.body).unwrap_or_default();
        match body["message"].as_str() {
            Some(message) => message.to_owned(),
            None => format!("the controller has responded with {}", self.status),
        }
    }
}

impl Controllers {
    pub fn new(access: ClusterAccess, prefix: &str) -> Result<Self> {
        let http = holdfast_resolver::http::client(&access.tls, CONNECT_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .build()
            .map_err(|error| FilesError::Invalid(format!("cannot set up the HTTP client: {error}")))?;
        let choice = Choice { url: None, heard_at: Instant::now(), preferred_checked_at: Instant::now() };
        let link = Arc::new(Link::default());
        Ok(Self {
            http,
            transfers: MeteredClient::new(access.tls.clone(), link.clone()),
            link,
            access,
            prefix: prefix.into(),
            choice: Arc::new(Mutex::new(choice)),
            asking: Arc::default(),
        })
    }

    fn chosen(&self) -> Option<String> {
        let known = self.access.members.order();
        let host =
            self.access.near.map(|ip| if ip.is_ipv4() { format!("://{ip}:") } else { format!("://[{ip}]:") });
        let list = self.access.members.list();
        let mut urls = list.configured().iter().chain(list.advertised());
        let near = host.and_then(|host| urls.find(|url| url.contains(&host)));
        let preferred = near.or(list.configured().first())?.clone();
        let mut choice = self.choice.lock();
        let chosen = choice.url.as_ref().filter(|url| known.contains(url)).unwrap_or(&preferred).clone();
        if chosen != preferred && choice.preferred_checked_at.elapsed() >= RETURN_INTERVAL {
            choice.preferred_checked_at = Instant::now();
            let this = self.clone();
            tokio::spawn(async move { this.ready(&preferred).await.map(|it| this.choose(it)) });
        }
        Some(chosen)
    }

    fn choose(&self, controller: &str) {
        let now = Instant::now();
        *self.choice.lock() =
            Choice { url: Some(controller.to_owned()), heard_at: now, preferred_checked_at: now };
    }

    async fn ready<'a>(&self, controller: &'a str) -> std::result::Result<&'a str, ()> {
        let response = self.http.get(format!("{controller}/ctrl/ready")).timeout(READY_TIMEOUT).send().await;
        let body = response.and_then(reqwest::Response::error_for_status).map_err(drop)?.bytes().await;
        body.map(|_| controller).map_err(drop)
    }

    /// Resolves once a controller other than `url` is chosen. Whenever `url` has sent nothing for `QUIET`,
    /// checks which controller is ready, and switches if another one answers first.
    async fn replaced(&self, url: &str) {
        loop {
            sleep(QUIET).await;
            let _asking = self.asking.lock().await;
            if self.chosen().as_deref() != Some(url) {
                return;
            }
            let known = self.access.members.order();
            if known.len() == 1 || self.choice.lock().heard_at.elapsed() < QUIET {
                continue;
            }
            let asked = known.iter().map(|controller| {
                let delay = if controller == url { Duration::ZERO } else { READY_HEAD_START };
                sleep(delay).then(|()| self.ready(controller)).boxed()
            });
            match select_ok(asked).await {
                Ok((ready, _)) if ready == url => self.choice.lock().heard_at = Instant::now(),
                Ok((ready, _)) => return self.choose(ready),
                Err(()) => {}
            }
        }
    }

    /// Resolves when a request to `url` should be abandoned: another controller is chosen, and the transfer
    /// has stalled. A failed readiness probe alone is not enough, since congestion can delay any probe.
    async fn given_up(&self, url: &str, turn: &Turn) {
        loop {
            self.replaced(url).await;
            if !turn.is_advancing() {
                return;
            }
        }
    }

    async fn send(
        &self,
        controller: &str,
        request: &Request,
        turn: &Arc<Turn>,
    ) -> std::result::Result<Reply, String> {
        let failed = |error: SendError| match error {
            SendError::Connect(error) => cannot_reach(controller, &error),
            SendError::Lost(error) => cannot_reach(controller, &*error),
            SendError::Stalled(_) => format!("{controller} does not respond"),
        };
        let url = format!("{controller}{}/{}", self.prefix, request.path);
        let builder = self.http.request(request.method.clone(), url);
        let mut builder = self.access.members.prepare(builder, controller).query(&request.query);
        if let Some(body) = request.body.clone() {
            builder = builder.header(CONTENT_TYPE, OCTETS).body(body);
        }
        let built = builder.build().and_then(http::Request::<reqwest::Body>::try_from);
        let built = built.map_err(|error| cannot_reach(controller, &error))?;
        let sent = self.transfers.send(built, turn, COPIES_TIMEOUT + STALL_TIMEOUT).await;
        let (head, mut incoming) = sent.map_err(failed)?.into_parts();
        let response = reqwest::Response::from(http::Response::from_parts(head, Bytes::new()));
        if self.access.members.observe(&self.http, controller, &response).is_some() {
            return Err(format!("{controller} accepts only TLS"));
        }
        let mut body = Vec::with_capacity(incoming.declared_len().min(READ_BYTES_MAX) as usize);
        while let Some(chunk) = incoming.chunk().await.map_err(failed)? {
            body.extend_from_slice(&chunk);
            if body.len() as u64 > READ_BYTES_MAX {
                return Err(format!("the response of {controller} is too long"));
            }
        }
        let size = response.headers().get(SIZE_HEADER).and_then(|it| it.to_str().ok()).map(str::to_owned);
        Ok(Reply { status: response.status(), size, body: body.into() })
    }

    /// Sends `request`, with retries (all are idempotent). A "missing object" reply counts as a success.
    async fn request(&self, request: Request) -> Result<Reply> {
        let turn = Arc::new(self.link.turn(request.payload).await);
        let began = Instant::now();
        let mut failures = 0;
        let mut asked = Vec::new();
        let members = &self.access.members;
        // Prefer reporting a controller's error message over another controller's connection failure.
        let mut refusal = None;
        loop {
            let url = self.chosen().ok_or_else(|| FilesError::Store("no controller is known".into()))?;
            let why = tokio::select! {
                biased;
                sent = self.send(&url, &request, &turn) => match sent {
                    Ok(reply) if reply.is_final() => {
                        self.choice.lock().heard_at = Instant::now();
                        if reply.status.is_success() {
                            turn.note_success(request.body.as_ref().unwrap_or(&reply.body).len());
                        }
                        let is_good = reply.status.is_success() || reply.is_missing();
                        return if is_good { Ok(reply) } else { Err(FilesError::Store(reply.message())) };
                    }
                    Ok(reply) if reply.is_busy() && began.elapsed() < BUSY_TIMEOUT => {
                        sleep(RETRY_PAUSE).await;
                        continue;
                    }
                    Ok(reply) => refusal.insert(reply.message()).clone(),
                    Err(why) => why,
                },
                () = self.given_up(&url, &turn) => continue,
            };
            if self.chosen().as_ref() == Some(&url) {
                asked.push(url);
                let next = members.list().next_in_turn(&mut asked, members.now_ms());
                self.choose(&next);
            }
            let known = members.order();
            failures += 1;
            if failures >= known.len() && began.elapsed() >= RETRY_TIMEOUT {
                return Err(FilesError::Store(refusal.unwrap_or(why)));
            }
            if failures % known.len() == 0 {
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn upload(&self, mut request: Request, pieces: Vec<Bytes>) -> Result<()> {
        let body = joined(pieces);
        request.payload = Payload::Upload(body.len() as u64);
        request.body = Some(body);
        match self.request(request).await? {
            reply if reply.is_missing() => Err(FilesError::Damaged(reply.message())),
            reply => Self::size_in(&reply).map(drop),
        }
    }

    /// Parses the size header, whose presence also proves that the reply came from a controller.
    fn size_in(reply: &Reply) -> Result<u64> {
        let size = reply.size.as_ref().and_then(|size| size.parse().ok());
        size.ok_or_else(|| FilesError::Store(format!("the response lacks the header {SIZE_HEADER}")))
    }

    async fn download(
        &self,
        folder: &Folder,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<Option<(Bytes, u64)>> {
        let mut request = Request::new(Method::GET, "object", folder, Some(name));
        request.payload = Payload::of_read(name, range.as_ref());
        request.query.extend(
            range.iter().flat_map(|it| [("start", it.start.to_string()), ("end", it.end.to_string())]),
        );
        match self.request(request).await? {
            reply if reply.is_missing() => Ok(None),
            reply => Self::size_in(&reply).map(|size| Some((reply.body, size))),
        }
    }
}

fn cannot_reach(controller: &str, error: &(dyn Error + 'static)) -> String {
    let why = holdfast_tls::failure_reason(error);
    format!("cannot reach {controller}: {why}")
}

#[async_trait]
impl Objects for Controllers {
    async fn put(&self, folder: &Folder, name: &str, pieces: Vec<Bytes>) -> Result<()> {
        self.upload(Request::new(Method::PUT, "object", folder, Some(name)), pieces).await
    }

    async fn put_save(&self, folder: &Folder, name: &str, pieces: Vec<Bytes>) -> Result<()> {
        let mut request = Request::new(Method::PUT, "object", folder, Some(name));
        request.query.push(("save", "true".to_owned()));
        self.upload(request, pieces).await
    }

    async fn get(&self, folder: &Folder, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        Ok(self.download(folder, name, range).await?.map(|(bytes, _)| bytes))
    }

    async fn size(&self, folder: &Folder, name: &str) -> Result<Option<u64>> {
        Ok(self.download(folder, name, Some(0..0)).await?.map(|(_, size)| size))
    }

    async fn list(&self, folder: &Folder) -> Result<Vec<(String, u64)>> {
        let reply = self.request(Request::new(Method::GET, "objects", folder, None)).await?;
        let listing: std::collections::BTreeMap<String, u64> = serde_json::from_slice(&reply.body)
            .map_err(|error| FilesError::Store(format!("the response is no listing: {error}")))?;
        Ok(listing.into_iter().collect())
    }
}
