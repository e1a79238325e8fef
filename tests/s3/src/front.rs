//! The HTTP relay that clients talk to, and its faults.

use crate::upstream::{Upstream, refusal};
use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use std::collections::HashMap;
use std::error::Error;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Connections are closed, and new ones are refused.
    Down,
    /// Every request waits this long.
    Slow(Duration),
    /// Every PUT gets status 507.
    Full,
    /// Every request gets status 403.
    Denied,
    /// PUTs wait until the fault is changed. They then arrive, even if their client is gone.
    HoldPuts,
    /// Reads and listings wait until the fault is changed.
    HoldGets,
    /// As `HoldPuts`, for the objects whose name contains this.
    HoldPutsOf(&'static str),
    /// Every request gets this status and code.
    Refuses(u16, &'static str),
    /// The next request gets this status and code, and has no effect.
    RefusesOne(u16, &'static str),
    /// Every listing gets status 200 and this body.
    Lists(&'static str),
    /// Every DELETE gets status 403, as under a policy that lacks `s3:DeleteObject`.
    RefusesDeletes,
    /// The next request never gets a response, and has no effect.
    IgnoresOne,
    /// As on R2 and Google Cloud Storage, a PUT gets status 429 within a second after another to the same
    /// name.
    OneWriteASecond,
    /// As in a bucket with Object Lock, a PUT without a checksum gets status 400.
    RequiresChecksums,
    /// A PUT with a checksum gets status 501.
    RefusesChecksums,
}

/// Requests that have reached the front, by the kinds that a bill has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Requests {
    pub puts: u64,
    pub listings: u64,
    pub gets: u64,
    pub deletes: u64,
    /// Those that `OneWriteASecond` or `RefusesDeletes` has refused.
    pub refused: u64,
}

/// A new fault, and where to confirm that it is in force.
type Command = (Option<Fault>, std::sync::mpsc::Sender<()>);
pub(crate) type Commands = mpsc::UnboundedSender<Command>;

pub(crate) struct Front {
    pub upstream: Arc<Upstream>,
    pub held: AtomicUsize,
    pub requests: AtomicU64,
    pub uploaded_bytes: AtomicU64,
    pub counts: Mutex<Requests>,
    /// When each name was last written under `OneWriteASecond`.
    written: Mutex<HashMap<String, Instant>>,
    fault: watch::Sender<Option<Fault>>,
}

/// Binds a socket that shares its port. One such socket never listens, and keeps other tests off the port while the front is down.
pub(crate) fn bind(address: SocketAddr) -> TcpSocket {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }.unwrap();
    socket.set_reuseport(true).unwrap();
    socket.bind(address).unwrap_or_else(|error| panic!("cannot listen on {address}: {error}"));
    socket
}

fn is_listing(request: &Request<Bytes>) -> bool {
    request.uri().query().is_some_and(|query| query.contains("list-type="))
}

impl Front {
    pub fn new(upstream: Upstream) -> Self {
        Self {
            upstream: Arc::new(upstream),
            held: AtomicUsize::new(0),
            requests: AtomicU64::new(0),
            uploaded_bytes: AtomicU64::new(0),
            counts: Mutex::default(),
            written: Mutex::default(),
            fault: watch::Sender::new(None),
        }
    }

    /// Listens from the first command on, until the commands end.
    pub async fn serve(self: Arc<Self>, port: TcpSocket, mut commands: mpsc::UnboundedReceiver<Command>) {
        let mut listener: Option<TcpListener> = None;
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                command = commands.recv() => {
                    let Some((fault, done)) = command else { return };
                    if fault == Some(Fault::Down) {
                        listener = None;
                        connections.shutdown().await;
                    } else if listener.is_none() {
                        listener = Some(bind(port.local_addr().unwrap()).listen(1024).unwrap());
                    }
                    self.fault.send_if_modified(|old| std::mem::replace(old, fault) != fault);
                    done.send(()).unwrap();
                }
                Some(accepted) = async { Some(listener.as_ref()?.accept().await) } => {
                    let Ok((stream, _)) = accepted else { continue };
                    let _ = stream.set_nodelay(true);
                    let front = self.clone();
                    let service = service_fn(move |request| front.clone().receive(request));
                    connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
                }
                Some(_) = connections.join_next() => {}
            }
        }
    }

    async fn receive(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<Full<Bytes>>, Box<dyn Error + Send + Sync>> {
        self.requests.fetch_add(1, Ordering::SeqCst);
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        self.uploaded_bytes.fetch_add(body.len() as u64, Ordering::SeqCst);
        // In a task of its own, the request outlives its connection.
        Ok(tokio::spawn(self.relay(Request::from_parts(head, body))).await?.map(Full::new))
    }

    fn count(&self, request: &Request<Bytes>) {
        let counts = &mut *self.counts.lock().unwrap();
        *match *request.method() {
            Method::PUT => &mut counts.puts,
            Method::DELETE => &mut counts.deletes,
            _ if is_listing(request) => &mut counts.listings,
            _ => &mut counts.gets,
        } += 1;
    }

    fn is_too_soon(&self, path: &str) -> bool {
        let mut written = self.written.lock().unwrap();
        written.retain(|_, at| at.elapsed() < Duration::from_secs(1));
        let is_too_soon = written.contains_key(path);
        written.entry(path.to_owned()).or_insert_with(Instant::now);
        is_too_soon
    }

    async fn relay(self: Arc<Self>, request: Request<Bytes>) -> Response<Bytes> {
        let mut faults = self.fault.subscribe();
        let path = request.uri().path();
        let fault = match *faults.borrow_and_update() {
            Some(Fault::HoldPutsOf(part)) => path.contains(part).then_some(Fault::HoldPuts),
            fault => fault,
        };
        self.count(&request);
        let has_checksum = request.headers().keys().any(|name| name.as_str().starts_with("x-amz-checksum-"));
        match (fault, request.method()) {
            (Some(Fault::RequiresChecksums), &Method::PUT) if !has_checksum => {
                return refusal(
                    400,
                    "InvalidRequest",
                    "Object Lock requires Content-MD5 or an x-amz-checksum- header.",
                );
            }
            (Some(Fault::RefusesChecksums), &Method::PUT) if has_checksum => {
                return refusal(501, "NotImplemented", "A header is not supported.");
            }
            (Some(Fault::Refuses(status, code)), _) => {
                return refusal(status, code, "The request is refused.");
            }
            (Some(Fault::RefusesOne(status, code)), _) if self.fault.send_replace(None).is_some() => {
                return refusal(status, code, "The request is refused.");
            }
            (Some(Fault::Lists(page)), _) if is_listing(&request) => return Response::new(page.into()),
            (Some(Fault::RefusesDeletes), &Method::DELETE) => {
                self.counts.lock().unwrap().refused += 1;
                return refusal(403, "AccessDenied", "Access Denied");
            }
            (Some(Fault::OneWriteASecond), &Method::PUT) if self.is_too_soon(path) => {
                self.counts.lock().unwrap().refused += 1;
                return refusal(429, "SlowDown", "Reduce your request rate.");
            }
            (Some(Fault::IgnoresOne), _) if self.fault.send_replace(None).is_some() => {
                std::future::pending().await
            }
            // Like S3 after a wrong signature, it repeats the credentials, which a client must not pass on.
            (Some(Fault::Denied), _) => return refusal(403, "AccessDenied", &self.upstream.key),
            (Some(Fault::Full), &Method::PUT) => {
                return refusal(507, "InsufficientStorage", "No space is left.");
            }
            (Some(Fault::Slow(delay)), _) => tokio::time::sleep(delay).await,
            (Some(Fault::HoldPuts), &Method::PUT) | (Some(Fault::HoldGets), &Method::GET | &Method::HEAD) => {
                self.held.fetch_add(1, Ordering::SeqCst);
                faults.changed().await.unwrap();
                let response = self.upstream.send(request).await;
                self.held.fetch_sub(1, Ordering::SeqCst);
                return response;
            }
            _ => {}
        }
        self.upstream.send(request).await
    }
}
