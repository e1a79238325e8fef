//! The cluster's certificates, and the ports for the CA's challenges.

use crate::common::*;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use holdfast_api::certificates_socket::{
    AcmeChallenges, CertificateUpdate, ChallengeZone, NamedCertificates,
};
use holdfast_api::proxy::MessageToProxy;
use holdfast_proxy::{Config, Limits, Server};
use holdfast_tls::authority::{Authority, Issued};
use holdfast_types::SecretText;
use nix::sched::{CloneFlags, unshare};
use std::future::pending;
use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::time::{Duration, SystemTime};
use tempfile::NamedTempFile;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

const HOUR: Duration = Duration::from_secs(3_600);

/// The `ca` "proxy" is the cluster's own.
fn issue(ca: &str, name: &str, until: SystemTime) -> Issued {
    Authority::create_for(ca, &[], until).unwrap().0.issue(&[name], until).unwrap()
}

fn public(name: &str) -> Issued {
    issue("public", name, SystemTime::now() + HOUR)
}

fn pem(issued: &Issued) -> String {
    format!("{}{}", issued.key, issued.certificate)
}

fn named(name: &str, own: Option<&Issued>, issued: Option<&Issued>) -> NamedCertificates {
    let [own, issued] = [own, issued].map(|it| it.map(pem).map(SecretText::new));
    NamedCertificates { name: name.into(), own, issued }
}

fn complete(names: Vec<NamedCertificates>) -> CertificateUpdate {
    CertificateUpdate { names, cursor: Some("1".into()), ..CertificateUpdate::default() }
}

/// The certificate that a visitor gets, if any.
async fn served(address: SocketAddr, host: Option<&'static str>) -> Option<Vec<u8>> {
    let chain = timeout(3 * WAIT_MAX, holdfast_tls::presented_chain(connect(address).await, host));
    chain.await.unwrap().ok()?.into_iter().next()
}

struct CertificateSources {
    controller: Controller,
    file: NamedTempFile,
    fallback: Issued,
}

impl CertificateSources {
    async fn new() -> Self {
        let controller = Controller::start().await;
        controller.withhold_certificates();
        let fallback = issue("proxy", "*.c.example", SystemTime::now() + HOUR);
        let file = NamedTempFile::new().unwrap();
        std::fs::write(&file, pem(&fallback)).unwrap();
        Self { controller, file, fallback }
    }

    async fn proxy(&self, listen: &str, limits: Limits, socket: Option<TcpListener>) -> Server {
        let file = self.file.path().to_str().unwrap();
        let args = ["holdfast-proxy", "--cluster", CLUSTER, "--controller", self.controller.url.as_str()];
        let args = args.into_iter().chain(["--listen", listen, "--tls-cert", file, "--tls-key", file]);
        let sessions = self.controller.sessions();
        let proxy = Server::start(Config::read(args, |_| None).unwrap(), limits, socket).await.unwrap();
        until("a session", async || self.controller.sessions() > sessions).await;
        proxy
    }

    async fn send(&self, update: CertificateUpdate) {
        let reports = self.controller.certificate_reports().len();
        self.controller.push(MessageToProxy::Certificates(update));
        until("the acknowledgement", async || self.controller.certificate_reports().len() > reports).await;
    }

    fn problems(&self) -> String {
        self.controller.certificate_reports().pop().unwrap().problems.join("\n")
    }
}

#[tokio::test]
async fn an_installed_certificate_precedes_a_replaced_file_which_precedes_an_issued_one() {
    let site = CertificateSources::new().await;
    let proxy = site.proxy("127.0.0.1:0", limits(), None).await;
    let [wildcard, own, issued, replaced] =
        ["*.c.example", "own.c.example", "a.test", "*.c.example"].map(public);
    let expired = issue("public", "a.test", SystemTime::now() - HOUR);
    site.send(complete(vec![
        named("*.c.example", None, Some(&wildcard)),
        named("own.c.example", Some(&own), None),
        named("a.test", Some(&expired), Some(&issued)),
    ]))
    .await;
    let gets = async |host| served(proxy.address(), Some(host)).await.unwrap();
    assert_eq!(gets("Key.c.example").await, wildcard.der);
    assert_eq!(gets("own.c.example").await, own.der);
    assert_eq!(gets("a.key.c.example").await, site.fallback.der);

    let self_signed = rcgen::generate_simple_self_signed(["*.c.example".to_owned()]).unwrap();
    std::fs::write(&site.file, self_signed.cert.pem() + &self_signed.signing_key.serialize_pem()).unwrap();
    proxy.certificates()[0].reload(holdfast_tls::Reread::Always);
    assert_eq!(gets("key.c.example").await, wildcard.der);

    std::fs::write(&site.file, pem(&replaced)).unwrap();
    proxy.certificates()[0].reload(holdfast_tls::Reread::Always);
    until("the file is reported", async || {
        site.controller.certificate_reports().pop().unwrap().file.unwrap().replaced
    })
    .await;
    drop(site.controller);
    assert_eq!(gets("key.c.example").await, replaced.der);
    assert_eq!(gets("own.c.example").await, own.der);
    assert_eq!(gets("a.test").await, issued.der);
}

#[tokio::test]
async fn only_a_removal_or_a_complete_listing_takes_a_certificate_away() {
    let site = CertificateSources::new().await;
    let proxy = site.proxy("127.0.0.1:0", limits(), None).await;
    let gets = async |host| served(proxy.address(), Some(host)).await.unwrap();
    let [a, b] = ["a.test", "b.test"].map(public);
    site.send(complete(vec![named("a.test", None, Some(&a)), named("b.test", None, Some(&b))])).await;
    let damaged = Issued { key: b.key.clone(), ..a.clone() };
    let names = vec![named("a.test", None, Some(&damaged))];
    site.send(CertificateUpdate { restarts: true, names, ..CertificateUpdate::default() }).await;
    assert!(site.problems().contains("a.test: the private key does not belong"), "{}", site.problems());
    assert_eq!(gets("b.test").await, b.der);
    site.send(complete(Vec::new())).await;
    assert_eq!(gets("a.test").await, a.der);
    assert_eq!(gets("b.test").await, site.fallback.der);
    site.send(complete(vec![named("a.test", None, None)])).await;
    assert_eq!(gets("a.test").await, site.fallback.der);
    assert_eq!(site.problems(), "");
}

#[tokio::test]
async fn visitors_across_a_restart_wait_for_their_certificates() {
    let site = CertificateSources::new().await;
    let first = site.proxy("127.0.0.1:0", limits(), None).await;
    let address = first.address();
    let socket = first.socket().unwrap().try_clone().unwrap();
    first.stop_for_restart(pending()).await;
    let [key, customer, unknown] =
        ["key.c.example", "a.test", "b.test"].map(|host| tokio::spawn(served(address, Some(host))));
    let _next = site.proxy(&address.to_string(), limits(), Some(socket)).await;
    assert_eq!(served(address, None).await.unwrap(), site.fallback.der);

    let [wildcard, issued] = ["*.c.example", "a.test"].map(public);
    let names = vec![named("*.c.example", None, Some(&wildcard))];
    site.send(CertificateUpdate { restarts: true, names, ..CertificateUpdate::default() }).await;
    assert_eq!(key.await.unwrap().unwrap(), wildcard.der);
    site.send(complete(vec![named("a.test", None, Some(&issued))])).await;
    assert_eq!(customer.await.unwrap().unwrap(), issued.der);
    assert_eq!(unknown.await.unwrap().unwrap(), site.fallback.der);
}

#[tokio::test]
async fn after_the_hold_timeout_the_file_is_served_only_for_its_names() {
    let site = CertificateSources::new().await;
    let proxy =
        site.proxy("127.0.0.1:0", Limits { hold: Duration::from_millis(100), ..limits() }, None).await;
    assert_eq!(served(proxy.address(), Some("key.c.example")).await.unwrap(), site.fallback.der);
    assert_eq!(served(proxy.address(), Some("a.test")).await, None);
}

#[tokio::test]
async fn ports_80_and_53_are_open_while_acme_is_on_beside_a_local_resolver() {
    // The namespace is that of this thread, and of those that it starts.
    if let Err(error) = unshare(CloneFlags::CLONE_NEWNET) {
        return holdfast_test_support::skip(format!("no network namespace: {error}"));
    }
    for arguments in ["link set lo up", "address add 10.0.0.1/32 dev lo"] {
        assert!(Command::new("ip").args(arguments.split(' ')).status().unwrap().success());
    }
    let [http, dns] = [80, 53].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
    let resolver = UdpSocket::bind("127.0.0.53:53").await.unwrap();
    let web_server = TcpListener::bind(http).unwrap();
    let site = CertificateSources::new().await;
    let _proxy = site.proxy("[::]:443", limits(), None).await;
    let zones = vec![ChallengeZone { domain: "c.example".into(), txt: vec!["value".into()] }];
    let acme = Some(AcmeChallenges { thumbprint: Some("print".into()), zones });
    site.send(CertificateUpdate { acme, ..complete(Vec::new()) }).await;
    until("port 80 is reported", async || site.problems().contains("--http-listen")).await;
    drop(web_server);
    until("port 80 is open", async || site.problems().is_empty()).await;
    assert_eq!(get(http, "/.well-known/acme-challenge/token", "").await.body, "token.print");
    assert_eq!(get(http, "/a?b", "").await.header("location"), Some("https://c.example:81/a?b"));

    let name = Name::from_ascii("_acme-challenge.c.example.").unwrap();
    let query = Message::query().add_query(Query::query(name, RecordType::TXT)).to_vec().unwrap();
    resolver.send_to(&query, dns).await.unwrap();
    let mut datagram = [0; 512];
    let length = timeout(WAIT_MAX, resolver.recv(&mut datagram)).await.unwrap().unwrap();
    assert_eq!(Message::from_vec(&datagram[..length]).unwrap().answers[0].data.to_string(), "value");
    let mut stream = connect(dns).await;
    stream.write_u16(u16::try_from(query.len()).unwrap()).await.unwrap();
    stream.write_all(&query).await.unwrap();
    let mut streamed = vec![0; usize::from(stream.read_u16().await.unwrap())];
    stream.read_exact(&mut streamed).await.unwrap();
    assert_eq!(streamed, datagram[..length]);

    site.send(complete(Vec::new())).await;
    for address in [http, dns] {
        until("the port is closed", async || TcpStream::connect(address).await.is_err()).await;
    }
}
