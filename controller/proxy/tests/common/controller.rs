//! A controller's side of the proxy socket.

use axum::Router;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::get;
use holdfast_api::certificates_socket::{CertificateReport, CertificateUpdate};
use holdfast_api::drone::{ControllerHandshake, VersionInfo};
use holdfast_api::http::{LEADER_HEADER, MEMBERS_HEADER};
use holdfast_api::key_url::Question;
use holdfast_api::proxy::{
    MessageFromProxy, MessageToProxy, NoRoute, ProxyHandshake, RouteInfo, SaveRequest, TokenHolder,
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tokio::net::TcpListener;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

/// What the controllers of a cluster share.
pub struct FakeCluster {
    /// The response for each token. Tokens that are not in here are held until they are, but not host names.
    routes: Mutex<HashMap<String, Value>>,
    received: Mutex<Vec<MessageFromProxy>>,
    /// Otherwise a new session is told at once that the cluster has no certificates.
    withholds_certificates: AtomicBool,
    /// The URLs of the members. Their number is also the version of the membership.
    members: Mutex<Vec<String>>,
    leader: Mutex<Option<String>>,
    listings: AtomicUsize,
    /// None: the routes have changed.
    to_proxies: broadcast::Sender<Option<Value>>,
}

/// A controller. It ends when this is dropped, and its sockets with it.
pub struct Controller {
    pub url: String,
    shared: Arc<FakeCluster>,
    is_ready: Arc<AtomicBool>,
    /// How often proxies have connected.
    sessions: Arc<AtomicUsize>,
    /// How often it was asked whether it is ready.
    ready_checks: Arc<AtomicUsize>,
    end: CancellationToken,
}

impl Drop for Controller {
    fn drop(&mut self) {
        self.end.cancel();
    }
}

#[derive(Clone)]
struct App {
    shared: Arc<FakeCluster>,
    is_ready: Arc<AtomicBool>,
    sessions: Arc<AtomicUsize>,
    ready_checks: Arc<AtomicUsize>,
    end: CancellationToken,
}

impl Controller {
    pub async fn start() -> Self {
        let to_proxies = broadcast::channel(64).0;
        let routes = Mutex::default();
        let received = Mutex::default();
        Self::with(Arc::new(FakeCluster {
            routes,
            received,
            members: Mutex::default(),
            leader: Mutex::default(),
            listings: AtomicUsize::new(0),
            withholds_certificates: AtomicBool::new(false),
            to_proxies,
        }))
        .await
    }

    /// Another controller of the same cluster.
    pub async fn another(&self) -> Self {
        Self::with(self.shared.clone()).await
    }

    /// Has all controllers list this one as a member.
    pub fn join(&self) {
        self.shared.members.lock().push(self.url.clone());
    }

    /// Has all controllers name this one as their leader.
    pub fn lead(&self) {
        *self.shared.leader.lock() = Some(self.url.clone());
    }

    async fn with(shared: Arc<FakeCluster>) -> Self {
        let is_ready = Arc::new(AtomicBool::new(true));
        let end = CancellationToken::new();
        let sessions = Arc::new(AtomicUsize::new(0));
        let ready_checks = Arc::new(AtomicUsize::new(0));
        let app = App {
            shared: shared.clone(),
            is_ready: is_ready.clone(),
            sessions: sessions.clone(),
            ready_checks: ready_checks.clone(),
            end: end.clone(),
        };
        let ready = |State(app): State<App>| async move {
            app.ready_checks.fetch_add(1, Ordering::Relaxed);
            if app.is_ready.load(Ordering::Relaxed) {
                StatusCode::OK
            } else {
                StatusCode::SERVICE_UNAVAILABLE
            }
        };
        let members = |State(app): State<App>| async move {
            app.shared.listings.fetch_add(1, Ordering::Relaxed);
            let members: Vec<_> = app.shared.members.lock().iter().map(|url| json!({"url": url})).collect();
            json!({"members": members}).to_string()
        };
        let with_version = |State(app): State<App>, response: axum::response::Response| async move {
            let leader = app.shared.leader.lock().clone().map(|url| [(LEADER_HEADER, url)]);
            (leader, [(MEMBERS_HEADER, app.shared.members.lock().len().to_string())], response)
        };
        let router = Router::new()
            .route("/pub/health", get(|| async { "" }))
            .route("/ctrl/ready", get(ready))
            .route("/ctrl/c/{cluster}/proxy-socket", get(socket))
            .route("/ctrl/cluster", get(members))
            .layer(axum::middleware::map_response_with_state(app.clone(), with_version))
            .with_state(app);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let ended = end.clone();
        tokio::spawn(async move {
            tokio::select! {
                served = axum::serve(listener, router) => served.unwrap(),
                () = ended.cancelled() => {}
            }
        });
        Self { url, shared, is_ready, sessions, ready_checks, end }
    }

    /// Sets where a token leads, and answers those who have asked.
    pub fn set_route(&self, token: &str, route: Option<RouteInfo>) {
        let reason = route.is_none().then_some(NoRoute::Ended);
        self.set_answer(token, json!({"route_info": route, "reason": reason}));
    }

    /// The same with any fields of a response.
    pub fn set_answer(&self, token: &str, mut answer: Value) {
        answer["token"] = token.into();
        self.set_message(token, json!({"RouteInfoResponse": answer}));
    }

    /// The same with any message.
    pub fn set_message(&self, token: &str, message: Value) {
        self.shared.routes.lock().insert(token.to_owned(), message);
        let _ = self.shared.to_proxies.send(None);
    }

    pub fn push(&self, message: MessageToProxy) {
        self.push_json(json!(message));
    }

    pub fn push_json(&self, message: Value) {
        let _ = self.shared.to_proxies.send(Some(message));
    }

    pub fn set_ready(&self, is_ready: bool) {
        self.is_ready.store(is_ready, Ordering::Relaxed);
    }

    /// Makes the next sessions get only the certificates that the test pushes.
    pub fn withhold_certificates(&self) {
        self.shared.withholds_certificates.store(true, Ordering::Relaxed);
    }

    pub fn certificate_reports(&self) -> Vec<CertificateReport> {
        let report = |message: &MessageFromProxy| match message {
            MessageFromProxy::Certificates(report) => Some(report.clone()),
            _ => None,
        };
        self.shared.received.lock().iter().filter_map(report).collect()
    }

    pub fn sessions(&self) -> usize {
        self.sessions.load(Ordering::Relaxed)
    }

    /// How often the members were requested.
    pub fn listings(&self) -> usize {
        self.shared.listings.load(Ordering::Relaxed)
    }

    pub fn ready_checks(&self) -> usize {
        self.ready_checks.load(Ordering::Relaxed)
    }

    /// How often proxies have asked about the token.
    pub fn questions(&self, token: &str) -> usize {
        let is_question = |message: &&MessageFromProxy| matches!(message, MessageFromProxy::RouteInfoRequest(request) if request.token == token);
        self.shared.received.lock().iter().filter(is_question).count()
    }

    /// All that have come, in their order.
    pub fn save_requests(&self) -> Vec<SaveRequest> {
        let request = |message: &MessageFromProxy| match message {
            MessageFromProxy::SaveRequest(request) => Some(request.clone()),
            _ => None,
        };
        self.shared.received.lock().iter().filter_map(request).collect()
    }

    /// All `InUse` messages that have come, in their order.
    pub fn reports(&self) -> Vec<Vec<TokenHolder>> {
        let holders = |message: &MessageFromProxy| match message {
            MessageFromProxy::InUse(holders) => Some(holders.clone()),
            _ => None,
        };
        self.shared.received.lock().iter().filter_map(holders).collect()
    }

    /// How many keep-alives have come for the backend.
    pub fn keep_alives(&self, backend: &str) -> usize {
        let message = MessageFromProxy::KeepAlive(backend.to_owned());
        self.shared.received.lock().iter().filter(|received| **received == message).count()
    }
}

async fn socket(
    State(app): State<App>,
    Path(cluster): Path<String>,
    upgrade: WebSocketUpgrade,
) -> axum::response::Response {
    assert_eq!(cluster, super::CLUSTER);
    upgrade.on_upgrade(async move |socket| {
        tokio::select! {
            () = serve(&app, socket) => {}
            () = app.end.cancelled() => {}
        }
    })
}

/// The response to a question about a host name alone, which no key has.
fn unknown_host(question: &str) -> Option<Value> {
    let answer = json!({"token": question, "route_info": null, "reason": NoRoute::Unknown});
    Question::parse(question).filter(|it| it.token.is_empty()).map(|_| json!({"RouteInfoResponse": answer}))
}

async fn serve(app: &App, mut socket: WebSocket) {
    let Some(Ok(Message::Text(text))) = socket.recv().await else { return };
    let handshake: ProxyHandshake = serde_json::from_str(&text).unwrap();
    assert!(handshake.name.starts_with("px-") && handshake.saves && handshake.saves_always);
    let answer = ControllerHandshake {
        version: VersionInfo::current(),
        name: "co-1".into(),
        cluster_id: None,
        lease: None,
        max_ttl_ms: None,
        resumed: false,
        parts: true,
        conditions: true,
        files: true,
        alarms: true,
        addresses: true,
        undelivered: true,
        small_saves: true,
        reports: true,
        certificates: true,
        closes: true,
    };
    let mut to_proxies = app.shared.to_proxies.subscribe();
    socket.send(Message::text(serde_json::to_string(&answer).unwrap())).await.unwrap();
    if handshake.certificates && !app.shared.withholds_certificates.load(Ordering::Relaxed) {
        let none = CertificateUpdate { restarts: true, cursor: Some("0".into()), ..Default::default() };
        let text = serde_json::to_string(&MessageToProxy::Certificates(none)).unwrap();
        socket.send(Message::text(text)).await.unwrap();
    }
    app.sessions.fetch_add(1, Ordering::Relaxed);
    let mut asked: Vec<String> = Vec::new();
    loop {
        let mut messages = Vec::new();
        tokio::select! {
            frame = socket.recv() => match frame {
                Some(Ok(Message::Text(text))) => {
                    let Ok(message) = serde_json::from_str(&text) else {
                        let frame = CloseFrame { code: 4400, reason: "not a message".into() };
                        let _ = socket.send(Message::Close(Some(frame))).await;
                        return;
                    };
                    if let MessageFromProxy::RouteInfoRequest(request) = &message {
                        asked.push(request.token.clone());
                    }
                    app.shared.received.lock().push(message);
                }
                Some(Ok(_)) => {}
                _ => return,
            },
            message = to_proxies.recv() => messages.extend(message.unwrap()),
        }
        asked.retain(|token| {
            let answer = app.shared.routes.lock().get(token).cloned();
            let answer = answer.or_else(|| unknown_host(token));
            let is_known = answer.is_some();
            messages.extend(answer);
            !is_known
        });
        for message in messages {
            if socket.send(Message::text(serde_json::to_string(&message).unwrap())).await.is_err() {
                return;
            }
        }
    }
}
