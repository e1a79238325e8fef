//! Mutual TLS between controllers. Each side checks that the other's certificate names that member.

use crate::error::{TlsError, explain, issued_for};
use crate::files::{provider, read_chain, read_key, read_roots};
use crate::reload::{Reload, Reloading};
use crate::server::{ClientHello, ServerConfigs, ServerFiles};
use crate::stream::Stream;
use parking_lot::Mutex;
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{
    Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name,
};
use tokio_rustls::rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    self, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme, version,
};

#[derive(Debug, Clone)]
pub struct PeerFiles {
    /// The member's certificate, followed by intermediate CAs. It is presented both as client and as server.
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The CAs that are trusted to issue controllers' certificates.
    pub ca: PathBuf,
}

/// Mutual TLS for connections between controllers. All clones share the same reloadable certificates.
#[derive(Clone)]
pub struct PeerTls {
    sides: Arc<Reloading<Sides>>,
    own_names: Arc<Mutex<Vec<String>>>,
}

struct Sides {
    server: ServerConfigs,
    /// A base configuration that accepts no name. Each connection clones it and sets its own verifier.
    client: ClientConfig,
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
}

impl Sides {
    /// Verifies the chain as a peer with the same CAs would, for both directions of a connection. Without
    /// `names`, any name is accepted.
    fn verify(&self, names: &[String]) -> Result<(), rustls::Error> {
        let (own, issuers) = self.chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let now = UnixTime::now();
        WebPkiClientVerifier::builder_with_provider(self.roots.clone(), provider())
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?
            .verify_client_cert(own, issuers, now)?;
        let own = ParsedCertificate::try_from(own)?;
        let algorithms = provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&own, &self.roots, issuers, now, algorithms)?;
        if names.is_empty() { Ok(()) } else { names_of(&own, names) }
    }
}

impl fmt::Debug for PeerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PeerTls").field(&self.sides.name()).finish()
    }
}

impl PeerTls {
    /// Reads the TLS files. A later reload is rejected if peers would refuse the new files but not the old.
    pub fn load(files: PeerFiles) -> Result<Self, TlsError> {
        let watched = vec![files.certificate.clone(), files.key.clone(), files.ca.clone()];
        let path = files.certificate.clone();
        let own_names: Arc<Mutex<Vec<String>>> = Arc::default();
        let shared_names = own_names.clone();
        let mut sides = Reloading::new(watched, Box::new(move || sides(&files)))?;
        sides.vet = Some(Box::new(move |old: &Sides, new: &Sides| {
            let names = shared_names.lock().clone();
            match new.verify(&names) {
                // Reject the new certificate only if the old one verifies. If both fail, the check proves
                // nothing: peers may trust other CAs than this controller does.
                Err(error) if old.verify(&names).is_ok() => {
                    let why = explain(&error).unwrap_or_default();
                    Err(TlsError::unusable(&path, &format!("peers would refuse this controller: {why}")))
                }
                _ => Ok(()),
            }
        }));
        Ok(Self { sides: Arc::new(sides), own_names })
    }

    /// Sets the names by which peers know this member. A reloaded certificate must be issued for one of them.
    pub fn set_own_names(&self, names: Vec<String>) {
        *self.own_names.lock() = names;
    }

    /// Returns why the last reload rejected the TLS files on disk. A restart would still load those files.
    pub fn refused_reload(&self) -> Option<String> {
        self.sides.refusal.read().clone()
    }

    /// Returns the handle to pass to [`crate::keep_fresh`].
    pub fn certificates(&self) -> Arc<dyn Reload> {
        self.sides.clone()
    }

    /// Performs the client handshake. The peer's certificate must cover one of the hosts or IPs in `names`.
    pub async fn connect<T: AsyncRead + AsyncWrite + Unpin>(
        &self,
        names: Vec<String>,
        stream: T,
    ) -> io::Result<Stream<T>> {
        let sides = self.sides.current();
        // The server name is a placeholder that is never sent, since `enable_sni` is off.
        let host = ServerName::try_from("holdfast").map_err(io::Error::other)?;
        let mut config = sides.client.clone();
        config.dangerous().set_certificate_verifier(Arc::new(Verifier::new(sides.roots.clone(), names)));
        let stream = TlsConnector::from(Arc::new(config)).connect(host, stream).await?;
        Ok(Stream::Tls(Box::new(stream.into())))
    }

    /// Performs the server handshake. Call [`check_names`] once the peer has identified itself.
    pub async fn accept<T: AsyncRead + AsyncWrite + Unpin>(&self, stream: T) -> io::Result<Stream<T>> {
        let hello = ClientHello::read(stream).await?;
        self.sides.current().server.finish(hello, None).await
    }
}

fn sides(files: &PeerFiles) -> Result<Sides, TlsError> {
    let PeerFiles { certificate, key, ca } = files;
    let server =
        ServerFiles { certificate: certificate.clone(), key: key.clone(), client_ca: Some(ca.clone()) };
    let roots = read_roots(ca)?;
    let chain = read_chain(certificate)?;
    let unusable = |error: &rustls::Error| TlsError::with_key(certificate, error);
    let mut client = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&version::TLS13])
        .map_err(|error| unusable(&error))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier::new(roots.clone(), Vec::new())))
        .with_client_auth_cert(chain.clone(), read_key(key)?)
        .map_err(|error| unusable(&error))?;
    client.enable_sni = false;
    // Disable session resumption, so that certificates are checked on each connection.
    client.resumption = Resumption::disabled();
    Ok(Sides { server: ServerConfigs::load(&server, &[])?, client, roots, chain })
}

/// Checks that `certificate` covers one of `names`. The error lists the names that it does cover.
pub fn check_names(certificate: &CertificateDer<'_>, names: &[String]) -> Result<(), Vec<String>> {
    let checked = ParsedCertificate::try_from(certificate).and_then(|parsed| names_of(&parsed, names));
    checked.map_err(|error| match error {
        rustls::Error::InvalidCertificate(error) => issued_for(&error),
        _ => Vec::new(),
    })
}

/// Checks that `certificate` covers one of `names`. On failure, returns the error for the last name.
fn names_of(certificate: &ParsedCertificate<'_>, names: &[String]) -> Result<(), rustls::Error> {
    let mut checked = Err(rustls::CertificateError::NotValidForName.into());
    for name in names.iter().filter_map(|name| ServerName::try_from(name.as_str()).ok()) {
        checked = verify_server_name(certificate, &name);
        if checked.is_ok() {
            break;
        }
    }
    checked
}

/// Verifies a controller's certificate as a browser would, but accepts any of several names.
#[derive(Debug)]
struct Verifier {
    roots: Arc<RootCertStore>,
    names: Vec<String>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    fn new(roots: Arc<RootCertStore>, names: Vec<String>) -> Self {
        Self { roots, names, algorithms: provider().signature_verification_algorithms }
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let certificate = ParsedCertificate::try_from(certificate)?;
        let algorithms = self.algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&certificate, &self.roots, intermediates, now, algorithms)?;
        names_of(&certificate, &self.names)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::{Authority, Issued};
    use crate::client::ClientTls;
    use crate::reload::Reread;
    use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair};
    use std::path::Path;
    use std::time::{Duration, SystemTime};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    fn in_an_hour() -> SystemTime {
        SystemTime::now() + Duration::from_secs(3_600)
    }

    fn files(dir: &Path, name: &str, issued: &Issued, ca: &Issued) -> PeerFiles {
        let write = |kind: &str, text: &str| {
            let path = dir.join(format!("{name}-{kind}.pem"));
            std::fs::write(&path, text).unwrap();
            path
        };
        PeerFiles {
            certificate: write("cert", &issued.certificate),
            key: write("key", &issued.key),
            ca: write("ca", &ca.certificate),
        }
    }

    /// What each side says about a connection; nothing if it has worked. The client connects to a server that it knows as
    /// `10.0.0.2`, and sends and receives something.
    async fn say(
        client: impl AsyncFnOnce(tokio::io::DuplexStream) -> io::Result<()>,
        server: &PeerTls,
    ) -> [String; 2] {
        let (near, far) = duplex(64 * 1024);
        let serve = async {
            let mut stream = server.accept(far).await?;
            let byte = stream.read_u8().await?;
            stream.write_u8(byte).await?;
            stream.flush().await
        };
        let (client, server) = tokio::join!(client(near), serve);
        [client, server].map(|ended| match ended {
            Ok(()) => String::new(),
            Err(error) => explain(&error).unwrap_or_else(|| error.to_string()),
        })
    }

    async fn exchange(mut stream: Stream<tokio::io::DuplexStream>) -> io::Result<()> {
        stream.write_u8(7).await?;
        stream.flush().await?;
        assert_eq!(stream.read_u8().await?, 7);
        Ok(())
    }

    #[tokio::test]
    async fn both_sides_say_why_a_certificate_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (authority, ca) = Authority::create(in_an_hour()).unwrap();
        let (stranger, strangers_ca) = Authority::create(in_an_hour()).unwrap();
        let load = |name: &str, issued: &Issued, ca: &Issued| {
            PeerTls::load(files(dir.path(), name, issued, ca)).unwrap()
        };
        let issue = |host: &str| authority.issue(&[host], in_an_hour()).unwrap();
        let server = load("2", &issue("10.0.0.2"), &ca);
        let past = SystemTime::now() - Duration::from_secs(3_600);
        let expired = authority.issue(&["10.0.0.1"], past).unwrap();
        let foreign = stranger.issue(&["10.0.0.1"], in_an_hour()).unwrap();
        let connect = async |tls: &PeerTls, names: &[&str], server: &PeerTls| {
            let names = names.iter().map(|name| (*name).to_owned()).collect();
            say(async |near| exchange(tls.connect(names, near).await?).await, server).await
        };
        let right = load("1", &issue("10.0.0.1"), &ca);
        assert_eq!(connect(&right, &["member-2.c", "10.0.0.2"], &server).await, ["", ""]);
        for (tls, said) in [
            (
                load("expired", &expired, &ca),
                ["rejected our certificate: it has expired", "its certificate has expired"],
            ),
            (load("foreign", &foreign, &ca), ["does not trust the CA", "not issued by a trusted CA"]),
        ] {
            let heard = connect(&tls, &["10.0.0.2"], &server).await;
            assert!(heard[0].contains(said[0]) && heard[1].contains(said[1]), "{heard:?}");
        }
        for (server, said) in [
            (
                &right,
                ["is issued for [10.0.0.1], and not for 10.0.0.2", "issued for another name or address"],
            ),
            (
                &load("e", &expired, &ca),
                ["its certificate has expired", "rejected our certificate: it has expired"],
            ),
            (&load("f", &foreign, &strangers_ca), ["not issued by a trusted CA", "does not trust the CA"]),
        ] {
            let heard = connect(&right, &["10.0.0.2"], server).await;
            assert!(heard[0].contains(said[0]) && heard[1].contains(said[1]), "{heard:?}");
        }
        let none = ClientTls::new(Some(&dir.path().join("1-ca.pem")), None).unwrap();
        let heard = say(async |near| exchange(none.connect("10.0.0.2", near).await?).await, &server).await;
        assert!(
            heard[0].contains("it requires a certificate") && heard[1].contains("presented no certificate"),
            "{heard:?}"
        );
    }

    #[tokio::test]
    async fn a_self_signed_certificate_works_or_says_how_to_make_one_that_does() {
        let dir = tempfile::tempdir().unwrap();
        let self_signed = |is_ca, names: &[String]| {
            let (mut params, key) = (CertificateParams::new(names).unwrap(), KeyPair::generate().unwrap());
            params.is_ca = is_ca;
            let certificate = params.self_signed(&key).unwrap().pem();
            Issued { certificate, der: Vec::new(), key: key.serialize_pem() }
        };
        let names = ["10.0.0.2".to_owned()];
        for (own, advice) in [
            (self_signed(IsCa::ExplicitNoCa, &names), None),
            (self_signed(IsCa::Ca(BasicConstraints::Unconstrained), &names), Some("(CA:TRUE)")),
            (self_signed(IsCa::ExplicitNoCa, &[]), Some("has no subjectAltName for 10.0.0.2")),
        ] {
            let tls = PeerTls::load(files(dir.path(), "own", &own, &own)).unwrap();
            let heard =
                say(async |near| exchange(tls.connect(names.to_vec(), near).await?).await, &tls).await;
            match advice {
                None => assert_eq!(heard, ["", ""]),
                Some(advice) => {
                    assert!(heard[0].contains(advice) && heard[0].contains("CA:FALSE"), "{heard:?}")
                }
            }
        }
        let mixed = Issued { key: self_signed(IsCa::NoCa, &names).key, ..self_signed(IsCa::NoCa, &names) };
        let error = PeerTls::load(files(dir.path(), "mixed", &mixed, &mixed)).unwrap_err().to_string();
        assert!(error.contains("the private key does not belong"), "{error}");
    }

    #[test]
    fn a_reload_keeps_working_files_if_peers_would_refuse_the_new_ones() {
        let dir = tempfile::tempdir().unwrap();
        let (authority, ca) = Authority::create(in_an_hour()).unwrap();
        let (next, next_ca) = Authority::create(in_an_hour()).unwrap();
        let both = Issued { certificate: ca.certificate.clone() + &next_ca.certificate, ..ca.clone() };
        let issue = |by: &Authority, host: &str| by.issue(&[host], in_an_hour()).unwrap();
        let only_for = |usage: ExtendedKeyUsagePurpose| {
            let key = KeyPair::generate().unwrap();
            let mut params = CertificateParams::new(["a".to_owned()]).unwrap();
            params.extended_key_usages = vec![usage];
            let certificate = params.self_signed(&key).unwrap();
            Issued {
                certificate: certificate.pem(),
                der: certificate.der().to_vec(),
                key: key.serialize_pem(),
            }
        };
        let server_only = only_for(ExtendedKeyUsagePurpose::ServerAuth);
        let client_only = only_for(ExtendedKeyUsagePurpose::ClientAuth);
        let expired = authority.issue(&["a"], SystemTime::now() - Duration::from_secs(3_600)).unwrap();
        let tls = PeerTls::load(files(dir.path(), "own", &expired, &ca)).unwrap();
        tls.set_own_names(vec!["member-1.c".to_owned(), "a".to_owned()]);
        let reload = |issued: &Issued, ca: &Issued| {
            files(dir.path(), "own", issued, ca);
            tls.certificates().reload(Reread::Always);
            let is_in_use = tls.sides.current().chain[0].as_ref() == issued.der.as_slice();
            assert_eq!(is_in_use, tls.refused_reload().is_none());
            tls.refused_reload().unwrap_or_default()
        };
        assert_eq!(reload(&issue(&next, "a"), &ca), "", "expired files are not worth keeping");
        assert_eq!(reload(&issue(&authority, "a"), &ca), "");
        for (issued, ca, why) in [
            (&expired, &ca, "has expired"),
            (&issue(&next, "a"), &ca, "not issued by a trusted CA"),
            (&issue(&authority, "a"), &next_ca, "not issued by a trusted CA"),
            (&issue(&authority, "b"), &ca, "is issued for [b], and not for a"),
            (&server_only, &server_only, "extended key usage"),
            (&client_only, &client_only, "extended key usage"),
        ] {
            let refusal = reload(issued, ca);
            assert!(refusal.contains(why), "{why}: {refusal}");
        }
        // A rotation of the CA in steps, and one back in a single step.
        for (by, ca) in [(&authority, &both), (&next, &both), (&next, &next_ca), (&authority, &ca)] {
            assert_eq!(reload(&issue(by, "a"), ca), "");
        }
        assert_eq!(reload(&issue(&authority, "member-1.c"), &ca), "");
        tls.set_own_names(vec!["member-1.c".to_owned(), "b".to_owned()]);
        assert_eq!(reload(&issue(&authority, "b"), &ca), "", "the member has moved");
    }

    #[test]
    fn a_certificate_is_checked_for_several_names() {
        let (authority, _) = Authority::create(in_an_hour()).unwrap();
        let issued = authority.issue(&["member-2.c", "10.0.0.2"], in_an_hour()).unwrap();
        let certificate = &CertificateDer::from(issued.der);
        let check = |names: &[&str]| {
            check_names(certificate, &names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>())
        };
        assert_eq!(check(&["member-3.c", "10.0.0.2"]), Ok(()));
        assert_eq!(check(&["member-2.c", "10.0.0.9"]), Ok(()));
        let issued_for = Err(vec!["member-2.c".to_owned(), "10.0.0.2".to_owned()]);
        assert_eq!(check(&["member-3.c", "10.0.0.3"]), issued_for);
        assert_eq!(check(&["no name", "member-22.c"]), issued_for);
    }
}
