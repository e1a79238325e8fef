//! Sessions of proxies and of DNS servers, ours and Plane's: `/ctrl/c/{cluster}/proxy-socket`, `/ctrl/dns-socket`.
//!
//! Any controller serves them. Queries use linearizable reads, and wait through changes of leader.

mod addresses;
mod asking_proxy;
mod certificate_feed;
mod certificates;
mod closes;
mod dns;
mod key_urls;
mod routes;
mod session;

use crate::app::App;
use crate::fleet::proxy_sighting::{ProxyOrigin, ProxySighting};
use crate::reach::ProbingProgram;
use crate::server::client_stream::EarlyBytes;
use crate::settings::shared_settings::ClusterNames;
use crate::websocket::{Connection, End, handshake, json_frame, service};
use asking_proxy::AskingProxy;
use axum::extract::ws::{Message, WebSocket};
use dns::DnsSession;
use holdfast_api::names::{check_dns_server_name, check_proxy_name};
use holdfast_api::proxy::{MessageToProxy, ProxyHandshake};
use holdfast_api::reach::ProgramKind;
use holdfast_state::proxies::ConnectedProxy;
use session::ProxySession;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};
use tracing::Instrument;
use tracing::field::Empty;

pub enum Client {
    Proxy(ProxyOrigin),
    DnsServer,
}

/// Serves the socket of a proxy or a DNS server. `early_bytes` limits what is read until its handshake.
pub async fn serve(app: App, client: Client, early_bytes: Arc<EarlyBytes>, socket: WebSocket) {
    let span = match &client {
        Client::Proxy(origin) => tracing::error_span!("proxy", cluster = origin.cluster, name = Empty),
        Client::DnsServer => tracing::error_span!("dns_server", name = Empty),
    };
    let tasks = app.tasks.clone();
    let served = async {
        let mut connection = Connection::open(&app.tasks, socket);
        let end = converse(&app, client, &early_bytes, &mut connection).await;
        tracing::info!(%end, "session ended");
        connection.close(&end).await;
    };
    tasks.track_future(served.instrument(span)).await;
}

async fn converse(app: &App, client: Client, early_bytes: &EarlyBytes, connection: &mut Connection) -> End {
    let check = |handshake: &ProxyHandshake| {
        handshake::check_version(&handshake.version)?;
        match &client {
            Client::Proxy(_) => check_proxy_name("name", &handshake.name),
            Client::DnsServer => check_dns_server_name("name", &handshake.name),
        }
    };
    let greeted = handshake::receive(app, &mut connection.stream, check).await;
    let greeted = greeted.and_then(|greeting| Ok((greeting, json_frame(&handshake::answer(app)?)?)));
    let (greeting, answer) = match greeted {
        Ok(greeted) => greeted,
        Err(end) => return end,
    };
    let ProxyHandshake { version, name, saves, saves_always, reach, listen, interfaces, .. } = greeting;
    tracing::Span::current().record("name", &name);
    early_bytes.limit(None);
    if connection.out.send(answer).await.is_err() {
        return End::Gone;
    }
    tracing::info!(version = version.version, "session started");
    let (stream, out) = (&mut connection.stream, connection.out.clone());
    match client {
        Client::Proxy(origin) => {
            let cluster = origin.cluster.clone();
            let (version, git_hash) = (version.version, version.git_hash);
            let proxy = AskingProxy { cluster: cluster.clone(), holds_responses: saves && saves_always };
            let prober = app.probers.enter(ProbingProgram {
                kind: ProgramKind::Proxy,
                cluster: cluster.clone(),
                name: name.clone(),
                out: reach.then(|| out.downgrade()),
            });
            let aliases = send_aliases(app.names.clone(), cluster.clone(), out.clone());
            let connected = ConnectedProxy { cluster, name: name.clone(), version, git_hash };
            let entry = app.proxies.enter(connected, ProxySighting { origin, listen, interfaces });
            let cursor = greeting.certificates_cursor;
            let feed = certificate_feed::run(app, cursor, entry.certificates.clone(), out.clone());
            let session = ProxySession::new(app.clone(), name, proxy, prober, entry);
            tokio::select! {
                end = service::run(app, session, stream, out) => end,
                never = aliases => match never {},
                ended = feed, if greeting.certificates => {
                    let Err(end) = ended;
                    end
                }
            }
        }
        Client::DnsServer => service::run(app, DnsSession::new(app.clone()), stream, out).await,
    }
}

/// Sends a proxy the other host names of its cluster, and sends them again whenever the names change.
async fn send_aliases(
    mut names: watch::Receiver<ClusterNames>,
    cluster: String,
    out: mpsc::Sender<Message>,
) -> ! {
    loop {
        let mut aliases = names.borrow_and_update().hosts(cluster.clone());
        aliases.retain(|host| *host != cluster);
        if !aliases.is_empty()
            && let Ok(frame) = json_frame(&MessageToProxy::ClusterAliases(aliases))
        {
            // Ignore a closed socket, which the session detects by itself.
            let _ = out.send(frame).await;
        }
        if names.changed().await.is_err() {
            std::future::pending::<!>().await;
        }
    }
}
