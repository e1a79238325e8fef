//! Opens the WebSockets that [`crate::session`] and [`crate::proxies`] serve.

use crate::app::App;
use crate::error::Failure;
use crate::fleet::proxy_sighting::ProxyOrigin;
use crate::http::args::{PathArgs, QueryArgs};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::limits::open_requests::Slots;
use crate::proxies::{self, Client};
use crate::server::client_stream::EarlyBytes;
use crate::session::{self, Origin};
use crate::websocket::handshake;
use axum::Extension;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{WebSocket, WebSocketUpgrade};
use axum::extract::{ConnectInfo, FromRequestParts, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use holdfast_api::limits::BODY_BYTES_MAX;
use holdfast_api::names::{check_cluster, check_pool};
use holdfast_api::schemas::{IpAddress, Pool};
use holdfast_link::flow_control::{PADDING_BYTES, PADDING_HEADER};
use std::net::SocketAddr;
use std::sync::Arc;
use utoipa::PartialSchema;

/// Bytes that are read beyond the message size limit, so that an oversized message can get a proper refusal.
const OVERSIZE_ROOM_BYTES: usize = 1024 * 1024;
/// Size of the read buffer, which is zeroed before each read. The default of 128 KiB is too costly.
const READ_BUFFER_BYTES: usize = 8 * 1024;
/// Size of a socket's write buffer. The buffer never shrinks, so it ends up at this plus the largest message.
const WRITE_BUFFER_BYTES: usize = 8 * 1024;

pub struct Upgrade {
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
    early_bytes: Arc<EarlyBytes>,
    padding: Option<HeaderValue>,
}

impl<S: Send + Sync> FromRequestParts<S> for Upgrade {
    type Rejection = !;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Self::Rejection> {
        let upgrade = WebSocketUpgrade::from_request_parts(parts, state).await;
        let early_bytes = parts.extensions.get::<Arc<EarlyBytes>>().cloned().unwrap_or_default();
        let padding =
            parts.headers.get(PADDING_HEADER).filter(|padding| padding.len() <= PADDING_BYTES).cloned();
        Ok(Self { upgrade, early_bytes, padding })
    }
}

impl Upgrade {
    /// Takes one of `slots`, upgrades the connection, and runs `serve` on the socket.
    fn serve<F: Future<Output = ()> + Send + 'static>(
        self,
        app: &App,
        caller: Caller,
        slots: &Slots,
        serve: impl FnOnce(Arc<EarlyBytes>, WebSocket) -> F + Send + 'static,
    ) -> Result<Response, Failure> {
        let upgrade = self.upgrade.map_err(|rejection| {
            let message = format!("this path requires a WebSocket connection: {}", rejection.body_text());
            Failure::invalid_with(StatusCode::UPGRADE_REQUIRED, message)
        })?;
        if app.stopping.is_cancelled() {
            return Err(Failure::stopping());
        }
        let slot = slots.take()?;
        // The WebSocket library's size limits are fixed once the socket is open. So the listener enforces a
        // tighter limit until the handshake is accepted: the largest handshake plus one read buffer.
        let early_bytes = self.early_bytes;
        early_bytes.limit(Some(handshake::BYTES_MAX + READ_BUFFER_BYTES));
        let size = BODY_BYTES_MAX + OVERSIZE_ROOM_BYTES;
        let upgrade = upgrade
            .max_message_size(size)
            .max_frame_size(size)
            .read_buffer_size(READ_BUFFER_BYTES)
            .write_buffer_size(WRITE_BUFFER_BYTES);
        let app = app.clone();
        let mut response = upgrade.on_upgrade(move |socket| async move {
            tokio::select! {
                () = serve(early_bytes, socket) => {}
                // Close the socket if its token is revoked. The client learns the reason when it reconnects.
                () = caller.withdrawn(&app) => {
                    let name = caller.token().map(|token| token.name.as_str());
                    tracing::info!(name, "closed a socket, since its access token was revoked or has expired");
                }
            }
            drop(slot);
        });
        if let Some(padding) = self.padding {
            response.headers_mut().insert(PADDING_HEADER, padding);
        }
        Ok(response)
    }
}

pub fn routes() -> Vec<Route> {
    let socket = |path, id, summary| {
        Operation::get(path, id, summary)
            .answers_empty(101, "The WebSocket is open. `docs/reference/sockets.md` describes its messages.")
            .refuses(426, "`InvalidRequest`: the request is not a WebSocket upgrade.")
            .ignores_unknown_parameters()
    };
    vec![
        socket("/ctrl/c/{cluster}/drone-socket", "openDroneSocket", "Open a drone session")
            .of_cluster()
            .query("pool", Pool::schema(), "The drone's pool.")
            .query("ip", IpAddress::schema(), "The IP address of its backends. Asks for `RoutedPorts`.")
            .serve(Users::Drones, drone),
        socket("/ctrl/c/{cluster}/proxy-socket", "openProxySocket", "Open a proxy session")
            .of_cluster()
            .serve(Users::Proxies, proxy),
        socket("/ctrl/dns-socket", "openDnsSocket", "Open a DNS server session")
            .serve(Users::Proxies, dns_server),
    ]
}

async fn drone(
    State(app): State<App>,
    caller: Caller,
    PathArgs(cluster): PathArgs<String>,
    query: QueryArgs,
    connection: Option<Extension<ConnectInfo<SocketAddr>>>,
    upgrade: Upgrade,
) -> Result<Response, Failure> {
    check_cluster("cluster", &cluster)?;
    let pool = query.text("pool")?.unwrap_or_default().to_owned();
    check_pool("pool", &pool)?;
    let address = connection.map(|Extension(ConnectInfo(from))| from.ip().to_canonical().to_string());
    let only_name = caller.drone().map(str::to_owned);
    let asks_ports_at = query.text("ip")?.map(str::parse).transpose();
    let asks_ports_at = asks_ports_at.map_err(|_| Failure::invalid("ip", "must be an IP address"))?;
    let is_admin = !caller.hides_secrets;
    let origin =
        Origin { cluster, pool, only_name, is_admin, address: address.unwrap_or_default(), asks_ports_at };
    let served = app.clone();
    upgrade.serve(&app, caller, &app.open.drone_sockets, |early, socket| {
        session::serve(served, origin, early, socket)
    })
}

async fn proxy(
    State(app): State<App>,
    caller: Caller,
    PathArgs(cluster): PathArgs<String>,
    connection: Option<Extension<ConnectInfo<SocketAddr>>>,
    upgrade: Upgrade,
) -> Result<Response, Failure> {
    check_cluster("cluster", &cluster)?;
    let from = connection.map(|Extension(ConnectInfo(from))| from.ip().to_canonical());
    let origin = ProxyOrigin { cluster, token: caller.token().map(|token| token.digest.clone()), from };
    let served = app.clone();
    upgrade.serve(&app, caller, &app.open.proxy_sockets, |early, socket| {
        proxies::serve(served, Client::Proxy(origin), early, socket)
    })
}

async fn dns_server(State(app): State<App>, caller: Caller, upgrade: Upgrade) -> Result<Response, Failure> {
    let served = app.clone();
    upgrade.serve(&app, caller, &app.open.dns_sockets, |early, socket| {
        proxies::serve(served, Client::DnsServer, early, socket)
    })
}
