//! The TLS client for connections to controllers.

use crate::error::TlsError;
use crate::files::{provider, read_chain, read_key};
use crate::stream::Stream;
use crate::trust::TrustedCas;
use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// Connects by TLS, and checks the server's certificate.
#[derive(Clone)]
pub struct ClientTls(Arc<ClientConfig>);

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClientTls")
    }
}

impl ClientTls {
    /// Trusts the CAs in the file `ca`, or else the system's. `certificate` is a file with a client
    /// certificate and its key. A change of the `ca` file applies to the next connection.
    pub fn new(ca: Option<&Path>, certificate: Option<&Path>) -> Result<Self, TlsError> {
        let path = certificate.or(ca).unwrap_or(Path::new(""));
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsError::unusable(path, &error))?;
        let cas = ca.map_or(Ok(TrustedCas::System), TrustedCas::load)?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(cas));
        let config = match certificate {
            None => builder.with_no_client_auth(),
            Some(path) => builder
                .with_client_auth_cert(read_chain(path)?, read_key(path)?)
                .map_err(|error| TlsError::with_key(path, &error))?,
        };
        Ok(Self(Arc::new(config)))
    }

    /// Returns a configuration that trusts no server, for a client that only requests `http://` URLs.
    #[doc(hidden)]
    pub fn without_cas() -> Self {
        #[expect(clippy::expect_used, reason = "the provider and the versions are constants")]
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("ring supports TLS 1.2 and 1.3");
        Self(Arc::new(builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth()))
    }

    /// Returns the rustls configuration, for HTTP clients that open their own connections.
    pub fn config(&self) -> ClientConfig {
        (*self.0).clone()
    }

    /// Performs the TLS handshake on `stream` with `host`, a name or an IP address without brackets.
    pub async fn connect<T: AsyncRead + AsyncWrite + Unpin>(
        &self,
        host: &str,
        stream: T,
    ) -> io::Result<Stream<T>> {
        let host = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(self.0.clone()).connect(host, stream).await?;
        Ok(Stream::Tls(Box::new(stream.into())))
    }
}
