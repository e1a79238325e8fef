//! The built-in store, as drones and the command line reach it: over the API of any one controller.
//! The routes for uploads of code have the same protocol, whatever the store is.
//!
//! Requests stay with one controller while it works. A slow request may be the link's fault, so it only
//! triggers a readiness probe: the client switches if its controller fails that while another one passes.
//! A transfer that is advancing stays where it is.
//! Failures are not recorded in the shared list, since a full disk must not move the drone's session.

use crate::connection::{CONNECT_TIMEOUT, MeteredClient, SendError};
use crate::error::{FilesError, Result};
use crate::http::innermost;
use crate::link::{Link, STALL_TIMEOUT, Turn};
use crate::objects::{Folder, Objects, READ_BYTES_MAX, joined};
use crate::traffic::Payload;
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
/// In a response about an object: its size, or [`MISSING`]. A status 404 alone may come from a proxy.
pub const SIZE_HEADER: &str = "x-holdfast-object-size";
pub const MISSING: &str = "missing";
/// How long a controller may wait for the replicas.
pub const COPIES_TIMEOUT: Duration = Duration::from_secs(20);

/// A controller that has sent nothing for this long, while a request waits, is asked whether it is ready.
const QUIET: Duration = Duration::from_millis(200);
/// How long that controller has to respond before the others are probed too.
const READY_HEAD_START: Duration = Duration::from_millis(300);
const READY_TIMEOUT: Duration = Duration::from_secs(4);
/// For how long a request is repeated once every controller has failed it. An election takes less.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);
/// The same while the replicas are catching up. A new attempt at the save would upload everything again.
const BUSY_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How often the preferred controller is checked while another one is in use.
const RETURN_INTERVAL: Duration = Duration::from_secs(10);

/// How to reach the controllers of a cluster.
#[derive(Clone)]
pub struct ClusterAccess {
    pub tls: ClientTls,
    pub members: Members,
    /// This machine's address. A controller there is preferred, since its replica is read without the
    /// network.
    pub near: Option<IpAddr>,
}

#[derive(Clone)]
pub(crate) struct Controllers {
    /// For probes and the list of members.
    http: reqwest::Client,
    transfers: MeteredClient,
    link: Arc<Link>,
    access: ClusterAccess,
    /// The path above the routes `object` and `objects`.
    prefix: Arc<str>,
    choice: Arc<Mutex<Choice>>,
    /// Held while the chosen controller is asked whether it is ready.
    asking: Arc<tokio::sync::Mutex<()>>,
}

struct Choice {
    /// Absent for the preferred one.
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

    /// Whether another controller would respond in the same way.
    fn is_final(&self) -> bool {
        let is_refusal = self.status.is_client_error() && self.status != StatusCode::NOT_FOUND;
        self.status.is_success()
            || self.is_missing()
            || is_refusal
            || self.status == StatusCode::INSUFFICIENT_STORAGE
    }

    /// A replica that the majority needs is still fetching, and goes on with that meanwhile.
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

    /// Resolves once another controller than the one at `url` is chosen.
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

    /// As [`Self::replaced`], but not during progress: on a congested link, any probe may be the slowest.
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

    /// Returns a success, or the reply about a missing object. Every request may be repeated.
    async fn request(&self, request: Request) -> Result<Reply> {
        let turn = Arc::new(self.link.turn(request.payload).await);
        let began = Instant::now();
        let mut failures = 0;
        let mut asked = Vec::new();
        let members = &self.access.members;
        // A controller's own words say more than that another one is down.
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

    /// Also shows that the reply is a controller's.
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
    let why = holdfast_tls::explain(error).unwrap_or_else(|| innermost(error).to_string());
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

    /// Each controller collects its own replica.
    async fn delete(&self, _: &Folder, _: &str) -> Result<()> {
        Ok(())
    }
}
