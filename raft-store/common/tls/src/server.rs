//! The TLS server, with certificates that can be reloaded.

use crate::bundle::Bundle;
use crate::error::TlsError;
use crate::files::{provider, read_chain, read_key, read_roots};
use crate::reload::{Reload, Reloading};
use crate::stream::Stream;
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::server::{Acceptor, NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{Error, NamedGroup, ServerConfig};
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

#[derive(Debug, Clone)]
pub struct ServerFiles {
    /// The server's certificate, followed by those of intermediate CAs.
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The CAs that are trusted to issue client certificates. If `None`, clients need no certificate.
    pub client_ca: Option<PathBuf>,
}

/// Accepts TLS connections. All clones share the same reloadable certificates.
#[derive(Clone)]
pub struct ServerTls(Arc<Reloading<Loaded>>);

struct Loaded {
    configs: ServerConfigs,
    bundle: Option<Arc<Bundle>>,
}

/// A handshake paused after the client's first message, so that the server can still choose its certificate.
pub struct ClientHello<T>(StartHandshake<T>);

impl<T: AsyncRead + AsyncWrite + Unpin> ClientHello<T> {
    /// Reads the ClientHello from a new connection. There is no timeout.
    pub async fn read(stream: T) -> io::Result<Self> {
        LazyConfigAcceptor::new(Acceptor::default(), stream).await.map(Self)
    }

    /// Returns the SNI host name, in lower case and without a trailing dot.
    pub fn host(&self) -> Option<String> {
        self.0.client_hello().server_name().map(|name| name.trim_end_matches('.').to_ascii_lowercase())
    }
}

impl fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ServerTls").field(&self.0.name()).finish()
    }
}

impl ServerTls {
    /// Loads the certificate files. `protocols` are the ALPN protocols, in order of preference.
    pub fn load(files: ServerFiles, protocols: &'static [&'static [u8]]) -> Result<Self, TlsError> {
        let mut watched = vec![files.certificate.clone(), files.key.clone()];
        watched.extend(files.client_ca.clone());
        let make = move || {
            let configs = ServerConfigs::load(&files, protocols)?;
            // Ignore a parse error of `Bundle`: rustls accepted the certificate, so it can be served.
            let bundle =
                Bundle::new(read_chain(&files.certificate)?, read_key(&files.key)?).ok().map(Arc::new);
            Ok(Loaded { configs, bundle })
        };
        Ok(Self(Arc::new(Reloading::new(watched, Box::new(make))?)))
    }

    /// Returns the handle to pass to [`crate::keep_fresh`].
    pub fn certificates(&self) -> Arc<dyn Reload> {
        self.0.clone()
    }

    /// Performs the TLS handshake on a new connection. There is no timeout.
    pub async fn accept<T: AsyncRead + AsyncWrite + Unpin>(&self, stream: T) -> io::Result<Stream<T>> {
        self.finish(ClientHello::read(stream).await?, None).await
    }

    /// Returns the certificate that was last read from the files.
    pub fn bundle(&self) -> Option<Arc<Bundle>> {
        self.0.current().bundle.clone()
    }

    /// Completes a handshake with the `chosen` certificate, or by default with the one loaded from disk.
    pub async fn finish<T: AsyncRead + AsyncWrite + Unpin>(
        &self,
        hello: ClientHello<T>,
        chosen: Option<&Bundle>,
    ) -> io::Result<Stream<T>> {
        self.0.current().configs.finish(hello, chosen).await
    }
}

/// Two configurations, with and without P-384, to honour the client's preferred key exchange. With only one,
/// rustls would choose P-384 whenever the client lists it, which costs a browser an extra round trip.
pub(crate) struct ServerConfigs {
    with_p384: Arc<ServerConfig>,
    without_p384: Arc<ServerConfig>,
}

impl ServerConfigs {
    pub(crate) fn load(files: &ServerFiles, protocols: &[&[u8]]) -> Result<Self, TlsError> {
        let with = |provider| {
            let mut config = config(files, provider)?;
            config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
            Ok::<_, TlsError>(Arc::new(config))
        };
        let mut others = CryptoProvider::clone(&provider());
        others.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        Ok(Self { with_p384: with(provider())?, without_p384: with(Arc::new(others))? })
    }

    pub(crate) async fn finish<T: AsyncRead + AsyncWrite + Unpin>(
        &self,
        hello: ClientHello<T>,
        chosen: Option<&Bundle>,
    ) -> io::Result<Stream<T>> {
        let supported = &self.with_p384.crypto_provider().kx_groups;
        let offered = hello.0.client_hello().named_groups().unwrap_or_default();
        let first = offered.iter().find(|name| supported.iter().any(|group| group.name() == **name));
        let mut config = Arc::clone(if first == Some(&NamedGroup::secp384r1) {
            &self.with_p384
        } else {
            &self.without_p384
        });
        if let Some(chosen) = chosen {
            // Serve the `chosen` certificate. The session cache can be shared: rustls resumes only per host.
            Arc::make_mut(&mut config).cert_resolver =
                Arc::new(SingleCertAndKey::from(chosen.certified.clone()));
        }
        let stream = hello.0.into_stream(config).await?;
        Ok(Stream::Tls(Box::new(stream.into())))
    }
}

fn config(files: &ServerFiles, provider: Arc<CryptoProvider>) -> Result<ServerConfig, TlsError> {
    let unusable = |error: &Error| TlsError::with_key(&files.certificate, error);
    let (chain, key) = (read_chain(&files.certificate)?, read_key(&files.key)?);
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(|error| unusable(&error))?;
    let Some(client_ca) = &files.client_ca else {
        return builder.with_no_client_auth().with_single_cert(chain, key).map_err(|error| unusable(&error));
    };
    let verifier = WebPkiClientVerifier::builder_with_provider(read_roots(client_ca)?, provider)
        .build()
        .map_err(|error| TlsError::unusable(client_ca, &error))?;
    let builder = builder.with_client_cert_verifier(verifier);
    let mut config = builder.with_single_cert(chain, key).map_err(|error| unusable(&error))?;
    // Disable resumption, which would accept a client whose certificate has since expired.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::Authority;
    use std::time::{Duration, SystemTime};
    use tokio_rustls::TlsConnector;
    use tokio_rustls::rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
    use tokio_rustls::rustls::{ClientConfig, HandshakeKind};

    #[tokio::test]
    async fn a_client_gets_its_first_key_exchange_without_a_further_round_trip() {
        let until = SystemTime::now() + Duration::from_hours(1);
        let (authority, ca) = Authority::create(until).unwrap();
        let own = authority.issue(&["a"], until).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let [ca_file, own_file] = ["ca", "own"].map(|name| dir.path().join(name));
        std::fs::write(&ca_file, ca.certificate).unwrap();
        std::fs::write(&own_file, own.certificate + &own.key).unwrap();
        let files = ServerFiles { certificate: own_file.clone(), key: own_file, client_ca: None };
        let server = ServerTls::load(files, &[]).unwrap();
        for (kx_groups, expected) in [
            (provider().kx_groups.clone(), X25519),
            (vec![SECP256R1, SECP384R1, X25519], SECP256R1),
            (vec![SECP384R1, X25519], SECP384R1),
        ] {
            let provider = CryptoProvider { kx_groups, ..CryptoProvider::clone(&provider()) };
            let client = ClientConfig::builder_with_provider(Arc::new(provider))
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_root_certificates(read_roots(&ca_file).unwrap())
                .with_no_client_auth();
            let (near, far) = tokio::io::duplex(1 << 16);
            let connect = TlsConnector::from(Arc::new(client)).connect("a".try_into().unwrap(), near);
            let (stream, _accepted) = tokio::try_join!(connect, server.accept(far)).unwrap();
            let connection = stream.get_ref().1;
            assert_eq!(connection.negotiated_key_exchange_group().unwrap().name(), expected.name());
            assert_eq!(connection.handshake_kind(), Some(HandshakeKind::Full));
        }
    }
}
