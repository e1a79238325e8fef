//! Keeps ports 80 and 53 open for the CA while the cluster has ACME on.
//!
//! A port that cannot be opened is reported and tried again. It never keeps the proxy from serving HTTPS.

pub(crate) mod dns;
mod http;
mod responder;

use crate::certificates::Certificates;
use crate::config::Config;
use crate::port;
use crate::proxy::Proxy;
use holdfast_api::network::is_public;
use holdfast_link::interfaces;
use responder::Responder;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

const HTTP_PORT: u16 = 80;
const DNS_PORT: u16 = 53;
/// Time between two attempts to open a port, and between two checks for new addresses.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Endpoint {
    Http(SocketAddr),
    Dns(SocketAddr),
}

pub(crate) struct ChallengePorts {
    responder: Responder,
    http: SocketAddr,
    dns: Vec<SocketAddr>,
    /// The tasks that serve each open endpoint. Dropping them closes its sockets.
    open: BTreeMap<Endpoint, JoinSet<()>>,
}

impl ChallengePorts {
    pub(crate) fn new(config: &Config, proxy: Arc<Proxy>, certificates: Arc<Certificates>) -> Self {
        let default = |port| SocketAddr::new(config.listen.ip(), port);
        Self {
            responder: Responder { proxy, certificates },
            http: config.http_listen.unwrap_or(default(HTTP_PORT)),
            dns: if config.dns_listen.is_empty() {
                vec![default(DNS_PORT)]
            } else {
                config.dns_listen.clone()
            },
            open: BTreeMap::new(),
        }
    }

    /// Opens and closes the ports as ACME is turned on and off. Never returns.
    pub(crate) async fn run(mut self) {
        let mut acme = self.responder.certificates.acme.subscribe();
        let mut addresses = BTreeSet::new();
        loop {
            let is_on = acme.borrow_and_update().is_some();
            if is_on {
                let found = spawn_blocking(interfaces::addresses).await.unwrap_or_default();
                // Keep the previous addresses if none were found, which means that listing them failed.
                if !found.is_empty() {
                    addresses = found;
                }
                let problems = self.open_all(&addresses).await;
                self.report(problems);
                let _ = timeout(RETRY_INTERVAL, acme.changed()).await;
            } else {
                self.open.clear();
                self.report(Vec::new());
                let _ = acme.changed().await;
            }
        }
    }

    /// Returns the endpoints to listen on. For DNS, each of the machine's `addresses` is bound instead of a
    /// wildcard. That leaves loopback to a local resolver, and makes replies come from the queried address.
    fn wanted(&self, addresses: &BTreeSet<IpAddr>) -> BTreeSet<Endpoint> {
        let mut wanted = BTreeSet::from([Endpoint::Http(self.http)]);
        for given in &self.dns {
            if given.ip().is_unspecified() {
                let covered = addresses.iter().filter(|ip| ip.is_ipv4() || given.is_ipv6());
                wanted.extend(covered.map(|ip| Endpoint::Dns(SocketAddr::new(*ip, given.port()))));
            } else {
                wanted.insert(Endpoint::Dns(*given));
            }
        }
        wanted
    }

    /// Opens the wanted endpoints, closes the others, and returns the errors to report.
    async fn open_all(&mut self, addresses: &BTreeSet<IpAddr>) -> Vec<String> {
        let mut wanted = self.wanted(addresses);
        self.open.retain(|endpoint, _| wanted.remove(endpoint));
        let mut failed = Vec::new();
        for endpoint in wanted {
            match listen(endpoint, self.responder.clone()).await {
                Ok(tasks) => drop(self.open.insert(endpoint, tasks)),
                Err(error) => failed.push((endpoint, error)),
            }
        }
        let has_dns = self.open.keys().any(|endpoint| matches!(endpoint, Endpoint::Dns(_)));
        let mut problems = Vec::new();
        for (endpoint, error) in failed {
            let (address, flag) = match endpoint {
                Endpoint::Http(address) => (address, "--http-listen"),
                // Ignore a private address that fails to bind: libvirt or LXD may own it, and no CA uses it.
                Endpoint::Dns(at) if has_dns && !is_public(at.ip()) && !self.dns.contains(&at) => continue,
                Endpoint::Dns(address) => (address, "--dns-listen"),
            };
            problems.push(format!(
                "cannot listen on {address} for the CA's challenges: {error}; make that port available, or \
                 set {flag}"
            ));
        }
        if !has_dns && problems.is_empty() {
            problems.push("found no address for the CA's DNS challenges; set --dns-listen".to_owned());
        }
        problems
    }

    fn report(&self, problems: Vec<String>) {
        let mut reported = self.responder.certificates.port_problems.lock();
        for problem in problems.iter().filter(|problem| !reported.contains(problem)) {
            tracing::warn!("{problem}");
        }
        *reported = problems;
    }
}

async fn listen(endpoint: Endpoint, responder: Responder) -> io::Result<JoinSet<()>> {
    let (Endpoint::Http(address) | Endpoint::Dns(address)) = endpoint;
    let listener = TcpListener::from_std(port::open(address, None).await?)?;
    let mut tasks = JoinSet::new();
    if let Endpoint::Dns(_) = endpoint {
        let socket = UdpSocket::bind(address).await?;
        tasks.spawn(responder.clone().serve_dns_datagrams(socket));
        tasks.spawn(responder.accept(listener, Responder::serve_dns_stream));
    } else {
        tasks.spawn(responder.accept(listener, Responder::serve_http));
    }
    tracing::info!(%address, "listening for the CA's challenges");
    Ok(tasks)
}
